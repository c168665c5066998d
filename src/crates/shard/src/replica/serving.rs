//! The calls that a replica serves: changes by proposal, reads by read index, and transfers of leadership.
//!
//! Each call is answered once. The calls of a stream are served in the order of the stream.

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Revision, ShardId, Term};
use distribkv_base::planted::PlantedBug;
use distribkv_env::{Env, Instant};
use distribkv_raft::{Raft, ReadState, Role};
use distribkv_state::engine::table::Block;
use distribkv_state::kv::{Answer, Applied, Command, Refusal};
use distribkv_state::mvcc;

use crate::event::BlocksFor;
use crate::members::GroupReport;
use crate::replica::proposals::Proposals;
use crate::replica::reads::{Read, Reading, Reads};
use crate::replica::state_machine::{IndexLost, Outcome, StateMachine};
use crate::replica::throttle::Throttle;
use crate::route::call::{Answered, Body, Failure, FailureKind};
use crate::route::etcd;
use crate::route::parcel::{Call, Parcel, Reply};
use crate::runner_config::Limits;
use crate::service::caller::{Caller, Signature};
use crate::service::streams::{StreamKey, Streams};
use crate::turn::{BlockLoad, Turn};

/// The calls in progress.
pub(crate) struct Serving {
    shard: ShardId,
    streams: Streams,
    proposals: Proposals,
    reads: Reads,
    transfers: Vec<Transfer>,
    pub(crate) throttle: Throttle,
}

/// A transfer of leadership in progress.
struct Transfer {
    caller: Caller,
    /// The term that it ends.
    term: Term,
    until: Instant,
}

impl Serving {
    pub(crate) fn new(shard: ShardId, limits: &Limits) -> Self {
        Self {
            shard,
            streams: Streams::new(limits.streams_max),
            proposals: Proposals::new(),
            reads: Reads::new(limits.reads_pending_max),
            transfers: Vec::new(),
            throttle: Throttle::default(),
        }
    }

    /// Accepts a call. Returns it if it is in no stream and can be served at once.
    pub(crate) fn accept(&mut self, call: Call, raft: &Raft, turn: &mut Turn<'_>) -> Option<Call> {
        let Some(order) = call.order else { return Some(call) };
        for refused in self.streams.accept(StreamKey::of(&call.id, &order), order, call, turn.now) {
            self.refuse_unproposed(&refused, raft, turn);
        }
        None
    }

    /// The next call of a stream that can be served.
    pub(crate) fn next_call(&mut self) -> Option<Call> {
        self.streams.next()
    }

    /// The proposals whose callers got no result of their entry.
    pub(crate) fn failed_proposals(&self) -> u64 {
        self.proposals.failed()
    }

    /// Whether a caller waits for an entry.
    pub(crate) fn has_caller(&self, index: Index) -> bool {
        self.proposals.has_caller(index)
    }

    /// Whether the read that waits for a load is a scan.
    pub(crate) fn is_scan(&self, number: u64) -> bool {
        self.reads.is_scan(number)
    }

    /// Refuses the calls of streams that follow a refused one.
    pub(crate) fn refuse_followers(&mut self, raft: &Raft, turn: &mut Turn<'_>) {
        for refused in self.streams.take_refused() {
            self.refuse_unproposed(&refused, raft, turn);
        }
    }

    /// Refuses a call before it is proposed.
    fn refuse_unproposed(&self, call: &Call, raft: &Raft, turn: &mut Turn<'_>) {
        let outcome = Err(Signature::of(self.shard, raft).failure(FailureKind::NotProposed));
        turn.out.parcels.push((call.id.node, Parcel::Reply(Reply { id: call.id, outcome })));
    }

    /// Proposes a command.
    pub(crate) fn propose(
        &mut self,
        command: &Command,
        caller: Caller,
        raft: &mut Raft,
        turn: &mut Turn<'_>,
    ) {
        let data = self.proposals.encode(command);
        self.propose_encoded(data, caller, raft, turn);
    }

