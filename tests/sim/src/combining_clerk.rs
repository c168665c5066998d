//! A client with concurrent calls: the product's tracker, whose messages go to the product's edge.
//!
//! Unlike the product's driver, it sends the single calls of one round in `KV.Batch`, so that the faults also
//! reach that method of the server.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{Sequence, SessionId, ShardId};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::planted::Planted;
use distribkv_client::error::NOT_FINALIZED;
use distribkv_client::exchange::ItemEnd;
use distribkv_client::shard_batch::{self, ShardBatch};
use distribkv_client::tracker::{Intake, Operation, Outgoing, Pending, Reply, Tracker};
use distribkv_client::{AttemptId, Config, Error, Event, Kind, Request, Stamp, Target, Writes};
use distribkv_state::auth::ROOT;
use futures_lite::future::{or, poll_once};

use crate::batches;
use crate::clerk::{Transport, node_of};
use crate::cluster::EdgeCore;
use crate::edges::{self, Edges, Outcome};
use crate::marks::Mark;
use crate::random::Chance;
use crate::streams::Streams;

const PERMISSION_DENIED: i32 = 7;
const UNIMPLEMENTED: i32 = 12;

pub(crate) struct CombiningClerk {
    transport: Transport<Box<Reply>>,
    edges: Rc<Edges>,
    intake: Arc<Intake>,
    tracker: Tracker,
    /// The single calls of this round.
    singles: BTreeMap<(Target, ShardId, Kind), Vec<Outgoing>>,
    /// The calls in progress, by their numbers.
    pending: Vec<(u64, Pending)>,
    /// The attempts whose node has lacked ShardBatch.
    unsupported: Rc<RefCell<Vec<AttemptId>>>,
    sent_stamps: BTreeSet<(SessionId, Sequence)>,
    /// `None`: all its calls are unary.
    streams: Option<Streams>,
}

impl CombiningClerk {
    pub(crate) fn new(
        transport: Transport<Box<Reply>>,
        edges: Rc<Edges>,
        config: Config,
        planted: Planted,
        has_streams: bool,
    ) -> Self {
        let (intake, singles, pending, unsupported, sent_stamps) = Default::default();
        let mut tracker = Tracker::new(config, &transport.endpoints(), Arc::clone(&intake));
        tracker.planted = planted;
        let streams = has_streams.then(|| Streams::new(planted));
        Self { transport, edges, intake, tracker, singles, pending, unsupported, sent_stamps, streams }
    }

    /// Starts a call. [`Self::next_finished`] sends it.
    pub(crate) fn start(&mut self, number: u64, operation: Operation, writes: Writes, timeout: Duration) {
        let (pending, _) = self.intake.push(self.transport.now(), timeout, writes, operation);
        self.pending.push((number, pending));
    }

    /// Waits until any call has finished.
    pub(crate) async fn next_finished(&mut self) -> (u64, Result<Reply, Error>) {
        if let Some(finished) = self.take_finished().await {
            return finished;
        }
        loop {
            self.end_items();
            self.tracker.advance(self.transport.now(), self.transport.random.draw());
            while let Some((target, outgoing)) = self.tracker.next_send() {
                if !self.send_item(target, &outgoing) {
                    self.submit(target, outgoing);
                }
            }
            if let Some(streams) = &mut self.streams {
                streams.flush(self.transport.now());
            }
            for ((target, ..), members) in std::mem::take(&mut self.singles) {
                self.send_group(target, &members);
            }
            if let Some(finished) = self.take_finished().await {
                return finished;
            }
            self.wait().await;
        }
    }

    async fn take_finished(&mut self) -> Option<(u64, Result<Reply, Error>)> {
        for at in 0..self.pending.len() {
            if let Some(result) = poll_once(&mut self.pending[at].1).await {
                return Some((self.pending.remove(at).0, result));
            }
        }
        None
    }

    async fn wait(&mut self) {
        let due = self.streams.iter().filter_map(Streams::wake_at).chain(self.tracker.wake_at()).min();
        let events = self.transport.wait(due).await;
        let (now, random) = (self.transport.now(), self.transport.random.draw());
        for attempt in self.unsupported.take() {
            self.tracker.unsupported(now, random, attempt, NOT_FINALIZED);
        }
        for event in events {
            self.tracker.policy.event(now, random, event);
        }
    }

    /// Returns whether a stream has taken the attempt. Opens one if the node has none.
    fn send_item(&mut self, target: Target, Outgoing { attempt, request, expires_at }: &Outgoing) -> bool {
        let (Some(streams), Request::Call { payload, stamp }) = (&mut self.streams, request.clone()) else {
            return false;
        };
        let (now, address) = (self.transport.now(), self.tracker.policy.address(target));
        if let Some(end) = streams.open(now, target, &self.transport.events.signal) {
            self.edges.start_missing();
            let core = self.transport.random.index(self.transport.cluster.config().cores as usize);
            let at = EdgeCore { node: node_of(&address), core };
            self.edges.connect(at, DEFAULT_NAME, ROOT, async |pipe| _ = end.run(pipe).await);
        }
        let is_sent = self.tracker.policy.suits_stream(*attempt)
            && matches!(*payload, Operation::Batch(_))
            && streams.offer(
                now,
                target,
                ShardBatch { attempt: *attempt, address, payload, stamp },
                *expires_at,
            );
        if is_sent {
            self.is_resent(stamp);
        }
        is_sent
    }

