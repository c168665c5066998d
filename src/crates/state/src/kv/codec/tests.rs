//! Tests of the codecs: fixed encodings, round trips, truncated and invalid input.

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, Sequence, SessionId};
use proptest::prelude::*;

use super::*;
use crate::kv::answer::{KeyValue, LimitKind, Malformed, OperationResult, WriteOutcomes};
use crate::kv::command::{Previous, RequestId, Txn, Write, Writes};
use crate::kv::query::{ReadOutcomes, ReadTxn, Reads};
use crate::kv::strategies;

fn kv() -> KeyValue {
    KeyValue {
        key: Bytes::from_static(b"k"),
        value: Bytes::from_static(b"vw"),
        create_revision: Revision(2),
        mod_revision: Revision(3),
        version: 4,
    }
}

/// Joins the parts of an expected encoding.
fn joined(parts: &[&[u8]]) -> Vec<u8> {
    parts.concat()
}

fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() }
}

fn encoded(encode: impl Fn(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out
}

#[test]
fn a_write_matches_its_documented_format() {
    let put = Write::Put {
        key: Bytes::from_static(b"k"),
        value: Bytes::from_static(b"vw"),
        if_mod_revision: Some(Revision(7)),
        return_previous: Previous::Return,
    };
    let id = RequestId { session: SessionId(5), sequence: Sequence(2), acknowledged: Sequence(1) };
    let command = Command::Write { id: Some(id), write: put };
    let expected = joined(&[
        &[1, 2, 5, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0],
        &[1, 1, 1, 7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, b'k', 2, 0, 0, 0, b'v', b'w'],
    ]);
    assert_eq!(encoded(|out| command.encode(out)), expected);

    let delete = Write::Delete {
        key: Bytes::from_static(b"k"),
        if_mod_revision: None,
        return_previous: Previous::Omit,
    };
    let command = Command::Write { id: None, write: delete };
    assert_eq!(encoded(|out| command.encode(out)), [1, 1, 3, 0, 0, 1, 0, 0, 0, b'k']);
}

#[test]
fn a_txn_and_session_commands_match_their_documented_format() {
    let command = Command::Write { id: None, write: Write::Txn(Txn::default()) };
    assert_eq!(encoded(|out| command.encode(out)), [1, 1, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    let command = Command::Expire { session: SessionId(5), last_active_index: Index(256) };
    let expected = joined(&[&[1, 6], &[5, 0, 0, 0, 0, 0, 0, 0], &[0, 1, 0, 0, 0, 0, 0, 0]]);
    assert_eq!(encoded(|out| command.encode(out)), expected);
}

#[test]
fn answers_and_refusals_match_their_documented_format() {
    let applied =
        Applied { revision: Revision(9), answer: Answer::Append { succeeded: true, length: 3, version: 2 } };
    let expected =
        joined(&[&[1], &[9, 0, 0, 0, 0, 0, 0, 0], &[2, 1, 3, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]]);
    assert_eq!(encoded(|out| applied.encode(out)), expected);

    let answer = Answer::Txn { succeeded: false, results: vec![OperationResult::Get(Some(kv()))] };
    let expected = joined(&[
        &[1, 4, 0, 1, 0, 0, 0, 1, 1],
        &[2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0],
        &[1, 0, 0, 0, b'k', 2, 0, 0, 0, b'v', b'w'],
    ]);
    assert_eq!(encoded(|out| answer.encode(out)), expected);

    assert_eq!(encoded(|out| Refusal::SessionExpired.encode(out)), [1, 1]);
    assert_eq!(encoded(|out| Refusal::Malformed(Malformed::KeyWrittenTwice).encode(out)), [1, 8, 3]);
    let refusal = Refusal::Limit { limit: LimitKind::AppendedBytes, value: 9, bound: 8 };
    let expected = joined(&[&[1, 7, 9], &[9, 0, 0, 0, 0, 0, 0, 0], &[8, 0, 0, 0, 0, 0, 0, 0]]);
    assert_eq!(encoded(|out| refusal.encode(out)), expected);
}

#[test]
fn queries_match_their_documented_format() {
    let query = Query::Txn(ReadTxn { then: vec![Bytes::from_static(b"k")], ..ReadTxn::default() });
    let expected = joined(&[&[1, 3, 0, 0, 0, 0], &[1, 0, 0, 0, 1, 0, 0, 0, b'k'], &[0, 0, 0, 0]]);
    assert_eq!(encoded(|out| query.encode(out)), expected);
    let answer = QueryAnswer::Scan { kvs: Vec::new(), more: Some(Bytes::from_static(b"n")) };
    assert_eq!(encoded(|out| answer.encode(out)), [1, 2, 0, 0, 0, 0, 1, 1, 0, 0, 0, b'n']);
}

#[test]
fn unknown_formats_and_tags_are_errors() {
    let truncated = DecodeError::Truncated { wanted: 1, left: 0 };
    assert_eq!(Command::decode(Bytes::new()), Err(truncated));
    assert_eq!(Command::decode(Bytes::from_static(&[2, 1])), Err(DecodeError::Format(2)));
    let unknown = DecodeError::Unknown { what: "command", tag: 99 };
    assert_eq!(Command::decode(Bytes::from_static(&[1, 99])), Err(unknown));
    let unknown = DecodeError::Unknown { what: "flag", tag: 2 };
    assert_eq!(Answer::decode(Bytes::from_static(&[1, 1, 2])), Err(unknown));
    assert_eq!(Refusal::decode(Bytes::from_static(&[1, 1, 0])), Err(DecodeError::Trailing { bytes: 1 }));
}

#[test]
fn a_huge_length_allocates_nothing() {
    // The command claims 2^32 - 1 operations, the query a key of 2^32 - 1 bytes.
    let left = DecodeError::Truncated { wanted: u64::from(u32::MAX), left: 0 };
    let list = Bytes::from_static(&[1, 1, 4, 255, 255, 255, 255]);
    assert_eq!(Command::decode(list), Err(left));
    assert_eq!(Query::decode(Bytes::from_static(&[1, 1, 255, 255, 255, 255])), Err(left));
}

#[test]
fn decoded_bytes_are_slices() {
    let value = Bytes::from(vec![7; 1000]);
    let write = Write::Append { key: Bytes::from_static(b"k"), value, if_mod_revision: None };
    let bytes = Bytes::from(encoded(|out| Command::Write { id: None, write: write.clone() }.encode(out)));
    let whole = bytes.as_ptr_range();
    let decoded = Command::decode(bytes).expect("it was just encoded");
    let Command::Write { write: Write::Append { value, .. }, .. } = decoded else {
        panic!("the command was an Append");
    };
    assert!(whole.contains(&value.as_ptr()), "the value was copied");
}

/// Tests that a type survives a round trip and that every truncation is detected.
macro_rules! inverse {
    ($name:ident, $type:ty, $strategy:expr) => {
        proptest! {
            #![proptest_config(cases(200))]
            #[test]
            fn $name(thing in $strategy) {
                let bytes = Bytes::from(encoded(|out| thing.encode(out)));
                prop_assert_eq!(bytes.len(), thing.encoded_len());
                prop_assert!(!bytes.is_empty());
                prop_assert_eq!(<$type>::decode(bytes.clone()), Ok(thing));
                for cut in 0..bytes.len() {
                    let is_truncated =
                        matches!(<$type>::decode(bytes.slice(..cut)), Err(DecodeError::Truncated { .. }));
                    prop_assert!(is_truncated, "cut at {}", cut);
                }
                let longer = Bytes::from([&bytes[..], &[0]].concat());
                prop_assert_eq!(<$type>::decode(longer), Err(DecodeError::Trailing { bytes: 1 }));
            }
        }
    };
}

inverse!(commands_round_trip, Command, strategies::command());
inverse!(applied_round_trip, Applied, strategies::applied());
inverse!(answers_round_trip, Answer, strategies::answer());
inverse!(refusals_round_trip, Refusal, strategies::refusal());
inverse!(queries_round_trip, Query, strategies::query());
inverse!(query_answers_round_trip, QueryAnswer, strategies::query_answer());
inverse!(reads_round_trip, Query, strategies::reads().prop_map(Query::Batch));
inverse!(batch_answers_round_trip, Answer, strategies::write_outcomes().prop_map(|it| Answer::Batch(it.1)));

#[test]
fn batches_match_their_documented_format() {
    let delete = Write::Delete { key: "k".into(), if_mod_revision: None, return_previous: Previous::Omit };
    let command = Command::Batch { id: None, writes: Writes::from_iter([delete]) };
    assert_eq!(encoded(|out| command.encode(out)), [1, 7, 1, 0, 0, 0, 3, 0, 0, 1, 0, 0, 0, b'k', 0]);
    let query = Query::Batch(Reads([Query::Get { key: "k".into() }].into()));
    assert_eq!(encoded(|out| query.encode(out)), [1, 4, 1, 0, 0, 0, 1, 1, 0, 0, 0, b'k']);
    let outcomes = ReadOutcomes::Shared(vec![Ok(QueryAnswer::Get(None)), Err(Refusal::SessionExpired)]);
    let answer = QueryAnswer::Batch(outcomes);
    assert_eq!(encoded(|out| answer.encode(out)), [1, 4, 4, 0, 0, 0, 1, 0, 2, 1]);
    assert_eq!(encoded(|out| Answer::Batch(WriteOutcomes::default()).encode(out)), [1, 10, 0, 0, 0, 0]);
}

#[test]
fn a_batch_contains_no_scan_and_no_batch() {
    let with_member = |tag| Bytes::from(vec![1, 4, 1, 0, 0, 0, tag, 0, 0, 0, 0]);
    for tag in [2, 4] {
        let unknown = DecodeError::Unknown { what: "read of a batch", tag };
        assert_eq!(Query::decode(with_member(tag)), Err(unknown));
    }
    let unknown = DecodeError::Unknown { what: "outcome of a read", tag: 4 };
    assert_eq!(ReadOutcomes::Encoded(vec![4].into()).visit(drop), Err(unknown));
}

proptest! {
    #![proptest_config(cases(100))]

    #[test]
    fn read_outcomes_round_trip(outcomes in strategies::read_outcomes()) {
        let bytes = encoded(|out| QueryAnswer::Batch(ReadOutcomes::Shared(outcomes.clone())).encode(out));
        let Ok(QueryAnswer::Batch(batch)) = QueryAnswer::decode(bytes.into()) else { panic!("no batch") };
        let mut decoded = Vec::new();
        prop_assert_eq!(batch.visit(|outcome| decoded.push(outcome)), Ok(()));
        prop_assert_eq!(decoded, outcomes);
    }

    #[test]
    fn operations_are_counted_without_decoding(command in strategies::command()) {
        let count = if let Command::Batch { writes, .. } = &command { writes.0.len() } else { 1 };
        prop_assert_eq!(operations_in(&encoded(|out| command.encode(out))), count);
    }

    #[test]
    fn only_intact_write_outcomes_round_trip((outcomes, stored) in strategies::write_outcomes()) {
        let decode = |encoded| WriteOutcomes { encoded, shared: Vec::new() }.decode();
        for at in 0..stored.encoded.len() {
            let cut = decode(stored.encoded.slice(..at)).unwrap_or_default();
            prop_assert!(cut.len() < outcomes.len() && outcomes.starts_with(&cut));
            let mut changed = stored.encoded.to_vec();
            changed[at] ^= 1;
            prop_assert!(!decode(changed.into()).is_ok_and(|it| it == outcomes));
        }
        prop_assert_eq!(stored.decode(), Ok(outcomes));
    }
}

proptest! {
    #![proptest_config(cases(500))]

    /// Random bytes never cause a panic. If they decode, encoding the value returns the same bytes.
    #[test]
    fn random_bytes_fail_or_round_trip(mut bytes in prop::collection::vec(0_u8..12, 0..60)) {
        if let Some(format) = bytes.first_mut() {
            *format = FORMAT;
        }
        let garbage = Bytes::from(bytes.clone());
        if let Ok(command) = Command::decode(garbage.clone()) {
            prop_assert_eq!(&encoded(|out| command.encode(out)), &bytes);
        }
        if let Ok(answer) = Answer::decode(garbage.clone()) {
            prop_assert_eq!(&encoded(|out| answer.encode(out)), &bytes);
        }
        if let Ok(query) = Query::decode(garbage.clone()) {
            prop_assert_eq!(&encoded(|out| query.encode(out)), &bytes);
        }
        if let Ok(answer) = QueryAnswer::decode(garbage.clone()) {
            prop_assert_eq!(&encoded(|out| answer.encode(out)), &bytes);
        }
        if let Ok(refusal) = Refusal::decode(garbage) {
            prop_assert_eq!(&encoded(|out| refusal.encode(out)), &bytes);
        }
    }

    /// A command with one changed byte never decodes to the same command.
    #[test]
    fn a_changed_byte_changes_the_command(
        command in strategies::command(),
        at in any::<prop::sample::Index>(),
        by in 1_u8..,
    ) {
        let mut bytes = encoded(|out| command.encode(out));
        let at = at.index(bytes.len());
        bytes[at] ^= by;
        prop_assert_ne!(Command::decode(Bytes::from(bytes)), Ok(command));
    }
}

proptest! {
    #![proptest_config(cases(2000))]

    #[test]
    fn a_peek_matches_the_decoded_command(
        command in strategies::command(),
        cut in 0_usize..400,
        flip in 0_usize..400,
    ) {
        let bytes = encoded(|out| command.encode(out));
        let seen = Peek::of(&bytes);
        let (key, put) = key_and_put(&command);
        prop_assert_eq!(seen.map(|seen| seen.key), key.map(|key| &key[..]));
        prop_assert_eq!(seen.and_then(|seen| seen.put), put.map(|value| &value[..]));
        // A value found in a corrupt command must match the decoded command as well.
        let mut damaged = bytes[..cut.min(bytes.len())].to_vec();
        let at = flip % damaged.len().max(1);
        damaged.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1);
        if let Some(Peek { key, put: Some(value) }) = Peek::of(&damaged) {
            let decoded = Command::decode(Bytes::from(damaged.clone())).expect("the Put is valid");
            let (of, to) = key_and_put(&decoded);
            prop_assert_eq!((of.map(|of| &of[..]), to.map(|to| &to[..])), (Some(key), Some(value)));
        }
    }
}

/// The key that a command changes, and the value if the command is a plain Put.
fn key_and_put(command: &Command) -> (Option<&Bytes>, Option<&Bytes>) {
    match command {
        Command::Write { id, write: Write::Put { key, value, if_mod_revision, return_previous } } => {
            let is_plain = id.is_none() && if_mod_revision.is_none() && *return_previous == Previous::Omit;
            (Some(key), is_plain.then_some(value))
        }
        Command::Write { write: Write::Append { key, .. } | Write::Delete { key, .. }, .. } => {
            (Some(key), None)
        }
        _ => (None, None),
    }
}
