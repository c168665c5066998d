//! The command line of `kvserver`.

#![allow(rustdoc::broken_intra_doc_links, reason = "help texts are not Markdown")]

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, Args, CommandFactory as _, Parser, Subcommand};
use distribkv::host::exit::Exit;
use distribkv::host::restore::ATTEMPTS_MAX;
use distribkv::host::start::directory::Directory;
use distribkv::host::start::plan::place;
use distribkv::host::start::settings::table::Kind::{Interval, List, Member, Number, Switch, Text};
use distribkv::host::start::settings::table::SECTIONS;
use distribkv::host::start::settings::{Given, Sources, variables};
use distribkv::host::start::setup::Setup;
use distribkv_archive::cluster::Omissions;
use distribkv_archive::encryption::KeyArgs;
use distribkv_archive::point::Target;
use distribkv_base::input::duration::{self, Unit};
use distribkv_base::input::path;
use distribkv_base::keyspace::is_name;
use distribkv_cluster::config::{Io, LogFormat, Settings};
use distribkv_cluster::members::placement::Replicas;
use distribkv_cluster::place::GROUP_NAMES;

/// A node of a distribKV cluster, a strongly consistent, replicated key-value store.
///
/// To run a cluster on three hosts, start kvserver on each of them with the same --peers and its own --id.
/// Without --peers and --config the node is a single-node cluster on localhost:10001. Flags can also be
/// written with one dash.
///
/// In place of --peers and --id, a node takes etcd's flags, ETCD_* variables and --config-file: see
/// proto/etcd/settings.md.
#[derive(Parser)]
#[command(version, args_conflicts_with_subcommands = true, args_override_self = true)]
#[command(long_version = distribkv_version::with_commit!())]
#[command(after_help = AFTER_HELP, args = node_flags(SECTIONS.len()))]
pub struct Cli {
    /// Without a subcommand, the process runs one node.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// Print each setting with its source and what the start would do, and exit with the code of a refusal.
    ///
    /// It checks the settings, the TLS files and the data directory, and may ask other nodes for their
    /// members. It keeps no port and changes nothing, so the node may run meanwhile.
    #[arg(long)]
    pub dry_run: bool,
}

const AFTER_HELP: &str = "Exit codes:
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
  22  the data directory has a cluster of its own, but another cluster lists this node

These settings must be the same on all nodes: --peers, --shards, --cluster-name, lease_reads. Shards and \
name are fixed when the cluster is created, and `kvctl member` changes its nodes. Timeouts change by a \
rolling restart. To change lease_reads, or a timeout while it is on, stop all nodes first: a node that the \
majority refuses exits with code 19.";

const FURTHER_FLAGS: &str =
    "It also takes all other flags of a node, and those of etcd: see `kvserver --help`.";

#[derive(Subcommand)]
pub enum Command {
    /// Run a whole cluster on this machine, one process per node, until Ctrl-C.
    Local(LocalArgs),
    /// Create the data directory of one node of a new cluster from a backup, an archive, a snapshot of etcd
    /// or a survivor, and exit.
    ///
    /// Run it once for each node, with the same backup file and with the flags that the node is started with
    /// afterwards. The number of nodes may differ from the backup's, and with --redistribute the number of
    /// shards. The hash of the file becomes part of the cluster id: the other nodes refuse a node that was
    /// restored from another file. Revisions continue ahead of the backup's, and all sessions are ended.
    ///
    /// The whole backup is verified before anything is written. If the command is interrupted (Ctrl-C) while
    /// it reads or verifies the backup, the directory stays empty. If it is interrupted later, the directory
    /// is incomplete, no node starts in it, and it must be emptied before the next restore.
    #[command(after_help = FURTHER_FLAGS)]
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
    ///
    /// In the container of a node, that node's flags are the default.
    #[command(after_help = format!("{FURTHER_FLAGS}\n\n{TUNE_HELP}"))]
    Tune(Box<TuneArgs>),
}

/// The flags of a node, of which the help lists this number of sections. `split_flags` takes their values.
fn node_flags(sections: usize) -> Vec<Arg> {
    let (mut flags, defaults) = (Vec::new(), Settings::default());
    for (at, (heading, rows)) in SECTIONS.into_iter().enumerate() {
        for row in rows.iter().filter(|row| !row.flag.is_empty()) {
            let mut help = row.help.to_owned();
            let default = defaults.value(row.key).filter(|it| it.is_string() || it.as_u64() > Some(0));
            if let Some(value) = default {
                help += &format!(" [default: {}]", value.to_string().trim_matches('"'));
            }
            let flag = Arg::new(row.flag).long(row.flag).help(help).help_heading(heading);
            let flag = flag.hide(at >= sections || row.help.is_empty());
            flags.push(match row.kind {
                Switch("") => flag.action(ArgAction::SetTrue),
                Switch(name) => flag.value_name(name).num_args(0..=1).require_equals(true),
                Text(it) | List(it) | Number(it) | Interval(it) | Member(it) => flag.value_name(it),
                _ => flag.value_name("SIZE"),
            });
        }
    }
    flags
}

