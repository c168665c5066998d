//! Settings: their meaning, defaults, limits and sources.
//!
//! [`Cluster`] has the settings that must be the same on every node. Their hash is part of every hello, and a
//! node with other values is refused, except for other timeouts without `lease_reads`. [`Node`] has the
//! settings of one node. An invalid value is an error; it is never adjusted.
//!
//! The first source that has a setting wins: flags, the file of `--config`, the profile of `--profile`, the
//! default. Both files are TOML with the tables `[cluster]` and `[node]`. Unknown keys are errors.

use std::path::PathBuf;

use distribkv_base::input::address;
use serde::{Deserialize, Serialize};

mod compaction;
mod io;
mod place;
mod read;
mod tls;

pub use compaction::{CompactionMode, Retention};
pub use io::Io;

/// The settings that must be the same on every node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Cluster {
    /// Distinguishes this cluster from others on the same hosts. Part of the cluster id. Default `default`.
    pub name: String,
    /// The address of each node, `host:port`, in the order of their ids. 1 to 7 nodes. Part of the cluster
    /// id. Files and flags accept every form that [`distribkv_base::input::address`] describes.
    #[serde(deserialize_with = "read::addresses")]
    pub peers: Vec<String>,
    /// The number of shards (Raft groups). 1 to 1024. Fixed when the cluster is created. Part of the cluster
    /// id. Default 8.
    pub shards: u32,
    /// The election timeout T in milliseconds: a follower without messages from a leader for T to 1.5 T
    /// starts an election. 50 to 60,000. Default 1000.
    #[serde(deserialize_with = "read::millis")]
    pub election_timeout_ms: u64,
    /// The heartbeat interval of a leader in milliseconds. At least 5, at most a third of the election
    /// timeout. The effective interval is at least a 200th of the election timeout or 50 ms, whichever is
    /// less. Default 100.
    #[serde(deserialize_with = "read::millis")]
    pub heartbeat_ms: u64,
    /// Whether a leader serves linearizable reads under its lease, instead of after a round of heartbeats.
    /// This is faster, but relies on clocks that run at the same rate on all nodes. The clock counts the time
    /// in which a host is suspended, but that of a paused virtual machine may stand still: its node can then
    /// return overwritten values. Default false.
    pub lease_reads: bool,
}