    /// Proposes an encoded command. Returns whether it is in the log.
    pub(crate) fn propose_encoded(
        &mut self,
        data: Bytes,
        caller: Caller,
        raft: &mut Raft,
        turn: &mut Turn<'_>,
    ) -> bool {
        let result = self.proposals.propose(data, caller, raft);
        let is_proposed = result.is_ok();
        match result {
            Ok(None) => {}
            Ok(Some(earlier)) => self.fail(earlier, FailureKind::OutcomeUnknown, raft, turn),
            Err((caller, kind)) => self.fail(caller, kind, raft, turn),
        }
        is_proposed
    }

    /// Answers the caller that waits for the last applied entry of the etcd keyspace.
    pub(crate) fn ordered_applied(
        &mut self,
        state: &mvcc::State,
        term: Term,
        outcome: Result<mvcc::Answer, mvcc::Refusal>,
        raft: &Raft,
        turn: &mut Turn<'_>,
    ) {
        let index = state.applied();
        match self.proposals.applied(index, term) {
            Some((caller, true)) => {
                let body = etcd::Body::Changed { index, outcome };
                Signature::of(self.shard, raft).reply(&caller, state.revision(), body, turn);
            }
            Some((caller, false)) => self.fail(caller, FailureKind::NotProposed, raft, turn),
            None => {}
        }
    }

    /// Answers the caller that waits for an entry with the outcome of that entry.
    pub(crate) fn entry_applied(
        &mut self,
        index: Index,
        term: Term,
        outcome: Result<Applied, Refusal>,
        raft: &Raft,
        turn: &mut Turn<'_>,
    ) {
        match self.proposals.applied(index, term) {
            Some((caller, true)) => {
                let signature = Signature::of(self.shard, raft);
                let outcome = match outcome {
                    Ok(applied) => Ok(signature.answer(applied.revision, Body::Command(applied.answer))),
                    Err(refusal) => Err(signature.failure(FailureKind::Refused(refusal))),
                };
                self.reply(caller, outcome, turn);
            }
            Some((caller, false)) => self.fail(caller, FailureKind::NotProposed, raft, turn),
            None => {}
        }
    }

    /// Handles the no-op that begins a term: the remaining proposals of earlier terms will never be applied.
    pub(crate) fn noop_applied(&mut self, index: Index, term: Term, raft: &Raft, turn: &mut Turn<'_>) {
        if let Some((caller, is_own)) = self.proposals.applied(index, term) {
            assert!(!is_own, "the no-op of term {term} at {index} was proposed by a caller");
            self.fail(caller, FailureKind::NotProposed, raft, turn);
        }
        self.refuse_older(term, raft, turn);
    }

    fn refuse_older(&mut self, term: Term, raft: &Raft, turn: &mut Turn<'_>) {
        for caller in self.proposals.take_older(term) {
            self.fail(caller, FailureKind::NotProposed, raft, turn);
        }
    }

    /// Handles the installation of a table: the outcomes of the entries that it includes are unknown.
    pub(crate) fn table_installed(&mut self, last: Index, raft: &Raft, turn: &mut Turn<'_>) {
        for caller in self.proposals.take_until(last) {
            self.fail(caller, FailureKind::OutcomeUnknown, raft, turn);
        }
        self.refuse_older(raft.term_at(last).unwrap_or_default(), raft, turn);
    }

    /// Begins a linearizable read.
    pub(crate) fn begin_read(&mut self, read: Read, raft: &mut Raft, turn: &mut Turn<'_>) {
        if let Err((caller, kind)) = self.reads.begin(read, raft) {
            self.fail(caller, kind, raft, turn);
        }
    }

    /// Retries the reads that wait for the first commit of the term.
    pub(crate) fn retry_early_reads(&mut self, raft: &mut Raft, turn: &mut Turn<'_>) {
        let has_committed_in_term = raft.term_at(raft.commit()) == Some(raft.term());
        if raft.role() != Role::Leader || has_committed_in_term {
            for read in self.reads.take_early() {
                self.begin_read(read, raft, turn);
            }
        }
    }

