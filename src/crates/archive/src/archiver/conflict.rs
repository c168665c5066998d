//! An object that shows that a cluster with another history has had the id of its timeline. After a
//! compaction nothing else does, and that cluster's snapshots would make those of the lost one expire.

use super::end::End;
use super::session::Session;
use crate::ArchiveError;
use crate::fault::Fault;

fn conflict_path(session: &Session<'_>) -> String {
    format!("{}/{}/conflict", session.source.name, session.timeline)
}

pub async fn record_conflict(session: &Session<'_>, end: &End) {
    if let End::Failed(failure @ Fault::OtherHistory(..)) = end
        && !matches!(refuse_conflict(session).await, Err(End::Failed(Fault::OtherHistory(..))))
        && let Err(error) = session
            .archiver
            .store
            .with_key(None)
            .put(&conflict_path(session), format!("{failure}\n").into())
            .await
    {
        session.source.warn(error);
    }
}

pub async fn refuse_conflict(session: &Session<'_>) -> Result<(), End> {
    let (store, path) = (&session.archiver.store, conflict_path(session));
    match store.stat(&path).await {
        Ok(_) => Err(session.other_history(format!(
            "nothing can be compared, and {} records an earlier mismatch (delete it if that was another \
             cluster's)",
            store.url_of(&path)
        ))),
        Err(ArchiveError::NotFound(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