    fn end_items(&mut self) {
        let Some(streams) = &mut self.streams else { return };
        let now = self.transport.now();
        let ended = streams.advance(now, &mut self.transport.random, self.transport.cluster.marks());
        self.tracker.has_stream = streams.is_any_open(now);
        for end in ended {
            match (self.tracker.policy.target_of(end.attempt()), end) {
                (_, ItemEnd::Event(event, _)) => {
                    self.tracker.policy.event(now, self.transport.random.draw(), event)
                }
                (Some(target), ItemEnd::Unary(outgoing)) => self.submit(target, outgoing),
                (None, ItemEnd::Unary(_)) => {}
            }
        }
    }

    fn submit(&mut self, target: Target, outgoing: Outgoing) {
        let (attempt, address) = (outgoing.attempt, self.tracker.policy.address(target));
        let timeout = outgoing.expires_at.saturating_sub(self.transport.now());
        if !self.transport.cluster.is_up(node_of(&address)) {
            return self
                .transport
                .events
                .push(Event::Unreached { attempt, detail: "the node is down".into() });
        }
        let request = match outgoing.request.clone() {
            Request::Call { payload, stamp } if matches!(*payload, Operation::Batch(_)) => {
                return self.send_batch(target, ShardBatch { attempt, address, payload, stamp }, timeout);
            }
            Request::Call { .. } => {
                return match self.tracker.policy.shard_of(attempt).zip(self.tracker.policy.kind_of(attempt)) {
                    Some((shard, kind)) => {
                        self.singles.entry((target, shard, kind)).or_default().push(outgoing)
                    }
                    None => self.send_group(target, &[outgoing]),
                };
            }
            Request::Open { key, ttl } => Request::Open { key, ttl },
            Request::KeepAlive { session, acknowledged } => Request::KeepAlive { session, acknowledged },
            Request::Close { session } => Request::Close { session },
            Request::Shards => Request::Shards,
        };
        let Some(call) = batches::session_request(&request).filter(|_| self.edges.has_sessions()) else {
            return self.transport.send(attempt, node_of(&address), request, timeout);
        };
        let (events, error, path) = (Rc::clone(&self.transport.events), Rc::clone(&call.error), call.path);
        self.call(target, call, timeout, move |outcome| {
            events.push(match outcome {
                Ok(answer) => Event::Answered { attempt, answer: batches::session_answer(path, answer) },
                Err(code) => batches::failure(attempt, code, error.take().as_deref()),
            });
        });
    }

    fn send_batch(&mut self, target: Target, batch: ShardBatch, timeout: Duration) {
        let is_resent = self.is_resent(batch.stamp);
        let (events, unsupported) = (Rc::clone(&self.transport.events), Rc::clone(&self.unsupported));
        let cluster = self.transport.cluster.clone();
        // A permission may be revoked at any time, also between two attempts.
        if self.transport.random.happens(Chance::per_mille(if is_resent { 150 } else { 30 })) {
            cluster.marks().set_if(Mark::ResentShardBatchDenied, is_resent);
            return events.push(batches::failure(batch.attempt, PERMISSION_DENIED, Some(&[])));
        }
        let request = edges::Request {
            message: batch.encode(),
            ..edges::Request::new("clerk", shard_batch::PATH, &())
        };
        let error = Rc::clone(&request.error);
        self.call(target, request, timeout, move |outcome| match outcome {
            Ok(answer) => {
                cluster.marks().set_if(Mark::ShardBatchResent, is_resent);
                events.push(batch.event(answer));
            }
            Err(UNIMPLEMENTED) => unsupported.borrow_mut().push(batch.attempt),
            Err(code) => events.push(batches::failure(batch.attempt, code, error.take().as_deref())),
        });
    }

    /// Sends attempts as a Batch, even if there is only one.
    fn send_group(&mut self, target: Target, members: &[Outgoing]) {
        let mut has_resent = false;
        for member in members {
            if let Request::Call { stamp, .. } = member.request {
                has_resent |= self.is_resent(stamp);
            }
        }
        self.transport.cluster.marks().set_if(Mark::CallsCombined, members.len() > 1);
        self.transport.cluster.marks().set_if(Mark::BatchWriteResent, has_resent);
        let attempts: Vec<AttemptId> = members.iter().map(|member| member.attempt).collect();
        let expires_at = members.iter().map(|member| member.expires_at).max().unwrap_or_default();
        let timeout = expires_at.saturating_sub(self.transport.now());
        let events = Rc::clone(&self.transport.events);
        self.call(target, batches::request(members), timeout, move |outcome| {
            for event in batches::events(&attempts, outcome.ok()) {
                events.push(event);
            }
        });
    }

    fn is_resent(&mut self, stamp: Option<Stamp>) -> bool {
        stamp.is_some_and(|stamp| !self.sent_stamps.insert((stamp.session, stamp.sequence)))
    }

    /// Calls an edge. The request or its answer may be lost.
    fn call(
        &mut self,
        target: Target,
        mut request: edges::Request,
        timeout: Duration,
        on_end: impl FnOnce(Outcome) + 'static,
    ) {
        let Transport { world, cluster, process, random, loss, events, .. } = &mut self.transport;
        self.edges.start_missing();
        if self.edges.follows.policy {
            request.user = ROOT;
        }
        let node = node_of(&self.tracker.policy.address(target));
        let at = EdgeCore { node, core: random.index(cluster.config().cores as usize) };
        let (request_lost, answer_lost) = (random.happens(*loss), random.happens(*loss));
        let call = (!request_lost).then(|| self.edges.call(at, request));
        let (expired, signal) = (world.sleep(*process, timeout), events.signal.clone());
        world.spawn(*process, async move {
            let answered = async {
                match call {
                    Some(call) if !answer_lost => call.await,
                    _ => std::future::pending().await,
                }
            };
            let late = async {
                expired.await;
                None
            };
            on_end(or(answered, late).await.unwrap_or(Err(edges::UNKNOWN)));
            signal.raise();
        });
    }
}
