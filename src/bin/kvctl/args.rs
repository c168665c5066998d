//! The command line. The doc comments are the help texts.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{CommandFactory as _, Parser, Subcommand, ValueEnum};
use distribkv_archive::encryption::KeyArgs;
use distribkv_base::input::{address, path};
use distribkv_client::tls::TlsArgs;

use crate::access_args::AccessCommand;
use crate::archive::args::{ArchiveCommand, URL_HELP};
use crate::bulk::args::BulkArgs;
use crate::failure::Failure;
use crate::increment::IncrementArgs;
use crate::keyspaces::args::{ClusterCommand, KeyspaceCommand};
use crate::member_args::MemberCommand;
use crate::mirror::args::MirrorCommand;
use crate::source_args::SourceFlags;
use crate::ttl::TtlArgs;
use crate::usage_args::UsageArgs;
use crate::values::{ShardName, created_name, duration, ttl};

/// Separates the flags of all commands from a command's own flags, which the help lists first.
const GLOBAL_HEADING: &str = "Global options";

/// The commands that work in more than one keyspace.
const COMMANDS_WITH_KEYSPACE: [&str; 16] = [
    "mirror",
    "put",
    "get",
    "delete",
    "scan",
    "export",
    "import",
    "watch",
    "usage",
    "import-etcd",
    "health",
    "user",
    "role",
    "archive",
    "alarm",
    "compact",
];

// Each paragraph is one line, which clap wraps to the width of the terminal.
const AFTER_HELP: &str = "\
Keys and values are arbitrary bytes and are used exactly as given. The value `-` is read from standard \
input. `--` ends the flags, so that a key or value can start with a dash: kvctl put -- -k -v

`kvctl scan` escapes a backslash as \\\\, a tab as \\t, a newline as \\n, and a lone - and bytes that are \
not printable UTF-8 as \\xNN. The other commands accept this form with --escaped, so every printed key and \
value can be used as an argument.

With --output json, each result is one JSON object per line. Bytes that are valid UTF-8 are in the fields \
`key` and `value`; other bytes are base64-encoded, in `key_base64` and `value_base64`.

TLS is on with https:// in an endpoint, or with --cacert, --cert or --key unless the endpoints have http://. \
KVCTL_CACERT, KVCTL_CERT and KVCTL_KEY replace missing flags.

Exit status:
  0  success
  1  negative result: key not found, comparison failed, `otherwise` applied, a node not serving
  2  invalid command line or request, or access denied
  3  nothing was executed: cluster unreachable, overloaded, or its disks full
  4  unknown outcome, or it could not be printed: the change was made, or may still be made

Examples:
  kvctl put greeting hello
  kvctl get greeting
  kvctl put --if-mod-revision 0 lock me      (only if the key does not exist)
  kvctl put session/7 alice --ttl 30m
  kvctl increment visits
  tar c . | kvctl put backup -
  kvctl scan --prefix user/ --limit 10
  kvctl scan --keys-only | while IFS= read -r key; do kvctl get --escaped -- \"$key\"; done
  kvctl export users.jsonl --prefix user/
  kvctl delete --prefix user/
  kvctl import users.jsonl
  kvctl --keyspace etcd put config/mode fast
  kvctl keyspace create team-a --port 2381 --quota 2GiB
  kvctl watch --prefix config/
  kvctl usage /registry/ --depth 1
  kvctl backup monday.kvbackup
  kvctl archive run s3://backups/prod --all-keyspaces
  kvctl --endpoints 10.0.0.1:10001,10.0.0.2:10001 status";

const TXN_HELP: &str = "\
The file is JSON. If all conditions hold, the operations in `then` are applied atomically, otherwise those \
in `otherwise`. Each of the three lists is optional. All keys must belong to the same shard: give them the \
same {tag}.

A condition has a key, one of `version`, `create_revision`, `mod_revision`, `value`, and a `comparison`: \
`equal` (default), `not_equal`, `less`, `greater`. The version and revisions of a missing key are 0. An \
operation is one of `get`, `put`, `append`, `delete`; `put` and `delete` accept \"return_previous\": true. \
A `put` with `ttl_ms` expires after that number of milliseconds. `key` and `value` contain text, \
`key_base64` and `value_base64` arbitrary bytes.

