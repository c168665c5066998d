//! The options `--target` and `--workload`.

use std::fmt;
use std::str::FromStr;

use clap::ValueEnum;

use super::KeyDistribution;
use crate::protocol::method::Method;

/// Accepted values, for error messages.
const SPELLINGS: &str = "put, get, append, delete, insert, increment, mixed:<percent of reads>, cas, scan, \
                         ycsb-a to ycsb-f, or kubernetes";

/// The service to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Target {
    /// The key-value store, with one unary call per operation.
    Kv,
    /// The key-value store, with one Pipeline stream per connection; no scans.
    Pipeline,
    /// The key-value store, with one Batch call for the ready operations of a shard; no scans.
    Batch,
    /// The key-value store, through the client library: one Clerk per client, which retries until --timeout.
    Clerk,
    /// The standard health check, `grpc.health.v1.Health/Check`, at the given endpoints only.
    Health,
    /// etcd's v3 API (Range, Put, DeleteRange, Txn; no append): etcd, or the etcd keyspace of distribKV.
    Etcd,
}

impl Target {
    /// Whether the target has a routing table with the leaders of the shards.
    pub fn has_routing(self) -> bool {
        match self {
            Self::Kv | Self::Pipeline | Self::Batch | Self::Clerk => true,
            Self::Health | Self::Etcd => false,
        }
    }

    /// The target's equivalent of a method of distribKV.
    pub fn method(self, method: Method) -> Method {
        match self {
            Self::Kv | Self::Pipeline | Self::Batch | Self::Clerk | Self::Health => method,
            Self::Etcd => method.at_etcd(),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kv => "kv",
            Self::Pipeline => "pipeline",
            Self::Batch => "batch",
            Self::Clerk => "clerk",
            Self::Health => "health",
            Self::Etcd => "etcd",
        })
    }
}

/// The operations of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Only puts.
    Put,
    /// Only gets.
    Get,
    /// Only appends.
    Append,
    /// Only deletes.
    Delete,
    /// Only puts of new keys.
    Insert,
    /// Only increments.
    Increment,
    /// This percentage of gets, and otherwise puts.
    Mixed(u8),
    /// Compare-and-swaps: puts on the condition that the key has its last known revision.
    Cas,
    /// Only scans.
    Scan,
    /// One of YCSB's core workloads.
    Ycsb(Ycsb),
    /// The requests of a Kubernetes API server, in phases.
    Kubernetes,
    /// The operations of a trace file.
    Trace,
    /// Health checks.
    Check,
    /// A put of every key.
    Load,
}

/// YCSB's core workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ycsb {
    /// Half reads, half updates.
    A,
    /// 95 % reads, 5 % updates.
    B,
    /// 100 % reads.
    C,
    /// 95 % reads, mostly of new keys, and 5 % inserts.
    D,
    /// 95 % scans, 5 % inserts.
    E,
    /// Half reads, half read-modify-writes.
    F,
}

/// A type of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Reads a key.
    Get,
    /// Writes a key.
    Put,
    /// Appends to a key.
    Append,
    /// Deletes a key.
    Delete,
    /// Writes a key if it has its last known revision.
    Cas,
    /// Reads several keys in order.
    Scan,
    /// Writes a new key.
    Insert,
    /// Adds 1 to a counter.
    Increment,
    /// Reads a key and writes it: one operation with two calls.
    ReadModifyWrite,
}

/// Two types of operations with their shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mix {
    /// The first type.
    pub first: Kind,
    /// Its percentage.
    pub first_percent: u8,
    /// The second type.
    pub rest: Kind,
}

impl Workload {
    /// The mix of operations; `None` for Kubernetes' phases, a trace, a load and health checks.
    pub fn mix(self) -> Option<Mix> {
        let (first, first_percent, rest) = match self {
            Self::Put => (Kind::Put, 100, Kind::Put),
            Self::Get | Self::Ycsb(Ycsb::C) => (Kind::Get, 100, Kind::Get),
            Self::Append => (Kind::Append, 100, Kind::Append),
            Self::Delete => (Kind::Delete, 100, Kind::Delete),
            Self::Insert => (Kind::Insert, 100, Kind::Insert),
            Self::Increment => (Kind::Increment, 100, Kind::Increment),
            Self::Mixed(percent) => (Kind::Get, percent, Kind::Put),
            Self::Cas => (Kind::Cas, 100, Kind::Cas),
            Self::Scan => (Kind::Scan, 100, Kind::Scan),
            Self::Ycsb(Ycsb::A) => (Kind::Get, 50, Kind::Put),
            Self::Ycsb(Ycsb::B) => (Kind::Get, 95, Kind::Put),
            Self::Ycsb(Ycsb::D) => (Kind::Get, 95, Kind::Insert),
            Self::Ycsb(Ycsb::E) => (Kind::Scan, 95, Kind::Insert),
            Self::Ycsb(Ycsb::F) => (Kind::Get, 50, Kind::ReadModifyWrite),
            Self::Kubernetes | Self::Trace | Self::Check | Self::Load => return None,
        };
        Some(Mix { first, first_percent, rest })
    }

