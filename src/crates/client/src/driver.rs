//! Runs the policy on tokio. Each client has one task that owns the policy and the combiner, and
//! starts a task for each call of gRPC.
//!
//! Invariants:
//! - Only this task accesses the policy.
//! - The command queue is bounded by [`COMMANDS_MAX`]; callers wait for room in it. The number of attempts is
//!   bounded by the policy's `calls_max`, and each has a timeout.
//! - The task ends when the client is closed or all its handles are dropped, and the policy has finished: at
//!   most one attempt later.
//!
//! The driver makes no decisions.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{SessionId, ShardId};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};

use crate::batch;
use crate::channels::Channels;
use crate::combiner::{Combiner, Group, Outgoing, QueueId};
use crate::error::Error;
use crate::gate::Scope;
use crate::message::{Action, Answer, AttemptId, CallId, Event, Request, Spec, Target};
use crate::operation::{BoxedReply, Payload};
use crate::policy::{ById, Policy};
use crate::rpc::{self, End, Ended};
use crate::tls_connector::FirstContact;

/// The most commands in the queue.
pub(super) const COMMANDS_MAX: usize = 1024;

/// A command from a handle.
pub(super) enum Command {
    /// Start a call. The channel receives its result.
    Call(Spec<Payload>, oneshot::Sender<Result<BoxedReply, Error>>),
    /// Finish the calls in progress, close the sessions, then confirm on the channel.
    Close(oneshot::Sender<()>),
}

/// The next event for the driver.
enum Wakeup {
    Command(Command),
    HandlesDropped,
    CallEnded(Returned),
    TimerFired,
}

/// The result of the task of a call of gRPC.
struct Returned {
    address: Arc<str>,
    /// `None`: the call has bypassed the combiner.
    queue: Option<QueueId>,
    ended: Ended,
}

/// The state of the task.
pub(super) struct Driver {
    policy: Policy<Payload, BoxedReply>,
    channels: Arc<Channels>,
    commands: mpsc::Receiver<Command>,
    handles: Handles,
    callers: ById<CallId, oneshot::Sender<Result<BoxedReply, Error>>>,
    closers: Vec<oneshot::Sender<()>>,
    combiner: Combiner<Payload>,
    calls: JoinSet<Returned>,
    first_contact: FirstContact,
    /// The latest session of each shard, and the number of adoptions before it was opened.
    sessions: BTreeMap<ShardId, (SessionId, u64)>,
    started_at: Instant,
    random_state: RandomState,
    /// The hash of the previous one, under the random key that the standard library gets from the system.
    round_random: u64,
}

/// Whether a handle exists that can send commands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Handles {
    Some,
    Dropped,
}

impl Driver {
    /// Creates a driver. [`Self::run`] starts it.
    pub(super) fn new(
        policy: Policy<Payload, BoxedReply>,
        endpoints: &[String],
        channels: Arc<Channels>,
        commands: mpsc::Receiver<Command>,
    ) -> Self {
        Self {
            policy,
            channels,
            commands,
            handles: Handles::Some,
            callers: ById::default(),
            closers: Vec::new(),
            combiner: Combiner::default(),
            calls: JoinSet::new(),
            first_contact: FirstContact::new(endpoints),
            sessions: BTreeMap::new(),
            started_at: Instant::now(),
            random_state: RandomState::new(),
            round_random: 0,
        }
    }

    /// Runs until the client is closed.
    pub(super) async fn run(mut self) {
        let mut timer = pin!(tokio::time::sleep_until(self.started_at));
        while !self.policy.is_closed() {
            let wakeup = self.next(timer.as_mut()).await;
            let now = self.started_at.elapsed();
            self.round_random = self.random_state.hash_one(self.round_random);
            self.handle(now, wakeup);
            // Everything that is ready now can share the calls of this round.
            while let Some(returned) = self.calls.try_join_next() {
                self.handle(now, returned.map_or(Wakeup::TimerFired, Wakeup::CallEnded));
            }
            for _ in 0..COMMANDS_MAX {
                let Ok(command) = self.commands.try_recv() else { break };
                self.handle(now, Wakeup::Command(command));
            }
            for Group { queue, members, timeout } in self.combiner.take_ready(now) {
                self.send(queue.target, Some(queue), members, timeout);
            }
        }
        assert!(self.callers.is_empty(), "the client is closed, but {} calls are open", self.callers.len());
        self.reject_queued().await;
        for closer in self.closers {
            // An error means that the caller of `close` has stopped waiting.
            let _ = closer.send(());
        }
    }

    fn handle(&mut self, now: Duration, wakeup: Wakeup) {
        let random = self.round_random;
        match wakeup {
            Wakeup::Command(Command::Call(spec, reply)) => {
                let call = self.policy.start(now, random, spec);
                self.callers.insert(call, reply);
            }
            Wakeup::Command(Command::Close(done)) => {
                self.closers.push(done);
                self.policy.close(now, random);
            }
            Wakeup::HandlesDropped => {
                self.handles = Handles::Dropped;
                self.policy.close(now, random);
            }
            Wakeup::CallEnded(returned) => self.call_ended(now, random, returned),
            Wakeup::TimerFired => self.policy.tick(now, random),
        }
        self.run_actions(now);
    }

