//! The command line of `kvserver`.

#![allow(rustdoc::broken_intra_doc_links, reason = "help texts are not Markdown")]

use std::fmt::Write as _;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::{Arg, Args, Parser, Subcommand};
use distribkv::host::restore::ATTEMPTS_MAX;
use distribkv_archive::cluster::Omissions;
use distribkv_archive::encryption::KeyArgs;
use distribkv_archive::point::Target;
use distribkv_base::ids::{ClusterId, ShardId};
use distribkv_base::input::duration::{self, Unit};
use distribkv_base::input::{path, text};
use distribkv_base::keyspace::is_name;
use distribkv_base::planted::Planted;
use distribkv_log::{LostDirectory, RecoveredAt};
use distribkv_shard::config::{Io, LogFormat, PROFILE_NAMES, built_in_profile};
use distribkv_shard::route::place::GROUP_NAMES;

use crate::etcd_settings::Given;
use crate::tls::TlsFlags;

/// A node of a distribKV cluster, a strongly consistent, replicated key-value store.
///
/// To run a cluster on three hosts, start kvserver on each of them with the same --peers and its own --id.
/// Without --peers and --config the node is a single-node cluster on localhost:10001. Flags can also be
/// written with one dash.
///
/// In place of --peers and --id, a node takes etcd's flags, ETCD_* variables and --config-file: see
/// proto/etcd/settings.md.
#[derive(Debug, Parser)]
#[command(version, args_conflicts_with_subcommands = true, args_override_self = true)]
#[command(long_version = distribkv_version::with_commit!())]
#[command(after_help = AFTER_HELP)]
pub struct Cli {
    /// Without a subcommand, the process runs one node.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// The flags of that node.
    #[command(flatten)]
    pub node: NodeArgs,
}

pub const PROFILE_DEFAULT: &str = "balanced";

/// Separates the flags of a node from a subcommand's own flags, which the help lists first.
const NODE_HEADING: &str = "Node options";

const AFTER_HELP: &str = "Main flags of etcd, in place of --peers and --id (also as ETCD_* variables):
  --name NAME                         name of this member [default: default]
  --listen-client-urls URLS           listeners for clients [default: http://localhost:2379]
  --advertise-client-urls URLS        client URLs in the member list
  --listen-peer-urls URLS             listeners for other members [default: http://localhost:2380]
  --initial-advertise-peer-urls URLS  URLs at which other members reach this one
  --listen-metrics-urls URLS          listeners for metrics and probes
  --initial-cluster NAME=URL,...      all members, for an empty data directory
  --initial-cluster-state STATE       new founds a cluster, existing joins one [default: new]
  --initial-cluster-token TOKEN       as --cluster-name
  --election-timeout MS               as --election-timeout-ms
  --heartbeat-interval MS             as --heartbeat-ms
  --force-new-cluster                 continue alone with the data of this member
  --config-file FILE                  settings of etcd in YAML

Exit codes:
  0   stopped on request, or removed from the cluster
  1   I/O error on a file or socket
  2   invalid flags, settings or certificates
  10  data directory in use
  11  address in use
  12  --io io_uring: io_uring not permitted
  13  --io io_uring: limit on locked memory too low
  14  cannot pin an executor to its CPU
  15  the data directory belongs to another node, cluster or etcd, or is not lost despite --recover
  16  unsupported format
  17  damaged files
  18  log write failed
  19  refused by other nodes: different cluster, settings or id
  20  refused by other nodes: different data directory, or an older copy of it
  21  `kvserver tune`: this host does not meet a requirement

These settings must be the same on all nodes: --peers, --shards, --cluster-name, lease_reads. Shards and
name are fixed when the cluster is created, and `kvctl member` changes its nodes. Timeouts change by a rolling
restart. To change lease_reads, or a timeout while it is on, stop all nodes first: a node that the majority
refuses exits with code 19.";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a whole cluster on this machine, one process per node, until Ctrl-C.
    Local(LocalArgs),
    /// Create the data directory of one node of a new cluster from a backup, an archive, a snapshot of etcd
    /// or a survivor, and exit.
    ///
    /// Run it once for each node, with the same backup file and with the flags that the node is started with
    /// afterwards. The number of nodes may differ from the backup's, the number of shards may not. The hash
    /// of the file becomes part of the cluster id: the other nodes refuse a node that was restored from
    /// another file. Revisions continue ahead of the backup's, and all sessions are ended.
    ///
    /// The whole backup is verified before anything is written. If the command is interrupted (Ctrl-C) while
    /// it reads or verifies the backup, the directory stays empty. If it is interrupted later, the directory
    /// is incomplete, no node starts in it, and it must be emptied before the next restore.
    Restore(Box<RestoreArgs>),
    /// Check the data directory of a stopped node, without changing it.
    #[command(after_help = VERIFY_HELP)]
    Verify(VerifyArgs),
    /// Print the contents of a stopped node's data directory, one record per line, without changing it.
    Dump(DumpArgs),
    /// Check this host, benchmark its disk and a CPU, and recommend settings, without changing anything.
    ///
    /// Pass the flags of the node that will run here, or its --config: the requirements depend on them. The
    /// disk is measured in the data directory, or in its nearest existing parent, with a scratch file of
    /// 32 MiB that is removed afterwards. A node may run at the same time, but is slower meanwhile.
    #[command(after_help = TUNE_HELP)]
    Tune(Box<TuneArgs>),
}

/// Omits flags of a node from the help of a subcommand that refuses or ignores them.
fn hide(ids: &'static [&'static str]) -> impl Fn(Arg) -> Arg {
    move |flag| if ids.contains(&flag.get_id().as_str()) { flag.hide(true) } else { flag }
}

