//! The parts that only a replica of the etcd keyspace has.
//!
//! | module | content |
//! |---|---|
//! | `local_reads` | reads of this node's replica, and their waits |
//! | `read_queue` | the order in which reads take their steps |
//! | `leader_reads` | reads for which the replica gets the read index itself |
//! | `questions` | read indexes and lease times, which the leader answers |
//! | `lease_clock` | the deadlines of leases |
//! | `lease_transfer` | their remaining times at a transfer of leadership |
//! | `compactor` | automatic compaction |
//!
//! Changes take the same path as those of other shards.

mod compactor;
mod lease_clock;
mod lease_transfer;
mod leader_reads;
mod read_queue;
mod local_reads;
mod questions;

#[cfg(test)]
mod tests;

use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_env::{Env, Instant};
use distribkv_raft::{Body, Message, Raft, ReadState, Role};
use distribkv_state::engine::table::Block;
use distribkv_state::mvcc::{self, Command, Query};

use crate::replica::state_machine::StateMachine;
use crate::route::call::FailureKind;
use crate::route::etcd::{After, Question};
use crate::route::parcel::{CallId, LeaseTimes};
use crate::runner_config::Config;
use crate::service::caller::{Caller, Signature};
use crate::turn::Turn;
use compactor::Compactor;
use leader_reads::{LeaderRead, LeaderReads};
use lease_clock::LeaseClock;
use lease_transfer::LeaseTransfer;
use local_reads::LocalReads;
use questions::Questions;

/// The reads, leases and automatic compaction of the etcd keyspace.
pub(crate) struct Ordered {
    shard: ShardId,
    reads: LocalReads,
    leader_reads: LeaderReads,
    questions: Questions,
    leases: LeaseClock,
    transfer: LeaseTransfer,
    compactor: Compactor,
    /// The last round of heartbeats that this replica has answered.
    answered_round: Option<(Term, u64)>,
}

impl Ordered {
    pub(crate) fn new(shard: ShardId, config: &Config, now: Instant) -> Self {
        Self {
            shard,
            reads: LocalReads::new(shard, config.limits.reads_pending_max),
            leader_reads: LeaderReads::default(),
            questions: Questions::new(config.limits.reads_pending_max),
            leases: LeaseClock::new(now, config.planted),
            transfer: LeaseTransfer::default(),
            compactor: Compactor::new(config.auto_compaction, now),
            answered_round: None,
        }
    }

    /// Whether a message answers a round of heartbeats again. A leader announces each commit index with a
    /// heartbeat of the current round, and the reply would only wake it. Raft tolerates its loss.
    pub(crate) fn is_repeated_reply(&mut self, message: &Message) -> bool {
        let Body::HeartbeatReply { round, .. } = message.body else { return false };
        self.answered_round.replace((message.term, round)) == Some((message.term, round))
    }

    /// Accepts a read of this replica.
    pub(crate) fn read(
        &mut self,
        caller: Caller,
        query: Query,
        after: After,
        raft: &Raft,
        turn: &mut Turn<'_>,
    ) {
        if let After::ConfirmedWithin(wait) = after {
            let wait_until = turn.now + wait;
            return self.leader_reads.accept(LeaderRead { caller, query, wait_until });
        }
        self.reads.accept(caller, query, after, Signature::of(self.shard, raft), turn);
    }

    /// Drops a read whose caller is gone.
    pub(crate) fn cancel_read(&mut self, id: CallId) {
        self.reads.cancel(id);
        self.leader_reads.cancel(id);
    }

    /// Accepts a question to the leader.
    pub(crate) fn ask(&mut self, caller: Caller, question: Question, raft: &mut Raft, turn: &mut Turn<'_>) {
        // The lease must not expire while the answer waits for the followers.
        if let Question::KeepAlive(lease) = question {
            self.leases.renew(lease, turn.now);
        }
        if let Question::KeepHistory(revision) = question {
            self.compactor.keep(revision, turn.now);
        }
        self.questions.accept(caller, question, Signature::of(self.shard, raft), raft, turn);
    }

    /// Handles the read indexes that a quorum has confirmed, and those that it will not confirm.
    pub(crate) fn confirmed(&mut self, reads: &[ReadState], lost: &[u64], raft: &Raft, turn: &mut Turn<'_>) {
        let signature = Signature::of(self.shard, raft);
        self.questions.confirmed(reads, lost, &self.leases, signature, turn);
        for &ReadState { token, index } in reads {
            for LeaderRead { caller, query, wait_until } in self.leader_reads.take(token) {
                let after = After::AppliedWithin(index, wait_until.since(turn.now));
                self.reads.accept(caller, query, after, signature, turn);
            }
        }
        for token in lost {
            refuse_unconfirmed(self.leader_reads.take(*token), signature, turn);
        }
    }

