//! The agreement of an idle group to stop its ticks and heartbeats.
//!
//! ```text
//!  leader:    Awake ─ idle for T: Sleep(round) ─► Asking ─ Asleep(round) from all followers ─► Asleep
//!  follower:  Awake ─ Sleep(round), if that is the last round it has seen: Asleep(round) ────► Asleep
//!
//!  leader:    Asleep ─ any reason: begins a round ───────────────► Awake
//!  follower:  Asleep ─ a later round, or entries ────────────────► Awake ◄─────────────────┐
//!                 └─── any other reason: Wake to all members ────► Calling ─ the leader's message
//! ```
//!
//! The reasons are a call that needs the leader, a message, any work of the replica, a timer of its service,
//! a lost link, a silent or restarted node (`runner::presence`), and a call that the leader does not answer.
//! Reads of the local state wake nothing.
//!
//! Invariants:
//! - A leader sleeps only after all its followers, so none of them waits for its heartbeats.
//! - A sleep lasts at most about [`SLEEP_TIMEOUTS_MAX`] election timeouts. So a lost message has a bounded
//!   effect, and the replicas still compare their digests.

use std::time::Duration;

use distribkv_base::ids::{Index, NodeId};
use distribkv_cluster::hint::{HintKind, Round};
use distribkv_env::Instant;
use distribkv_raft::{Body, Message, Raft, Role};

use crate::runner_config::Times;

/// All leaders of a core wake together at multiples of this number of election timeouts.
const SLEEP_TIMEOUTS_MAX: u32 = 60;
/// The election timeouts that a leader waits after a follower has declined.
const RETRY_TIMEOUTS: u32 = 5;

#[derive(Default)]
enum SleepState {
    #[default]
    Awake,
    /// The leader has asked its followers, and these have not answered yet.
    Asking {
        round: Round,
        missing: Vec<NodeId>,
    },
    Asleep {
        round: Round,
        since: Instant,
        until: Instant,
    },
    /// The follower has woken without its leader, and repeats its request at this time.
    Calling(Instant),
}

/// The reasons to wake that have arrived since the last step.
#[derive(Clone, Copy, Default)]
struct Disturbance {
    silence: Duration,
    is_by_leader: bool,
}

/// The sleep of one replica.
#[derive(Default)]
pub(super) struct Sleep {
    state: SleepState,
    /// The earliest time at which a leader asks to sleep: an election timeout after the last disturbance.
    may_sleep_at: Instant,
    disturbance: Option<Disturbance>,
    /// The latest round that this replica has received.
    received: Round,
    /// The leader's request, with its commit index. It may overtake the heartbeat of its round.
    request: Option<(Round, Index)>,
}

/// The result of a step.
pub(super) enum Transition {
    None,
    FellAsleep(Instant),
    Woke,
}

impl Sleep {
    pub(super) fn new(times: &Times, now: Instant) -> Self {
        Self { may_sleep_at: now + times.election(), ..Self::default() }
    }

    /// The end of the sleep. `None`: the replica is awake.
    pub(super) fn until(&self) -> Option<Instant> {
        if let SleepState::Asleep { until, .. } = self.state { Some(until) } else { None }
    }

    /// Records a reason to be awake. The leader, or a follower of this leader, has been silent for this time.
    pub(super) fn disturb(&mut self, silence: Duration) {
        let known = self.disturbance.get_or_insert_default();
        known.silence = known.silence.max(silence);
    }

    /// Inspects a message before Raft gets it.
    pub(super) fn observe(&mut self, message: &Message) {
        let is_by_leader = match message.body {
            Body::Heartbeat { round, .. } => {
                let round = Round { term: message.term, number: round };
                if round <= self.received {
                    return;
                }
                self.received = round;
                true
            }
            Body::Append { .. } | Body::Snapshot { .. } => true,
            // If these leave any work, Raft is no longer idle.
            Body::HeartbeatReply { .. } | Body::AppendReply { .. } => return,
            _ => false,
        };
        self.disturbance.get_or_insert_default().is_by_leader |= is_by_leader;
    }

    /// Handles a hint about sleep.
    pub(super) fn receive(&mut self, from: NodeId, hint: HintKind, raft: &Raft) {
        match (hint, &mut self.state) {
            (HintKind::Sleep { round, commit }, _) if raft.leader() == Some(from) => {
                self.request = Some((round, commit));
            }
            (HintKind::Asleep(answered), SleepState::Asking { round, missing }) if answered == *round => {
                missing.retain(|node| *node != from);
            }
            (HintKind::Wake { silence }, _) => self.disturb(silence),
            _ => {}
        }
    }

