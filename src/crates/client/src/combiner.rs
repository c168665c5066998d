//! Combines concurrent attempts to one shard into Batch calls. Pure, and public for the simulator.
//!
//! The attempts are those that the [tracker](crate::tracker) could not keep in a ShardBatch: the cluster is
//! not finalized, a proxy lacks that method, or a node has refused one operation.
//!
//! A call of gRPC costs a client as much CPU time as dozens of operations in a Batch. So while
//! `IN_FLIGHT_MAX` calls of a queue are unanswered, further attempts gather in it. They leave when one of
//! these calls ends, when they fill a Batch, or after `HOLD_MAX`.
//!
//! The [policy](crate::policy) sees only single attempts, each with its own stamp, timeout and outcome.
//!
//! Invariants:
//! - An attempt that finds its queue idle leaves at once.
//! - The attempts of a group have one node, shard, kind and session. So a slow shard delays no other, and a
//!   read waits for no disk.
//! - Writes are combined only for a node that has answered a Batch. A proxy that refuses the method would
//!   otherwise leave their outcome unknown.
//! - A group times out with its earliest attempt, and takes only a small part of the time of the others.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distribkv_base::ids::{SessionId, ShardId};

use crate::message::{AttemptId, Kind, Request, Target};

/// The unanswered calls of a queue from which attempts gather.
const IN_FLIGHT_MAX: usize = 2;
/// The longest time that an attempt waits for others.
const HOLD_MAX: Duration = Duration::from_millis(10);
/// An attempt loses at most its timeout divided by this by waiting, and as much to an earlier deadline.
const TIMEOUT_PARTS: u32 = 32;
/// The most bytes of a group's requests and expected answers. A larger attempt leaves alone.
const BYTES_MAX: usize = 64 << 10;
/// The bytes of an operation besides its payload. They limit a group to 512 attempts.
const OPERATION_BYTES: usize = 128;
/// The most groups that gather in a queue.
const OPEN_MAX: usize = 8;
/// How long a node without Batch gets single calls. It may be upgraded meanwhile.
const PAUSE: Duration = Duration::from_secs(5);

/// An attempt to send.
#[derive(Clone, Debug)]
pub struct Outgoing<P> {
    /// The id for the report to the policy.
    pub attempt: AttemptId,
    /// The request.
    pub request: Request<P>,
    /// The end of its timeout.
    pub expires_at: Duration,
}

/// What the attempts of a group have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueId {
    /// The node.
    pub target: Target,
    pub(crate) shard: ShardId,
    pub(crate) kind: Kind,
    pub(crate) session: Option<SessionId>,
}

/// Attempts for one call of gRPC: a Batch, or the ordinary call if there is only one.
#[derive(Debug)]
pub struct Group<P> {
    /// For [`Combiner::ended`].
    pub queue: QueueId,
    /// Without any, the Batch only tests whether the node serves that call.
    pub members: Vec<Outgoing<P>>,
    /// The time limit for the answer.
    pub timeout: Duration,
}

/// What the end of a Batch shows about its node, or about a proxy before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchReport {
    /// It serves Batch.
    Answered,
    /// It lacks that method.
    Unimplemented,
    /// No node has answered. A proxy may permit only the methods that it knows.
    Intercepted,
}

/// Whether a node gets Batch calls.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Support {
    Proven,
    PausedUntil(Duration),
}

/// The queues of one client.
pub struct Combiner<P> {
    /// Only those with an attempt or an unanswered call.
    queues: BTreeMap<QueueId, Queue<P>>,
    support: BTreeMap<Target, Support>,
    ready: VecDeque<Group<P>>,
}

struct Queue<P> {
    /// The groups that still gather. There are several only if the deadlines differ.
    open: Vec<OpenGroup<P>>,
    in_flight: usize,
    /// The mean size of the results in the latest answer.
    answer_bytes: usize,
}

struct OpenGroup<P> {
    members: Vec<Outgoing<P>>,
    bytes: usize,
    /// The earliest deadline, which is that of the first member.
    expires_at: Duration,
    leaves_at: Duration,
}

impl<P> Default for Combiner<P> {
    fn default() -> Self {
        Self { queues: BTreeMap::new(), support: BTreeMap::new(), ready: VecDeque::new() }
    }
}

