//! The queue of appends that wait to be written, and the way they are divided into batches.
//!
//! Invariants:
//! - Order is kept: an append is never in a later batch than one that was queued after it.
//! - The hard state and entries of an append are in one batch if they fit. A longer append starts a batch
//!   of its own with the hard state first, and completes with its last entry.
//! - Only a batch with a single entry may exceed `batch_bytes_max`.
//! - Queued and in-flight bytes never exceed `queue_bytes_max`, except for a single larger append.
//!
//! Pure. Entries are queued unencoded and encoded once, into a buffer of exactly the batch's size, because
//! a write takes a whole buffer.

use std::collections::VecDeque;

use bytes::Bytes;
use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_env::Instant;
use distribkv_raft::{Entry, HardState, Standing};

use crate::format::batch::{BATCH_HEADER_BYTES, BatchBuilder};
use crate::format::record::{
    HARD_STATE_BYTES, LAST_BYTES, RELEASED_BYTES, RESTART_BYTES, Record, STANDING_RECORD_BYTES, entry_bytes,
};
use crate::read::index::Notes;

/// Fixed cost of an append in addition to its bytes, so that the number of empty appends is limited too.
pub const APPEND_COST_BYTES: usize = 64;

/// Maximum size of an append's records other than entries and the membership.
pub const FIXED_BYTES_MAX: usize =
    HARD_STATE_BYTES + RELEASED_BYTES + STANDING_RECORD_BYTES + RESTART_BYTES + LAST_BYTES;

/// The source of an append, which is notified when it is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Shard {
        /// The number in the completion.
        number: u64,
    },
    /// The lane itself, which writes states again before it releases their segment.
    Lane,
}

/// A queued append.
#[derive(Clone, Debug)]
pub struct Pending {
    pub shard: ShardId,
    /// The source.
    pub origin: Origin,
    /// The hard state, until it is written.
    pub hard_state: Option<HardState>,
    /// The encoded membership, until it is written.
    pub membership: Option<Bytes>,
    /// The released mark, until it is written.
    pub released: Option<(Index, Term)>,
    /// The standing, until it is written.
    pub standing: Option<Standing>,
    /// The restart of the log, until it is written.
    pub restart: Option<(Index, Term)>,
    /// The term of the entry before the next one, if it is known.
    pub previous_term: Option<Term>,
    /// The entries. Those before `next` are already written.
    pub entries: Vec<Entry>,
    /// Position of the first entry that is not written yet.
    pub next: usize,
    /// When the append was queued.
    pub since: Instant,
}

impl Pending {
    /// An empty append.
    #[must_use]
    pub fn of(shard: ShardId, origin: Origin, since: Instant) -> Self {
        let (entries, next) = (Vec::new(), 0);
        Self {
            shard,
            origin,
            hard_state: None,
            membership: None,
            released: None,
            standing: None,
            restart: None,
            previous_term: None,
            entries,
            next,
            since,
        }
    }

    /// Size of the records that are not written yet.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let entries: usize =
            self.entries[self.next..].iter().map(|entry| entry_bytes(entry.data.len())).sum();
        self.fixed_bytes() + entries
    }

    fn fixed_bytes(&self) -> usize {
        let hard_state = if self.hard_state.is_some() { HARD_STATE_BYTES } else { 0 };
        let released = if self.released.is_some() { RELEASED_BYTES } else { 0 };
        let standing = if self.standing.is_some() { STANDING_RECORD_BYTES } else { 0 };
        let restart = if self.restart.is_some() { RESTART_BYTES } else { 0 };
        let link = if self.link().is_some() { LAST_BYTES } else { 0 };
        let membership = self.membership.as_ref().map_or(0, |data| entry_bytes(data.len()));
        hard_state + membership + released + standing + restart + link
    }

    /// The record that names the predecessor of the next entry, if their terms differ. Without it, the entry
    /// could not be joined to any log after the loss of the previous batch.
    fn link(&self) -> Option<Record<'static>> {
        let next = self.entries.get(self.next)?;
        let term = self.previous_term.filter(|term| *term != next.term)?;
        Some(Record::Last { shard: self.shard, index: Index(next.index.0 - 1), term })
    }

    /// How many entries fit into `capacity` bytes together with the other records, and the total size. The
    /// first entry is always included.
    fn fitting(&self, capacity: usize) -> (usize, usize) {
        let mut bytes = self.fixed_bytes();
        let mut count = 0;
        for entry in &self.entries[self.next..] {
            let with = bytes + entry_bytes(entry.data.len());
            if with > capacity && count > 0 {
                break;
            }
            bytes = with;
            count += 1;
        }
        (count, bytes)
    }

    fn encode(&mut self, entries: usize, builder: &mut BatchBuilder<'_>, notes: &mut Notes) {
        let shard = self.shard;
        let mut put = |record: Record<'_>| {
            notes.add(&record);
            builder.put(&record);
        };
        // The hard state goes first. If a crash loses the rest of a split append, the log still has no entry
        // of a newer term than its hard state.
        if let Some(state) = self.hard_state.take() {
            put(Record::HardState { shard, state });
        }
        if let Some(data) = &self.membership.take() {
            put(Record::Membership { shard, data });
        }
        if let Some((index, term)) = self.released.take() {
            put(Record::Released { shard, index, term });
        }
        if let Some(standing) = self.standing.take() {
            put(Record::Standing { shard, standing });
        }
        // A restart removes all entries, so it must precede those of this append.
        if let Some((index, term)) = self.restart.take() {
            put(Record::Restart { shard, index, term });
        }
        if let Some(link) = self.link() {
            put(link);
        }
        for entry in &self.entries[self.next..self.next + entries] {
            put(Record::Entry { shard, index: entry.index, term: entry.term, data: &entry.data });
            self.previous_term = Some(entry.term);
        }
        self.next += entries;
    }
}

