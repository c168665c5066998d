//! Serves the log of a hashed shard to an archiver, from Raft's cache or from the lane.
//!
//! Invariant: only applied entries leave the node.

use distribkv_base::ids::{Index, Revision};
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_log::ReadError;
use distribkv_raft::Entry;

use super::Replica;
use crate::replica::calls::ReplicaCalls;
use crate::route::call::Body;
use crate::route::log::{CHUNK_BYTES_MAX, LogAnswer, LogRange};
use crate::route::parcel::CallId;
use crate::service::caller::Caller;
use crate::turn::{LogRead, ReadPurpose, Turn};

impl<E: Env> ReplicaCalls<'_, '_, E> {
    pub(in crate::replica) fn export_log(&mut self, caller: &Caller, range: LogRange) {
        let (LogRange { first, offset, .. }, raft) = (range, &*self.cx.raft);
        let mut last = range.last.min(self.service.state().applied());
        if self.cx.turn.config.planted.is(PlantedBug::UncommittedEntryArchived) {
            last = range.last.min(raft.last_index());
        }
        let answer = if first <= raft.log_start() && !self.storage.has_earlier_entries {
            LogAnswer::Released
        } else if first <= last.min(raft.persisted_index()) && raft.cached(first).is_none() {
            let (shard, purpose) = (self.cx.shard, ReadPurpose::Archive(caller.id, offset));
            let (last, bytes_max) = (last.min(raft.persisted_index()), CHUNK_BYTES_MAX);
            return self.cx.turn.out.reads.push(LogRead { shard, purpose, first, last, bytes_max });
        } else {
            LogAnswer::of_entries((first.0..=last.0).map_while(|index| raft.cached(Index(index))), offset)
        };
        self.cx.reply(caller, Ok((Revision(0), Body::Log(answer))));
    }
}

impl<E: Env> Replica<E> {
    /// Answers with the entries that the lane has read.
    pub(super) fn export_read(
        &mut self,
        id: CallId,
        offset: u32,
        result: Result<Vec<Entry>, ReadError>,
        turn: &mut Turn<'_>,
    ) {
        let answer = match result {
            Err(ReadError::Released { .. }) => LogAnswer::Released,
            result => LogAnswer::of_entries(self.entries_for_peer(id.node, result).iter(), offset),
        };
        let caller = Caller { id, stream: None, may_resend: false, deadline: turn.now };
        self.calls(turn).cx.reply(&caller, Ok((Revision(0), Body::Log(answer))));
    }
}
