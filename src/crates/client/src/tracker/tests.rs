//! Tests of the tracker's rules: which operations travel together, and the result of each caller.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use distribkv_base::ids::{Sequence, SessionId, ShardId};
use distribkv_base::slot::slot_of;
use prost::Message as _;

use super::{Intake, Operation, PAUSE, Pending, Reply, Tracker};
use crate::error::{ErrorKind, Reason};
use crate::message::{Answer, AttemptId, Event, Refusal, Request, Stamp};
use crate::operation::{BoxedReply, Writes};
use crate::policy::Config;
use crate::routing::{SLOTS, ShardPlace, Table};
use crate::shard_batch::ShardBatch;
use crate::wire::batch::{SHARD_BYTES_MAX, SHARD_OPERATIONS_MAX};
use crate::wire::v1;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const LONGEST_STAMP: Stamp = Stamp {
    session: SessionId(u64::MAX),
    sequence: Sequence(u64::MAX),
    acknowledged: Sequence(u64::MAX - 1),
};

/// A tracker with its clock. Requests for the table and for sessions are answered at once.
struct Rig {
    tracker: Tracker,
    now: Duration,
    shards: u32,
    /// The options of the next calls.
    timeout: Duration,
    writes: Writes,
}

impl Rig {
    fn new() -> Self {
        Self::with(Config::default())
    }

    fn with(config: Config) -> Self {
        let tracker = Tracker::new(config, &["n:1".to_owned()], Arc::new(Intake::default()));
        tracker.intake.set_shards(1);
        Self { tracker, now: Duration::ZERO, shards: 1, timeout: 32 * SECOND, writes: Writes::ExactlyOnce }
    }

    fn push(&self, operation: Operation) -> Pending {
        self.tracker.intake.push(self.now, self.timeout, self.writes, operation).0
    }

    /// Starts a put for each character, with that key.
    fn puts(&self, keys: &str) -> Vec<Pending> {
        keys.chars().map(|key| self.push(Operation::Put(put(key, 0)))).collect()
    }

    /// Advances the tracker, and returns the attempts of calls.
    fn run(&mut self) -> Vec<ShardBatch> {
        let mut sent = Vec::new();
        loop {
            self.tracker.advance(self.now, 1);
            let Some((_, outgoing)) = self.tracker.next_send() else { return sent };
            let attempt = outgoing.attempt;
            if let Request::Call { payload, stamp } = outgoing.request {
                sent.push(ShardBatch { attempt, address: "n:1".into(), payload, stamp });
            } else {
                self.event(Event::Answered { attempt, answer: self.serve(&outgoing.request) });
            }
        }
    }

    fn serve(&self, request: &Request<Arc<Operation>>) -> Answer<BoxedReply> {
        let width = SLOTS / self.shards;
        if let Request::Open { key, ttl } = request {
            let shard = ShardId(u32::from(slot_of(key).0) / width);
            return Answer::Opened { session: SessionId(1 + u64::from(shard.0)), ttl: *ttl, shard };
        }
        assert!(matches!(request, Request::Shards), "{request:?}");
        let places = (0..self.shards).map(|n| ShardPlace {
            shard: ShardId(n),
            first_slot: n * width,
            last_slot: (n + 1) * width - 1,
            leader: None,
        });
        Answer::Table(Table::new(places.collect(), Vec::new()).expect("they cover all slots"))
    }

    /// Advances the tracker, which has to send attempts with these keys.
    #[track_caller]
    fn sends<const N: usize>(&mut self, keys: [&str; N]) -> [ShardBatch; N] {
        let sent = self.run();
        assert_eq!(sent.iter().map(keys_of).collect::<Vec<_>>(), keys);
        std::array::from_fn(|at| sent[at].clone())
    }

    fn event(&mut self, event: Event<BoxedReply>) {
        self.tracker.policy.event(self.now, 1, event);
    }