    /// Reports the end of each attempt of a call to the policy.
    fn call_ended(&mut self, now: Duration, random: u64, Returned { address, queue, ended }: Returned) {
        if let Some(queue) = queue {
            self.combiner.ended(queue, ended.answer_bytes());
            if let Some(report) = ended.batch {
                self.combiner.report(now, queue.target, report);
            }
        }
        if let Some(server) = ended.served_by {
            self.channels.served(server);
        }
        for end in ended.ends {
            let event = match end {
                End::Event(event) => event,
                End::Repeat(attempt) => {
                    if let Some((target, outgoing)) = self.policy.repeat(attempt) {
                        self.send_alone(now, target, outgoing);
                    }
                    continue;
                }
            };
            if let Event::Answered { answer: Answer::Opened { session, shard, .. }, .. } = event {
                self.sessions.insert(shard, (session, self.channels.adoptions()));
            }
            let mismatch = self.first_contact.record(&address, &event, ended.is_mismatch);
            self.policy.event(now, random, event);
            if let Some(failed) = mismatch {
                self.policy.fail_waiting(&failed);
            }
        }
    }

    /// Answers the commands that are still in the queue.
    async fn reject_queued(&mut self) {
        self.commands.close();
        while let Some(command) = self.commands.recv().await {
            match command {
                Command::Call(_, reply) => drop(reply.send(Err(Error::Reconnect))),
                Command::Close(done) => drop(done.send(())),
            }
        }
    }

    /// Waits for the next event. All branches are cancel-safe, so no event is lost.
    async fn next(&mut self, mut timer: Pin<&mut Sleep>) -> Wakeup {
        let due = [self.policy.wake_at(), self.combiner.wake_at()].into_iter().flatten().min();
        let due = due.map(|at| self.started_at + at);
        // Most timers are cancelled, and a tick that is too early is harmless. So the timer is rarely moved.
        if let Some(due) = due
            && (timer.is_elapsed() || due < timer.deadline())
        {
            timer.as_mut().reset(due);
        }
        tokio::select! {
            biased;
            () = timer, if due.is_some() => Wakeup::TimerFired,
            // An error means that the task was aborted. The policy's timer handles that.
            Some(returned) = self.calls.join_next() => returned.map_or(Wakeup::TimerFired, Wakeup::CallEnded),
            command = self.commands.recv(), if self.handles == Handles::Some => {
                command.map_or(Wakeup::HandlesDropped, Wakeup::Command)
            }
        }
    }

    /// Executes the actions of the policy.
    fn run_actions(&mut self, now: Duration) {
        while let Some(action) = self.policy.next_action() {
            match action {
                Action::Send { attempt, target, request, timeout } => {
                    self.submit(now, target, Outgoing { attempt, request, expires_at: now + timeout });
                }
                Action::Finish { call, result } => {
                    if let Some(reply) = self.callers.remove(&call) {
                        // An error means that the caller has dropped its future.
                        let _ = reply.send(result);
                    }
                }
            }
        }
    }

    /// Passes an attempt to the combiner, or sends it if it cannot be combined.
    fn submit(&mut self, now: Duration, target: Target, outgoing: Outgoing<Payload>) {
        if let Request::Call { payload, .. } = &outgoing.request
            && let Some(queue) = self.policy.queue_of(outgoing.attempt)
            && let Some(bytes) = payload.combinable_bytes(queue.kind)
        {
            return self.combiner.push(now, queue, outgoing, bytes);
        }
        self.send_alone(now, target, outgoing);
    }

    fn send_alone(&mut self, now: Duration, target: Target, outgoing: Outgoing<Payload>) {
        let timeout = outgoing.expires_at.saturating_sub(now);
        self.send(target, None, vec![outgoing], timeout);
    }

    /// Starts the task of a call of gRPC.
    fn send(
        &mut self,
        target: Target,
        queue: Option<QueueId>,
        mut members: Vec<Outgoing<Payload>>,
        timeout: Duration,
    ) {
        let address = self.policy.address(target);
        let scope = members.first().map_or(Scope::Cluster, |first| self.scope_of(&first.request));
        let channel = self.channels.with_scope(&address, scope);
        let returned = move |ended| Returned { address, queue, ended };
        match channel {
            Ok(channel) if members.len() == 1 => {
                let Outgoing { attempt, request, .. } = members.remove(0);
                self.calls
                    .spawn(async move { returned(rpc::attempt(channel, attempt, request, timeout).await) });
            }
            Ok(channel) => {
                self.calls.spawn(async move { returned(batch::attempt(channel, members, timeout).await) });
            }
            Err(fault) => {
                let attempts: Vec<AttemptId> = members.iter().map(|member| member.attempt).collect();
                let ended =
                    Ended::each(&attempts, |attempt| Event::Unreached { attempt, detail: fault.to_string() });
                self.calls.spawn(async move { returned(ended) });
            }
        }
    }

    fn scope_of(&self, request: &Request<Payload>) -> Scope {
        let session = match request {
            Request::Call { stamp: Some(stamp), .. } => stamp.session,
            Request::KeepAlive { session, .. } | Request::Close { session } => *session,
            Request::Call { .. } | Request::Open { .. } | Request::Shards => return Scope::Cluster,
        };
        let opened = self.sessions.values().find(|(id, _)| *id == session);
        Scope::Session(opened.map_or(0, |(_, adoptions)| *adoptions))
    }
}
