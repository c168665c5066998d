//! Applies committed entries to the state machine.
//!
//! Entries usually are in raft's cache. If they are not (at a start, or when the replica is far behind), a
//! separate task reads them from the log in portions, and applying continues when they arrive. The state
//! machine never reads a file: the blocks of the shard's table that a command needs are loaded before it is
//! applied, together with those of the following entries.
//!
//! Invariant: entries are applied in order, each once, and only up to Raft's commit index.

use std::collections::VecDeque;

use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_raft::{Entry, Raft};
use distribkv_state::engine::table::{Block, BlockHandle};

use crate::service::caller::{CallResult, Context};
use crate::service::{ApplyStep, Service, Steps};
use crate::storage::files::cache::Pinned;
use crate::storage::shared::BlocksFor;
use crate::turn::end::RunEnd;
use crate::turn::{LogRead, ReadPurpose};

/// The most entries after a blocked one whose missing blocks are loaded with it.
const LOOK_AHEAD_ENTRIES_MAX: u64 = 256;

/// The most entries whose keys are prefetched into the CPU cache together.
const PREFETCH_ENTRIES_MAX: u64 = 64;

/// The most blocks that are loaded together, unless a single entry needs more.
const LOOK_AHEAD_BLOCKS_MAX: usize = 64;
/// The size of those entries and their blocks from which no further one is examined.
const LOOK_AHEAD_BYTES_MAX: usize = 2 << 20;

/// The committed entries that are not applied yet.
pub(crate) struct Applying {
    shard: ShardId,
    committed: Index,
    /// The commit index at the start of this replica.
    committed_at_start: Index,
    /// Entries read from the log, to be applied next. The first one follows the applied index.
    fetched: VecDeque<Entry>,
    is_fetching: bool,
    /// The next entry, if it waits for blocks of the table.
    blocked: Option<Blocked>,
    /// The last entry whose blocks were loaded ahead.
    looked_ahead: Index,
    /// The last index whose key was prefetched.
    prefetched: Index,
}

/// An entry that waits for blocks of the table, or for its next step.
struct Blocked {
    entry: Entry,

    pinned: Pinned,
    steps: Steps,
    is_loading: bool,
}

/// An entry that was applied, or needs memory for that.
pub(crate) enum AppliedEntry {
    /// The result may be missing if no caller waits for it.
    Command {
        term: Term,
        bytes: usize,
        operations: usize,
        result: Option<CallResult>,
    },
    Noop {
        term: Term,
    },
    /// It is applied once this many bytes are reserved.
    NeedsMemory(usize),
}

impl Applying {
    /// Creates the value for a replica that starts with these indexes.
    pub(crate) fn new(shard: ShardId, applied: Index, committed_at_start: Index) -> Self {
        Self {
            shard,
            committed: applied,
            committed_at_start,
            fetched: VecDeque::new(),
            is_fetching: false,
            blocked: None,
            looked_ahead: Index(0),
            prefetched: Index(0),
        }
    }

    /// The commit index.
    pub(crate) fn committed(&self) -> Index {
        self.committed
    }

    /// Sets the commit index, and returns the number of newly committed entries.
    pub(crate) fn commit(&mut self, commit: Index) -> u64 {
        assert!(commit >= self.committed, "commit {commit} after {}", self.committed);
        commit.0 - std::mem::replace(&mut self.committed, commit).0
    }

    /// Whether the entries that were committed at the start of this replica are not all applied.
    pub(crate) fn is_replaying(&self, applied: Index) -> bool {
        applied < self.committed_at_start
    }

    /// Whether an entry is committed and does not wait for blocks of the table.
    pub(crate) fn can_apply(&self, next: Index) -> bool {
        next <= self.committed && !self.blocked.as_ref().is_some_and(|blocked| blocked.is_loading)
    }

    /// Whether entries are being read from the log.
    pub(crate) fn is_fetching(&self) -> bool {
        self.is_fetching
    }

    /// Applies the next entry. `None`: it waits for the log, for blocks, for its next step or for a repair.
    pub(crate) fn apply_next(
        &mut self,
        service: &mut Service,
        has_caller: bool,
        cx: &mut Context<'_, '_>,
    ) -> Option<AppliedEntry> {
        let next = service.state().applied().next();
        let (entry, mut pinned, mut steps) = if let Some(blocked) = self.blocked.take() {
            (blocked.entry, blocked.pinned, blocked.steps)
        } else {
            self.prefetch_keys(next, service, cx.raft);
            let Some(entry) = self.take_entry(next, cx.raft) else {
                self.fetch(next, cx);
                return None;
            };
            (entry, Pinned::default(), Steps::default())
        };
        assert_eq!(entry.index, next, "shard {}: entries apply in order", self.shard);
        if entry.data.is_empty() {
            service.state_mut().apply_noop(next);
            return Some(AppliedEntry::Noop { term: entry.term });
        }
        match service.apply(&entry, has_caller, &pinned, &mut steps, cx) {
            Ok(ApplyStep::Done(result)) => {
                let bytes = entry.cost_bytes();
                let operations = service.operations_in(&entry);
                return Some(AppliedEntry::Command { term: entry.term, bytes, operations, result });
            }
            Ok(ApplyStep::Missing { handles, needs_earlier }) => {
                let handles =
                    self.look_ahead(next, handles, cx.raft, |it| service.missing_blocks(it, &pinned, cx));
                if !needs_earlier {
                    pinned = Pinned::default();
                }
                pinned.release_consumed(&mut steps);
                self.blocked = Some(Blocked { entry, pinned, steps, is_loading: true });
                cx.load(BlocksFor::Apply, handles, None);
            }
            Ok(ApplyStep::Again) => self.blocked = Some(Blocked { entry, pinned, steps, is_loading: false }),
            Ok(ApplyStep::NeedsMemory(bytes)) => {
                let (pinned, steps) = Default::default();
                self.blocked = Some(Blocked { entry, pinned, steps, is_loading: false });
                return Some(AppliedEntry::NeedsMemory(bytes));
            }
            Ok(ApplyStep::IndexLost) => {}
            // It cannot be skipped: the replicas would diverge.
            Err(source) => cx.turn.out.end = Some(RunEnd::Command { shard: self.shard, index: next, source }),
        }
        None
    }