    /// Continues the reads whose read indexes a quorum has confirmed.
    pub(crate) fn reads_confirmed<E: Env>(
        &mut self,
        reads: &[ReadState],
        machine: &StateMachine<E>,
        raft: &Raft,
        turn: &mut Turn<'_>,
    ) {
        machine.prefetch(self.reads.keys_of(reads));
        for state in reads {
            let is_applied =
                machine.applied() >= state.index || turn.config.planted.is(PlantedBug::ReadBeforeApplied);
            if let Some(read) = self.reads.confirmed(state, is_applied) {
                self.answer(read.into(), machine, raft, turn);
            }
        }
    }

    /// Fails a read because leadership was lost before a quorum confirmed its index.
    pub(crate) fn read_lost(&mut self, token: u64, raft: &Raft, turn: &mut Turn<'_>) {
        if let Some(read) = self.reads.lost(token) {
            self.fail(read.caller, FailureKind::NotProposed, raft, turn);
        }
    }

    /// Answers the reads whose index is applied.
    pub(crate) fn answer_applied_reads<E: Env>(
        &mut self,
        machine: &StateMachine<E>,
        raft: &Raft,
        turn: &mut Turn<'_>,
    ) {
        machine.prefetch(self.reads.applied_keys(machine.applied()));
        while let Some(read) = self.reads.next_applied(machine.applied()) {
            self.answer(read.into(), machine, raft, turn);
        }
    }

    /// Answers a read, or loads the blocks that it needs.
    pub(crate) fn answer<E: Env>(
        &mut self,
        mut reading: Reading,
        machine: &StateMachine<E>,
        raft: &Raft,
        turn: &mut Turn<'_>,
    ) {
        let Reading { read, run, pinned } = &mut reading;
        match machine.query(&read.query, run, pinned) {
            Ok(Outcome::Done(Ok((revision, answer)))) => {
                let answered = Signature::of(self.shard, raft).answer(revision, Body::Query(answer));
                self.reply(reading.read.caller, Ok(answered), turn);
            }
            Ok(Outcome::Done(Err(refusal))) => {
                self.fail(reading.read.caller, FailureKind::Refused(refusal), raft, turn);
            }
            Ok(Outcome::Missing(handles)) => match self.reads.load(reading) {
                Ok(number) => {
                    let waiter = BlocksFor::Read(number);
                    turn.out.loads.push(BlockLoad { shard: self.shard, waiter, handles, view: None });
                }
                Err(caller) => self.fail(caller, FailureKind::Overloaded, raft, turn),
            },
            // Another replica may answer.
            Err(IndexLost) => self.fail(reading.read.caller, FailureKind::NotProposed, raft, turn),
        }
    }

    /// Continues a read with its loaded blocks.
    pub(crate) fn blocks_loaded<E: Env>(
        &mut self,
        number: u64,
        blocks: &[Block],
        machine: &StateMachine<E>,
        raft: &Raft,
        turn: &mut Turn<'_>,
    ) {
        if let Some(mut reading) = self.reads.loaded(number) {
            reading.pinned.add(blocks);
            self.answer(reading, machine, raft, turn);
        }
    }

    /// Refuses the pending reads, because the state is damaged. Another replica may serve them.
    pub(crate) fn refuse_reads(&mut self, raft: &Raft, turn: &mut Turn<'_>) {
        for caller in self.reads.take_all() {
            self.fail(caller, FailureKind::NotProposed, raft, turn);
        }
    }

    /// Transfers leadership. `revision` is that of the state.
    pub(crate) fn begin_transfer(
        &mut self,
        to: Option<NodeId>,
        caller: Caller,
        revision: Revision,
        raft: &mut Raft,
        turn: &mut Turn<'_>,
    ) {
        let is_leader = raft.role() == Role::Leader;
        if is_leader && to == Some(turn.config.node()) {
            return self.transferred(caller, revision, turn.config.node(), raft, turn);
        }
        if !is_leader {
            return self.fail(caller, FailureKind::NotProposed, raft, turn);
        }
        let until = turn.now + turn.config.times.election() * 2;
        match raft.transfer(to) {
            Ok(_) => self.transfers.push(Transfer { caller, term: raft.term(), until }),
            Err(_) => self.fail(caller, FailureKind::TransferFailed, raft, turn),
        }
    }

