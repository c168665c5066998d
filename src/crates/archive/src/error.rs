//! The errors of archives. None contains a secret.

use std::io;

use distribkv_base::codec::DecodeError;
use distribkv_state::etcd_snapshot::SnapshotError;

#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// A URL or a variable is invalid, or the store refuses the credentials or lacks the bucket.
    #[error("{0}")]
    Settings(String),
    /// An object is encrypted, and its secret key was not given.
    #[error("{0}")]
    MissingKey(String),
    /// Another attempt may succeed.
    #[error("{0}")]
    Store(String),
    #[error("{0} does not exist")]
    NotFound(String),
    #[error("{object}: {damage}")]
    Object { object: String, damage: Damage },
    /// The archive lacks the wanted keyspace, timeline, time or revision.
    #[error("{0}")]
    NoPoint(NoPoint),
    #[error("cannot use the temporary file, which needs space for a snapshot and its events: {0}")]
    Spool(io::Error),
}

/// Why a restore finds no point.
#[derive(Debug, thiserror::Error)]
#[error("{cause}{}", .advice.as_ref().map(|advice| format!(": {advice}")).unwrap_or_default())]
pub struct NoPoint {
    pub cause: String,
    /// The flags that help in the restore of one keyspace.
    pub advice: Option<String>,
}

impl From<String> for NoPoint {
    fn from(cause: String) -> Self {
        Self { cause, advice: None }
    }
}

impl ArchiveError {
    #[must_use]
    pub fn no_point(cause: String) -> Self {
        Self::NoPoint(cause.into())
    }

    /// Whether S3 has denied the request. Its client reports the cause of a failed listing only as text.
    #[must_use]
    pub fn is_access_denied(&self) -> bool {
        let (Self::Settings(text) | Self::Store(text)) = self else { return false };
        crate::s3::errors::is_access_denied(text)
    }
}

/// Why an object cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Damage {
    #[error("it has format {0}, which needs a later version")]
    Format(u32),
    #[error("it is damaged: {0}")]
    Invalid(&'static str),
    #[error("it is damaged: {0}")]
    Field(#[from] DecodeError),
    #[error("revision {0} does not fit the keys before it, so it belongs to another history")]
    OtherHistory(u64),
    #[error("its entries do not give the state that the cluster had, so it belongs to another history. {0}")]
    OtherState(String),
    #[error("{0}. An earlier snapshot leads to the same point: move this object away, and try again")]
    Avoidable(Box<Damage>),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}