/// The settings of one node.
///
/// They limit the memory of a node, whatever the amount of data. The etcd keyspace and the system group count
/// as two further shards:
/// - Changes that no table holds yet: twice `snapshot_bytes_max` for each shard, or four times for a follower
///   that writes tables more slowly than its leader. About the same again for each core that flushes. The
///   sum of a core is flushed at an eighth of its part of `memory_bytes`, but not below `snapshot_bytes_max`.
///   Busy shards refuse writes at twice that sum, and it stays below seven times.
/// - The cache: what these changes, the event window and the indexes leave of half of `memory_bytes`, or
///   `block_cache_bytes` for each core.
/// - Filters and indexes of tables: 10 bits for each key, and for each block of 16 KiB its first key and 24
///   bytes. With keys of 16 bytes and values of 256 bytes this is 2 bytes for each key, less than 1 % of the
///   data. It triples during a full merge.
/// - Data in transit: 8 MiB of recent entries for each shard (for a core, at most an eighth of its part of
///   `memory_bytes` or 16 MiB), 16 MiB of read batches for each lane, and the requests that `calls_max` and
///   the queue of the log admit.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Node {
    /// The id of this node: its position in `peers`, from 1. No default.
    pub id: u32,
    /// The data directory, for the log, the tables and the identity. Default `./data/node-<id>`.
    #[serde(deserialize_with = "read::path")]
    pub data_dir: Option<PathBuf>,
    /// The address to listen on, `host:port`. Default: the address of this node in `peers`.
    #[serde(deserialize_with = "read::address")]
    pub listen: Option<String>,
    /// The certificate for clients, followed by its intermediate CAs. Default: none, clients use plain text.
    #[serde(deserialize_with = "read::path")]
    pub cert_file: Option<PathBuf>,
    /// The private key of `cert_file`.
    #[serde(deserialize_with = "read::path")]
    pub key_file: Option<PathBuf>,
    /// If set, clients need a certificate of one of the CAs in this file.
    #[serde(deserialize_with = "read::path")]
    pub trusted_ca_file: Option<PathBuf>,
    /// Whether the common name of a client's certificate is its user name. Default false.
    pub client_cert_auth: bool,
    /// The certificate for links between nodes. Default: none, links use plain text.
    #[serde(deserialize_with = "read::path")]
    pub peer_cert_file: Option<PathBuf>,
    /// The private key of `peer_cert_file`.
    #[serde(deserialize_with = "read::path")]
    pub peer_key_file: Option<PathBuf>,
    /// The CAs of the other nodes' certificates.
    #[serde(deserialize_with = "read::path")]
    pub peer_trusted_ca_file: Option<PathBuf>,
    /// Whether other nodes need a certificate. `peer_trusted_ca_file` implies it. Default false.
    pub peer_client_cert_auth: bool,
    /// If not empty, the certificate of another node must have one of these common names.
    pub peer_cert_allowed_cn: Vec<String>,
    /// If not empty, the certificate of another node must be valid for one of these hosts.
    pub peer_cert_allowed_hostname: Vec<String>,
    /// Whether links with nodes that have no `peer_cert_file` use plain text. For turning TLS on or off with
    /// rolling restarts. Default false.
    pub peer_tls_optional: bool,
    /// Without `cert_file`: serve clients with a self-signed certificate in DATA_DIR/fixtures/client.
    pub auto_tls: bool,
    /// Without `peer_cert_file`: encrypt links with a self-signed certificate. Peers are not verified.
    pub peer_auto_tls: bool,
    /// Refuse the client certificates in this revocation list (DER or PEM).
    #[serde(deserialize_with = "read::path")]
    pub client_crl_file: Option<PathBuf>,
    /// Refuse the peer certificates in this revocation list (DER or PEM).
    #[serde(deserialize_with = "read::path")]
    pub peer_crl_file: Option<PathBuf>,
    /// Certificate for outgoing links, in place of `peer_cert_file`. All nodes need one.
    #[serde(deserialize_with = "read::path")]
    pub peer_client_cert_file: Option<PathBuf>,
    /// Private key of `peer_client_cert_file`.
    #[serde(deserialize_with = "read::path")]
    pub peer_client_key_file: Option<PathBuf>,
    /// Accept only clients whose certificate has one of these common names.
    pub client_cert_allowed_cn: Vec<String>,
    /// Accept only clients whose certificate is valid for one of these hosts.
    pub client_cert_allowed_hostname: Vec<String>,
    /// Allow only these cipher suites of TLS 1.2, as far as they are supported.
    pub cipher_suites: Vec<String>,
    /// Lowest version for clients and peers: TLS1.2, the default, or TLS1.3.
    pub tls_min_version: Option<String>,
    /// Highest version for clients and peers: TLS1.2, or TLS1.3, the default.
    pub tls_max_version: Option<String>,
    /// Whether client ports serve the etcd API as JSON. Default true.
    pub enable_grpc_gateway: bool,
    /// The number that this node adds to the port of each keyspace, so that several nodes can share a host.
    pub keyspace_port_offset: u16,
    /// Seconds for which a token stays valid after its login or use at this node. 1 to 31,536,000.
    /// Default 3600.
    #[serde(deserialize_with = "read::seconds")]
    pub auth_token_ttl_s: u64,
    /// The CPUs to run on: `auto` (all that the process may use), a number of CPUs, or a list such as
    /// `0,2,4-7`. Default `auto`.
    pub cores: String,
    /// Whether each executor is pinned to its CPU. Default true.
    pub pin: bool,
    /// The kernel interface: `auto`, `io_uring` or `epoll`. Default `auto`.
    pub io: Io,
    /// The size of a log segment in bytes: a multiple of 4096, and at least twice `batch_bytes_max`. The
    /// files grow to at least 12 MiB, so that the largest entry fits. Default 64 MiB.
    #[serde(deserialize_with = "read::size")]
    pub segment_bytes: u64,
    /// The size of a new lane's first segment. Each further one is twice as large, up to
    /// `segment_bytes`, which also limits the first. A multiple of 4096, 2 MiB to 4 GiB. Default 2 MiB.
    #[serde(deserialize_with = "read::size")]
    pub segment_bytes_min: u64,
    /// The largest batch write in bytes: a multiple of 4096, and at least 5 MiB. A larger entry is written
    /// alone. Default 8 MiB.
    #[serde(deserialize_with = "read::size")]
    pub batch_bytes_max: u64,
    /// Microseconds that a batch waits for more entries after its first one. It waits only if the previous
    /// batch had eight entries or more, so a single client is not delayed. 0 to 10,000. Default 0.
    #[serde(deserialize_with = "read::micros")]
    pub batch_delay_us: u64,
    /// The number of segments in a lane above which the shards that need the oldest one write a table. The
    /// log occupies about this number of segments and two more, or up to four times as many while another
    /// node fetches a table. 2 to 65,000. Default 8.
    pub log_segments_max: u64,
    /// The bytes of changes to one shard after which it flushes them to a table. Half the size of its tables
    /// is also enough, but not less than `snapshot_bytes_min`. Until then the changes are in memory, and a
    /// restart replays them from the log. At twice this value the shard refuses all writes but deletes, at
    /// four times deletes as well. A node needs about three times this value in memory for each busy shard,
    /// and flushes earlier if `memory_bytes` is too small for that. 64 KiB to 1 GiB. Default 32 MiB.
    #[serde(deserialize_with = "read::size")]
    pub snapshot_bytes_max: u64,
    /// With fewer bytes of changes than this, a shard writes a table only after some time, see
    /// `snapshot_interval_s`, or if the lane has more than `log_segments_max` segments. So if the same keys
    /// of a small table change again and again, the table is rewritten only once for this number of bytes.
    /// Values above `snapshot_bytes_max` have the same effect as that value. 64 KiB to 1 GiB. Default 4 MiB.
    #[serde(deserialize_with = "read::size")]
    pub snapshot_bytes_min: u64,
    /// Seconds after which changes of an eighth of the size of the shard's table are enough to write a new
    /// one. 1 to 86,400. Default 30.
    #[serde(deserialize_with = "read::seconds")]
    pub snapshot_interval_s: u64,
    /// The number of cores that may flush at the same time. Merges do not count. A higher
    /// value does not help if the cores share a disk, and each writer needs memory for the changes and disk
    /// space for the new table. A value of 1 is too low if many cores receive writes. 1 to 256. Default 4.
    pub snapshots_at_once_max: u64,
    /// The number of cores that may fetch tables from other nodes at the same time, one snapshot each, to
    /// catch up or to repair damage. A higher value restores replicas sooner, but takes more capacity from
    /// this node, its peers and the network. 1 to 256. Default 1.
    pub fetches_at_once_max: u64,
    /// The highest rate at which a new member fetches its first snapshot of a group, in bytes per second. It
    /// slows down to 32 MiB while the source answers late. Later fetches have no limit, so that it catches up
    /// under any load. 0 (no limit, and no slowing), or 1 MiB to 1 TiB. Default 1 GiB.
    #[serde(deserialize_with = "read::size")]
    pub join_bytes_per_s: u64,
    /// The number of entries that the log keeps although the shard's table includes them, so that a follower
    /// need not fetch the table after a short outage. A lane with few writes releases old segments despite
    /// this, unless a follower is known to need them. 0 to 1,000,000. Default 4096.
    pub snapshot_keep_entries: u64,
    /// The unit of `auto_compaction_retention`: `periodic` or `revision`. Default `periodic`.
    pub auto_compaction_mode: CompactionMode,
    /// The history that the etcd keyspace keeps: hours or a duration, or a number of revisions. The setting
    /// of the keyspace's leader applies. Default 0: only clients compact.
    #[serde(deserialize_with = "compaction::text")]
    pub auto_compaction_retention: String,
    /// The size of each core's cache of blocks and values, in bytes. 1 MiB to 1 TiB. Default 0: the cores
    /// share a budget of half of `memory_bytes`, and take it as they need it.
    #[serde(deserialize_with = "read::size")]
    pub block_cache_bytes: u64,
    /// Bytes of heap memory that are prepared at startup, so that later requests do not wait for page faults.
    /// If the settings may need more than 70 % of the memory available to the process, none is prepared, and
    /// preparation stops when less than a quarter of that memory is free. 0 (off) to 512 MiB. Default 0.
    #[serde(deserialize_with = "read::size")]
    pub heap_ready_bytes: u64,
    /// The memory of the node. The budget for its data and the limits for clients follow from it. At least 64
    /// MiB. Default 0: the memory of the host, or the limit of the cgroup.
    #[serde(deserialize_with = "read::size")]
    pub memory_bytes: u64,
    /// Bytes of disk space to keep free, in addition to the node's own reserve (the runs of its largest
    /// group, a value file, the unflushed changes, and two segments for each lane). Below this limit,
    /// requests that grow the data are refused. 0 to 1 TiB. Default 0.
    #[serde(deserialize_with = "read::size")]
    pub disk_reserve_bytes: u64,
    /// The read rate of the scrubber in bytes per second for each core. The scrubber verifies files even if
    /// no request reads them. 0 (off) to 1 GiB. Default 4 MiB.
    #[serde(deserialize_with = "read::size")]
    pub scrub_bytes_per_s: u64,
    /// The shortest time between the starts of two scrub rounds, in seconds. 1 to 31,536,000. Default 3600.
    #[serde(deserialize_with = "read::seconds")]
    pub scrub_interval_s: u64,
    /// The most unanswered client requests of one core. Further ones fail with RESOURCE_EXHAUSTED. 16 to
    /// 16,384. Default 16,384.
    pub calls_max: u64,
    /// The largest Put, DeleteRange or Txn of the etcd API that this node accepts, in bytes. 1 KiB to 10 MiB.
    /// Default 1.5 MiB.
    #[serde(deserialize_with = "read::size")]
    pub max_request_bytes: u64,
    /// The most conditions of a Txn of the etcd API, and the most operations in each branch. Default 128.
    pub max_txn_ops: u32,
    /// The size of the etcd keyspace from which this node raises a NOSPACE alarm. Default 0: no quota.
    #[serde(deserialize_with = "read::size")]
    pub quota_backend_bytes: u64,
    /// The time between two progress notifications of an idle watcher that asks for them, in milliseconds.
    /// 100 ms to one day. Default 10 minutes.
    pub watch_progress_notify_interval_ms: u64,
    /// Microseconds that an idle executor polls for new work before it sleeps, as long as its recent waits
    /// were shorter than that. This reduces latency and costs idle CPU time. No effect if the process has a
    /// CPU quota at startup. 0 to 1000. Default 200.
    #[serde(deserialize_with = "read::micros")]
    pub spin_us: u64,
    /// The format of log lines: `text` or `json`. Default `text`.
    pub log_format: LogFormat,
    /// The log level: `error`, `warn`, `info`, `debug`, `trace`, or a filter such as
    /// `info,distribkv::shard=debug`. Default `info`.
    pub log_level: String,
    /// The peers as written in the file or flag, separated by commas, if that differs from their plain form.
    /// Older versions hashed this text into the cluster id.
    #[serde(skip)]
    pub peers_as_written: Option<String>,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Plain text.
    #[value(alias = "console")]
    Text,
    /// One JSON object on each line.
    Json,
}