    /// Answers the first puts of an attempt. The version of each result is its key.
    fn answer(&mut self, sent: &ShardBatch, count: usize) {
        let keys = keys_of(sent);
        let mut results =
            keys.bytes().map(|key| v1::PutResponse { version: key.into(), ..Default::default() });
        if matches!(*sent.payload, Operation::Batch(_)) {
            return self
                .event(sent.event(response(results.take(count).map(v1::shard_outcome::Outcome::Put))));
        }
        let answer = Box::new(Reply::Put(results.next().expect("it has a key")));
        self.event(Event::Answered {
            attempt: sent.attempt,
            answer: Answer::Call { answer, served_by: None },
        });
    }

    fn refuse(&mut self, sent: &ShardBatch, reason: Reason) {
        self.event(Event::Refused { attempt: sent.attempt, refusal: Refusal::of(reason) });
    }

    /// Loses an attempt, and lets the backoff pass.
    fn lose(&mut self, sent: &ShardBatch) {
        self.event(Event::Lost { attempt: sent.attempt, detail: "cut".into() });
        self.now += SECOND;
    }
}

fn put(key: char, bytes: usize) -> v1::PutRequest {
    v1::PutRequest { key: key.to_string().into(), value: vec![0; bytes].into(), ..Default::default() }
}

fn get(key: &'static str) -> Operation {
    Operation::Get(v1::GetRequest { key: key.into(), ..Default::default() })
}

fn keys_of(sent: &ShardBatch) -> String {
    sent.payload.members().iter().filter_map(Operation::key).map(|key| char::from(key[0])).collect()
}

fn response(outcomes: impl IntoIterator<Item = v1::shard_outcome::Outcome>) -> bytes::Bytes {
    let outcomes = outcomes.into_iter().map(|it| v1::ShardOutcome { outcome: Some(it), revision: 1 });
    v1::ShardBatchResponse { outcomes: outcomes.collect(), header: None }.encode_to_vec().into()
}

/// The results of calls that have ended: the key of an answered put, or the kind of the error.
fn results(calls: impl IntoIterator<Item = Pending>) -> Vec<Result<char, ErrorKind>> {
    let result = |mut call: Pending| match Pin::new(&mut call).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(Ok(Reply::Put(response))) => Ok(char::from(response.version as u8)),
        Poll::Ready(Err(error)) => Err(error.kind()),
        other => panic!("a call is {other:?}"),
    };
    calls.into_iter().map(result).collect()
}

#[test]
fn lone_calls_leave_at_once_and_others_gather_until_an_answer_or_a_timer() {
    let mut rig = Rig::new();
    let mut calls = rig.puts("a");
    let [first] = rig.sends(["a"]);
    assert!(matches!(*first.payload, Operation::Put(_)));
    calls.extend(rig.puts("b"));
    rig.sends(["b"]);
    for key in ["c", "d"] {
        calls.extend(rig.puts(key));
        rig.sends([]);
    }
    rig.answer(&first, 1);
    rig.sends(["cd"]);
    calls.extend(rig.puts("ef"));
    calls.push(rig.push(get("r")));
    rig.sends(["r"]);
    rig.now = 10 * MILLISECOND;
    assert_eq!(rig.tracker.wake_at(), Some(rig.now));
    rig.sends(["ef"]);
}

#[test]
fn the_limits_of_a_batch_hold_for_its_encoding() {
    for (count, bytes) in [(1100, 0), (1100, 128), (12, 16_335), (6, 32_703), (4, 32_735), (2, 70_000)] {
        let mut rig = Rig::new();
        let longest =
            v1::PutRequest { if_mod_revision: Some(u64::MAX), return_previous: true, ..put('k', bytes) };
        let _calls: Vec<_> = (0..count).map(|_| rig.push(Operation::Put(longest.clone()))).collect();
        let mut sizes = Vec::new();
        for sent in rig.run() {
            let size = sent.payload.members().len();
            let encoded =
                (size > 1).then(|| ShardBatch { stamp: Some(LONGEST_STAMP), ..sent }.encode().len());
            assert!(size <= SHARD_OPERATIONS_MAX && encoded <= Some(SHARD_BYTES_MAX), "{size}, {encoded:?}");
            sizes.push(size);
        }
        assert_eq!((sizes.iter().sum::<usize>(), sizes[0] > 1), (count, bytes <= 32_703), "{bytes} bytes");
    }
}

