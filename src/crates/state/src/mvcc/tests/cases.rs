//! Sizes, limits and damage.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::Planted;

use super::oldest_limits;
use super::replica::{Loaded, Replica};
use crate::engine::table::{Data, Tuple};
use crate::mvcc::entries::{Version, data_of};
use crate::mvcc::ledger::Ledger;
use crate::mvcc::plan::{Plan, Write};
use crate::mvcc::*;

const LEASE: LeaseId = LeaseId(5);

fn key(number: usize) -> Bytes {
    format!("{number:06}").into()
}

fn put(number: usize, bytes: usize) -> Command {
    Command::Put(Put {
        key: key(number),
        value: Some(vec![7; bytes].into()),
        lease: Some(LEASE),
        wants_previous: false,
    })
}

fn delete_all(wants_previous: bool) -> Command {
    Command::DeleteRange(DeleteRange { keys: KeyRange::all(), wants_previous })
}

/// A replica whose table has keys of one lease.
fn filled(keys: usize, bytes: usize) -> Replica {
    let mut replica = Replica::new(Planted::NONE);
    replica.apply(&Command::Grant { lease: LEASE, ttl: 9 }).expect("it is accepted");
    (0..keys).for_each(|number| drop(replica.apply(&put(number, bytes)).expect("it is accepted")));
    replica.merge(true);
    replica
}

