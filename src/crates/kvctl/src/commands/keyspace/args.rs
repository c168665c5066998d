//! The command line of `kvctl keyspace`. The doc comments are the help texts.

use std::ffi::OsString;
use std::num::NonZeroU16;
use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use distribkv_archive::encryption::KeyArgs;
use distribkv_archive::point::Target;
use distribkv_base::input::{path, size};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::wire::v1::keyspace_retention::Kept;
use distribkv_client::wire::v1::{KeyspaceRetention, KeyspaceSettings, RateLimits};
use distribkv_cluster::config::{CompactionMode, Retention};
use distribkv_shard::fair_queue::WEIGHT_MAX;

use crate::shared::failure::Failure;
use crate::shared::values::created_name;

const RETENTION_FLAG: &str = "--auto-compaction-retention";
const SETTINGS: [&str; 6] =
    ["port", "quota", "auto_compaction_retention", "calls_per_second", "bytes_per_second", "weight"];

/// Creates, lists, backs up, restores and deletes etcd keyspaces
#[derive(Debug, Subcommand)]
pub enum KeyspaceCommand {
    /// Creates an empty keyspace, and prints its URLs
    ///
    /// A keyspace is like a separate etcd, with its own revisions, leases, watches, quota and users. etcd
    /// clients select it by its port or its TLS server name, and kvctl with --keyspace. After the first one,
    /// the nodes cannot return to a version without keyspaces.
    Create(Configured),
    /// Changes the given settings of a keyspace, and keeps the others
    #[command(group = ArgGroup::new("changed").args(SETTINGS).multiple(true).required(true))]
    Update(Configured),
    /// Prints all keyspaces with their sizes and problems, even without a quorum
    List,
    /// Deletes a keyspace with its keys, leases and users
    Delete {
        /// The name of the keyspace
        #[arg(value_parser = created_name)]
        name: String,
        /// Does not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Does not wait for the keyspace's leader. Nodes that are cut off may still serve its keys
        #[arg(long)]
        force: bool,
    },
    /// Writes the keys, leases and users of one keyspace to a snapshot file in etcd's format
    ///
    /// FILE is created or replaced when the snapshot is verified and durable, with permissions for the owner
    /// only. A node may send no data for --timeout, by default for 5 minutes.
    Backup {
        /// The name of the keyspace, or etcd
        #[arg(value_parser = etcd_or_created)]
        name: String,
        /// The file or s3://BUCKET/KEY. In a directory or below a prefix, the name has the time
        #[arg(value_parser = path::parser())]
        file: PathBuf,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Creates or replaces a keyspace from a snapshot of etcd, a backup or an archive, while the others serve
    ///
    /// Clients see the keys only when all are stored. An error or Ctrl-C before that changes nothing. Keys
    /// keep their revisions and versions, and leases restart with their full TTL. The keyspace continues at a
    /// far higher revision and without history, so watches end and their clients read again.
    ///
    /// A new keyspace takes the users and roles of the file. A replaced one keeps its own, and its settings.
    ///
    /// Any source but a plain snapshot file needs space in TMPDIR, or else in /var/tmp.
    Restore(Box<RestoreArgs>),
    /// Lets a user log in by certificate, even if other keyspaces have a user with that name
    AllowCertificate(UserOfKeyspace),
    /// Refuses the certificate of a user in one keyspace. The user's password keeps working
    DenyCertificate(UserOfKeyspace),
}

#[derive(Debug, Args)]
pub struct UserOfKeyspace {
    /// The name of the keyspace, or etcd
    #[arg(value_parser = etcd_or_created)]
    pub name: String,
    /// The user, whose name is the common name of the certificate
    pub common_name: String,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    pub target: Configured,
    /// Gives a new keyspace the users of the source, also those that were deleted since. With access control,
    /// that is the default only if an archive or a backup of a cluster has the keyspace under the same name
    #[arg(long, conflicts_with_all = ["prefix", "cancel"])]
    pub with_users: bool,
    /// Restores although the source had access control and this cluster has none
    #[arg(long, conflicts_with = "cancel")]
    pub allow_public: bool,
    /// Restores a fenced source or a mirror under its own name, as a keyspace that takes writes
    #[arg(long, conflicts_with = "cancel")]
    pub promote: bool,
    /// Leaves out a user of the snapshot, such as one with the name of an operator. It may be repeated
    #[arg(long, value_name = "USER")]
    pub without_user: Vec<String>,
    /// A file or an s3:// URL of `kvctl keyspace backup`, `kvctl backup` or `etcdctl snapshot save`, - for
    /// standard input, or the URL of an archive
    #[arg(value_parser = path::parser(), required_unless_present = "cancel")]
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub point: Target,
    #[command(flatten)]
    pub key: KeyArgs,
    /// Verifies the source and prints what would be restored, but changes nothing
    #[arg(long, conflicts_with = "cancel")]
    pub dry_run: bool,
    /// Restores only the keys with this prefix, which they keep, with their leases and without users
    #[arg(long, value_name = "KEY")]
    pub prefix: Option<OsString>,
    /// Replaces all keys and leases of the keyspace if it exists
    #[arg(long)]
    pub replace: bool,
    /// Does not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Does not wait for the leader of the replaced keys. Nodes that are cut off may still serve them
    #[arg(long, requires = "replace")]
    pub force: bool,
    /// Accepts a file without a SHA-256, such as a copy of etcd's member/snap/db
    #[arg(long)]
    pub skip_hash_check: bool,
    /// Drops the keys of an unfinished restore
    #[arg(long, conflicts_with_all = ["file", "prefix", "replace", "force"], conflicts_with_all = SETTINGS)]
    pub cancel: bool,
}

#[derive(Debug, Args)]
pub struct Configured {
    /// The name of the keyspace: lowercase letters, digits and hyphens
    #[arg(value_parser = created_name)]
    pub name: String,
    /// The port for its etcd clients, or `none`. Each node adds its --keyspace-port-offset
    #[arg(long, value_parser = port)]
    port: Option<u32>,
    /// The size at which it refuses writes: 2GiB, 500MB, a number of bytes, or `default` for the nodes' quota
    #[arg(long, value_parser = quota, value_name = "SIZE")]
    quota: Option<u64>,
    /// The unit of the retention [default: periodic]
    #[arg(long, value_parser = ["periodic", "revision"], value_name = "MODE")]
    #[arg(requires = "auto_compaction_retention")]
    auto_compaction_mode: Option<String>,
    /// The history to keep: a time like 30m, a number of hours or revisions, 0 for all, or `default` for the
    /// nodes' retention
    #[arg(long, value_name = "RETENTION")]
    auto_compaction_retention: Option<String>,
    /// The calls that each node serves in a second, or `none`. Further ones wait, and are then refused
    #[arg(long, value_parser = call_rate, value_name = "NUMBER")]
    calls_per_second: Option<u64>,
    /// The same for the bytes of requests and responses: 10MiB, 500kB, a number of bytes, or `none`
    #[arg(long, value_parser = byte_rate, value_name = "SIZE")]
    bytes_per_second: Option<u64>,
    /// Its share of a core that several busy keyspaces use: 1 to 10000, or `default` for 100
    #[arg(long, value_parser = weight, value_name = "NUMBER")]
    weight: Option<u32>,
}

impl Configured {
    pub fn settings(&self) -> Result<KeyspaceSettings, Failure> {
        let retention =
            self.auto_compaction_retention.as_deref().map(|text| self.retention(text)).transpose()?;
        Ok(KeyspaceSettings { port: self.port, quota_bytes: self.quota, retention })
    }

