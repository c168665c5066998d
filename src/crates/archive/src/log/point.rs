//! Finds the state of each shard that a restore replays a base to.
//!
//! A time selects each shard's last mark up to it, so the result has no write that began later.

use distribkv_base::ids::ShardId;
use futures_util::future::try_join_all;

use super::entries::LogMark;
use super::listing::{Break, ShardListing};
use super::name::LogName;
use super::objects::{LogObjects, REQUESTS_MAX};
use crate::error::ArchiveError;
use crate::marker::Markers;
use crate::native_age::log_id;
use crate::pin;
use crate::time::Time;

/// The point of all shards, in their order.
#[derive(Clone, Debug)]
pub struct LogPoint(pub Vec<ShardPoint>);

#[derive(Clone, Debug)]
pub struct ShardPoint {
    pub shard: ShardId,
    /// Its index in the base.
    pub base: u64,
    /// `None`: it keeps the state of the base.
    pub mark: Option<LogMark>,
    /// The objects that lead to the mark.
    pub objects: Vec<LogName>,
    /// It has every write that was acknowledged before this time.
    pub covered: Time,
    /// Whether a gap follows its last entries, which are from before the wanted time.
    pub ends_in_gap: bool,
}

/// The search for a point on one base.
pub struct Search<'a, O> {
    pub objects: &'a O,
    /// They must be read before the search.
    pub markers: &'a Markers,
    /// The start of the base, and its index of each shard.
    pub time: Time,
    pub indexes: &'a [u64],
}

/// How far the entries after a base reach, by their names.
#[derive(Clone, Debug)]
pub struct Reach {
    pub shard: ShardId,
    pub base: u64,
    pub objects: Vec<LogName>,
    pub bytes: u64,
    /// It has about the writes up to this time.
    pub time: Time,
    /// Why it ends early.
    pub end: Option<Break>,
}

impl LogPoint {
    /// The earliest and the latest time up to which a shard is complete.
    #[must_use]
    pub fn covered(&self) -> [Time; 2] {
        let times = || self.0.iter().map(|it| it.covered);
        [times().min(), times().max()].map(Option::unwrap_or_default)
    }

    /// The number of entries that each shard replays.
    #[must_use]
    pub fn offsets(&self) -> Vec<u64> {
        self.0.iter().map(|it| it.mark.map_or(0, |mark| mark.index() - it.base)).collect()
    }
}

