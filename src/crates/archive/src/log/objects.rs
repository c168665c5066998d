//! The objects of the logs of one timeline. The simulator has its own store.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_base::level::Level;
use futures_util::future::try_join_all;

use super::entries::{BYTES_MAX, Entries};
use super::listing::ShardListing;
use super::name::{BaseName, LogName, folder_of};
use crate::error::{ArchiveError, Damage};
use crate::name::TimelineId;
use crate::store::Store;
use crate::time::Time;

/// The most concurrent requests for the shards of a timeline.
pub(crate) const REQUESTS_MAX: usize = 16;

#[allow(async_fn_in_trait, reason = "an archiver and a restore each have one thread")]
pub trait LogObjects {
    fn timeline(&self) -> TimelineId;

    /// The URL of a shard's folder, for messages.
    fn url_of(&self, shard: ShardId) -> String;

    /// At least the objects that end with this index or later.
    async fn list(&self, shard: ShardId, from: u64) -> Result<ShardListing, ArchiveError>;

    async fn get(&self, shard: ShardId, name: LogName) -> Result<Bytes, ArchiveError>;

    async fn put(&self, shard: ShardId, name: LogName, object: Bytes) -> Result<(), ArchiveError>;

    fn damaged(&self, shard: ShardId, name: LogName, damage: Damage) -> ArchiveError {
        ArchiveError::Object { object: format!("{}/{name}", self.url_of(shard)), damage }
    }

    /// Verifies the bytes of an object.
    fn decode(&self, shard: ShardId, name: LogName, object: &[u8]) -> Result<Entries, ArchiveError> {
        let damaged = |damage| self.damaged(shard, name, damage);
        let entries = Entries::decode(object).map_err(damaged)?;
        if (entries.timeline, entries.shard, entries.name) != (self.timeline(), shard, name) {
            return Err(damaged(Damage::Invalid("it was written with another name or timeline")));
        }
        if Level::new(entries.level).is_none() {
            return Err(damaged(Damage::Format(entries.level.into())));
        }
        Ok(entries)
    }

    async fn read(&self, shard: ShardId, name: LogName) -> Result<Entries, ArchiveError> {
        self.decode(shard, name, &self.get(shard, name).await?)
    }
}

/// The logs of a timeline in a store.
#[derive(Clone, Copy)]
pub struct StoredLog<'a> {
    pub store: &'a Store,
    pub timeline: TimelineId,
}

/// The records of the bases of a timeline.
#[derive(Debug, Default)]
pub struct Bases {
    /// By the start of their backups.
    pub(super) records: BTreeMap<Time, BTreeMap<ShardId, u64>>,
    /// The number of shards, as far as the folders and the records show it.
    pub shards: u32,
}

impl Bases {
    pub(crate) fn has_any(&self, time: Time) -> bool {
        self.records.contains_key(&time)
    }

    /// The index of each shard in the daily backup of this time. `None`: it is no base, or a record is lost.
    #[must_use]
    pub fn of(&self, time: Time) -> Option<Vec<u64>> {
        let records = self.records.get(&time).filter(|it| it.len() == self.shards as usize)?;
        Some(records.values().copied().collect())
    }
}

impl StoredLog<'_> {
    pub(super) fn folder_of(&self, shard: ShardId) -> String {
        format!("{}/{shard}", folder_of(self.timeline))
    }

    pub(super) fn base_path(&self, name: BaseName) -> String {
        format!("{}/{name}", folder_of(self.timeline))
    }

    pub async fn bases(&self) -> Result<Bases, ArchiveError> {
        let (folders, objects) = self.store.children(&folder_of(self.timeline)).await?;
        let mut records = BTreeMap::<_, BTreeMap<_, _>>::new();
        for BaseName { time, shard, index } in objects.iter().filter_map(|it| BaseName::parse(&it.name)) {
            records.entry(time).or_default().insert(shard, index);
        }
        let named = records.values().flat_map(|it| it.keys()).map(|shard| shard.0);
        let last =
            named.chain(folders.iter().filter_map(|it| it.parse().ok())).filter(|it| *it < 1 << 16).max();
        Ok(Bases { records, shards: last.map_or(0, |last| last + 1) })
    }

    /// Makes the daily backup of this time a base.
    pub(crate) async fn record_base(&self, time: Time, indexes: &[u64]) -> Result<(), ArchiveError> {
        let name = |(shard, index): (u32, &u64)| BaseName { time, shard: ShardId(shard), index: *index };
        let paths: Vec<_> = (0..).zip(indexes).map(|it| self.base_path(name(it))).collect();
        for some in paths.chunks(REQUESTS_MAX) {
            try_join_all(some.iter().map(|path| self.store.put(path, format!("{path}\n").into()))).await?;
        }
        Ok(())
    }
}

impl LogObjects for StoredLog<'_> {
    fn timeline(&self) -> TimelineId {
        self.timeline
    }

    fn url_of(&self, shard: ShardId) -> String {
        self.store.url_of(&self.folder_of(shard))
    }

    async fn list(&self, shard: ShardId, from: u64) -> Result<ShardListing, ArchiveError> {
        let mut objects = BTreeMap::new();
        let visit =
            |it: crate::store::Listed| objects.extend(LogName::parse(&it.name).map(|name| (name, it.bytes)));
        self.store.list_after(&self.folder_of(shard), &format!("entries-{from:019}"), visit).await?;
        Ok(ShardListing(objects))
    }

    async fn get(&self, shard: ShardId, name: LogName) -> Result<Bytes, ArchiveError> {
        self.store.get(&format!("{}/{name}", self.folder_of(shard)), BYTES_MAX).await
    }

    async fn put(&self, shard: ShardId, name: LogName, object: Bytes) -> Result<(), ArchiveError> {
        self.store.put(&format!("{}/{name}", self.folder_of(shard)), object).await
    }
}
