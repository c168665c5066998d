//! Why a session of the archiver ends.

use distribkv_archive::ArchiveError;

use crate::failure::Failure;

pub enum End {
    /// The archiver stops, or the keyspace is deleted.
    Stopped,
    /// The keyspace has a new timeline.
    Restored,
    /// The events after this revision are no longer in the cluster.
    Gap(u64),
    Failed(Failure),
}

impl From<Failure> for End {
    fn from(failure: Failure) -> Self {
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
        Self::Failed(Failure::Cluster(error))
    }
}
