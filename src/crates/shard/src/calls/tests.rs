//! Every way in which an attempt to send a call can end.

mod placed;

use std::future::Future as _;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Revision, Sequence, SessionId};
use distribkv_base::planted::Planted;
use distribkv_env::signal::answer;
use distribkv_state::kv::{Answer, Command, Query, Refusal, RequestId, Write};

use super::*;
use crate::calls::directory::{LeaderUpdate, ShardLeader};
use crate::route::call::Body;
use crate::runner_config::Limits;

const SHARD: ShardId = ShardId(0);
const OTHER: NodeId = NodeId(2);

struct Bench {
    calls: Calls,
    directory: Directory,
    now: Instant,
    out: Vec<Sending>,
}

impl Bench {
    fn new(planted: Planted) -> Self {
        let limits = Limits { calls_max: 4, ..Limits::default() };
        let config = Config { limits, planted, ..Config::for_tests(3) };
        let mut bench = Self {
            calls: Calls::new(Rc::new(config)),
            directory: Directory::new(1),
            now: Instant(1_000_000),
            out: Vec::new(),
        };
        bench.leader(Some(OTHER), 1);
        bench
    }

    fn leader(&mut self, leader: Option<NodeId>, term: u64) {
        let known = ShardLeader { leader, term: Term(term), is_serving: leader.is_some() };
        self.directory.learn(LeaderUpdate { shard: SHARD, known });
        let moment = Moment { now: self.now, directory: &self.directory };
        self.calls.leader_changed(SHARD, &moment, &mut self.out);
    }

    fn start(&mut self, request: Request, stream: Option<u64>) -> AnswerReceiver<Outcome> {
        self.start_within(Duration::from_secs(5), request, stream)
    }

    fn start_within(
        &mut self,
        wait: Duration,
        request: Request,
        stream: Option<u64>,
    ) -> AnswerReceiver<Outcome> {
        let moment = Moment { now: self.now, directory: &self.directory };
        let deadline = self.now + wait;
        let (sender, receiver) = answer();
        let call = NewCall { shard: SHARD, request, deadline, stream, sender };
        self.calls.start(call, &moment, &mut self.out);
        receiver
    }

    fn pass(&mut self, time: Duration) {
        self.now = self.now + time;
        let moment = Moment { now: self.now, directory: &self.directory };
        self.calls.tick(&moment, &mut self.out);
    }

    fn reply(&mut self, call: &Call, outcome: Outcome) {
        let moment = Moment { now: self.now, directory: &self.directory };
        self.calls.reply(Reply { id: call.id, outcome }, &moment, &mut self.out);
    }

    fn link_down(&mut self) {
        let moment = Moment { now: self.now, directory: &self.directory };
        self.calls.link_down(OTHER, &moment, &mut self.out);
    }

    /// Takes the only call that was sent since the last check.
    fn sent(&mut self) -> Call {
        assert_eq!(self.out.len(), 1, "not exactly one call was sent: {:?}", self.out);
        self.out.remove(0).1
    }
}

fn change(session: Option<u64>) -> Request {
    let id = session.map(|session| RequestId {
        session: SessionId(session),
        sequence: Sequence(1),
        acknowledged: Sequence(0),
    });
    let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(b"v"));
    Request::Command(Command::Write { id, write: Write::Append { key, value, if_mod_revision: None } })
}

fn read() -> Request {
    let query = Query::Get { key: Bytes::from_static(b"k") };
    Request::Query { query, consistency: Consistency::Linearizable }
}

fn done(call: &Call) -> Outcome {
    let answer = Answer::Append { succeeded: true, length: 1, version: 1 };
    Ok(Answered {
        node: OTHER,
        shard: call.shard,
        term: Term(1),
        revision: Revision(2),
        body: Body::Command(answer),
    })
}

fn failed(kind: FailureKind) -> Outcome {
    Err(Failure::of(kind))
}

/// The result of a call, `None` while it is pending.
fn ended(receiver: &mut AnswerReceiver<Outcome>) -> Option<Result<Answered, FailureKind>> {
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    match std::pin::Pin::new(receiver).poll(&mut context) {
        std::task::Poll::Ready(outcome) => outcome.map(|outcome| outcome.map_err(|failure| failure.kind)),
        std::task::Poll::Pending => None,
    }
}

#[test]
fn a_change_without_an_id_is_sent_once_and_its_loss_is_unknown() {
    let mut bench = Bench::new(Planted::NONE);
    let mut answer = bench.start(change(None), None);
    bench.sent();
    bench.link_down();
    assert_eq!(ended(&mut answer), None, "an election may follow");
    bench.pass(3 * bench.calls.config.times.election());
    assert_eq!(ended(&mut answer), Some(Err(FailureKind::OutcomeUnknown)));
    assert!(bench.out.is_empty(), "it is not sent again");
    assert_eq!(bench.calls.len(), 0);
}

