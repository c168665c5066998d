//! The waits that a leader keeps, by their keys; see [`crate::route::wait`].
//!
//! ```text
//!   a new wait, or a write of its key ─► unchecked ─┬─► another mod revision: woken
//!                           cold: blocks are loaded ┴─► the same: kept until the key's deadline
//! ```
//!
//! Invariants:
//! - A kept wait has the mod revision and the deadline that its key has in the applied state, or its key is
//!   about to be checked. A needless wake-up only costs a read.
//! - All waits belong to one term, and end with it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use distribkv_base::ids::{Revision, Term};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::Instant;
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::kv::{Command, KvState, Resolved};
use distribkv_state::machine::Machine;

use crate::route::wait::{NUMBERS_MAX, Origin, WaitKind, WaitMessage, Wake};
use crate::service::caller::Context;
use crate::storage::files::cache::Pinned;
use crate::storage::shared::BlocksFor;

/// The number of its loads, which no read reaches.
pub(super) const LOAD: u64 = u64::MAX - 1;

/// The memory of a wait without its key, if no other one shares the key.
const WAIT_BYTES: usize = 1 << 10;
/// The most keys that share a load.
const LOAD_KEYS_MAX: usize = 32;
/// The election timeouts after which a wait ends if its origin no longer lists it.
const UNLISTED_TIMEOUTS_MAX: u32 = 4;

type Id = (Origin, u64);

#[derive(Default)]
pub(crate) struct Waiters {
    term: Term,
    by_id: BTreeMap<Id, Waiter>,
    by_key: BTreeMap<Bytes, AwaitedKey>,
    deadlines: BTreeSet<(u64, Bytes)>,
    unchecked: BTreeSet<Bytes>,
    cold: BTreeSet<Bytes>,
    /// The cold keys whose blocks are being loaded. They may need several loads.
    warming: Vec<Bytes>,
    pinned: Pinned,
    is_loading: bool,
    /// The next search for unlisted waits.
    sweep_at: Instant,
}

struct Waiter {
    key: Bytes,
    listed_at: Instant,
}

struct AwaitedKey {
    mod_revision: Revision,
    deadline: Option<u64>,
    ids: BTreeSet<Id>,
}

impl Waiters {
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn receive(&mut self, message: WaitMessage, is_damaged: bool, cx: &mut Context<'_, '_>) {
        self.follow_term(cx);
        if is_damaged || !cx.raft.leads_in(self.term) {
            return cx.turn.refuse_wait(message);
        }
        let origin = message.origin;
        match message.kind {
            WaitKind::Add { number, key, mod_revision } => {
                if let Err(cause) = self.add((origin, number), &key, mod_revision, cx) {
                    cx.turn.wake_waits(cx.shard, origin, cause, vec![number]);
                }
            }
            WaitKind::Remove(number) => self.remove((origin, number), cx),
            WaitKind::Keep(numbers) => {
                let mut unknown = Vec::new();
                for number in numbers {
                    match self.by_id.get_mut(&(origin, number)) {
                        Some(waiter) => waiter.listed_at = cx.turn.now,
                        None if cx.turn.config.planted.is(PlantedBug::LostWakeUpNotRepeated) => {}
                        None => unknown.push(number),
                    }
                }
                cx.turn.wake_waits(cx.shard, origin, Wake::Lost, unknown);
            }
            WaitKind::Wake(..) => {}
        }
    }

    fn add(&mut self, id: Id, key: &[u8], mod_revision: Revision, cx: &Context<'_, '_>) -> Result<(), Wake> {
        if self.by_id.contains_key(&id) {
            return Ok(());
        }
        // If the earlier waits are the outdated ones, they end before this one is added again.
        if self.by_key.get(key).is_some_and(|awaited| awaited.mod_revision != mod_revision) {
            return Err(Wake::Changed);
        }
        let waits = &cx.storage.memory().waits;
        let bytes = waits.get() + WAIT_BYTES + key.len();
        if waits.of_others() + bytes > waits.node_memory().plan().waits_for_keys {
            return Err(Wake::Full);
        }
        waits.set(bytes);
        // A slice would keep the whole input buffer of its link.
        let key = Bytes::copy_from_slice(key);
        let awaited = self.by_key.entry(key.clone()).or_insert_with(|| {
            self.unchecked.insert(key.clone());
            AwaitedKey { mod_revision, deadline: None, ids: BTreeSet::new() }
        });
        awaited.ids.insert(id);
        self.by_id.insert(id, Waiter { key, listed_at: cx.turn.now });
        Ok(())
    }

    fn remove(&mut self, id: Id, cx: &Context<'_, '_>) {
        let Some(Waiter { key, .. }) = self.by_id.remove(&id) else { return };
        release(&key, 1, cx);
        let awaited = self.by_key.get_mut(&key).expect("each wait has its key");
        awaited.ids.remove(&id);
        if awaited.ids.is_empty() {
            self.remove_key(&key);
        }
    }

    /// Returns the waits of the key, which the caller has to remove.
    fn remove_key(&mut self, key: &Bytes) -> BTreeSet<Id> {
        self.set_deadline(key, None);
        self.unchecked.remove(key);
        self.cold.remove(key);
        self.by_key.remove(key).map(|awaited| awaited.ids).unwrap_or_default()
    }

