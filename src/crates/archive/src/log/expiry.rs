//! Deletes the entries and the records that no remaining base needs.

use std::ops::RangeInclusive;

use distribkv_base::ids::ShardId;

use super::name::{BaseName, folder_of};
use super::objects::{LogObjects as _, StoredLog};
use crate::cluster_objects::ClusterObjects;
use crate::error::ArchiveError;
use crate::native_backups::NativeBackups;
use crate::time::Time;

/// A base and its entries expire behind more backups that are no bases, such as those of an earlier version.
const SKIPPED_MAX: usize = 2;

/// The backup at the start of a period may be no base, or may not have ended. Then its predecessor is needed.
pub async fn keep_earlier_bases(
    log: StoredLog<'_>,
    objects: &mut ClusterObjects,
    periods: &[RangeInclusive<Time>],
    now: Time,
) -> Result<(), ArchiveError> {
    let (bases, backups) = (log.bases().await?, NativeBackups::beside(log.store, objects).await?);
    for start in periods.iter().map(|it| *it.start()) {
        let base = backups.newest_base(&bases, Some(start), now).map(|(it, _)| it.time);
        if let Some(time) = base.filter(|it| objects.native.range(*it..=start).count() <= SKIPPED_MAX + 1) {
            objects.earlier_bases.insert(start, time);
        }
    }
    Ok(())
}

/// Runs after the expired backups are deleted, so that every base has its entries. `periods` are the times
/// that can still be restored. Nothing newer than `limit` is deleted, such as the entries for a base whose
/// upload has not ended. Returns the number of deleted objects.
pub async fn delete_expired(
    log: StoredLog<'_>,
    objects: &ClusterObjects,
    periods: &[RangeInclusive<Time>],
    limit: Time,
) -> Result<usize, ArchiveError> {
    let (store, bases) = (log.store, log.bases().await?);
    let is_kept = |time: &Time| periods.iter().any(|period| objects.is_native_needed(*time, period));
    let mut paths = Vec::new();
    for (time, records) in bases.records.range(..=limit) {
        if !objects.native.contains_key(time) || !is_kept(time) {
            let name =
                |(shard, index): (&ShardId, &u64)| BaseName { time: *time, shard: *shard, index: *index };
            paths.extend(records.iter().map(|it| log.base_path(name(it))));
        }
    }
    store.remove_abandoned(&folder_of(log.timeline)).await;
    store.delete(&paths).await?;
    let mut count = paths.len();
    for shard in (0..bases.shards).map(ShardId) {
        let of_period = |period: &RangeInclusive<Time>| {
            let times = objects.native.keys().filter(|time| objects.is_native_needed(**time, period));
            let first = times.filter_map(|time| bases.records.get(time)?.get(&shard)).min()?;
            Some((*first, *period.end()))
        };
        let needed: Vec<_> = periods.iter().filter_map(of_period).collect();
        let (folder, expired) = (log.folder_of(shard), log.list(shard, 0).await?.expired(&needed, limit));
        store.remove_abandoned(&folder).await;
        store.delete(&Vec::from_iter(expired.iter().map(|name| format!("{folder}/{name}")))).await?;
        count += expired.len();
    }
    Ok(count)
}