/// The flags of `kvserver restore`.
#[derive(Debug, Args)]
#[command(mut_args = hide(&["join", "recover", "reset_root_password"]))]
pub struct RestoreArgs {
    /// The file or s3:// URL of `kvctl backup` or `etcdctl snapshot save`, or the URL of `kvctl archive run`.
    /// With -, a backup is read from standard input.
    ///
    /// An archive restores the whole cluster: its keyspaces with their settings, the domain, the users, and
    /// the native keys of its last backup before the point.
    ///
    /// Any source but a plain file is first copied to temporary files on the volume of the data directory,
    /// which needs space for the copy and the restored node. They are removed when the command exits, even if
    /// it is killed. `kvctl archive run --help` names the variables for S3.
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    #[arg(required_unless_present = "from_data_dir", conflicts_with = "from_data_dir")]
    pub from: Option<PathBuf>,
    #[command(flatten)]
    pub point: Target,
    #[command(flatten)]
    pub omissions: Omissions,
    #[command(flatten)]
    pub key: KeyArgs,
    /// Restore the keyspaces without their ports; the same on all nodes.
    ///
    /// Use it for a copy on the hosts of the original cluster. Otherwise the copy takes each port as soon as
    /// the original node restarts, and serves old keys to its clients.
    #[arg(long)]
    pub without_ports: bool,
    /// With --from: verify the source and print what would be restored, but change nothing.
    ///
    /// The temporary files are in TMPDIR, or else in /var/tmp.
    #[arg(long, conflicts_with = "from_data_dir")]
    pub dry_run: bool,
    /// The data directory of a stopped node, if a majority of its cluster is lost for good.
    ///
    /// The directory is not changed. Restore every node of the new cluster from it or from a copy of it:
    /// nodes that were restored from different survivors refuse each other. The command prints how far each
    /// shard reached. Acknowledged writes that the survivor had not received are missing, and writes that
    /// were never acknowledged may be included. A shard with a damaged log is restored up to its first lost
    /// entry.
    #[arg(long, value_name = "DIR", value_parser = path::parser())]
    #[arg(conflicts_with_all = ["to_time", "to_revision", "from_keyspace", "timeline"])]
    #[arg(conflicts_with_all = ["without_keyspace", "without_native_keys"])]
    pub from_data_dir: Option<PathBuf>,
    /// With --from-data-dir: continue without the keys of damaged tables and of lanes without a manifest.
    ///
    /// The command prints which keys are missing. Without this flag, such damage ends it with exit code 17.
    #[arg(long, conflicts_with = "from")]
    pub skip_damaged: bool,
    /// With --from: accept a snapshot of etcd that has no SHA-256, such as a copy of member/snap/db.
    #[arg(long, conflicts_with = "from_data_dir")]
    pub skip_hash_check: bool,
    /// Number of restores since the source was last written, including this one; the same on all nodes.
    ///
    /// Clients may know revisions and sessions of an earlier restore, of this backup or of another one. Each
    /// attempt therefore starts with higher revisions than the previous one could reach, and creates a
    /// cluster with another id.
    ///
    /// Restores are recorded in the file .kvserver-restores next to the source. Without this flag, a cluster
    /// of one node takes the next attempt from there. A node of a larger cluster takes 1, and refuses if it
    /// was restored before.
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=ATTEMPTS_MAX))]
    pub attempt: Option<u64>,
    /// The node to restore. Its data directory must be empty or missing.
    #[command(flatten, next_help_heading = NODE_HEADING)]
    pub node: NodeArgs,
}