/// All settings of a process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// The settings that must be the same on every node.
    pub cluster: Cluster,
    /// The settings of this node.
    pub node: Node,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            name: "default".into(),
            peers: Vec::new(),
            shards: 8,
            election_timeout_ms: 1000,
            heartbeat_ms: 100,
            lease_reads: false,
        }
    }
}

impl Default for Node {
    fn default() -> Self {
        Self {
            id: 0,
            data_dir: None,
            listen: None,
            cert_file: None,
            key_file: None,
            trusted_ca_file: None,
            client_cert_auth: false,
            peer_cert_file: None,
            peer_key_file: None,
            peer_trusted_ca_file: None,
            peer_client_cert_auth: false,
            peer_cert_allowed_cn: Vec::new(),
            peer_cert_allowed_hostname: Vec::new(),
            peer_tls_optional: false,
            auto_tls: false,
            peer_auto_tls: false,
            client_crl_file: None,
            peer_crl_file: None,
            peer_client_cert_file: None,
            peer_client_key_file: None,
            client_cert_allowed_cn: Vec::new(),
            client_cert_allowed_hostname: Vec::new(),
            cipher_suites: Vec::new(),
            tls_min_version: None,
            tls_max_version: None,
            enable_grpc_gateway: true,
            keyspace_port_offset: 0,
            auth_token_ttl_s: 3600,
            cores: "auto".into(),
            pin: true,
            io: Io::Auto,
            segment_bytes: 64 << 20,
            segment_bytes_min: 2 << 20,
            batch_bytes_max: 8 << 20,
            batch_delay_us: 0,
            log_segments_max: 8,
            snapshot_bytes_max: 32 << 20,
            snapshot_bytes_min: 4 << 20,
            snapshot_interval_s: 30,
            snapshots_at_once_max: 4,
            fetches_at_once_max: 1,
            join_bytes_per_s: 1 << 30,
            snapshot_keep_entries: 4096,
            auto_compaction_mode: CompactionMode::Periodic,
            auto_compaction_retention: "0".into(),
            block_cache_bytes: 0,
            heap_ready_bytes: 0,
            memory_bytes: 0,
            disk_reserve_bytes: 0,
            scrub_bytes_per_s: 4 << 20,
            scrub_interval_s: 3600,
            calls_max: 16_384,
            max_request_bytes: 1536 << 10,
            max_txn_ops: 128,
            quota_backend_bytes: 0,
            watch_progress_notify_interval_ms: 600_000,
            spin_us: 200,
            log_format: LogFormat::Text,
            log_level: "info".into(),
            peers_as_written: None,
        }
    }
}