#[test]
fn a_batch_is_encoded_like_the_generated_type() {
    use v1::shard_operation::Operation as Wire;
    let get = v1::GetRequest::default();
    let append = v1::AppendRequest { key: "a".into(), value: "v".into(), ..Default::default() };
    let delete = v1::DeleteRequest { key: "d".into(), ..Default::default() };
    let txn = v1::TxnRequest::when([v1::Condition::absent("t")]).then([v1::Operation::put("t", "v")]);
    let pairs = [
        (Operation::Get(get.clone()), Wire::Get(get)),
        (Operation::Put(put('p', 300)), Wire::Put(put('p', 300))),
        (Operation::Append(append.clone()), Wire::Append(append)),
        (Operation::Delete(delete.clone()), Wire::Delete(delete)),
        (Operation::Txn(txn.clone()), Wire::Txn(txn)),
    ];
    let (members, operations): (Vec<_>, Vec<_>) =
        pairs.into_iter().map(|(own, wire)| (own, v1::ShardOperation { operation: Some(wire) })).unzip();
    let id = v1::RequestId { session: u64::MAX, sequence: u64::MAX, acknowledged: u64::MAX - 1 };
    for (stamp, id) in [(None, None), (Some(LONGEST_STAMP), Some(id))] {
        let payload = Arc::new(Operation::Batch(members[..].into()));
        let batch = ShardBatch { attempt: AttemptId(1), address: "n:1".into(), payload, stamp };
        assert_eq!(
            v1::ShardBatchRequest::decode(&batch.encode()[..]),
            Ok(v1::ShardBatchRequest { operations: operations.clone(), id })
        );
    }
}

#[test]
fn only_close_deadlines_share_a_batch_which_ends_at_the_earliest() {
    let mut rig = Rig::new();
    let mut calls = Vec::new();
    for (key, timeout) in [("a", 320), ("b", 312), ("c", 305), ("d", 330)] {
        rig.timeout = timeout * MILLISECOND;
        calls.extend(rig.puts(key));
    }
    let [_, _, last] = rig.sends(["c", "ab", "d"]);
    rig.now = 312 * MILLISECOND;
    rig.sends([]);
    assert_eq!(results(calls.drain(..3)), [Err(ErrorKind::OutcomeUnknown); 3]);
    rig.answer(&last, 1);
    rig.sends([]);
    assert_eq!(results(calls), [Ok('d')]);
}

#[test]
fn a_refused_batch_is_split_so_that_each_operation_fails_alone() {
    for (reason, kind) in
        [(Reason::Invalid, ErrorKind::InvalidRequest), (Reason::DiskFull, ErrorKind::NoSpace)]
    {
        let mut rig = Rig::new();
        let calls = rig.puts("ab");
        let [batch] = rig.sends(["ab"]);
        rig.refuse(&batch, reason);
        let [bad, good] = rig.sends(["a", "b"]);
        rig.refuse(&bad, reason);
        rig.answer(&good, 1);
        rig.sends([]);
        assert_eq!(results(calls), [Err(kind), Ok('b')]);
    }
}