const VERIFY_HELP: &str =
    "Checks both copies of the identity and the manifests, the header of every segment, the \
checksum, sequence and hash chain of every batch, the entries of every shard, and every block, key and \
digest of every table. Prints one line per finding, and a summary.

Exit codes:
  0   clean; the traces of a crash (a torn tail, files that no manifest lists) and non-zero padding of
      batches, which is never read, are reported as notes
  1   a file could not be read
  2   invalid flags
  3   damaged but repairable, from the other copy of a manifest or identity or from the other nodes
  4   fatal: both copies of a manifest or identity are lost, the format is unknown, or a damaged node has no
      other nodes to repair it
  10  data directory in use";

/// The flags of `kvserver verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Path to the node's data directory.
    #[arg(long, value_name = "DIR", value_parser = path::parser())]
    pub data_dir: PathBuf,
}

/// The flags of `kvserver dump`.
#[derive(Debug, Args)]
pub struct DumpArgs {
    /// Path to the node's data directory.
    #[arg(long, value_name = "DIR", value_parser = path::parser())]
    pub data_dir: PathBuf,
    /// Print each record as a JSON object.
    #[arg(long)]
    pub json: bool,
    /// Print only the records and tables of this shard: its number, etcd, system (users and roles), or the
    /// name of a keyspace.
    #[arg(long, value_name = "SHARD", value_parser = shard_name)]
    pub shard: Option<ShardName>,
    /// Print only the batches of this segment, and no tables. The id is hexadecimal, as in the file name.
    #[arg(long, value_name = "ID", value_parser = segment_id)]
    pub segment: Option<u64>,
    /// Print values in addition to their lengths. Long values are truncated.
    #[arg(long)]
    pub values: bool,
}

/// A Raft group on the command line.
#[derive(Clone, Debug)]
pub enum ShardName {
    Number(ShardId),
    Group(String),
}

fn shard_name(text: &str) -> Result<ShardName, String> {
    match text.parse() {
        Ok(number) => Ok(ShardName::Number(ShardId(number))),
        Err(_) if is_name(text) => Ok(ShardName::Group(text.to_owned())),
        Err(_) => Err(format!("expected the number of a shard, {}, or a keyspace", GROUP_NAMES.join(" or "))),
    }
}

const TUNE_HELP: &str = "States:
  ok      meets the recommendation
  better  works, but could be improved
  needed  required: without it a node does not start, or loses its guarantees
  -       unknown: the host does not report it

Exit codes:
  0   all requirements are met
  1   I/O error on a file
  2   invalid flags or settings, or the file of --write exists
  21  a requirement is not met
  130 interrupted

Output to a terminal is coloured; NO_COLOR=1 turns colours off.";

/// The flags of `kvserver tune`.
#[derive(Debug, Args)]
#[command(mut_args = hide(&["recover", "reset_root_password"]))]
pub struct TuneArgs {
    /// Run only the checks, without benchmarks, and print only the findings that need attention.
    #[arg(long)]
    pub check: bool,
    /// Approximate duration of each of the three benchmarks (the disk, the disk with all CPUs busy, a CPU):
    /// 1 to 60 seconds, or a duration such as 10s.
    #[arg(long, value_name = "S", default_value_t = 4, value_parser = measured_seconds)]
    pub seconds: u64,
    /// Write the recommended settings to this file as a profile, each with its reason.
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    pub write: Option<PathBuf>,
    /// Overwrite the file of --write if it exists.
    #[arg(long, requires = "write")]
    pub force: bool,
    /// Print all findings as one JSON object.
    #[arg(long)]
    pub json: bool,
    /// The node that will run on this host.
    #[command(flatten, next_help_heading = NODE_HEADING)]
    pub node: NodeArgs,
}

