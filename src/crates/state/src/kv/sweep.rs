//! A leader's search for expired keys. It has no timer for each key, and is no part of the replicated state.
//!
//! ```text
//!   blocks whose earliest deadline has passed ─┬─► candidates ─► still stored, and expired? ─► list to free
//!   a part of the memtable ────────────────────┘
//! ```
//!
//! Invariants:
//! - Each tuple of a run is a candidate at most once. So the work follows the expiring writes and their
//!   merges, whatever the number of other keys.
//! - The search relies on its lists being applied. The leader starts a new one in each term.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use bytes::Bytes;
use distribkv_base::ids::Index;

use super::batch::BATCH_OPERATIONS_MAX;
use super::resolve::{Resolved, Resolver};
use super::store::Store;
use crate::engine::deadlines::{NEVER, second_of};
use crate::engine::table::{Block, BlockHandle};
use crate::engine::{BlockSource, Run};

/// The keys and their bytes at which a list is full. Its last block may exceed both.
const LIST_KEYS_MAX: usize = BATCH_OPERATIONS_MAX;
const LIST_BYTES_MAX: usize = 32 << 10;
/// The bytes of blocks after which a step ends.
const STEP_BYTES_MAX: usize = 512 << 10;
/// The keys of the memtable that a step visits.
const MEMORY_KEYS_MAX: usize = 2048;
/// The least time between two visits of a block, so that one read serves several of its keys.
const REVISIT_SECONDS: u32 = 3;

/// The progress of a search.
#[derive(Default)]
pub struct Sweep {
    /// The planned visits of each run, by its salt.
    runs: BTreeMap<u64, BinaryHeap<Reverse<Visit>>>,
    /// The next key of the memtable.
    memory_from: Vec<u8>,
    /// The time at which the memtable had few expired keys. It is searched again when the clock has moved.
    memory_rests_at: Option<u64>,
    candidates: Candidates,
}

/// The result of a step.
pub enum Swept {
    /// These keys are expired. There may be none, although the search goes on.
    Keys(Vec<Bytes>),
    /// These blocks must be loaded, and kept until a step has another result.
    Missing(Vec<BlockHandle>),
    /// Nothing is due until the clock moves.
    Idle,
}

/// Visits of the same second are in the order of their keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Visit {
    second: u32,
    block: u32,
    /// Earlier visits have covered the deadlines before this second.
    from: u32,
}

#[derive(Default)]
struct Candidates {
    keys: Vec<Bytes>,
    bytes: usize,
    /// The bytes of the blocks that they come from.
    block_bytes: usize,
}

impl Sweep {
    pub(super) fn step(&mut self, store: &Store, applied: Index, source: &mut impl BlockSource) -> Swept {
        self.runs.retain(|salt, _| store.runs().iter().any(|run| run.index.salt() == *salt));
        self.search_memory(store);
        for run in store.runs().iter().rev() {
            let missing = self.search_run(run, store, source);
            if !missing.is_empty() && !self.candidates.is_full() {
                return Swept::Missing(missing);
            }
        }
        if self.candidates.keys.is_empty() && self.candidates.block_bytes == 0 {
            return Swept::Idle;
        }
        match Resolver::new(store, applied, source).without_values(&self.candidates.keys) {
            Resolved::Missing(handles) => Swept::Missing(handles),
            Resolved::Done(base) => {
                let mut keys = std::mem::take(&mut self.candidates).keys;
                keys.retain(|key| store.reading(&base).is_expired(key));
                Swept::Keys(keys)
            }
        }
    }

    /// Continues in the active memtable. A frozen one is searched when it has become a run.
    fn search_memory(&mut self, store: &Store) {
        if self.memory_rests_at == Some(store.expiry.clock_ms) || self.candidates.is_full() {
            return;
        }
        let mut records = store.layers.active.iter_from(&self.memory_from);
        for (key, record) in records.by_ref().take(MEMORY_KEYS_MAX) {
            if store.has_passed(record.tuple(key).deadline) {
                self.candidates.push(key);
            }
            if self.candidates.is_full() {
                break;
            }
        }
        self.memory_from = records.next().map_or_else(Vec::new, |(key, _)| key.to_vec());
        if self.memory_from.is_empty() || !self.candidates.is_full() {
            self.memory_rests_at = Some(store.expiry.clock_ms);
        }
    }

    /// Visits the due blocks of a run. Returns those that are not in memory.
    fn search_run(&mut self, run: &Run, store: &Store, source: &mut impl BlockSource) -> Vec<BlockHandle> {
        let now = u32::try_from(store.expiry.clock_ms / 1000).unwrap_or(u32::MAX - REVISIT_SECONDS);
        let visits = self.runs.entry(run.index.salt()).or_insert_with(|| first_visits(run));
        let (mut later, mut missing, mut missing_bytes) = (Vec::new(), Vec::new(), 0);
        while !self.candidates.is_full()
            && missing_bytes < STEP_BYTES_MAX
            && let Some(&Reverse(visit)) = visits.peek()
            && visit.second <= now
        {
            visits.pop();
            let handle = run.index.handle(visit.block as usize);
            if let Some(block) = source.block(&handle) {
                later.extend(self.candidates.visit(&block, visit, now));
            } else {
                missing_bytes += handle.length as usize;
                missing.push(handle);
                later.push(visit);
            }
        }
        visits.extend(later.into_iter().map(Reverse));
        missing.sort_unstable();
        missing
    }
}

fn first_visits(run: &Run) -> BinaryHeap<Reverse<Visit>> {
    let blocks =
        run.facts.deadlines.blocks.iter().filter(|(_, block)| (*block as usize) < run.index.blocks());
    blocks.map(|&(second, block)| Reverse(Visit { second, block, from: 0 })).collect()
}

impl Candidates {
    fn is_full(&self) -> bool {
        self.keys.len() >= LIST_KEYS_MAX || self.bytes >= LIST_BYTES_MAX || self.block_bytes >= STEP_BYTES_MAX
    }

    fn push(&mut self, key: &[u8]) {
        self.bytes += key.len();
        self.keys.push(Bytes::copy_from_slice(key));
    }

    /// Adds the keys of a block that have expired since its last visit. Returns its next visit.
    fn visit(&mut self, block: &Block, visit: Visit, now: u32) -> Option<Visit> {
        self.block_bytes += block.handle().length as usize;
        let mut next = NEVER;
        for tuple in block.tuples() {
            if second_of(tuple.deadline) > now {
                next = next.min(tuple.deadline);
            } else if second_of(tuple.deadline) >= visit.from {
                self.push(tuple.key);
            }
        }
        let from = second_of(next);
        (next != NEVER).then_some(Visit {
            second: from.max(now.saturating_add(REVISIT_SECONDS)),
            from,
            ..visit
        })
    }
}
