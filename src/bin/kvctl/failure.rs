//! The reasons why a command did not succeed, each with its message and exit status.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use distribkv_archive::{ArchiveError, Fault};
use distribkv_base::input::address::AddressFault;
use distribkv_client::keyspace::{LeaseLost, WatchError};
use distribkv_client::tls::TlsError;
use distribkv_client::{EndpointFault, Error, ErrorKind};
use distribkv_state::engine::backup::BackupError;
use distribkv_state::mvcc::LeaseId;

use crate::bulk::fault::{Stop, Stopped};
use crate::escape::{EscapeFault, escape};
use crate::keyspaces::fault::KeyspaceFault;
use crate::mirror::fault::MirrorFault;
use crate::txn_file::TxnFault;

/// The exit status of a negative result.
pub const NEGATIVE: u8 = 1;
/// The exit status of an invalid command line or request.
pub const USAGE: u8 = 2;
/// The exit status if nothing was executed.
pub const UNAVAILABLE: u8 = 3;
/// The exit status if a change may have been made, or may still be made.
pub const UNKNOWN: u8 = 4;

/// Why a command did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("no such key: {}", escape(.0))]
    NotFound(Vec<u8>),
    #[error("no such key: {}\nkvctl: {}", escape(.0), .1)]
    NotFoundWithHint(Vec<u8>, String),
    /// The key does not have the expected mod revision. Its current one, if it is known; 0: no such key.
    #[error("comparison failed, nothing was changed: {}", comparison(.0, *.1))]
    ComparisonFailed(Vec<u8>, Option<u64>),
    #[error("comparison failed, nothing was changed: {} is gone or not at mod revision {}", escape(.0), .1)]
    GoneOrChanged(Vec<u8>, u64),
    #[error("nothing was changed: the value of {} is not a decimal 64-bit integer", escape(.0))]
    NotAnInteger(Vec<u8>),
    #[error("nothing was changed: adding {} to {} would overflow a 64-bit integer", .1, escape(.0))]
    Overflow(Vec<u8>, i64),
    /// A negative result, which the output already contains.
    #[error("negative result")]
    Negative,
    /// No node answered. The output already contains the reason for each node.
    #[error("no node could be reached; check --endpoints (KVCTL_ENDPOINTS) and whether the nodes are up")]
    Unreachable,
    #[error("{0}")]
    Endpoint(EndpointFault),
    #[error("{0}")]
    Tls(TlsError),
    /// This setting contains an invalid address.
    #[error("{0} {1}")]
    Address(&'static str, AddressFault),
    #[error("{0}: {1}; see `kvctl txn --help`")]
    Txn(PathBuf, TxnFault),
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, io::Error),
    #[error("{0} is longer than {1} bytes")]
    TooLong(PathBuf, u64),
    #[error("cannot create {0}: {1}")]
    Create(PathBuf, io::Error),
    #[error("cannot write {0}: {1}")]
    Save(PathBuf, io::Error),
    #[error("{0} sent a damaged backup: {1}")]
    Backup(String, BackupError),
    #[error("backup failed: {}", last_attempt(.0))]
    BackupCall(Error),
    #[error(
        "backup failed: {0} sent no data for {1:?}; it may be writing a large table: check \
         its log, or retry with a longer --timeout"
    )]
    NoData(String, Duration),
    #[error("{0} is not upgraded: its backup would lack the etcd keyspace and the users")]
    NotUpgraded(String),
    #[error("cannot write to standard output: {0}")]
    Write(io::Error),
    #[error("the change was made, but cannot write to standard output: {0}")]
    ChangedButNotPrinted(io::Error),
    #[error("{}", explain(.0))]
    Client(#[from] Error),
    #[error("--escaped {}: {}", .0.display(), .1)]
    Escaped(OsString, EscapeFault),
    /// A password cannot be read, for this reason.
    #[error("{0}")]
    Password(String),
    /// The command line is invalid, for this reason.
    #[error("{0}")]
    Usage(&'static str),
    #[error("--prefix is empty: this would delete every key")]
    EmptyPrefix,
    #[error("the key is empty; without a key, watch prints all changes")]
    EmptyWatchKey,
    /// A scan failed after it printed this number of keys.
    #[error("{}", end_of_scan(*.0, .1))]
    Scan(usize, Error),
    #[error("the export failed, and {} is unchanged: {}", .0.display(), last_attempt(.1))]
    NotExported(PathBuf, Error),
    #[error(
        "the export failed: the cluster is finalized, but KV.ShardBatch, which reads the times to live, is \
         not served. Let the proxy pass that method. `kvctl scan --output json` prints the keys without times"
    )]
    TimesHidden,
    #[error(transparent)]
    ImportStopped(Box<Stopped>),
    /// This number of keys was deleted before a call failed.
    #[error("{}", end_of_deletion(*.0, .1))]
    PartlyDeleted(u64, Error),
    #[error("this command works only with --keyspace {0}")]
    OnlyInKeyspace(&'static str),
    #[error("KVCTL_KEYSPACE {0:?}: {1}")]
    NoKeyspace(String, &'static str),
    #[error("--keyspace does not apply to this command: leave it out")]
    NoChoice,
    #[error(
        "this command concerns the whole cluster, not only keyspace {0}: {1}. To run it anyway, leave out \
         --keyspace and unset KVCTL_KEYSPACE"
    )]
    WholeCluster(String, &'static str),
    #[error(transparent)]
    Keyspace(#[from] KeyspaceFault),
    #[error(transparent)]
    Mirror(#[from] MirrorFault),
    #[error("cannot count the keys: {}{}", last_attempt(.0), advice_for_count(.0))]
    Count(Error),
    #[error("no follower of the etcd keyspace answers, nothing was changed; see `kvctl status --all`")]
    NoFollower,
    #[error("the transfer was not confirmed: {}; the target must be a running voter", last_attempt(.0))]
    Transfer(Error),
    #[error("cannot watch from revision {0}: {1}")]
    Watch(i64, WatchError),
    #[error("the target has {0} keys; --overwrite imports anyway")]
    NotEmpty(i64),
    /// The source of an import cannot be read. Nothing was written.
    #[error("cannot read the source: {}", last_attempt(.0))]
    Source(Error),
    #[error(
        "the source has access control and the target has none, so every client could read and \
         change the keys. Users and roles are not copied: create them in the target, run `kvctl auth \
         enable`, and import with --user. --allow-public imports anyway. Nothing was copied"
    )]
    Unprotected,
    #[error(
        "cannot raise the revision of the target: {}. This needs permission to write all keys, and a \
         current version on every node. No key was copied",
        last_attempt(.0)
    )]
    NotAdvanced(Error),
    #[error("the cluster has no member {0:?}; see `kvctl member list`")]
    NoMember(String),
    #[error("the nodes run a version that cannot change members: upgrade them first")]
    NoMemberCalls,
    #[error("{0:?} is the name or id of two members: write id={1} or id={2}")]
    TwoMembers(String, u32, u32),
    #[error("refused, nothing was changed: {}", .0.last().map_or("", |last| &last.detail))]
    MemberRefused(Error),
    /// A change of members has made no progress for this time, in this state.
    #[error("no progress for {0:?}: {1}. The change continues; follow it with `kvctl member list --wait`")]
    MemberStalled(Duration, String),
    /// An import failed after at least this number of keys.
    #[error("import stopped after {0} keys: {1}; repeat it with --overwrite")]
    PartlyImported(usize, ImportFault),
    #[error("{}{}", .0, if matches!(.0, ArchiveError::Spool(_)) { "; set TMPDIR" } else { "" })]
    Archive(#[from] ArchiveError),
    #[error("cannot read from the cluster: {}{}", last_attempt(.0), advice_for_root(.0, "--user"))]
    Cluster(Error),
    #[error(transparent)]
    Copy(Fault),
    #[error("--listen-metrics {0}: {1}")]
    Listen(String, io::Error),
    #[error("the verification has failed; problems found: {0}")]
    NotVerified(usize),
    #[error("interrupted")]
    Interrupted,
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Archive(error) => Self::Archive(error),
            Fault::Cluster(error) => Self::Cluster(error),
            Fault::BackupCall(error) => Self::BackupCall(error),
            other => Self::Copy(other),
        }
    }
}

