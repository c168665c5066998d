//! The formats of archives, the conclusions from a listing, long uploads, URLs and secrets.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use distribkv::wire::mvccpb::{Event, KeyValue};
use distribkv_archive::Damage;
use distribkv_archive::events::{Events, push_change};
use distribkv_archive::name::{EventsName, Mark, Name, TimelineId};
use distribkv_archive::store::{Store, is_url, looks_remote, without_foreign_keys};
use distribkv_archive::time::Time;
use distribkv_archive::timeline::Timeline;
use distribkv_archive::upload::{TrailingHash, Upload};
use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64;

use crate::processes::{Process, WAIT_MAX, new_dir};

/// It never changes, because stored objects must stay readable. Its block of LZ4 has only literals.
const FORMAT_1: &[u8] = include_bytes!("../fixtures/events-1");
const HASH_BYTES: usize = 32;
/// 2026-03-01T14:30:00Z
const TIME: Time = Time(1_772_375_400_000);

/// Returns numbers below its argument.
fn random(mut seed: u64) -> impl FnMut(u64) -> u64 {
    move |bound| {
        seed = xxh3_64(&seed.to_le_bytes());
        seed % bound
    }
}

/// A delete if it has no value.
fn event(revision: u64, value: Option<Vec<u8>>) -> Event {
    let kv = KeyValue { key: "key".into(), mod_revision: revision.cast_signed(), ..Default::default() };
    let (r#type, kv) = match value {
        Some(value) => (0, KeyValue { value: value.into(), create_revision: 2, version: 3, lease: 9, ..kv }),
        None => (1, kv),
    };
    Event { r#type, kv: Some(kv), prev_kv: None }
}

fn events_of(first: u64, last: u64, list: &[Event]) -> Events {
    let mut changes = Vec::new();
    for event in list {
        push_change(&mut changes, event);
    }
    Events {
        timeline: TimelineId(0xabc),
        name: EventsName { first, last, time: TIME },
        marks: vec![Mark { revision: last, time: TIME }],
        leases: [(-1, 0), (9, 600)].into(),
        changes: changes.into(),
    }
}

#[test]
fn format_1_is_stable_and_a_later_one_is_named() {
    let events = events_of(5, 6, &[event(5, Some("value".into())), event(6, None)]);
    assert_eq!(Events::decode(FORMAT_1).expect("it is intact"), events);
    // Another version of the compressor may write another block.
    assert_eq!(events.encode()[..108], FORMAT_1[..108]);
    let content = &FORMAT_1[..FORMAT_1.len() - HASH_BYTES];
    for bit in 0..8 * content.len() {
        let mut flipped = content.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        crate::targets::archive::run(&flipped);
        let is_later = matches!(Events::decode_content(&flipped), Err(Damage::Format(_)));
        assert_eq!(is_later, (8..12).contains(&(bit / 8)), "bit {bit}");
    }
}

#[test]
fn events_round_trip_and_both_hash_checks_find_damage() {
    for seed in 0..300 {
        let mut below = random(seed);
        let first = 1 + below(1 << 62);
        let (last, mut list) = (first + below(5) - 1, Vec::new());
        for revision in first..=last {
            for _ in 0..=below(3) {
                list.push(event(
                    revision,
                    (below(3) > 0).then(|| vec![below(256) as u8; below(999) as usize]),
                ));
            }
        }
        let events = events_of(first, last, &list);
        let mut visited = Vec::new();
        let result = events.visit(|change| {
            assert_eq!(events.changes[change.message], change.kv.encode_to_vec(), "seed {seed}");
            visited.push(Event { r#type: change.is_delete.into(), kv: Some(change.kv), prev_kv: None });
            Ok(())
        });
        assert!(result.is_ok() && visited == list, "seed {seed}: {result:?}");
        let intact = events.encode();
        let (mut flipped, at) = (intact.clone(), below(intact.len() as u64) as usize);
        flipped[at] ^= 1 << below(8);
        for (object, expected) in [(&intact[..], Some(events)), (&flipped, None), (&intact[..at], None)] {
            let mut hash = TrailingHash::default();
            for part in object.chunks(1 + below(99) as usize) {
                hash.feed(part);
            }
            assert_eq!(hash.matches(), expected.is_some(), "seed {seed}");
            assert_eq!(Events::decode(object).ok(), expected, "seed {seed}");
        }
    }
}

#[test]
fn events_need_every_revision_in_order_and_may_compress_well() {
    for revisions in [&[][..], &[6, 7], &[5, 7], &[5, 6], &[4, 5, 6, 7], &[5, 6, 7, 8], &[5, 6, 5, 6, 7]] {
        let list = Vec::from_iter(revisions.iter().map(|it| event(*it, None)));
        assert!(Events::decode(&events_of(5, 7, &list).encode()).is_err(), "{revisions:?}");
    }
    assert!(Events::decode(&events_of(5, 5, &[event(5, Some(vec![0; 4 << 20]))]).encode()).is_ok());
}

#[test]
fn names_and_times_round_trip_and_names_sort_by_revision() {
    let mut below = random(1);
    let marks = (0..630).map(|it| Mark { revision: 1 + below(1 << (it % 63)), time: Time(below(1 << 47)) });
    let mut previous = [String::new(), String::new()];
    for mark @ Mark { revision, time } in BTreeSet::from_iter(marks) {
        assert_eq!(Time::parse(&time.to_string()), Ok(time));
        assert_eq!(TimelineId::parse(&TimelineId(revision).to_string()), Ok(TimelineId(revision)));
        let events = EventsName { first: revision, last: revision - 1 + revision % 3, time };
        for (name, previous) in [Name::Snapshot(mark), Name::Events(events)].into_iter().zip(&mut previous) {
            let text = name.to_string();
            assert_eq!(Name::parse(&text), Some(name));
            assert_eq!(Name::parse(&format!("{text}#1")).or(Name::parse(&text.replacen('-', "-0", 1))), None);
            assert!(*previous < text, "{previous} precedes {text}");
            *previous = text;
        }
    }
    let snapshot = Name::Snapshot(Mark { revision: 7, time: TIME }).path("app", TimelineId(0xabc));
    assert_eq!(snapshot, "app/0000000000000abc/snapshot-0000000000000000007-20260301T143000.000Z.db");
    let events = |first| Name::Events(EventsName { first, last: 7, time: TIME }).to_string();
    assert_eq!(events(5), "events-0000000000000000005-0000000000000000007-20260301T143000.000Z");
    assert_eq!([0, 9].map(|first| Name::parse(&events(first))), [None; 2]);
}

#[test]
fn a_time_has_a_zone_or_is_relative() {
    for text in [
        "2026-03-01T14:30:00Z",
        "2026-03-01T15:30:00+01:00",
        " 2026-03-01 14:30:00.0009Z ",
        "2026-03-01T14:30Z",
        "2026-03-01 15:30+01",
        "2026-03-01 14:30 utc",
        "2026-03-01T15:30:00,000+01:00",
        "2026-03-01 09:30:00 -0500",
        "20260301T143000.000Z",
        "20260301T1430Z",
        "Sun Mar  1 14:30:00 UTC 2026",
        "@1772375400",
    ] {
        assert_eq!(Time::parse(text), Ok(TIME), "{text}");
    }
    for text in [
        "2026-03-01 14:30 CST",
        "2026-03-01 14:30 UTC+1",
        "01-03-26 14:30Z",
        "20260301T143Z",
        "14:30Z",
        "@1772375400000",
    ] {
        assert!(Time::parse(text).is_err(), "{text}");
    }
    for (text, minutes) in [("10m ago", 10), ("1h30m ago", 90), ("10 minutes ago", 10), ("1 day ago", 1440)] {
        let expected = || Time::now().minus(Duration::from_secs(60 * minutes));
        assert!([expected(), Time::parse(text).expect(text), expected()].is_sorted(), "{text}");
    }
    for text in ["2026-03-01T14:30:00", "2026-03-01 14:30", "2026-03-01", "", "10m", "10 ago", "-1m ago"] {
        let error = Time::parse(text).expect_err(text);
        assert!(error.contains("such as"), "{text}: {error}");
        assert_eq!(error.contains("no time zone"), text.starts_with("2026"), "{text}: {error}");
    }
}

/// Objects that overlap and leave gaps. Revision R is current from the time 10 R on.
fn timeline_of(seed: u64) -> Timeline {
    let mut below = random(seed);
    let (snapshots, events) = Default::default();
    let mut timeline = Timeline { keyspace: "app".into(), id: TimelineId(1), snapshots, events };
    for _ in 0..below(5) {
        let revision = 1 + below(20);
        timeline.snapshots.insert(Mark { revision, time: Time(10 * revision + below(10)) }, 1);
    }
    for _ in 0..below(16) {
        let first = 2 + below(20);
        let last = first + below(6) - 1;
        timeline.events.insert(EventsName { first, last, time: Time(10 * last + below(10)) }, 1);
    }
    timeline
}

/// The highest revision that one object leads to.
fn step_from(timeline: &Timeline, revision: u64) -> Option<u64> {
    timeline.events.keys().filter(|it| (it.first..=it.last).contains(&(revision + 1))).map(|it| it.last).max()
}

/// The model: a revision needs its snapshot, or its events and the previous revision.
fn restorable(timeline: &Timeline) -> BTreeSet<u64> {
    let mut revisions = BTreeSet::from_iter(timeline.snapshots.keys().map(|it| it.revision));
    for revision in 0..30 {
        if revisions.contains(&revision) && step_from(timeline, revision).is_some() {
            revisions.insert(revision + 1);
        }
    }
    revisions
}

#[test]
fn spans_gaps_and_chains_equal_the_model() {
    for timeline in (0..2000).map(timeline_of) {
        let (model, spans, gaps) = (restorable(&timeline), timeline.spans(), timeline.gaps());
        let in_spans = spans.iter().flat_map(|it| it.start.revision..=it.end.revision);
        assert!(in_spans.eq(model.iter().copied()), "{spans:?} of {timeline:?}");
        assert!(spans.iter().all(|it| it.end.time.0 / 10 == it.end.revision), "{spans:?} of {timeline:?}");
        let Some(oldest) = model.first() else {
            assert_eq!(gaps.is_empty(), timeline.events.is_empty(), "{timeline:?}");
            continue;
        };
        let missing = (*oldest..=timeline.newest().revision).filter(|it| !model.contains(it));
        assert!(gaps.iter().flat_map(|it| it.first..=it.last).eq(missing), "{gaps:?} of {timeline:?}");
        for to in *oldest..30 {
            let mut revision = *oldest;
            for name in timeline.chain(revision, to) {
                assert!(revision < to && name.first <= revision + 1, "to {to} in {timeline:?}");
                assert_eq!(Some(name.last), step_from(&timeline, revision), "to {to} in {timeline:?}");
                revision = name.last;
            }
            assert!(revision >= to || step_from(&timeline, revision).is_none(), "to {to} in {timeline:?}");
        }
    }
}

#[test]
fn retention_keeps_exactly_the_points_from_the_last_snapshot_before_its_limit_or_a_gap() {
    for seed in 0..3000 {
        let (timeline, limit) = (timeline_of(seed), Time(seed % 300));
        let expired = timeline.expired(limit).concat();
        let mut rest = timeline.clone();
        rest.snapshots.retain(|it, _| !expired.contains(&Name::Snapshot(*it)));
        rest.events.retain(|it, _| !expired.contains(&Name::Events(*it)));
        let base = timeline.snapshots.keys().filter(|it| it.time <= limit).max().copied().unwrap_or_default();
        // A snapshot is held if its events end before the next one.
        let (mut snapshots, mut points) = (Vec::new(), BTreeSet::new());
        for (index, mark) in timeline.snapshots.keys().enumerate() {
            let reached = restorable(&Timeline { snapshots: [(*mark, 1)].into(), ..timeline.clone() });
            let next = timeline.snapshots.keys().nth(index + 1);
            if *mark >= base || next.is_none_or(|it| !reached.contains(&it.revision)) {
                snapshots.push(mark);
                points.extend(reached);
            }
        }
        assert!(rest.snapshots.keys().eq(snapshots), "seed {seed}");
        assert_eq!(restorable(&rest), points, "seed {seed}");
        assert!(
            rest.events.keys().all(|it| it.last >= base.revision || points.contains(&it.last)),
            "seed {seed}"
        );
        assert_eq!(rest.expired(limit).concat(), [], "seed {seed}");
        let end_of = |timeline: &Timeline| timeline.spans().pop().map(|it| it.end);
        assert_eq!(end_of(&rest), end_of(&timeline), "seed {seed}");
        // A writer compares the events of the snapshot's revision.
        let is_needed = |it: &&EventsName| it.time > limit || (it.last == base.revision && !it.is_empty());
        assert!(
            timeline.events.keys().filter(is_needed).all(|it| rest.events.contains_key(it)),
            "seed {seed}"
        );
    }
}

#[test]
fn only_the_last_eight_gaps_hold_a_snapshot() {
    let mark = |number| Mark { revision: 10 * number, time: Time(number) };
    let snapshots = (1..=11).map(|number| (mark(number), 1)).collect();
    let timeline = Timeline { snapshots, events: [].into(), ..timeline_of(0) };
    assert_eq!(timeline.expired(Time(11)).concat(), [1, 2].map(mark).map(Name::Snapshot));
}

#[tokio::test]
async fn a_long_upload_appears_whole_or_not_at_all() {
    let dir = new_dir();
    let store = Store::create(dir.path()).expect("a directory");
    // The period is a prime, so all parts differ.
    let bytes = Vec::from_iter(0..251).repeat(70_000);
    let work = async {
        for is_finished in [false, true] {
            let mut upload = Upload::new(&store, "app/long");
            for part in bytes.chunks(3_000_000) {
                upload.write(part).await?;
            }
            assert!(store.children("app").await?.1.is_empty());
            if is_finished {
                upload.finish().await?
            } else {
                drop(upload)
            }
            store.close().await;
        }
        let copy = fs::File::create(dir.path().join("copy")).expect("a file");
        store.download("app/long", bytes.len() as u64, &copy, &mut |_| {}).await
    };
    tokio::time::timeout(WAIT_MAX, work).await.expect("it ends").expect("the directory is writable");
    assert_eq!(fs::read_dir(dir.path().join("app")).expect("a folder").count(), 1);
    for name in ["app/long", "copy"] {
        assert!(fs::read(dir.path().join(name)).expect(name) == bytes, "{name} differs");
    }
}

#[test]
fn a_listing_loses_exactly_its_foreign_keys() {
    let keys = [
        ("a/b", true),
        ("it&#39;s/", true),
        ("&amp;#1;", true),
        ("a//b", false),
        ("a/..", false),
        ("&#xA;", false),
    ];
    let mut below = random(1);
    for _ in 0..500 {
        let [mut page, mut expected] = ["<ListBucketResult>"; 2].map(String::from);
        for _ in 0..below(8) {
            let (key, is_kept) = keys[below(6) as usize];
            let (outer, inner) = [("Contents", "Key"), ("CommonPrefixes", "Prefix")][below(2) as usize];
            let entry = format!("<{outer}><{inner}>{key}</{inner}></{outer}>");
            page += &entry;
            expected += if is_kept { &entry } else { "" };
        }
        assert_eq!(without_foreign_keys(&page), Ok(expected));
        assert!(without_foreign_keys(&(page + "<IsTruncated>true</IsTruncated>")).is_err());
    }
}

#[test]
fn a_mistyped_url_is_no_directory() {
    for text in ["s3:/bucket/a", "S3:/bucket", "S3://bucket", " s3://bucket", "s3+http://bucket", "://bucket"]
    {
        assert!(is_url(Path::new(text)), "{text:?}");
        assert!(Store::create(Path::new(text)).is_err(), "{text:?}");
    }
    for text in
        ["s3:bucket/a", "s3:10", "minio:backups/x", "arn:aws:s3:::bucket", "me@nas:/srv", "nas1:9000/bucket"]
    {
        assert!(Store::create(Path::new(text)).is_err(), "{text:?}");
    }
    for text in ["s3", "s3/bucket", "./s3:/bucket", "/mnt/a://b", "14:30/archive"] {
        assert!(!is_url(Path::new(text)) && !looks_remote(Path::new(text)), "{text:?}");
    }
}

#[tokio::test]
async fn a_refusal_shows_no_escaped_secret() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("it is bound").to_string();
    std::thread::spawn(move || {
        let body = "<Code>InvalidToken</Code><Message>hiddenOne%2FhiddenTwo&#43;hiddenThree%3D</Message>";
        let head = format!("HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: {}", body.len());
        while let Ok((mut stream, _)) = listener.accept() {
            if BufReader::new(&stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
                let _ = stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes());
            }
        }
    });
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    command.args(["--endpoints", &address, "archive", "list", "s3://bucket"]);
    command.env_clear().env("AWS_ENDPOINT_URL", format!("http://{address}")).envs([
        ("AWS_ACCESS_KEY_ID", "static-id"),
        ("AWS_SECRET_ACCESS_KEY", "static-key"),
        ("AWS_SESSION_TOKEN", "hiddenOne/hiddenTwo+hiddenThree="),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ]);
    let exit = Process::start(command).wait_for_exit().await;
    assert!(exit.output.contains("InvalidToken: [AWS_SESSION_TOKEN]"), "{exit:?}");
    assert!(exit.code == Some(2) && !exit.output.contains("hidden"), "{exit:?}");
}
