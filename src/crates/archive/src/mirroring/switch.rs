//! Fences a source and seals its mirror, or undoes that.
//!
//! No write is lost: the fence follows every acknowledged write in the source's log, the final revision is
//! read after it, and the seal requires that revision.
//!
//! Invariants:
//! - The source is fenced only while the mirror's stage shows it, so an interrupted fence is visible.
//! - The source is opened only after the seal is removed, so a promotion and an unfence never both succeed.

use distribkv_base::ids::Revision;
use distribkv_base::planted::{Planted, PlantedBug};

use super::peer::{Conflict, Peer, Session};
use distribkv_state::mvcc::{LeaseId, MirrorStatus, Refusal, Stage, Step};

/// The state of a fenced source.
pub struct End {
    pub revision: Revision,
    /// Sorted, with their times to live in seconds.
    pub leases: Vec<(LeaseId, u64)>,
}

/// The switch that makes a source refuse writes.
#[allow(async_fn_in_trait, reason = "its callers have one thread")]
pub trait Fence {
    type Error;

    /// When it returns, the source refuses writes. It fails if the source has another epoch.
    async fn close(&self, epoch: u64) -> Result<(), Self::Error>;

    async fn end(&self) -> Result<End, Self::Error>;

    /// The revision of the source's users, if it reports one.
    async fn users_revision(&self) -> Result<Option<u64>, Self::Error>;

    /// A number that each [`Self::close`] and [`Self::open`] changes, if the source has one.
    async fn epoch(&self) -> Result<u64, Self::Error>;

    /// Lets the source take writes. Returns false if its epoch has changed.
    async fn open(&self, epoch: u64) -> Result<bool, Self::Error>;
}

/// Fences the source, and seals the mirror at the returned revision. The caller limits the time, and runs
/// [`unfence`] after a failure.
pub async fn fence<P: Peer>(
    mut session: Session<'_, P>,
    source: &impl Fence<Error = P::Error>,
    planted: Planted,
) -> Result<Revision, P::Error> {
    // An unfence that follows the next step changes this epoch.
    let source_epoch = source.epoch().await?;
    session.raise(Step::Fence).await?;
    let is_early = planted.is(PlantedBug::MirrorEndReadBeforeFence);
    let early = if is_early { Some(source.end().await?) } else { None };
    source.close(source_epoch).await?;
    let mut end = match early {
        Some(end) => end,
        None => source.end().await?,
    };
    let status = wait_for(&session, end.revision).await?;
    if source.users_revision().await?.is_some_and(|revision| revision != status.mirror.users_revision) {
        return Err(Conflict::UsersChanged.into());
    }
    let had = session.peer.status(None).await?.leases;
    if planted.is(PlantedBug::MirrorLeaseWithoutKeysLost) {
        end.leases.retain(|lease| had.contains(lease));
    }
    session.set_leases(&had, &end.leases).await?;
    let lease_digest = MirrorStatus::digest_of(&end.leases);
    session.send(Step::Seal { revision: end.revision, lease_digest }).await?;
    Ok(end.revision)
}

async fn wait_for<P: Peer>(session: &Session<'_, P>, end: Revision) -> Result<MirrorStatus, P::Error> {
    loop {
        let status = session.peer.status(Some(Vec::new())).await?;
        if status.mirror.epoch != session.epoch {
            return Err(Conflict::Refused(Refusal::Mirror).into());
        } else if status.revision > end {
            return Err(Conflict::NotFenced(end).into());
        } else if status.revision == end {
            return Ok(status);
        }
        session.peer.pause().await;
    }
}

/// Removes the seal of a mirror of the source with this cluster id, and then opens the source.
pub async fn unfence<P: Peer>(
    mirror: &P,
    source_id: u64,
    source: &impl Fence<Error = P::Error>,
    planted: Planted,
) -> Result<(), P::Error> {
    loop {
        // A fence that begins after the unseal has another epoch, and may lead to a promotion.
        let source_epoch = source.epoch().await?;
        let is_early = planted.is(PlantedBug::MirrorSourceOpenedBeforeUnseal);
        let is_open = is_early && source.open(source_epoch).await?;
        let record = mirror.status(Some(Vec::new())).await?.mirror;
        if !record.stage.follows() || record.source != source_id {
            return Err(Conflict::Refused(Refusal::Mirror).into());
        }
        let mut session = Session { peer: mirror, source: source_id, epoch: record.epoch };
        if session.try_send(Step::Fence).await?.is_ok() && (is_open || source.open(source_epoch).await?) {
            session.epoch += 1;
            // If another fence has begun meanwhile, its source may be open now.
            if session.try_send(Step::Follow { address: record.address }).await?.is_ok() {
                return Ok(());
            }
        }
        mirror.pause().await;
    }
}

/// The fence of a keyspace of distribKV.
pub struct KeyspaceFence<'a, P> {
    pub source: &'a P,
    /// The cluster id of its mirror, and the arguments of kvctl that name it.
    pub mirror_id: u64,
    pub mirror_address: String,
}

impl<P: Peer> KeyspaceFence<'_, P> {
    fn session(&self, epoch: u64) -> Session<'_, P> {
        Session { peer: self.source, source: self.mirror_id, epoch }
    }
}

impl<P: Peer> Fence for KeyspaceFence<'_, P> {
    type Error = P::Error;

    async fn close(&self, epoch: u64) -> Result<(), P::Error> {
        self.session(epoch).send(Step::Close { address: self.mirror_address.clone() }).await
    }

    async fn end(&self) -> Result<End, P::Error> {
        let MirrorStatus { revision, leases, .. } = self.source.status(None).await?;
        Ok(End { revision, leases })
    }

    async fn users_revision(&self) -> Result<Option<u64>, P::Error> {
        Ok(None)
    }

    async fn epoch(&self) -> Result<u64, P::Error> {
        let record = self.source.status(Some(Vec::new())).await?.mirror;
        let is_ours = record.stage == Stage::Fenced && record.source == self.mirror_id;
        if is_ours || record.stage == Stage::Serving {
            Ok(record.epoch)
        } else {
            Err(Conflict::Refused(Refusal::Mirror).into())
        }
    }

    async fn open(&self, epoch: u64) -> Result<bool, P::Error> {
        Ok(self.session(epoch).try_send(Step::Reopen).await?.is_ok())
    }
}
