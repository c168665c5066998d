//! Settings: their meaning, defaults and limits.
//!
//! [`Cluster`] has the settings that must be the same on every node. Their hash is part of every hello, and a
//! node with other values is refused, except for other timeouts without `lease_reads`. [`Node`] has the
//! settings of one node. An invalid value is an error; it is never adjusted.
//!
//! A settings file is TOML with the tables `[cluster]` and `[node]`. Unknown keys are errors.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use distribkv_base::input::address;
use serde::{Deserialize, Serialize};
use toml::Value;

mod compaction;
mod fields;
mod place;
mod read;
mod tls;

pub use compaction::{CompactionMode, Retention};
use fields::BATCH_BYTES_MIN;
pub use fields::{Cluster, Node};

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Plain text.
    #[value(alias = "console")]
    #[serde(alias = "console")]
    Text,
    /// One JSON object on each line.
    Json,
}

/// The kernel interface for files, sockets and timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum Io {
    /// io_uring, or epoll if the host denies it or allows too little locked memory.
    Auto,
    /// io_uring, or no start.
    #[value(alias = "io-uring")]
    #[serde(alias = "io-uring")]
    IoUring,
    /// epoll, and threads for files.
    Epoll,
}

impl Io {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::IoUring => "io_uring",
            Self::Epoll => "epoll",
        }
    }
}

/// All settings of a process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    pub cluster: Cluster,
    pub node: Node,
}

/// The profile for production: the defaults, written out.
pub const PROFILE_BALANCED: &str = include_str!("../tuning/balanced.toml");
/// The profile for a fast failover: a short election timeout.
pub const PROFILE_LOW_LATENCY: &str = include_str!("../tuning/low-latency.toml");
/// The profile for high throughput: more changes in memory, fewer flushes.
pub const PROFILE_THROUGHPUT: &str = include_str!("../tuning/throughput.toml");
/// The profile for development machines: small files, no pinned executors.
pub const PROFILE_DEV: &str = include_str!("../tuning/dev.toml");

/// The first four of [`PROFILES`]. Its type is released.
pub const PROFILE_NAMES: [&str; 4] = [PROFILES[0].0, PROFILES[1].0, PROFILES[2].0, PROFILES[3].0];

/// The name and the text of each built-in profile.
pub const PROFILES: [(&str, &str); 5] = [
    ("balanced", PROFILE_BALANCED),
    ("low-latency", PROFILE_LOW_LATENCY),
    ("throughput", PROFILE_THROUGHPUT),
    ("dev", PROFILE_DEV),
    ("lease-reads", include_str!("../tuning/lease-reads.toml")),
];

/// The text of a built-in profile.
#[must_use]
pub fn built_in_profile(name: &str) -> Option<&'static str> {
    PROFILES.iter().find(|(known, _)| *known == name).map(|(_, text)| *text)
}

/// The most voters of a group, and so the most founders of a cluster without placement.
pub const CLUSTER_NODES_MAX: usize = 7;
/// The most members of a cluster, with its learners. A restore with placement can found that many.
pub const MEMBERS_MAX: usize = 16;
/// The upper limit of `max_request_bytes`.
pub const REQUEST_BYTES_MAX: u64 = 10 << 20;
/// The most shards of a cluster.
pub const CLUSTER_SHARDS_MAX: u32 = 1024;
/// The smallest full size of a segment file. The largest entry of any other node fits.
const SEGMENT_FILE_BYTES_MIN: u64 = 12 << 20;
pub const ZONE_BYTES_MAX: usize = 63;

/// Whether a text has only the characters of a Kubernetes label, and at most [`ZONE_BYTES_MAX`] of them.
#[must_use]
pub fn is_valid_zone(zone: &str) -> bool {
    zone.len() <= ZONE_BYTES_MAX && zone.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it))
}

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{setting}: {reason}")]
pub struct Invalid {
    /// The flag or key.
    pub setting: String,
    /// The problem, and which values are valid.
    pub reason: String,
}

/// The name of the layer that contains the flags. Errors in it name the flag, not a position in a file.
pub const FLAGS: &str = "flags";

impl Invalid {
    /// Adds file, line and column to an error of [`Settings::validate`], if the value comes from a file.
    /// `layers` are those that the settings were read from.
    #[must_use]
    pub fn located(self, layers: &[(String, String)]) -> Self {
        match layers.iter().rev().find_map(|(name, text)| Some((name, place::find(text, &self.setting)?))) {
            Some((name, place)) if name != FLAGS => invalid(name, format!("{place}: {}", self.reason)),
            Some(_) | None => self,
        }
    }
}

fn invalid(setting: &str, reason: impl Into<String>) -> Invalid {
    Invalid { setting: setting.into(), reason: reason.into() }
}

impl Settings {
    /// The memory that the node may use: what its host or container allows, or the setting if that is lower.
    #[doc(hidden)]
    pub fn memory_bytes(&self, of_host: impl FnOnce() -> u64) -> u64 {
        if self.node.memory_bytes == 0 { of_host() } else { self.node.memory_bytes.min(of_host()) }
    }

