//! The fields of the settings. `tuning/settings.md` describes them for operators.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{CompactionMode, Cores, Invalid, Io, LogFormat, check_range, read};

/// Defines a table of a settings file. A field is `NAME: TYPE = DEFAULT`, optionally with `=> READER` for
/// further forms of its value, and with `, in RANGE` or `, 0 or in RANGE`.
macro_rules! table {
    ($(#[$doc:meta])* $table:ident { $(
        $(#[$attribute:meta])*
        $key:ident: $type:ty = $default:expr $(=> $reader:tt)? $(, $($off:literal or)? in $range:expr)?;
    )* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct $table {
            $($(#[$attribute])* $(#[serde(deserialize_with = $reader)])? pub $key: $type,)*
        }

        impl Default for $table {
            fn default() -> Self {
                Self { $($key: $default,)* }
            }
        }

        impl $table {
            pub(super) fn check_ranges(&self) -> Result<(), Invalid> {
                $($(if ![$($off)?].contains(&self.$key) {
                    check_range(stringify!($key), self.$key, $range)?;
                })?)*
                Ok(())
            }

            pub(super) fn value(&self, key: &str) -> Option<serde_json::Value> {
                match key {
                    $(stringify!($key) => Some(json(&self.$key)),)*
                    _ => None,
                }
            }
        }
    };
}

/// A path need not be UTF-8.
fn json(value: &(impl Serialize + std::fmt::Debug)) -> serde_json::Value {
    serde_json::to_value(value).unwrap_or_else(|_| format!("{value:?}").into())
}

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const YEAR_S: u64 = 31_536_000;
/// The lower limit of `batch_bytes_max`. An entry of 4 MiB fits.
pub(super) const BATCH_BYTES_MIN: u64 = 5 * MIB;

table! {
/// The settings that must be the same on every node. The first three are part of the cluster id.
Cluster {
    /// Distinguishes this cluster from others on the same hosts.
    name: String = "default".into();
    /// The address of each founder, `host:port`, in the order of their ids.
    peers: Vec<String> = Vec::new() => "read::addresses";
    /// The number of Raft groups of the native API.
    shards: u32 = 8;
    /// A follower without messages from a leader for 1 to 1.5 times this long starts an election.
    election_timeout_ms: u64 = 1000 => "read::millis";
    /// The effective interval is at least a 200th of the election timeout or 50 ms, whichever is less.
    heartbeat_ms: u64 = 100 => "read::millis";
    /// Whether a leader serves linearizable reads under its lease. The clock counts the time in which a host
    /// is suspended, but that of a paused virtual machine may stand still: its node can return old values.
    lease_reads: bool = false;
}}

table! {
/// The settings of one node.
///
/// They limit the memory of a node, whatever the amount of data. The etcd keyspace and the system group count
/// as two further shards:
/// - Changes that no table holds yet: twice `snapshot_bytes_max` for each shard, or four times for a follower
///   that writes tables more slowly than its leader. About the same again for each core that flushes. The
///   sum of all is flushed at an eighth of `memory_bytes`, and stays within half of it, or 96 MiB.
///   With the default `snapshot_bytes_max` and spare memory, a shard's limit is up to four times as high.
/// - The cache: what these changes, the event window and the indexes leave of half of `memory_bytes`, or
///   `block_cache_bytes` for each core.
/// - Filters and indexes of tables: 10 bits for each key, and for each block of 16 KiB its first key and 24
///   bytes. With keys of 16 bytes and values of 256 bytes this is 2 bytes for each key, less than 1 % of the
///   data. While memory allows it, small rows get blocks of 4 KiB, which doubles that. It triples during a
///   full merge.
/// - Data in transit: 8 MiB of recent entries for each shard (for a core, at most an eighth of its part of
///   `memory_bytes` or 16 MiB), 16 MiB of read batches for each lane, and the requests that `calls_max` and
///   the queue of the log admit.
Node {
    /// Its position in `peers`, from 1.
    id: u32 = 0;
    /// `None`: `./data/node-<id>`.
    data_dir: Option<PathBuf> = None => "read::path";
    /// `None`: the address of this node in `peers`.
    listen: Option<String> = None => "read::address";
    /// The name that it shares with the nodes that may fail together with it. Empty: it has none.
    zone: String = String::new() => "read::text";

    // TLS. `kvserver --help` describes each of these, and `tls` checks their relations.
    cert_file: Option<PathBuf> = None => "read::path";
    key_file: Option<PathBuf> = None => "read::path";
    trusted_ca_file: Option<PathBuf> = None => "read::path";
    client_cert_auth: bool = false;
    peer_cert_file: Option<PathBuf> = None => "read::path";
    peer_key_file: Option<PathBuf> = None => "read::path";
    peer_trusted_ca_file: Option<PathBuf> = None => "read::path";
    peer_client_cert_auth: bool = false;
    peer_cert_allowed_cn: Vec<String> = Vec::new();
    peer_cert_allowed_hostname: Vec<String> = Vec::new();
    peer_tls_optional: bool = false;
    auto_tls: bool = false;
    peer_auto_tls: bool = false;
    client_crl_file: Option<PathBuf> = None => "read::path";
    peer_crl_file: Option<PathBuf> = None => "read::path";
    peer_client_cert_file: Option<PathBuf> = None => "read::path";
    peer_client_key_file: Option<PathBuf> = None => "read::path";
    client_cert_allowed_cn: Vec<String> = Vec::new();
    client_cert_allowed_hostname: Vec<String> = Vec::new();
    cipher_suites: Vec<String> = Vec::new();
    tls_min_version: Option<String> = None;
    tls_max_version: Option<String> = None;
    /// Its first line is the password with which a start turns access control on.
    root_password_file: Option<PathBuf> = None => "read::path";
    /// Whether the listeners that other hosts reach accept clients and links without credentials.
    insecure: bool = false;

    enable_grpc_gateway: bool = true;
    /// Is added to the port of each keyspace, so that several nodes can share a host.
    keyspace_port_offset: u16 = 0;
    /// A token stays valid for this long after its login or use at this node.
    auth_token_ttl_s: u64 = 3600 => "read::seconds", in 1..=YEAR_S;
    /// See [`Cores`].
    cores: String = "auto".into() => "read::text";
    /// Whether each executor is pinned to its CPU.
    pin: bool = true;
    io: Io = Io::Auto;
    /// The size of a log segment. The files grow to at least 12 MiB, so that the largest entry fits.
    segment_bytes: u64 = 64 * MIB => "read::size";
    /// The size of a new lane's first segment, which must hold its summary of up to 1 MiB. Later ones double.
    segment_bytes_min: u64 = 2 * MIB => "read::size", in 2 * MIB..=4 * GIB;
    /// The largest batch write. A larger entry is written alone.
    batch_bytes_max: u64 = 8 * MIB => "read::size", in BATCH_BYTES_MIN..=GIB;
    /// A batch waits this long for more entries, if the previous one had eight or more.
    batch_delay_us: u64 = 0 => "read::micros", in 0..=10_000;
    /// Above this number of segments in a lane, the shards that need the oldest one flush. The log has about
    /// two more, or up to four times as many while another node fetches a table.
    log_segments_max: u64 = 8, in 2..=65_000;
    /// The changes after which a shard flushes. At twice this value it refuses all writes but deletes, at
    /// four times deletes as well. With the default, the changes in memory may take four times these sizes
    /// on a node of 4 GiB.
    snapshot_bytes_max: u64 = 32 * MIB => "read::size", in 64 * KIB..=GIB;
    /// From this amount on, changes of half the size of the shard's tables suffice. Unless it is lowered, a
    /// busy shard gathers changes for up to 10 s, and up to 1/128 of `memory_bytes`.
    snapshot_bytes_min: u64 = 4 * MIB => "read::size", in 64 * KIB..=GIB;
    /// After this time, changes of an eighth of that size suffice.
    snapshot_interval_s: u64 = 30 => "read::seconds", in 1..=86_400;
    /// The cores that may flush at the same time. Merges do not count. Each needs memory and disk space, and
    /// more do not help on one disk. 1 is too low if many cores receive writes.
    snapshots_at_once_max: u64 = 4, in 1..=Cores::MAX.into();
    /// The cores that may fetch a snapshot at the same time, to catch up or to repair damage.
    fetches_at_once_max: u64 = 1, in 1..=Cores::MAX.into();
    /// Limits the first fetch of a new member or a move. Later ones have no limit, so that it catches up.
    join_bytes_per_s: u64 = GIB => "read::size", 0 or in MIB..=1024 * GIB;
    /// Flushed entries that the log keeps, so that a follower need not fetch the table after a short outage.
    /// A lane with few writes releases them, unless a follower is known to need them.
    snapshot_keep_entries: u64 = 4096, in 0..=1_000_000;
    auto_compaction_mode: CompactionMode = CompactionMode::Periodic;
    /// The setting of a keyspace's leader applies. With 0 only clients compact.
    auto_compaction_retention: String = "0".into() => "read::text";
    /// The cache of each core. 0: the cores share a budget of half of `memory_bytes`.
    block_cache_bytes: u64 = 0 => "read::size", 0 or in MIB..=1024 * GIB;
    /// Heap that is prefaulted at the start, if the host has memory to spare.
    heap_ready_bytes: u64 = 0 => "read::size", in 0..=512 * MIB;
    /// The budget for data and the limits for clients follow from it. 0: that of the host or the cgroup.
    memory_bytes: u64 = 0 => "read::size", 0 or in 64 * MIB..=1 << 50;
    /// Disk space to keep free, in addition to the node's own reserve.
    disk_reserve_bytes: u64 = 0 => "read::size", in 0..=1024 * GIB;
    /// The rate at which each core verifies its files. 0 turns that off.
    scrub_bytes_per_s: u64 = 4 * MIB => "read::size", in 0..=GIB;
    /// The shortest time between the starts of two such rounds.
    scrub_interval_s: u64 = 3600 => "read::seconds", in 1..=YEAR_S;
    /// The unanswered client requests of one core. Further ones fail with RESOURCE_EXHAUSTED.
    calls_max: u64 = 16_384, in 16..=16_384;
    /// The largest Put, DeleteRange or Txn of the etcd API.
    max_request_bytes: u64 = 1536 * KIB => "read::size";
    max_txn_ops: u32 = 128;
    /// The size of a keyspace from which this node raises a NOSPACE alarm. 0: no quota.
    quota_backend_bytes: u64 = 0 => "read::size";
    watch_progress_notify_interval_ms: u64 = 600_000 => "read::millis", in 100..=86_400_000;
    /// An idle executor polls this long before it sleeps, while its recent waits were shorter.
    spin_us: u64 = 200 => "read::micros", in 0..=1000;
    log_format: LogFormat = LogFormat::Text;
    /// A level, or a filter such as `info,distribkv::shard=debug`.
    log_level: String = "info".into();
    /// The peers as written, if that differs from their plain form. Older versions hashed this text.
    #[serde(skip)]
    peers_as_written: Option<String> = None;
}}
