//! Applies committed entries to the state machine.
//!
//! Entries usually are in raft's cache. If they are not (at a start, or when the replica is far behind), a
//! separate task reads them from the log in portions, and applying continues when they arrive. The state
//! machine never reads a file: the blocks of the shard's table that a command needs are loaded before it is
//! applied, together with those of the following entries.
//!
//! Invariant: entries are applied in order, each once, and only up to Raft's commit index.

use std::collections::VecDeque;

use distribkv_base::codec::DecodeError;
use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_env::Env;
use distribkv_raft::{Entry, Raft};
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::kv::{Applied, Command, Peek, Refusal};
use distribkv_state::mvcc::{self, Answer, LeaseId, Progress};

use crate::event::{BlocksFor, ReadPurpose};
use crate::replica::state_machine::{IndexLost, Outcome, StateMachine};
use crate::storage::files::cache::Pinned;
use crate::turn::{BlockLoad, LogRead, Turn};

/// The most entries after a blocked one whose missing blocks are loaded with it.
const LOOK_AHEAD_ENTRIES_MAX: u64 = 256;

/// The most entries whose keys are prefetched into the CPU cache together.
const PREFETCH_ENTRIES_MAX: u64 = 64;

/// The most blocks that are loaded together, unless a single entry needs more.
const LOOK_AHEAD_BLOCKS_MAX: usize = 64;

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
    /// Its command, if it is one of the etcd keyspace. Decoding a large one costs more than a step.
    command: Option<mvcc::Command>,
    pinned: Pinned,
    is_loading: bool,
}

/// The result of an attempt to apply the next entry.
pub(crate) enum Step {
    /// A command was applied.
    Applied { term: Term, bytes: usize, outcome: Result<Applied, Refusal> },
    /// A command of the etcd keyspace was applied. `lease` is that of a Grant or a Revoke.
    Ordered { term: Term, bytes: usize, outcome: Result<Answer, mvcc::Refusal>, lease: Option<LeaseId> },
    /// An entry without a command was applied.
    Noop { term: Term },
    /// The entry waits: for the log, for blocks, for its next step, or for the repair of a lost index.
    Waits,
    /// The entry is not a command that this version knows. It cannot be skipped: the replicas would diverge.
    Unknown(DecodeError),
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

    /// Applies the next entry.
    pub(crate) fn apply_next<E: Env>(
        &mut self,
        machine: &mut StateMachine<E>,
        raft: &Raft,
        turn: &mut Turn<'_>,
    ) -> Step {
        let next = machine.applied().next();
        if self.blocked.is_none() && !machine.is_ordered() {
            self.prefetch_keys(next, machine, raft);
            if let Some(step) = self.overwrite(next, machine, raft) {
                return step;
            }
        }
        let (entry, decoded, pinned) = match self.blocked.take() {
            Some(Blocked { entry, command, pinned, .. }) => (entry, command, pinned),
            None => match self.take_entry(next, raft) {
                Some(entry) => (entry, None, Pinned::default()),
                None => {
                    self.fetch(next, raft, turn);
                    return Step::Waits;
                }
            },
        };
        assert_eq!(entry.index, next, "shard {}: entries apply in order", self.shard);
        let (term, bytes) = (entry.term, entry.cost_bytes());
        if entry.data.is_empty() {
            machine.apply_noop(next);
            return Step::Noop { term };
        }
        if machine.is_ordered() {
            return match decoded.map_or_else(|| mvcc::Command::decode(entry.data.clone()), Ok) {
                Ok(command) => self.apply_ordered(entry, command, pinned, machine, raft, turn),
                Err(source) => Step::Unknown(source),
            };
        }
        let command = match Command::decode(entry.data.clone()) {
            Ok(command) => command,
            Err(source) => return Step::Unknown(source),
        };
        match machine.apply(next, &command, &pinned) {
            Ok(Outcome::Done(outcome)) => Step::Applied { term, bytes, outcome },
            Ok(Outcome::Missing(handles)) => {
                let handles = self.look_ahead(next, handles, machine, &pinned, raft);
                self.blocked = Some(Blocked { entry, command: None, pinned, is_loading: true });
                turn.out.loads.push(BlockLoad {
                    shard: self.shard,
                    waiter: BlocksFor::Apply,
                    handles,
                    view: None,
                });
                Step::Waits
            }
            Err(IndexLost) => Step::Waits,
        }
    }

