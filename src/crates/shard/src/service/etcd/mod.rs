//! The service of an etcd keyspace: keys with their history, and leases.
//!
//! | module | content |
//! |---|---|
//! | `local_reads` | reads of this node's replica, and their waits |
//! | `read_queue` | the order in which reads take their steps |
//! | `questions` | read indexes and lease times, which the leader answers |
//! | `lease_clock` | the deadlines of leases |
//! | `lease_transfer` | their remaining times at a transfer of leadership |
//! | `compactor` | automatic compaction |
//! | `deferral` | commits that a follower without readers learns later |
//! | `counters` | counts for the metrics |

mod compactor;
mod counters;
mod deferral;
mod lease_clock;
mod lease_transfer;
mod read_queue;
mod local_reads;
mod questions;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::codec::DecodeError;
use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::Instant;
use distribkv_env::metrics::keyspaces::{KeyspaceReadings, MirrorReadings};
use distribkv_env::metrics::{Metric, Readings, Totals};
use distribkv_env::os::time::unix_time_ms;
use distribkv_raft::{Body, Entry, Message, Raft, ReadState, Role};
use distribkv_state::engine::Retired;
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::machine::Machine;
use distribkv_state::mvcc::{self, Command, Progress};

use crate::fair_queue::Cost;
use crate::route::call::{self, FailureKind};
use crate::route::etcd::{self, After, Question, Request};
use crate::route::groups::Created;
use crate::route::parcel::{CallId, LeaseTimes};
use crate::runner_config::Config;
use crate::service::ApplyStep;
use crate::service::caller::{CallResult, Caller, Context};
use crate::service::etcd::questions::LeaderRead;
use crate::storage::budget::GroupMemory;
use crate::storage::files::cache::CachedBlocks;
use compactor::Compactor;
use counters::Counters;
use deferral::Deferral;
use lease_clock::LeaseClock;
use lease_transfer::LeaseTransfer;
use local_reads::LocalReads;
use questions::Questions;

/// The state, reads, leases and automatic compaction of an etcd keyspace.
pub(crate) struct Etcd {
    pub(super) state: mvcc::MvccState,
    /// The command of an entry that is applied in part. Decoding a large one costs more than a step.
    applying: Option<Command>,
    shard: ShardId,
    reads: LocalReads,
    questions: Questions,
    leases: LeaseClock,
    /// The time that a new leader adds to each lease, as in etcd.
    election_timeout: Duration,
    transfer: LeaseTransfer,
    compactor: Compactor,
    deferral: Deferral,
    counters: Counters,
    /// Whether a restore still fills it. The time of its leases begins afterwards.
    is_staged: bool,
    /// Whether it is a tenant's, whose leases have a part of the memory.
    is_created: bool,
    /// The last round of heartbeats that this replica has answered.
    answered_round: Option<(Term, u64)>,
    /// A mirror's `complete_ms` at the last measurement, and this node's time when it was first measured.
    measured_report: Cell<(u64, u64)>,
    planted: Planted,
}

impl Etcd {
    pub(super) fn new(state: mvcc::MvccState, shard: ShardId, config: &Config, now: Instant) -> Self {
        Self {
            state,
            applying: None,
            shard,
            reads: LocalReads::new(config.limits.reads_pending_max),
            questions: Questions::new(config.limits.reads_pending_max),
            leases: LeaseClock::new(now, config.planted),
            election_timeout: config.times.election(),
            transfer: LeaseTransfer::default(),
            compactor: Compactor::new(config.auto_compaction, now),
            counters: Counters::new(config.times.heartbeat()),
            deferral: Deferral::default(),
            is_staged: false,
            is_created: false,
            answered_round: None,
            measured_report: Cell::default(),
            planted: config.planted,
        }
    }

    /// Returns whether its timers have changed.
    pub(super) fn follow(&mut self, created: &Created, config: &Config, now: Instant) -> bool {
        self.is_created = true;
        let was_staged = std::mem::replace(&mut self.is_staged, created.is_staged);
        let mode = created.retention.map_or(config.auto_compaction, Into::into);
        self.compactor.set_mode(mode, now) || was_staged != self.is_staged
    }