/// The part of the queue that forms the next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Number of appends that the batch completes.
    pub whole: usize,
    /// Number of entries taken from the append after those. Only an append that is too large for one batch
    /// is split.
    pub part: usize,
    /// Size of the records.
    pub bytes: usize,
}

impl Plan {
    /// No appends.
    pub const EMPTY: Self = Self { whole: 0, part: 0, bytes: 0 };
}

/// An append that was removed from the queue completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Taken {
    pub shard: ShardId,
    /// The source.
    pub origin: Origin,
}

struct Queued {
    pending: Pending,
    bytes: usize,
    cost: usize,
}

/// A queue of appends, with limits in bytes.
#[derive(Default)]
pub struct Queue {
    waiting: VecDeque<Queued>,
    bytes: usize,
    cost: usize,
}

impl Queue {
    /// Queued and in-flight bytes, fixed costs included.
    #[must_use]
    pub fn cost(&self) -> usize {
        self.cost
    }

    /// Size of the queued records.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// When the oldest queued append was added.
    #[must_use]
    pub fn oldest(&self) -> Option<Instant> {
        self.waiting.front().map(|queued| queued.pending.since)
    }

    /// Whether an append of this size fits into the queue.
    #[must_use]
    pub fn has_room(&self, bytes: usize, cost_max: usize) -> bool {
        self.cost == 0 || self.cost + bytes + APPEND_COST_BYTES <= cost_max
    }

    /// Drops the appends of a shard.
    pub(crate) fn remove_shard(&mut self, shard: ShardId) {
        for queued in self.waiting.iter().filter(|queued| queued.pending.shard == shard) {
            self.bytes -= queued.bytes;
            self.cost -= queued.cost;
        }
        self.waiting.retain(|queued| queued.pending.shard != shard);
    }

    /// Adds an append at the end.
    pub fn push(&mut self, pending: Pending) {
        let bytes = pending.bytes();
        let cost = bytes + APPEND_COST_BYTES;
        self.bytes += bytes;
        self.cost += cost;
        self.waiting.push_back(Queued { pending, bytes, cost });
    }

    /// Removes the first append if it has nothing to write. All appends before it are durable, so it is
    /// complete.
    pub fn pop_empty(&mut self) -> Option<Taken> {
        self.waiting.front().filter(|queued| queued.bytes == 0)?;
        let queued = self.waiting.pop_front()?;
        self.cost -= queued.cost;
        Some(Taken { shard: queued.pending.shard, origin: queued.pending.origin })
    }

    /// Plans the next batch of at most `batch_bytes_max` bytes on disk, header included. `None` if there is
    /// nothing to write.
    #[must_use]
    pub fn plan(&self, batch_bytes_max: usize) -> Option<Plan> {
        let capacity = batch_bytes_max - BATCH_HEADER_BYTES;
        let mut plan = Plan::EMPTY;
        for queued in &self.waiting {
            if plan.bytes + queued.bytes <= capacity {
                plan.bytes += queued.bytes;
                plan.whole += 1;
                continue;
            }
            // An append is split only if it does not fit into an empty batch. Otherwise it starts the next
            // one.
            if plan.bytes == 0 {
                let (part, bytes) = queued.pending.fitting(capacity);
                let is_all = queued.pending.next + part == queued.pending.entries.len();
                plan = if is_all {
                    Plan { whole: plan.whole + 1, part: 0, bytes }
                } else {
                    Plan { part, bytes, ..plan }
                };
            }
            break;
        }
        (plan.bytes > 0).then_some(plan)
    }

