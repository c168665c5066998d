//! Runs the policy on tokio. Each client has one task that owns the policy, and starts a task for each
//! attempt.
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
use std::future::Future;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{SessionId, ShardId};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::channels::Channels;
use crate::error::Error;
use crate::gate::Scope;
use crate::message::{Action, Answer, AttemptId, CallId, Event, Request, Spec, Target};
use crate::operation::{Operation, Reply};
use crate::policy::Policy;
use crate::rpc;
use crate::tls_connector::{Ended, FirstContact};

/// The most commands in the queue.
pub(super) const COMMANDS_MAX: usize = 1024;

/// A command from a handle.
pub(super) enum Command {
    /// Start a call. The channel receives its result.
    Call(Spec<Operation>, oneshot::Sender<Result<Reply, Error>>),
    /// Finish the calls in progress, close the sessions, then confirm on the channel.
    Close(oneshot::Sender<()>),
}

/// The next event for the driver.
enum Wakeup {
    Command(Command),
    HandlesDropped,
    AttemptEnded(Ended<Reply>),
    TimerFired,
}

/// The state of the task.
pub(super) struct Driver {
    policy: Policy<Operation, Reply>,
    channels: Arc<Channels>,
    commands: mpsc::Receiver<Command>,
    handles: Handles,
    callers: BTreeMap<CallId, oneshot::Sender<Result<Reply, Error>>>,
    closers: Vec<oneshot::Sender<()>>,
    attempts: JoinSet<Ended<Reply>>,
    first_contact: FirstContact,
    /// The latest session of each shard, and the number of adoptions before it was opened.
    sessions: BTreeMap<ShardId, (SessionId, u64)>,
    started_at: Instant,
    random_state: RandomState,
    random_count: u64,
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
        policy: Policy<Operation, Reply>,
        endpoints: &[String],
        channels: Arc<Channels>,
        commands: mpsc::Receiver<Command>,
    ) -> Self {
        Self {
            policy,
            channels,
            commands,
            handles: Handles::Some,
            callers: BTreeMap::new(),
            closers: Vec::new(),
            attempts: JoinSet::new(),
            first_contact: FirstContact::new(endpoints),
            sessions: BTreeMap::new(),
            started_at: Instant::now(),
            random_state: RandomState::new(),
            random_count: 0,
        }
    }

    /// Runs until the client is closed.
    pub(super) async fn run(mut self) {
        while !self.policy.is_closed() {
            let wakeup = self.next().await;
            let (now, random) = (self.started_at.elapsed(), self.random());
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
                Wakeup::AttemptEnded(ended) => {
                    if let Event::Answered { answer: Answer::Opened { session, shard, .. }, .. } = ended.event
                    {
                        self.sessions.insert(shard, (session, self.channels.adoptions()));
                    }
                    let mismatch = self.first_contact.record(&ended);
                    self.policy.event(now, random, ended.event);
                    if let Some(failed) = mismatch {
                        self.policy.fail_waiting(&failed);
                    }
                }
                Wakeup::TimerFired => self.policy.tick(now, random),
            }
            self.run_actions();
        }
        assert!(self.callers.is_empty(), "the client is closed, but {} calls are open", self.callers.len());
        self.reject_queued().await;
        for closer in self.closers {
            // An error means that the caller of `close` has stopped waiting.
            let _ = closer.send(());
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
    fn next(&mut self) -> impl Future<Output = Wakeup> {
        let due = self.policy.wake_at().map(|at| self.started_at + at);
        let Self { commands, attempts, handles, .. } = self;
        async move {
            tokio::select! {
                command = commands.recv(), if *handles == Handles::Some => {
                    command.map_or(Wakeup::HandlesDropped, Wakeup::Command)
                }
                Some(ended) = attempts.join_next(), if !attempts.is_empty() => {
                    // An error means that the attempt's task was aborted. The policy's timer handles that.
                    ended.map_or(Wakeup::TimerFired, Wakeup::AttemptEnded)
                }
                () = sleep_until(due) => Wakeup::TimerFired,
            }
        }
    }

    /// Executes the actions of the policy.
    fn run_actions(&mut self) {
        while let Some(action) = self.policy.next_action() {
            match action {
                Action::Send { attempt, target, request, timeout } => {
                    self.send(attempt, target, request, timeout);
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

    /// Starts the task of an attempt.
    fn send(&mut self, attempt: AttemptId, target: Target, request: Request<Operation>, timeout: Duration) {
        let address = self.policy.address(target);
        match self.channels.with_scope(&address, self.scope_of(&request)) {
            Ok(channel) => {
                self.attempts.spawn(rpc::attempt(channel, address, attempt, request, timeout));
            }
            Err(fault) => {
                let event = Event::Unreached { attempt, detail: fault.to_string() };
                self.attempts.spawn(async move { Ended { address, event, is_mismatch: false } });
            }
        }
    }

    fn scope_of(&self, request: &Request<Operation>) -> Scope {
        let session = match request {
            Request::Call { stamp: Some(stamp), .. } => stamp.session,
            Request::KeepAlive { session, .. } | Request::Close { session } => *session,
            Request::Call { .. } | Request::Open { .. } | Request::Shards => return Scope::Cluster,
        };
        let opened = self.sessions.values().find(|(id, _)| *id == session);
        Scope::Session(opened.map_or(0, |(_, adoptions)| *adoptions))
    }

    /// A random number: the hash of a counter, under the random key that the standard library gets from the
    /// system.
    fn random(&mut self) -> u64 {
        self.random_count += 1;
        self.random_state.hash_one(self.random_count)
    }
}

/// Sleeps until `due`, or forever without it.
async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}
