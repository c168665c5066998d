//! The codecs and the checks of requests.

use bytes::Bytes;

use super::generate::Generator;
use super::model::Model;
use super::oldest_limits;
use crate::mvcc::*;

fn encoded(command: &Command) -> Bytes {
    let mut out = Vec::new();
    command.encode(&mut out);
    assert_eq!(out.len(), command.encoded_len());
    out.into()
}

fn encoded_outcome(outcome: &Result<Answer, Refusal>) -> Bytes {
    let mut out = Vec::new();
    encode_outcome(outcome, &mut out);
    out.into()
}

/// A value survives its codec, a prefix is refused, and changed bytes are refused or another value.
fn check_codec<T: PartialEq + std::fmt::Debug>(
    random: &mut Generator,
    value: &T,
    encode: fn(&T) -> Bytes,
    decode: fn(Bytes) -> Result<T, distribkv_base::codec::DecodeError>,
) {
    let bytes = encode(value);
    assert_eq!(decode(bytes.clone()).as_ref(), Ok(value));
    assert!(decode(bytes.slice(..random.below(bytes.len() as u64) as usize)).is_err());
    for _ in 0..8 {
        let mut changed = bytes.to_vec();
        changed[random.below(bytes.len().min(200) as u64) as usize] ^= 1 << random.below(8);
        if let Ok(other) = decode(changed.clone().into()) {
            assert_eq!(encode(&other), changed);
        }
    }
}

#[test]
fn commands_and_outcomes_survive_their_codecs() {
    let (mut random, mut model) = (Generator::new(1), Model::new());
    for _ in 0..2000 {
        let command = random.command();
        let outcome = model.apply(&command);
        check_codec(&mut random, &command, encoded, Command::decode);
        check_codec(&mut random, &outcome, encoded_outcome, decode_outcome);
        assert!(encoded_outcome(&outcome).len() <= outcome.map_or(ITEM_BYTES, |answer| answer.weight()));
    }
}

#[test]
fn limits_have_one_encoding_and_are_not_nested() {
    let (revoke, keys) =
        (Command::Revoke { lease: LeaseId(1) }, ["x", "z"].map(|key| KeyRange::single(key.into())));
    let limited = revoke.clone().with_limits(oldest_limits(7, Some(keys.iter().collect())));
    assert_eq!(
        revoke
            .clone()
            .with_limits(oldest_limits(1, None))
            .with_limits(oldest_limits(7, Some(keys.iter().collect()))),
        limited
    );
    let mut unsorted = encoded(&limited).to_vec();
    unsorted.iter_mut().filter(|byte| **byte == b'z').for_each(|byte| *byte = b'a');
    assert!(Command::decode(unsorted.into()).is_err());
    let once = encoded(&revoke.clone().with_limits(oldest_limits(7, None)));
    let twice = [&once[..=once.len() - encoded(&revoke).len()], &once[1..]].concat();
    assert!(Command::decode(twice.into()).is_err());
    check_codec(&mut Generator::new(3), &Err(Refusal::TooMuchWork), encoded_outcome, decode_outcome);
}

#[test]
fn a_key_set_is_the_union_of_its_ranges() {
    let mut random = Generator::new(4);
    for _ in 0..1000 {
        let ranges = random.ranges();
        let set: KeySet = ranges.iter().collect();
        assert_eq!(set, ranges.iter().rev().collect(), "{ranges:?}");
        for key in (0..20).map(|_| random.key()) {
            assert_eq!(set.contains(&key), ranges.iter().any(|keys| keys.contains(&key)), "{ranges:?}");
        }
    }
}

#[test]
fn the_decoder_accepts_exactly_the_valid_depths() {
    let nest = |txn, _| Txn { then: vec![Op::Txn(txn)], ..Txn::default() };
    for (depth, is_valid) in [(TXN_OPS_MAX, true), (TXN_OPS_MAX + 1, false)] {
        let command = Command::Txn((0..depth).fold(Txn::default(), nest));
        assert_eq!(
            (command.check().is_ok(), Command::decode(encoded(&command)).is_ok()),
            (is_valid, is_valid)
        );
    }
}

/// The sequences of operations that a transaction can run.
fn paths(txn: &Txn) -> Vec<Vec<&Op>> {
    let mut all = Vec::new();
    for branch in [&txn.then, &txn.otherwise] {
        all.extend(branch.iter().fold(vec![Vec::new()], |heads, op| {
            let tails = if let Op::Txn(nested) = op { paths(nested) } else { vec![vec![op]] };
            heads.iter().flat_map(|head| tails.iter().map(move |tail| [&head[..], tail].concat())).collect()
        }));
    }
    all
}

#[test]
fn duplicates_are_those_on_a_possible_path() {
    let mut random = Generator::new(2);
    let writes = |op: &Op, key: &Bytes| match op {
        Op::Put(put) => put.key == key,
        Op::DeleteRange(delete) => delete.keys.contains(key),
        Op::Range(_) | Op::Txn(_) => false,
    };
    for _ in 0..3000 {
        let txn = random.txn(2, true);
        let has_duplicate = paths(&txn).iter().any(|path| {
            let is_twice = |put: &Put| path.iter().filter(|op| writes(op, &put.key)).count() > 1;
            path.iter().any(|op| matches!(op, Op::Put(put) if is_twice(put)))
        });
        assert_eq!(Command::Txn(txn).check().err(), has_duplicate.then_some(Refusal::DuplicateKey));
    }
}
