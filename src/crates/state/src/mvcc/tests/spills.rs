//! Large entries in little memory. A replica that spills is compared with one that holds everything.

use bytes::Bytes;
use distribkv_base::planted::Planted;

use super::replica::{Loaded, Replica};
use crate::mvcc::*;

const LEASE: LeaseId = LeaseId(5);
const KEYS: u64 = 1000;
const MEMTABLE_BYTES: usize = 8000;

fn keys(numbers: std::ops::Range<u64>) -> KeyRange {
    KeyRange { key: format!("{:04}", numbers.start).into(), end: format!("{:04}", numbers.end).into() }
}

fn put(number: u64, value: Option<Bytes>, lease: LeaseId) -> Put {
    Put { key: keys(number..number).key, value, lease: Some(lease), wants_previous: false }
}

fn delete(numbers: std::ops::Range<u64>) -> DeleteRange {
    DeleteRange { keys: keys(numbers), wants_previous: true }
}

fn txn(then: Vec<Op>) -> Command {
    Command::Txn(Txn { then, ..Txn::default() })
        .with_limits(Limits { deletes: Some(u32::MAX), ..Limits::default() })
}

fn filled(step_cost: usize, value_bytes_min: Option<usize>) -> Replica {
    let mut replica = Replica::new(Planted::NONE);
    replica.files.value_bytes_min = value_bytes_min;
    assert!(replica.apply(&Command::Grant { lease: LEASE, ttl: 9 }).is_ok());
    for number in 0..KEYS {
        let value = vec![!(number as u8); if number < 100 { 600 } else { 3 }];
        assert!(replica.apply(&Command::Put(put(number, Some(value.into()), LEASE))).is_ok());
    }
    replica.merge(true);
    replica.state.shrink(step_cost, 0);
    replica
}

fn check(command: &Command) {
    let (mut small, mut large) = (filled(10_000, Some(100)), filled(1 << 30, None));
    let all =
        Query::Range { range: Range { keys: KeyRange::all(), ..Range::default() }, bytes_max: usize::MAX };
    let (before, digest) = (large.query(&all), large.state.digest());
    let from = Position { revision: large.state.revision().next(), sub: 0 };
    let (loaded, mut spills) = (&mut Loaded::default(), 0);
    let outcome = loop {
        if let Some(outcome) = small.step(command, loaded) {
            break outcome;
        }
        assert!(small.state.memtable_bytes() < 2 * MEMTABLE_BYTES && small.state.spills().len() < 10);
        if small.state.bulk_bytes() > MEMTABLE_BYTES / 2 {
            small.freeze_spill();
            spills += 1;
            // A crash: the entry is replayed on the durable runs.
            if spills == 10 {
                assert_eq!(small.query(&all), before, "a read sees a part of the revision");
                small.reopen();
                small.state.shrink(10_000, 0);
            }
        }
        assert_eq!(small.state.digest(), digest);
    };
    assert!(spills > 20 && outcome.is_ok(), "{spills} spills: {outcome:?}");
    assert_eq!(outcome, large.apply(command));
    let events = Query::Events(EventsQuery {
        from,
        keys: KeyRange::all(),
        wants_previous: true,
        is_live: false,
        bytes_max: usize::MAX,
    });
    for is_full in [false, true] {
        assert_eq!(small.query(&events), large.query(&events));
        assert_eq!(small.query(&all), large.query(&all));
        small.merge(is_full);
        assert!(small.state.spills().is_empty());
        small.reopen();
        assert_eq!(small.state.digest(), large.state.digest());
    }
}

#[test]
fn a_delete_spills() {
    check(&Command::DeleteRange(delete(0..KEYS)));
}

#[test]
fn a_revoke_spills() {
    check(&Command::Revoke { lease: LEASE });
}

#[test]
fn a_txn_counts_the_keys_that_its_overlapping_deletes_leave() {
    let count =
        |numbers| Op::Range(Range { keys: keys(numbers), returned: Returned::Count, ..Range::default() });
    check(&txn(vec![
        Op::DeleteRange(delete(200..400)),
        Op::Put(put(KEYS, Some(Bytes::new()), LEASE)),
        count(300..2000),
        Op::DeleteRange(delete(50..500)),
        Op::DeleteRange(delete(700..900)),
        count(0..800),
        count(500..700),
    ]));
}

#[test]
fn a_txn_sorts_the_values_that_it_keeps() {
    let sort = Sort { target: SortTarget::Value, is_descending: false };
    let reads =
        [sort, Sort::default()].map(|sort| Op::Range(Range { keys: keys(0..200), sort, ..Range::default() }));
    check(&txn((0..100).map(|number| Op::Put(put(number, None, LeaseId::NONE))).chain(reads).collect()));
}
