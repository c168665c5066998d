//! Imports into a new keyspace, and its closing.

use distribkv_base::ids::Revision;
use distribkv_base::planted::Planted;

use super::replica::Replica;
use crate::mvcc::*;

const LEASE: LeaseId = LeaseId(5);
const START: Revision = Revision(1 << 40);

/// Even keys have the lease. Some values are large.
fn part(numbers: std::ops::Range<u64>) -> Import {
    let version = |number: u64| KeyValue {
        key: format!("{number:04}").into(),
        value: vec![7; number as usize % 3 * 900].into(),
        create_revision: Revision(1 + number),
        mod_revision: Revision(5000 - number),
        version: 1 + number,
        lease: [LEASE, LeaseId::NONE][number as usize % 2],
    };
    Import { revision: START, leases: vec![(LEASE, 9)], keys: numbers.map(version).collect() }
}

/// Applies a command as it comes from the log.
fn apply(replica: &mut Replica, command: &Command) -> Result<(), Refusal> {
    let mut bytes = Vec::new();
    command.encode(&mut bytes);
    assert_eq!(bytes.len(), command.encoded_len());
    assert_eq!(Command::decode(bytes.into()).as_ref(), Ok(command));
    replica.apply(command).map(drop)
}

fn import(replica: &mut Replica, part: Import) -> Result<(), Refusal> {
    apply(replica, &Command::Import(part.into()))
}

fn keys(replica: &mut Replica) -> Vec<KeyValue> {
    let range = Range { keys: KeyRange::all(), ..Range::default() };
    match replica.query(&Query::Range { range, bytes_max: 1 << 20 }) {
        Ok(Answer::Op(OpResult::Range(ranged))) => ranged.kvs,
        other => panic!("{other:?}"),
    }
}

#[test]
fn retries_of_parts_and_flushes_have_no_effect() {
    let mut at_once = Replica::new(Planted::NONE);
    // The digest covers the order of the writes, which the log fixes.
    for numbers in [60..90, 0..60] {
        assert_eq!(import(&mut at_once, part(numbers)), Ok(()));
    }
    for flushes in 0..32 {
        let mut replica = Replica::new(Planted::NONE);
        for (step, numbers) in [60..90, 0..30, 0..30, 20..70, 60..90].into_iter().enumerate() {
            assert_eq!(import(&mut replica, part(numbers)), Ok(()));
            if flushes & (1 << step) != 0 {
                replica.freeze_flush();
                replica.install();
                replica.reopen();
            }
        }
        assert_eq!(keys(&mut replica), part(0..90).keys, "flushes {flushes:b}");
        assert_eq!((replica.state.revision(), replica.state.compacted()), (START, START));
        assert_eq!(replica.state.digest(), at_once.state.digest());
        assert_eq!(apply(&mut replica, &Command::Revoke { lease: LEASE }), Ok(()));
        replica.merge(true);
        assert_eq!(keys(&mut replica).len(), 45);
    }
}

#[test]
fn an_import_after_a_later_revision_is_refused() {
    let last = Import { revision: START.next(), ..Import::default() };
    for later in [Command::Revoke { lease: LEASE }, Command::Import(last.into())] {
        let mut replica = Replica::new(Planted::NONE);
        assert_eq!(import(&mut replica, part(0..4)), Ok(()));
        assert_eq!(apply(&mut replica, &later), Ok(()));
        assert_eq!(import(&mut replica, part(0..6)), Err(Refusal::Closed));
    }
}

#[test]
fn an_invalid_import_changes_nothing() {
    let refusal = |spoil: fn(&mut Import)| {
        let (mut replica, mut part) = (Replica::new(Planted::NONE), part(0..3));
        let digest = replica.state.digest();
        spoil(&mut part);
        let refusal = import(&mut replica, part).expect_err("it is invalid");
        assert_eq!(replica.state.digest(), digest);
        refusal
    };
    assert_eq!(refusal(|it| it.keys[0].key.clear()), Refusal::EmptyKey);
    assert_eq!(refusal(|it| it.keys.reverse()), Refusal::DuplicateKey);
    assert_eq!(refusal(|it| it.keys[2] = it.keys[1].clone()), Refusal::DuplicateKey);
    assert_eq!(refusal(|it| it.keys[2].version = 0), Refusal::FutureRevision);
    assert_eq!(refusal(|it| it.keys[2].create_revision = Revision(0)), Refusal::FutureRevision);
    assert_eq!(refusal(|it| it.keys[2].mod_revision = Revision(1)), Refusal::FutureRevision);
    assert_eq!(refusal(|it| it.keys[2].mod_revision = START), Refusal::FutureRevision);
    assert_eq!(refusal(|it| it.revision = Revision(u64::MAX)), Refusal::FutureRevision);
    assert_eq!(refusal(|it| it.keys[2].lease = LeaseId(6)), Refusal::LeaseNotFound);
    assert_eq!(refusal(|it| it.leases.push((LeaseId::NONE, 1))), Refusal::LeaseNotFound);
    assert_eq!(refusal(|it| *it = part(0..Import::ITEMS_MAX as u64)), Refusal::TooManyOps);
}

#[test]
fn a_closed_keyspace_refuses_everything_also_after_a_restart() {
    let mut replica = Replica::new(Planted::NONE);
    assert_eq!(import(&mut replica, part(0..4)), Ok(()));
    replica.merge(true);
    let open = replica.state.digest();
    assert_eq!(apply(&mut replica, &Command::Close), Ok(()));
    let closed = replica.state.digest();
    assert_ne!(open, closed);
    for is_full in [false, true, false] {
        for command in
            [Command::Close, Command::Revoke { lease: LEASE }, Command::Advance { revision: START.next() }]
        {
            assert_eq!(apply(&mut replica, &command), Err(Refusal::Closed));
        }
        assert_eq!(import(&mut replica, part(4..6)), Err(Refusal::Closed));
        assert_eq!(replica.query(&Query::Summary), Err(Refusal::Closed));
        replica.merge(is_full);
        replica.reopen();
        assert_eq!(replica.state.digest(), closed);
    }
}
