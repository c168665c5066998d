//! A setting as a source has it, and the two sources of a process: its flags and its variables.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::OsStrExt as _;
use std::rc::Rc;

use toml::Value;

use super::row::{Kind, Row};
use super::table::{etcd_row, is_ignored, rows};

#[derive(Clone)]
pub struct Given {
    /// `None`: it has no effect.
    pub(super) row: Option<&'static Row>,
    pub(super) value: OsString,
    pub(super) place: Place,
}

/// The source of a setting, with its name there.
#[derive(Clone)]
pub(super) enum Place {
    Variable(String),
    Yaml(String),
    Flag(String),
    /// The file of `--profile` or `--config` with its text, and the value there.
    Toml(Rc<(String, String)>, Value),
}

impl Place {
    pub fn name(&self) -> &str {
        match self {
            Self::Flag(name) | Self::Variable(name) | Self::Yaml(name) => name,
            Self::Toml(file, _) => &file.0,
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Variable(name) => write!(f, "variable {name}"),
            Self::Yaml(name) => write!(f, "{name} in --config-file"),
            Self::Flag(_) | Self::Toml(..) => f.write_str(self.name()),
        }
    }
}

impl Given {
    /// The value, if this is the setting with that flag.
    #[must_use]
    pub fn value_of(&self, flag: &str) -> Option<&OsStr> {
        self.row.filter(|row| row.flag == flag).map(|_| &*self.value)
    }

    pub(super) fn is(&self, flag: &str) -> bool {
        self.value_of(flag).is_some()
    }

    pub(super) fn kind(&self) -> Option<Kind> {
        self.row.map(|row| row.kind)
    }

    pub(super) fn is_variable(&self) -> bool {
        matches!(self.place, Place::Variable(_))
    }

    pub(super) fn is_of_yaml(&self) -> bool {
        matches!(self.place, Place::Yaml(_))
    }

    pub(super) fn has_field(&self) -> bool {
        self.row.is_some_and(|row| !row.key.is_empty())
    }

    /// The value for its field.
    pub(super) fn typed(&self) -> Result<Value, String> {
        let (Some(row), Some(text)) = (self.row, self.value.to_str()) else {
            return Ok(self.value.as_bytes().to_vec().into());
        };
        Ok(match (&self.place, row.kind, text.parse::<i64>()) {
            (Place::Toml(_, value), ..) => value.clone(),
            (_, Kind::Switch(_), _) => (switch(&self.value)? != row.flag.starts_with("no-")).into(),
            (_, Kind::Quota, Ok(number)) => number.max(0).into(),
            (_, Kind::Number(_) | Kind::Interval(_), Ok(number)) => number.into(),
            // The reader of addresses splits them, and keeps the text as written.
            (_, Kind::List(_), _) if row.flag == "peers" => vec![text].into(),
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
        let row = etcd_row(name).or_else(|| rows().find(|row| !name.is_empty() && row.flag == name));
        let kind = row.map(|row| row.kind);
        if row.is_none() && !is_ignored(name) {
            rest.push(arg);
            continue;
        }
        // No argument of a node is positional. So a word that is no flag is a value.
        let is_of_etcd = row.is_none_or(|row| row.key.is_empty() && !row.etcd.is_empty());
        let takes_next = is_of_etcd || !matches!(kind, Some(Kind::Switch(_)));
        let value = value.map(Into::into).or_else(|| args.next_if(|it| takes_next && flag_of(it).is_none()));
        let value = match (value, kind) {
            (Some(value), _) => value,
            (None, None | Some(Kind::Switch(_) | Kind::Unsupported(..))) => "true".into(),
            (None, _) if is_of_etcd => OsString::new(),
            (None, _) => {
                incomplete = incomplete.or(row);
                continue;
            }
        };
        let mut given = Given { row, value, place: Place::Flag(format!("--{name}")) };
        let is_continued = |it: &Given| row.is_some_and(|row| it.is(row.flag)) && !it.value.is_empty();
        if matches!(kind, Some(Kind::List(_)))
            && !given.value.is_empty()
            && let Some(at) = flags.iter().position(is_continued)
        {
            let earlier = flags.remove(at).value;
            let earlier = earlier.as_bytes().strip_suffix(b",").unwrap_or(earlier.as_bytes());
            given.value = [OsStr::from_bytes(earlier), &given.value].join(OsStr::new(","));
        }
        flags.push(given);
    }
    // At the end, no other word can become its value.
    rest.extend(incomplete.map(|row| format!("--{}", row.flag).into()));
    (rest, flags)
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
        let row = etcd_row(&name.strip_prefix("ETCD_")?.to_lowercase().replace('_', "-"));
        Some(Given { row, value, place: Place::Variable(name) })
    });
    let mut given: Vec<_> = given.collect();
    given.sort_by(|one, other| one.place.name().cmp(other.place.name()));
    given
}
