//! Keys that are looked up together have the results of single lookups, whichever blocks are cached.

use bytes::Bytes;
use distribkv_base::planted::Planted;

use super::replica::{Loaded, Replica};
use crate::mvcc::*;

const KEYS: u64 = 64;

fn key(number: u64) -> Bytes {
    format!("{number:03}").into()
}

fn put(number: u64, byte: u8) -> Put {
    let value = Some(vec![byte; 1000].into());
    Put { key: key(number), value, lease: Some(LeaseId::NONE), wants_previous: true }
}

/// Each bit of a key's number selects a layer that changes the key: three runs, then the frozen and the
/// active memtable. The highest bit turns the last of these changes into a delete.
fn layered() -> Replica {
    let mut replica = Replica::new(Planted::NONE);
    for layer in 0..5_u8 {
        for number in (0..KEYS).filter(|number| (number >> layer) & 1 == 1) {
            let delete = DeleteRange { keys: KeyRange::single(key(number)), wants_previous: false };
            let is_deleted = number >= 32 && (number - 32) >> layer == 1;
            let command =
                if is_deleted { Command::DeleteRange(delete) } else { Command::Put(put(number, layer)) };
            assert!(replica.apply(&command).is_ok());
        }
        if layer < 4 {
            replica.freeze_flush();
        }
    }
    assert!(replica.state.runs().len() == 3 && replica.state.frozen().is_some());
    replica
}

/// Runs a Txn with a cache that has all blocks except those of one run.
fn run(replica: &mut Replica, then: Vec<Op>, uncached_run: Option<usize>) -> Vec<OpResult> {
    let mut cached = Vec::new();
    for (_, run) in replica.state.runs().iter().enumerate().filter(|(at, _)| Some(*at) != uncached_run) {
        cached.extend((0..run.index().blocks()).map(|number| replica.files.load(run.index().handle(number))));
    }
    let (command, loaded) = (Command::Txn(Txn { then, ..Txn::default() }), &mut Loaded::default());
    let outcome = (0..1000).find_map(|_| {
        loaded.0.extend(cached.iter().cloned());
        replica.step(&command, loaded)
    });
    let Some(Ok(Answer::Op(OpResult::Txn(txn)))) = outcome else { panic!("{outcome:?}") };
    txn.results
}

#[test]
fn a_txn_finds_the_topmost_entry_of_each_key() {
    let numbers = || (0..KEYS).map(|number| number * 27 % KEYS);
    let range = |number| Range { keys: KeyRange::single(key(number)), ..Range::default() };
    for uncached_run in [None, Some(0), Some(1), Some(2)] {
        let replica = &mut layered();
        let mut expected = Vec::new();
        for number in numbers() {
            let answer = replica.query(&Query::Range { range: range(number), bytes_max: usize::MAX });
            let Ok(Answer::Op(OpResult::Range(mut ranged))) = answer else { panic!("{answer:?}") };
            expected.push(ranged.kvs.pop());
        }
        assert_eq!(expected.iter().flatten().count(), 31);

        let ranges = numbers().map(|number| Op::Range(range(number))).collect();
        let puts = numbers().map(|number| Op::Put(put(number, 9))).collect();
        for ops in [ranges, puts] {
            let found = run(replica, ops, uncached_run).into_iter().map(|result| match result {
                OpResult::Range(mut ranged) => ranged.kvs.pop(),
                OpResult::Put { previous, .. } => previous,
                other => panic!("{other:?}"),
            });
            assert_eq!(found.collect::<Vec<_>>(), expected, "without the blocks of run {uncached_run:?}");
        }
    }
}
