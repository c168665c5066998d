//! The reasons why a command did not succeed, each with its message and exit status.

use std::ffi::OsString;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use distribkv_base::input::address::AddressFault;
use distribkv_client::keyspace::{LeaseLost, WatchError};
use distribkv_client::tls::TlsError;
use distribkv_client::{EndpointFault, Error};
use distribkv_state::engine::backup::BackupError;
use distribkv_state::mvcc::LeaseId;

use crate::escape::{EscapeFault, escape};
use crate::txn_file::TxnFault;

/// The exit status of a negative result.
pub const NEGATIVE: u8 = 1;
/// The exit status of an invalid command line or request.
pub const USAGE: u8 = 2;
/// The exit status if nothing was executed.
pub const UNAVAILABLE: u8 = 3;
/// The exit status if a change may have been made, or may still be made.
pub const UNKNOWN: u8 = 4;

const UNPROTECTED: &str = "\
the source has access control and the target has none, so every client could read and \
change the keys. Users and roles are not copied: create them in the target, run `kvctl auth \
enable`, and import with --user. --allow-public imports anyway. Nothing was copied";

/// Why a command did not succeed.
#[derive(Debug)]
pub enum Failure {
    /// The key does not exist.
    NotFound(Vec<u8>),
    /// The key does not have the expected mod revision. Its current one, if it is known; 0: no such key.
    ComparisonFailed(Vec<u8>, Option<u64>),
    /// A negative result, which the output already contains.
    Negative,
    /// No node answered. The output already contains the reason for each node.
    Unreachable,
    /// The client rejected an endpoint.
    Endpoint(EndpointFault),
    /// A certificate or key cannot be used.
    Tls(TlsError),
    /// This setting contains an invalid address.
    Address(&'static str, AddressFault),
    /// The file does not contain a valid transaction.
    Txn(PathBuf, TxnFault),
    /// A file or standard input cannot be read.
    Read(PathBuf, io::Error),
    /// The input exceeds this size limit.
    TooLong(PathBuf, u64),
    /// A file cannot be created.
    Create(PathBuf, io::Error),
    /// A file cannot be written.
    Save(PathBuf, io::Error),
    /// This node sent an invalid or incomplete backup.
    Backup(String, BackupError),
    /// The call for a backup failed.
    BackupCall(Error),
    /// This node sent no data of the backup for this long.
    NoData(String, Duration),
    /// The backup of this node would lack the additional groups, which are in use.
    NotUpgraded(String),
    /// Standard output cannot be written.
    Write(io::Error),
    /// The change was made, but standard output cannot be written.
    ChangedButNotPrinted(io::Error),
    /// The client returned this error.
    Client(Error),
    /// With `--escaped`, an argument contains an invalid escape sequence.
    Escaped(OsString, EscapeFault),
    /// A password cannot be read, for this reason.
    Password(String),
    /// The prefix is empty, and would delete every key.
    EmptyPrefix,
    /// The key of a watch is empty.
    EmptyWatchKey,
    /// A scan failed after it printed this number of keys.
    Scan(usize, Error),
    /// This number of keys was deleted before a call failed.
    PartlyDeleted(u64, Error),
    /// The command works only in this keyspace.
    OnlyInKeyspace(&'static str),
    /// A watch cannot continue at this revision.
    Watch(i64, WatchError),
    /// The target of an import has this number of keys.
    NotEmpty(i64),
    /// The source of an import cannot be read. Nothing was written.
    Source(Error),
    /// The source of an import has access control, and the target has none.
    Unprotected,
    /// The revision of an import's target was not raised. No key was written.
    NotAdvanced(Error),
    /// An import failed after at least this number of keys.
    PartlyImported(usize, ImportFault),
}

/// Why an import stopped.
#[derive(Debug)]
pub enum ImportFault {
    Source(Error),
    Grant(Error),
    /// The history of the copy was not discarded.
    Compact(Error),
    /// The batch that starts with this key was not written.
    Batch(Vec<u8>, Error),
    /// The lease with this id was lost in the target.
    Lease(i64, LeaseLost),
}

impl fmt::Display for ImportFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Source(error) => write!(f, "cannot read the source: {}", last_attempt(error)),
            Self::Grant(error) => write!(f, "cannot create a lease: {}", last_attempt(error)),
            Self::Compact(error) => write!(f, "cannot compact the target: {}", last_attempt(error)),
            Self::Batch(key, error) => {
                write!(f, "cannot write the keys from {:.200} on: {}", escape(key), last_attempt(error))
            }
            Self::Lease(id, lost) => write!(f, "lease {:x} in the target: {lost}", LeaseId(*id)),
        }
    }
}