    fn transferred(
        &mut self,
        caller: Caller,
        revision: Revision,
        leader: NodeId,
        raft: &Raft,
        turn: &mut Turn<'_>,
    ) {
        let answered = Signature::of(self.shard, raft).answer(revision, Body::Transferred { leader });
        self.reply(caller, Ok(answered), turn);
    }

    /// Answers with what a leader knows about the members.
    pub(crate) fn report_members(&mut self, caller: Caller, raft: &Raft, turn: &mut Turn<'_>) {
        if raft.leader() != Some(raft.id()) {
            return self.fail(caller, FailureKind::NotProposed, raft, turn);
        }
        let report = GroupReport { settled: raft.settled_revision().unwrap_or(0), ready: raft.ready_nodes() };
        let answered = Signature::of(self.shard, raft).answer(Revision(0), Body::Members(report));
        self.reply(caller, Ok(answered), turn);
    }

    /// Whether a transfer is in progress.
    pub(crate) fn is_transferring(&self) -> bool {
        !self.transfers.is_empty()
    }

    /// Answers the finished transfers, and fails the overdue ones.
    pub(crate) fn settle_transfers(&mut self, revision: Revision, raft: &Raft, turn: &mut Turn<'_>) {
        let other = raft.leader().filter(|leader| *leader != turn.config.node());
        for transfer in std::mem::take(&mut self.transfers) {
            if let Some(leader) = other.filter(|_| raft.term() > transfer.term) {
                self.transferred(transfer.caller, revision, leader, raft, turn);
            } else if turn.now >= transfer.until {
                self.fail(transfer.caller, FailureKind::TransferFailed, raft, turn);
            } else {
                self.transfers.push(transfer);
            }
        }
    }

    /// Handles the loss of leadership. The next leader may still commit the pending changes. Callers that
    /// may resend, and those in a stream, are informed at once that the outcome is unknown. Any other
    /// caller waits until its change or an entry of a later term is applied.
    pub(crate) fn deposed(&mut self, revision: Revision, raft: &Raft, turn: &mut Turn<'_>) {
        for read in self.reads.take_early() {
            self.fail(read.caller, FailureKind::NotProposed, raft, turn);
        }
        if turn.config.planted.is(PlantedBug::ReplyFromDeposedLeader) {
            for caller in self.proposals.take_where(|_| true) {
                let answer = Answer::Append { succeeded: true, length: 0, version: 1 };
                let answered = Signature::of(self.shard, raft).answer(revision, Body::Command(answer));
                self.reply(caller, Ok(answered), turn);
            }
        }
        for caller in self.proposals.take_where(|caller| caller.may_resend || caller.stream.is_some()) {
            self.fail(caller, FailureKind::OutcomeUnknown, raft, turn);
        }
        for call in self.streams.close_all() {
            self.refuse_unproposed(&call, raft, turn);
        }
    }

    /// Drops idle streams and, on a follower, the callers whose deadline has passed.
    pub(crate) fn sweep(&mut self, is_leader: bool, now: Instant) {
        if !is_leader {
            for caller in self.proposals.take_expired(now) {
                if let Some((key, order)) = caller.stream {
                    self.streams.ended(key, order, true);
                }
            }
        }
        self.streams.forget_idle(now);
    }

    /// Fails a call.
    pub(crate) fn fail(&mut self, caller: Caller, kind: FailureKind, raft: &Raft, turn: &mut Turn<'_>) {
        let failure = Signature::of(self.shard, raft).failure(kind);
        self.reply(caller, Err(failure), turn);
    }

    fn reply(&mut self, caller: Caller, outcome: Result<Answered, Failure>, turn: &mut Turn<'_>) {
        if let Some((key, order)) = caller.stream {
            let is_refusal = matches!(&outcome, Err(failure) if !failure.is_decision());
            self.streams.ended(key, order, is_refusal);
        }
        turn.out.parcels.push((caller.id.node, Parcel::Reply(Reply { id: caller.id, outcome })));
    }
}