#[test]
fn a_batch_never_changes_after_a_lost_attempt() {
    for reason in [Reason::Invalid, Reason::Limit, Reason::CrossShard, Reason::SessionExpired] {
        let mut rig = Rig::new();
        let calls = rig.puts("ab");
        let [first] = rig.sends(["ab"]);
        rig.lose(&first);
        let [second] = rig.sends(["ab"]);
        rig.tracker.unsupported(rig.now, 1, second.attempt, "");
        rig.now += SECOND;
        let [third] = rig.sends(["ab"]);
        assert_eq!((second.encode(), third.encode()), (first.encode(), first.encode()));
        rig.refuse(&third, reason);
        rig.sends([]);
        assert_eq!(results(calls), [Err(ErrorKind::OutcomeUnknown); 2], "{reason:?}");
    }
}

#[test]
fn calls_are_single_for_a_while_after_a_node_has_lacked_the_method() {
    let mut rig = Rig::new();
    let mut calls = rig.puts("ab");
    let [batch] = rig.sends(["ab"]);
    rig.tracker.unsupported(rig.now, 1, batch.attempt, "");
    calls.extend(rig.puts("cd"));
    for single in rig.sends(["a", "b", "c", "d"]) {
        rig.answer(&single, 1);
    }
    rig.now += PAUSE;
    calls.extend(rig.puts("ef"));
    rig.sends(["ef"]);
}

#[test]
fn the_rest_of_a_partial_answer_is_sent_under_new_sequences() {
    let mut rig = Rig::new();
    let calls = rig.puts("abcde");
    let [batch] = rig.sends(["abcde"]);
    rig.answer(&batch, 2);
    for (rest, sequence) in rig.sends(["cd", "e"]).iter().zip(2..) {
        assert_eq!(rest.stamp.map(|stamp| stamp.sequence), Some(Sequence(sequence)));
        rig.answer(rest, 2);
    }
    rig.sends([]);
    assert_eq!(results(calls), ['a', 'b', 'c', 'd', 'e'].map(Ok));
}

#[test]
fn an_outcome_may_be_a_refusal_but_a_malformed_answer_counts_as_lost() {
    use v1::shard_outcome::Outcome;
    let done = Outcome::Put(v1::PutResponse { version: b'b'.into(), ..Default::default() });
    let error =
        |code| Outcome::Error(v1::Error { code, reason: v1::Reason::Limit.into(), ..Default::default() });
    let unknown = [Err(ErrorKind::OutcomeUnknown); 2];
    let cases = [
        (vec![error(3), done.clone()], [Err(ErrorKind::LimitExceeded), Ok('b')]),
        (vec![error(13), done.clone()], unknown),
        (vec![Outcome::Get(v1::GetResponse::default())], unknown),
        (vec![done; 3], unknown),
        (Vec::new(), unknown),
    ];
    for (outcomes, expected) in cases {
        let mut rig = Rig { writes: Writes::Unstamped, ..Rig::new() };
        let calls = rig.puts("ab");
        let [batch] = rig.sends(["ab"]);
        rig.event(batch.event(response(outcomes)));
        rig.sends([]);
        assert_eq!(results(calls), expected);
    }
}

#[test]
fn a_batch_from_before_the_table_is_regrouped_by_shard() {
    let keys = "abcdefghijklmnop";
    let (low, high): (String, String) =
        keys.chars().partition(|key| u32::from(slot_of(&[*key as u8]).0) < SLOTS / 2);
    for writes in [Writes::ExactlyOnce, Writes::Unstamped] {
        let mut rig = Rig { shards: 2, writes, ..Rig::new() };
        let calls = rig.puts(keys);
        for batch in rig.sends([&low, &high]) {
            rig.answer(&batch, keys.len());
        }
        rig.sends([]);
        assert_eq!(results(calls), keys.chars().map(Ok).collect::<Vec<_>>());
    }
}

#[test]
fn a_write_waits_for_each_earlier_dropped_write_of_its_key() {
    let mut rig = Rig::new();
    drop(rig.puts("a"));
    drop(rig.puts("a"));
    let calls = rig.puts("ab");
    let [first] = rig.sends(["ab"]);
    rig.answer(&first, 2);
    for _ in 0..2 {
        let [next] = rig.sends(["a"]);
        rig.answer(&next, 1);
    }
    rig.sends([]);
    assert_eq!(results(calls), [Ok('a'), Ok('b')]);
    assert!(rig.tracker.is_idle());
}

