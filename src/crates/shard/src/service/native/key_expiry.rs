//! The leader's part in the expiry of keys: it advances the shard's clock, and frees the expired keys.
//!
//! Invariants:
//! - No interval is counted twice. A leader begins when an entry of its own term is applied, and its
//!   predecessors have proposed all their committed steps before that.
//! - Freeing keeps up with writes, because it may have as many entries in flight as all clients together.

use std::collections::VecDeque;

use bytes::Bytes;
use distribkv_base::ids::{Index, Term};
use distribkv_env::Instant;
use distribkv_raft::{Raft, Role};
use distribkv_state::engine::table::Block;
use distribkv_state::kv::{Command, KvState, STEP_MS_MAX, Sweep, Swept};
use distribkv_state::machine::Machine;

use crate::service::caller::Context;
use crate::storage::files::cache::Pinned;
use crate::storage::shared::BlocksFor;

/// The number of the search's loads. Those of reads begin at 1.
pub(super) const LOAD: u64 = 0;

/// Steps are proposed at multiples of this, so that the shards of a lane share one write.
const STEP_EVERY_US: u64 = 250_000;
/// What counts as a millisecond. The leader's oscillator may run up to 0.1 % fast.
const MILLISECOND_US: u64 = 1001;
/// The most steps that are not applied yet, so that a stalled shard does not fill its log.
const STEPS_MAX: usize = 40;
/// The same for lists of keys.
const LISTS_MAX: usize = 16;
/// The most steps of the search before other work gets a turn.
const SEARCHES_MAX: usize = 4;

#[derive(Default)]
pub(crate) struct KeyExpiry {
    /// `None`: this replica does not lead, or no key expires.
    leading: Option<Leading>,
    is_loading: bool,
}

#[derive(Default)]
struct Leading {
    term: Term,
    /// The raw times up to which the clock has counted, and of the last step.
    counted_to: Instant,
    stepped_at: Instant,
    /// The own entries that are not applied yet.
    steps: VecDeque<Index>,
    lists: VecDeque<Index>,
    sweep: Sweep,
    pinned: Pinned,
    /// A list that Raft has not accepted yet.
    unproposed: Option<Bytes>,
    is_searching: bool,
}

impl KeyExpiry {
    /// Forgets the search, because the leadership or the state has changed.
    pub(super) fn restart(&mut self) {
        self.leading = None;
    }

    /// Proposes the next step of the clock if it is due. All proposed writes have arrived before `raw_now`.
    pub(crate) fn tick(&mut self, state: &KvState, raft: &mut Raft, may_propose: bool, raw_now: Instant) {
        let term = raft.term();
        if state.expiring_keys() == 0
            || raft.role() != Role::Leader
            || raft.term_at(state.applied()) != Some(term)
        {
            return self.restart();
        }
        self.leading.take_if(|leading| leading.term != term);
        let first = || Leading { term, counted_to: raw_now, stepped_at: raw_now, ..Leading::default() };
        let leading = self.leading.get_or_insert_with(first);
        leading.is_searching = may_propose;
        leading.steps.retain(|index| *index > state.applied());
        let is_due = raw_now.0 / STEP_EVERY_US > leading.stepped_at.0 / STEP_EVERY_US;
        if is_due && may_propose && leading.steps.len() < STEPS_MAX {
            leading.step(raft, raw_now);
        }
    }

    /// Searches for expired keys, and proposes to free them.
    pub(super) fn advance(&mut self, state: &KvState, cx: &mut Context<'_, '_>) {
        let Some(leading) = self.leading.as_mut().filter(|it| cx.raft.leads_in(it.term)) else { return };
        leading.lists.retain(|index| *index > state.applied());
        for _ in 0..SEARCHES_MAX {
            if self.is_loading || !leading.is_searching || !leading.has_room(state, cx.raft) {
                return;
            }
            if leading.unproposed.is_none() {
                self.is_loading = leading.search(state, cx);
            }
            leading.propose_list(cx.raft);
        }
    }

    pub(super) fn blocks_loaded(&mut self, blocks: &[Block]) {
        self.is_loading = false;
        if let Some(leading) = &mut self.leading {
            leading.pinned.add(blocks);
        }
    }
}

impl Leading {
    fn step(&mut self, raft: &mut Raft, raw_now: Instant) {
        let elapsed_us = raw_now.0 - self.counted_to.0;
        // The rest of a millisecond counts in the next step, so the margin has to cover that too.
        let ms = (elapsed_us / MILLISECOND_US).min(STEP_MS_MAX - 2);
        if let Ok((index, _)) = raft.propose(encoded(&Command::Advance { ms })) {
            self.steps.push_back(index);
            self.counted_to = Instant(raw_now.0 - elapsed_us % MILLISECOND_US);
            self.stepped_at = raw_now;
        }
    }

    fn has_room(&self, state: &KvState, raft: &Raft) -> bool {
        let unapplied = (raft.last_index().0 - state.applied().0) as usize;
        self.lists.len() < LISTS_MAX.min(unapplied / 2 + 1)
    }

    /// Takes one step of the search. Returns whether it waits for blocks.
    fn search(&mut self, state: &KvState, cx: &mut Context<'_, '_>) -> bool {
        let mut blocks = cx.blocks(&self.pinned);
        let swept = state.sweep(&mut self.sweep, &mut blocks);
        blocks.count();
        match swept {
            _ if state.is_index_lost() => self.is_searching = false,
            Swept::Missing(handles) => {
                cx.load(BlocksFor::Read(LOAD), handles, None);
                return true;
            }
            Swept::Keys(keys) if keys.is_empty() => {}
            Swept::Keys(keys) => self.unproposed = Some(encoded(&Command::Free { keys })),
            Swept::Idle => self.is_searching = false,
        }
        self.pinned = Pinned::default();
        false
    }

    fn propose_list(&mut self, raft: &mut Raft) {
        let Some(list) = &self.unproposed else { return };
        if let Ok((index, _)) = raft.propose(list.clone()) {
            self.lists.push_back(index);
            self.unproposed = None;
        } else {
            self.is_searching = false;
        }
    }
}

pub(super) fn encoded(command: &Command) -> Bytes {
    let mut data = Vec::new();
    command.encode(&mut data);
    data.into()
}
