//! Why a command did not succeed: a message, and an exit status.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;

use distribkv_archive::{ArchiveError, Fault};
use distribkv_client::keyspace::WatchError;
use distribkv_client::{Cause, Error, ErrorKind};

/// The exit status of a negative result.
pub const NEGATIVE: u8 = 1;
/// The exit status of an invalid command line or request.
pub const USAGE: u8 = 2;
/// The exit status if nothing was executed.
pub const UNAVAILABLE: u8 = 3;
/// The exit status if a change may have been made, or may still be made.
pub const UNKNOWN: u8 = 4;

#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// A negative result, which the output already contains.
    #[error("negative result")]
    Negative,
    /// An exit status, and its message.
    #[error("{1}")]
    Exit(u8, String),
    /// A call has failed. Its error decides the exit status.
    #[error("{0}")]
    Call(String, Error),
    /// Like [`Self::Call`], for a scan of the current revision. It can be repeated after a compaction.
    #[error("{0}")]
    Scan(String, Error),
    /// The answer of a node cannot be used, but that of another node may be.
    #[error("{0}")]
    BadAnswer(String),
    /// No node answered. The output already contains the reason for each node.
    #[error("no node could be reached; check --endpoints (KVCTL_ENDPOINTS) and whether the nodes are up")]
    Unreachable,
    #[error("interrupted")]
    Interrupted,
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, io::Error),
    #[error("cannot create {0}: {1}")]
    Create(PathBuf, io::Error),
    #[error("cannot write {0}: {1}")]
    Save(PathBuf, io::Error),
    #[error("cannot write to standard output: {0}")]
    Print(io::Error),
}

impl Failure {
    pub fn negative(text: impl Display) -> Self {
        Self::Exit(NEGATIVE, text.to_string())
    }

    pub fn usage(text: impl Display) -> Self {
        Self::Exit(USAGE, text.to_string())
    }

    pub fn unavailable(text: impl Display) -> Self {
        Self::Exit(UNAVAILABLE, text.to_string())
    }

    pub fn unknown(text: impl Display) -> Self {
        Self::Exit(UNKNOWN, text.to_string())
    }

    /// Describes the error of a call as `STEP: CAUSE`.
    pub fn during(step: &str) -> impl Fn(Error) -> Self {
        move |error| Self::Call(format!("{step}: {}", last_attempt(&error)), error)
    }

    pub fn refused(reason: &str) -> Self {
        Self::usage(format!("refused, nothing was changed: {reason}"))
    }

    pub fn of_watch(revision: i64, error: WatchError) -> Self {
        let text = format!("cannot watch from revision {revision}: {error}");
        match error {
            WatchError::Compacted { .. } => Self::negative(text),
            WatchError::Failed(error) => Self::Call(text, error),
        }
    }

    /// The exit status.
    pub fn code(&self) -> u8 {
        match self {
            Self::Negative => NEGATIVE,
            Self::Exit(code, _) => *code,
            Self::Scan(_, error) if error.is_compacted() => UNAVAILABLE,
            Self::Call(_, error) | Self::Scan(_, error) => match error {
                Error::ChangeRequest { .. } => USAGE,
                Error::CheckOutcome { .. } => UNKNOWN,
                _ => UNAVAILABLE,
            },
            Self::Read(..) | Self::Create(..) => USAGE,
            // The reader closed the pipe early, as `head` does.
            Self::Print(error) if error.kind() == io::ErrorKind::BrokenPipe => 0,
            Self::Print(_) | Self::Save(..) => UNAVAILABLE,
            Self::BadAnswer(_) | Self::Unreachable | Self::Interrupted => UNAVAILABLE,
        }
    }

    /// Marks a failure to print as one that has followed a change, so that no script repeats the change.
    pub fn after_change(self) -> Self {
        if self.is_silent() { self } else { Self::unknown(format!("the change was made, but {self}")) }
    }

    /// Whether there is nothing to report on standard error.
    pub fn is_silent(&self) -> bool {
        matches!(self, Self::Negative) || self.code() == 0
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let advice = if error.is_login_missing() { "; log in with --user" } else { "" };
        Self::Call(format!("{error}{advice}"), error)
    }
}

impl From<ArchiveError> for Failure {
    fn from(error: ArchiveError) -> Self {
        match error {
            ArchiveError::Spool(_) => Self::unavailable(format!("{error}; set TMPDIR")),
            ArchiveError::Store(_) | ArchiveError::NotFound(_) => Self::unavailable(error),
            _ => Self::usage(error),
        }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        let text = fault.to_string();
        match fault {
            Fault::Archive(error) => error.into(),
            Fault::Cluster(error) => Self::Call(text + &advice_for_root(&error, "--user"), error),
            Fault::BackupCall(error) => Self::Call(text, error),
            _ if fault.is_final() => Self::usage(text),
            _ => Self::unavailable(text),
        }
    }
}

/// The cause of an error, without the advice for a single request.
pub fn last_attempt(error: &Error) -> String {
    error.last().map_or_else(|| error.to_string(), ToString::to_string)
}

/// The reason of an error without the address of the node, which the output already contains.
pub fn reason_of(error: &Error) -> String {
    let Some(last) = error.last() else { return error.to_string() };
    let cause = match last.cause {
        Cause::Refused(reason) => reason.to_string(),
        Cause::Unreached => "no connection".to_owned(),
        Cause::Unanswered => "no answer".to_owned(),
    };
    if last.detail.is_empty() { cause } else { format!("{cause}: {}", last.detail) }
}

pub fn advice_for_root(error: &Error, user_flag: &str) -> String {
    let is_denied = error.kind() == ErrorKind::PermissionDenied || error.is_login_missing();
    if is_denied { format!("; pass {user_flag} with a user that has the role root") } else { String::new() }
}
