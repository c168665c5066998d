//! The order in which the reads of one queue take their steps.
//!
//! A read that turns out to be long needs one of a few places. If none is free, it is postponed and starts
//! again later, so that long reads do not block new ones.
//!
//! The oldest long read gets most steps. With equal shares, all reads of an overloaded node would finish
//! together, after their clients have given up. The remaining steps go round, so that one very long read
//! does not stop the others.
//!
//! The edge reserves the memory of an answer, but not that of the values that a read only compares or sorts.
//! A read that loads many of those is *wide*, and needs one of a few further places in the same way.

use std::collections::{BTreeMap, VecDeque};

use distribkv_env::Instant;
use distribkv_state::engine::table::BlockHandle;
use distribkv_state::mvcc::{Query, QueryRun};

use crate::service::caller::Caller;
use crate::storage::files::cache::Pinned;

/// The most started and unanswered reads. Each holds blocks and a part of its answer.
const STARTED_MAX: usize = 256;
/// The most of them that are long: they have used up a whole step, or wait for blocks again and again.
const LONG_MAX: usize = STARTED_MAX / 2;
/// The most of them that are wide. Each holds about 5 MiB.
const WIDE_MAX: usize = 4;
/// A wide read has loaded this many bytes of values beyond the limit of its answer.
const WIDE_BYTES: usize = 64 << 10;
/// One in this number of steps goes to the long read that has waited longest for one.
const FAIR_STEP_EVERY: u64 = 4;

pub(super) struct Read {
    pub(super) caller: Caller,
    pub(super) query: Query,
    /// Its arrival, or that of its first page.
    pub(super) began: Instant,
    /// Orders the reads that began in the same turn.
    pub(super) number: u64,
    pub(super) is_linearizable: bool,
}

pub(super) struct Started {
    pub(super) read: Read,
    pub(super) run: QueryRun,
    pub(super) pinned: Pinned,
    /// Whether it has one of the places of long reads.
    is_long: bool,
    is_wide: bool,
    value_bytes: usize,
    /// The number of its waits for blocks.
    pub(super) loads: usize,
}

impl Started {
    fn new(read: Read) -> Self {
        let (run, pinned) = Default::default();
        Self { read, run, pinned, is_long: false, is_wide: false, value_bytes: 0, loads: 0 }
    }

    pub(super) fn is_long(&self) -> bool {
        self.is_long
    }
}

/// Reads that wait for no entry.
#[derive(Default)]
pub(super) struct Queue {
    fresh: VecDeque<Read>,
    /// Reads that are not long, and have got their blocks.
    loaded: VecDeque<Started>,
    /// Long reads that can take a step.
    long: VecDeque<Started>,
    loading: BTreeMap<u64, Started>,
    /// Long reads that wait for a place, the oldest first.
    postponed: VecDeque<Read>,
    /// Wide reads that wait for a place.
    wide: VecDeque<Read>,
    long_steps: u64,
}

impl Queue {
    pub(super) fn push(&mut self, read: Read, is_long: bool) {
        if is_long {
            let at = self.postponed.partition_point(|other| other.began <= read.began);
            self.postponed.insert(at, read);
        } else {
            self.fresh.push_back(read);
        }
    }

    /// The number of reads that are not started.
    pub(super) fn unstarted(&self) -> usize {
        self.fresh.len() + self.wide.len() + self.postponed.len()
    }

    pub(super) fn has_work(&self) -> bool {
        !self.loaded.is_empty()
            || !self.long.is_empty()
            || self.can_start()
            || self.can_resume()
            || self.can_start_wide()
    }

    pub(super) fn next_fresh(&mut self) -> Option<Started> {
        if self.can_start_wide() {
            return self.wide.pop_front().map(|read| Started { is_wide: true, ..Started::new(read) });
        }
        if self.can_start() { self.fresh.pop_front().map(Started::new) } else { None }
    }

    pub(super) fn next_loaded(&mut self) -> Option<Started> {
        self.loaded.pop_front()
    }

