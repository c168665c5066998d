//! Readers that a compaction, a merge and a collection overtake at each of their steps.

use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::Planted;

use super::replica::{Loaded, Replica};
use crate::mvcc::*;

const KEYS: u8 = 20;

fn overwrite_all(replica: &mut Replica) {
    for key in 1..=KEYS {
        let value = Some(format!("{:1000}", replica.state.revision().0).into());
        let put = Put { key: vec![key].into(), value, lease: Some(LeaseId::NONE), wants_previous: false };
        assert!(replica.apply(&Command::Put(put)).is_ok());
    }
}

/// Replaces all versions, and drops the old ones from the files.
fn overtake(replica: &mut Replica) {
    overwrite_all(replica);
    assert!(replica.apply(&Command::Compact { revision: replica.state.revision() }).is_ok());
    replica.merge(true);
}

/// A replica without an event window, whose reads take a step for each key.
fn filled(planted: Planted) -> Replica {
    let mut replica = Replica::new(planted);
    replica.files.value_bytes_min = Some(512);
    replica.state.shrink(0, 0);
    overtake(&mut replica);
    replica
}

fn all() -> Range {
    Range { keys: KeyRange::all(), ..Range::default() }
}

fn ranged(outcome: Result<Answer, Refusal>) -> Ranged {
    let Ok(Answer::Op(OpResult::Range(ranged))) = outcome else { panic!("{outcome:?}") };
    ranged
}

fn read_while_overtaken(planted: Planted) {
    let replica = &mut filled(planted);
    let query = Query::Range { range: all(), bytes_max: usize::MAX };
    let (expected, mut run, loaded) = (replica.query(&query), QueryRun::default(), &mut Loaded::default());
    let outcome = (0..10 * KEYS).find_map(|_| {
        let outcome = replica.step_query(&query, &mut run, loaded);
        overtake(replica);
        outcome
    });
    assert_eq!(outcome.map(|it| it.map(|(_, answer)| answer)), Some(expected), "wrong read");
    assert_eq!(replica.state.views().count(), 1);
    drop(run);
    replica.release_views(false);
    assert_eq!((replica.state.views().count(), replica.state.view_bytes()), (0, 0));
}

#[test]
fn a_range_finishes_during_compactions() {
    read_while_overtaken(Planted::NONE);
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "wrong read")]
fn dropping_pinned_history_is_found() {
    read_while_overtaken(Planted::bug(distribkv_base::planted::PlantedBug::PinnedHistoryDropped));
}

#[test]
fn pages_add_up_to_their_range() {
    let odd = RevisionBounds { min: 5, max: 17 };
    for mut range in [all(), Range { limit: 9, ..all() }, Range { modified: odd, ..all() }] {
        let (replica, pin) = (&mut filled(Planted::NONE), Pin::default());
        let expected = ranged(replica.query(&Query::Range { range: range.clone(), bytes_max: usize::MAX }));
        let mut whole = Ranged { revision: expected.revision, has_more: true, ..Ranged::default() };
        while whole.kvs.len() < expected.kvs.len() {
            let read = PinnedRead::Page { range: range.clone(), bytes_max: 3500 };
            let page = ranged(replica.query(&read.with(&pin)));
            assert!((1..=3).contains(&page.kvs.len()), "{page:?}");
            range.keys.key = vec![page.kvs[page.kvs.len() - 1].key[0], 0].into();
            range.limit = range.limit.saturating_sub(page.kvs.len() as u64);
            range.revision = Some(expected.revision);
            (whole.count, whole.has_more) = (whole.count + page.count, page.has_more);
            whole.kvs.extend(page.kvs);
            overtake(replica);
        }
        assert_eq!(whole, expected);
        let other = PinnedRead::Page { range, bytes_max: 3500 }.with(&Pin::default());
        assert_eq!(replica.query(&other), Err(Refusal::Compacted { compacted: replica.state.compacted() }));
    }
}

#[test]
fn references_are_valid_until_their_view_is_released() {
    let (replica, pin) = (&mut filled(Planted::NONE), Pin::default());
    let expected = ranged(replica.query(&Query::Range { range: all(), bytes_max: usize::MAX }));
    assert!(replica.query(&PinnedRead::Grants.with(&pin)).is_ok());
    let stored = PinnedRead::Stored { start: Bytes::from_static(&[0]), bytes_max: usize::MAX };
    let Ok(Answer::Stored(keys)) = replica.query(&stored.with(&pin)) else { panic!("it is refused") };
    let values = PinnedRead::Values(keys.into_iter().filter_map(|(_, it)| it).collect()).with(&pin);
    overtake(replica);
    let expected = Answer::Values(expected.kvs.into_iter().map(|kv| kv.value).collect());
    assert_eq!(replica.query(&values), Ok(expected));
    replica.release_views(true);
    assert!(matches!(replica.query(&values), Err(Refusal::Compacted { .. })));
}

/// Reads the next events of a live reader.
fn follow(replica: &mut Replica, pin: &Pin, from: &mut Position) -> Result<Vec<Event>, Refusal> {
    let query = EventsQuery {
        from: *from,
        keys: KeyRange::all(),
        wants_previous: true,
        is_live: true,
        bytes_max: 9000,
    };
    let keys = Arc::new([&query.keys].into_iter().collect());
    let Answer::Events(page) = replica.query(&PinnedRead::Events { query, keys }.with(pin))? else {
        panic!("not the answer to this read")
    };
    *from = page.next;
    Ok(page.events)
}

#[test]
fn a_feed_follows_through_a_limited_number_of_views() {
    for (rounds, is_complete) in [(4, true), (5, false)] {
        let (replica, pin) = (&mut filled(Planted::NONE), Pin::default());
        let mut from = Position { revision: replica.state.revision().next(), sub: 0 };
        let mut events = follow(replica, &pin, &mut from).expect("nothing is compacted");
        for _ in 0..rounds {
            overtake(replica);
        }
        while from.revision <= replica.state.revision()
            && let Ok(page) = follow(replica, &pin, &mut from)
        {
            events.extend(page);
        }
        assert_eq!((events.len(), from.revision > replica.state.revision()), (80, is_complete));
        for (event, revision) in events.into_iter().zip(2..) {
            assert_eq!(event.previous.map(|kv| kv.mod_revision), Some(Revision(revision)));
        }
    }
}

#[test]
fn a_feed_does_not_cross_a_gap_in_the_revisions() {
    let (replica, pin) = (&mut filled(Planted::NONE), Pin::default());
    let mut from = Position { revision: replica.state.revision().next(), sub: 0 };
    assert_eq!(follow(replica, &pin, &mut from), Ok(Vec::new()));
    assert!(replica.apply(&Command::Advance { revision: Revision(999) }).is_ok());
    assert_eq!(follow(replica, &pin, &mut from), Err(Refusal::Compacted { compacted: Revision(999) }));
}

#[test]
fn a_repeated_first_page_reads_the_newest_revision() {
    let (replica, pin) = (&mut filled(Planted::NONE), Pin::default());
    let page = |bytes_max| PinnedRead::Page { range: all(), bytes_max }.with(&pin);
    assert!(matches!(replica.query(&page(100)), Err(Refusal::AnswerTooLarge { .. })));
    overtake(replica);
    replica.state.shrink(usize::MAX, 0);
    let mut run = QueryRun::default();
    assert_eq!(replica.step_query(&page(usize::MAX), &mut run, &mut Loaded::default()), None);
    assert_eq!((replica.state.views().count(), run.view()), (1, None));
}