/// The cause of an error, without the advice for a single request.
fn last_attempt(error: &Error) -> String {
    error.last().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Whether a read failed because its revision is compacted. The text is part of the etcd API.
fn is_compacted(error: &Error) -> bool {
    error.last().is_some_and(|last| last.detail.ends_with("required revision has been compacted"))
}

fn end_of_scan(keys: usize, error: &Error) -> String {
    match is_compacted(error) {
        true => format!("its revision was compacted after {keys} keys; repeat the scan"),
        false => format!("the scan failed after {keys} keys: {}", last_attempt(error)),
    }
}

impl Failure {
    /// The exit status.
    pub fn code(&self) -> u8 {
        match self {
            Self::NotFound(_) | Self::ComparisonFailed(..) | Self::Negative => NEGATIVE,
            Self::Endpoint(_) | Self::Address(..) | Self::Txn(..) | Self::Read(..) | Self::TooLong(..) => {
                USAGE
            }
            Self::Tls(_) | Self::Create(..) | Self::Escaped(..) | Self::EmptyPrefix => USAGE,
            Self::Password(_) | Self::EmptyWatchKey | Self::Unprotected => USAGE,
            // The request was valid, and can be repeated.
            Self::Scan(_, error) if is_compacted(error) => UNAVAILABLE,
            Self::PartlyDeleted(1.., _) | Self::PartlyImported(..) => UNKNOWN,
            Self::OnlyInKeyspace(_) | Self::NotEmpty(_) => USAGE,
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
            Self::Write(_) | Self::Unreachable => UNAVAILABLE,
            Self::Client(error)
            | Self::BackupCall(error)
            | Self::Source(error)
            | Self::Scan(_, error)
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

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFound(key) => write!(f, "no such key: {}", escape(key)),
            Self::ComparisonFailed(key, Some(0)) => {
                write!(f, "comparison failed, nothing was changed: {} does not exist", escape(key))
            }
            Self::ComparisonFailed(key, Some(revision)) => write!(
                f,
                "comparison failed, nothing was changed: {} is at mod revision {revision}",
                escape(key)
            ),
            Self::ComparisonFailed(key, None) => {
                write!(f, "comparison failed, nothing was changed: read {} for its mod revision", escape(key))
            }
            Self::Negative => f.write_str("negative result"),
            Self::Unreachable => f.write_str(
                "no node could be reached; check --endpoints (KVCTL_ENDPOINTS) and whether the nodes are up",
            ),
            Self::Endpoint(fault) => fault.fmt(f),
            Self::Tls(error) => error.fmt(f),
            Self::Address(setting, fault) => write!(f, "{setting} {fault}"),
            Self::Txn(file, fault) => write!(f, "{}: {fault}; see `kvctl txn --help`", file.display()),
            Self::Read(file, error) => write!(f, "cannot read {}: {error}", file.display()),
            Self::TooLong(file, limit) => write!(f, "{} is longer than {limit} bytes", file.display()),
            Self::Create(file, error) => write!(f, "cannot create {}: {error}", file.display()),
            Self::Save(file, error) => write!(f, "cannot write {}: {error}", file.display()),
            Self::Backup(address, error) => write!(f, "{address} sent a damaged backup: {error}"),
            Self::BackupCall(error) => match error.last() {
                Some(last) => write!(f, "backup failed: {last}"),
                None => write!(f, "backup failed: {error}"),
            },
            Self::NotUpgraded(address) => {
                write!(f, "{address} is not upgraded: its backup would lack the etcd keyspace and the users")
            }
            Self::NoData(address, limit) => write!(
                f,
                "backup failed: {address} sent no data for {limit:?}; it may be writing a large table: check \
                 its log, or retry with a longer --timeout"
            ),
            Self::Write(error) => write!(f, "cannot write to standard output: {error}"),
            Self::ChangedButNotPrinted(error) => {
                write!(f, "the change was made, but cannot write to standard output: {error}")
            }
            Self::Client(error) | Self::PartlyDeleted(0, error) | Self::Scan(0, error) => error.fmt(f),
            Self::Scan(keys, error) => write!(f, "the output is incomplete: {}", end_of_scan(*keys, error)),
            Self::EmptyWatchKey => f.write_str("the key is empty; without a key, watch prints all changes"),
            Self::Unprotected => f.write_str(UNPROTECTED),
            Self::NotAdvanced(error) => write!(
                f,
                "cannot raise the revision of the target: {}. This needs permission to write all keys, and a \
                 current version on every node. No key was copied",
                last_attempt(error)
            ),
            Self::Escaped(text, fault) => write!(f, "--escaped {}: {fault}", text.display()),
            Self::OnlyInKeyspace(name) => write!(f, "this command works only with --keyspace {name}"),
            Self::Watch(revision, error) => write!(f, "cannot watch from revision {revision}: {error}"),
            Self::NotEmpty(keys) => write!(f, "the target has {keys} keys; --overwrite imports anyway"),
            Self::Source(error) => write!(f, "cannot read the source: {}", last_attempt(error)),
            Self::PartlyImported(keys, fault) => {
                write!(f, "import stopped after {keys} keys: {fault}; repeat it with --overwrite")
            }
            Self::Password(reason) => f.write_str(reason),
            Self::EmptyPrefix => f.write_str("--prefix is empty: this would delete every key"),
            Self::PartlyDeleted(keys, error) => {
                write!(f, "{keys} keys were deleted, then a call failed: {error}; repeat the command")
            }
        }
    }
}

impl std::error::Error for Failure {}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Client(error)
    }
}