/// A number of milliseconds, or a duration.
fn millis(text: &str) -> Result<u64, String> {
    duration::parse_whole(text, Unit::Millis)
}

/// A number of seconds, or a duration: 1 to 60 seconds.
fn measured_seconds(text: &str) -> Result<u64, String> {
    match duration::parse_whole(text, Unit::Seconds)? {
        seconds @ 1..=60 => Ok(seconds),
        seconds => Err(format!("{seconds} s is not between 1 and 60 s")),
    }
}

fn segment_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16)
        .map_err(|error| format!("{error}; expected hexadecimal digits, as in seg-ID.log"))
}

/// The flags of `kvserver local`.
#[derive(Debug, Args)]
pub struct LocalArgs {
    /// Number of nodes, from 1 to 7.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=7))]
    pub nodes: u16,
    /// Port of the first node. The other nodes use the ports that follow.
    #[arg(long, default_value_t = 10_001, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    pub base_port: u16,
    /// Directory in which each node creates its data directory.
    #[arg(long, default_value = "./data", value_parser = path::parser())]
    pub data_dir: PathBuf,
    /// Number of shards (Raft groups), fixed when the cluster is created.
    #[arg(long)]
    pub shards: Option<u32>,
    /// Set of defaults for all nodes: dev, balanced, low-latency, throughput, or the path to a settings file.
    /// With every profile except dev, each node uses an equal share of the CPUs, and none is pinned.
    #[arg(long, value_name = "NAME|FILE", default_value = "dev")]
    pub profile: String,
    /// Kernel interface of the nodes [default: auto].
    #[arg(long)]
    pub io: Option<Io>,
    /// Use mutual TLS for clients and between the nodes, with a throwaway CA in DATA_DIR/tls.
    #[arg(long)]
    pub tls: bool,
    /// Log level: error, warn, info, debug, trace.
    #[arg(long, default_value = "info")]
    pub log_level: String,
    /// Log format, also of the forwarded output of the nodes [default: text].
    #[arg(long, value_name = "text|json")]
    pub log_format: Option<LogFormat>,
}

