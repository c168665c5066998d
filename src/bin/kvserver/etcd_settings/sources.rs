//! Reads etcd's settings from the command line, the environment and a YAML file.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::{fmt, slice};

use yaml_rust2::Yaml;

use super::table::{FALSE, Meaning, Row, TRUE};
use super::yaml;

/// The subcommands that have no flags of a node.
const OTHER_COMMANDS: [&str; 4] = ["local", "verify", "dump", "help"];

/// The maps of a YAML file that contain settings.
const SECTIONS: [&str; 6] = [
    "client-transport-security",
    "peer-transport-security",
    "discovery-config",
    "discovery-config.client",
    "clienttlsinfo",
    "peertlsinfo",
];

/// A setting as it was given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Given {
    /// `None`: no release of etcd has it.
    pub row: Option<Row>,
    pub value: OsString,
    pub source: Source,
}

/// The place of a setting, with its name there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    Flag(String),
    Variable(String),
    File(String),
}

impl Source {
    pub fn name(&self) -> &str {
        let (Self::Flag(name) | Self::Variable(name) | Self::File(name)) = self;
        name
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(name) => write!(f, "{name}"),
            Self::Variable(name) => write!(f, "variable {name}"),
            Self::File(name) => write!(f, "{name} in --config-file"),
        }
    }
}

impl Given {
    pub fn meaning(&self) -> Meaning {
        self.row.map_or(Meaning::Ignored, |row| row.meaning)
    }

    pub fn is_variable(&self) -> bool {
        matches!(self.source, Source::Variable(_))
    }

    pub fn is_of_file(&self) -> bool {
        matches!(self.source, Source::File(_))
    }

    /// The setting as a flag of `kvserver`, if that has one.
    pub fn as_own_flag(&self) -> Option<Result<OsString, String>> {
        let (mut flag, text) =
            (OsString::from(format!("--{}=", self.row?.own_name()?)), self.value.to_string_lossy());
        flag.push(match self.meaning() {
            Meaning::OwnSwitch if TRUE.contains(&&*text) => OsStr::new("true"),
            Meaning::OwnSwitch if FALSE.contains(&&*text) => OsStr::new("false"),
            Meaning::OwnSwitch => {
                return Some(Err(format!("{}: {text:?} is neither true nor false", self.source)));
            }
            _ => &self.value,
        });
        Some(Ok(flag))
    }
}

/// Removes the flags that only etcd has from a command line, and gives the others the names of `kvserver`.
pub fn split_flags(args: Vec<OsString>) -> (Vec<OsString>, Vec<Given>) {
    if args.get(1).is_some_and(|first| OTHER_COMMANDS.iter().any(|name| first == name)) {
        return (args, Vec::new());
    }
    let (mut own, mut flags, mut args) = (Vec::new(), Vec::new(), args.into_iter().peekable());
    while let Some(arg) = args.next() {
        let Some((name, value)) = flag_of(&arg) else {
            own.push(arg);
            continue;
        };
        let (row, source) = (Row::named(name), Source::Flag(format!("--{name}")));
        if row.is_some_and(Row::may_be_empty)
            && value.map_or_else(|| args.next_if(|next| next.is_empty()).is_some(), OsStr::is_empty)
        {
            flags.push(Given { row, value: OsString::new(), source });
            continue;
        }
        match (row.and_then(Row::own_name), value) {
            (Some(own_name), None) => own.push(format!("--{own_name}").into()),
            // The parser reports an invalid value.
            (Some(_), Some(value)) => {
                own.push(
                    Given { row, value: value.into(), source }
                        .as_own_flag()
                        .and_then(Result::ok)
                        .unwrap_or(arg),
                );
            }
            (None, _) if row.is_none() && !name.starts_with("experimental-") => own.push(arg),
            // No argument of a node is positional. So a word that is no flag is a value, and a switch has
            // none.
            (None, value) => {
                let value = value.map(Into::into).or_else(|| args.next_if(|next| flag_of(next).is_none()));
                let needs_value = |row: Row| {
                    matches!(row.meaning, Meaning::Member | Meaning::ConfigFile | Meaning::Special)
                        && !row.is_switch()
                };
                let is_switch = !row.is_some_and(needs_value);
                flags.push(Given {
                    row,
                    value: value.unwrap_or(if is_switch { "true" } else { "" }.into()),
                    source,
                });
            }
        }
    }
    (own, flags)
}

/// The name and the value of `-name`, `--name` or `--name=value`.
fn flag_of(arg: &OsStr) -> Option<(&str, Option<&OsStr>)> {
    let flag = arg.as_bytes().strip_prefix(b"-")?;
    let mut parts = flag.strip_prefix(b"-").unwrap_or(flag).splitn(2, |byte| *byte == b'=');
    let name = str::from_utf8(parts.next()?).ok().filter(|name| name.starts_with(char::is_alphabetic))?;
    Some((name, parts.next().map(OsStr::from_bytes)))
}

/// The variables `ETCD_*` that are not empty, in order.
pub fn variables(all: impl Iterator<Item = (OsString, OsString)>) -> Vec<Given> {
    let given = all.filter(|(_, value)| !value.is_empty()).filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        let row = Row::named(&name.strip_prefix("ETCD_")?.to_lowercase().replace('_', "-"));
        Some(Given { row, value, source: Source::Variable(name) })
    });
    let mut given: Vec<_> = given.collect();
    given.sort_by(|one, other| one.source.name().cmp(other.source.name()));
    given
}

/// The settings of a YAML file that are not empty. As in etcd, the letter case of a key does not matter.
pub fn file(text: &str) -> Result<Vec<Given>, String> {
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
    let (row, source) = (Row::named(flag), Source::File(name));
    let number = yaml::whole_number(value).filter(|_| row.is_some_and(Row::is_number));
    let text = match number.as_ref().unwrap_or(value) {
        // The file has durations in nanoseconds.
        Yaml::Integer(nanos) if flag.ends_with("watch-progress-notify-interval") => {
            Some(if *nanos == 0 { String::new() } else { format!("{}ms", nanos / 1_000_000) })
        }
        // etcd reads YAML 1.1, which has more booleans.
        Yaml::String(text) if row.is_some_and(Row::is_switch) => Some(match &*text.to_lowercase() {
            "y" | "yes" | "on" => "true".into(),
            "n" | "no" | "off" => "false".into(),
            _ => text.clone(),
        }),
        Yaml::Array(items) => {
            items.iter().map(scalar).collect::<Option<Vec<_>>>().map(|items| items.join(","))
        }
        Yaml::Hash(_) if row.is_none_or(|row| row.meaning == Meaning::Ignored) => Some("true".into()),
        other => scalar(other),
    };
    let text = text.ok_or_else(|| format!("{} must be a value or a list", source.name()))?;
    Ok((!text.is_empty()).then(|| Given { row, value: text.into(), source }))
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