    /// Takes one step of an entry of the etcd keyspace. Its state keeps the progress and the blocks that
    /// it still needs.
    fn apply_ordered<E: Env>(
        &mut self,
        entry: Entry,
        command: mvcc::Command,
        pinned: Pinned,
        machine: &mut StateMachine<E>,
        raft: &Raft,
        turn: &mut Turn<'_>,
    ) -> Step {
        match machine.apply_ordered(entry.index, &command, &pinned) {
            Ok(Progress::Done(outcome)) => {
                let lease = match *command.inner() {
                    mvcc::Command::Grant { lease, .. } | mvcc::Command::Revoke { lease } => Some(lease),
                    _ => None,
                };
                return Step::Ordered { term: entry.term, bytes: entry.cost_bytes(), outcome, lease };
            }
            Ok(Progress::Missing(handles)) => {
                let handles = self.look_ahead(entry.index, handles, machine, &pinned, raft);
                self.blocked = Some(Blocked {
                    entry,
                    command: Some(command),
                    pinned: Pinned::default(),
                    is_loading: true,
                });
                turn.out.loads.push(BlockLoad {
                    shard: self.shard,
                    waiter: BlocksFor::Apply,
                    handles,
                    view: None,
                });
            }
            Ok(Progress::Again) => {
                self.blocked = Some(Blocked { entry, command: Some(command), pinned, is_loading: false });
            }
            Err(IndexLost) => {}
        }
        Step::Waits
    }

    /// Fast path for a plain Put of a key that is in the memtable, the most common command: it needs no
    /// table, and the entry is not copied. Returns `None`, without effect, for any other command.
    fn overwrite<E: Env>(&mut self, next: Index, machine: &mut StateMachine<E>, raft: &Raft) -> Option<Step> {
        let entry = self.entry_in_memory(raft, next)?;
        let Peek { key, put } = Peek::of(&entry.data)?;
        let applied = machine.overwrite(next, key, put?)?;
        let (term, bytes) = (entry.term, entry.cost_bytes());
        if self.fetched.front().is_some_and(|entry| entry.index <= next) {
            self.fetched.pop_front();
        }
        Some(Step::Applied { term, bytes, outcome: Ok(applied) })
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
            if entry.index == index && raft.term_at(index) == Some(entry.term) {
                return Some(entry);
            }
        }
        raft.cached(index).cloned()
    }

    /// Reads entries from the log.
    fn fetch(&mut self, first: Index, raft: &Raft, turn: &mut Turn<'_>) {
        let last = self.committed.min(raft.persisted_index());
        assert!(first <= last, "shard {}: entry {first} is not in memory, durable up to {last}", self.shard);
        if !self.is_fetching {
            self.is_fetching = true;
            turn.out.reads.push(LogRead {
                shard: self.shard,
                purpose: ReadPurpose::Apply,
                first,
                last,
                bytes_max: turn.config.limits.fetch_bytes_max,
            });
        }
    }

    /// Prefetches the keys of the next entries into the CPU cache, for the entries that are in memory.
    fn prefetch_keys<E: Env>(&mut self, next: Index, machine: &StateMachine<E>, raft: &Raft) {
        if next <= self.prefetched {
            return;
        }
        let last = self.committed.0.min(next.0 + PREFETCH_ENTRIES_MAX - 1);
        if last > next.0 {
            let entries = (next.0..=last).map_while(|index| self.entry_in_memory(raft, Index(index)));
            machine.prefetch(entries.filter_map(|entry| Some(Peek::of(&entry.data)?.key)));
        }
        self.prefetched = Index(last);
    }

    /// Adds the blocks that later entries need, if these are in memory and were not examined yet, so that
    /// many entries share one wait.
    fn look_ahead<E: Env>(
        &mut self,
        index: Index,
        mut handles: Vec<BlockHandle>,
        machine: &StateMachine<E>,
        pinned: &Pinned,
        raft: &Raft,
    ) -> Vec<BlockHandle> {
        let first = index.max(self.looked_ahead).0 + 1;
        for later in first..=self.committed.0.min(index.0 + LOOK_AHEAD_ENTRIES_MAX) {
            let entry = self.entry_in_memory(raft, Index(later));
            let Some(entry) = entry.filter(|entry| !entry.data.is_empty()) else { break };
            if handles.len() >= LOOK_AHEAD_BLOCKS_MAX {
                break;
            }
            let Some(more) = machine.missing_blocks(entry.data.clone(), pinned) else { break };
            self.looked_ahead = Index(later);
            handles.extend(more);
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

    /// Handles the installation of a table: the entries up to `last` are committed.
    pub(crate) fn table_installed(&mut self, last: Index) {
        self.reset();
        self.committed = self.committed.max(last);
    }
}