    /// Whether a message answers a round of heartbeats again. A leader announces each commit index with a
    /// heartbeat of the current round, and the reply would only wake it. Raft tolerates its loss.
    pub(super) fn is_repeated_reply(&mut self, message: &Message) -> bool {
        let Body::HeartbeatReply { round, .. } = message.body else { return false };
        self.answered_round.replace((message.term, round)) == Some((message.term, round))
    }

    /// Accepts a read or a question.
    pub(super) fn read(&mut self, caller: Caller, request: Request, cx: &mut Context<'_, '_>) {
        let now = cx.turn.now;
        match request {
            Request::Read { query, after: After::ConfirmedWithin(wait) } => {
                self.questions.accept_read(LeaderRead { caller, query, wait_until: now + wait })
            }
            Request::Read { query, mut after } => {
                let deferred = self.deferral.read(cx);
                if let After::AppliedOrTimeout(index) = &mut after {
                    *index = deferred.max(*index);
                }
                self.reads.accept(caller, query, after, cx);
            }
            Request::Leader(question) => {
                match question {
                    // The lease must not expire while the answer waits for the followers.
                    Question::KeepAlive(lease) => {
                        self.counters.renewed_leases += u64::from(self.leases.contains(lease));
                        self.leases.renew(lease, now);
                    }
                    Question::KeepHistory(revision) => self.compactor.keep(revision, now),
                    _ => {}
                }
                self.questions.accept(caller, question, cx);
            }
            Request::Change(_) => cx.fail(&caller, FailureKind::NotProposed),
        }
    }

    /// Takes one step of an entry. The state keeps the progress, and the blocks that it still needs.
    pub(super) fn apply(
        &mut self,
        entry: &Entry,
        has_caller: bool,
        blocks: &mut CachedBlocks<'_>,
        now: Instant,
    ) -> Result<ApplyStep, DecodeError> {
        let command = match self.applying.take() {
            Some(command) => command,
            None => {
                self.counters.begin_apply(now);
                Command::decode(entry.data.clone())?
            }
        };
        if self.state.is_index_lost() {
            return Ok(ApplyStep::IndexLost);
        }
        self.state.set_has_caller(has_caller);
        let step = match self.state.apply(entry.index, &command, blocks) {
            _ if self.state.is_index_lost() => return Ok(ApplyStep::IndexLost),
            Progress::Missing(handles) => ApplyStep::Missing { handles, needs_earlier: false },
            Progress::Again => ApplyStep::Again,
            Progress::Done(outcome) => {
                self.counters.end_apply(&command, outcome.as_ref().ok(), now);
                if let Command::Grant { lease, .. } | Command::Revoke { lease } = *command.inner() {
                    self.leases.applied(lease, self.state.lease_ttl(lease), entry.index, now);
                }
                if self.leases.is_running() && !self.runs_leases() {
                    self.leases.stop();
                }
                let body =
                    || call::Body::Ordered(Box::new(etcd::Body::Changed { index: entry.index, outcome }));
                return Ok(ApplyStep::Done(has_caller.then(|| Ok((self.state.revision(), body())))));
            }
        };
        self.applying = Some(command);
        Ok(step)
    }

    pub(super) fn missing_blocks(
        &self,
        data: Bytes,
        blocks: &mut CachedBlocks<'_>,
    ) -> Option<Vec<BlockHandle>> {
        Some(self.state.prefetch(&Command::decode(data).ok()?, blocks))
    }

    /// Continues with a peer's state.
    pub(super) fn replace(&mut self, state: mvcc::MvccState) -> Retired {
        self.leases.stop();
        self.applying = None;
        std::mem::replace(&mut self.state, state).retire()
    }

    pub(super) fn measure_keyspace(&self, readings: &mut KeyspaceReadings) {
        let state = &self.state;
        (readings.revision, readings.keys, readings.bytes) =
            (state.revision().0, state.keys(), state.used_bytes());
        (readings.leases, readings.has_alarm) = (state.leases().len() as u64, state.has_alarm());
        readings.mirror = self.measure_mirror();
    }