fn count(replica: &mut Replica, keys: KeyRange, revision: Option<Revision>) -> u64 {
    let range = Range { keys, revision, limit: 1, ..Range::default() };
    match replica.query(&Query::Range { range, bytes_max: usize::MAX }) {
        Ok(Answer::Op(OpResult::Range(ranged))) => ranged.count,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_count_reads_few_blocks() {
    let mut replica = filled(2000, 2000);
    (1000..3000).for_each(|number| drop(replica.apply(&put(number, 2000))));
    replica.merge(false);
    let before = replica.state.revision();
    (3000..3100).for_each(|number| drop(replica.apply(&put(number, 1))));
    for (revision, keys) in [(None, 3040), (Some(before), 2990)] {
        replica.loads = 0;
        assert_eq!(count(&mut replica, KeyRange { key: key(10), end: key(3050) }, revision), keys);
        assert!(replica.loads < 25, "{} of 500 blocks", replica.loads);
    }
}

#[test]
fn large_deletes_take_steps_and_a_compaction_frees_their_space() {
    for command in [delete_all(false), Command::Revoke { lease: LEASE }] {
        let mut replica = filled(5000, 100);
        let (loaded, mut steps) = (&mut Loaded::default(), 0);
        while replica.step(&command, loaded).is_none() {
            steps += usize::from(replica.state.is_applying());
        }
        assert!(steps >= 5, "the writes took {steps} steps");
        assert_eq!((replica.state.keys(), replica.state.revision()), (0, Revision(5002)));
        assert_eq!(count(&mut replica, KeyRange::all(), Some(Revision(5001))), 5000);
        replica.apply(&Command::Compact { revision: Revision(5002) }).expect("it is accepted");
        replica.merge(true);
        assert_eq!(
            replica.state.table().expect("a table is installed").meta().sums.keys,
            5000,
            "only the delete events are left"
        );
    }
}

#[test]
fn a_compaction_frees_the_list_of_deleted_keys() {
    let mut replica = filled(5, 100);
    let full = replica.state.revision();
    replica.apply(&delete_all(false)).expect("it is accepted");
    let listed = |replica: &Replica| replica.state.store.deletes.after(full).map(|keys| keys.len());
    replica.apply(&Command::Compact { revision: full }).expect("it is accepted");
    assert_eq!((listed(&replica), count(&mut replica, KeyRange::all(), Some(full))), (Some(5), 5));
    replica.apply(&Command::Compact { revision: full.next() }).expect("it is accepted");
    assert_eq!(listed(&replica), None);
}

#[test]
fn a_large_answer_is_refused_before_any_change() {
    let mut replica = filled(13, 1 << 20);
    let digest = replica.state.digest();
    assert!(matches!(replica.apply(&delete_all(true)), Err(Refusal::AnswerTooLarge { .. })));
    assert_eq!((replica.state.digest(), replica.state.memtable_bytes()), (digest, 0));
    for keys in [KeyRange::all(), KeyRange::single(key(1))] {
        let query = Query::Range { range: Range { keys, ..Range::default() }, bytes_max: 1 << 20 };
        assert!(matches!(replica.query(&query), Err(Refusal::AnswerTooLarge { .. })));
    }
}

#[test]
fn a_lease_holds_no_more_than_one_command_may_delete() {
    let version =
        Some(Version::of(&Tuple::marker(&[], Revision(2)), Data::Inline(data_of(LEASE, &vec![0; 1 << 20]))));
    let (mut ledger, mut plan) = (Ledger::default(), Plan::default());
    ledger.leases.grant(LEASE, 9).expect("it is accepted");
    let create = Write { key: key(0), old: None, new: version.clone() };
    let delete = || Write { key: key(0), old: version.clone(), new: None };
    while let Ok(load) = create.check_lease(&ledger, 0) {
        ledger.leases.add_load(LEASE, load.cast_signed());
        plan.push(delete());
        assert_eq!(plan.check_size(), Ok(()));
    }
    assert_eq!(create.check_lease(&ledger, 0), Err(Refusal::LeaseFull));
    assert_eq!(Write { old: version.clone(), ..create }.check_lease(&ledger, 0), Ok(0), "an overwrite fits");
    plan.push(delete());
    assert_eq!(plan.check_size(), Err(Refusal::ChangeTooLarge));
}

#[test]
fn a_live_reader_does_not_notice_a_compaction() {
    let mut replica = filled(5, 1);
    replica.apply(&Command::Compact { revision: Revision(6) }).expect("it is accepted");
    replica.merge(true);
    let from = Position { revision: Revision(3), sub: 0 };
    let query = |is_live| {
        Query::Events(EventsQuery {
            from,
            keys: KeyRange::all(),
            wants_previous: true,
            is_live,
            bytes_max: 9999,
        })
    };
    let refused = Err(Refusal::Compacted { compacted: Revision(6) });
    assert!(matches!(replica.query(&query(true)), Ok(Answer::Events(page)) if page.events.len() == 4));
    assert_eq!(replica.query(&query(false)), refused);
    replica.reopen();
    assert_eq!(replica.query(&query(true)), refused);
}

#[test]
fn the_hash_of_a_revision_stays_and_depends_on_the_values() {
    let (mut one, mut other) = (filled(5, 1), filled(5, 2));
    let hash = one.query(&Query::Hash(None));
    assert_ne!(hash, other.query(&Query::Hash(None)));
    one.apply(&delete_all(false)).expect("it is accepted");
    assert_ne!(hash, one.query(&Query::Hash(None)));
    assert_eq!(hash, one.query(&Query::Hash(Some(Revision(6)))));
}

#[test]
fn a_salvage_leaves_a_consistent_state_whichever_block_is_lost() {
    for number in 0..filled(300, 100).state.table().expect("a table is installed").blocks() {
        let mut replica = filled(300, 100);
        let skipped = replica.state.table().expect("a table is installed").handle(number);
        let salt = replica.write(replica.state.freeze_part(), Some(skipped));
        replica.load(salt);
        let keys = replica.state.keys();
        assert!(keys > 150 && (keys < 300) == (number < 3), "{keys} keys without block {number}");
        assert_eq!(count(&mut replica, KeyRange::all(), None), keys);
        replica.apply(&Command::Revoke { lease: LEASE }).expect("it is accepted");
        replica.merge(true);
        assert_eq!(replica.state.keys(), 0);
    }
}

#[test]
fn a_recent_table_opens_only_over_its_base() {
    let mut replica = filled(5, 1);
    replica.merge(false);
    replica.apply(&put(0, 2)).expect("it is accepted");
    replica.merge(true);
    let ((alone, trailer), (recent, _)) = (replica.open(1), replica.open(1));
    assert!(MvccState::from_table(replica.config, alone, &trailer).is_err());
    assert!(replica.state.with_recent(recent, &trailer).is_err());
}

#[test]
fn a_lost_index_yields_no_result_and_no_change() {
    let mut replica = filled(5, 1);
    replica.files.lost.store(true, Ordering::Release);
    assert_eq!(replica.step(&put(9, 1), &mut Loaded::default()), None);
    assert_eq!(replica.state.memtable_bytes(), 0);
    let query =
        Query::Range { range: Range { keys: KeyRange::single(key(9)), ..Range::default() }, bytes_max: 999 };
    assert_eq!(
        replica.state.query(&query, &mut QueryRun::default(), &mut Loaded::default()),
        Progress::Again
    );
}

#[test]
fn many_entries_that_each_fit_into_one_step_still_pause() {
    let mut replica = filled(0, 0);
    (0..1000).for_each(|number| drop(replica.apply(&put(number, 1))));
    assert!(replica.pauses <= 1, "{} pauses for short entries", replica.pauses);
    let scan = Op::Range(Range { keys: KeyRange::all(), ..Range::default() });
    let command = Command::Txn(Txn { then: vec![scan], ..Txn::default() });
    (0..100).for_each(|_| assert!(replica.apply(&command).is_ok()));
    assert!((5..20).contains(&replica.pauses), "{} pauses for 100,000 keys", replica.pauses);
}

fn span(first: usize, end: usize) -> KeyRange {
    KeyRange { key: key(first), end: key(end) }
}

/// A Txn that repeats an operation.
fn repeated(op: &Op, times: usize) -> Command {
    let nested = Op::Txn(Txn { then: vec![op.clone(); 10], ..Txn::default() });
    Command::Txn(Txn { then: vec![nested; times / 10], ..Txn::default() })
}

#[test]
fn a_check_of_a_lease_reads_few_blocks_and_finds_a_single_foreign_key() {
    let mut replica = filled(10_000, 1);
    let within =
        |ranges: [KeyRange; 2]| put(0, 1).with_limits(oldest_limits(WORK_MAX, Some(ranges.iter().collect())));
    replica.loads = 0;
    assert_eq!(replica.apply(&within([span(0, 5000), span(5001, 10_000)])), Err(Refusal::NotPermitted));
    let delete = DeleteRange { keys: KeyRange::single(key(5000)), wants_previous: false };
    replica.apply(&Command::DeleteRange(delete)).expect("it is accepted");
    assert!(replica.apply(&within([span(0, 5000), span(5001, 10_000)])).is_ok());
    assert!(replica.loads < 60 && replica.pauses < 10, "{} loads, {} pauses", replica.loads, replica.pauses);
}

#[test]
fn only_an_entry_with_limits_is_refused_for_its_work() {
    let mut replica = filled(100, 1);
    let sort = Sort { target: SortTarget::Mod, is_descending: false };
    let sorted = Op::Range(Range { keys: KeyRange::all(), sort, limit: 1, ..Range::default() });
    let command = repeated(&sorted, 10);
    assert_eq!(
        replica.apply(&command.clone().with_limits(oldest_limits(3999, None))),
        Err(Refusal::TooMuchWork)
    );
    assert!(replica.apply(&command.clone().with_limits(oldest_limits(4000, None))).is_ok());
    assert!(replica.apply(&command).is_ok());
    assert!(
        replica.apply(&delete_all(false).with_limits(oldest_limits(0, None))).is_ok(),
        "a delete has its own limit"
    );
}

#[test]
fn an_entry_passes_over_deleted_keys_once() {
    let mut replica = filled(5000, 1);
    let delete = DeleteRange { keys: span(1, 4999), wants_previous: false };
    replica.apply(&Command::DeleteRange(delete)).expect("it is accepted");
    let deleted_at = replica.state.revision();
    replica.apply(&put(0, 1)).expect("it is accepted");
    for revision in [None, Some(deleted_at)] {
        let scan = Op::Range(Range { keys: KeyRange::all(), revision, ..Range::default() });
        let mut steps = |times| {
            let before = replica.pauses + replica.loads;
            replica
                .apply(&repeated(&scan, times).with_limits(oldest_limits(WORK_MAX, None)))
                .expect("it is accepted");
            replica.pauses + replica.loads - before
        };
        let (few, many) = (steps(10), steps(200));
        assert!(many < 2 * few, "{few} steps for 10 scans, {many} for 200");
    }
}

#[test]
fn an_entry_reads_ranges_at_few_older_revisions() {
    let mut replica = filled(20, 1);
    let at =
        |revision| Range { keys: KeyRange::all(), revision: Some(Revision(revision)), ..Range::default() };
    for (revisions, refusal) in [(15, None), (16, Some(Refusal::TooMuchWork))] {
        let txn = Txn { then: (1..=revisions).map(at).map(Op::Range).collect(), ..Txn::default() };
        assert_eq!(
            replica.apply(&Command::Txn(txn).with_limits(oldest_limits(WORK_MAX, None))).err(),
            refusal
        );
    }
}
