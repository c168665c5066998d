//! A setting as a source has it, and the two sources of a process: its flags and its variables.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use distribkv_client::tls::Subject;
use toml::Value;

use super::table::{Kind, Row, etcd_row, flag_row};

/// It is displayed as its place.
#[derive(Clone)]
pub struct Given {
    pub(super) row: &'static Row,
    pub(super) value: OsString,
    /// The value, if the source is a TOML file.
    pub(super) toml: Option<Value>,
    pub(super) source: Source,
    /// Its name in the source, or that of its TOML file.
    pub(super) name: String,
}

/// From the weakest to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Profile,
    Variable,
    Yaml,
    Config,
    Flag,
}

impl fmt::Display for Given {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.source {
            Source::Variable => write!(f, "variable {}", self.name),
            Source::Yaml => write!(f, "{} in --config-file", self.name),
            Source::Profile | Source::Config | Source::Flag => f.write_str(&self.name),
        }
    }
}

impl Given {
    /// The value, if this is the setting with that flag.
    #[must_use]
    pub fn value_of(&self, flag: &str) -> Option<&OsStr> {
        (self.row.flag == flag).then_some(&self.value)
    }

    /// Whether its source is one of etcd's.
    pub(super) fn is_of_etcd(&self) -> bool {
        matches!(self.source, Source::Variable | Source::Yaml)
    }

    /// The value for its field.
    pub(super) fn typed(&self) -> Result<Value, String> {
        let Some(text) = self.value.to_str() else { return Ok(self.value.as_bytes().to_vec().into()) };
        Ok(match (&self.toml, self.row.kind, text.parse::<i64>()) {
            (Some(value), ..) => value.clone(),
            (_, Kind::Switch(_), _) => (switch(&self.value)? != self.row.flag.starts_with("no-")).into(),
            (_, Kind::Quota, Ok(number)) => number.max(0).into(),
            (_, Kind::Number(_) | Kind::Interval(_), Ok(number)) => number.into(),
            // The reader of addresses splits them, and keeps the text as written.
            (_, Kind::List(_), _) if self.row.flag == "peers" => vec![text].into(),
            (_, Kind::List(_), _) => Vec::from_iter(text.split(',')).into(),
            _ => text.into(),
        })
    }
}

/// A boolean of Go.
pub(super) fn switch(text: &OsStr) -> Result<bool, String> {
    match text.to_str() {
        Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
        Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
        _ => Err(format!("{text:?} is neither true nor false")),
    }
}

/// A whole number that fits its type.
pub fn number<T: std::str::FromStr<Err: fmt::Display>>(text: &OsStr) -> Result<T, String> {
    text.to_string_lossy().parse().map_err(|error| format!("invalid value {text:?}: {error}"))
}

/// Removes the settings from a command line. The rest is for the parser of the program, which also reports a
/// flag that lacks its value.
#[must_use]
pub fn split_flags(args: Vec<OsString>) -> (Vec<OsString>, Vec<Given>) {
    let (mut rest, mut flags, mut args) = (Vec::new(), Vec::<Given>::new(), args.into_iter().peekable());
    let mut incomplete = None;
    while let Some(arg) = args.next() {
        let (name, value) = flag_of(&arg).unwrap_or_default();
        let Some(row) = flag_row(name) else {
            rest.push(arg);
            continue;
        };
        // No argument of a node is positional. So a word that is no flag is a value.
        let is_of_etcd = row.key.is_empty() && !row.etcd.is_empty();
        let takes_next = is_of_etcd || !matches!(row.kind, Kind::Switch(_));
        let value = value.map(Into::into).or_else(|| args.next_if(|it| takes_next && flag_of(it).is_none()));
        let mut value = match (value, row.kind) {
            (Some(value), _) => value,
            (None, Kind::Switch(_) | Kind::Unsupported(..) | Kind::Ignored) => "true".into(),
            (None, _) if is_of_etcd => OsString::new(),
            (None, _) => {
                incomplete = incomplete.or(Some(row));
                continue;
            }
        };
        if matches!(row.kind, Kind::List(_))
            && !value.is_empty()
            && let Some(at) = flags.iter().position(|it| it.row.flag == row.flag && !it.value.is_empty())
        {
            let earlier = flags.remove(at).value;
            let earlier = earlier.as_bytes().strip_suffix(b",").unwrap_or(earlier.as_bytes());
            value = [OsStr::from_bytes(earlier), &value].join(OsStr::new(","));
        }
        flags.push(Given { row, value, toml: None, source: Source::Flag, name: format!("--{name}") });
    }
    // At the end, no other word can become its value.
    rest.extend(incomplete.map(|row| format!("--{}", row.flag).into()));
    (rest, flags)
}

/// The flags that `--certs-dir` stands for.
pub(super) fn flags_of_certs_dir(given: &Given) -> Result<Vec<Given>, String> {
    if given.value.is_empty() {
        return Err(format!("{given} needs a value"));
    }
    let file = |name| Path::new(&given.value).join(name).into_os_string();
    let flags = [
        ("cert-file", file("node.crt")),
        ("key-file", file("node.key")),
        ("trusted-ca-file", file("ca.crt")),
        ("client-cert-auth", "true".into()),
        ("peer-cert-file", file("node.crt")),
        ("peer-key-file", file("node.key")),
        ("peer-trusted-ca-file", file("ca.crt")),
        ("peer-cert-allowed-cn", Subject::NODE.into()),
    ];
    Ok(flags.map(|(flag, value)| Given { row: etcd_row(flag), value, ..given.clone() }).into())
}

/// The name and the value of `-name`, `--name` or `--name=value`.
fn flag_of(arg: &OsStr) -> Option<(&str, Option<&OsStr>)> {
    let flag = arg.as_bytes().strip_prefix(b"-")?;
    let mut parts = flag.strip_prefix(b"-").unwrap_or(flag).splitn(2, |byte| *byte == b'=');
    let name = str::from_utf8(parts.next()?).ok().filter(|name| name.starts_with(char::is_alphabetic))?;
    Some((name, parts.next().map(OsStr::from_bytes)))
}

/// The variables `ETCD_*` and `DISTRIBKV_INSECURE` that are not empty, in order.
pub fn variables(all: impl Iterator<Item = (OsString, OsString)>) -> Vec<Given> {
    let given = all.filter(|(_, value)| !value.is_empty()).filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        let row = match &name[..] {
            "DISTRIBKV_INSECURE" => flag_row("insecure")?,
            _ => etcd_row(&name.strip_prefix("ETCD_")?.to_lowercase().replace('_', "-")),
        };
        Some(Given { row, value, toml: None, source: Source::Variable, name })
    });
    let mut given: Vec<_> = given.collect();
    given.sort_by(|one, other| one.name.cmp(&other.name));
    given
}