/// The profile for production: the defaults, written out.
pub const PROFILE_BALANCED: &str = include_str!("../tuning/balanced.toml");
/// The profile for low latency: short queues and a short election timeout.
pub const PROFILE_LOW_LATENCY: &str = include_str!("../tuning/low-latency.toml");
/// The profile for high throughput: large segments, more changes in memory, fewer tables.
pub const PROFILE_THROUGHPUT: &str = include_str!("../tuning/throughput.toml");
/// The profile for development machines: small files, no pinned executors.
pub const PROFILE_DEV: &str = include_str!("../tuning/dev.toml");

/// The names of the built-in profiles.
pub const PROFILE_NAMES: [&str; 4] = ["balanced", "low-latency", "throughput", "dev"];

/// The text of a built-in profile.
#[must_use]
pub fn built_in_profile(name: &str) -> Option<&'static str> {
    match name {
        "balanced" => Some(PROFILE_BALANCED),
        "low-latency" => Some(PROFILE_LOW_LATENCY),
        "throughput" => Some(PROFILE_THROUGHPUT),
        "dev" => Some(PROFILE_DEV),
        _ => None,
    }
}

/// The most founders of a cluster, and the most voters.
pub const CLUSTER_NODES_MAX: usize = 7;
/// The most shards of a cluster.
const CLUSTER_SHARDS_MAX: u32 = 1024;
/// The upper limit for the number of cores that do the same task at the same time.
const CONCURRENT_CORES_MAX: u64 = Cores::MAX as u64;
/// The lower limit of `batch_bytes_max`. An entry of 4 MiB fits.
const BATCH_BYTES_MIN: u64 = 5 << 20;
/// The smallest full size of a segment file. The largest entry of any other node fits.
const SEGMENT_FILE_BYTES_MIN: u64 = 12 << 20;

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
        let places =
            layers.iter().rev().filter_map(|(name, text)| Some((name, place::find(text, &self.setting)?)));
        match places.into_iter().next() {
            Some((name, place)) if name != FLAGS => invalid(name, format!("{place}: {}", self.reason)),
            Some(_) | None => self,
        }
    }
}