    /// `None`: it changes neither a rate limit nor the weight.
    pub fn limits(&self) -> Option<RateLimits> {
        let Self { calls_per_second, bytes_per_second, weight, .. } = *self;
        let limits = RateLimits { calls_per_second, bytes_per_second, weight };
        (limits != RateLimits::default()).then_some(limits)
    }

    /// Refuses a number without a mode, which could turn a keyspace's revisions into hours.
    pub fn require_unit(&self) -> Result<(), Failure> {
        match self.auto_compaction_retention.as_deref().map(str::parse::<u64>) {
            Some(Ok(number @ 1..)) if self.auto_compaction_mode.is_none() => Err(Failure::usage(format!(
                "{RETENTION_FLAG} {number} needs a unit: write {number}h, or add --auto-compaction-mode"
            ))),
            _ => Ok(()),
        }
    }

    fn retention(&self, text: &str) -> Result<KeyspaceRetention, Failure> {
        if text == "default" {
            return Ok(KeyspaceRetention { kept: None });
        }
        let mode = match self.auto_compaction_mode.as_deref() {
            Some("revision") => CompactionMode::Revision,
            _ => CompactionMode::Periodic,
        };
        let invalid = |reason| Failure::usage(format!("{RETENTION_FLAG} {reason}"));
        let kept = match mode.retention(text).map_err(invalid)? {
            None => Kept::PeriodMs(0),
            Some(Retention::Period(period)) => {
                Kept::PeriodMs(period.as_millis().try_into().unwrap_or(u64::MAX))
            }
            Some(Retention::Revisions(count)) => Kept::Revisions(count),
        };
        Ok(KeyspaceRetention { kept: Some(kept) })
    }
}

fn etcd_or_created(text: &str) -> Result<String, &'static str> {
    if text == DEFAULT_NAME { Ok(text.into()) } else { created_name(text) }
}

fn port(text: &str) -> Result<u32, &'static str> {
    match text.parse::<NonZeroU16>() {
        Ok(port) => Ok(port.get().into()),
        Err(_) if text == "none" => Ok(0),
        Err(_) => Err("expected a number from 1 to 65535, or none"),
    }
}

fn quota(text: &str) -> Result<u64, &'static str> {
    if text == "default" {
        Ok(0)
    } else {
        size::parse(text)
            .ok()
            .filter(|bytes| *bytes > 0)
            .ok_or("expected a size above 0 like 2GiB or 500MB, or default")
    }
}

fn call_rate(text: &str) -> Result<u64, &'static str> {
    rate(text, text.parse().ok()).ok_or("expected a whole number above 0, or none")
}

fn byte_rate(text: &str) -> Result<u64, &'static str> {
    rate(text, size::parse(text).ok()).ok_or("expected a size above 0 like 10MiB or 500kB, or none")
}

fn weight(text: &str) -> Result<u32, &'static str> {
    let weight = text.parse().ok().filter(|weight| (1..=WEIGHT_MAX).contains(weight));
    weight.or((text == "default").then_some(0)).ok_or("expected a whole number from 1 to 10000, or default")
}

/// A request removes a limit with 0. An operator who writes 0 may expect it to block all calls.
fn rate(text: &str, parsed: Option<u64>) -> Option<u64> {
    if text == "none" { Some(0) } else { parsed.filter(|rate| *rate > 0) }
}
