//! Decides whether a replica can serve a call now, and passes the call to the part that serves it.

use distribkv_base::ids::{ShardId, Term};
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_raft::{Raft, Role, Standing};

use crate::calls::is_cancellation;
use crate::replica::applying::Applying;
use crate::replica::lag::Lag;
use crate::replica::leadership_balance::LeaderConditions;
use crate::replica::log_writer::LogWriter;
use crate::replica::reads::Read;
use crate::replica::repair::Repair;
use crate::replica::serving::Serving;
use crate::replica::state_machine::StateMachine;
use crate::replica::throttle::Admission;
use crate::route::call::{Consistency, FailureKind, Request};
use crate::route::etcd::{self, After};
use crate::route::parcel::Call;
use crate::route::place::GroupKind;
use crate::runner_config::Config;
use crate::service::caller::Caller;
use crate::service::etcd::Ordered;
use crate::storage::flush_schedule::SnapshotSchedule;
use crate::storage::space::{DiskSpace, Pressure, grows};
use crate::turn::Turn;

/// The parts of a replica that a call borrows.
pub(crate) struct ReplicaCalls<'a, E: Env> {
    pub(crate) shard: ShardId,
    pub(crate) group: GroupKind,
    pub(crate) serving: &'a mut Serving,
    pub(crate) ordered: Option<&'a mut Ordered>,
    pub(crate) raft: &'a mut Raft,
    pub(crate) log: &'a LogWriter<E>,
    pub(crate) machine: &'a StateMachine<E>,
    pub(crate) applying: &'a Applying,
    pub(crate) snapshots: &'a SnapshotSchedule,
    pub(crate) repair: &'a Repair,
    pub(crate) disk: &'a DiskSpace,
    pub(crate) lag: &'a mut Lag,
}

