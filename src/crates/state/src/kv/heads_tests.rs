//! Heads equal their tuples, and only the writes that use a value load anything. The cache is always empty.

use bytes::Bytes;
use distribkv_base::ids::Revision;
use xxhash_rust::xxh3::xxh3_128;

use super::runs_tests::{Shard, plain_put};
use super::*;
use crate::engine::heads::{Head, Lookup};

/// The key `k` has this revision in each case.
const HOLDS: Option<Revision> = Some(Revision(2));
const FAILS: Option<Revision> = Some(Revision(1));

fn batch(changes: impl IntoIterator<Item = Change>) -> Command {
    Command::Batch { id: None, writes: Writes(changes.into_iter().collect()) }
}

fn put(if_mod_revision: Option<Revision>, return_previous: Previous) -> Change {
    Change::Write(Write::Put { key: "k".into(), value: "8".into(), if_mod_revision, return_previous })
}

fn delete(if_mod_revision: Option<Revision>, return_previous: Previous) -> Change {
    Change::Write(Write::Delete { key: "k".into(), if_mod_revision, return_previous })
}

/// Puts `k` if it meets the target, and reads it otherwise.
fn txn(target: Target) -> Change {
    Change::Write(Write::Txn(Txn {
        conditions: vec![Condition { key: "k".into(), comparison: Comparison::Equal, target }],
        then: vec![Operation::Put { key: "k".into(), value: "8".into(), return_previous: Previous::Omit }],
        otherwise: vec![Operation::Get { key: "k".into() }],
    }))
}

/// A shard whose only run has the key `k`, which expires after a millisecond.
fn flushed(value: &Bytes) -> Shard {
    let mut shard = Shard::new();
    shard.has_all_heads = true;
    shard.apply(&batch([Change::Expiring { write: plain_put("k".into(), value.clone()), ttl_ms: vec![1] }]));
    shard.flush();
    shard
}

/// An inline value, and a separate one.
fn values() -> [Bytes; 2] {
    [1, 600].map(|length| vec![b'7'; length].into())
}

/// Each kind of write, and whether it uses the value.
fn cases(value: &Bytes) -> Vec<(Change, bool)> {
    let mut cases = vec![
        (txn(Target::Version(1)), false),
        (txn(Target::Version(2)), true),
        (txn(Target::Value(value.clone())), true),
        (Change::SetTtl { key: "k".into(), ttl_ms: 5000, if_mod_revision: None }, true),
        (Change::Increment { key: "k".into(), amount: 1, ttl_ms: 0 }, true),
        (Change::Write(Write::Append { key: "k".into(), value: "1".into(), if_mod_revision: None }), true),
    ];
    for write in [put, delete] {
        cases.extend([None, HOLDS, FAILS].map(|it| (write(it, Previous::Omit), it == FAILS)));
        cases.push((write(None, Previous::Return), true));
    }
    cases
}

#[test]
fn only_a_write_that_uses_the_value_loads_anything() {
    for value in values() {
        for (change, uses_value) in cases(&value) {
            let mut shard = flushed(&value);
            shard.apply(&batch([change.clone()]));
            assert_eq!(shard.block_loads + shard.value_loads > 0, uses_value, "{change:?}");
        }
    }
}

/// `Shard::apply` compares the outcomes with those of a state without runs.
#[test]
fn each_pair_of_writes_in_one_entry_has_its_values() {
    let is_txn = |change: &Change| matches!(change, Change::Write(Write::Txn(_)));
    for value in values() {
        let all = cases(&value);
        for (first, second) in all.iter().flat_map(|first| all.iter().map(move |second| (first, second))) {
            let mut shard = flushed(&value);
            shard.apply(&batch([first.0.clone(), second.0.clone()]));
            // A batch loads the values of both branches.
            let may_load = [first, second].iter().any(|(change, uses_value)| *uses_value || is_txn(change));
            assert_eq!(shard.block_loads + shard.value_loads > 0, may_load, "{first:?}, {second:?}");
        }
    }
}

#[test]
fn an_expired_key_is_freed_and_its_tombstone_found_without_a_load() {
    for value in values() {
        let mut shard = flushed(&value);
        for _ in 0..10 {
            shard.apply(&Command::Advance { ms: STEP_MS_MAX });
        }
        shard.apply(&Command::Free { keys: vec!["k".into()] });
        assert_eq!(shard.state.keys(), 0);
        shard.flush();
        shard.apply(&batch([put(HOLDS, Previous::Omit)]));
        assert_eq!((shard.state.keys(), shard.block_loads, shard.value_loads), (0, 0, 0));
    }
}

const KEYS: usize = 8000;

/// A shard with one run, whose values are inline.
fn filled(key: impl Fn(usize) -> String, value_bytes: usize) -> Shard {
    let mut shard = Shard::new();
    shard.files.value_bytes_min = None;
    for number in 0..KEYS {
        let write = plain_put(key(number).into(), vec![7; value_bytes].into());
        shard.apply(&Command::Write { id: None, write });
    }
    shard.flush();
    shard
}

fn random_key(number: usize) -> String {
    format!("{:032x}----", xxh3_128(&number.to_le_bytes()))
}

#[test]
fn a_head_takes_a_few_bytes_beside_its_key_and_short_tuples_with_long_keys_get_none() {
    let cost = |shard: Shard| shard.files.heads[&0].borrow().memory_bytes() / KEYS;
    assert!((15..28).contains(&cost(filled(|number| format!("user/{number:012}"), 256))));
    assert!((48..62).contains(&cost(filled(random_key, 256))));
    assert_eq!(cost(filled(random_key, 8)), 0);
}

#[test]
fn truncated_heads_still_equal_their_tuples_and_can_be_completed() {
    let shard = filled(random_key, 256);
    let (index, mut heads) = (shard.state.runs()[0].index(), shard.files.heads[&0].borrow_mut());
    for bytes_max in [200_000, 0] {
        heads.truncate(bytes_max);
        assert!((bytes_max / 2..=bytes_max).contains(&heads.memory_bytes()));
        for number in 0..index.blocks() {
            let block = shard.files.load(index.handle(number));
            if number == heads.blocks() {
                assert_eq!(heads.find(number, block.handle(), block.key(0)), None);
                assert!(heads.push(&block, Default::default()));
            }
            let find = |key: &[u8]| heads.find(number, block.handle(), key);
            for tuple in block.tuples() {
                assert_eq!(find(tuple.key), Some(Lookup::Live(Head::of(&tuple, block.handle()))));
                assert_eq!(find(&tuple.key[..35]), Some(Lookup::Absent));
            }
        }
    }
}
