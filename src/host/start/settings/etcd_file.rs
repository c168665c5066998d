//! Reads the settings of etcd's `--config-file`.

use std::slice;

use yaml_rust2::Yaml;

use super::given::{Given, Place};
use super::row::Kind;
use super::table::etcd_row;
use super::yaml;

/// The maps of a YAML file that contain settings.
const SECTIONS: [&str; 6] = [
    "client-transport-security",
    "peer-transport-security",
    "discovery-config",
    "discovery-config.client",
    "clienttlsinfo",
    "peertlsinfo",
];

/// The settings of a YAML file that are not empty. As in etcd, the letter case of a key does not matter.
pub(super) fn read(text: &str) -> Result<Vec<Given>, String> {
    let mut documents = yaml::load(text)?;
    documents.retain(|document| !document.is_null() && !document.is_badvalue());
    if documents.len() > 1 {
        return Err("it has several documents, of which etcd reads only the first: remove `---`".into());
    }
    let mut given = Vec::new();
    for (key, value) in entries(documents.first().unwrap_or(&Yaml::Null), "the file")? {
        add_entry(key, value, &mut given)?;
    }
    Ok(given)
}

/// Adds a setting, or those of a section. `path` has the keys from the top of the file, with dots.
fn add_entry(path: &str, value: &Yaml, given: &mut Vec<Given>) -> Result<(), String> {
    let folded = path.to_uppercase().to_lowercase();
    if !SECTIONS.contains(&&*folded) {
        given.extend(of_entry(&flag_of_path(&folded), path.into(), value)?);
        return Ok(());
    }
    entries(value, path)?
        .into_iter()
        .try_for_each(|(key, value)| add_entry(&format!("{path}.{key}"), value, given))
}

fn entries<'a>(map: &'a Yaml, what: &str) -> Result<Vec<(&'a str, &'a Yaml)>, String> {
    let entries = match map {
        Yaml::Null | Yaml::BadValue => Some(Vec::new()),
        Yaml::Hash(map) => map.iter().map(|(key, value)| Some((key.as_str()?, value))).collect(),
        _ => None,
    };
    let own = entries.ok_or_else(|| format!("{what} must consist of lines `name: value`"))?;
    let (merges, own): (Vec<_>, Vec<_>) = own.into_iter().partition(|(key, _)| *key == "<<");
    // A merge key adds the entries of other maps. An own entry wins, and then that of the first map.
    let maps = merges.iter().flat_map(|(_, value)| value.as_vec().map_or(slice::from_ref(*value), |all| all));
    let mut all = own;
    for map in maps {
        let mut merged = self::entries(map, what)?;
        merged.retain(|(key, _)| all.iter().all(|(other, _)| other != key));
        all.extend(merged);
    }
    Ok(all)
}

/// The flag of a path in lower case.
fn flag_of_path(path: &str) -> String {
    let Some((section, key)) = path.rsplit_once('.') else { return path.to_owned() };
    match (section, key) {
        ("peer-transport-security", "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        ("peer-transport-security", _) => format!("peer-{key}"),
        ("client-transport-security", "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
        ("client-transport-security", "crl-file") => format!("client-{key}"),
        ("client-transport-security", _) => key.to_owned(),
        ("discovery-config" | "discovery-config.client", _) => format!("discovery-{key}"),
        // etcd also fills the fields of its Go structs, and these are not overwritten afterwards.
        ("clienttlsinfo", "crlfile") => "client-crl-file".into(),
        ("peertlsinfo", "crlfile") => "peer-crl-file".into(),
        ("clienttlsinfo", "allowedcn" | "allowedhostname") => key.replace("allowed", "client-cert-allowed-"),
        ("peertlsinfo", "allowedcn" | "allowedhostname") => key.replace("allowed", "peer-cert-allowed-"),
        _ => path.to_owned(),
    }
}

fn of_entry(flag: &str, name: String, value: &Yaml) -> Result<Option<Given>, String> {
    let (row, place) = (etcd_row(flag), Place::Yaml(name));
    let kind = row.map(|row| row.kind);
    let number = yaml::whole_number(value).filter(|_| {
        matches!(kind, Some(Kind::Number(_) | Kind::Interval(_) | Kind::Quota | Kind::Unsupported(..)))
    });
    let text = match number.as_ref().unwrap_or(value) {
        // The file has durations in nanoseconds.
        Yaml::Integer(nanos) if flag.ends_with("watch-progress-notify-interval") => {
            Some(if *nanos == 0 { String::new() } else { format!("{}ms", nanos / 1_000_000) })
        }
        // etcd reads YAML 1.1, which has more booleans.
        Yaml::String(text) if matches!(kind, Some(Kind::Switch(_))) => Some(match &*text.to_lowercase() {
            "y" | "yes" | "on" => "true".into(),
            "n" | "no" | "off" => "false".into(),
            _ => text.clone(),
        }),
        Yaml::Array(items) => {
            items.iter().map(scalar).collect::<Option<Vec<_>>>().map(|items| items.join(","))
        }
        Yaml::Hash(_) if row.is_none() => Some("true".into()),
        other => scalar(other),
    };
    let text = text.ok_or_else(|| format!("{} must be a value or a list", place.name()))?;
    Ok((!text.is_empty()).then(|| Given { row, value: text.into(), place }))
}

fn scalar(value: &Yaml) -> Option<String> {
    match value {
        Yaml::Null => Some(String::new()),
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(switch) => Some(switch.to_string()),
        _ => None,
    }
}