    /// Notes the awaited keys that an applied command may have changed.
    pub(super) fn applied(&mut self, command: &Command, planted: Planted) {
        if self.by_key.is_empty() || (planted.is(PlantedBug::ShortenedDeadlineMissed) && command.renews()) {
            return;
        }
        command.visit_keys(|key| {
            if let Some((key, _)) = self.by_key.get_key_value(key) {
                self.unchecked.insert(key.clone());
            }
        });
    }

    /// Checks keys, and ends the waits that are over.
    pub(super) fn advance(&mut self, state: &KvState, cx: &mut Context<'_, '_>) {
        if self.by_id.is_empty() && self.warming.is_empty() {
            return;
        }
        self.follow_term(cx);
        let mut changed = BTreeSet::new();
        while let Some(key) = self.unchecked.pop_first() {
            if self.check(std::slice::from_ref(&key), state, &mut changed, cx).is_err() {
                self.cold.insert(key);
            }
        }
        self.check_cold(state, &mut changed, cx);
        let expired = self.deadlines.iter().take_while(|(deadline, _)| *deadline <= state.clock_ms());
        changed.extend(expired.map(|(_, key)| key.clone()));
        let mut woken = Vec::new();
        for key in &changed {
            let ids = self.remove_key(key);
            release(key, ids.len(), cx);
            woken.extend(ids);
        }
        for id in &woken {
            self.by_id.remove(id);
        }
        wake(woken, Wake::Changed, cx);

        let (now, election) = (cx.turn.now, cx.turn.config.times.election());
        if now >= self.sweep_at {
            self.sweep_at = now + election;
            let is_unlisted =
                |waiter: &Waiter| now.since(waiter.listed_at) > election * UNLISTED_TIMEOUTS_MAX;
            let ids: Vec<Id> =
                self.by_id.iter().filter(|(_, it)| is_unlisted(it)).map(|(id, _)| *id).collect();
            for id in &ids {
                self.remove(*id, cx);
            }
            wake(ids, Wake::Lost, cx);
        }
    }

    /// Compares keys with their waits, or returns the blocks that this needs.
    fn check(
        &mut self,
        keys: &[Bytes],
        state: &KvState,
        changed: &mut BTreeSet<Bytes>,
        cx: &Context<'_, '_>,
    ) -> Result<(), Vec<BlockHandle>> {
        let base = match state.resolve_heads(keys, &mut cx.blocks(&self.pinned)) {
            // The repair ends all waits.
            _ if state.is_index_lost() => return Ok(()),
            Resolved::Missing(handles) => return Err(handles),
            Resolved::Done(base) => base,
        };
        for key in keys {
            let (mod_revision, deadline) = state.mod_revision_and_deadline(key, &base);
            if self.by_key.get(key).is_some_and(|awaited| awaited.mod_revision != mod_revision) {
                changed.insert(key.clone());
            }
            self.set_deadline(key, deadline);
        }
        Ok(())
    }

    fn check_cold(&mut self, state: &KvState, changed: &mut BTreeSet<Bytes>, cx: &mut Context<'_, '_>) {
        while !self.is_loading && self.warming.len() + self.cold.len() > 0 {
            let mut keys = std::mem::take(&mut self.warming);
            if keys.is_empty() {
                keys.extend(std::iter::from_fn(|| self.cold.pop_first()).take(LOAD_KEYS_MAX));
            }
            match self.check(&keys, state, changed, cx) {
                Ok(()) => self.pinned = Pinned::default(),
                Err(handles) => {
                    (self.warming, self.is_loading) = (keys, true);
                    cx.load(BlocksFor::Read(LOAD), handles, None);
                }
            }
        }
    }

    pub(super) fn blocks_loaded(&mut self, blocks: &[Block]) {
        if std::mem::take(&mut self.is_loading) {
            self.pinned.add(blocks);
        }
    }

    fn set_deadline(&mut self, key: &Bytes, deadline: Option<u64>) {
        let Some(awaited) = self.by_key.get_mut(key) else { return };
        if let Some(old) = std::mem::replace(&mut awaited.deadline, deadline) {
            self.deadlines.remove(&(old, key.clone()));
        }
        self.deadlines.extend(deadline.map(|deadline| (deadline, key.clone())));
    }

    fn follow_term(&mut self, cx: &mut Context<'_, '_>) {
        if !cx.raft.leads_in(self.term) {
            self.end_all(cx);
            self.term = cx.raft.term();
        }
    }

    /// Makes the next step end all waits, because another state has replaced the checked one.
    pub(crate) fn invalidate(&mut self) {
        self.term = Term(0);
    }

    pub(super) fn end_all(&mut self, cx: &mut Context<'_, '_>) {
        // That ends a load too, because one that has found damage returns no blocks.
        let Self { by_id, by_key, .. } = std::mem::take(self);
        for (key, awaited) in &by_key {
            release(key, awaited.ids.len(), cx);
        }
        wake(by_id.into_keys().collect(), Wake::Lost, cx);
    }
}

/// Releases the memory of this number of waits for a key.
fn release(key: &[u8], waits: usize, cx: &Context<'_, '_>) {
    let memory = &cx.storage.memory().waits;
    memory.set(memory.get() - waits * (WAIT_BYTES + key.len()));
}

fn wake(mut ids: Vec<Id>, cause: Wake, cx: &mut Context<'_, '_>) {
    ids.sort_unstable();
    for part in ids.chunk_by(|a, b| a.0 == b.0).flat_map(|of_origin| of_origin.chunks(NUMBERS_MAX)) {
        cx.turn.wake_waits(cx.shard, part[0].0, cause, part.iter().map(|(_, number)| *number).collect());
    }
}
