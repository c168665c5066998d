//! A setting as a source has it, and the two sources of a process: its flags and its variables.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::OsStrExt as _;
use std::rc::Rc;

use distribkv_shard::config::Settings;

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
    Profile(Rc<TomlFile>),
    Variable(String),
    Yaml(String),
    Config(Rc<TomlFile>),
    Flag(String),
}

pub(super) struct TomlFile {
    /// The flag that names it, and its value.
    pub name: String,
    pub text: String,
    pub settings: Settings,
}

impl Place {
    pub fn name(&self) -> &str {
        match self {
            Self::Flag(name) | Self::Variable(name) | Self::Yaml(name) => name,
            Self::Profile(file) | Self::Config(file) => &file.name,
        }
    }

    pub fn toml(&self) -> Option<&TomlFile> {
        if let Self::Profile(file) | Self::Config(file) = self { Some(file) } else { None }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Variable(name) => write!(f, "variable {name}"),
            Self::Yaml(name) => write!(f, "{name} in --config-file"),
            Self::Flag(_) | Self::Profile(_) | Self::Config(_) => f.write_str(self.name()),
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

    /// Stores the value in its field, if it has one.
    pub(super) fn apply(&self, settings: &mut Settings) -> Result<(), String> {
        match (self.row.and_then(|row| row.field), self.place.toml()) {
            (None, _) => {}
            (Some(field), Some(file)) => (field.copy)(settings, &file.settings),
            (Some(field), None) => (field.parse)(settings, &self.value).map_err(|it| self.fault(it))?,
        }
        Ok(())
    }

    pub(super) fn fault(&self, reason: impl fmt::Display) -> String {
        format!("{}: {reason}", self.place)
    }
}

/// Removes the settings from a command line. The rest is for the parser of the program, which also reports a
/// flag that lacks its value.
#[must_use]
pub fn split_flags(args: Vec<OsString>) -> (Vec<OsString>, Vec<Given>) {
    let (mut rest, mut flags, mut args) = (Vec::new(), Vec::<Given>::new(), args.into_iter().peekable());
    while let Some(arg) = args.next() {
        let (name, value) = flag_of(&arg).unwrap_or_default();
        let row = etcd_row(name).or_else(|| rows().find(|row| !name.is_empty() && row.flag == name));
        let kind = row.map(|row| row.kind);
        if row.is_none() && !is_ignored(name) {
            rest.push(arg);
            continue;
        }
        // No argument of a node is positional. So a word that is no flag is a value.
        let is_of_etcd = row.is_none_or(|row| row.field.is_none() && !row.etcd.is_empty());
        let takes_next = is_of_etcd || kind != Some(Kind::Switch);
        let value = value.map(Into::into).or_else(|| args.next_if(|it| takes_next && flag_of(it).is_none()));
        let value = match (value, kind) {
            (Some(value), _) => value,
            (None, None | Some(Kind::Switch | Kind::Unsupported(..))) => "true".into(),
            (None, _) if is_of_etcd => OsString::new(),
            (None, _) => {
                rest.extend(row.map(|row| format!("--{}", row.flag).into()));
                continue;
            }
        };
        let mut given = Given { row, value, place: Place::Flag(format!("--{name}")) };
        let is_continued = |it: &Given| row.is_some_and(|row| it.is(row.flag)) && !it.value.is_empty();
        if kind == Some(Kind::List)
            && !given.value.is_empty()
            && let Some(at) = flags.iter().position(is_continued)
        {
            let earlier = flags.remove(at).value;
            let earlier = earlier.as_bytes().strip_suffix(b",").unwrap_or(earlier.as_bytes());
            given.value = [OsStr::from_bytes(earlier), &given.value].join(OsStr::new(","));
        }
        flags.push(given);
    }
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