    /// Takes a step after Raft was driven. `idle_until` returns the time until which the rest of the replica
    /// needs no tick, or `None` if it does now. The resulting hints are passed to `send`.
    pub(super) fn step(
        &mut self,
        raft: &mut Raft,
        idle_until: impl FnOnce(&Raft) -> Option<Instant>,
        (times, now): (&Times, Instant),
        send: impl FnMut(NodeId, HintKind),
    ) -> Transition {
        let disturbance = self.disturbance.take();
        let request = self.request.take_if(|(round, _)| *round <= self.received);
        let idle_until = |raft: &Raft| raft.is_idle().then(|| idle_until(raft)).flatten();
        let mut step = Step { raft, times, now, send };
        if disturbance.is_some() {
            self.may_sleep_at = now + times.election();
        }
        if let SleepState::Asleep { round, since, until } = self.state {
            let is_same = step.raft.term() == round.term;
            if disturbance.is_none() && is_same && now < until && idle_until(step.raft).is_some() {
                return Transition::None;
            }
            self.may_sleep_at = now + times.election();
            self.state = step.wake(disturbance.unwrap_or_default(), now.since(since));
            return Transition::Woke;
        }
        if step.raft.role() == Role::Leader {
            self.step_leader(&mut step, idle_until);
        } else {
            let is_called = disturbance.is_some_and(|it| it.is_by_leader);
            self.step_follower(&mut step, is_called, request, idle_until);
        }
        self.until().map_or(Transition::None, |until| {
            step.raft.sleep();
            Transition::FellAsleep(until)
        })
    }

    fn step_leader(
        &mut self,
        step: &mut Step<'_, impl FnMut(NodeId, HintKind)>,
        idle_until: impl FnOnce(&Raft) -> Option<Instant>,
    ) {
        let (now, election) = (step.now, step.times.election());
        let round = Round { term: step.raft.term(), number: step.raft.round() };
        let missing = match std::mem::take(&mut self.state) {
            SleepState::Asking { round: asked, missing } if asked == round => Some(missing),
            // A follower has declined, or its answer is lost. The next round has woken the others.
            SleepState::Asking { .. } => {
                self.may_sleep_at = now + election * RETRY_TIMEOUTS;
                return;
            }
            _ => None,
        };
        let idle_until = if now >= self.may_sleep_at { idle_until(step.raft) } else { None };
        let Some(until) = idle_until.filter(|until| *until > now + election) else { return };
        let missing = missing.unwrap_or_else(|| {
            let request = HintKind::Sleep { round, commit: step.raft.commit() };
            step.send_to_members(request)
        });
        let period = (election * SLEEP_TIMEOUTS_MAX).as_micros() as u64;
        self.state = match missing.is_empty() {
            true => SleepState::Asleep {
                round,
                since: now,
                until: until.min(Instant((now.0 / period + 1) * period)),
            },
            false => SleepState::Asking { round, missing },
        };
    }

    fn step_follower(
        &mut self,
        step: &mut Step<'_, impl FnMut(NodeId, HintKind)>,
        is_called: bool,
        request: Option<(Round, Index)>,
        idle_until: impl FnOnce(&Raft) -> Option<Instant>,
    ) {
        let Some(leader) = step.raft.leader() else {
            self.state = SleepState::Awake;
            return;
        };
        if let (SleepState::Calling(at), false) = (&self.state, is_called) {
            if *at <= step.now {
                self.state = step.call(Duration::ZERO);
            }
            return;
        }
        self.state = SleepState::Awake;
        let round = self.received;
        if request == Some((round, step.raft.commit()))
            && round.term == step.raft.term()
            && idle_until(step.raft).is_some()
        {
            (step.send)(leader, HintKind::Asleep(round));
            // Its leader normally wakes it before.
            let until = step.now + step.times.election() * (SLEEP_TIMEOUTS_MAX + 2);
            self.state = SleepState::Asleep { round, since: step.now, until };
        }
    }
}

/// The context of a step.
struct Step<'a, Send> {
    raft: &'a mut Raft,
    times: &'a Times,
    now: Instant,
    send: Send,
}

impl<Send: FnMut(NodeId, HintKind)> Step<'_, Send> {
    fn wake(&mut self, Disturbance { silence, is_by_leader }: Disturbance, slept: Duration) -> SleepState {
        // Raft must count only time that has passed since the leader's last message.
        let silence = if is_by_leader { Duration::ZERO } else { silence.min(slept) };
        self.raft.wake((silence.as_micros() / self.times.tick.as_micros()).try_into().unwrap_or(u32::MAX));
        if is_by_leader || self.raft.role() == Role::Leader { SleepState::Awake } else { self.call(silence) }
    }

    /// Wakes the other followers too, because one that sleeps would refuse its vote for another timeout.
    fn call(&mut self, silence: Duration) -> SleepState {
        self.send_to_members(HintKind::Wake { silence });
        SleepState::Calling(self.now + self.times.election() / 4)
    }

    /// Returns the receivers.
    fn send_to_members(&mut self, hint: HintKind) -> Vec<NodeId> {
        let members = self.raft.configuration().members.iter().map(|member| member.node);
        let others: Vec<_> = members.filter(|node| *node != self.raft.id()).collect();
        for node in &others {
            (self.send)(*node, hint);
        }
        others
    }
}