/// The error for an optional value without `=`, which the parser takes for a subcommand. `rest` is what
/// `split_flags` has left of the command line.
pub fn missing_equals(all: &[OsString], rest: &[OsString]) -> Option<clap::Error> {
    let mut command = Cli::command();
    let text = all.windows(2).find_map(|pair| {
        let (name, word) = (pair[0].to_str()?.strip_prefix('-')?.trim_start_matches('-'), pair[1].to_str()?);
        let flag = command.get_arguments().find(|it| it.get_long() == Some(name))?;
        let value = flag.get_value_names()?.first()?;
        let is_value = !word.starts_with('-') && command.find_subcommand(word).is_none();
        (flag.is_require_equals_set() && is_value && rest.contains(&pair[1]))
            .then(|| format!("unexpected {word:?} after --{name}: write --{name} or --{name}={value}"))
    })?;
    Some(command.error(ErrorKind::NoEquals, text))
}

fn replica_count(text: &str) -> Result<Replicas, &'static str> {
    text.parse()
        .ok()
        .filter(|it| *it != Replicas::All)
        .ok_or("use 3 or 5. Without this flag, all nodes hold every shard")
}

/// Rounds down, so that no key ends early.
fn elapsed_ms(text: &str) -> Result<u64, String> {
    /// A shard's clock covers 136 years, of which a time to live may take 100.
    const DAYS_MAX: u64 = 3650;
    let millis = u64::try_from(duration::parse(text)?.as_millis()).unwrap_or(u64::MAX);
    if millis <= DAYS_MAX * 86_400_000 { Ok(millis) } else { Err(format!("it must be at most {DAYS_MAX}d")) }
}

#[derive(Args)]
#[command(args = node_flags(1))]
pub struct RestoreArgs {
    /// The file or s3:// URL of `kvctl backup` or `etcdctl snapshot save`, or the URL of `kvctl archive run`.
    /// With -, a backup is read from standard input.
    ///
    /// An archive restores the whole cluster: its keyspaces with their settings, the domain, the users, and
    /// the native keys. Those come from the last backup that ended before the point, and the entries since.
    ///
    /// The command prints the flags for the other nodes. Among them, `--pin` selects the same point of a live
    /// archive, and `--expect-cluster-id` refuses any other result.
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
    /// Use it for a copy on the hosts of the original cluster. Without this flag, a port that is in use ends
    /// the restore with exit code 2.
    #[arg(long)]
    pub without_ports: bool,
    /// Restore a source whose access control may be lost; the same on all nodes.
    ///
    /// That is a survivor with a damaged system group, an archive that lacks a change of the users, or a
    /// tenant with users that a version up to 0.7.0 has saved. A source that has access control keeps it.
    #[arg(long)]
    pub allow_public: bool,
    /// With --from: move the native keys into the number of shards that --shards has; the same on all nodes.
    ///
    /// Keys keep their values, versions and revisions. Without this flag, a source with another number of
    /// shards is refused with exit code 2. Every later start of the nodes needs the new number.
    #[arg(long)]
    pub redistribute: bool,
    /// Put each native shard on only 3 or 5 of up to 16 nodes; the same on all nodes.
    ///
    /// Each node writes only its shards, and its temporary files lack the others. The new cluster is
    /// finalized at 0.6.0. Without this flag, each of up to 7 nodes holds every shard.
    #[arg(long, value_name = "N", value_parser = replica_count)]
    pub replicas: Option<Replicas>,
    /// With --replicas: the zone of each node, such as a,b,c,a,b,c; the same on all nodes.
    ///
    /// The order is that of --peers or --initial-cluster. Start each node with its zone as --zone.
    #[arg(long, value_name = "ZONES", value_delimiter = ',', requires = "replicas")]
    pub zones: Vec<String>,
    /// Subtract this time, such as 90m, from the time to live of each native key; the same on all nodes.
    ///
    /// Pass the time since the backup ended or the survivor stopped, so that ended sessions and locks do not
    /// return. Too large a figure ends keys early. Without this flag, each key lives for the time that
    /// remained when it was saved. Leases of the etcd API always start their full time again.
    #[arg(long, value_name = "DURATION", value_parser = elapsed_ms)]
    pub elapsed: Option<u64>,
    /// The data directory of a stopped node, if a majority is lost for good. Repeat it for each survivor.
    ///
    /// The directories are only read. Each shard is taken from its newest copy, and the command fails if a
    /// shard is in none of them. Restore every node of the new cluster from the same directories or copies of
    /// them, in any order. The command prints how far each shard reached. Acknowledged writes that no
    /// survivor had received are missing, and writes that were never acknowledged may be included. A shard
    /// with a damaged log is restored up to its first lost entry.
    ///
    /// The command prints the flags for the other nodes, with `--expect-cluster-id`.
    #[arg(long, value_name = "DIR", value_parser = path::parser())]
    #[arg(conflicts_with_all = ["to_time", "to_revision", "from_keyspace", "timeline"])]
    #[arg(conflicts_with_all = ["without_keyspace", "without_native_keys"])]
    pub from_data_dir: Vec<PathBuf>,
    /// With --from-data-dir: also accept the copy of a former holder, or an older copy for a damaged or
    /// incomplete one.
    ///
    /// It lacks all later writes. The command names the shards that it takes so.
    #[arg(long, conflicts_with = "from")]
    pub allow_outdated_shards: bool,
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
    /// Restore nothing unless the node gets this cluster id, which the first node has printed.
    #[arg(long, value_name = "ID", hide = true)]
    #[arg(value_parser = |text: &str| u64::from_str_radix(text, 16))]
    pub expect_cluster_id: Option<u64>,
    /// With --from: verify the source and print what would be restored, but change nothing.
    ///
    /// The temporary files are in TMPDIR, or else in /var/tmp.
    #[arg(long, conflicts_with = "from_data_dir")]
    pub dry_run: bool,
}