/// The flags of one node. Each one sets a key of the configuration file.
#[derive(Debug, Default, Args)]
pub struct NodeArgs {
    /// Id of this node: its position in --peers, starting at 1.
    #[arg(long, value_name = "N")]
    pub id: Option<u32>,
    /// Addresses of all nodes as host:port, in the order of their ids. IPv6 addresses need brackets:
    /// [::1]:10001.
    #[arg(long, value_name = "A,B,C")]
    pub peers: Option<Vec<String>>,
    /// Join a running cluster through one of these members, after `kvctl member add`.
    ///
    /// Give the address that was added with --initial-advertise-peer-urls, and a name with --name. The node
    /// serves clients and peers at that address or at --listen, unless --listen-peer-urls separates them. Its
    /// data directory is NAME.etcd by default. Later starts take the same flags, and use the addresses only
    /// if the members have changed meanwhile.
    #[arg(long, value_name = "HOST:PORT,...")]
    pub join: Option<String>,
    /// Name that distinguishes this cluster from others [default: default].
    #[arg(long, value_name = "NAME")]
    pub cluster_name: Option<String>,
    /// Path to the data directory [default: ./data/node-ID].
    #[arg(long, value_name = "DIR", value_parser = path::parser())]
    pub data_dir: Option<PathBuf>,
    /// Address to listen on for clients and peers [default: this node's address in --peers].
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,
    /// Number of shards (Raft groups), fixed when the cluster is created [default: 8].
    #[arg(long, value_name = "N")]
    pub shards: Option<u32>,
    /// CPUs to run on: auto (all that the process may use), a number of them, or a list such as 0,2,4-7
    /// [default: auto].
    #[arg(long, value_name = "auto|N|LIST")]
    pub cores: Option<String>,
    /// Do not pin executor threads to CPUs.
    #[arg(long)]
    pub no_pin: bool,
    /// Kernel interface for files and sockets [default: auto].
    #[arg(long)]
    pub io: Option<Io>,
    /// Memory of this node in bytes, from which its caches and limits follow [default: that of the host, or
    /// the limit of the container].
    #[arg(long, value_name = "BYTES")]
    pub memory_bytes: Option<u64>,
    /// Size of a log segment in bytes [default: 67108864].
    #[arg(long, value_name = "BYTES")]
    pub segment_bytes: Option<u64>,
    /// Unit of --auto-compaction-retention [default: periodic].
    #[arg(long, value_name = "MODE", value_parser = ["periodic", "revision"])]
    pub auto_compaction_mode: Option<String>,
    /// History that the etcd keyspace keeps: hours or a duration such as 30m, or a number of revisions
    /// [default: 0, only clients compact].
    #[arg(long, value_name = "RETENTION")]
    pub auto_compaction_retention: Option<String>,
    /// Largest write request of the etcd API in bytes, at most 10485760 [default: 1572864].
    #[arg(long, value_name = "BYTES")]
    pub max_request_bytes: Option<u64>,
    /// Most conditions of an etcd Txn, and most operations in each branch [default: 128].
    #[arg(long, value_name = "N")]
    pub max_txn_ops: Option<u32>,
    /// Size of the etcd keyspace at which writes raise a NOSPACE alarm [default: 0, no quota].
    #[arg(long, value_name = "BYTES", allow_negative_numbers = true)]
    pub quota_backend_bytes: Option<i64>,
    /// Time between two progress notifications of an idle watcher in milliseconds, or a duration such as 5s
    /// [default: 10m].
    #[arg(long, value_name = "MS", value_parser = millis)]
    pub watch_progress_notify_interval: Option<u64>,
    /// Set of defaults: balanced, low-latency, throughput, dev, or the path to a settings file [default:
    /// balanced].
    #[arg(long, value_name = "NAME|FILE")]
    pub profile: Option<String>,
    /// Path to the configuration file (TOML, with any setting; see tuning/settings.md). Flags override
    /// it.
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    pub config: Option<PathBuf>,
    /// Log format [default: text].
    #[arg(long, value_name = "text|json")]
    pub log_format: Option<LogFormat>,
    /// Log level: error, warn, info, debug, trace, or a filter such as info,distribkv::shard=debug [default:
    /// info].
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Election timeout in milliseconds, or a duration such as 1s [default: 1000].
    #[arg(long, value_name = "MS", value_parser = millis)]
    pub election_timeout_ms: Option<u64>,
    /// Time between two heartbeats of a leader in milliseconds, or a duration such as 100ms [default: 100].
    #[arg(long, value_name = "MS", value_parser = millis)]
    pub heartbeat_ms: Option<u64>,
    /// Seconds after which an unused token expires, or a duration such as 10m [default: 3600].
    #[arg(long, value_name = "S", value_parser = |text: &str| duration::parse_whole(text, Unit::Seconds))]
    pub auth_token_ttl: Option<u64>,
    /// Serve the etcd API as JSON under /v3 [default: true].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub enable_grpc_gateway: Option<bool>,
    /// Add this number to the port of each keyspace, if several nodes share a host [default: 0].
    #[arg(long, value_name = "N")]
    pub keyspace_port_offset: Option<u16>,
    /// Set the lost password of the user root to the first line of this file. Needed for one start only.
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    pub reset_root_password: Option<PathBuf>,
    /// Recover this node under its id after its data directory was permanently lost.
    ///
    /// The node starts with an empty directory and fetches all data from the other nodes. It may have
    /// forgotten votes and acknowledged entries. It therefore neither votes nor acknowledges until a quorum
    /// of other nodes (both in a cluster of three, three in a cluster of five) have reported their terms, and
    /// counts towards a quorum again when it has caught up. The lost directory must never be used again, and
    /// no other process may run under this id. A directory that is not lost is refused (exit code 15). The
    /// flag is needed for one start only.
    ///
    /// If the cluster was restored from a backup, pass the cluster id, --recover=ID. The other nodes report
    /// it when they refuse the empty directory.
    #[arg(long, value_name = "ID", num_args = 0..=1, require_equals = true, value_parser = cluster_id)]
    pub recover: Option<Option<ClusterId>>,
    #[command(flatten)]
    pub tls: TlsFlags,
    /// Exit when the parent process, which has this id, exits.
    #[arg(long, hide = true, require_equals = true, value_name = "PID")]
    pub die_with_parent: Option<u32>,
    /// The number of nodes that share the memory of this host, unless the settings give the node's memory.
    #[arg(long, hide = true, value_name = "N")]
    pub nodes_on_host: Option<NonZeroU64>,
    /// Enable a deliberate bug, to prove that the tests detect it.
    #[cfg(debug_assertions)]
    #[arg(long, hide = true)]
    pub planted_bug: Option<String>,
    /// The flags that only etcd has, and its variables.
    #[arg(skip)]
    pub etcd: EtcdArgs,
}

