//! Measures how long entries take from their proposal to their commit: one entry at a time, on the leader.

use distribkv_base::ids::{Index, Term};
use distribkv_env::Instant;
use distribkv_env::stages::{Stage, Stages};
use distribkv_raft::{Persist, Raft, Role};

/// The entry that is being measured.
#[derive(Default)]
pub(crate) struct ReplicationTimer {
    measured: Option<(Index, Term, Instant)>,
}

impl ReplicationTimer {
    /// On a leader, records the proposal time of the newest entry unless another one is being measured.
    pub(crate) fn proposed(&mut self, persist: &Persist, raft: &Raft, now: Instant) {
        if raft.role() == Role::Leader && self.measured.is_none() {
            self.measured = persist.entries.last().map(|entry| (entry.index, entry.term, now));
        }
    }

    /// Counts `entries` newly committed entries up to `commit`, and measures the recorded one if it is among
    /// them. If the term has changed, its index may hold another entry, which is not measured.
    pub(crate) fn committed(
        &mut self,
        commit: Index,
        entries: u64,
        raft: &Raft,
        now: Instant,
        stages: Option<&Stages>,
    ) {
        let measured = self.measured.take_if(|(index, _, _)| *index <= commit);
        let Some(stages) = stages else { return };
        if raft.role() != Role::Leader {
            return;
        }
        match measured.filter(|(_, term, _)| raft.term() == *term) {
            Some((_, _, since)) => stages.add(Stage::Replicate, now.since(since), entries),
            None if entries > 0 => stages.count(Stage::Replicate, entries),
            None => {}
        }
    }
}
