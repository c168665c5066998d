//! Linearizable reads on the leader's node. The replica gets their read index itself, so a caller on another
//! core sends one message.
//!
//! Invariant: reads share a confirmation only if all of them arrived before it was requested.

use std::collections::BTreeMap;

use distribkv_env::Instant;
use distribkv_raft::Raft;
use distribkv_state::mvcc::Query;

use crate::route::parcel::CallId;
use crate::service::caller::Caller;

/// Distinguishes the tokens from those of the replica's questions.
const TOKEN_BIT: u64 = 1 << 63;

pub(super) struct LeaderRead {
    pub(super) caller: Caller,
    pub(super) query: Query,
    /// The end of its wait for the read index to be applied.
    pub(super) wait_until: Instant,
}

/// The reads that wait for their read index. The limit of each core's calls bounds them.
#[derive(Default)]
pub(super) struct LeaderReads {
    arrived: Vec<LeaderRead>,
    unconfirmed: BTreeMap<u64, Vec<LeaderRead>>,
    last_token: u64,
}

impl LeaderReads {
    pub(super) fn accept(&mut self, read: LeaderRead) {
        self.arrived.push(read);
    }

    /// Drops a read whose caller is gone.
    pub(super) fn cancel(&mut self, id: CallId) {
        for reads in self.unconfirmed.values_mut().chain([&mut self.arrived]) {
            reads.retain(|read| read.caller.id != id);
        }
    }

    /// Requests one confirmation for the new reads. Returns them if Raft refuses that.
    pub(super) fn request(&mut self, raft: &mut Raft) -> Vec<LeaderRead> {
        let (reads, token) = (std::mem::take(&mut self.arrived), (self.last_token + 1) | TOKEN_BIT);
        if reads.is_empty() || raft.read(token).is_err() {
            return reads;
        }
        self.last_token = token;
        self.unconfirmed.insert(token, reads);
        Vec::new()
    }

    /// Takes the reads of a confirmation that has arrived or is lost.
    pub(super) fn take(&mut self, token: u64) -> Vec<LeaderRead> {
        self.unconfirmed.remove(&token).unwrap_or_default()
    }

    pub(super) fn take_all(&mut self) -> Vec<LeaderRead> {
        std::mem::take(&mut self.unconfirmed).into_values().flatten().chain(self.arrived.drain(..)).collect()
    }
}
