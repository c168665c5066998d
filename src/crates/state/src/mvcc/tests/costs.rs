//! The work of a read does not grow with data that its answer does not need. Work is counted in steps, of
//! which each visits one entry.

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::Planted;

use super::oldest_limits;
use super::replica::Replica;
use crate::mvcc::*;

const LEASE: LeaseId = LeaseId(5);
const KEYS: u64 = 5000;

fn key(number: u64) -> Bytes {
    format!("{number:06}").into()
}

fn put(number: u64, bytes: usize) -> Put {
    Put { key: key(number), value: Some(vec![7; bytes].into()), lease: Some(LEASE), wants_previous: false }
}

fn delete(numbers: std::ops::Range<u64>) -> Command {
    let keys = KeyRange { key: key(numbers.start), end: key(numbers.end) };
    Command::DeleteRange(DeleteRange { keys, wants_previous: false })
}

fn filled(numbers: impl Iterator<Item = u64>, bytes: usize) -> Replica {
    let mut replica = Replica::new(Planted::NONE);
    assert!(replica.apply(&Command::Grant { lease: LEASE, ttl: 9 }).is_ok());
    for number in numbers {
        assert!(replica.apply(&Command::Put(put(number, bytes))).is_ok());
    }
    replica.merge(true);
    replica
}

fn all() -> Range {
    Range { keys: KeyRange::all(), ..Range::default() }
}

fn read(range: Range) -> Query {
    Query::Range { range, bytes_max: usize::MAX }
}

/// Repeats a query, and checks that its second run takes at most this number of steps and blocks.
#[track_caller]
fn assert_work(replica: &mut Replica, query: &Query, work_max: usize) {
    replica.state.shrink(usize::MAX, 0);
    let first = replica.query(query).expect("it is answered");
    replica.state.shrink(0, 0);
    (replica.pauses, replica.loads) = (0, 0);
    assert_eq!(replica.query(query), Ok(first));
    assert!(replica.pauses + replica.loads <= work_max, "{} steps, {} blocks", replica.pauses, replica.loads);
}

#[test]
fn scans_skip_deleted_keys() {
    let replica = &mut filled(0..KEYS, 1);
    assert!(replica.apply(&delete(0..KEYS - 10)).is_ok());
    assert!(replica.apply(&Command::Put(put(KEYS, 1))).is_ok());
    let revision = Some(Revision(replica.state.revision().0 - 1));
    assert_work(replica, &read(Range { limit: 1, ..all() }), 50);
    assert_work(replica, &read(Range { revision, ..all() }), 50);
    assert_work(replica, &Query::LeaseKeys(LEASE), 50);
}

#[test]
fn a_count_at_an_old_revision_reads_no_history() {
    let replica = &mut filled((0..KEYS).map(|number| number % 10), 100);
    assert_work(
        replica,
        &read(Range { revision: Some(Revision(99)), returned: Returned::Count, ..all() }),
        12,
    );
}

#[test]
fn a_count_before_many_changes_starts_with_the_scan() {
    let replica = &mut filled(0..1000, 1);
    let revision = Some(replica.state.revision());
    for _ in 0..10 {
        let then = (0..100).map(|number| Op::Put(put(number, 1))).collect();
        assert!(replica.apply(&Command::Txn(Txn { then, ..Txn::default() })).is_ok());
    }
    assert_work(replica, &read(Range { revision, returned: Returned::Count, ..all() }), 1300);
}

#[test]
fn the_last_key_needs_one_block_of_keys() {
    let sort = Sort { target: SortTarget::Key, is_descending: true };
    assert_work(&mut filled(0..KEYS, 400), &read(Range { limit: 1, sort, ..all() }), 100);
}

#[test]
fn a_watcher_of_a_quiet_key_skips_other_changes() {
    let (from, keys) = (Position { revision: Revision(2), sub: 0 }, KeyRange::single(key(KEYS / 2)));
    let query = EventsQuery { from, keys, wants_previous: true, is_live: false, bytes_max: usize::MAX };
    assert_work(&mut filled(0..KEYS, 1), &Query::Events(query), 50);
}

#[test]
fn a_txn_of_an_old_log_does_not_end_its_range_at_the_limit() {
    let replica = &mut filled(0..KEYS, 1);
    for is_descending in [false, true] {
        let range = Range { limit: 1, sort: Sort { target: SortTarget::Key, is_descending }, ..all() };
        let txn = Txn { then: vec![Op::Put(put(1, 1)), Op::Range(range)], ..Txn::default() };
        let command = Command::Txn(txn).with_limits(oldest_limits(20, None));
        assert_eq!(replica.apply(&command), Err(Refusal::TooMuchWork));
        assert!(replica.apply(&command.with_limits(Limits { work: 20, ..Limits::default() })).is_ok());
    }
}

#[test]
fn a_delete_has_its_own_limit_and_does_not_count_large_values() {
    let replica = &mut filled(0..10, 100_000);
    assert_eq!(
        replica.apply(&delete(0..10).with_limits(Limits { deletes: Some(10_000), ..Limits::default() })),
        Err(Refusal::ChangeTooLarge)
    );
    assert!(
        replica
            .apply(&delete(0..10).with_limits(Limits { deletes: Some(11_000), ..Limits::default() }))
            .is_ok()
    );
}

#[test]
fn a_count_does_not_take_back_a_large_revision_of_other_keys() {
    let replica = &mut filled(0..KEYS, 1);
    let (keys, revision) = (KeyRange { key: key(0), end: key(10) }, Some(replica.state.revision()));
    assert!(replica.apply(&delete(10..KEYS)).is_ok());
    assert_work(replica, &read(Range { keys, revision, returned: Returned::Count, ..all() }), 50);
}