/// Why an import stopped.
#[derive(Debug, thiserror::Error)]
pub enum ImportFault {
    #[error("cannot read the source: {}", last_attempt(.0))]
    Source(Error),
    #[error("cannot create a lease: {}", last_attempt(.0))]
    Grant(Error),
    #[error("cannot compact the target: {}", last_attempt(.0))]
    Compact(Error),
    /// The batch that starts with this key was not written.
    #[error("cannot write the keys from {:.200} on: {}", escape(.0), last_attempt(.1))]
    Batch(Vec<u8>, Error),
    #[error("lease {:x} in the target: {}", LeaseId(*.0), .1)]
    Lease(i64, LeaseLost),
}

/// The text of an error, with the remedy for a cluster that is not finalized.
pub fn explain(error: &Error) -> String {
    if error.kind() != ErrorKind::NotFinalized {
        return error.to_string();
    }
    "not executed: times to live and increments need a finalized cluster. Upgrade all nodes, and run `kvctl \
     cluster finalize`. A proxy must pass KV.ShardBatch"
        .to_owned()
}

/// The cause of an error, without the advice for a single request.
pub fn last_attempt(error: &Error) -> String {
    error.last().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Whether a read failed because its revision is compacted. The text is part of the etcd API.
pub fn is_compacted(error: &Error) -> bool {
    error.last().is_some_and(|last| last.detail.ends_with("required revision has been compacted"))
}

pub fn advice_for_root(error: &Error, user_flag: &str) -> String {
    let is_denied =
        ["permission denied", "user name is empty"].iter().any(|it| last_attempt(error).contains(it));
    if is_denied { format!("; pass {user_flag} with a user that has the role root") } else { String::new() }
}

fn advice_for_count(error: &Error) -> &'static str {
    match error.last() {
        Some(last) if last.detail.contains("permission denied") => "; name a PREFIX that the user may read",
        Some(last) if last.detail.contains("user name is empty") => "; log in with --user",
        _ => "",
    }
}

