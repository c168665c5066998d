//! Parses the values of arguments: durations, keyspaces and shards.

use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_base::input::duration;
use distribkv_base::keyspace::{NAME_RULE, is_name, is_reserved};
use distribkv_state::kv::TTL_MS_MAX;
use serde::de::{Deserialize as _, Deserializer, Error as _};
use serde_json::Value;

pub const KEYSPACE_VARIABLE: &str = "KVCTL_KEYSPACE";

/// A duration from 1ms to a day.
pub fn duration(text: &str) -> Result<Duration, String> {
    let duration = duration::parse(text)?;
    let is_usable = (Duration::from_millis(1)..=Duration::from_secs(86_400)).contains(&duration);
    if is_usable { Ok(duration) } else { Err("it must be from 1ms to a day".to_owned()) }
}

/// A time to live in milliseconds, rounded up.
pub fn ttl_ms(text: &str) -> Result<u64, String> {
    let units = |fault| format!("{fault}; the units are ms, s, m, h and d");
    let millis = duration::parse(text).map_err(units)?.as_nanos().div_ceil(1_000_000);
    check_ttl_ms(u64::try_from(millis).unwrap_or(u64::MAX)).map_err(|fault| fault.to_string())
}

/// See [`ttl_ms`].
pub fn ttl(text: &str) -> Result<Duration, String> {
    ttl_ms(text).map(Duration::from_millis)
}

#[derive(Debug, thiserror::Error)]
#[error("a time to live must be from 1ms to 100 years")]
pub struct InvalidTtl;

pub fn check_ttl_ms(ttl_ms: u64) -> Result<u64, InvalidTtl> {
    if (1..=TTL_MS_MAX).contains(&ttl_ms) { Ok(ttl_ms) } else { Err(InvalidTtl) }
}

/// Reads the JSON field `ttl_ms`. The parser's own error would not name it.
pub fn read_ttl_ms<'a, D: Deserializer<'a>>(field: D) -> Result<Option<u64>, D::Error> {
    let Some(value) = Option::<Value>::deserialize(field)? else { return Ok(None) };
    let invalid = || D::Error::custom("`ttl_ms` must be a positive integer such as 5000");
    whole_number(&value).map(Some).ok_or_else(invalid)
}

/// pandas writes the integers of a column with gaps as floats, and protobuf's JSON has them in strings.
fn whole_number(value: &Value) -> Option<u64> {
    let number = value.as_f64().or_else(|| value.as_str()?.parse().ok())?;
    // The JSON parser may miss the last bit of a number with many digits.
    let is_whole = (number - number.round()).abs() <= number.abs() * 2.0 * f64::EPSILON;
    (is_whole && number >= 0.0).then_some(number.round() as u64)
}

/// A name that a created keyspace can have.
pub fn created_name(text: &str) -> Result<String, &'static str> {
    if text == "etcd" {
        return Err(
            "the name etcd is reserved: that keyspace always exists, and only `kvserver restore` replaces it",
        );
    }
    if is_reserved(text) {
        return Err("the names etcd, native and system are reserved");
    }
    if is_name(text) { Ok(text.into()) } else { Err(NAME_RULE) }
}

/// A shard on the command line: its number, or `etcd`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardName {
    Native(ShardId),
    Etcd,
}

impl ShardName {
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        match text.parse() {
            Ok(number) => Ok(Self::Native(ShardId(number))),
            Err(_) if text == "etcd" => Ok(Self::Etcd),
            Err(_) => Err("expected the number of a shard, or etcd"),
        }
    }

    /// The id that the native API accepts.
    pub fn native_id(self) -> Option<ShardId> {
        match self {
            Self::Native(id) => Some(id),
            Self::Etcd => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyspaceName {
    Native,
    Etcd,
    Created(String),
}

impl KeyspaceName {
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        match text {
            "native" => Ok(Self::Native),
            "etcd" => Ok(Self::Etcd),
            _ => created_name(text).map(Self::Created),
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Native => "native",
            Self::Etcd => "etcd",
            Self::Created(name) => name,
        }
    }
}

#[derive(Debug, clap::Args)]
pub struct Named {
    /// The name
    pub name: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_to_live_is_rounded_up_and_limited() {
        assert_eq!(["1ns", "1.5ms", "30", "7d"].map(ttl_ms), [1, 2, 30_000, 604_800_000].map(Ok));
        assert!(ttl_ms("100y").is_err_and(|it| it.ends_with("h and d")));
        for bad in ["", "0", "-1", "never", "36600d", "18446744073709551615s"] {
            assert!(ttl_ms(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_fraction_is_no_whole_number() {
        let read = |text| whole_number(&serde_json::from_str(text).expect(text));
        for bad in ["3155759999999.9", "1.000001", "-1.0", r#""NaN""#, r#""inf""#, r#""""#, "true", "[1]"] {
            assert_eq!(read(bad), None, "{bad}");
        }
    }

    #[test]
    fn durations_have_units() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(duration("7"), Ok(Duration::from_secs(7)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        for bad in ["", "s", "25h", "-1s", "0", "0ms", "99999999999999999999s", "18446744073709551615m"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }
}
