//! The batches of a shard: their encodings in logs and on links, and the answer that a client gets.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Index, ShardId};
use distribkv_base::planted::Planted;
use distribkv_client::exchange::Exchange;
use distribkv_client::message::{self, AttemptId, Event};
use distribkv_client::shard_batch::ShardBatch;
use distribkv_client::tracker::{Operation, Reply};
use distribkv_client::wire::v1;
use distribkv_state::kv::{self, Answer, Applied, Base, Command, KvState, Limits, Query, QueryAnswer};
use prost::Message as _;

/// Decodes the input as a command, a query and their answers. A valid batch also runs.
pub fn bodies(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let mut state = KvState::new(kv::Config::new(ShardId(0), Limits::DEFAULT));
    let count = kv::operations_in(data);
    if let Ok(command @ (Command::Advance { .. } | Command::Free { .. } | Command::EnterEpoch(_))) =
        Command::decode(bytes.clone())
    {
        assert_encoding(data, |out| command.encode(out));
        assert!(state.apply(Index(1), &command, &Base::default()).is_ok());
    }
    if let Ok(command @ Command::Batch { writes, .. }) = &Command::decode(bytes.clone()) {
        assert_encoding(data, |out| command.encode(out));
        assert_eq!(writes.0.len(), count);
        let apply = |()| state.apply(Index(1), command, &Base::default());
        if let Ok(Applied { answer: Answer::Batch(it), .. }) = command.check(&Limits::DEFAULT).and_then(apply)
        {
            assert!((count.min(1)..=count).contains(&it.decode().expect("they are intact").len()));
        }
    }
    if let Ok(query @ Query::Batch(_)) = Query::decode(bytes.clone()) {
        assert_encoding(data, |out| query.encode(out));
        assert!(query.check(&Limits::DEFAULT).is_err() || state.query(&query, &Base::default()).is_ok());
    }
    if let Ok(answer) = QueryAnswer::decode(bytes.clone()) {
        assert_encoding(data, |out| answer.encode(out));
        if let QueryAnswer::Batch(outcomes) = answer {
            let _ = outcomes.visit(drop);
        }
    }
    if let Ok(Answer::Batch(outcomes)) = Answer::decode(bytes) {
        assert_encoding(data, |out| Answer::Batch(outcomes.clone()).encode(out));
        let _ = outcomes.decode();
    }
}

fn assert_encoding(data: &[u8], encode: impl FnOnce(&mut Vec<u8>)) {
    let mut again = Vec::new();
    encode(&mut again);
    assert!(again == data, "a body must have a single encoding");
}

/// Gives the input to a client as a response of a stream. Each item must end exactly once.
pub fn exchange_response(data: &[u8]) {
    let (now, mut ended) = (Duration::ZERO, Vec::new());
    let mut stream = Exchange::new(now, Planted::NONE);
    stream.receive(now, Bytes::new(), |_| {});
    for attempt in [1, 2, 3].map(AttemptId) {
        let payload = Operation::Batch([Operation::Get(<_>::default())][..].into()).into();
        stream.push(
            now,
            ShardBatch { attempt, address: "node".into(), payload, stamp: None },
            Duration::from_secs(1),
        );
    }
    stream.receive(now, Bytes::copy_from_slice(data), |end| ended.push(end.attempt().0));
    stream.end(now, "", |end| ended.push(end.attempt().0));
    ended.sort_unstable();
    assert_eq!(ended, [1, 2, 3]);
}

/// Gives the input to a client as the answer to three operations. Their kinds are digits in base 5.
/// From 125 on, they are those that only a batch has.
pub fn response(kinds: u8, data: &[u8]) {
    let members = [1, 5, 25].map(|digit| match kinds / digit % 5 + kinds / 125 * 5 {
        0 => Operation::Get(<_>::default()),
        1 => Operation::Put(<_>::default()),
        2 => Operation::Append(<_>::default()),
        3 => Operation::Delete(<_>::default()),
        4 => Operation::Txn(<_>::default()),
        5 => Operation::ExpiringPut(<_>::default()),
        6 => Operation::ExpiringTxn(<_>::default()),
        7 => Operation::Increment(<_>::default()),
        8 => Operation::SetTtl(<_>::default()),
        _ => Operation::GetTtl(<_>::default()),
    });
    let payload = Operation::Batch(members[..].into()).into();
    let batch = ShardBatch { attempt: AttemptId(1), address: "node".into(), payload, stamp: None };
    match batch.event(Bytes::copy_from_slice(data)) {
        Event::Answered { answer: message::Answer::Call { answer, .. }, .. } => {
            let Reply::Batch(outcomes) = *answer else { panic!("the answer of a batch is {answer:?}") };
            let count = outcomes.count();
            assert!((1..=3).contains(&count), "{count} outcomes for three operations");
            let results: Vec<_> = (0..count).map(|at| outcomes.decode(at).is_ok()).collect();
            if let Ok(whole) = v1::ShardBatchResponse::decode(data) {
                let is_result =
                    |it: &v1::ShardOutcome| !matches!(it.outcome, Some(v1::shard_outcome::Outcome::Error(_)));
                assert!(whole.outcomes.iter().map(is_result).eq(results), "prost decodes other outcomes");
            }
        }
        event => assert!(matches!(event, Event::Lost { .. }), "an invalid answer leaves the outcome unknown"),
    }
}
