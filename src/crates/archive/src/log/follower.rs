//! Copies the log of one shard to its objects. It has no clock and no task, so the simulator runs it.
//!
//! ```text
//!   observe(mark) ─► receive: the entries up to the newest mark ─► upload: one object with its marks
//!                       └─ released ─► skip: a gap record up to the newest mark
//! ```
//!
//! Marks may arrive at any time. The other calls must not overlap.
//!
//! Old copies of all disks repeat indexes and terms. So each read begins with the last known entry, and a
//! position must not go back.

use std::cell::RefCell;
use std::collections::VecDeque;

use bytes::Bytes;
use distribkv_base::ids::{Index, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_shard::route::log::{LogPosition, LogRange, header_of, put_entry};
use xxhash_rust::xxh3::xxh3_64;

use super::entries::{Entries, LogMark};
use super::name::LogName;
use super::objects::LogObjects;
use crate::error::ArchiveError;
use crate::fault::Fault;
use crate::time::Time;

/// While uploads fail for longer than this many marks, every second one is dropped.
const MARKS_MAX: usize = 1024;

/// The cluster.
#[allow(async_fn_in_trait, reason = "an archiver has one thread")]
pub trait LogSource {
    /// A chunk of entries. `None`: the first one is released.
    async fn read(&self, shard: ShardId, range: LogRange) -> Result<Option<Bytes>, Fault>;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received {
    /// The entries up to the newest mark, or a full batch.
    Entries,
    /// The next entry is no longer in the cluster.
    Released,
    /// The cluster does not have the history of the archive.
    OtherHistory(String),
}

pub struct ShardFollower {
    pub shard: ShardId,
    batch_bytes_max: usize,
    planted: Planted,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    /// The archive has the entries after `begin` up to `stored`. 0: it has no object.
    begin: u64,
    stored: u64,
    /// The entries after `stored` up to `last`, and then the start of the next one.
    batch: Vec<u8>,
    whole_bytes: usize,
    last: u64,
    /// The hash of the encoding of entry `last`.
    last_hash: Option<u64>,
    /// The lowest index that the next position may have, and the last stored one until it is compared.
    floor: u64,
    stored_position: Option<LogPosition>,
    /// Those that no object has. Of those with one index, only the first and the last.
    marks: VecDeque<LogMark>,
    level: u8,
    /// The stored entries have all writes that were acknowledged before this time.
    covered: Time,
    /// The object whose upload has not succeeded. A retry keeps its name.
    pending: Option<(LogName, Bytes)>,
}

impl ShardFollower {
    #[must_use]
    pub fn new(shard: ShardId, batch_bytes_max: usize, planted: Planted) -> Self {
        Self { shard, batch_bytes_max, planted, state: RefCell::default() }
    }

    /// A base must have this index, so that the stored entries continue it. `None`: no mark has arrived.
    #[must_use]
    pub fn begin(&self) -> Option<u64> {
        let state = self.state.borrow();
        if state.stored > 0 { Some(state.begin) } else { state.marks.front().map(LogMark::index) }
    }

    /// The last stored entry, and the time before which the entries up to it have all acknowledged writes.
    #[must_use]
    pub fn stored(&self) -> (u64, Time) {
        let state = self.state.borrow();
        (state.stored, state.covered)
    }

    /// The cluster may release the entries up to this one.
    #[must_use]
    pub fn releasable(&self) -> u64 {
        if self.planted.is(PlantedBug::ReportedBeforeUpload) {
            return self.state.borrow().last;
        }
        self.state.borrow().stored
    }

    /// Whether [`Self::receive`] has work.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        let state = self.state.borrow();
        state.marks.back().is_some_and(|it| it.index() > state.last)
    }

    #[must_use]
    pub fn is_full(&self) -> bool {
        self.state.borrow().whole_bytes >= self.batch_bytes_max
    }

    /// Whether [`Self::upload`] has work.
    #[must_use]
    pub fn has_entries(&self) -> bool {
        let state = self.state.borrow();
        state.last > state.stored
    }

    /// Finds the end of the stored entries, before the first mark is asked for. `base` is the shard's index
    /// in the newest base, or 0. Returns the size of the entries after it, and why the last object cannot be
    /// read.
    pub async fn start(
        &self,
        objects: &impl LogObjects,
        base: u64,
    ) -> Result<(u64, Option<ArchiveError>), ArchiveError> {
        let mut listing = objects.list(self.shard, base).await?;
        if base > 0 && listing.tail().is_none_or(|it| it.last < base) {
            listing = objects.list(self.shard, 0).await?;
        }
        let (Some(tail), Some(begin)) = (listing.tail(), listing.unbroken_from()) else {
            return Ok((0, None));
        };
        let last = tail.last;
        let (mut state, mut unread) =
            (State { begin, stored: last, last, floor: last, ..State::default() }, None);
        if !tail.is_gap {
            match objects.read(self.shard, tail).await {
                Ok(entries) => state.continue_after(&entries),
                // The last object of an idle shard never expires, so it may have a key that was replaced.
                Err(error @ ArchiveError::MissingKey(_)) => unread = Some(error),
                Err(error @ ArchiveError::Object { .. }) => (state.begin, unread) = (last, Some(error)),
                Err(error) => return Err(error),
            }
        }
        self.state.replace(state);
        Ok((listing.bytes_of(&listing.chain(base)), unread))
    }

    /// Checks that no object after a base was removed. Returns whether the base is still continued.
    pub async fn check(&self, objects: &impl LogObjects, base: u64) -> Result<bool, ArchiveError> {
        let (stored, _) = self.stored();
        let chain = objects.list(self.shard, base).await?.chain(base);
        let is_continued = chain.last().map_or(base, |it| it.last) >= stored;
        if !is_continued {
            let mut state = self.state.borrow_mut();
            state.begin = state.begin.max(stored);
        }
        Ok(is_continued)
    }

    /// Takes the answer to a request that began after the previous answer.
    ///
    /// # Errors
    /// The evidence that the cluster does not have the history of the archive.
    pub fn observe(&self, mark: LogMark, level: u8) -> Result<(), String> {
        let (mut state, shard, index) = (self.state.borrow_mut(), self.shard, mark.index());
        if index < state.floor {
            return Err(format!(
                "shard {shard} of the native keys ends at entry {index}, before {}",
                state.floor
            ));
        }
        if state.stored_position.take().is_some_and(|it| it.index.0 == index && it != mark.position) {
            return Err(format!("shard {shard} of the native keys has another state at entry {index}"));
        }
        (state.floor, state.level) = (index, level.max(state.level));
        if state.marks.iter().nth_back(1).is_some_and(|it| it.index() == index) {
            state.marks.pop_back();
        }
        if state.marks.len() >= MARKS_MAX {
            state.marks = state.marks.iter().copied().step_by(2).collect();
        }
        state.marks.push_back(mark);
        state.note_stored();
        Ok(())
    }

    /// Reads the entries up to the newest mark, or until the batch is full.
    pub async fn receive(&self, source: &impl LogSource) -> Result<Received, Fault> {
        let (last, last_hash, target) = {
            let state = self.state.borrow();
            (state.last, state.last_hash, state.marks.back().map_or(0, LogMark::index))
        };
        if target <= last || self.is_full() {
            return Ok(Received::Entries);
        }
        if last == 0 {
            return Ok(Received::Released);
        }
        // A hold does not keep the last stored entry, so the comparison may be impossible.
        if let Some(known) = last_hash
            && let Some(chunks) = self.read_entry(source, last, target).await?
        {
            let (_, length) = header_of(&chunks).expect("the first entry is complete");
            if xxh3_64(&chunks[..length]) != known {
                let shard = self.shard;
                return Ok(Received::OtherHistory(format!(
                    "shard {shard} of the native keys has another entry {last}"
                )));
            }
            let mut state = self.state.borrow_mut();
            let whole_bytes = state.whole_bytes;
            state.batch.truncate(whole_bytes);
            state.append(&chunks[length..]);
        }
        while self.state.borrow().last < target && !self.is_full() {
            let range = self.state.borrow().next_range(target);
            let Some(chunk) = self.read(source, range).await? else { return Ok(Received::Released) };
            self.state.borrow_mut().append(&chunk);
        }
        Ok(Received::Entries)
    }

    /// Reads chunks until the first entry is complete.
    async fn read_entry(
        &self,
        source: &impl LogSource,
        first: u64,
        last: u64,
    ) -> Result<Option<Vec<u8>>, Fault> {
        let mut chunks = Vec::new();
        while header_of(&chunks).is_none() {
            let range = LogRange { first: Index(first), last: Index(last), offset: chunks.len() as u32 };
            let Some(chunk) = self.read(source, range).await? else { return Ok(None) };
            chunks.extend_from_slice(&chunk);
        }
        Ok(Some(chunks))
    }

    async fn read(&self, source: &impl LogSource, range: LogRange) -> Result<Option<Bytes>, Fault> {
        let chunk = source.read(self.shard, range).await?;
        if chunk.as_ref().is_some_and(Bytes::is_empty)
            || u64::from(range.offset) > super::entries::BYTES_MAX / 2
        {
            return Err(Fault::BadAnswer(format!(
                "entry {} of shard {} does not end",
                range.first, self.shard
            )));
        }
        Ok(chunk)
    }

    /// Stores the received entries. Returns the size of their objects.
    pub async fn upload(&self, objects: &impl LogObjects) -> Result<u64, ArchiveError> {
        let mut bytes = 0;
        while self.has_entries() {
            let (name, object) = self.state.borrow_mut().object(objects, self.shard);
            bytes += object.len() as u64;
            objects.put(self.shard, name, object).await?;
            let mut state = self.state.borrow_mut();
            (state.stored, state.pending) = (name.last, None);
            state.note_stored();
        }
        Ok(bytes)
    }

    /// Continues after released entries, once the received ones are stored. Returns the gap, unless another
    /// writer has the entries or the shard was never followed.
    pub async fn skip(&self, objects: &impl LogObjects) -> Result<Option<LogName>, ArchiveError> {
        assert!(!self.has_entries(), "shard {} skips entries before its upload", self.shard);
        let (stored, _) = self.stored();
        let of_others = objects.list(self.shard, stored).await?.chain(stored).pop().filter(|_| stored > 0);
        if let Some(tail) = of_others {
            self.state.borrow_mut().move_to(tail.last);
            return Ok(None);
        }
        // A base that was begun meanwhile has the first mark, but perhaps no later one.
        let marks = self.state.borrow().marks.clone();
        let mark =
            if stored == 0 { marks.front() } else { marks.back() }.expect("a mark has asked for entries");
        let gap = LogName { first: stored + 1, last: mark.index(), time: mark.time, is_gap: true };
        if self.planted.is(PlantedBug::GapCrossed) && stored > 0 {
            self.state.borrow_mut().move_to(gap.last);
            return Ok(None);
        }
        objects.put(self.shard, gap, format!("{gap}\n").into()).await?;
        let mut state = self.state.borrow_mut();
        state.begin = gap.last;
        state.move_to(gap.last);
        Ok((stored > 0).then_some(gap))
    }
}

impl State {
    fn continue_after(&mut self, entries: &Entries) {
        let mut encoded = Vec::new();
        put_entry(&entries.iter().last().expect("an object has an entry"), &mut encoded);
        self.last_hash = Some(xxh3_64(&encoded));
        self.stored_position = entries.marks.last().map(|it| it.position);
        self.covered = entries.marks.last().map(|it| it.asked).unwrap_or_default();
    }

    fn next_range(&self, target: u64) -> LogRange {
        let offset = (self.batch.len() - self.whole_bytes) as u32;
        LogRange { first: Index(self.last + 1), last: Index(target), offset }
    }

    fn append(&mut self, chunk: &[u8]) {
        self.batch.extend_from_slice(chunk);
        let mut last_start = None;
        while let Some((_, length)) = header_of(&self.batch[self.whole_bytes..]) {
            last_start = Some(self.whole_bytes);
            self.whole_bytes += length;
            self.last += 1;
        }
        if let Some(start) = last_start {
            self.last_hash = Some(xxh3_64(&self.batch[start..self.whole_bytes]));
        }
    }

    /// The object that is due. A new one takes the received entries.
    fn object(&mut self, objects: &impl LogObjects, shard: ShardId) -> (LogName, Bytes) {
        if let Some(pending) = &self.pending {
            return pending.clone();
        }
        let time =
            self.marks.iter().find(|it| it.index() >= self.last).or(self.marks.back()).map(|it| it.time);
        let name = LogName {
            first: self.stored + 1,
            last: self.last,
            time: time.unwrap_or_default(),
            is_gap: false,
        };
        let marks = self.marks.iter().copied().filter(|it| (self.stored..=self.last).contains(&it.index()));
        let (marks, rest) = (marks.collect(), self.batch.split_off(std::mem::take(&mut self.whole_bytes)));
        let encoded = std::mem::replace(&mut self.batch, rest).into();
        let entries =
            Entries { timeline: objects.timeline(), shard, level: self.level, name, marks, encoded };
        self.pending.insert((name, entries.encode().into())).clone()
    }

    fn move_to(&mut self, index: u64) {
        (self.stored, self.last, self.last_hash) = (index, index, None);
        self.batch.clear();
        self.note_stored();
    }

    /// Drops the marks of stored entries. The next object gets the last one, to show how long it held.
    fn note_stored(&mut self) {
        while self.marks.get(1).is_some_and(|it| it.index() <= self.stored) {
            self.marks.pop_front();
        }
        if let Some(reached) = self.marks.front().filter(|it| it.index() <= self.stored) {
            self.covered = reached.asked;
        }
    }
}