    /// Whether the workload has operations of this type.
    pub fn has(self, kind: Kind) -> bool {
        self.mix().is_some_and(|mix| mix.has(kind))
    }

    /// The default distribution of the keys.
    pub fn key_distribution(self) -> KeyDistribution {
        match self {
            Self::Ycsb(Ycsb::D) => KeyDistribution::LATEST,
            Self::Ycsb(Ycsb::A | Ycsb::B | Ycsb::C | Ycsb::E | Ycsb::F) => KeyDistribution::ZIPFIAN,
            Self::Put | Self::Get | Self::Append | Self::Delete | Self::Mixed(_) | Self::Cas | Self::Scan => {
                KeyDistribution::Uniform
            }
            Self::Insert => KeyDistribution::Sequential,
            Self::Increment | Self::Kubernetes | Self::Trace | Self::Check | Self::Load => {
                KeyDistribution::Uniform
            }
        }
    }
}

impl Mix {
    /// Whether operations of this type occur.
    pub fn has(self, kind: Kind) -> bool {
        (self.first == kind && self.first_percent > 0) || (self.rest == kind && self.first_percent < 100)
    }
}

impl FromStr for Workload {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "put" => Ok(Self::Put),
            "get" => Ok(Self::Get),
            "append" => Ok(Self::Append),
            "delete" => Ok(Self::Delete),
            "insert" => Ok(Self::Insert),
            "increment" => Ok(Self::Increment),
            "cas" => Ok(Self::Cas),
            "scan" => Ok(Self::Scan),
            "ycsb-a" => Ok(Self::Ycsb(Ycsb::A)),
            "ycsb-b" => Ok(Self::Ycsb(Ycsb::B)),
            "ycsb-c" => Ok(Self::Ycsb(Ycsb::C)),
            "ycsb-d" => Ok(Self::Ycsb(Ycsb::D)),
            "ycsb-e" => Ok(Self::Ycsb(Ycsb::E)),
            "ycsb-f" => Ok(Self::Ycsb(Ycsb::F)),
            "kubernetes" => Ok(Self::Kubernetes),
            _ => match text.strip_prefix("mixed:") {
                Some(percent) => match percent.parse() {
                    Ok(percent @ 0..=100) => Ok(Self::Mixed(percent)),
                    Ok(_) | Err(_) => Err(format!("'{percent}' is not a percentage from 0 to 100")),
                },
                None => Err(SPELLINGS.into()),
            },
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Append => "append",
            Self::Delete => "delete",
            Self::Insert => "insert",
            Self::Increment => "increment",
            Self::Mixed(percent) => return write!(f, "mixed:{percent}"),
            Self::Cas => "cas",
            Self::Scan => "scan",
            Self::Ycsb(Ycsb::A) => "ycsb-a",
            Self::Ycsb(Ycsb::B) => "ycsb-b",
            Self::Ycsb(Ycsb::C) => "ycsb-c",
            Self::Ycsb(Ycsb::D) => "ycsb-d",
            Self::Ycsb(Ycsb::E) => "ycsb-e",
            Self::Ycsb(Ycsb::F) => "ycsb-f",
            Self::Kubernetes => "kubernetes",
            Self::Trace => "trace",
            Self::Check => "check",
            Self::Load => "load",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing() {
        let all = [
            "put",
            "get",
            "append",
            "delete",
            "insert",
            "increment",
            "mixed:0",
            "mixed:100",
            "cas",
            "scan",
            "ycsb-a",
            "ycsb-b",
            "ycsb-c",
            "ycsb-d",
            "ycsb-e",
            "ycsb-f",
            "kubernetes",
        ];
        for text in all {
            assert_eq!(text.parse::<Workload>().expect(text).to_string(), text);
        }
        for text in ["", "mixed", "mixed:", "mixed:101", "mixed:-1", "ycsb", "ycsb-g", "trace", "load", "Put"]
        {
            assert!(text.parse::<Workload>().is_err(), "{text}");
        }
    }

    #[test]
    fn types_of_a_mix() {
        assert!(Workload::Mixed(0).has(Kind::Put) && !Workload::Mixed(0).has(Kind::Get));
        assert!(Workload::Mixed(100).has(Kind::Get) && !Workload::Mixed(100).has(Kind::Put));
        assert!(Workload::Ycsb(Ycsb::E).has(Kind::Scan) && Workload::Ycsb(Ycsb::E).has(Kind::Insert));
        assert!(!Workload::Check.has(Kind::Get));
    }
}