    /// Encodes the planned records and calls `ends` for every append that the batch completes. Returns
    /// their cost, which the caller must give back with [`Queue::release_cost`] when the batch is durable.
    pub fn take(
        &mut self,
        plan: Plan,
        builder: &mut BatchBuilder<'_>,
        notes: &mut Notes,
        mut ends: impl FnMut(Taken),
    ) -> usize {
        let mut cost = 0;
        for mut queued in self.waiting.drain(..plan.whole) {
            let entries = queued.pending.entries.len() - queued.pending.next;
            queued.pending.encode(entries, builder, notes);
            self.bytes -= queued.bytes;
            cost += queued.cost;
            ends(Taken { shard: queued.pending.shard, origin: queued.pending.origin });
        }
        if plan.part > 0 {
            let queued = self.waiting.front_mut().expect("the plan was made for this queue");
            queued.pending.encode(plan.part, builder, notes);
            let left = queued.pending.bytes();
            self.bytes -= queued.bytes - left;
            queued.bytes = left;
        }
        cost
    }

    /// Releases the cost of durable appends.
    pub fn release_cost(&mut self, cost: usize) {
        assert!(cost <= self.cost, "releasing {cost} bytes of {}", self.cost);
        self.cost -= cost;
    }
}

#[cfg(test)]
mod tests {
    use distribkv_env::BLOCK_BYTES;

    use super::*;

    fn pending(shard: u32, sizes: &[usize]) -> Pending {
        let entries = sizes.iter().enumerate().map(|(at, size)| Entry {
            index: Index(at as u64 + 1),
            term: Term(1),
            data: vec![0; *size].into(),
        });
        let pending = Pending::of(ShardId(shard), Origin::Shard { number: 1 }, Instant(0));
        Pending { entries: entries.collect(), ..pending }
    }

    fn taken(queue: &mut Queue, batch_bytes_max: usize) -> (Plan, Vec<u32>) {
        let plan = queue.plan(batch_bytes_max).expect("there is something to write");
        let mut buf = vec![0; crate::format::batch::batch_bytes(plan.bytes)];
        let mut ends = Vec::new();
        let mut builder = BatchBuilder::new(&mut buf);
        let cost = queue.take(plan, &mut builder, &mut Notes::default(), |taken| ends.push(taken.shard.0));
        queue.release_cost(cost);
        (plan, ends)
    }

    #[test]
    fn appends_join_until_the_next_does_not_fit() {
        let mut queue = Queue::default();
        [(1, vec![1000, 1000]), (2, vec![1500]), (3, vec![1500])].iter().for_each(|(shard, sizes)| {
            queue.push(pending(*shard, sizes));
        });
        assert_eq!(taken(&mut queue, BLOCK_BYTES).1, [1, 2]);
        assert_eq!(taken(&mut queue, BLOCK_BYTES).1, [3]);
        assert_eq!((queue.plan(BLOCK_BYTES), queue.cost(), queue.bytes()), (None, 0, 0));
    }

    #[test]
    fn an_append_that_fits_no_batch_spans_several_and_ends_with_its_last_entry() {
        let mut queue = Queue::default();
        queue.push(pending(1, &[100]));
        queue.push(pending(2, &[3000; 3]));
        queue.push(pending(3, &[100]));
        assert_eq!(taken(&mut queue, BLOCK_BYTES).1, [1]);
        assert_eq!(taken(&mut queue, BLOCK_BYTES), (Plan { whole: 0, part: 1, bytes: 3028 }, vec![]));
        assert_eq!(taken(&mut queue, BLOCK_BYTES).1, Vec::<u32>::new());
        assert_eq!(taken(&mut queue, BLOCK_BYTES).1, [2, 3]);
        assert_eq!(queue.cost(), 0);
    }

    #[test]
    fn empty_appends_cost_something_and_need_no_write() {
        let mut queue = Queue::default();
        queue.push(pending(1, &[]));
        assert!(queue.has_room(0, 200) && !queue.has_room(100, 200));
        assert_eq!(queue.plan(BLOCK_BYTES), None);
        assert_eq!(queue.pop_empty().map(|taken| taken.shard), Some(ShardId(1)));
        assert_eq!((queue.pop_empty(), queue.cost()), (None, 0));
    }
}