    pub(super) fn next_long(&mut self) -> Option<Started> {
        while self.can_resume()
            && let Some(read) = self.postponed.pop_front()
        {
            self.long.push_back(Started { is_long: true, ..Started::new(read) });
        }
        let oldest =
            (0..self.long.len()).min_by_key(|at| (self.long[*at].read.began, self.long[*at].read.number))?;
        self.long_steps += 1;
        self.long.remove(if self.long_steps.is_multiple_of(FAIR_STEP_EVERY) { 0 } else { oldest })
    }

    /// Gives a read one of the places of long reads. `None`: it is postponed.
    pub(super) fn place_long(&mut self, started: Started) -> Option<Started> {
        // A wide read would lose one place whenever it waits for the other.
        if started.is_long || started.is_wide || self.long_count() + self.postponed.len() < LONG_MAX {
            return Some(Started { is_long: true, ..started });
        }
        self.push(started.read, true);
        None
    }

    /// Counts the values that a read is about to load. `None`: it is wide, and starts again later.
    pub(super) fn place_load(&mut self, mut started: Started, handles: &[BlockHandle]) -> Option<Started> {
        let (Query::Range { bytes_max, .. } | Query::Txn { bytes_max, .. }) = started.read.query else {
            return Some(started);
        };
        let values = handles.iter().filter(|it| it.value_id().is_some() || it.length as usize > WIDE_BYTES);
        started.value_bytes += values.map(|handle| handle.length as usize).sum::<usize>();
        if started.is_wide || started.value_bytes <= bytes_max.saturating_add(WIDE_BYTES) {
            return Some(started);
        }
        if self.wide_count() + self.wide.len() < WIDE_MAX {
            return Some(Started { is_wide: true, ..started });
        }
        self.wide.push_back(started.read);
        None
    }

    /// Adds a read that can take its next step.
    pub(super) fn resume(&mut self, started: Started) {
        if started.is_long { self.long.push_back(started) } else { self.loaded.push_back(started) }
    }

    /// Lets a read wait for the load with this number.
    pub(super) fn begin_load(&mut self, number: u64, started: Started) {
        self.loading.insert(number, Started { pinned: Pinned::default(), ..started });
    }

    pub(super) fn is_loading(&self, number: u64) -> bool {
        self.loading.contains_key(&number)
    }

    pub(super) fn end_load(&mut self, number: u64) -> Option<Started> {
        self.loading.remove(&number)
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&Read) -> bool) {
        self.fresh.retain(&is_kept);
        self.wide.retain(&is_kept);
        self.postponed.retain(&is_kept);
        self.loaded.retain(|started| is_kept(&started.read));
        self.long.retain(|started| is_kept(&started.read));
        self.loading.retain(|_, started| is_kept(&started.read));
    }

    pub(super) fn into_reads(self) -> impl Iterator<Item = Read> {
        let started = self.loaded.into_iter().chain(self.long).chain(self.loading.into_values());
        self.fresh
            .into_iter()
            .chain(self.postponed)
            .chain(self.wide)
            .chain(started.map(|started| started.read))
    }

    fn has_room(&self) -> bool {
        self.loaded.len() + self.long.len() + self.loading.len() < STARTED_MAX
    }

    fn can_start(&self) -> bool {
        !self.fresh.is_empty() && self.has_room()
    }

    fn wide_count(&self) -> usize {
        self.loaded.iter().chain(&self.long).chain(self.loading.values()).filter(|it| it.is_wide).count()
    }

    fn can_start_wide(&self) -> bool {
        !self.wide.is_empty() && self.has_room() && self.wide_count() < WIDE_MAX
    }

    fn long_count(&self) -> usize {
        self.long.len() + self.loading.values().filter(|started| started.is_long).count()
    }

    fn can_resume(&self) -> bool {
        !self.postponed.is_empty() && self.has_room() && self.long_count() < LONG_MAX
    }
}
