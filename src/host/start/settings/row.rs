//! The description of a setting, and the types of values.

use std::ffi::OsStr;
use std::path::PathBuf;

use clap::ValueEnum;
use distribkv_base::input::duration::{self, Unit};
use distribkv_base::input::{address, path, size};
use distribkv_shard::config::Settings;

/// A setting. A name that it lacks is empty.
pub struct Row {
    pub flag: &'static str,
    /// The name of etcd's flag. Its variable is `ETCD_` and the name in capitals.
    pub etcd: &'static str,
    pub scope: Scope,
    /// A flag without a text is not listed in the help.
    pub help: &'static str,
    /// The placeholder for the value in the help.
    pub value_name: &'static str,
    pub kind: Kind,
    /// `None`: the start reads the value by its name.
    pub field: Option<Field>,
    pub protects: Protects,
}

/// The field of [`Settings`] that has a setting.
#[derive(Clone, Copy)]
pub struct Field {
    /// Its path in a TOML file.
    pub key: &'static str,
    pub parse: fn(&mut Settings, &OsStr) -> Result<(), String>,
    pub copy: fn(&mut Settings, &Settings),
    pub value: fn(&Settings) -> serde_json::Value,
}

/// The nodes that follow the variable of a setting. One with `--peers` may share its environment with an
/// etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    AllNodes,
    EtcdMembers,
}

/// How the sources treat a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A setting of etcd counts as unset if it is empty.
    Text,
    /// Like a text. Repeated flags add up.
    List,
    /// A text that is never printed.
    Secret,
    Number,
    /// A number that counts as unset if it is 0, as in etcd.
    Interval,
    /// Its flag needs no value.
    Switch,
    /// It names the members or their URLs, and so makes a node a member in etcd's sense.
    Member,
    /// The node cannot do what it asks for. It has the values that ask for nothing, and the remedy.
    Unsupported(&'static [&'static str], &'static str),
}

/// Whether a setting protects data or access, and which changes weaken it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protects {
    No,
    Yes,
    /// Another file is weaker.
    SameFile,
    /// `false` is weaker.
    StaysOn,
    /// A further name, or no list, is weaker.
    NoMoreNames,
    /// A lower value is weaker.
    NoLower,
}

impl Row {
    /// A setting without a field.
    pub(super) const fn new(value_name: &'static str, kind: Kind) -> Self {
        let (scope, protects) = (Scope::EtcdMembers, Protects::No);
        Self { flag: "", etcd: "", scope, help: "", value_name, kind, field: None, protects }
    }

    pub(super) const fn flag(self, flag: &'static str, help: &'static str) -> Self {
        Self { flag, help, ..self }
    }

    /// A flag that etcd has too.
    pub(super) const fn shared(self, flag: &'static str, help: &'static str) -> Self {
        self.flag(flag, help).etcd(flag)
    }

    pub(super) const fn etcd(self, etcd: &'static str) -> Self {
        Self { etcd, ..self }
    }

    pub(super) const fn on_all_nodes(self) -> Self {
        Self { scope: Scope::AllNodes, ..self }
    }

    pub(super) const fn protects(self, protects: Protects) -> Self {
        Self { protects, ..self }
    }

    /// Its key, or else its flag.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.field.map_or(self.flag, |field| field.key)
    }
}

/// The type of a field: its placeholder in the help, its kind and its parser.
pub(super) struct Type<T>(pub &'static str, pub Kind, pub fn(&OsStr) -> Result<T, String>);

/// The row of a field of [`Settings`].
macro_rules! field {
    ($table:ident . $key:ident, $type:expr) => {
        Row {
            field: Some(Field {
                key: concat!(stringify!($table), ".", stringify!($key)),
                parse: |to, text| ($type.2)(text).map(|value| to.$table.$key = value.into()),
                copy: |to, from| to.$table.$key.clone_from(&from.$table.$key),
                // A path need not be UTF-8.
                value: |of| {
                    let value = &of.$table.$key;
                    serde_json::to_value(value).unwrap_or_else(|_| format!("{value:?}").into())
                },
            }),
            ..Row::new($type.0, $type.1)
        }
    };
}
pub(super) use field;

pub(super) const TEXT: Type<String> = Type("TEXT", Kind::Text, |text| utf8(text).map(Into::into));
pub(super) const PATH: Type<PathBuf> = Type("PATH", Kind::Text, |text| path::expand(text.into()));
pub(super) const NAMES: Type<Vec<String>> =
    Type("NAME,...", Kind::List, |text| Ok(utf8(text)?.split(',').map(Into::into).collect()));
pub(super) const ADDRESS: Type<String> =
    Type("HOST:PORT", Kind::Text, |text| address::parse(utf8(text)?).map_err(|fault| fault.to_string()));
pub(super) const ADDRESSES: Type<Vec<String>> = Type("HOST:PORT,...", Kind::List, |text| {
    address::parse_list(utf8(text)?).map_err(|fault| fault.to_string())
});
pub(super) const SWITCH: Type<bool> = Type("BOOL", Kind::Switch, switch);
pub(super) const NEGATED: Type<bool> = Type("BOOL", Kind::Switch, |text| switch(text).map(|is_on| !is_on));
pub(super) const COUNT: Type<u32> = Type("N", Kind::Number, number);
pub(super) const OFFSET: Type<u16> = Type("N", Kind::Number, number);
pub(super) const SIZE: Type<u64> = Type("SIZE", Kind::Number, |text| size::parse(utf8(text)?));
/// As in etcd, a negative number means no quota.
pub(super) const QUOTA: Type<u64> = Type("SIZE", Kind::Number, |text| match number::<i64>(text) {
    Ok(..0) => Ok(0),
    _ => (SIZE.2)(text),
});
pub(super) const MICROS: Type<u64> = Type("US", Kind::Number, |text| time(text, Unit::Micros));
pub(super) const MILLIS: Type<u64> = Type("MS", Kind::Number, |text| time(text, Unit::Millis));
pub(super) const SECONDS: Type<u64> = Type("S", Kind::Number, |text| time(text, Unit::Seconds));

/// A time that counts as unset if it is 0.
pub(super) const fn interval(time: Type<u64>) -> Type<u64> {
    Type(time.0, Kind::Interval, time.2)
}

/// One of the words in `names`.
pub(super) const fn choice<T: ValueEnum>(names: &'static str) -> Type<T> {
    Type(names, Kind::Text, |text| {
        T::from_str(utf8(text)?, false).map_err(|_| {
            let values = T::value_variants().iter().filter_map(T::to_possible_value);
            let names = Vec::from_iter(values.map(|value| value.get_name().to_owned()));
            format!("invalid value {text:?}: use {}", names.join(" or "))
        })
    })
}

fn utf8(text: &OsStr) -> Result<&str, String> {
    text.to_str().ok_or_else(|| format!("{text:?} is not UTF-8"))
}

/// A whole number that fits its type.
pub fn number<T: std::str::FromStr<Err: std::fmt::Display>>(text: &OsStr) -> Result<T, String> {
    utf8(text)?.parse().map_err(|error| format!("invalid value {text:?}: {error}"))
}

fn time(text: &OsStr, unit: Unit) -> Result<u64, String> {
    duration::parse_whole(utf8(text)?, unit)
}

/// A boolean of Go.
pub(super) fn switch(text: &OsStr) -> Result<bool, String> {
    match utf8(text)? {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        other => Err(format!("{other:?} is neither true nor false")),
    }
}