#[test]
fn a_change_on_a_failed_link_waits_for_a_long_election_until_its_deadline() {
    let mut bench = Bench::new(Planted::NONE);
    let election = bench.calls.config.times.election();
    let mut answer = bench.start_within(10 * election, change(None), None);
    bench.sent();
    bench.link_down();
    bench.leader(None, 1);
    for _ in 0..9 {
        bench.pass(election);
        assert_eq!(ended(&mut answer), None);
    }
    bench.pass(election);
    assert_eq!(ended(&mut answer), Some(Err(FailureKind::DeadlineExceeded)));
    assert!(bench.out.is_empty(), "it is not sent again");
}

#[test]
fn a_change_whose_reply_had_no_link_ends_before_its_deadline() {
    let mut bench = Bench::new(Planted::NONE);
    let election = bench.calls.config.times.election();
    let mut answer = bench.start_within(100 * election, change(None), None);
    bench.sent();
    bench.calls.link_up(OTHER, bench.now);
    bench.pass(3 * election);
    assert_eq!(ended(&mut answer), Some(Err(FailureKind::OutcomeUnknown)));
}

#[test]
fn the_planted_resend_is_detected() {
    let mut bench = Bench::new(Planted::bug(PlantedBug::ResentWithoutAnswer));
    let _answer = bench.start(change(None), None);
    bench.sent();
    bench.link_down();
    assert_eq!(bench.out.len(), 1, "the planted bug resends it");
}

/// The result of a change with an id whose first attempt is lost and whose second is refused.
fn lost_then_refused(planted: Planted) -> Option<Result<Answered, FailureKind>> {
    let mut bench = Bench::new(planted);
    let mut answer = bench.start(change(Some(9)), None);
    bench.sent();
    bench.link_down();
    let again = bench.sent();
    bench.reply(&again, failed(FailureKind::Refused(Refusal::SessionExpired)));
    ended(&mut answer)
}

#[test]
fn after_a_lost_attempt_the_outcome_is_never_not_executed() {
    assert_eq!(lost_then_refused(Planted::NONE), Some(Err(FailureKind::OutcomeUnknown)));
    let planted = lost_then_refused(Planted::bug(PlantedBug::NotExecutedAfterLostSending));
    assert_eq!(planted, Some(Err(FailureKind::Refused(Refusal::SessionExpired))), "the planted bug");
}

#[test]
fn an_unproposed_change_is_resent_to_the_next_leader() {
    let mut bench = Bench::new(Planted::NONE);
    let mut answer = bench.start(change(None), None);
    let first = bench.sent();
    bench.reply(&first, failed(FailureKind::NotProposed));
    assert!(bench.out.is_empty(), "not resent before the leader changes");
    bench.leader(Some(NodeId(3)), 2);
    let second = bench.sent();
    assert_eq!(second.term, Some(Term(2)));
    assert!(second.id.number > first.id.number, "each attempt has its own number");
    bench.reply(&first, done(&first));
    assert_eq!(ended(&mut answer), None, "the answer to the first attempt is ignored");
    bench.reply(&second, done(&second));
    assert!(matches!(ended(&mut answer), Some(Ok(_))));
}

#[test]
fn a_late_call_is_resent_only_if_that_is_safe() {
    let mut bench = Bench::new(Planted::NONE);
    let mut plain = bench.start(change(None), None);
    let mut with_id = bench.start(change(Some(9)), None);
    let mut reading = bench.start(read(), None);
    bench.out.clear();
    bench.pass(Duration::from_millis(2100));
    assert_eq!(bench.out.len(), 2, "the read and the change with an id");
    bench.pass(Duration::from_secs(4));
    for answer in [&mut plain, &mut with_id, &mut reading] {
        assert_eq!(ended(answer), Some(Err(FailureKind::DeadlineExceeded)));
    }
    assert_eq!(bench.calls.len(), 0);
}

#[test]
fn without_a_leader_a_call_fails_before_its_deadline() {
    let mut bench = Bench::new(Planted::NONE);
    bench.leader(None, 2);
    let mut answer = bench.start(change(None), None);
    bench.pass(Duration::from_millis(4700));
    assert_eq!(ended(&mut answer), None);
    bench.pass(Duration::from_millis(150));
    assert_eq!(ended(&mut answer), Some(Err(FailureKind::NoLeader)));
}

