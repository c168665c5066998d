//! Decides whether a replica can serve a call now, and passes the call to the part that serves it.
//!
//! Each call is answered once. The calls of a stream are served in the order of the stream.

use distribkv_base::ids::{Revision, Term};
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::members::GroupReport;
use distribkv_cluster::place::GroupKind;
use distribkv_env::Env;
use distribkv_log::Lane;
use distribkv_raft::{Role, Standing};

use crate::calls::is_cancellation;
use crate::replica::applying::Applying;
use crate::replica::lag::Lag;
use crate::replica::leadership_balance::LeaderConditions;
use crate::replica::proposals::Proposals;
use crate::replica::throttle::{Admission, SHARED_BYTES_MAX, Throttle};
use crate::replica::transfers::Transfers;
use crate::route::call::{Body, FailureKind};
use crate::route::parcel::Call;
use crate::runner_config::Config;
use crate::service::Service;
use crate::service::caller::{Caller, Context};
use crate::service::demand::Demand;
use crate::service::streams::{StreamKey, Streams};
use crate::storage::group::{GroupStorage, Load, Wait};

/// The parts of a replica that a call borrows.
pub(crate) struct ReplicaCalls<'a, 't, E: Env> {
    pub(super) cx: Context<'a, 't>,
    pub(super) service: &'a mut Service,
    pub(super) proposals: &'a mut Proposals,
    pub(super) transfers: &'a mut Transfers,
    pub(super) throttle: &'a mut Throttle,
    pub(super) applying: &'a mut Applying,
    pub(super) lag: &'a mut Lag,
    pub(super) storage: &'a GroupStorage<E>,
    pub(super) lane: &'a Lane<E>,
    pub(super) is_damaged: bool,
}

impl<E: Env> ReplicaCalls<'_, '_, E> {
    /// Accepts a call, in the order of its stream if it has one.
    pub(crate) fn accept(&mut self, call: Call) {
        if is_cancellation(&call) {
            return self.service.cancel_read(call.id);
        }
        let now = self.cx.turn.now;
        let admission = self.throttle().admit(call, now);
        self.follow(admission);
    }

    /// Ends every call, because the replica is deleted. Those that are not in the log go to another holder.
    pub(super) fn end_all(&mut self) {
        let Self { cx, service, .. } = self;
        self.proposals.abandon(cx);
        self.transfers.abandon(cx);
        service.refuse_all(cx);
        cx.refuse_queued(Streams::close_all);
        let mut queued = self.throttle.take_queued();
        queued.extend(std::iter::from_fn(|| service.next_prepared(true, cx)));
        cx.refuse_queued(|_| queued);
    }

    fn throttle(&mut self) -> &mut Throttle {
        self.throttle.is_window_full =
            self.storage.has_light_neighbour() && self.cx.raft.uncommitted_bytes() >= SHARED_BYTES_MAX;
        self.throttle
    }

    fn follow(&mut self, admission: Admission) {
        let now = self.cx.turn.now;
        match admission {
            Admission::Now(call) => {
                if let Some(call) = self.service.prepare(call, &self.cx) {
                    self.serve_in_order(call);
                }
            }
            Admission::Queued => {}
            Admission::Refused(call) => self.cx.fail(&Caller::of(&call, now), FailureKind::Overloaded),
        }
    }

    fn serve_in_order(&mut self, call: Call) {
        let (Some(order), now) = (call.order, self.cx.turn.now) else { return self.serve(call) };
        self.cx.refuse_queued(|streams| streams.accept(StreamKey::of(&call.id, &order), order, call, now));
        self.serve_streams();
    }

    /// Serves the calls that no longer wait for the service or for their streams.
    pub(super) fn serve_waiting(&mut self) {
        while let Some(call) = self.service.next_prepared(self.is_damaged, &mut self.cx) {
            if call.remaining.is_zero() && call.order.is_none() {
                self.follow(Admission::Refused(call));
            } else {
                self.serve_in_order(call);
            }
        }
        self.serve_streams();
    }

    /// Serves the calls that the throttle no longer delays.
    pub(super) fn serve_throttled(&mut self) {
        let now = self.cx.turn.now;
        while let Some(admission) = self.throttle().next(now) {
            self.follow(admission);
        }
    }

    /// Serves the calls of streams that no longer wait for earlier ones, and refuses those after a refused
    /// one.
    fn serve_streams(&mut self) {
        while let Some((mut call, arrived_at)) = self.cx.streams.next() {
            call.remaining = call.remaining.saturating_sub(self.cx.turn.now.since(arrived_at));
            if call.remaining.is_zero() {
                // Its caller has given up, and may lack the result of the read before it.
                self.cx.fail(&Caller::of(&call, self.cx.turn.now), FailureKind::DeadlineExceeded);
            } else {
                self.serve(call);
            }
            self.cx.refuse_queued(Streams::take_refused);
        }
        self.cx.refuse_queued(Streams::take_refused);
    }