impl<E: Env> ReplicaCalls<'_, E> {
    /// Accepts a call, in the order of its stream if it has one.
    pub(crate) fn accept(&mut self, call: Call, turn: &mut Turn<'_>) {
        if is_cancellation(&call)
            && let Some(ordered) = &mut self.ordered
        {
            return ordered.cancel_read(call.id);
        }
        let admission = self.serving.throttle.admit(call, turn.now);
        self.follow(admission, turn);
    }

    fn follow(&mut self, admission: Admission, turn: &mut Turn<'_>) {
        match admission {
            Admission::Now(call) => self.admit(call, turn),
            Admission::Queued => {}
            Admission::Refused(call) => {
                self.serving.fail(Caller::of(&call, turn.now), FailureKind::Overloaded, self.raft, turn)
            }
        }
    }

    /// Serves the calls that the throttle no longer delays.
    pub(crate) fn serve_throttled(&mut self, turn: &mut Turn<'_>) {
        while let Some(admission) = self.serving.throttle.next(turn.now) {
            self.follow(admission, turn);
        }
        turn.out.is_held_back |= self.serving.throttle.has_queued();
    }

    fn admit(&mut self, call: Call, turn: &mut Turn<'_>) {
        match self.serving.accept(call, self.raft, turn) {
            Some(call) => self.serve(call, turn),
            None => self.serve_streams(turn),
        }
    }

    /// Serves the calls of streams that no longer wait for earlier ones.
    pub(crate) fn serve_streams(&mut self, turn: &mut Turn<'_>) {
        while let Some(call) = self.serving.next_call() {
            self.serve(call, turn);
            self.serving.refuse_followers(self.raft, turn);
        }
        self.serving.refuse_followers(self.raft, turn);
    }

    /// Serves the next call.
    fn serve(&mut self, call: Call, turn: &mut Turn<'_>) {
        let caller = Caller::of(&call, turn.now);
        match call.request {
            // No valid peer sends a request for the other state machine.
            Request::Query { .. } | Request::Command(_) if self.ordered.is_some() => {
                self.serving.fail(caller, FailureKind::NotProposed, self.raft, turn);
            }
            Request::Ordered(request) => self.serve_ordered(*request, caller, call.term, turn),
            Request::Query { query, consistency } => self.read(Read { caller, query }, consistency, turn),
            Request::Command(command) => {
                // Users and roles are small, and a permission must be revocable on a full disk.
                let is_system = self.group == GroupKind::System;
                let refusal = self.refusal(grows(&command) && !is_system, call.term, turn.config);
                match refusal {
                    Some(kind) => self.serving.fail(caller, kind, self.raft, turn),
                    None => self.serving.propose(&command, caller, self.raft, turn),
                }
            }
            Request::Transfer { to } => {
                let revision = self.machine.state().revision();
                self.serving.begin_transfer(to, caller, revision, self.raft, turn);
            }
            Request::Members => self.serving.report_members(caller, self.raft, turn),
        }
    }

    fn serve_ordered(
        &mut self,
        request: etcd::Request,
        caller: Caller,
        term: Option<Term>,
        turn: &mut Turn<'_>,
    ) {
        let is_damaged = self.repair.is_state_damaged();
        let refusal = match &request {
            etcd::Request::Change(command) => {
                // The end of a full log is reserved for entries of the usual size.
                let needs_space = command.grows() || command.encoded_len() > etcd::PLAIN_ENTRY_BYTES_MAX;
                self.refusal(needs_space, term, turn.config)
            }
            etcd::Request::Leader(_) => is_damaged.then_some(FailureKind::NotProposed),
            etcd::Request::Read { after: After::ConfirmedWithin(_), .. } => {
                is_damaged.then_some(FailureKind::NoLeader)
            }
            etcd::Request::Read { after: After::Applied(index) | After::AppliedWithin(index, _), .. } => {
                self.lag.note_committed(*index);
                // A fetch of all data outlasts the deadline, and clients retry a read on another node.
                let lacks_data = self.raft.awaits_table() && self.is_incomplete();
                (is_damaged || lacks_data).then_some(FailureKind::Damaged)
            }
            etcd::Request::Read { .. } => self.stale_refusal(turn.config),
        };
        let (Some(ordered), None) = (&mut self.ordered, refusal) else {
            return self.serving.fail(caller, refusal.unwrap_or(FailureKind::NotProposed), self.raft, turn);
        };
        match request {
            // The sender recognizes its entry by these bytes: see `term_end`.
            etcd::Request::Change(command) => {
                let mut data = Vec::with_capacity(command.encoded_len());
                command.encode(&mut data);
                if self.serving.propose_encoded(data.into(), caller, self.raft, turn) {
                    ordered.proposed(&command, self.raft);
                }
            }
            etcd::Request::Leader(question) => ordered.ask(caller, question, self.raft, turn),
            etcd::Request::Read { query, after } => ordered.read(caller, query, after, self.raft, turn),
        }
    }

    fn read(&mut self, read: Read, consistency: Consistency, turn: &mut Turn<'_>) {
        match consistency {
            // The next leader can serve the read.
            Consistency::Linearizable if self.repair.is_state_damaged() => {
                self.serving.fail(read.caller, FailureKind::NotProposed, self.raft, turn);
            }
            Consistency::Linearizable => self.serving.begin_read(read, self.raft, turn),
            Consistency::Stale => match self.stale_refusal(turn.config) {
                Some(kind) => self.serving.fail(read.caller, kind, self.raft, turn),
                None => self.serving.answer(read.into(), self.machine, self.raft, turn),
            },
        }
    }

    /// Whether the applied state may be empty or very old, because the replica is new or has lost its log.
    fn is_incomplete(&self) -> bool {
        matches!(self.raft.standing(), Standing::Forgetful { .. }) || self.lag.is_filling(self.raft)
    }

    /// Returns the reason if the state of this replica must not be read now, even by a stale read.
    fn stale_refusal(&self, config: &Config) -> Option<FailureKind> {
        if self.repair.is_state_damaged() || self.is_incomplete() {
            return Some(FailureKind::Damaged);
        }
        // The read is retried until the replay ends, unless the replay waits for disk space. An outdated
        // access policy is not served even then.
        let is_stuck = self.group != GroupKind::System
            && self.disk.is_short()
            && config.snapshots.is_memory_full(self.machine.state().memtable_bytes());
        (self.applying.is_replaying(self.machine.applied()) && !is_stuck).then_some(FailureKind::NotProposed)
    }

    /// Returns the reason if a command must not be proposed now. `term` is the one that its sender knows.
    fn refusal(&self, grows: bool, term: Option<Term>, config: &Config) -> Option<FailureKind> {
        if !term.is_some_and(|term| self.raft.leads_in(term)) {
            let is_forgiven =
                self.raft.role() == Role::Leader && config.planted.is(PlantedBug::ProposedInLaterTerm);
            return (!is_forgiven).then_some(FailureKind::NotProposed);
        }
        let pressure = Pressure {
            is_log_full: self.log.lane().is_exhausted(),
            segment_bytes: self.log.lane().segment_bytes(),
            table_bytes: &|| self.machine.flush_bytes(&config.snapshots) + self.log.lane().wanted_bytes(),
            found_disk_full: self.snapshots.found_disk_full(),
            memtable_bytes: self.machine.state().memtable_bytes(),
        };
        let kind = self.disk.refusal(grows, &pressure, &config.snapshots)?;
        let conditions = LeaderConditions {
            shard: self.shard,
            lane: self.log.lane(),
            is_disk_short: self.disk.is_short(),
        };
        // The sender retries the command at the next leader.
        let is_passed_on =
            matches!(kind, FailureKind::DiskFull { .. }) && conditions.yields_for_space(self.raft);
        Some(if is_passed_on { FailureKind::NotProposed } else { kind })
    }
}