fn invalid(setting: &str, reason: impl Into<String>) -> Invalid {
    Invalid { setting: setting.into(), reason: reason.into() }
}

impl Settings {
    /// The memory that the node may use: the setting, or else what its host or container allows.
    #[doc(hidden)]
    pub fn memory_bytes(&self, of_host: impl FnOnce() -> u64) -> u64 {
        if self.node.memory_bytes == 0 { of_host() } else { self.node.memory_bytes }
    }

    /// Reads settings from layers of TOML, each with its name for error messages. Later layers override
    /// earlier ones.
    pub fn of_layers(layers: &[(String, String)]) -> Result<Self, Invalid> {
        let mut merged = toml::Table::new();
        for (name, text) in layers {
            let wrong = |error: toml::de::Error| invalid(name, place::describe(text, &error));
            // Parse each layer separately, so that errors contain the position in its file.
            toml::from_str::<Self>(text).map_err(wrong)?;
            let table: toml::Table = text.parse().map_err(wrong)?;
            merge(&mut merged, table);
        }
        let written = written_peers(&merged);
        let mut settings = Self::deserialize(merged).map_err(|error| invalid("settings", error.message()))?;
        settings.node.peers_as_written =
            written.filter(|written| *written != settings.cluster.peers.join(","));
        Ok(settings)
    }

