//! Makes a loading mirror equal to a snapshot. It sends only differences, so a repeated load continues.

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::{Planted, PlantedBug};

use super::differences::{Difference, Differences, Pages};
use super::peer::{Conflict, Peer, Session};
use distribkv_state::mvcc::{KeyRange, KeyValue, LeaseId, MirrorCommand, MirrorStatus, Refusal, Stage, Step};

/// Other keyspaces share the log, and wait behind these bytes. A larger key is sent alone.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// The source at the base revision.
pub trait Snapshot {
    type Error;

    /// Sorted, with their times to live in seconds.
    fn leases(&self) -> Vec<(LeaseId, u64)>;

    /// Reads all keys, to send them or to compare them.
    fn pages(&self, is_comparison: bool) -> impl Pages<Error = Self::Error>;
}

struct MirrorPages<'a, P> {
    peer: &'a P,
    start: Bytes,
}

impl<P: Peer> Pages for MirrorPages<'_, P> {
    type Error = P::Error;

    async fn next_page(&mut self) -> Result<Vec<KeyValue>, P::Error> {
        let keys = self.peer.keys(self.start.clone()).await?;
        if let Some(last) = keys.last() {
            self.start = [&last.key[..], &[0]].concat().into();
        }
        Ok(keys)
    }
}

/// Passes pages on, and finds their newest version up to a revision.
struct Newest<'a, P> {
    pages: P,
    up_to: Option<Revision>,
    found: &'a mut KeyValue,
}

impl<P: Pages> Pages for Newest<'_, P> {
    type Error = P::Error;

    async fn next_page(&mut self) -> Result<Vec<KeyValue>, P::Error> {
        let keys = self.pages.next_page().await?;
        for kv in &keys {
            if self.found.mod_revision < kv.mod_revision && Some(kv.mod_revision) <= self.up_to {
                *self.found = kv.clone();
            }
        }
        Ok(keys)
    }
}

/// Checks a snapshot before it replaces the keys of a mirror that has this status, and changes nothing.
///
/// In one history, the mirror has every key and version that the snapshot dates up to that revision. A
/// restored source can pass this test, because its lost writes look like overwritten or deleted keys. So
/// the snapshot must also have a version of the mirror's newest put. Otherwise this returns that put, and
/// the caller must not load unless it finds the put in the source's history.
///
/// An interrupted load has left some keys out or old, so only the second test applies to its mirror.
///
/// `None` skips both tests. A key that the mirror could not take fails here too.
pub async fn check_reload<P: Peer>(
    session: &Session<'_, P>,
    snapshot: &impl Snapshot<Error = P::Error>,
    before: Option<&MirrorStatus>,
) -> Result<Option<KeyValue>, P::Error> {
    let revision = before.map(|status| status.revision);
    let is_complete = before.is_some_and(|status| status.mirror.stage != Stage::Loading);
    let mirror = MirrorPages { peer: session.peer, start: KeyRange::all().key };
    let [mut newest_put, mut largest] = <[KeyValue; 2]>::default();
    let mirror = Newest { pages: mirror, up_to: revision, found: &mut newest_put };
    let mut differences = Differences::new(snapshot.pages(true), mirror);
    while let Some(difference) = differences.find().await? {
        let (differs_since, kv) = match difference {
            Difference::Missing(kv) => (kv.create_revision, kv),
            Difference::Changed(kv) => (kv.mod_revision, kv),
            Difference::Extra(_) => continue,
        };
        if is_complete && Some(differs_since) <= revision {
            // Another runner may have replayed a later version meanwhile.
            let has_moved = Some(session.peer.status(Some(Vec::new())).await?.revision) != revision;
            let conflict =
                if has_moved { Conflict::Refused(Refusal::Mirror) } else { Conflict::Diverged(kv.key) };
            return Err(conflict.into());
        }
        largest = std::cmp::max_by_key(largest, kv, KeyValue::weight);
    }
    let newest_shared = differences.newest_equal();
    drop(differences);
    // No mirror has this epoch, so the command is refused, unless its size fails first.
    Session { epoch: u64::MAX, ..*session }.try_send(Step::Load(vec![largest])).await?.ok();
    Ok((newest_shared < newest_put.mod_revision).then_some(newest_put))
}

/// Sends and compares the keys, in the epoch of a [`Step::Begin`]. The caller then sends [`Step::Follow`].
pub async fn load<P: Peer>(
    session: &Session<'_, P>,
    snapshot: &impl Snapshot<Error = P::Error>,
    planted: Planted,
) -> Result<(), P::Error> {
    let (peer, leases) = (session.peer, snapshot.leases());
    let mirror = || MirrorPages { peer, start: KeyRange::all().key };
    let keeps_deleted = planted.is(PlantedBug::MirrorReloadKeepsDeletedKey);
    session.set_leases(&peer.status(None).await?.leases, &leases).await?;
    let mut differences = Differences::new(snapshot.pages(false), mirror());
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while let Some(difference) = differences.find().await? {
        let kv = match difference {
            Difference::Missing(kv) | Difference::Changed(kv) => kv,
            Difference::Extra(_) if keeps_deleted => continue,
            Difference::Extra(kv) => KeyValue { key: Bytes::copy_from_slice(&kv.key), ..KeyValue::default() },
        };
        if batch.len() == MirrorCommand::ITEMS_MAX || (bytes > 0 && bytes + kv.weight() > BATCH_BYTES_MAX) {
            session.send(Step::Load(std::mem::take(&mut batch))).await?;
            bytes = 0;
        }
        bytes += kv.weight();
        batch.push(kv);
    }
    session.send(Step::Load(batch)).await?;
    // The leases of the replaced keys can be removed only now.
    session.set_leases(&peer.status(None).await?.leases, &leases).await?;
    match Differences::new(snapshot.pages(true), mirror()).find().await? {
        Some(Difference::Extra(_)) if keeps_deleted => Ok(()),
        Some(Difference::Missing(kv) | Difference::Changed(kv) | Difference::Extra(kv)) => {
            // The keys also differ after another load has begun.
            session.send(Step::Load(Vec::new())).await?;
            Err(Conflict::Differs(kv.key).into())
        }
        None => Ok(()),
    }
}