#[test]
fn a_write_fences_a_dropped_txn_that_got_no_answer() {
    let mut rig = Rig { timeout: SECOND, ..Rig::new() };
    let txn = v1::TxnRequest::when([v1::Condition::absent("t")]).then([v1::Operation::put("a", "")]);
    let dropped = rig.push(Operation::Txn(txn));
    rig.sends(["t"]);
    drop(dropped);
    rig.timeout = SECOND / 2;
    let impatient = rig.puts("a");
    rig.timeout = 10 * SECOND;
    let _patient = rig.puts("a");
    rig.sends([]);
    assert_eq!(rig.tracker.wake_at(), Some(SECOND / 2));
    rig.now = SECOND;
    let [next] = rig.sends(["a"]);
    assert_eq!(next.stamp.map(|stamp| stamp.acknowledged), Some(Sequence(1)));
    assert_eq!(results(impatient), [Err(ErrorKind::Unavailable)]);
}

#[test]
fn calls_max_counts_operations_and_bounds_dropped_calls() {
    let mut rig = Rig::with(Config { calls_max: 2, ..Config::default() });
    let mut calls = rig.puts("abc");
    let sent = rig.sends(["a", "b"]);
    assert_eq!(results(calls.pop()), [Err(ErrorKind::Overloaded)]);
    drop(calls);
    rig.sends([]);
    let refused = rig.puts("a");
    rig.now += 10 * MILLISECOND;
    rig.sends([]);
    assert_eq!(results(refused), [Err(ErrorKind::Overloaded)]);
    for single in sent {
        rig.answer(&single, 1);
    }
    // The dropped calls end in the round that takes these.
    let _calls = rig.puts("de");
    rig.sends(["de"]);
}

#[test]
fn the_window_grows_after_a_fast_answer_and_shrinks_after_slow_ones() {
    let mut rig = Rig::new();
    let _calls: Vec<_> = ('a'..='f').map(|key| rig.push(Operation::Put(put(key, 250_000)))).collect();
    let [first] = rig.sends(["a"]);
    rig.answer(&first, 1);
    let slow = rig.sends(["b", "c"]);
    rig.now += 1500 * MILLISECOND;
    for single in slow {
        rig.answer(&single, 1);
    }
    rig.sends(["d"]);
}

#[test]
fn without_a_driver_calls_end_and_only_sent_writes_have_an_unknown_outcome() {
    for aborts in [false, true] {
        let mut rig = Rig { timeout: SECOND, ..Rig::new() };
        let mut calls: Vec<_> = ['a', 'b'].map(|key| rig.push(Operation::Put(put(key, 250_000)))).into();
        rig.sends(["a"]);
        calls.push(rig.push(get("r")));
        rig.sends(["r"]);
        calls.extend(rig.puts("c"));
        assert!(!rig.tracker.has_deadline_before(SECOND) && rig.tracker.has_deadline_before(2 * SECOND));
        if aborts {
            rig.tracker.abort();
            assert_eq!(results(rig.puts("d")), [Err(ErrorKind::Closed)]);
        } else {
            rig.tracker.expire(SECOND);
        }
        assert_eq!(results(calls.drain(..1)), [Err(ErrorKind::OutcomeUnknown)]);
        assert_eq!(results(calls), [Err(ErrorKind::Unavailable); 3]);
        assert!(rig.tracker.is_idle() && rig.tracker.next_send().is_none());
    }
}

#[test]
fn many_dropped_writes_end_with_the_driver() {
    let mut rig = Rig::with(Config { calls_max: 4096, ..Config::default() });
    drop(rig.puts(&"a".repeat(9000)));
    rig.run();
    rig.tracker.abort();
    assert!(rig.tracker.is_idle());
}