impl<P> Combiner<P> {
    /// Queues an attempt whose payload has this size.
    pub fn push(&mut self, now: Duration, id: QueueId, outgoing: Outgoing<P>, bytes: usize) {
        let queue =
            self.queues.entry(id).or_insert(Queue { open: Vec::new(), in_flight: 0, answer_bytes: 0 });
        let support = self.support.get(&id.target).copied();
        let is_paused = matches!(support, Some(Support::PausedUntil(until)) if now < until);
        let is_write = matches!(id.kind, Kind::Write | Kind::WriteOnce);
        let needs_proof = is_write && support != Some(Support::Proven);
        let bytes = OPERATION_BYTES + bytes + queue.answer_bytes;
        let expires_at = outgoing.expires_at;
        let timeout = expires_at.saturating_sub(now);
        if needs_proof && !is_paused && queue.in_flight >= IN_FLIGHT_MAX {
            // An empty Batch tests whether the node serves that method.
            self.support.insert(id.target, Support::PausedUntil(now + PAUSE));
            queue.send(Group { queue: id, members: Vec::new(), timeout }, &mut self.ready);
        }
        let is_alone = is_paused || needs_proof || bytes > BYTES_MAX / 2;
        if is_alone {
            return queue.send(Group { queue: id, members: vec![outgoing], timeout }, &mut self.ready);
        }
        let slack = timeout / TIMEOUT_PARTS;
        let fits = |open: &OpenGroup<P>| (open.expires_at..=open.expires_at + slack).contains(&expires_at);
        if let Some(at) = queue.open.iter().position(fits) {
            let open = &mut queue.open[at];
            if open.bytes + bytes <= BYTES_MAX {
                open.bytes += bytes;
                return open.members.push(outgoing);
            }
            queue.send_open(now, id, at, &mut self.ready);
        }
        if queue.open.len() >= OPEN_MAX {
            queue.send_open(now, id, 0, &mut self.ready);
        }
        let leaves_at = now + slack.min(HOLD_MAX);
        queue.open.push(OpenGroup { members: vec![outgoing], bytes, expires_at, leaves_at });
    }

    /// The groups to send now. Call it after all attempts that are ready were pushed, and at
    /// [`Self::wake_at`].
    pub fn take_ready(&mut self, now: Duration) -> VecDeque<Group<P>> {
        for (id, queue) in &mut self.queues {
            while let Some(at) =
                queue.open.iter().position(|open| queue.in_flight < IN_FLIGHT_MAX || open.leaves_at <= now)
            {
                queue.send_open(now, *id, at, &mut self.ready);
            }
        }
        std::mem::take(&mut self.ready)
    }

    /// The time at which a group leaves although no call has ended.
    #[must_use]
    pub fn wake_at(&self) -> Option<Duration> {
        self.queues.values().flat_map(|queue| &queue.open).map(|open| open.leaves_at).min()
    }

    /// Records the end of a group's call, and the mean size of its results. Every group has to end.
    pub fn ended(&mut self, id: QueueId, answer_bytes: usize) {
        let queue = self.queues.get_mut(&id).expect("a queue exists while it has a call");
        queue.in_flight -= 1;
        queue.answer_bytes = answer_bytes;
        if queue.in_flight == 0 && queue.open.is_empty() {
            self.queues.remove(&id);
        }
    }

    /// Records whether a node serves Batch.
    pub fn report(&mut self, now: Duration, target: Target, report: BatchReport) {
        let support = match report {
            BatchReport::Answered => Support::Proven,
            BatchReport::Intercepted if self.support.get(&target) == Some(&Support::Proven) => return,
            BatchReport::Intercepted | BatchReport::Unimplemented => Support::PausedUntil(now + PAUSE),
        };
        self.support.insert(target, support);
    }
}

impl<P> Queue<P> {
    fn send(&mut self, group: Group<P>, ready: &mut VecDeque<Group<P>>) {
        self.in_flight += 1;
        ready.push_back(group);
    }

    /// Sends the open group at this position. The oldest one is the first.
    fn send_open(&mut self, now: Duration, id: QueueId, at: usize, ready: &mut VecDeque<Group<P>>) {
        let open = self.open.remove(at);
        let timeout = open.expires_at.saturating_sub(now);
        self.send(Group { queue: id, members: open.members, timeout }, ready);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);
    const QUEUE: QueueId = QueueId { target: Target(0), shard: ShardId(0), kind: Kind::Read, session: None };

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[derive(Default)]
    struct Client {
        combiner: Combiner<()>,
        now: Duration,
        last_attempt: u64,
    }

    impl Client {
        /// A client whose queue has attempts 1 and 2 in flight.
        fn busy() -> Self {
            let mut client = Self::default();
            for attempt in 1..=2 {
                client.push(QUEUE, TIMEOUT, 10);
                assert_eq!(client.ready(), [[attempt]], "an attempt waits for nothing");
            }
            client
        }