impl<O: LogObjects> Search<'_, O> {
    /// The point at a time.
    ///
    /// # Errors
    /// An object that it may need is lost or damaged.
    pub async fn at(&self, time: Time) -> Result<LogPoint, ArchiveError> {
        self.each(async |shard, base| self.shard_at(shard, base, time).await).await.map(LogPoint)
    }

    /// The point with these [offsets](LogPoint::offsets).
    pub async fn pinned(&self, offsets: &[u64]) -> Result<LogPoint, ArchiveError> {
        if offsets.len() != self.indexes.len() {
            return Err(pin::missing("the native keys"));
        }
        let index_of = |shard: ShardId, base: u64| base.saturating_add(offsets[shard.0 as usize]);
        self.each(async |shard, base| self.pinned_shard(shard, base, index_of(shard, base)).await)
            .await
            .map(LogPoint)
    }

    /// The reach of each shard, at most up to the next base, which has this start and these indexes.
    pub async fn reaches(&self, next: Option<(Time, &[u64])>) -> Result<Vec<Reach>, ArchiveError> {
        let reach = async |shard: ShardId, base| {
            let (listing, mut objects, mut end) = self.chain(shard, base).await?;
            let last = objects.last().map_or((base, self.time), |it| (it.last, it.time));
            let mut time = last.1.max(self.covered(shard, last.0, &[]));
            if let Some((start, index)) = next.map(|(start, indexes)| (start, indexes[shard.0 as usize]))
                && last.0 >= index
            {
                objects.retain(|it| it.first <= index && base < index);
                (time, end) = (start, None);
            }
            Ok(Reach { shard, base, bytes: listing.bytes_of(&objects), objects, time, end })
        };
        self.each(reach).await
    }

    async fn each<T>(
        &self,
        find: impl AsyncFn(ShardId, u64) -> Result<T, ArchiveError>,
    ) -> Result<Vec<T>, ArchiveError> {
        let (shards, mut found) = (Vec::from_iter((0..).map(ShardId).zip(self.indexes)), Vec::new());
        for some in shards.chunks(REQUESTS_MAX) {
            found.extend(try_join_all(some.iter().map(|(shard, base)| find(*shard, **base))).await?);
        }
        Ok(found)
    }

    /// The objects that continue the base, and why they end early.
    async fn chain(
        &self,
        shard: ShardId,
        base: u64,
    ) -> Result<(ShardListing, Vec<LogName>, Option<Break>), ArchiveError> {
        let claims = self.markers.of(log_id(self.objects.timeline(), shard));
        let (claimed, mut previous) = (claims.map(|it| it.mark.revision).max().unwrap_or(0), None);
        loop {
            let listing = self.objects.list(shard, base).await?;
            let chain = listing.chain(base);
            let end = listing.break_after(chain.last().map_or(base, |it| it.last), claimed);
            // A listing is not atomic, so beside a writer it may lack an object.
            if !matches!(end, Some(Break::Lost(_))) || end == previous {
                return Ok((listing, chain, end));
            }
            previous = end;
        }
    }

    /// The time before which the entries up to an index have all acknowledged writes.
    fn covered(&self, shard: ShardId, index: u64, marks: &[LogMark]) -> Time {
        let claims = self.markers.of(log_id(self.objects.timeline(), shard)).map(|it| it.mark);
        let of_markers = claims.filter(|it| it.revision <= index).map(|it| it.time);
        let of_marks = marks.iter().filter(|it| it.index() <= index).map(|it| it.asked);
        of_markers.chain(of_marks).fold(self.time, Time::max)
    }

    async fn shard_at(&self, shard: ShardId, base: u64, time: Time) -> Result<ShardPoint, ArchiveError> {
        let (listing, mut chain, end) = self.chain(shard, base).await?;
        let later = chain.iter().position(|it| it.time > time);
        let reached = chain.last().map_or(self.time, |it| it.time);
        let end = end.filter(|_| later.is_none() && reached < time);
        if let Some(Break::Lost(lost)) = end {
            let advice = if chain.is_empty() { String::new() } else { format!("--to-time {reached}, or ") };
            return Err(ArchiveError::no_point(format!(
                "{} has lost the objects with the entries {} to {}. Pass {advice}--native-backup with a \
                 name from `kvctl archive list --native`",
                self.objects.url_of(shard),
                lost.start(),
                lost.end()
            )));
        }
        chain.truncate(later.map_or(chain.len(), |at| at + 1));
        // Each of two writers has its own marks, and an object from after an outage has none.
        let last = chain.last().map_or(base, |it| it.last);
        let mut names = Vec::from_iter(listing.entries().filter(|it| it.last > base && it.first <= last));
        names.sort_by_key(|it| it.last);
        let (mut marks, mut mark) = (Vec::new(), None::<LogMark>);
        while let Some(name) = names.pop_if(|name| mark.is_none_or(|it| it.index() < name.last)) {
            let own = self.objects.read(shard, *name).await?.marks;
            let earlier = own.iter().take_while(|it| it.time <= time && it.index() <= last).copied();
            mark = earlier.chain(mark).max_by_key(LogMark::index);
            marks.extend(own);
        }
        Ok(ShardPoint { ends_in_gap: end.is_some(), ..self.point(shard, base, mark, chain, &marks) })
    }

    async fn pinned_shard(&self, shard: ShardId, base: u64, index: u64) -> Result<ShardPoint, ArchiveError> {
        if index == base {
            return Ok(self.point(shard, base, None, Vec::new(), &[]));
        }
        let (listing, chain, _) = self.chain(shard, base).await?;
        let is_reached = chain.last().is_some_and(|it| it.last >= index);
        // The chain may have the object of another writer by now, with other marks.
        for name in listing.entries().filter(|it| is_reached && (it.first - 1..=it.last).contains(&index)) {
            let marks = self.objects.read(shard, *name).await?.marks;
            if let Some(mark) = marks.iter().find(|it| it.index() == index) {
                return Ok(self.point(shard, base, Some(*mark), chain, &marks));
            }
        }
        Err(pin::missing(&format!("shard {shard} of the native keys")))
    }

    fn point(
        &self,
        shard: ShardId,
        base: u64,
        mark: Option<LogMark>,
        mut objects: Vec<LogName>,
        marks: &[LogMark],
    ) -> ShardPoint {
        let mark = mark.filter(|it| it.index() > base);
        let index = mark.map_or(base, |it| it.index());
        objects.retain(|it| it.first <= index && index > base);
        ShardPoint {
            shard,
            base,
            mark,
            objects,
            covered: self.covered(shard, index, marks),
            ends_in_gap: false,
        }
    }
}
