//! The archiver's clock, the correction of wrong times in a listing, and the formats of records and markers.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_archive::archiver::clock::{Clock, Reading, Witness};
use distribkv_archive::history::History;
use distribkv_archive::marker::{self, Markers};
use distribkv_archive::name::{EventsName, Mark, Name, TimelineId};
use distribkv_archive::record::Record;
use distribkv_archive::time::Time;
use distribkv_archive::timeline::{Listing, Timeline};
use xxhash_rust::xxh3::xxh3_64;

const DAY: i64 = 86_400;
/// Objects of version 0.3.0 without their hashes. They never change.
const RECORD: &[u8] = include_bytes!("../fuzz/corpus/archive/record");
const MARKER: &[u8] = include_bytes!("../fuzz/corpus/archive/marker");

fn time(seconds: i64) -> Time {
    Time((1_800_000_000 + seconds).cast_unsigned() * 1000)
}

/// Observes the clocks of the host, a directory and a node, which have these errors.
fn observe(clock: &mut Clock, seconds: i64, [host, store, node]: [i64; 3]) -> Reading {
    let at = Reading { monotonic: Duration::from_secs(seconds.cast_unsigned()), host: time(seconds + host) };
    clock.observe(Witness::Directory, time(seconds + store), at, at);
    clock.observe(Witness::Node, time(seconds + node), at, at);
    at
}

/// The previous run has ended 10 s ago.
fn started(errors: [i64; 3]) -> Clock {
    let mut clock = Clock::new(Reading { monotonic: Duration::ZERO, host: time(errors[0]) });
    let at = observe(&mut clock, 0, errors);
    clock.start(Some(time(-10)), at);
    clock
}

#[test]
fn the_clock_of_one_host_never_wins() {
    for error in [365 * DAY, 8 * DAY, 30, -3600] {
        for errors in [[error, 0, 0], [0, error, 0], [0, 0, error], [error, error, 0]] {
            for mut clock in [started(errors), started([0; 3])] {
                for seconds in 1..200 {
                    let at = observe(&mut clock, seconds, errors);
                    assert_eq!((clock.now(at), clock.is_disputed()), (time(seconds), false), "{errors:?}");
                }
            }
        }
    }
}

#[test]
fn a_step_of_all_clocks_is_followed_after_a_minute_and_expires_nothing_early() {
    let (mut running, mut restarted) = (started([0; 3]), started([8 * DAY; 3]));
    for seconds in 1..200 {
        let at = observe(&mut running, seconds, [8 * DAY; 3]);
        let expected = if seconds <= 60 { (time(seconds), true) } else { (at.host, false) };
        assert_eq!((running.now(at), running.is_disputed()), expected);
        assert!(running.passed(at).max(restarted.passed(at)) <= time(2 * seconds));
    }
    let at = observe(&mut running, 9 * DAY, [8 * DAY; 3]);
    assert_eq!(running.passed(at), at.host);
    // A long run earns no credit for the next step.
    for (seconds, error) in [(90 * DAY, 8 * DAY), (90 * DAY + 1, 16 * DAY), (90 * DAY + 100, 16 * DAY)] {
        let at = observe(&mut running, seconds, [error; 3]);
        assert!(running.passed(at) <= time(98 * DAY + 200));
    }
    let mut outvoted = started([8 * DAY, 0, 8 * DAY]);
    let at = observe(&mut outvoted, 9 * DAY, [8 * DAY, 0, 8 * DAY]);
    assert_eq!(outvoted.passed(at), time(9 * DAY));
}

/// The corrected times of one object for each revision. Each has the time of its name and of its upload.
fn corrected(objects: [(i64, i64); 4], now: i64) -> Vec<Time> {
    let (snapshots, mut events, mut ahead) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    for (revision, (named, written)) in (2..).zip(objects) {
        let name = EventsName { first: revision, last: revision, time: time(named) };
        events.insert(name, 1);
        ahead.extend((named > written).then_some((Name::Events(name), time(written))));
    }
    let timeline = Timeline { keyspace: "app".into(), id: TimelineId(1), snapshots, events };
    let history = History::new(Listing { timeline, ahead }, &Markers::default(), time(now));
    history.dated.events.keys().map(|it| it.time).collect()
}

#[test]
fn a_time_is_corrected_only_if_two_sources_contradict_it() {
    let right = [0, 100, 200, 300].map(time);
    assert_eq!(corrected([(0, 0), (DAY, 100), (DAY, 200), (DAY, 300)], 400), right);
    assert_eq!(corrected([(0, 0), (DAY, 100), (200, 200), (300, 300)], 2 * DAY), right);
    assert_eq!(corrected([(0, 0), (DAY, DAY), (200, 200), (300, 300)], 400)[1], time(300));
    assert_eq!(corrected([(0, 390), (DAY, 390), (200, 390), (300, 390)], 400)[1], time(300));
    assert_eq!(corrected([(0, -DAY), (100, -DAY), (200, -DAY), (300, -DAY)], 400), right);
    assert_eq!(corrected([(0, 0), (100, 100), (200, 200), (300, 300)], -DAY), right);
    assert_eq!(corrected([(0, 0), (100, 100), (200, 200), (-DAY, -DAY)], 400)[..3], right[..3]);
}

#[test]
fn a_snapshot_from_a_clock_that_was_behind_expires_no_earlier_one() {
    let snapshots =
        [(5, 0), (9, -30 * DAY)].map(|(revision, at)| (Mark { revision, time: time(at) }, 1)).into();
    let timeline = Timeline { keyspace: "app".into(), id: TimelineId(1), snapshots, events: BTreeMap::new() };
    assert_eq!(timeline.expired(time(-7 * DAY)).concat(), []);
}

#[test]
fn records_and_markers_are_stable_and_survive_any_change() {
    let record = Record::decode_content(RECORD).expect("it is intact");
    assert_eq!(record.keyspaces.domain, "ks.example");
    assert!(record.policy.is_enabled() && record.encode().starts_with(RECORD));
    let timelines = marker::decode_content(MARKER).expect("it is intact").into_iter().map(|it| it.timeline);
    assert!(timelines.eq([record.served["blue"], record.timeline]));
    for seed in 0..5000_u64 {
        let random = xxh3_64(&seed.to_le_bytes());
        for mut object in [RECORD.to_vec(), MARKER.to_vec(), record.encode()] {
            let at = random as usize % object.len();
            object[at] ^= 1 << (random >> 61);
            assert!(Record::decode(&object).is_err(), "seed {seed}");
            crate::targets::archive::run(&object);
            crate::targets::archive::run(&object[..at]);
        }
    }
}
