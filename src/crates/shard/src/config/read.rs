//! Deserializers for settings that can be written in several forms.

use std::fmt;
use std::path::PathBuf;

use distribkv_base::input::duration::{Unit, parse_whole};
use distribkv_base::input::{address, path, size};
use serde::de::{Error, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

/// One address.
pub(super) fn address<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    address::parse(&String::deserialize(from)?).map(Some).map_err(D::Error::custom)
}

/// A path that may begin with `~`.
pub(super) fn path<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PathBuf>, D::Error> {
    path::expand(PathBuf::deserialize(from)?).map(Some).map_err(D::Error::custom)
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

/// A number of microseconds, or a text such as `"1ms"`.
pub(super) fn micros<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Amount::Time(Unit::Micros))
}

/// A number of milliseconds, or a text such as `"1s"`.
pub(super) fn millis<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Amount::Time(Unit::Millis))
}

/// A number of seconds, or a text such as `"1m30s"`.
pub(super) fn seconds<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Amount::Time(Unit::Seconds))
}

/// A number of bytes, or a text such as `"2GiB"`.
pub(super) fn size<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Amount::Bytes)
}

/// A whole number of a unit, which a text may replace by its own.
enum Amount {
    Bytes,
    Time(Unit),
}

impl Visitor<'_> for Amount {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bytes => f.write_str("a number of bytes, or a size such as \"2GiB\""),
            Self::Time(unit) => write!(f, "a number of {unit}, or a duration such as \"5s\""),
        }
    }

    fn visit_i64<E: Error>(self, count: i64) -> Result<u64, E> {
        u64::try_from(count).map_err(|_| E::invalid_value(Unexpected::Signed(count), &self))
    }

    fn visit_u64<E: Error>(self, count: u64) -> Result<u64, E> {
        Ok(count)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        match self {
            Self::Bytes => size::parse(text).map_err(E::custom),
            Self::Time(unit) => parse_whole(text, unit).map_err(E::custom),
        }
    }
}
