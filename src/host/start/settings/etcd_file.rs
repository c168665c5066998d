//! Reads the settings of etcd's `--config-file`.

use yaml_rust2::Yaml;

use super::given::{Given, Source};
use super::table::Kind::{Ignored, Interval, Number, Quota, Switch, Unsupported};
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
    add_map(documents.first().unwrap_or(&Yaml::Null), None, &mut given)?;
    Ok(given)
}

/// Adds the settings of the file, or of a section. Its path has the keys from the top of the file, with dots.
fn add_map(map: &Yaml, section: Option<&str>, given: &mut Vec<Given>) -> Result<(), String> {
    for (key, value) in yaml::entries(map, section.unwrap_or("the file"))? {
        let path = section.map_or_else(|| key.to_owned(), |section| format!("{section}.{key}"));
        let folded = path.to_uppercase().to_lowercase();
        if SECTIONS.contains(&&*folded) {
            add_map(value, Some(&path), given)?;
        } else {
            given.extend(of_entry(&flag_of_path(&folded), path, value)?);
        }
    }
    Ok(())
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
    let row = etcd_row(flag);
    let is_number = matches!(row.kind, Number(_) | Interval(_) | Quota | Unsupported(..));
    let number = if is_number { yaml::whole_number(value) } else { None };
    let text = match number.as_ref().unwrap_or(value) {
        // The file has durations in nanoseconds.
        Yaml::Integer(nanos) if flag.ends_with("watch-progress-notify-interval") => {
            Some(if *nanos == 0 { String::new() } else { format!("{}ms", nanos / 1_000_000) })
        }
        // etcd reads YAML 1.1, which has more booleans.
        Yaml::String(text) if matches!(row.kind, Switch(_)) => Some(match &*text.to_lowercase() {
            "y" | "yes" | "on" => "true".into(),
            "n" | "no" | "off" => "false".into(),
            _ => text.clone(),
        }),
        Yaml::Array(items) => items.iter().map(scalar).collect::<Option<Vec<_>>>().map(|all| all.join(",")),
        Yaml::Hash(_) if row.kind == Ignored => Some("true".into()),
        other => scalar(other),
    };
    let text = text.ok_or_else(|| format!("{name} must be a value or a list"))?;
    Ok((!text.is_empty()).then(|| Given { row, value: text.into(), toml: None, source: Source::Yaml, name }))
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