    /// Reads settings from layers of TOML, each with its name for error messages. Later layers override
    /// earlier ones.
    pub fn of_layers(layers: &[(String, String)]) -> Result<Self, Invalid> {
        let mut merged = toml::Table::new();
        for (name, text) in layers {
            let wrong = |error: toml::de::Error| invalid(name, place::describe(text, &error));
            // Parse each layer separately, so that errors contain the position in its file.
            toml::from_str::<Self>(text).map_err(wrong)?;
            for (table, keys) in text.parse::<toml::Table>().map_err(wrong)? {
                match (merged.get_mut(&table), keys) {
                    (Some(Value::Table(earlier)), Value::Table(keys)) => earlier.extend(keys),
                    (_, keys) => _ = merged.insert(table, keys),
                }
            }
        }
        Self::of_table(merged)
    }

    /// Reads settings from the tables `cluster` and `node`.
    #[doc(hidden)]
    pub fn of_table(tables: toml::Table) -> Result<Self, Invalid> {
        let peers = tables.get("cluster").and_then(|cluster| cluster.get("peers")?.as_array());
        let written = peers.map(|peers| Vec::from_iter(peers.iter().filter_map(Value::as_str)).join(","));
        let mut settings =
            Self::deserialize(tables).map_err(|error| invalid("settings", place::reason(&error)))?;
        settings.node.peers_as_written =
            written.filter(|written| *written != settings.cluster.peers.join(","));
        Ok(settings)
    }

    /// The value of a key such as `node.id`.
    #[doc(hidden)]
    #[must_use]
    pub fn value(&self, key: &str) -> Option<serde_json::Value> {
        let (table, key) = key.split_once('.')?;
        if table == "cluster" { self.cluster.value(key) } else { self.node.value(key) }
    }

    /// Checks the limits of all settings and the relations between them.
    pub fn validate(&self) -> Result<(), Invalid> {
        self.cluster.validate()?;
        self.node.validate()?;
        let (id, nodes) = (self.node.id as usize, self.cluster.peers.len());
        if !(1..=nodes).contains(&id) {
            let given = if id == 0 { "missing or 0".into() } else { id.to_string() };
            let reason = format!("is {given}, and --peers names {nodes} nodes: use 1 to {nodes}");
            return Err(invalid("--id", reason));
        }
        Ok(())
    }

    /// The texts that older versions may have hashed into the cluster id for the same peers, if these were
    /// not written in their plain form. A data directory with such an id still belongs to this cluster.
    #[must_use]
    pub fn older_origins(&self) -> Vec<String> {
        let plain = self.cluster.peers.join(",");
        let spaced = plain.replace(',', ", ");
        let without_brackets = plain.replace(['[', ']'], "");
        let texts = [self.node.peers_as_written.clone(), Some(spaced), Some(without_brackets)];
        let others = texts.into_iter().flatten().filter(|text| *text != plain);
        others.map(|text| self.cluster.origin_with(&text)).collect()
    }

    /// The data directory of this node.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.node.data_dir.clone().unwrap_or_else(|| PathBuf::from(format!("./data/node-{}", self.node.id)))
    }

    /// The address that this node listens on.
    #[must_use]
    pub fn listen(&self) -> &str {
        self.node.listen.as_ref().unwrap_or_else(|| &self.cluster.peers[self.node.id as usize - 1])
    }
}

impl Cluster {
    pub(crate) fn validate(&self) -> Result<(), Invalid> {
        if self.name.is_empty() || self.name.len() > 64 {
            return Err(invalid("--cluster-name", "has to be 1 to 64 bytes long"));
        }
        let nodes = self.peers.len();
        if !(1..=MEMBERS_MAX).contains(&nodes) {
            let reason = format!(
                "names {nodes} nodes: use 1 to {CLUSTER_NODES_MAX}, as host:port,host:port, or up to \
                 {MEMBERS_MAX} in a restore with --replicas"
            );
            return Err(invalid("--peers", reason));
        }
        for (at, peer) in self.peers.iter().enumerate() {
            check_address("--peers", peer)?;
            if let Some(same) = self.peers[..at].iter().find(|other| address::are_same(other, peer)) {
                let also = if same == peer { String::new() } else { format!(", once as {same}") };
                return Err(invalid("--peers", format!("names {peer} twice{also}")));
            }
        }
        check_range("--shards", u64::from(self.shards), 1..=u64::from(CLUSTER_SHARDS_MAX))?;
        check_range("--election-timeout-ms", self.election_timeout_ms, 50..=60_000)?;
        self.check_ranges()?;
        check_range("--heartbeat-ms", self.heartbeat_ms, 5..=self.election_timeout_ms / 3)
            .map_err(|it| invalid(&it.setting, it.reason + ", a third of the election timeout"))
    }

    /// The settings that must be the same on every node, in one line. Nodes exchange its hash, and error
    /// messages contain it for comparison.
    #[must_use]
    pub fn agreement(&self) -> String {
        let Self { peers, shards, election_timeout_ms, heartbeat_ms, lease_reads, .. } = self;
        let timeouts = format!("election_timeout_ms={election_timeout_ms} heartbeat_ms={heartbeat_ms}");
        format!("nodes={} shards={shards} {timeouts} lease_reads={lease_reads}", peers.len())
    }