const VERIFY_HELP: &str =
    "Checks both copies of the identity and the manifests, the header of every segment, the \
checksum, sequence and hash chain of every batch, the entries of every shard, and every block, key and \
digest of every table. Prints one line per finding, and a summary.

Exit codes:
  0   clean; notes report the traces of a crash, and padding of batches that is not zero
  1   a file could not be read
  2   invalid flags
  3   damaged but repairable, from the other copy of a file or from the other nodes
  4   fatal: both copies of a file are lost, the format is unknown, or no other node can repair it
  10  data directory in use";

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Path to the node's data directory.
    #[arg(long, value_name = "DIR", value_parser = path::parser())]
    pub data_dir: PathBuf,
}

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
    pub shard: Option<String>,
    /// Print only the batches of this segment, and no tables. The id is hexadecimal, as in the file name.
    #[arg(long, value_name = "ID", value_parser = segment_id)]
    pub segment: Option<u64>,
    /// Print values in addition to their lengths. Long values are truncated.
    #[arg(long)]
    pub values: bool,
}

fn shard_name(text: &str) -> Result<String, String> {
    if text.parse::<u32>().is_err() && !is_name(text) {
        return Err(format!("expected the number of a shard, {}, or a keyspace", GROUP_NAMES.join(" or ")));
    }
    Ok(text.into())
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

#[derive(Args)]
#[command(args = node_flags(1))]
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

#[derive(Debug, Args)]
pub struct LocalArgs {
    /// Number of nodes, from 1 to 7, or to 16 with --replicas, which also adds nodes to an existing cluster.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=16))]
    pub nodes: u16,
    /// Number of nodes that hold each shard. The nodes take turns in the zones a, b and c [default: all].
    #[arg(long, value_name = "3|5")]
    pub replicas: Option<u16>,
    /// Port of the first node. The other nodes use the ports that follow.
    #[arg(long, default_value_t = 10_001, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    pub base_port: u16,
    /// Directory in which each node creates its data directory.
    #[arg(long, default_value = "./data", value_parser = path::parser())]
    pub data_dir: PathBuf,
    /// Number of shards (Raft groups), fixed when the cluster is created.
    #[arg(long)]
    pub shards: Option<u32>,
    /// Defaults for all nodes: dev, balanced, low-latency, throughput, lease-reads, or a settings file.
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

/// The settings on the command line.
pub struct NodeArgs {
    pub flags: Vec<Given>,
    /// Whether the program was started under the name `etcd`.
    pub is_named_etcd: bool,
}

impl NodeArgs {
    /// Merges them with the variables and the files.
    pub fn merge(&self) -> Result<(Sources, Setup), String> {
        let mut sources = Sources::read(variables(std::env::vars_os()), self.flags.clone())?;
        sources.merge(self.is_named_etcd || sources.has_member_variables()).map(|setup| (sources, setup))
    }

    /// The value of a flag, as a path.
    pub fn path(&self, flag: &str) -> Option<PathBuf> {
        path::expand(self.flags.iter().rev().find_map(|given| given.value_of(flag))?.into()).ok()
    }
}

/// The node of a command that does not start it.
pub fn setup_of(given: &Setup) -> Result<Setup, Exit> {
    place(given, &Directory::peek(&Directory::store_of(given), None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
        for (seconds, is_taken) in [("5", true), ("1m", true), ("61", false), ("0", false)] {
            let parsed = Cli::try_parse_from(["kvserver", "tune", "--seconds", seconds]);
            assert_eq!(parsed.is_ok(), is_taken, "{seconds}");
        }
    }
}