    fn serve(&mut self, call: Call) {
        let caller = Caller::of(&call, self.cx.turn.now);
        let Some(demand) = Demand::of(&call.request, self.service.kind()) else {
            return self.cx.fail(&caller, FailureKind::NotProposed);
        };
        if let Some(kind) = self.refusal(&demand, call.term) {
            return self.cx.fail(&caller, kind);
        }
        let Self { cx, service, .. } = self;
        match demand {
            Demand::Entry(_) => {
                if let Some(refusal) = service.refuse(&call.request, cx) {
                    cx.reply(&caller, refusal);
                } else if self.proposals.propose(&call.request, caller, cx) {
                    service.proposed(&call.request, cx.raft);
                }
            }
            Demand::Leader(_) | Demand::StateAt(_) | Demand::AnyState => {
                service.read(caller, call.request, cx)
            }
            Demand::Transfer(to) => self.transfers.begin(to, caller, service.state().revision(), cx),
            Demand::Log(range) => self.export_log(&caller, range),
            Demand::Witness => cx.reply(&caller, Ok((Revision(0), Body::Members(GroupReport::default())))),
            Demand::Members => {
                let report = super::followers::report(cx.raft, cx.turn.gives_verdicts);
                cx.reply(&caller, Ok((Revision(0), Body::Members(report))));
            }
        }
    }

    /// Returns the reason if a call cannot be served now. `term` is the one that its sender knows.
    fn refusal(&mut self, demand: &Demand, term: Option<Term>) -> Option<FailureKind> {
        let raft = &*self.cx.raft;
        match *demand {
            Demand::Entry(load) => self.entry_refusal(load, term),
            Demand::Leader(kind) => self.is_damaged.then_some(kind),
            Demand::StateAt(index) => {
                self.lag.note_committed(index);
                // A fetch of all data outlasts the deadline, and clients retry a read on another node.
                (self.is_damaged || (raft.awaits_table() && self.is_incomplete()))
                    .then_some(FailureKind::Damaged)
            }
            Demand::AnyState => self.stale_refusal(self.cx.turn.config),
            Demand::Transfer(_) | Demand::Log(_) => None,
            Demand::Witness => (!raft.can_witness()).then_some(FailureKind::NoLeader),
            Demand::Members => (raft.leader() != Some(raft.id())).then_some(FailureKind::NotProposed),
        }
    }

    /// Whether the applied state may be empty or very old, because the replica is new or has lost its log.
    fn is_incomplete(&self) -> bool {
        matches!(self.cx.raft.standing(), Standing::Forgetful { .. }) || self.lag.is_filling(self.cx.raft)
    }

    /// Returns the reason if the state of this replica must not be read now, even by a stale read.
    fn stale_refusal(&self, config: &Config) -> Option<FailureKind> {
        // A node needs its policy to serve shards while the system group has no leader. The reader of the
        // policy checks that a replica without a vote has caught up before.
        let is_checked_by_reader = || {
            self.service.kind() == GroupKind::System
                && self.cx.raft.standing() == Standing::Whole
                && config.members.get().placement().is_some()
        };
        if self.is_damaged || (self.is_incomplete() && !is_checked_by_reader()) {
            return Some(FailureKind::Damaged);
        }
        // The read is retried until the replay ends, unless the replay waits for disk space. An outdated
        // access policy is not served even then.
        let is_stuck = self.service.kind() != GroupKind::System
            && self.storage.disk.is_short()
            && matches!(
                self.storage.may_apply(self.service.state(), &config.snapshots),
                Err(Wait::Spill | Wait::Flush)
            );
        (self.applying.is_replaying(self.service.state().applied()) && !is_stuck)
            .then_some(FailureKind::NotProposed)
    }

    fn entry_refusal(&self, load: Load, term: Option<Term>) -> Option<FailureKind> {
        let config = self.cx.turn.config;
        if !term.is_some_and(|term| self.cx.raft.leads_in(term)) {
            let is_forgiven =
                self.cx.raft.role() == Role::Leader && config.planted.is(PlantedBug::ProposedInLaterTerm);
            return (!is_forgiven).then_some(FailureKind::NotProposed);
        }
        let kind = self.storage.refusal(load, self.service.state(), &config.snapshots)?;
        let conditions = LeaderConditions {
            shard: self.cx.shard,
            lane: self.lane,
            is_disk_short: self.storage.disk.is_short(),
        };
        // The sender retries the command at the next leader.
        let is_passed_on =
            matches!(kind, FailureKind::DiskFull { .. }) && conditions.yields_for_space(self.cx.raft);
        Some(if is_passed_on { FailureKind::NotProposed } else { kind })
    }
}