fn comparison(key: &[u8], mod_revision: Option<u64>) -> String {
    match mod_revision {
        Some(0) => format!("{} does not exist", escape(key)),
        Some(revision) => format!("{} is at mod revision {revision}", escape(key)),
        None => format!("read {} for its mod revision", escape(key)),
    }
}

fn end_of_scan(keys: usize, error: &Error) -> String {
    let cause = match keys {
        0 => return error.to_string(),
        _ if is_compacted(error) => format!("its revision was compacted after {keys} keys; repeat the scan"),
        _ => format!("the scan failed after {keys} keys: {}", last_attempt(error)),
    };
    format!("the output is incomplete: {cause}")
}

fn end_of_deletion(keys: u64, error: &Error) -> String {
    match keys {
        0 => error.to_string(),
        _ => format!("{keys} keys were deleted, then a call failed: {error}; repeat the command"),
    }
}

fn code_of_import(stopped: &Stopped) -> u8 {
    match stopped.stop {
        // A repetition would stop at the same line.
        Stop::Line(..) | Stop::Write(_, Error::ChangeRequest { .. }) => USAGE,
        _ if stopped.written.is_nothing() => UNAVAILABLE,
        _ => UNKNOWN,
    }
}

impl Failure {
    /// The exit status.
    pub fn code(&self) -> u8 {
        match self {
            Self::NotFound(_) | Self::NotFoundWithHint(..) | Self::ComparisonFailed(..) | Self::Negative => {
                NEGATIVE
            }
            Self::Endpoint(_) | Self::Address(..) | Self::Txn(..) | Self::Read(..) | Self::TooLong(..) => {
                USAGE
            }
            Self::Tls(_) | Self::Create(..) | Self::Escaped(..) | Self::EmptyPrefix => USAGE,
            Self::Password(_) | Self::NoKeyspace(..) | Self::EmptyWatchKey | Self::Unprotected => USAGE,
            // The request was valid, and can be repeated.
            Self::Scan(_, error) | Self::Count(error) | Self::NotExported(_, error)
                if is_compacted(error) =>
            {
                UNAVAILABLE
            }
            Self::ImportStopped(stopped) => code_of_import(stopped),
            Self::PartlyDeleted(1.., _) | Self::PartlyImported(..) => UNKNOWN,
            Self::OnlyInKeyspace(_)
            | Self::NotEmpty(_)
            | Self::NoMember(_)
            | Self::NoMemberCalls
            | Self::TwoMembers(..)
            | Self::MemberRefused(_) => USAGE,
            Self::NoChoice | Self::WholeCluster(..) | Self::Usage(_) => USAGE,
            Self::NotAnInteger(_) | Self::Overflow(..) | Self::TimesHidden => USAGE,
            Self::Keyspace(fault) => fault.code(),
            Self::Mirror(fault) => fault.code(),
            Self::Archive(ArchiveError::Store(_) | ArchiveError::NotFound(_) | ArchiveError::Spool(_)) => {
                UNAVAILABLE
            }
            Self::Copy(fault) if fault.is_final() => USAGE,
            Self::Archive(_) | Self::Listen(..) => USAGE,
            Self::Copy(_) | Self::Interrupted => UNAVAILABLE,
            Self::NotVerified(_) | Self::GoneOrChanged(..) => NEGATIVE,
            Self::MemberStalled(..) => UNKNOWN,
            Self::Watch(_, WatchError::Compacted { .. }) => NEGATIVE,
            Self::Save(..) | Self::Backup(..) | Self::NoData(..) | Self::NotUpgraded(_) => UNAVAILABLE,
            // The reader closed the pipe early, as `head` does.
            Self::Write(error) | Self::ChangedButNotPrinted(error)
                if error.kind() == io::ErrorKind::BrokenPipe =>
            {
                0
            }
            // Not UNAVAILABLE: a script would repeat the change.
            Self::ChangedButNotPrinted(_) => UNKNOWN,
            Self::Write(_) | Self::Unreachable | Self::NoFollower => UNAVAILABLE,
            Self::Client(error)
            | Self::BackupCall(error)
            | Self::Cluster(error)
            | Self::Source(error)
            | Self::Transfer(error)
            | Self::Count(error)
            | Self::Scan(_, error)
            | Self::NotExported(_, error)
            | Self::NotAdvanced(error)
            | Self::Watch(_, WatchError::Failed(error))
            | Self::PartlyDeleted(0, error) => match error {
                Error::ChangeRequest { .. } => USAGE,
                Error::CheckOutcome { .. } => UNKNOWN,
                Error::TryAgain { .. }
                | Error::SlowDown { .. }
                | Error::FreeSpace { .. }
                | Error::Reconnect => UNAVAILABLE,
            },
        }
    }

    /// Marks a failure to print as one that has followed a change.
    pub fn after_change(self) -> Self {
        match self {
            Self::Write(error) => Self::ChangedButNotPrinted(error),
            other => other,
        }
    }

    /// Whether this is the failure of one node, so that another one may complete the backup.
    pub fn is_of_node(&self) -> bool {
        matches!(self, Self::Backup(..) | Self::BackupCall(_) | Self::NoData(..) | Self::NotUpgraded(_))
    }

    /// The line for standard error, if there is anything to report.
    pub fn line(&self) -> Option<String> {
        match self {
            Self::Negative => None,
            Self::Write(error) | Self::ChangedButNotPrinted(error)
                if error.kind() == io::ErrorKind::BrokenPipe =>
            {
                None
            }
            failure => Some(failure.to_string()),
        }
    }
}
