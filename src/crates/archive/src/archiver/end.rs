//! Why a session of the archiver ends.

use crate::ArchiveError;
use crate::fault::Fault;
use crate::stage::Mirrored;

pub enum End {
    /// The archiver stops, or the keyspace is deleted.
    Stopped,
    /// The keyspace has a new timeline.
    Restored,
    /// The whole archive was removed.
    Removed,
    /// The events after this revision are no longer in the cluster.
    Gap(u64),
    /// The keyspace is a mirror or a fenced source.
    Mirrored(Mirrored),
    Failed(Fault),
}

impl From<Fault> for End {
    fn from(failure: Fault) -> Self {
        Self::Failed(failure)
    }
}

impl From<ArchiveError> for End {
    fn from(error: ArchiveError) -> Self {
        Self::Failed(error.into())
    }
}

impl From<distribkv_client::Error> for End {
    fn from(error: distribkv_client::Error) -> Self {
        Self::Failed(Fault::Cluster(error))
    }
}