/// Calls are checked up to two ticks apart, of 20 ms here.
#[test]
fn with_a_short_timeout_a_call_fails_three_ticks_before_the_deadline() {
    let mut bench = Bench::new(Planted::NONE);
    bench.leader(None, 2);
    let mut answer = bench.start_within(Duration::from_millis(200), change(None), None);
    bench.pass(Duration::from_millis(139));
    assert_eq!(ended(&mut answer), None);
    bench.pass(Duration::from_millis(1));
    assert_eq!(ended(&mut answer), Some(Err(FailureKind::NoLeader)));
    let mut shorter = bench.start_within(Duration::from_millis(10), change(None), None);
    bench.pass(Duration::from_millis(4));
    assert_eq!(ended(&mut shorter), None, "never in the first half of the timeout");
}

#[test]
fn no_more_calls_are_held_than_the_limit() {
    let mut bench = Bench::new(Planted::NONE);
    let _held: Vec<_> = (0..4).map(|_| bench.start(read(), None)).collect();
    let mut beyond = bench.start(read(), None);
    assert_eq!(ended(&mut beyond), Some(Err(FailureKind::Overloaded)));
}

#[test]
fn after_a_refused_call_a_stream_resends_only_when_all_its_calls_returned() {
    let mut bench = Bench::new(Planted::NONE);
    let stream = Some(bench.calls.open_stream());
    let _answers: Vec<_> = (0..3).map(|_| bench.start(change(None), stream)).collect();
    let sent: Vec<Call> = bench.out.drain(..).map(|(_, call)| call).collect();
    assert_eq!(
        sent.iter().map(|call| call.order.map(|order| order.position)).collect::<Vec<_>>(),
        [Some(0), Some(1), Some(2)]
    );
    bench.reply(&sent[0], failed(FailureKind::NotProposed));
    bench.reply(&sent[1], failed(FailureKind::NotProposed));
    bench.pass(Duration::from_millis(10));
    assert!(bench.out.is_empty(), "the third is still in flight");
    bench.reply(&sent[2], failed(FailureKind::NotProposed));
    bench.pass(Duration::from_millis(10));
    let orders: Vec<_> = bench.out.iter().filter_map(|(_, call)| call.order).collect();
    assert_eq!(
        orders.iter().map(|order| (order.epoch, order.position)).collect::<Vec<_>>(),
        [(1, 0), (1, 1), (1, 2)]
    );
}

#[test]
fn a_lost_read_of_a_stream_is_resent_only_if_no_later_change_was_sent() {
    let mut bench = Bench::new(Planted::NONE);
    let stream = Some(bench.calls.open_stream());
    let [mut before, _change, mut after] = [read(), change(None), read()].map(|it| bench.start(it, stream));
    let sent: Vec<Call> = bench.out.drain(..).map(|(_, call)| call).collect();
    bench.reply(&sent[1], done(&sent[1]));
    bench.link_down();
    bench.pass(Duration::from_millis(10));
    assert_eq!(ended(&mut before), Some(Err(FailureKind::OutcomeUnknown)), "it would see the change");
    assert_eq!(ended(&mut after), None);
    assert_eq!(bench.sent().request, read());
}

#[test]
fn a_read_before_a_change_of_its_stream_waits_for_the_old_leader() {
    let mut bench = Bench::new(Planted::NONE);
    let stream = Some(bench.calls.open_stream());
    let [mut first, _change] = [read(), change(None)].map(|it| bench.start(it, stream));
    let sent: Vec<Call> = bench.out.drain(..).map(|(_, call)| call).collect();
    bench.leader(Some(NodeId(3)), 2);
    assert_eq!((ended(&mut first), bench.out.len()), (None, 0));
    sent.iter().for_each(|call| bench.reply(call, failed(FailureKind::NotProposed)));
    bench.pass(Duration::from_millis(10));
    let resent: Vec<_> = bench.out.iter().map(|(to, call)| (*to, call.request.clone())).collect();
    assert_eq!(resent, [(NodeId(3), read()), (NodeId(3), change(None))]);
}

#[test]
fn a_stale_read_of_a_stream_belongs_to_the_term_of_its_leader() {
    let mut bench = Bench::new(Planted::NONE);
    let stream = Some(bench.calls.open_stream());
    let Request::Query { query, .. } = read() else { panic!("a read is a query") };
    let _answer = bench.start(Request::Query { query, consistency: Consistency::Stale }, stream);
    let call = bench.sent();
    assert_eq!((call.term, bench.calls.sent[&call.id.number].term), (None, Term(1)));
}

#[test]
fn a_shutdown_fails_every_unsent_call() {
    let mut bench = Bench::new(Planted::NONE);
    bench.leader(None, 2);
    let stream = Some(bench.calls.open_stream());
    let mut answers = [bench.start(change(None), None), bench.start(change(None), stream)];
    bench.calls.shut_down();
    let ends = answers.each_mut().map(ended);
    assert_eq!(ends, [const { Some(Err(FailureKind::ShuttingDown)) }; 2]);
    assert_eq!(bench.calls.len(), 0);
}