    /// The text whose hash is the cluster id.
    #[must_use]
    pub fn origin(&self) -> String {
        self.origin_with(&self.peers.join(","))
    }

    fn origin_with(&self, peers: &str) -> String {
        format!("name={} peers={peers} shards={}", self.name, self.shards)
    }
}

impl Node {
    /// The size of a core's cache for estimates and tools: `block_cache_bytes`, or 128 MiB if the budget
    /// decides.
    #[must_use]
    pub fn nominal_cache_bytes(&self) -> u64 {
        if self.block_cache_bytes == 0 { 128 << 20 } else { self.block_cache_bytes }
    }

    /// The size of a segment file. Settings below the valid range, which only tests have, are kept.
    #[doc(hidden)]
    #[must_use]
    pub fn segment_file_bytes(&self) -> u64 {
        let is_valid = self.batch_bytes_max >= BATCH_BYTES_MIN;
        self.segment_bytes.max(if is_valid { SEGMENT_FILE_BYTES_MIN } else { 0 })
    }

    fn validate(&self) -> Result<(), Invalid> {
        if let Some(listen) = &self.listen {
            check_address("--listen", listen)?;
        }
        if !is_valid_zone(&self.zone) {
            let allowed = format!("at most {ZONE_BYTES_MAX} ASCII letters, digits, `-`, `_` and `.`");
            return Err(invalid("--zone", format!("is {:?}: use {allowed}", self.zone)));
        }
        tls::validate(self)?;
        self.cores()?;
        self.retention()?;
        self.check_ranges()?;
        check_range("--segment-bytes", self.segment_bytes, 2 * self.batch_bytes_max..=4 << 30)?;
        check_range("--max-request-bytes", self.max_request_bytes, 1 << 10..=REQUEST_BYTES_MAX)?;
        check_range("--max-txn-ops", self.max_txn_ops.into(), 1..=u32::MAX.into())?;
        check_multiple("batch_bytes_max", self.batch_bytes_max)?;
        check_multiple("--segment-bytes", self.segment_bytes)?;
        check_multiple("segment_bytes_min", self.segment_bytes_min)
    }

    /// The parsed setting `auto_compaction_retention`.
    pub fn retention(&self) -> Result<Option<Retention>, Invalid> {
        let retention = self.auto_compaction_mode.retention(&self.auto_compaction_retention);
        retention.map_err(|reason| invalid("--auto-compaction-retention", reason))
    }

    /// The parsed setting `cores`.
    pub fn cores(&self) -> Result<Cores, Invalid> {
        Cores::parse(&self.cores)
    }
}

/// Which CPUs to run on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cores {
    /// All CPUs that the process may use.
    Auto,
    /// This number of CPUs.
    Count(u32),
    /// These CPUs.
    List(Vec<u32>),
}

impl Cores {
    /// The most cores of a node.
    pub const MAX: u32 = 256;

    /// Parses `auto`, `4` or `0,2,4-7`. A single number is a count; write `3-3` for a list of one CPU.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        let wrong =
            || invalid("--cores", format!("{text:?} is neither auto, a number nor a list as 0,2,4-7"));
        if text == "auto" {
            return Ok(Self::Auto);
        }
        if let Ok(count) = text.parse::<u32>() {
            check_range("--cores", u64::from(count), 1..=u64::from(Self::MAX))?;
            return Ok(Self::Count(count));
        }
        let mut cores = Vec::new();
        // `4,` stays an error: it could be a count or a list.
        let list = text.strip_suffix(',').filter(|list| list.contains([',', '-'])).unwrap_or(text);
        for part in list.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first: u32 = first.trim().parse().map_err(|_| wrong())?;
            let last: u32 = last.trim().parse().map_err(|_| wrong())?;
            if first > last || last >= 4096 {
                return Err(wrong());
            }
            cores.extend(first..=last);
        }
        cores.sort_unstable();
        cores.dedup();
        check_range("--cores", cores.len() as u64, 1..=u64::from(Self::MAX))?;
        Ok(Self::List(cores))
    }
}

fn check_range(setting: &str, value: u64, range: RangeInclusive<u64>) -> Result<(), Invalid> {
    if !range.contains(&value) {
        return Err(invalid(setting, format!("is {value}: use {} to {}", range.start(), range.end())));
    }
    Ok(())
}

fn check_multiple(setting: &str, value: u64) -> Result<(), Invalid> {
    if !value.is_multiple_of(4096) {
        return Err(invalid(setting, format!("is {value}: use a multiple of 4096")));
    }
    Ok(())
}

fn check_address(setting: &str, text: &str) -> Result<(), Invalid> {
    match address::parse(text) {
        Ok(plain) if plain == text => Ok(()),
        Ok(plain) => Err(invalid(setting, format!("{text:?} has to be written as {plain}"))),
        Err(fault) => Err(invalid(setting, fault.to_string())),
    }
}

#[cfg(test)]
mod tests;