Transfer 5 from one account to another, unless one of them has changed since it was read:

  {
    \"conditions\": [
      {\"key\": \"{bank}alice\", \"mod_revision\": 17},
      {\"key\": \"{bank}bob\", \"mod_revision\": 12}
    ],
    \"then\": [
      {\"put\": {\"key\": \"{bank}alice\", \"value\": \"95\"}},
      {\"put\": {\"key\": \"{bank}bob\", \"value\": \"105\"}}
    ],
    \"otherwise\": [
      {\"get\": {\"key\": \"{bank}alice\"}},
      {\"get\": {\"key\": \"{bank}bob\"}}
    ]
  }

Acquire a lock for 30 seconds if it is free, with the transaction from standard input:

  echo '{\"conditions\": [{\"key\": \"lock\", \"version\": 0}],
         \"then\": [{\"put\": {\"key\": \"lock\", \"value\": \"me\", \"ttl_ms\": 30000}}]}' | kvctl txn -

Exit status 0: `then` was applied; 1: `otherwise` was.";

/// The command-line client of distribKV
#[derive(Debug, Parser)]
#[command(name = "kvctl", version, after_help = AFTER_HELP, max_term_width = 110)]
#[command(long_version = distribkv_version::with_commit!())]
pub struct Args {
    /// Addresses of one or more nodes, as host:port, with IPv6 addresses in brackets. The client gets the
    /// other nodes from them [env: KVCTL_ENDPOINTS] [default:
    /// localhost:10001,localhost:10002,localhost:10003]
    // Not read by clap, which would show the variable's value in the help and the flag in every usage line.
    #[arg(long, value_name = "HOST:PORT,...", global = true)]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub endpoints: Option<Vec<String>>,
    #[command(flatten)]
    pub tls: TlsArgs,
    /// Logs in as this user. Without a password, kvctl takes it from KVCTL_PASSWORD or asks for it [env:
    /// KVCTL_USER]
    #[arg(long, value_name = "NAME[:PASSWORD]", global = true)]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub user: Option<String>,
    /// Output format: text, or json with one object per line
    #[arg(
        long,
        alias = "write-out",
        short_alias = 'w',
        value_enum,
        default_value_t = Format::Text,
        value_name = "FORMAT",
        hide_possible_values = true,
        global = true
    )]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub output: Format,
    /// Timeout of the command: 500ms, 5s, 1m30s, or a number of seconds. For scan, export, import, delete
    /// --prefix, usage, import-etcd, backup, member and keyspace, the maximum time without progress; for
    /// watch, without a node [default: 10s]
    // An option, because backup has another default.
    #[arg(long, value_parser = duration, value_name = "TIME", global = true)]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub timeout: Option<Duration>,
    /// The keyspace: native, whose keys are spread over all shards, etcd, which etcd clients see by default,
    /// or a created one [env: KVCTL_KEYSPACE] [default: native for get, put, delete, scan, export and import,
    /// otherwise etcd]
    #[arg(long, value_parser = KeyspaceName::parse, value_name = "NAME", global = true)]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub keyspace: Option<KeyspaceName>,
    #[command(subcommand)]
    pub command: Command,
}

/// The parser of [`Args`]. Every command parses `--keyspace`, but only those with a choice list it.
pub fn parser() -> clap::Command {
    let parser = Args::command();
    let keyspace = parser.get_arguments().find(|arg| arg.get_id() == "keyspace");
    let hidden = keyspace.expect("it is a field of Args").clone().hide(true);
    parser.mut_subcommands(|command| {
        // A command's own argument replaces the global one with the same id.
        if COMMANDS_WITH_KEYSPACE.contains(&command.get_name()) { command } else { command.arg(&hidden) }
    })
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

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// For people and pipes.
    #[value(aliases = ["simple", "table"])]
    Text,
    /// One JSON object per line.
    Json,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Sets the value of a key
    Put {
        /// The key
        key: OsString,
        /// The value; - reads it from standard input
        value: OsString,
        /// Only if the key has this mod revision; 0: only if the key does not exist
        #[arg(long, value_name = "REVISION")]
        if_mod_revision: Option<u64>,
        /// The time after which a native key expires: 500ms, 30s, 1h30m, 7d, or a number of seconds. A put
        /// without it removes the key's time to live
        #[arg(long, value_parser = ttl, value_name = "TIME", allow_hyphen_values = true)]
        ttl: Option<Duration>,
        /// Also prints the previous value
        #[arg(long, alias = "prev-kv")]
        previous: bool,
        /// KEY and VALUE are escaped as in the output of `kvctl scan`; - as VALUE still reads standard input
        #[arg(long)]
        escaped: bool,
    },
    /// Prints the value of a key, byte for byte; a newline is added only on a terminal
    Get(GetArgs),
    /// Appends to the value of a key, and creates the key if it does not exist
    Append {
        /// The key
        key: OsString,
        /// The bytes to append; - reads them from standard input
        value: OsString,
        /// Only if the key has this mod revision; 0: only if the key does not exist
        #[arg(long, value_name = "REVISION")]
        if_mod_revision: Option<u64>,
        /// KEY and VALUE are escaped as in the output of `kvctl scan`; - as VALUE still reads standard input
        #[arg(long)]
        escaped: bool,
    },
    /// Adds to a counter exactly once, and prints the sum
    ///
    /// The value is a signed 64-bit integer in decimal, and a missing key counts as 0. An existing key keeps
    /// its time to live. Another value or an overflow changes nothing, and the exit status is 2.
    Increment(IncrementArgs),
    /// Prints, renews or removes the time to live of a key
    ///
    /// With only KEY, prints the remaining time, or `none`. A change keeps the value, the version and the mod
    /// revision, so the holder of a lock renews it with the same --if-mod-revision each time. The exit status
    /// is 1 if the key does not exist or the comparison fails.
    Ttl(TtlArgs),
    /// Deletes a key, or all keys with a prefix
    ///
    /// With --prefix, prints the number of deleted keys. Each key is deleted by a separate request, so the
    /// command is not atomic: readers may see some of the keys while it runs, and a key that is written at
    /// the same time may remain. The exit status is 0 even if no key matches. If a request fails, the keys
    /// deleted so far stay deleted, and the exit status is 4: repeat the command.
    ///
    /// In an etcd keyspace, all keys with the prefix are deleted atomically.
    #[command(alias = "del")]
    Delete {
        /// The key
        #[arg(required_unless_present = "prefix")]
        key: Option<OsString>,
        /// The end of a range in etcdctl. The error names the right command
        #[arg(hide = true)]
        end: Option<OsString>,
        /// Deletes all keys with this prefix, which must not be empty
        #[arg(long, value_name = "KEY", num_args = 0..=1)]
        #[arg(conflicts_with_all = ["if_mod_revision", "previous"])]
        prefix: Option<Vec<OsString>>,
        /// Only if the key has this mod revision
        #[arg(long, value_name = "REVISION")]
        if_mod_revision: Option<u64>,
        /// Also prints the deleted value
        #[arg(long, alias = "prev-kv")]
        previous: bool,
        /// KEY is escaped as in the output of `kvctl scan`
        #[arg(long)]
        escaped: bool,
    },
    /// Prints keys and their values in key order, separated by a tab
    ///
    /// In both, a backslash is printed as \\, a tab as \t, a newline as \n, and a lone - and bytes that are
    /// not printable UTF-8 as \xNN. The flag --escaped of get, put, append and delete accepts this form. The
    /// keys are read in several requests, so the output is a consistent snapshot only in an etcd keyspace. If
    /// a later request fails, the output is incomplete: the exit status is then not 0, and 3 after a
    /// compaction.
    Scan(ScanArgs),
    /// Writes keys and values to a file or to standard output, as JSON lines for `kvctl import`
    ///
    /// The lines are those of `kvctl scan --output json`. A native key that expires also has its remaining
    /// time, in `ttl_ms`. The lines are a consistent snapshot only in an etcd keyspace. Progress goes to
    /// standard error, and so does the summary if the lines go to standard output.
    ///
    /// The lines are written to FILE.partial. FILE is created or replaced when the export is complete and
    /// durable, with permissions for the owner only. An error or Ctrl-C leaves FILE unchanged.
    Export(BulkArgs),
    /// Writes the keys of the JSON lines that `kvctl export` or `kvctl scan --output json` has printed
    ///
    /// Each line is an object with `key` or `key_base64`, and `value` or `value_base64`. Existing keys are
    /// overwritten, and the later line of a key wins. Revisions, versions and leases are not imported. A
    /// native key with `ttl_ms` expires that long after its import. Progress goes to standard error.
    ///
    /// The import is not atomic, and can be repeated. An error names the lines that were written. The exit
    /// status is 2 for a bad or refused line. After another failure it is 3 if nothing was written, and
    /// otherwise 4. To copy a running etcd, use `kvctl import-etcd`.
    Import(BulkArgs),
    /// Prints the changes of keys in an etcd keyspace as they happen
    ///
    /// Each line has the revision, `put` or `delete`, the key and the value, separated by tabs and escaped as
    /// in `kvctl scan`. If a node fails, the watch continues on another one without losing or repeating an
    /// event. The exit status is 1 if the next events are compacted, 2 if the endpoints have another
    /// cluster now, and 3 after --timeout without a node.
    Watch(WatchArgs),
    /// Prints the prefixes and keys that take the most space, or get the most writes
    ///
    /// A size is the length of the current keys and values, without their history. As in du, a prefix
    /// includes those below it. Names are escaped as in `kvctl scan`. The command reads every value under
    /// PREFIX, and needs the permission for that.
    ///
    /// The default is the etcd keyspace, which is read at one revision, even if that is compacted meanwhile.
    /// The native keyspace is not read at one revision, and has no --watch.
    Usage(UsageArgs),
    /// Copies the keys and leases of a running etcd into an etcd keyspace
    ///
    /// It reads all keys at one revision, and does not follow later changes: stop the writers first. Leases
    /// keep their ids and TTLs, and are renewed in the target until the import ends. History, users and roles
    /// are not copied. The target continues far above the revision of the source and is compacted there, so
    /// clients that resume a watch read again. The keys get new revisions and versions. Progress goes to
    /// standard error. If the copy fails, the keys so far remain, and the exit status is 4.
    ImportEtcd(ImportArgs),
    /// Makes an etcd keyspace follow an etcd or another cluster, and switches to it without an outage
    ///
    /// A mirror has the keys, revisions, leases and users of its source. It serves only serializable reads
    /// and watches until it is promoted. A move takes `run`, `fence` and `promote`. The commands need an
    /// operator of the target, and a user with the role root in the source.
    #[command(subcommand)]
    Mirror(MirrorCommand),
    /// Applies a conditional transaction atomically
    #[command(after_long_help = TXN_HELP, after_help = "See `kvctl txn --help` for the file and examples.")]
    Txn {
        /// The JSON file with the transaction; - reads standard input
        #[arg(value_parser = path::parser())]
        file: PathBuf,
    },
    /// Lists or clears the alarms of an etcd keyspace
    #[command(subcommand)]
    Alarm(AlarmCommand),
    /// Discards the history of an etcd keyspace, which frees its quota
    ///
    /// The current keys stay. Reads and watches of the discarded revisions fail afterwards.
    #[command(alias = "compaction")]
    Compact {
        /// The oldest revision that stays readable
        #[arg(required_unless_present = "keep", value_parser = clap::value_parser!(i64).range(1..))]
        revision: Option<i64>,
        /// Keeps at most this number of revisions before the current one; 0: no history
        #[arg(long, value_name = "COUNT", conflicts_with = "revision")]
        #[arg(value_parser = clap::value_parser!(i64).range(0..))]
        keep: Option<i64>,
    },
    /// Prints the status of all nodes
    ///
    /// The exit status is 1 if a node reaches no leader of some group, or cannot listen on the port of a
    /// keyspace. The command waits up to 2 seconds for an election. Standard error gets a line for each
    /// archiver, with the age of its last restorable points.
    Status {
        /// Also prints the status of every replica and every lane, and all archived keyspaces
        #[arg(long)]
        all: bool,
    },
    /// Prints the time that requests spend in each stage, for every core
    ///
    /// Samples the counters of every node twice. In some stages the core works on requests (frames, decode,
    /// route, turn, which includes apply, encode, send), in the others the requests wait (queue, batch,
    /// write, replicate). Items are streams, calls, events, batches, entries or bytes. A percentile is the
    /// smallest power of two above it, in microseconds.
    Stages {
        /// Time between the two samples: 500ms, 5s, 1m30s, or a number of seconds
        #[arg(long, value_parser = duration, default_value = "5s", value_name = "TIME")]
        interval: Duration,
    },
    /// Prints the routing table: slots, leaders, voters
    Shards,
    /// Checks the health of the nodes in --endpoints
    Health {
        /// The service to check, for example shard/0, etcd or distribkv.v1.KV [default: the whole node]
        #[arg(default_value = "", hide_default_value = true)]
        service: String,
        /// Keeps running and prints every change
        #[arg(long)]
        watch: bool,
    },
    /// Transfers the leadership of a shard to another node
    Transfer {
        /// The number of the shard, or etcd
        #[arg(value_parser = ShardName::parse)]
        shard: ShardName,
        /// The new leader [default: the most up-to-date follower]
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        node: Option<u32>,
    },
    /// Makes the nodes write their current state to tables, and waits until these are durable
    ///
    /// A table replaces the older part of the log, so a node with a recent one starts faster. Nodes write
    /// tables by themselves; this command requests them immediately. It asks every node in --endpoints, and
    /// prints one line for each. The exit status is 1 if one of them failed.
    ///
    /// To save the data in a file, use `kvctl backup`.
    Snapshot {
        /// Numbers of shards, or etcd, whose tables a node writes only together with all others [default: all
        /// shards, the etcd keyspace and the system group]
        #[arg(value_parser = ShardName::parse_for_snapshot)]
        shards: Vec<ShardName>,
    },
    /// Writes a backup of the whole cluster to a file or to S3
    ///
    /// It contains each shard at one revision, with every change that was acknowledged before the command
    /// started. Writes continue meanwhile. `kvserver restore` creates a new cluster from it.
    ///
    /// The endpoints are tried in turn until one has sent a complete backup. The data is verified while it is
    /// written to FILE.partial. FILE is created or replaced when the backup is complete and durable, with
    /// permissions for the owner only. An error or Ctrl-C removes FILE.partial and leaves FILE unchanged.
    ///
    /// --timeout does not limit the whole backup, whose duration depends on its size, but the time for which
    /// a node sends no data. A node sends none while it writes a large table. Without --timeout the limit is
    /// 5 minutes, and 10 seconds for a node that does not respond at all.
    #[command(after_help = URL_HELP)]
    Backup {
        /// The file or s3://BUCKET/KEY. In a directory, or below a URL that ends with a slash or has objects,
        /// the name has the time. - writes the backup to standard output, and the summary to standard error
        #[arg(value_parser = path::parser())]
        file: PathBuf,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Saves keyspaces and native keys continuously to S3 or a directory, and lists and verifies backups
    #[command(subcommand)]
    Archive(ArchiveCommand),
    /// Lists, adds, replaces, moves and removes the nodes of the cluster while it serves
    #[command(subcommand)]
    Member(MemberCommand),
    /// Creates, lists, backs up, restores and deletes etcd keyspaces
    #[command(subcommand)]
    Keyspace(KeyspaceCommand),
    /// Changes the settings of the whole cluster, and finalizes its upgrade
    #[command(subcommand)]
    Cluster(ClusterCommand),
    #[command(flatten)]
    Access(AccessCommand),
    /// etcdctl's names for `kvctl status` and `kvctl health`
    #[command(subcommand, hide = true)]
    Endpoint(EndpointCommand),
    /// Prints the version of kvctl; `kvctl status` prints those of the nodes
    #[command(hide = true)]
    Version,
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub enum EndpointCommand {
    /// Runs `kvctl status`
    Status {
        /// Has no effect: the status always covers all nodes
        #[arg(long = "cluster")]
        _cluster: bool,
    },
    /// Runs `kvctl health`
    Health,
}

#[derive(Debug, clap::Args)]
pub struct GetArgs {
    /// The key
    #[arg(required_unless_present = "prefix")]
    pub key: Option<OsString>,
    /// The end of a range in etcdctl. The error names `kvctl scan`
    #[arg(hide = true)]
    pub end: Option<OsString>,
    /// Prints all keys with this prefix, as `kvctl scan` does
    #[arg(long, value_name = "KEY", num_args = 0..=1)]
    pub prefix: Option<Vec<OsString>>,
    /// With --prefix: maximum number of results; 0: no limit
    #[arg(long, value_name = "COUNT", requires = "prefix")]
    pub limit: Option<u64>,
    /// With --prefix: prints only the keys
    #[arg(long, requires = "prefix")]
    pub keys_only: bool,
    /// Reads an etcd keyspace as it was at this revision; 0: the current one
    #[arg(long, alias = "rev", default_value_t = 0, value_parser = clap::value_parser!(i64).range(0..))]
    pub revision: i64,
    /// Reads from a single node, which may return an outdated value
    #[arg(long)]
    pub stale: bool,
    /// KEY is escaped as in the output of `kvctl scan`
    #[arg(long)]
    pub escaped: bool,
}

#[derive(Debug, clap::Args)]
pub struct ScanArgs {
    /// Only keys with this prefix
    #[arg(long, value_name = "KEY", conflicts_with_all = ["start", "end"])]
    pub prefix: Option<OsString>,
    /// First key of the range, inclusive
    #[arg(long, value_name = "KEY")]
    pub start: Option<OsString>,
    /// End of the range, exclusive
    #[arg(long, value_name = "KEY")]
    pub end: Option<OsString>,
    /// Maximum number of results; 0: no limit
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub limit: u64,
    /// Prints only the keys
    #[arg(long)]
    pub keys_only: bool,
    /// Reads an etcd keyspace as it was at this revision; 0: the current one
    #[arg(long, alias = "rev", default_value_t = 0, value_parser = clap::value_parser!(i64).range(0..))]
    pub revision: i64,
    /// Reads without a quorum from any node that answers, which may return outdated keys and values
    #[arg(long)]
    pub stale: bool,
    /// The keys of --prefix, --start and --end are escaped as in the output of this command
    #[arg(long)]
    pub escaped: bool,
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub enum AlarmCommand {
    /// Prints each alarm with the member that has raised it
    List,
    /// Clears all alarms, so that the keyspace accepts writes again
    ///
    /// First raise the quota, or delete keys and compact: a write above the quota raises the alarm again. The
    /// exit status is 1 if an alarm remains.
    Disarm,
}

#[derive(Debug, clap::Args)]
pub struct WatchArgs {
    /// The key [default: all keys]
    pub key: Option<OsString>,
    /// The end of a range in etcdctl. The error names the right command
    #[arg(hide = true)]
    pub end: Option<OsString>,
    /// All keys with this prefix
    #[arg(long, value_name = "KEY", num_args = 0..=1)]
    pub prefix: Option<Vec<OsString>>,
    /// Starts with the changes of this revision [default: the next one]
    #[arg(long, alias = "rev", value_parser = clap::value_parser!(i64).range(1..))]
    pub revision: Option<i64>,
    /// Also prints the previous values
    #[arg(long, alias = "prev-kv")]
    pub previous: bool,
    /// Ends after this number of events; 0: no limit
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub limit: usize,
    /// KEY is escaped as in the output of `kvctl scan`
    #[arg(long)]
    pub escaped: bool,
}

#[derive(Debug, clap::Args)]
pub struct ImportArgs {
    /// Addresses of one or more members of the etcd cluster
    #[arg(value_name = "SOURCE")]
    pub source: String,
    /// Imports although the target has keys. Those that the source has too are replaced, the others remain
    #[arg(long)]
    pub overwrite: bool,
    /// Imports although the source has access control and the target has none
    #[arg(long)]
    pub allow_public: bool,
    #[command(flatten)]
    pub flags: SourceFlags,
}

/// The variable that holds the endpoints if the flag is not given.
pub const ENDPOINTS_VARIABLE: &str = "KVCTL_ENDPOINTS";

/// The endpoints of `kvserver local`.
const ENDPOINTS_DEFAULT: &str = "localhost:10001,localhost:10002,localhost:10003";

/// The endpoints of the flag, or else of the environment variable if it is not empty, or else of `kvserver
/// local`.
pub fn endpoints(
    flag: Option<Vec<String>>,
    variable: Option<OsString>,
) -> Result<address::Endpoints, Failure> {
    let variable = variable.map(|value| value.to_string_lossy().into_owned());
    let (setting, texts) = match (flag, variable.filter(|value| !value.trim().is_empty())) {
        (Some(flag), _) => ("--endpoints", flag),
        (None, Some(variable)) => (ENDPOINTS_VARIABLE, vec![variable]),
        (None, None) => ("--endpoints", vec![ENDPOINTS_DEFAULT.to_owned()]),
    };
    address::parse_endpoints(&texts).map_err(|fault| Failure::Address(setting, fault))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        parser().debug_assert();
    }

    #[test]
    fn endpoints_come_from_the_flag_the_variable_or_the_default() {
        let read = |flag: Option<&str>, variable: Option<&str>| {
            endpoints(flag.map(|flag| vec![flag.to_owned()]), variable.map(OsString::from))
        };
        let of = |flag, variable| read(flag, variable).expect("valid addresses").addresses;
        assert_eq!(of(Some("a:1"), Some("b:2")), ["a:1"]);
        assert_eq!(of(None, Some("b:2,c:3")), ["b:2", "c:3"]);
        assert_eq!(of(Some("http://a:1/, [::1]:2,"), None), ["a:1", "[::1]:2"]);
        for unset in [None, Some(""), Some(" ")] {
            assert_eq!(of(None, unset), ["localhost:10001", "localhost:10002", "localhost:10003"]);
        }
        let refused = |flag, variable| read(flag, variable).expect_err("an invalid address").to_string();
        assert!(refused(Some("a"), None).starts_with("--endpoints \"a\": the port is missing"));
        assert!(refused(None, Some("a:1,b:0")).starts_with("KVCTL_ENDPOINTS \"b:0\": the port"));
    }
}