    /// The lag depends on this node's clock, so it also grows while nothing updates the mirror. The last
    /// report may be dated by a clock that was ahead, but it is at least as old as its first measurement.
    fn measure_mirror(&self) -> MirrorReadings {
        let Some(mirror) = self.state.mirror() else { return MirrorReadings::default() };
        let (now_ms, (report, measured_ms)) = (unix_time_ms(), self.measured_report.get());
        let measured_ms = if report == mirror.complete_ms { measured_ms.min(now_ms) } else { now_ms };
        self.measured_report.set((mirror.complete_ms, measured_ms));
        let lag_ms = if mirror.complete_ms > 0 { now_ms - measured_ms.min(mirror.complete_ms) } else { 0 };
        MirrorReadings {
            stage: mirror.stage as u64,
            lag_micros: lag_ms * 1000,
            lag_revisions: mirror.source_revision.0.saturating_sub(self.state.revision().0),
            loads: mirror.loads,
            is_switching: matches!(mirror.stage, mvcc::Stage::Fencing | mvcc::Stage::Sealed),
        }
    }

    pub(super) fn measure(&self, totals: &mut Totals, readings: &mut Readings) {
        self.counters.measure(readings);
        let state = &self.state;
        totals.add(Metric::Revision, state.revision().0);
        totals.add(Metric::CompactedRevision, state.compacted().0);
        totals.add(Metric::EtcdSizeBytes, state.stored_bytes().max(state.used_bytes()).max(1));
        totals.add(Metric::Leases, state.leases().len() as u64);
        let operations = state.operations();
        totals.add(Metric::EtcdPuts, operations.puts);
        totals.add(Metric::EtcdDeletes, operations.deletes);
        totals.add(Metric::EtcdTxns, operations.txns);
        totals.add(Metric::EtcdRanges, operations.ranges);
        let mirror = self.measure_mirror();
        totals.add(Metric::MirrorStage, mirror.stage);
        totals.add(Metric::MirrorLagSeconds, mirror.lag_micros);
        totals.add(Metric::MirrorLagRevisions, mirror.lag_revisions);
        totals.add(Metric::MirrorLoads, mirror.loads);
        totals.add(Metric::MirrorSwitching, mirror.is_switching);
    }

    /// Drops a read whose caller is gone.
    pub(super) fn cancel_read(&mut self, id: CallId) {
        self.reads.cancel(id);
        self.questions.cancel_read(id);
    }

    pub(super) fn confirmed(&mut self, reads: &[ReadState], lost: &[u64], cx: &mut Context<'_, '_>) {
        for read in reads {
            for LeaderRead { caller, query, wait_until } in self.questions.confirmed(*read, &self.leases, cx)
            {
                let after = After::AppliedWithin(read.index, wait_until.since(cx.turn.now));
                self.reads.accept(caller, query, after, cx);
            }
        }
        for token in lost {
            self.questions.lost(*token, cx);
        }
        // Followers serve reads and watches, so they need each commit index at once.
        cx.raft.announce_commit();
    }

    pub(super) fn refuse(&self, command: &Command, memory: &GroupMemory) -> Option<CallResult> {
        let is_grant = matches!(command.inner(), Command::Grant { .. });
        let refusal = if self.state.mirror().is_some() && !command.is_for_mirrors() {
            // The edge repeats it until the promotion, which must not fill the log.
            mvcc::Refusal::Mirror
        } else if is_grant && self.is_created && Machine::lease_bytes(&self.state) >= memory.lease_bytes_max()
        {
            mvcc::Refusal::TooMany
        } else {
            return None;
        };
        let body = etcd::Body::Changed { index: self.state.applied(), outcome: Err(refusal) };
        Some(Ok((self.state.revision(), call::Body::Ordered(Box::new(body)))))
    }

    /// Records that a client's command is the last entry of the log.
    pub(super) fn proposed(&mut self, command: &Command, raft: &Raft) {
        self.reads.proposed();
        if let Command::Revoke { lease } = command.inner() {
            self.leases.set_term(Some(raft.term()));
            self.leases.revoke_proposed(*lease, raft.last_index());
        }
    }

    /// Accepts the times of leases from a leader that has handed over to this replica.
    pub(super) fn inherit_leases(&mut self, times: LeaseTimes) {
        self.transfer.receive(times);
    }