    /// An entry that was read from the log or is in raft's cache.
    fn entry_in_memory<'a>(&'a self, raft: &'a Raft, index: Index) -> Option<&'a Entry> {
        let first = self.fetched.front().map_or(index.next(), |entry| entry.index);
        let place = index.0.checked_sub(first.0).and_then(|place| usize::try_from(place).ok());
        let is_current = |entry: &&Entry| entry.index == index && raft.term_at(index) == Some(entry.term);
        place.and_then(|place| self.fetched.get(place)).filter(is_current).or_else(|| raft.cached(index))
    }

    fn take_entry(&mut self, index: Index, raft: &Raft) -> Option<Entry> {
        while let Some(entry) = self.fetched.pop_front() {
            // Raft's term for the index decides whether the copy from the disk is the committed entry.
            if entry.index == index && raft.term_at(index) == Some(entry.term) {
                return Some(entry);
            }
        }
        raft.cached(index).cloned()
    }

    /// The size of an entry, or 0 if it is not in memory.
    pub(crate) fn bytes_of(&self, raft: &Raft, index: Index) -> usize {
        self.entry_in_memory(raft, index).map_or(0, |entry| entry.data.len())
    }

    /// Drops the entries that were read from the log.
    pub(crate) fn drop_fetched(&mut self) {
        self.fetched.clear();
    }

    /// Reads entries from the log, within the group's part of the memory.
    fn fetch(&mut self, first: Index, Context { raft, storage, turn, .. }: &mut Context<'_, '_>) {
        // A quorum may commit an entry before this node has written it. Such an entry is still in Raft's
        // cache, and the log cannot return it.
        let last = self.committed.min(raft.persisted_index());
        assert!(first <= last, "shard {}: entry {first} is not in memory, durable up to {last}", self.shard);
        if !self.is_fetching {
            self.is_fetching = true;
            turn.out.reads.push(LogRead {
                shard: self.shard,
                purpose: ReadPurpose::Apply,
                first,
                last,
                bytes_max: turn.config.limits.fetch_bytes_max.min(storage.memory().charge.copy_bytes_max()),
            });
        }
    }

    /// Prefetches the keys of the next entries into the CPU cache, for the entries that are in memory.
    fn prefetch_keys(&mut self, next: Index, service: &Service, raft: &Raft) {
        if next <= self.prefetched {
            return;
        }
        let last = self.committed.0.min(next.0 + PREFETCH_ENTRIES_MAX - 1);
        if last > next.0 {
            let entries = (next.0..=last).map_while(|index| self.entry_in_memory(raft, Index(index)));
            service.prefetch(entries);
        }
        self.prefetched = Index(last);
    }

    /// Adds the blocks that later entries need, if these are in memory and were not examined yet, so that
    /// many entries share one wait.
    fn look_ahead(
        &mut self,
        index: Index,
        mut handles: Vec<BlockHandle>,
        raft: &Raft,
        missing_blocks: impl Fn(&Entry) -> Option<Vec<BlockHandle>>,
    ) -> Vec<BlockHandle> {
        let first = index.max(self.looked_ahead).0 + 1;
        let mut bytes = 0;
        for later in first..=self.committed.0.min(index.0 + LOOK_AHEAD_ENTRIES_MAX) {
            let entry = self.entry_in_memory(raft, Index(later));
            let Some(entry) = entry.filter(|entry| !entry.data.is_empty()) else { break };
            if handles.len() >= LOOK_AHEAD_BLOCKS_MAX || bytes >= LOOK_AHEAD_BYTES_MAX {
                break;
            }
            let Some(more) = missing_blocks(entry) else { break };

            bytes += entry.data.len() + more.iter().map(|handle| handle.length as usize).sum::<usize>();
            handles.extend(more);
            self.looked_ahead = Index(later);
        }
        handles.sort_unstable();
        handles.dedup();
        handles
    }

    /// Continues the blocked entry with its loaded blocks. No entry is blocked if a table of the leader
    /// replaced the state meanwhile.
    pub(crate) fn blocks_loaded(&mut self, blocks: &[Block]) {
        if let Some(blocked) = self.blocked.as_mut().filter(|blocked| blocked.is_loading) {
            blocked.pinned.add(blocks);
            blocked.is_loading = false;
        }
    }

    /// Accepts the entries that were read from the log.
    pub(crate) fn entries_read(&mut self, entries: Vec<Entry>) {
        assert!(self.is_fetching, "shard {}: received entries without a pending read", self.shard);
        self.is_fetching = false;
        self.fetched = entries.into();
    }

    /// Ends a read of the log that returned no entries.
    pub(crate) fn read_failed(&mut self) {
        self.is_fetching = false;
    }

    /// Handles a new table below the memtable: the blocks that were loaded ahead are not of this one.
    pub(crate) fn table_changed(&mut self) {
        self.looked_ahead = Index(0);
    }

    /// Drops the entries in memory, because the state is damaged or was replaced.
    pub(crate) fn reset(&mut self) {
        self.blocked = None;
        self.fetched.clear();
    }

    /// Handles the installation of a snapshot: the entries up to `last` are committed.
    pub(crate) fn snapshot_installed(&mut self, last: Index) {
        self.reset();
        self.committed = self.committed.max(last);
    }
}
