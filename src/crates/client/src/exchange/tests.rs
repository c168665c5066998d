//! The rules of a stream, without a network.

use distribkv_base::ids::{Sequence, SessionId};

use super::*;
use crate::message::Stamp;
use crate::operation::Operation;
use crate::wire::v1;

const SECOND: Duration = Duration::from_secs(1);

fn batch(attempt: u64, value_bytes: usize) -> ShardBatch {
    let put = v1::PutRequest { key: "k".into(), value: vec![7; value_bytes].into(), ..Default::default() };
    let stamp = Stamp { session: SessionId(1), sequence: Sequence(attempt), acknowledged: Sequence(0) };
    let payload = Operation::Batch([Operation::Put(put)][..].into()).into();
    ShardBatch { attempt: AttemptId(attempt), address: "node".into(), payload, stamp: Some(stamp) }
}

fn open() -> Exchange {
    let mut stream = Exchange::new(Duration::ZERO, Planted::NONE);
    assert!(!stream.is_open(Duration::ZERO));
    stream.receive(Duration::ZERO, Bytes::new(), |_| panic!("it has no item"));
    stream
}

fn answer(tag: u64, outcome: Option<v1::exchange_answer::Outcome>) -> Bytes {
    v1::ExchangeResponse { answers: vec![v1::ExchangeAnswer { tag, outcome }], closing: false }
        .encode_to_vec()
        .into()
}

#[test]
fn the_cases_of_the_contract() {
    use v1::exchange_answer::Outcome;
    for case in crate::clerk_tests::contract::cases("items") {
        let (mut stream, mut ends) = (open(), Vec::new());
        let (write, code) = (batch(1, 1), case["code"].as_i64().unwrap_or(0) as i32);
        let stamp = write.stamp.filter(|_| case["operation"] == "write");
        stream.push(SECOND, ShardBatch { stamp, ..write }, 2 * SECOND);
        let outcome = match case["answer"].as_str() {
            Some("error") => Some(Outcome::Error(v1::Error { code, ..Default::default() })),
            Some("withheld") => Some(Outcome::WithheldBytes(1 << 20)),
            _ => None,
        };
        match case["answer"].as_str() {
            Some(_) => stream.receive(SECOND, answer(1, outcome), |end| ends.push(end)),
            None => stream.end(SECOND, "any status", |end| ends.push(end)),
        }
        let next = match ends[..] {
            [ItemEnd::Unary(_)] => "unary",
            [ItemEnd::Event(Event::Refused { .. }, _)] => "not_executed",
            [ItemEnd::Event(Event::Lost { .. } | Event::Unknown { .. }, _)] => "outcome_unknown",
            _ => panic!("{case}"),
        };
        assert_eq!(case["next"], next, "{case}");
    }
}

#[test]
fn items_share_a_message_and_stay_within_the_size_of_a_stream() {
    let (mut stream, mut batches) = (open(), Vec::new());
    while stream.is_open(SECOND) {
        batches.push(batch(batches.len() as u64, batches.len() * 997 % (ITEM_BYTES_MAX - 64)));
        stream.push(SECOND, batches[batches.len() - 1].clone(), 3 * SECOND);
    }
    let message = stream.take_message().expect("items wait");
    assert!((SENT_BYTES_MAX * 9 / 10..SENT_BYTES_MAX).contains(&message.len()) && !stream.has_failed());
    let items = v1::ExchangeRequest::decode(message).expect("it is valid").items;
    let expected = (1..).zip(batches).map(|(tag, batch)| {
        let request = v1::ShardBatchRequest::decode(&batch.encode()[..]).ok();
        v1::ExchangeItem { tag, timeout_ms: 2000, request }
    });
    assert!(items.into_iter().eq(expected));
}

#[test]
fn a_timeout_retires_only_a_silent_stream_and_its_late_answer_is_dropped() {
    let (mut stream, mut lost) = (open(), Vec::new());
    stream.push(SECOND, batch(1, 1), 3 * SECOND);
    stream.receive(2 * SECOND, Bytes::new(), |_| panic!("it answers nothing"));
    assert_eq!(stream.wake_at(), 3 * SECOND);
    assert_eq!(stream.tick(3 * SECOND, |end| lost.push(end.attempt().0)), None);
    stream.push(4 * SECOND, batch(2, 1), 6 * SECOND);
    stream.receive(4 * SECOND, answer(1, None), |_| panic!("that item has ended"));
    assert_eq!(stream.tick(6 * SECOND, |end| lost.push(end.attempt().0)), Some(4 * SECOND));
    assert!(lost == [1, 2] && stream.has_failed());
}

#[test]
fn a_large_answer_that_arrives_gives_the_items_more_time() {
    let mut stream = open();
    stream.push(SECOND, batch(1, 1), 3 * SECOND);
    assert!(stream.extend(2 * SECOND).eq([(AttemptId(1), 2 * SECOND)]));
    stream.tick(3 * SECOND, |_| panic!("it has time left"));
    assert_eq!(stream.wake_at(), 4 * SECOND);
}

#[test]
fn an_old_stream_is_retired_and_has_failed_only_without_an_answer() {
    for (mut stream, has_failed) in [(open(), false), (Exchange::new(Duration::ZERO, Planted::NONE), true)] {
        assert!(stream.wake_at() == AGE_MAX && !stream.is_open(AGE_MAX));
        stream.tick(AGE_MAX, |_| panic!("it has no item"));
        assert_eq!((stream.has_failed(), stream.wake_at()), (has_failed, AGE_MAX + END_TIME));
    }
}