    /// Checks the limits of all settings and the relations between them.
    pub fn validate(&self) -> Result<(), Invalid> {
        self.cluster.validate()?;
        self.node.validate()?;
        let nodes = self.cluster.peers.len();
        if self.node.id == 0 || self.node.id as usize > nodes {
            let got = self.node.id;
            return Err(invalid(
                "--id",
                format!("is {got}, and --peers names {nodes} nodes: use 1 to {nodes}"),
            ));
        }
        Ok(())
    }

    /// The texts that older versions may have hashed into the cluster id for the same peers, if these were
    /// not written in their plain form. A data directory with such an id still belongs to this cluster.
    #[must_use]
    pub fn older_origins(&self) -> Vec<String> {
        let bare = |peer: &String| match address::host_and_port(peer) {
            Some((host, port)) if host.contains(':') => format!("{host}:{port}"),
            Some(_) | None => peer.clone(),
        };
        let bare: Vec<String> = self.cluster.peers.iter().map(bare).collect();
        let plain = self.cluster.peers.join(",");
        let texts =
            [self.node.peers_as_written.clone(), Some(self.cluster.peers.join(", ")), Some(bare.join(","))];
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
        match &self.node.listen {
            Some(listen) => listen,
            None => &self.cluster.peers[self.node.id as usize - 1],
        }
    }
}

impl Cluster {
    pub(crate) fn validate(&self) -> Result<(), Invalid> {
        if self.name.is_empty() || self.name.len() > 64 {
            return Err(invalid("--cluster-name", "has to be 1 to 64 bytes long"));
        }
        if self.peers.is_empty() || self.peers.len() > CLUSTER_NODES_MAX {
            let got = self.peers.len();
            return Err(invalid(
                "--peers",
                format!("names {got} nodes: use 1 to {CLUSTER_NODES_MAX}, as host:port,host:port"),
            ));
        }
        for (at, peer) in self.peers.iter().enumerate() {
            check_address("--peers", peer)?;
            if let Some(same) = self.peers[..at].iter().find(|other| address::are_same(other, peer)) {
                let also = if same == peer { String::new() } else { format!(", once as {same}") };
                return Err(invalid("--peers", format!("names {peer} twice{also}")));
            }
        }
        check_range("--shards", u64::from(self.shards), 1, u64::from(CLUSTER_SHARDS_MAX))?;
        check_range("--election-timeout-ms", self.election_timeout_ms, 50, 60_000)?;
        check_range("--heartbeat-ms", self.heartbeat_ms, 5, self.election_timeout_ms / 3).map_err(|invalid| {
            Invalid { reason: format!("{}, a third of the election timeout", invalid.reason), ..invalid }
        })
    }