/// The settings of etcd that a process was started with.
#[derive(Clone, Debug, Default)]
pub struct EtcdArgs {
    pub flags: Vec<Given>,
    pub variables: Vec<Given>,
    /// Whether the program was started under the name `etcd`.
    pub is_program_name: bool,
}

/// Parses a cluster id in the form that `kvctl status` and refusals print.
fn cluster_id(text: &str) -> Result<ClusterId, String> {
    u64::from_str_radix(text, 16).map(ClusterId).map_err(|_| "a cluster id has 16 hexadecimal digits".into())
}

impl NodeArgs {
    /// The declaration that the data directory is lost, with the current time, if `--recover` is given.
    pub fn recovery(&self) -> Option<LostDirectory> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = now.map_or(1, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX).max(1));
        self.recover.map(|cluster| LostDirectory { at: RecoveredAt(now), cluster })
    }

    /// The password in the file of `--reset-root-password`.
    pub fn new_root_password(&self) -> Result<Option<String>, String> {
        let Some(file) = &self.reset_root_password else { return Ok(None) };
        let failed = |reason| format!("--reset-root-password {}: {reason}", file.display());
        let password = text::read(file).map_err(failed)?.lines().next().unwrap_or_default().to_owned();
        distribkv_state::auth::check_password(&password).map_err(failed)?;
        Ok(Some(password))
    }

    /// The deliberate bug to enable.
    pub fn planted(&self) -> Result<Planted, String> {
        #[cfg(debug_assertions)]
        if let Some(name) = &self.planted_bug {
            return Planted::named(name).ok_or_else(|| format!("--planted-bug: unknown bug {name:?}"));
        }
        Ok(Planted::NONE)
    }

    /// The name of the profile. For a file, this is the file name without its directories.
    pub fn profile_name(&self) -> String {
        let named = self.profile.as_deref().unwrap_or(PROFILE_DEFAULT);
        let file = Path::new(named).file_name();
        file.map_or_else(|| named.to_owned(), |file| file.to_string_lossy().into_owned())
    }

    pub fn profile_layer(&self) -> Result<(String, String), String> {
        let name = self.profile.as_deref().unwrap_or(PROFILE_DEFAULT);
        let text = match built_in_profile(name) {
            Some(text) => text.to_owned(),
            None => path::expand(name.into()).and_then(|file| text::read(&file)).map_err(|error| {
                format!("--profile {name}: {error}; use {} or a file", PROFILE_NAMES.join(", "))
            })?,
        };
        Ok((format!("--profile {name}"), text))
    }

    /// The given flags in the format of a configuration file.
    pub fn flags_layer(&self) -> String {
        let mut cluster = String::from("[cluster]\n");
        let mut node = String::from("[node]\n");
        let text = |value: &str| toml::Value::String(value.to_owned()).to_string();
        let put = |table: &mut String, key: &str, value: Option<String>| {
            if let Some(value) = value {
                // Writing into a String cannot fail.
                let _ = writeln!(table, "{key} = {value}");
            }
        };
        let peers = self
            .peers
            .as_ref()
            .map(|peers| peers.iter().map(|peer| text(peer)).collect::<Vec<_>>().join(", "));
        put(&mut cluster, "peers", peers.map(|peers| format!("[{peers}]")));
        put(&mut cluster, "name", self.cluster_name.as_deref().map(text));
        put(&mut cluster, "shards", self.shards.map(|value| value.to_string()));
        put(&mut cluster, "election_timeout_ms", self.election_timeout_ms.map(|value| value.to_string()));
        put(&mut cluster, "heartbeat_ms", self.heartbeat_ms.map(|value| value.to_string()));
        put(&mut node, "id", self.id.map(|value| value.to_string()));
        put(&mut node, "listen", self.listen.as_deref().map(text));
        put(&mut node, "cores", self.cores.as_deref().map(text));
        put(&mut node, "io", self.io.map(Io::name).map(text));
        put(&mut node, "memory_bytes", self.memory_bytes.map(|value| value.to_string()));
        put(&mut node, "pin", self.no_pin.then(|| "false".to_owned()));
        put(&mut node, "auto_compaction_mode", self.auto_compaction_mode.as_deref().map(text));
        put(&mut node, "auto_compaction_retention", self.auto_compaction_retention.as_deref().map(text));
        put(&mut node, "segment_bytes", self.segment_bytes.map(|value| value.to_string()));
        put(&mut node, "max_request_bytes", self.max_request_bytes.map(|value| value.to_string()));
        put(&mut node, "max_txn_ops", self.max_txn_ops.map(|value| value.to_string()));
        put(&mut node, "quota_backend_bytes", self.quota_backend_bytes.map(|value| value.max(0).to_string()));
        // As in etcd, 0 means the default.
        let interval = self.watch_progress_notify_interval.filter(|ms| *ms > 0).map(|ms| ms.to_string());
        put(&mut node, "watch_progress_notify_interval_ms", interval);
        let format = self.log_format.map(|format| match format {
            LogFormat::Text => text("text"),
            LogFormat::Json => text("json"),
        });
        put(
            &mut node,
            "auth_token_ttl_s",
            self.auth_token_ttl.filter(|ttl| *ttl > 0).map(|ttl| ttl.to_string()),
        );
        put(&mut node, "enable_grpc_gateway", self.enable_grpc_gateway.map(|value| value.to_string()));
        put(&mut node, "keyspace_port_offset", self.keyspace_port_offset.map(|offset| offset.to_string()));
        put(&mut node, "log_format", format);
        put(&mut node, "log_level", self.log_level.as_deref().map(text));
        cluster + &node
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;

    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_become_settings() {
        let line =
            ["kvserver", "--id", "2", "--peers", "a:1,b:2,c:3", "--no-pin", "--cores", "1", "--shards", "4"];
        let settings = Cli::parse_from(line).node.settings().expect("valid flags");
        assert_eq!(settings.cluster.peers, ["a:1", "b:2", "c:3"]);
        assert_eq!((settings.node.id, settings.node.pin, settings.cluster.shards), (2, false, 4));
    }

    #[test]
    fn a_duration_has_a_unit_or_is_in_the_unit_of_its_flag() {
        let line = ["kvserver", "--election-timeout-ms", "2s", "--heartbeat-ms", "50"];
        let cluster = Cli::parse_from(line).node.settings().expect("durations").cluster;
        assert_eq!((cluster.election_timeout_ms, cluster.heartbeat_ms), (2000, 50));
        let refused = Cli::try_parse_from(["kvserver", "--heartbeat-ms", "fast"]).expect_err("no duration");
        let refused = refused.to_string();
        assert!(refused.contains("--heartbeat-ms") && refused.contains("500ms"), "{refused}");
        for (seconds, is_taken) in [("5", true), ("1m", true), ("61", false), ("0", false)] {
            let parsed = Cli::try_parse_from(["kvserver", "tune", "--seconds", seconds]);
            assert_eq!(parsed.is_ok(), is_taken, "{seconds}");
        }
    }

    #[test]
    fn a_data_directory_may_start_with_a_tilde_or_contain_any_bytes() {
        let home = std::env::home_dir().expect("the test's user has a home directory");
        let dir = |dir: &OsStr| {
            let line = [OsStr::new("kvserver"), OsStr::new("--data-dir"), dir];
            Cli::parse_from(line).node.settings().expect("a directory").data_dir()
        };
        assert_eq!(dir(OsStr::new("~/kv")), home.join("kv"));
        assert_eq!(dir(OsStr::new("./~")), Path::new("./~"));
        let bytes = OsStr::from_bytes(b"/data/\xff");
        assert_eq!(dir(bytes), Path::new(bytes));
        let refused = Cli::try_parse_from(["kvserver", "--data-dir=~bob/kv"]).expect_err("another user");
        assert!(refused.to_string().contains("./~bob/kv"), "{refused}");
    }

    #[test]
    fn ambiguous_addresses_are_refused() {
        let settings = |flags: &[&'static str]| {
            Cli::parse_from(["kvserver", "--id", "1"].iter().chain(flags)).node.settings()
        };
        let peers = settings(&["--peers", "a:1, http://b:2/", "--peers", "c:3,", "--listen", " [::]:1"]);
        let peers = peers.expect("unambiguous addresses");
        assert_eq!(peers.cluster.peers, ["a:1", "b:2", "c:3"]);
        assert_eq!(peers.listen(), "[::]:1");
        for (flags, named) in [
            (&["--peers", "a:1,b"][..], "--peers \"b\": the port is missing"),
            (&["--peers", ""], "--peers \"\": there is no address"),
            (&["--peers", "a:1,a:1"], "--peers: names a:1 twice"),
            (&["--listen", "https://a:1"], "--listen \"https://a:1\": omit https://"),
        ] {
            let error = settings(flags).expect_err(named);
            assert!(error.contains(named), "{error}");
        }
    }

    #[test]
    fn profiles_are_found_by_name() {
        for (name, spin_us) in [("balanced", 200), ("low-latency", 200), ("throughput", 200), ("dev", 0)] {
            let settings = Cli::parse_from(["kvserver", "--profile", name]).node.settings();
            assert_eq!(settings.expect("a built-in profile").node.spin_us, spin_us, "{name}");
        }
        let error = Cli::parse_from(["kvserver", "--profile", "fast"]).node.settings().expect_err("no file");
        assert!(error.contains("low-latency, throughput"), "{error}");
    }

    #[test]
    fn the_profile_name_of_a_file_is_its_file_name() {
        let name = |line: &[&str]| Cli::parse_from([&["kvserver"][..], line].concat()).node.profile_name();
        assert_eq!(name(&[]), "balanced");
        assert_eq!(name(&["--profile", "dev"]), "dev");
        assert_eq!(name(&["--profile", "tuning/three-nodes.toml"]), "three-nodes.toml");
    }

    /// A configuration file overrides the profile.
    #[test]
    fn the_example_configuration_overrides_no_setting_of_a_profile() {
        let table = |text: &str| text.parse::<toml::Table>().expect("a valid file");
        let file = table(include_str!("../../../tuning/three-nodes.toml"));
        for name in PROFILE_NAMES {
            let profile = table(built_in_profile(name).expect("a built-in profile"));
            for (section, keys) in file.iter().filter_map(|(name, keys)| Some((name, keys.as_table()?))) {
                let in_profile = profile.get(section).and_then(toml::Value::as_table);
                let overridden =
                    keys.keys().find(|key| in_profile.is_some_and(|keys| keys.contains_key(*key)));
                assert_eq!(overridden, None, "the file overrides a setting of {name}");
            }
        }
    }

    #[test]
    fn an_error_names_the_invalid_flag() {
        let line = ["kvserver", "--id", "4", "--peers", "a:1,b:2,c:3"];
        let error = Cli::parse_from(line).node.settings().expect_err("there is no node 4");
        assert!(error.contains("--id"), "{error}");
    }

    #[test]
    fn a_single_node_cluster_cannot_recover_its_node() {
        let alone = Cli::parse_from(["kvserver", "--recover"]).node;
        let resolved = alone.resolve().expect("valid flags");
        let checked = crate::join::check_flags(&resolved.settings, &resolved.topology, true);
        let error = checked.expect_err("there is no other node");
        assert!(error.contains("--recover"), "{error}");
        let of_three = |more: &[&'static str]| {
            let line = ["kvserver", "--id", "2", "--peers", "a:1,b:2,c:3"];
            Cli::parse_from(line.iter().chain(more)).node.recovery()
        };
        assert_eq!(of_three(&[]), None);
        let lost = of_three(&["--recover"]).expect("--recover is given");
        assert!(lost.at > RecoveredAt::NEVER && lost.cluster.is_none());
        let of_restored = of_three(&["--recover=00d1c1d942a0e4ea"]).expect("--recover is given");
        assert_eq!(of_restored.cluster, Some(ClusterId(0x00d1_c1d9_42a0_e4ea)));
        Cli::try_parse_from(["kvserver", "--recover=monday"]).expect_err("not a cluster id");
    }
}
