//! Delays a write until its leader knows the lengths of the values that it can return.
//!
//! The leader needs the heads or blocks of the keys, and the entries of its predecessors applied. Applying
//! the write needs both as well, so the wait only comes earlier.
//!
//! Invariant: the calls of a stream keep their order, unless the queue is full. Their stream notices that.

use std::collections::VecDeque;

use distribkv_env::Instant;
use distribkv_raft::Role;
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::kv::{KvState, Resolved};
use distribkv_state::machine::Machine;

use super::answer_gate::{is_caught_up, storing_id};
use crate::route::call::Request;
use crate::route::parcel::Call;
use crate::service::caller::Context;
use crate::service::demand::throttled_bytes;
use crate::storage::files::cache::Pinned;
use crate::storage::shared::BlocksFor;

/// The number of its loads, which no read reaches.
pub(super) const LOAD: u64 = u64::MAX;

/// The size of the waiting calls from which further ones go on without their lookups.
const QUEUED_BYTES_MAX: usize = 8 << 20;
const CALL_BYTES: usize = 512;
/// The most calls that share a load, and the size of its blocks from which no further call joins.
const LOAD_CALLS_MAX: usize = 256;
const LOAD_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub(crate) struct Lookups {
    /// Each with the time of its arrival.
    queue: VecDeque<(Call, Instant)>,
    queued_bytes: usize,
    /// The queued calls that belong to streams.
    ordered: usize,
    pinned: Pinned,
    /// Whether the first call has begun to load. It keeps its blocks, because it may need several loads.
    has_begun: bool,
    is_loading: bool,
}

enum Lack {
    Entries,
    Blocks(Vec<BlockHandle>),
}

impl Lookups {
    /// Queues a call, or returns it if it need not wait.
    pub(crate) fn admit(&mut self, call: Call, state: &KvState, cx: &Context<'_, '_>) -> Option<Call> {
        let waits = (call.order.is_some() && self.ordered > 0) || self.lack(&call, state, cx).is_some();
        if !waits || self.queued_bytes >= QUEUED_BYTES_MAX {
            return Some(call);
        }
        self.queued_bytes += bytes_of(&call);
        self.ordered += usize::from(call.order.is_some());
        self.queue.push_back((call, cx.turn.now));
        None
    }

    /// The oldest call, if its wait or its time is over. Its blocks stay pinned until the next one is taken.
    pub(crate) fn next(
        &mut self,
        state: &KvState,
        is_damaged: bool,
        cx: &mut Context<'_, '_>,
    ) -> Option<Call> {
        let Some((call, since)) = self.queue.front() else {
            self.pinned = Pinned::default();
            return None;
        };
        let remaining = call.remaining.saturating_sub(cx.turn.now.since(*since));
        if !is_damaged && !remaining.is_zero() && cx.raft.role() == Role::Leader {
            if self.is_loading {
                return None;
            }
            if let Some(lack) = self.lack(call, state, cx) {
                if let Lack::Blocks(handles) = lack {
                    self.load(handles, state, cx);
                }
                return None;
            }
        }
        let (call, _) = self.queue.pop_front()?;
        self.queued_bytes -= bytes_of(&call);
        self.ordered -= usize::from(call.order.is_some());
        self.has_begun = false;
        Some(Call { remaining, ..call })
    }

    pub(super) fn pinned(&self) -> &Pinned {
        &self.pinned
    }

    pub(super) fn blocks_loaded(&mut self, blocks: &[Block]) {
        self.is_loading = false;
        self.pinned.add(blocks);
    }

    fn lack(&self, call: &Call, state: &KvState, cx: &Context<'_, '_>) -> Option<Lack> {
        let Request::Command(command) = &call.request else { return None };
        let id = storing_id(command)?;
        if !is_caught_up(state, cx.raft) {
            return Some(Lack::Entries);
        }
        if state.table().is_none() || !state.is_new_request(id) {
            return None;
        }
        match state.resolve_answer(command, &mut cx.blocks(&self.pinned)) {
            Resolved::Missing(handles) if !state.is_index_lost() => Some(Lack::Blocks(handles)),
            _ => None,
        }
    }

    /// Loads the blocks that the first call lacks. The following calls share its first load.
    fn load(&mut self, mut handles: Vec<BlockHandle>, state: &KvState, cx: &mut Context<'_, '_>) {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.pinned = Pinned::default();
            let length = |handles: &[BlockHandle]| handles.iter().map(|it| it.length as usize).sum::<usize>();
            let mut bytes = length(&handles);
            for (call, _) in self.queue.iter().take(LOAD_CALLS_MAX).skip(1) {
                if bytes < LOAD_BYTES_MAX
                    && let Some(Lack::Blocks(more)) = self.lack(call, state, cx)
                {
                    bytes += length(&more);
                    handles.extend(more);
                }
            }
            handles.sort_unstable();
            handles.dedup();
        }
        self.is_loading = true;
        cx.load(BlocksFor::Read(LOAD), handles, None);
    }
}

fn bytes_of(call: &Call) -> usize {
    CALL_BYTES + throttled_bytes(&call.request).unwrap_or(0)
}
