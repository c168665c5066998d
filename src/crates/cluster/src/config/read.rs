//! Deserializers for settings that can be written in several forms.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use distribkv_base::input::duration::{Unit, parse_whole};
use distribkv_base::input::{address, path, size};
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use toml::Value;

/// One address.
pub(super) fn address<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    address::parse(&String::deserialize(from)?).map(Some).map_err(D::Error::custom)
}

/// A path that may begin with `~`: a text, or its bytes if it is not UTF-8.
pub(super) fn path<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PathBuf>, D::Error> {
    let path = match Value::deserialize(from)? {
        bytes @ Value::Array(_) => bytes.try_into().map(|bytes| OsString::from_vec(bytes).into()),
        text => text.try_into(),
    };
    path::expand(path.map_err(|error| D::Error::custom(error.message()))?).map(Some).map_err(D::Error::custom)
}

/// A text that may be written as a number.
pub(super) fn text<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    Value::deserialize(from).map(|value| value.as_str().map_or_else(|| value.to_string(), Into::into))
}

/// An array of addresses, or one text with commas between them.
pub(super) fn addresses<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    from.deserialize_any(Addresses)
}

struct Addresses;

impl<'de> Visitor<'de> for Addresses {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("addresses, for example [\"kv1.example:10001\", \"kv2.example:10001\"]")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        address::parse_list(text).map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut addresses = Vec::new();
        while let Some(Item(item)) = items.next_element()? {
            addresses.extend(item);
        }
        Ok(addresses)
    }
}

/// An item of an array: a type of its own, so that an error has the position of the item.
struct Item(Vec<String>);

impl<'de> Deserialize<'de> for Item {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_str(Addresses).map(Self)
    }
}

pub(super) fn micros<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    time(from, Unit::Micros)
}

pub(super) fn millis<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    time(from, Unit::Millis)
}

pub(super) fn seconds<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    time(from, Unit::Seconds)
}

/// A number of this unit, or a text such as `"1m30s"`.
fn time<'de, D: Deserializer<'de>>(from: D, unit: Unit) -> Result<u64, D::Error> {
    let expected = format!("expected a number of {unit}, or a duration such as \"5s\"");
    let time = match Value::deserialize(from)? {
        Value::String(text) => parse_whole(&text, unit),
        other => other.clone().try_into().map_err(|_| format!("invalid value {other}: {expected}")),
    };
    time.map_err(D::Error::custom)
}

/// A number of bytes, or a text such as `"2GiB"`.
pub(super) fn size<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    size::parse(&text(from)?).map_err(D::Error::custom)
}
