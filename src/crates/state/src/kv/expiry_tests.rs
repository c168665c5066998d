//! Keys that expire and increments, in memory and in runs.

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, Term};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::runs_tests::{Shard, plain_put};
use super::*;
use crate::engine::RestoredAt;
use crate::engine::test_files::Loaded;

/// Applies a command as it comes from a log.
fn apply(shard: &mut Shard, command: &Command) -> Applied {
    let mut encoded = Vec::new();
    command.encode(&mut encoded);
    assert_eq!(Command::decode(encoded.into()).as_ref(), Ok(command));
    shard.outcome(command).expect("it has no session")
}

fn change(shard: &mut Shard, change: Change) -> Answer {
    let batch = Command::Batch { id: None, writes: Writes([change].into()) };
    let Answer::Batch(outcomes) = apply(shard, &batch).answer else { panic!("no batch") };
    outcomes.decode().expect("it is intact").remove(0).expect("it is small").answer
}

fn put(shard: &mut Shard, key: &str, value: &str, ttl_ms: u64) -> Answer {
    let write = plain_put(key.to_owned().into(), value.to_owned().into());
    change(shard, Change::Expiring { write, ttl_ms: vec![ttl_ms] })
}

fn advance(shard: &mut Shard, ms: u64) {
    for done in (0..ms).step_by(STEP_MS_MAX as usize) {
        apply(shard, &Command::Advance { ms: ms - done });
    }
}

/// The version and the remaining time of a key.
fn ttl(shard: &mut Shard, key: &'static str) -> Option<(u64, Option<u64>)> {
    let answer = shard.query(&Query::Ttl { key: key.into(), part: ScanKeys::KeysOnly });
    let QueryAnswer::Ttl { kv, ttl_ms } = answer else { panic!("no time") };
    Some((kv?.version, ttl_ms))
}

/// Frees all that is due, without a cache. Returns the numbers of listed keys and of loaded blocks.
fn free(shard: &mut Shard, sweep: &mut Sweep) -> (usize, usize) {
    let (mut loaded, mut listed, mut loads) = (Loaded::default(), 0, 0);
    loop {
        match shard.state.sweep(sweep, &mut loaded) {
            Swept::Idle => return (listed, loads),
            Swept::Missing(handles) => {
                loads += handles.len();
                loaded.0.extend(handles.into_iter().map(|handle| shard.files.load(handle)));
            }
            Swept::Keys(keys) => {
                listed += keys.len();
                loaded.0.clear();
                apply(shard, &Command::Free { keys });
            }
        }
    }
}

fn all_keys(shard: &mut Shard) -> Vec<KeyValue> {
    let (start, end, limit) = Default::default();
    let page = shard.query(&Query::Scan { start, end, limit, bytes_max: u32::MAX, keys: ScanKeys::Whole });
    let QueryAnswer::Scan { kvs, more: None } = page else { panic!("one page has all keys") };
    kvs
}

#[test]
fn a_restore_moves_the_clock_only_of_a_shard_with_expiring_keys() {
    for ttl_ms in [0, 5000] {
        let mut shard = Shard::new();
        put(&mut shard, "key", "v", ttl_ms);
        let frozen = shard.state.freeze(Term(1), Bytes::new());
        let at =
            RestoredAt { applied: Index(9), term: Term(2), revision: Revision(9), membership: Bytes::new() };
        let digest = |elapsed_ms| frozen.restored_as(frozen.shard(), at.clone(), elapsed_ms).meta().digest;
        assert_eq!(digest(0) == digest(1000), ttl_ms == 0);
    }
}

#[test]
fn a_key_lives_for_its_time_and_one_step_and_is_then_created_again() {
    for between in [|_: &mut Shard| (), Shard::reopen] {
        let shard = &mut Shard::new();
        put(shard, "a", "a value that is in a value file", 1000);
        between(shard);
        assert_eq!(ttl(shard, "a"), Some((1, Some(1000))));
        advance(shard, 1499);
        between(shard);
        assert_eq!(ttl(shard, "a"), Some((1, Some(1))));
        advance(shard, 1);
        assert_eq!((ttl(shard, "a"), all_keys(shard), shard.state.revision()), (None, vec![], Revision(2)));
        let renewal = Change::SetTtl { key: "a".into(), ttl_ms: 5, if_mod_revision: None };
        assert_eq!(change(shard, renewal), Answer::Changed(false));
        assert_eq!(shard.state.overwrite(shard.state.applied().next(), b"a", b"b"), None);
        let append = Write::Append { key: "a".into(), value: "b".into(), if_mod_revision: Some(Revision(0)) };
        assert_eq!(
            change(shard, Change::Write(append)),
            Answer::Append { succeeded: true, length: 1, version: 1 }
        );
        assert_eq!(apply(shard, &Command::Free { keys: vec!["a".into()] }).answer, Answer::Changed(false));
        assert_eq!((ttl(shard, "a"), shard.state.expiring_keys()), (Some((1, None)), 0));
    }
}