        fn push(&mut self, queue: QueueId, timeout: Duration, bytes: usize) {
            self.last_attempt += 1;
            let (attempt, request) =
                (AttemptId(self.last_attempt), Request::Call { payload: (), stamp: None });
            let outgoing = Outgoing { attempt, request, expires_at: self.now + timeout };
            self.combiner.push(self.now, queue, outgoing, bytes);
        }

        fn ready(&mut self) -> Vec<Vec<u64>> {
            let ids = |group: Group<()>| group.members.iter().map(|it| it.attempt.0).collect();
            self.combiner.take_ready(self.now).into_iter().map(ids).collect()
        }
    }

    #[test]
    fn attempts_gather_until_a_call_ends() {
        let mut client = Client::busy();
        client.push(QUEUE, TIMEOUT, 10);
        client.now += ms(1);
        client.push(QUEUE, TIMEOUT, 10);
        assert!(client.ready().is_empty());
        client.combiner.ended(QUEUE, 0);
        let group = client.combiner.take_ready(client.now).pop_front().expect("a call has ended");
        assert_eq!((group.members.len(), group.timeout), (2, TIMEOUT - ms(1)));
        client.combiner.ended(QUEUE, 0);
        client.combiner.ended(QUEUE, 0);
        assert!(client.combiner.queues.is_empty() && client.combiner.wake_at().is_none());
    }

    #[test]
    fn a_stalled_queue_delays_its_own_attempts_briefly_and_no_others() {
        let mut client = Client::busy();
        client.push(QUEUE, TIMEOUT, 10);
        client.push(QueueId { shard: ShardId(1), ..QUEUE }, TIMEOUT, 10);
        client.push(QueueId { kind: Kind::Write, ..QUEUE }, TIMEOUT, 10);
        assert_eq!(client.ready(), [[5], [4]]);
        assert_eq!(client.combiner.wake_at(), Some(HOLD_MAX));
        client.now = HOLD_MAX;
        assert_eq!(client.ready(), [[3]]);
    }

    #[test]
    fn attempts_with_other_deadlines_form_other_groups() {
        let mut client = Client::busy();
        for timeout in [TIMEOUT, ms(32), TIMEOUT, ms(33), ms(40)] {
            client.push(QUEUE, timeout, 10);
        }
        client.now = ms(1);
        assert_eq!(client.ready(), [[4, 6]]);
        client.now = HOLD_MAX;
        assert_eq!(client.ready(), [vec![3, 5], vec![7]]);
        for step in 0..100 {
            client.push(QUEUE, TIMEOUT - ms(step), 10);
        }
        assert_eq!(client.ready().len(), 100 - OPEN_MAX);
    }

    #[test]
    fn large_requests_and_answers_limit_a_group() {
        let mut client = Client::busy();
        for bytes in [30_000, 1 << 20, 30_000, 30_000] {
            client.push(QUEUE, TIMEOUT, bytes);
        }
        assert_eq!(client.ready(), [vec![4], vec![3, 5]]);
        client.combiner.ended(QUEUE, 1 << 20);
        client.push(QUEUE, TIMEOUT, 10);
        assert_eq!(client.ready(), [[7]]);
    }

    #[test]
    fn writes_are_combined_after_an_empty_batch_was_answered() {
        assert_writes_wait_for_proof(Kind::Write);
        assert_writes_wait_for_proof(Kind::WriteOnce);
    }

    fn assert_writes_wait_for_proof(kind: Kind) {
        let (mut client, queue) = (Client::default(), QueueId { kind, ..QUEUE });
        for _ in 0..4 {
            client.push(queue, TIMEOUT, 10);
        }
        assert_eq!(client.ready(), [vec![1], vec![2], vec![], vec![3], vec![4]]);
        client.combiner.report(client.now, queue.target, BatchReport::Answered);
        client.combiner.report(client.now, queue.target, BatchReport::Intercepted);
        client.push(queue, TIMEOUT, 10);
        client.push(queue, TIMEOUT, 10);
        client.now = HOLD_MAX;
        assert_eq!(client.ready(), [[5, 6]]);
    }

    #[test]
    fn a_node_without_batch_gets_single_calls_for_a_while() {
        let mut client = Client::busy();
        client.combiner.report(client.now, QUEUE.target, BatchReport::Intercepted);
        client.push(QUEUE, TIMEOUT, 10);
        client.push(QUEUE, TIMEOUT, 10);
        assert_eq!(client.ready(), [[3], [4]]);
        client.now = PAUSE;
        client.push(QUEUE, TIMEOUT, 10);
        client.push(QUEUE, TIMEOUT, 10);
        client.now += HOLD_MAX;
        assert_eq!(client.ready(), [[5, 6]]);
    }
}
