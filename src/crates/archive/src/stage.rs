//! Finds out whether a keyspace is a mirror or a fenced source. Neither answers a linearizable read.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_client::keyspace::MirrorCalls;
use distribkv_client::wire::v1::MirrorRequest;
use distribkv_client::wire::v1::mirror_request::{Call, Leases};
use distribkv_state::mvcc::{MirrorStatus, Stage};
use futures_lite::future::{or, pending};
use tokio::time::sleep;

use crate::error::ArchiveError;
use crate::name::TimelineId;
use crate::store::Store;

/// A read that takes longer may wait for a promotion.
const READ_PATIENCE: Duration = Duration::from_millis(200);

/// A keyspace that serves no clients until its promotion.
#[derive(Clone, Copy)]
pub struct Mirrored {
    pub is_fenced: bool,
    pub timeline: TimelineId,
    pub revision: u64,
}

impl Mirrored {
    /// `None`: the keyspace serves, or the call has failed.
    pub async fn read(calls: &MirrorCalls) -> Option<Self> {
        let (timeline, MirrorStatus { mirror, revision, .. }) = status_of(calls).await?;
        (mirror.stage != Stage::Serving).then_some(Self {
            is_fenced: mirror.stage == Stage::Fenced,
            timeline,
            revision: revision.0,
        })
    }
}

/// The object that exists while a keyspace with an archived timeline is fenced.
pub(crate) struct FenceMark<'a> {
    store: &'a Store,
    path: String,
}

impl<'a> FenceMark<'a> {
    pub(crate) fn of(store: &'a Store, keyspace: &str, timeline: TimelineId) -> Self {
        Self { store, path: format!("{keyspace}/{timeline}/fenced") }
    }

    pub(crate) async fn exists(&self) -> Result<bool, ArchiveError> {
        match self.store.stat(&self.path).await {
            Err(ArchiveError::NotFound(_)) => Ok(false),
            found => found.map(|_| true),
        }
    }

    pub(crate) async fn set(&self, is_fenced: bool) -> Result<(), ArchiveError> {
        match (self.exists().await?, is_fenced) {
            (false, true) => {
                self.store.with_key(None).put(&self.path, "a mirror has fenced it\n".into()).await
            }
            (true, false) => self.store.delete(std::slice::from_ref(&self.path)).await,
            _ => Ok(()),
        }
    }
}

/// `None`: the call has failed. It needs an operator, and a node with mirrors.
pub(crate) async fn status_of(calls: &MirrorCalls) -> Option<(TimelineId, MirrorStatus)> {
    status_with(calls, Vec::new()).await
}

/// The granted TTLs of a fenced keyspace, which refuses the usual call. 0: the lease has ended.
pub(crate) async fn fenced_ttls(calls: &MirrorCalls, ids: &[i64]) -> Option<BTreeMap<i64, u64>> {
    let (_, status) = status_with(calls, ids.to_vec()).await?;
    let granted = status.leases.into_iter().map(|(id, ttl)| (id.0, ttl));
    Some(ids.iter().map(|id| (*id, 0)).chain(granted).collect())
}

async fn status_with(calls: &MirrorCalls, ids: Vec<i64>) -> Option<(TimelineId, MirrorStatus)> {
    let request = MirrorRequest { cluster_id: 0, call: Some(Call::Status(Leases { all: false, ids })) };
    let response = calls.mirror(request).await.ok()??;
    Some((TimelineId(response.cluster_id), MirrorStatus::decode(response.result).ok()?))
}

/// Runs a linearizable read, and gives it up if it waits for a promotion.
pub async fn unless_mirrored<T>(calls: &MirrorCalls, read: impl Future<Output = T>) -> Result<T, Mirrored> {
    let mirrored = async {
        sleep(READ_PATIENCE).await;
        match Box::pin(Mirrored::read(calls)).await {
            Some(mirrored) => Err(mirrored),
            None => pending().await,
        }
    };
    or(async { Ok(read.await) }, mirrored).await
}
