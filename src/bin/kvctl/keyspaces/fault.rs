//! The reasons why `kvctl keyspace` did not succeed.

use distribkv_archive::source::SourceError;
use distribkv_client::Error;
use distribkv_edge::etcd_snapshot::SnapshotError;

use crate::escape::escape;
use crate::failure::{Failure, UNAVAILABLE, UNKNOWN, USAGE, last_attempt};

#[derive(Debug, thiserror::Error)]
pub enum KeyspaceFault {
    #[error("--auto-compaction-retention {0}")]
    Retention(String),
    #[error("refused, nothing was changed: {0}")]
    Refused(String),
    #[error("{0} runs a version without keyspaces: upgrade it first. Nothing was changed")]
    NotUpgraded(String),
    #[error("node {0} runs a version without limits and weights: upgrade it first. Nothing was changed")]
    NoRateLimits(u32),
    #[error(
        "keyspace {0} has every change but its rate limits, which may not be set: {1}. Set them with \
         `kvctl keyspace update {0}`"
    )]
    LimitsNotSet(String, String),
    #[error("there is no keyspace {0}; see `kvctl keyspace list`")]
    NotFound(String),
    #[error("keyspace {0} exists already; --replace replaces its keys")]
    Exists(String),
    #[error("keyspace {0} has an unfinished restore; --cancel drops it, and --replace takes its place")]
    Unfinished(String),
    #[error("keyspace {0} is {1}: it has no restore that can be cancelled")]
    NoRestore(String, String),
    #[error("{0}. There is no terminal to ask for confirmation: pass --yes. Nothing was changed")]
    NoTerminal(String),
    #[error("not confirmed, nothing was changed")]
    NotConfirmed,
    #[error("cannot restore {0}")]
    Source(Box<SourceError>),
    #[error("cannot read the verified source again: {0}")]
    Reread(SnapshotError),
    #[error("--prefix is empty: this would restore every key")]
    EmptyPrefix,
    #[error(
        "the snapshot's users and roles exceed 64 kB, or a bcrypt cost of 14. To restore only its keys, \
         create the keyspace, and pass --replace"
    )]
    Accounts,
    #[error(
        "the snapshot's users {0:?} have the names of operators, so their certificates would manage the \
         whole cluster. Give the operators other names, or pass --without-user if the tenant has no such \
         certificate. Nothing was changed"
    )]
    Operators(Vec<String>),
    #[error("no key of the snapshot has the prefix {}. Nothing was changed", escape(.0))]
    NoMatch(Vec<u8>),
    #[error("the received snapshot is invalid: {0}")]
    Received(SnapshotError),
    #[error("cannot store the keys: {}", last_attempt(.0))]
    Import(Error),
    #[error("the outcome is not known: {0}; see `kvctl keyspace list`")]
    Unknown(String),
    #[error(
        "keyspace {0} is still {1}, which continues as soon as it has a leader. If most of its replicas are \
         lost for good, repeat the command with --force"
    )]
    NoLeader(String, String),
}

impl KeyspaceFault {
    /// The exit status.
    pub fn code(&self) -> u8 {
        match self {
            Self::Unknown(_) | Self::NoLeader(..) | Self::LimitsNotSet(..) => UNKNOWN,
            Self::Import(Error::ChangeRequest { .. }) => USAGE,
            Self::Received(_) | Self::Import(_) => UNAVAILABLE,
            _ => USAGE,
        }
    }
}

/// Explains the error of a call that manages keyspaces.
pub fn failure_of(error: Error) -> Failure {
    match error {
        Error::TryAgain { last: Some(last) } if last.detail.contains("unknown method") => {
            KeyspaceFault::NotUpgraded(last.address.to_string()).into()
        }
        Error::ChangeRequest { last } => KeyspaceFault::Refused(last.detail).into(),
        Error::CheckOutcome { .. } => KeyspaceFault::Unknown(last_attempt(&error)).into(),
        _ => error.into(),
    }
}