#[test]
fn only_puts_and_renewals_change_the_time() {
    let key = || Bytes::from("a");
    let renew = |ttl_ms, at| Change::SetTtl { key: key(), ttl_ms, if_mod_revision: Some(Revision(at)) };
    let put = Operation::Put { key: key(), value: key(), return_previous: Previous::Omit };
    let absent = Condition { key: key(), comparison: Comparison::Equal, target: Target::Version(0) };
    let txn = Write::Txn(Txn { conditions: vec![absent], then: vec![put.clone()], otherwise: vec![put] });
    let steps = [
        (Change::Increment { key: key(), amount: 1, ttl_ms: 700 }, (1, Some(700))),
        (Change::Increment { key: key(), amount: 1, ttl_ms: 9 }, (2, Some(700))),
        (Change::Write(Write::Append { key: key(), value: key(), if_mod_revision: None }), (3, Some(700))),
        (renew(800, 3), (3, Some(700))),
        (renew(800, 4), (3, Some(800))),
        (renew(0, 4), (3, None)),
        (Change::Expiring { write: txn, ttl_ms: vec![10, 20] }, (4, Some(20))),
        (Change::Write(plain_put(key(), key())), (5, None)),
    ];
    let shard = &mut Shard::new();
    for (step, expected) in steps {
        change(shard, step.clone());
        shard.reopen();
        assert_eq!(ttl(shard, "a"), Some(expected), "{step:?}");
    }
    assert_eq!(shard.state.revision(), Revision(8));
}

#[test]
fn an_increment_changes_only_an_integer_whose_sum_fits() {
    let sum = |value| Incremented::Sum { value, version: 2 };
    let others = ["", " 1", "1\n", "1.0", "-", "9223372036854775808", "000000000000000000001"];
    let integers = [
        ("41", 1, sum(42)),
        ("+007", -8, sum(-1)),
        ("-9223372036854775808", i64::MAX, sum(-1)),
        ("-9223372036854775808", -1, Incremented::Overflow),
        ("1", i64::MAX, Incremented::Overflow),
    ];
    for (before, amount, expected) in
        integers.into_iter().chain(others.map(|it| (it, 1, Incremented::NotAnInteger)))
    {
        let shard = &mut Shard::new();
        put(shard, "a", before, 0);
        shard.flush();
        let answer = change(shard, Change::Increment { key: "a".into(), amount, ttl_ms: 0 });
        let after =
            if let Incremented::Sum { value, .. } = expected { value.to_string() } else { before.into() };
        assert_eq!((answer, all_keys(shard).remove(0).value), (Answer::Increment(expected), after.into()));
    }
}

#[test]
fn the_search_reads_only_blocks_with_a_due_key_and_lists_no_renewed_one() {
    let (shard, sweep) = (&mut Shard::new(), &mut Sweep::default());
    for number in 0..10_000 {
        put(shard, &format!("{number:05}"), "value", if number % 2000 == 0 { number * 2 } else { 0 });
    }
    shard.reopen();
    change(shard, Change::SetTtl { key: "08000".into(), ttl_ms: 0, if_mod_revision: None });
    let mut found = Vec::new();
    for _ in 0..40 {
        advance(shard, 500);
        found.push(free(shard, sweep));
    }
    found.retain(|work| *work != (0, 0));
    assert_eq!((&found[..], shard.state.keys()), (&[(1, 1), (1, 1), (1, 1), (0, 1)][..], 9997));
}

#[test]
fn many_keys_are_freed_at_one_time_of_the_clock() {
    let shard = &mut Shard::new();
    for number in 0..9000 {
        put(shard, &format!("{number:05}"), "value", 1 + number % 400);
        if number % 4000 == 0 {
            shard.flush();
        }
    }
    advance(shard, 1000);
    assert_eq!((free(shard, &mut Sweep::default()).0, shard.state.keys()), (9000, 0));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(128) })]

    #[test]
    fn files_and_freeing_change_no_answer_and_all_expired_keys_are_freed(
        steps in prop::collection::vec(
            (prop::collection::vec(strategies::change(), 1..5), 0..900_u64, strategies::reads(), 0..8),
            1..30,
        ),
    ) {
        let (shard, sweep) = (&mut Shard::new(), &mut Sweep::default());
        for (changes, ms, reads, event) in steps {
            apply(shard, &Command::Batch { id: None, writes: Writes(changes.into()) });
            advance(shard, ms);
            let before = all_keys(shard);
            match event {
                0..3 => shard.flush(),
                3 => shard.merge(2),
                4 => shard.reopen(),
                _ => drop(free(shard, sweep)),
            }
            prop_assert_eq!(all_keys(shard), before);
            shard.read_all(&reads);
            shard.read_all(&Reads(["a", "b", "c"].map(|key| Query::Get { key: key.into() }).into()));
            shard.scan(&Bytes::new(), 2);
        }
        advance(shard, 4000);
        free(shard, sweep);
        prop_assert_eq!((shard.state.expiring_keys(), shard.state.keys()), (0, all_keys(shard).len() as u64));
    }
}
