//! An object store in memory. Its calls take time, stall and fail, and a failed upload may have been stored.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use distribkv_archive::ArchiveError;
use distribkv_archive::log::listing::ShardListing;
use distribkv_archive::log::name::LogName;
use distribkv_archive::log::objects::LogObjects;
use distribkv_archive::name::TimelineId;
use distribkv_base::ids::ShardId;

use crate::executor::{Process, WorldHandle};
use crate::random::Random;

pub(super) struct Objects {
    world: WorldHandle,
    process: Process,
    random: RefCell<Random>,
    stored: RefCell<BTreeMap<(ShardId, LogName), Bytes>>,
    is_healed: Cell<bool>,
    /// Whether each mark is read with another digest.
    pub(super) changes_digests: Cell<bool>,
}

impl Objects {
    pub(super) fn new(world: &WorldHandle, process: Process, random: Random) -> Self {
        let (stored, is_healed, changes_digests) = Default::default();
        Self { world: world.clone(), process, random: random.into(), stored, is_healed, changes_digests }
    }

    /// From now on, each call succeeds at once.
    pub(super) fn heal(&self) {
        self.is_healed.set(true);
    }

    pub(super) fn listing(&self, shard: ShardId) -> ShardListing {
        let stored = self.stored.borrow();
        let own = stored.iter().filter(|((of, _), _)| *of == shard);
        ShardListing(own.map(|((_, name), object)| (*name, object.len() as u64)).collect())
    }

    /// The way of a request or of its answer.
    async fn travel(&self) -> Result<(), ArchiveError> {
        if self.is_healed.get() {
            return Ok(());
        }
        let [kind, delay_ms] = [40, 20].map(|bound| self.random.borrow_mut().below(bound));
        let delay = Duration::from_millis(delay_ms * if kind == 0 { 100 } else { 1 });
        self.world.sleep(self.process, delay).await;
        if kind < 3 { Err(ArchiveError::Store("the connection is cut".into())) } else { Ok(()) }
    }
}

impl LogObjects for Objects {
    fn timeline(&self) -> TimelineId {
        TimelineId(1)
    }

    fn url_of(&self, shard: ShardId) -> String {
        format!("shard {shard}")
    }

    async fn list(&self, shard: ShardId, from: u64) -> Result<ShardListing, ArchiveError> {
        let mut listing = self.listing(shard);
        listing.0.retain(|name, _| name.last >= from);
        self.travel().await.map(|()| listing)
    }

    async fn get(&self, shard: ShardId, name: LogName) -> Result<Bytes, ArchiveError> {
        self.travel().await?;
        let object = self.stored.borrow()[&(shard, name)].clone();
        if !self.changes_digests.get() {
            return Ok(object);
        }
        let mut entries = self.decode(shard, name, &object)?;
        entries.marks.iter_mut().for_each(|mark| mark.position.digest ^= 1);
        Ok(entries.encode().into())
    }

    async fn put(&self, shard: ShardId, name: LogName, object: Bytes) -> Result<(), ArchiveError> {
        self.travel().await?;
        self.stored.borrow_mut().insert((shard, name), object);
        self.travel().await
    }
}
