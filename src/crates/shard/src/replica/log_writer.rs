//! Passes the records of one replica to its lane.
//!
//! Invariants:
//! - Records are passed to the lane in Raft's order, and complete in that order.
//! - The messages that depend on a write are returned after the lane reports that the write is durable.

use std::collections::VecDeque;

use bytes::BytesMut;
use distribkv_base::ids::{Index, ShardId};
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_log::{self as log, Lane};
use distribkv_raft::{self as raft, Message, Raft};

/// A follower never drops a shorter append.
const LARGE_APPEND_BYTES: usize = 16 << 10;

/// The writes of one replica.
pub(crate) struct LogWriter<E: Env> {
    shard: ShardId,
    lane: Lane<E>,
    /// The writes that are not durable yet, in order.
    pending: VecDeque<PendingWrite>,
    /// The last of them, for which the lane has no room yet.
    queued: VecDeque<log::Append>,
}

/// A write that is not durable yet, with the messages that may be sent only after it.
pub(crate) struct PendingWrite {
    pub(crate) completion: raft::Completion,
    pub(crate) then_send: Vec<Message>,
}

impl<E: Env> LogWriter<E> {
    pub(crate) fn new(shard: ShardId, lane: Lane<E>) -> Self {
        Self { shard, lane, pending: VecDeque::new(), queued: VecDeque::new() }
    }

    /// The lane that holds the log.
    pub(crate) fn lane(&self) -> &Lane<E> {
        &self.lane
    }

    /// Writes the records that `raft` has just returned.
    pub(crate) fn persist(&mut self, persist: raft::Persist, raft: &Raft) {
        let completion = persist.completion();
        let before = self.pending.back().map_or(0, |write| write.completion.number);
        assert!(completion.number > before, "write {} follows write {before}", completion.number);
        self.pending.push_back(PendingWrite { completion, then_send: persist.then_send });
        let omits_membership = raft.config().planted.is(PlantedBug::MembershipNotWritten);
        self.queued.push_back(log::Append {
            shard: self.shard,
            number: persist.number,
            hard_state: persist.hard_state,
            standing: persist.standing,
            membership: if omits_membership { None } else { persist.membership },
            restart: persist.restart,
            previous_term: persist.entries.first().and_then(|first| raft.term_at(Index(first.index.0 - 1))),
            entries: persist.entries,
        });
        self.write();
    }

    /// Passes writes to the lane while it has room. The rest waits here in order, bounded by Raft's limits.
    pub(crate) fn write(&mut self) {
        while self.queued.front().is_some_and(|append| self.lane.has_room(append)) {
            let Some(append) = self.queued.pop_front() else { return };
            let number = append.number;
            let taken = self.lane.append(append);
            assert!(taken.is_ok(), "shard {}: the lane had room for write {number}", self.shard);
        }
    }

    /// Handles the lane's report that a write is durable.
    pub(crate) fn completed(&mut self, number: u64) -> PendingWrite {
        let done = self.pending.pop_front().expect("the lane completes only writes that it was given");
        let queued = self.queued.len();
        assert!(self.pending.len() >= queued, "{queued} writes wait for the lane");
        assert_eq!(done.completion.number, number, "shard {}: writes complete in order", self.shard);
        done
    }

    /// Whether a follower has memory for a large append until it is durable. Each leader has its own
    /// window, so their sum grows with the groups. Without memory it drops the append, which a heartbeat
    /// reveals. A replica without pending writes has twice the limit, so that busy ones leave it room.
    pub(crate) fn has_memory(&self, queue_bytes_max: usize) -> bool {
        let factor = if self.pending.is_empty() { 2 } else { 1 };
        self.lane.status().queued_bytes / factor < queue_bytes_max
    }

    /// Whether records wait for room in the lane.
    pub(crate) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }
}

/// Whether a follower may drop an append of these entries.
pub(crate) fn is_large(entries: &[raft::Entry]) -> bool {
    entries.iter().map(|entry| entry.data.len()).sum::<usize>() >= LARGE_APPEND_BYTES
}

/// Copies received entries into a buffer of their own. Their data are slices of the chunk that the link
/// received, so that a single retained entry would keep the whole chunk in memory. Long entries fill their
/// chunk, and are not copied.
pub(crate) fn own_entries(entries: &mut [raft::Entry]) {
    const LONG: usize = 64 << 10;
    let short = || |entry: &&mut raft::Entry| !entry.data.is_empty() && entry.data.len() < LONG;
    let bytes = entries.iter_mut().filter(short()).map(|entry| entry.data.len()).sum();
    let mut buffer = BytesMut::with_capacity(bytes);
    for entry in entries.iter_mut().filter(short()) {
        buffer.extend_from_slice(&entry.data);
        entry.data = buffer.split().freeze();
    }
    assert!(buffer.is_empty(), "{} bytes of the buffer are unused", buffer.len());
}