#[test]
fn parked_calls_take_at_most_half_of_the_limit() {
    let mut bench = Bench::new(Planted::NONE);
    bench.leader(None, 1);
    let waiting: Vec<_> = (0..2).map(|_| bench.start(read(), None)).collect();
    let mut refused = bench.start(read(), None);
    assert_eq!(ended(&mut refused), Some(Err(FailureKind::Overloaded)), "half of the limit is used");
    drop(waiting);
    bench.pass(Duration::from_millis(10));
    assert_eq!(bench.calls.len(), 0, "their callers are gone");
    let mut again = bench.start(read(), None);
    bench.leader(Some(OTHER), 2);
    let call = bench.sent();
    bench.reply(&call, done(&call));
    assert!(matches!(ended(&mut again), Some(Ok(_))));
}

#[test]
fn stale_reads_of_a_stream_go_to_the_leader() {
    let mut bench = Bench::new(Planted::NONE);
    let stream = bench.calls.open_stream();
    let Request::Query { query, .. } = read() else { panic!("a read is a query") };
    let stale = Request::Query { query, consistency: Consistency::Stale };
    let _answers: Vec<_> =
        [change(None), stale, change(None)].map(|request| bench.start(request, Some(stream))).into();
    let orders: Vec<_> = bench.out.iter().map(|(to, call)| (*to, call.order)).collect();
    let order = |position| Some(Order { stream, epoch: 0, position });
    assert_eq!(orders, [(OTHER, order(0)), (OTHER, order(1)), (OTHER, order(2))]);
}

#[test]
fn unsent_calls_of_streams_take_at_most_half_of_the_limit() {
    let mut bench = Bench::new(Planted::NONE);
    bench.leader(None, 1);
    let stream = Some(bench.calls.open_stream());
    let mut waiting: Vec<_> = (0..3).map(|_| bench.start(change(None), stream)).collect();
    let mut refused = waiting.pop().expect("three were started");
    assert_eq!(ended(&mut refused), Some(Err(FailureKind::Overloaded)), "half of the limit is used");
    assert!(waiting.iter_mut().all(|answer| ended(answer).is_none()), "the earlier ones wait");
}

#[test]
fn a_local_read_that_a_replaying_replica_refuses_is_retried_without_a_leader() {
    let mut bench = Bench::new(Planted::NONE);
    bench.leader(None, 2);
    let after = etcd::After::RevisionOrTimeout(Revision(1));
    let read = etcd::Request::Read { query: distribkv_state::mvcc::Query::Summary, after };
    let _answer = bench.start(Request::Ordered(Box::new(read)), None);
    let first = bench.sent();
    bench.reply(&first, failed(FailureKind::NotProposed));
    assert!(bench.out.is_empty());
    bench.pass(Duration::from_millis(200));
    assert_eq!(bench.sent().request, first.request);
}

#[test]
fn a_renewal_passes_the_limits_that_writes_have_reached() {
    use distribkv_state::kv::{Change, Writes};
    use distribkv_state::mvcc::LeaseId;

    use crate::route::etcd::{self, Question};
    use crate::route::outbox::Outbox;
    use crate::route::parcel::Parcel;
    use crate::service::demand::throttled_bytes;

    let writes = Writes([Change::SetTtl { key: "k".into(), ttl_ms: 1, if_mod_revision: None }].into());
    for renewal in [
        Request::Command(Command::Batch { id: None, writes }),
        Request::Command(Command::KeepAlive { session: SessionId(1), acknowledged: Sequence(0) }),
        Request::Ordered(Box::new(etcd::Request::Leader(Question::KeepAlive(LeaseId::NONE)))),
    ] {
        let mut bench = Bench::new(Planted::default());
        let _writes = [(); 5].map(|()| bench.start(change(None), None));
        let writes = std::mem::take(&mut bench.out);
        assert_eq!(writes.len(), 4);
        let _renewals = [(); 2].map(|()| bench.start(renewal.clone(), None));
        let sent = Parcel::Call(bench.sent());

        let mut outbox = Outbox::new(10_000);
        while outbox.push(OTHER, Parcel::Call(writes[0].1.clone())).is_ok() {}
        let queued = (0..1000).take_while(|_| outbox.push(OTHER, sent.clone()).is_ok()).count();
        assert!((5..1000).contains(&queued), "{queued} of {renewal:?}");
        assert_eq!(throttled_bytes(&renewal), None);
    }
}