    /// Records that a client's command is the last entry of the log.
    pub(crate) fn proposed(&mut self, command: &Command, raft: &Raft) {
        self.reads.proposed();
        if let Command::Revoke { lease } = command.inner() {
            self.leases.set_term(Some(raft.term()));
            self.leases.revoke_proposed(*lease, raft.last_index());
        }
    }

    /// Records that the last applied entry was a Grant or a Revoke of this lease.
    pub(crate) fn lease_changed(&mut self, lease: mvcc::LeaseId, state: &mvcc::State, now: Instant) {
        self.leases.applied(lease, state.lease_ttl(lease), state.applied(), now);
    }

    /// Accepts the times of leases from a leader that has handed over to this replica.
    pub(crate) fn inherit_leases(&mut self, times: LeaseTimes) {
        self.transfer.receive(times);
    }

    /// Answers the questions that no longer wait. This may leave work for Raft.
    pub(crate) fn answer_questions(&mut self, state: &mvcc::State, raft: &mut Raft, turn: &mut Turn<'_>) {
        self.follow_leadership(state, raft, turn.now);
        turn.out.parcels.extend(self.transfer.take_outgoing());
        let signature = Signature::of(self.shard, raft);
        refuse_unconfirmed(self.leader_reads.request(raft), signature, turn);
        self.questions.retry_early(signature, raft, turn);
        self.questions.answer(state, &mut self.leases, signature, turn);
    }

    /// Does one turn's work on the reads.
    pub(crate) fn run_reads<E: Env>(&mut self, machine: &StateMachine<E>, raft: &Raft, turn: &mut Turn<'_>) {
        self.reads.run(machine, Signature::of(self.shard, raft), turn);
    }

    /// Whether reads can continue in the next turn.
    pub(crate) fn has_work(&self) -> bool {
        self.reads.has_work()
    }

    /// Whether the read that waits for a load is a scan.
    pub(crate) fn is_scan(&self, number: u64) -> bool {
        self.reads.is_scan(number)
    }

    /// Continues a read with its loaded blocks.
    pub(crate) fn blocks_loaded(&mut self, number: u64, blocks: &[Block]) {
        self.reads.blocks_loaded(number, blocks);
    }

    /// A leader that `may_propose` revokes expired leases and compacts.
    pub(crate) fn tick(&mut self, state: &mvcc::State, raft: &mut Raft, may_propose: bool, now: Instant) {
        self.follow_leadership(state, raft, now);
        let compaction = self.compactor.due(state.revision(), now);
        if !may_propose || !self.leases.is_running() {
            return;
        }
        while let Some(lease) = self.leases.expired(now) {
            let Some(index) = propose(&Command::Revoke { lease }, raft) else { break };
            self.leases.revoke_proposed(lease, index);
        }
        if let Some(revision) = compaction.filter(|revision| *revision > state.compacted()) {
            // If the proposal fails, the next interval compacts more.
            propose(&Command::Compact { revision }, raft);
        }
    }

    /// Refuses all pending calls, because the state is damaged.
    pub(crate) fn refuse_all(&mut self, raft: &Raft, turn: &mut Turn<'_>) {
        let signature = Signature::of(self.shard, raft);
        self.reads.refuse_all(signature, turn);
        refuse_unconfirmed(self.leader_reads.take_all(), signature, turn);
        self.questions.refuse_all(signature, turn);
    }

    /// Handles a state that was replaced by a peer's.
    pub(crate) fn state_replaced(&mut self) {
        self.leases.stop();
    }

    /// The lease clock runs while this replica leads and has applied the entries of all earlier terms.
    fn follow_leadership(&mut self, state: &mvcc::State, raft: &Raft, now: Instant) {
        self.transfer.hand_over(self.shard, &mut self.leases, raft, now);
        self.leases.set_term((raft.role() == Role::Leader).then(|| raft.term()));
        let is_current = raft.role() == Role::Leader && raft.term_at(state.applied()) == Some(raft.term());
        if is_current && !self.leases.is_running() {
            self.leases.forget_revokes(state.applied());
            self.leases.start(state.leases(), now);
        }
        self.transfer.take_over(&mut self.leases, raft, now);
    }
}

/// Their callers then ask the leader for a read index.
fn refuse_unconfirmed(reads: Vec<LeaderRead>, signature: Signature, turn: &mut Turn<'_>) {
    for read in reads {
        signature.refuse(&read.caller, FailureKind::NoLeader, turn);
    }
}

fn propose(command: &Command, raft: &mut Raft) -> Option<Index> {
    let mut data = Vec::new();
    command.encode(&mut data);
    raft.propose(data.into()).ok().map(|(index, _)| index)
}
