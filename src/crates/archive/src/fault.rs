//! Why a copy from a cluster to a store has failed.

use distribkv_base::ids::ShardId;
use distribkv_client::Error;

use crate::error::ArchiveError;

#[derive(Debug, thiserror::Error)]
pub enum Fault {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error("cannot read from the cluster: {}", last_attempt(.0))]
    Cluster(#[from] Error),
    #[error("backup failed: {}", last_attempt(.0))]
    BackupCall(Error),
    #[error("the received snapshot {0}")]
    BadSnapshot(&'static str),
    #[error("the answer of the node cannot be used: {0}")]
    BadAnswer(String),
    #[error("the snapshots of this server do not name their revision: it must be a node of distribKV")]
    NoSnapshotRevision,
    #[error(
        "keyspace {0} does not continue its archive: {1}. The cluster has lost its data, or is another one \
         with the same settings. Restore it from the archive, or use another URL"
    )]
    OtherHistory(String, String),
    #[error("stopped, but the archive may lack the latest writes; see `kvctl archive list`")]
    NotUploaded,
    #[error("the node sends no events, although the keyspace has newer revisions")]
    SilentWatch,
    #[error("shard {0} has no leader that the node reaches")]
    SilentShard(ShardId),
    #[error("too many changes of users and settings wait for their upload")]
    RecordsWaiting,
    #[error("another cluster has answered; if that continues, correct --endpoints and restart the archiver")]
    TwoClusters,
    #[error("the archive has a key now, and this run does not encrypt: restart it with that key")]
    KeyAdded,
}

impl Fault {
    /// Whether access control has refused a call.
    pub(crate) fn is_denial(&self) -> bool {
        matches!(self, Self::Cluster(error) if error.is_user_refused())
    }

    /// Whether only an operator can end it.
    #[must_use]
    pub fn is_final(&self) -> bool {
        matches!(self, Self::OtherHistory(..) | Self::NoSnapshotRevision | Self::KeyAdded)
    }
}

fn last_attempt(error: &Error) -> String {
    error.last().map_or_else(|| error.to_string(), ToString::to_string)
}