    pub(super) fn advance(&mut self, cx: &mut Context<'_, '_>) {
        self.follow_leadership(cx.raft, cx.turn.now);
        cx.turn.out.parcels.extend(self.transfer.take_outgoing());
        self.questions.request(cx);
        self.questions.answer(&self.state, &mut self.leases, cx);
        self.deferral.advance(cx);
        // A follower's late acknowledgement causes no other output.
        cx.raft.announce_commit();
    }

    pub(super) fn run_reads(&mut self, cost_max: Cost, cx: &mut Context<'_, '_>) -> Cost {
        self.reads.run(&self.state, cost_max, cx)
    }

    /// Whether reads can continue in the next turn.
    pub(super) fn has_work(&self) -> bool {
        self.reads.has_work()
    }

    /// Whether the read that waits for a load is a scan.
    pub(super) fn is_scan(&self, number: u64) -> bool {
        self.reads.is_scan(number)
    }

    /// Continues a read with its loaded blocks.
    pub(super) fn blocks_loaded(&mut self, number: u64, blocks: &[Block]) {
        self.reads.blocks_loaded(number, blocks);
    }

    /// A leader that `may_propose` revokes expired leases and compacts.
    pub(super) fn tick(&mut self, raft: &mut Raft, may_propose: bool, now: Instant) {
        self.follow_leadership(raft, now);
        self.counters.tick(raft, now);
        let compaction = self.compactor.due(self.state.revision(), now);
        if !may_propose || !self.leases.is_running() {
            return;
        }
        while let Some(lease) = self.leases.expired(now) {
            let Some(index) = propose(&Command::Revoke { lease }, raft) else { break };
            self.leases.revoke_proposed(lease, index);
            self.counters.expired_leases += 1;
        }
        if let Some(revision) = compaction.filter(|revision| *revision > self.state.compacted()) {
            // If the proposal fails, the next interval compacts more.
            propose(&Command::Compact { revision }, raft);
        }
    }

    /// The time until which a leader needs no tick.
    pub(super) fn idle_until(&self, now: Instant) -> Instant {
        let compaction = self.compactor.idle_until(self.state.revision(), self.state.compacted());
        if self.leases.is_running() { compaction.min(self.leases.idle_until(now)) } else { Instant::MAX }
    }

    pub(super) fn reads_due_at(&self) -> Instant {
        self.reads.due_at()
    }

    pub(super) fn sleep(&mut self, until: Instant) {
        self.leases.sleep(until);
        self.counters.sleep();
    }

    pub(super) fn wake(&mut self, now: Instant) {
        self.leases.wake(now);
    }

    pub(super) fn refuse_all(&mut self, cx: &mut Context<'_, '_>) {
        self.reads.refuse_all(cx);
        self.questions.refuse_all(cx);
    }

    /// The leases of a mirror end with the events of its source, and restart at its promotion.
    fn runs_leases(&self) -> bool {
        !self.state.is_closed()
            && (self.state.mirror().is_none() || self.planted.is(PlantedBug::MirrorExpiresLease))
    }

    /// The lease clock runs while this replica leads and has applied the entries of all earlier terms.
    fn follow_leadership(&mut self, raft: &Raft, now: Instant) {
        self.transfer.hand_over(self.shard, &mut self.leases, raft, now);
        self.leases.set_term((raft.role() == Role::Leader).then(|| raft.term()));
        let is_current =
            raft.role() == Role::Leader && raft.term_at(self.state.applied()) == Some(raft.term());
        if is_current && !self.leases.is_running() && !self.is_staged && self.runs_leases() {
            self.leases.forget_revokes(self.state.applied());
            self.leases.start(self.state.leases(), self.election_timeout, now);
        }
        if self.runs_leases() {
            self.transfer.take_over(&mut self.leases, raft, now);
        } else {
            // These times would be outdated at a promotion.
            self.transfer = LeaseTransfer::default();
        }
    }
}

fn propose(command: &Command, raft: &mut Raft) -> Option<Index> {
    let mut data = Vec::new();
    command.encode(&mut data);
    raft.propose(data.into()).ok().map(|(index, _)| index)
}