    /// The settings that must be the same on every node, in one line. Nodes exchange its hash, and error
    /// messages contain it for comparison.
    #[must_use]
    pub fn agreement(&self) -> String {
        format!(
            "nodes={} shards={} election_timeout_ms={} heartbeat_ms={} lease_reads={}",
            self.peers.len(),
            self.shards,
            self.election_timeout_ms,
            self.heartbeat_ms,
            self.lease_reads
        )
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
        tls::validate(self)?;
        self.cores()?;
        check_range("batch_bytes_max", self.batch_bytes_max, BATCH_BYTES_MIN, 1 << 30)?;
        check_range("--segment-bytes", self.segment_bytes, 2 * self.batch_bytes_max, 4 << 30)?;
        check_multiple("batch_bytes_max", self.batch_bytes_max)?;
        check_multiple("--segment-bytes", self.segment_bytes)?;
        // A segment must hold the summary of a lane, about 1 MiB with the most shards and members.
        check_range("segment_bytes_min", self.segment_bytes_min, 2 << 20, 4 << 30)?;
        check_multiple("segment_bytes_min", self.segment_bytes_min)?;
        check_range("batch_delay_us", self.batch_delay_us, 0, 10_000)?;
        check_range("log_segments_max", self.log_segments_max, 2, 65_000)?;
        check_range("snapshot_bytes_max", self.snapshot_bytes_max, 64 << 10, 1 << 30)?;
        check_range("snapshot_bytes_min", self.snapshot_bytes_min, 64 << 10, 1 << 30)?;
        check_range("snapshot_interval_s", self.snapshot_interval_s, 1, 86_400)?;
        check_range("snapshots_at_once_max", self.snapshots_at_once_max, 1, CONCURRENT_CORES_MAX)?;
        check_range("fetches_at_once_max", self.fetches_at_once_max, 1, CONCURRENT_CORES_MAX)?;
        check_range("snapshot_keep_entries", self.snapshot_keep_entries, 0, 1_000_000)?;
        self.retention()?;
        if self.block_cache_bytes != 0 {
            check_range("block_cache_bytes", self.block_cache_bytes, 1 << 20, 1 << 40)?;
        }
        check_range("heap_ready_bytes", self.heap_ready_bytes, 0, 512 << 20)?;
        check_range("disk_reserve_bytes", self.disk_reserve_bytes, 0, 1 << 40)?;
        if self.join_bytes_per_s != 0 {
            check_range("join_bytes_per_s", self.join_bytes_per_s, 1 << 20, 1 << 40)?;
        }
        check_range("scrub_bytes_per_s", self.scrub_bytes_per_s, 0, 1 << 30)?;
        if self.memory_bytes != 0 {
            check_range("memory_bytes", self.memory_bytes, 64 << 20, 1 << 50)?;
        }
        check_range("auth_token_ttl_s", self.auth_token_ttl_s, 1, 31_536_000)?;
        check_range("scrub_interval_s", self.scrub_interval_s, 1, 31_536_000)?;
        check_range("calls_max", self.calls_max, 16, 16_384)?;
        check_range("--max-request-bytes", self.max_request_bytes, 1 << 10, 10 << 20)?;
        check_range("--max-txn-ops", self.max_txn_ops.into(), 1, u32::MAX.into())?;
        let interval = self.watch_progress_notify_interval_ms;
        check_range("watch_progress_notify_interval_ms", interval, 100, 86_400_000)?;
        check_range("spin_us", self.spin_us, 0, 1000)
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
            check_range("--cores", u64::from(count), 1, u64::from(Self::MAX))?;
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
        check_range("--cores", cores.len() as u64, 1, u64::from(Self::MAX))?;
        Ok(Self::List(cores))
    }
}

/// Merges `over` into `under`, key by key. Values of `over` win.
fn merge(under: &mut toml::Table, over: toml::Table) {
    for (key, value) in over {
        match (under.get_mut(&key), value) {
            (Some(toml::Value::Table(below)), toml::Value::Table(above)) => merge(below, above),
            (_, value) => {
                under.insert(key, value);
            }
        }
    }
}

fn check_range(setting: &str, value: u64, least: u64, most: u64) -> Result<(), Invalid> {
    if value < least || value > most {
        return Err(invalid(setting, format!("is {value}: use {least} to {most}")));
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

/// The peers as written in the settings, before they are converted to their plain form.
fn written_peers(merged: &toml::Table) -> Option<String> {
    let peers = merged.get("cluster")?.get("peers")?.as_array()?;
    Some(peers.iter().filter_map(toml::Value::as_str).collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests;
