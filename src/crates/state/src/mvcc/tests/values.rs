//! Which operations load separate values, and which values stay.

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::Planted;

use super::replica::Replica;
use crate::mvcc::*;

const KEYS: u64 = 300;

fn key(number: u64) -> Bytes {
    format!("k{number:04}").into()
}

fn all_keys() -> KeyRange {
    KeyRange { key: "k".into(), end: "l".into() }
}

fn put(number: u64, byte: u8, wants_previous: bool) -> Command {
    Command::Put(Put {
        key: key(number),
        value: Some(vec![byte; 1000].into()),
        lease: Some(LeaseId::NONE),
        wants_previous,
    })
}

/// A replica whose values are all in value files.
fn filled(planted: Planted) -> Replica {
    let mut replica = Replica::new(planted);
    replica.files.value_bytes_min = Some(512);
    (0..KEYS).for_each(|number| drop(replica.apply(&put(number, 1, false))));
    replica.merge(true);
    replica.reopen();
    replica
}

fn range(replica: &mut Replica, range: Range) -> Ranged {
    let Ok(Answer::Op(OpResult::Range(page))) = replica.query(&Query::Range { range, bytes_max: usize::MAX })
    else {
        panic!("the Range is refused")
    };
    page
}

#[test]
fn only_an_answer_with_values_loads_them() {
    let replica = &mut filled(Planted::NONE);
    assert!(replica.apply(&put(0, 2, false)).is_ok());
    assert_eq!(
        range(replica, Range { keys: all_keys(), returned: Returned::Keys, ..Range::default() }).count,
        KEYS
    );
    replica.state.set_has_caller(false);
    assert!(replica.apply(&put(1, 2, true)).is_ok());
    assert_eq!(replica.value_loads, 0);
    replica.state.set_has_caller(true);
    let Ok(Answer::Op(OpResult::Put { previous, .. })) = replica.apply(&put(2, 2, true)) else {
        panic!("refused")
    };
    assert_eq!((previous.map(|kv| kv.value), replica.value_loads), (Some(vec![1; 1000].into()), 1));
    assert!(
        replica.apply(&Command::DeleteRange(DeleteRange { keys: all_keys(), wants_previous: false })).is_ok()
    );
    replica.merge(true);
    assert_eq!((replica.state.keys(), replica.value_loads), (0, 1));
}

#[test]
fn later_pages_of_a_list_take_their_count_from_the_first() {
    let replica = &mut filled(Planted::NONE);
    let (revision, mut keys) = (Some(replica.state.revision()), all_keys());
    for left in (1..=KEYS / 50).rev().map(|pages| pages * 50) {
        assert!(replica.apply(&put(KEYS + left, 2, false)).is_ok());
        let page = range(replica, Range { keys: keys.clone(), revision, limit: 50, ..Range::default() });
        assert_eq!((page.count, page.kvs.len(), page.has_more), (left, 50, left > 50));
        keys.key = [&page.kvs[49].key[..], &[0]].concat().into();
    }
}

/// Overwrites all keys, compacts and collects. Returns the previous values that a live watcher gets.
fn previous_after_collection(replica: &mut Replica) -> Vec<Option<Bytes>> {
    let from = Position { revision: replica.state.revision().next(), sub: 0 };
    (0..KEYS).for_each(|number| drop(replica.apply(&put(number, 2, false))));
    assert!(replica.apply(&Command::Compact { revision: replica.state.revision() }).is_ok());
    replica.merge(true);
    let query =
        EventsQuery { from, keys: all_keys(), bytes_max: usize::MAX, wants_previous: true, is_live: true };
    let Ok(Answer::Events(page)) = replica.query(&Query::Events(query)) else {
        panic!("the window is too short")
    };
    page.events.into_iter().map(|event| event.previous.map(|kv| kv.value)).collect()
}

#[test]
fn the_window_keeps_its_previous_values_until_it_drops_their_events() {
    let replica = &mut filled(Planted::NONE);
    let stored =
        |replica: &Replica| replica.files.values.iter().map(|file| file.content().values).sum::<u64>();
    assert_eq!(previous_after_collection(replica), vec![Some(vec![1; 1000].into()); KEYS as usize]);
    assert_eq!(stored(replica), 2 * KEYS);
    replica.state.resize_window(0);
    assert_eq!(replica.state.take_released().count(), KEYS as usize);
    replica.merge_runs(0..1);
    assert_eq!((stored(replica), replica.state.compacted()), (KEYS, Revision(2 * KEYS + 1)));
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "a file has the value")]
fn collecting_a_value_of_the_window_is_found() {
    previous_after_collection(&mut filled(Planted::bug(
        distribkv_base::planted::PlantedBug::WindowValueCollected,
    )));
}
