//! When the disk counts as full, and which requests are refused then.

use super::*;

const MIB: u64 = 1 << 20;

fn check(free: u64, lanes: Level) -> DiskCheck {
    DiskCheck { free: Some(free * MIB), watermark: 80 * MIB, lanes }
}

/// The level after each of these checks, which are 200 ms apart.
fn levels(checks: &[DiskCheck]) -> Vec<Level> {
    let mut gauge = Gauge::new();
    let times = (0u64..).map(|at| Instant(at * 200_000));
    let judge = |(now, check): (Instant, &DiskCheck)| {
        assert!(gauge.begin_check(now, false, || false), "a check is due at {now:?}");
        let before = gauge.space().level;
        let changed = gauge.note(*check, now);
        assert_eq!(changed.is_some(), before != gauge.space().level, "changes are returned");
        gauge.space().level
    };
    times.zip(checks).map(judge).collect()
}

#[test]
fn the_level_is_reserved_below_the_watermark_and_until_a_second_above_it() {
    use Level::{Enough, Reserved};
    let mut checks = vec![check(80, Enough), check(79, Enough), check(85, Enough), check(89, Enough)];
    assert_eq!(levels(&checks), [Enough, Reserved, Reserved, Reserved], "85 is below 9/8 of 80");
    checks.extend([check(90, Enough); 6]);
    let found = levels(&checks);
    assert_eq!(found[4..9], [Reserved; 5], "{found:?}");
    assert_eq!(found[9], Enough, "a second after 90 MiB were free");
    // A check that finds less free space restarts the second.
    checks.truncate(8);
    checks.push(check(89, Enough));
    checks.extend([check(90, Enough); 5]);
    assert_eq!(levels(&checks)[9..], [Reserved; 5]);
}

#[test]
fn the_level_of_the_lanes_takes_effect_at_once() {
    use Level::{Enough, Exhausted, Reserved};
    let checks = [check(900, Enough), check(900, Reserved), check(900, Exhausted), check(900, Reserved)];
    assert_eq!(levels(&checks), [Enough, Reserved, Exhausted, Reserved]);
}

#[test]
fn the_level_stays_if_the_free_space_is_unknown() {
    let silent = |lanes| DiskCheck { free: None, watermark: 80 * MIB, lanes };
    assert_eq!(levels(&[silent(Level::Enough)]), [Level::Enough]);
    let checks = [check(10, Level::Enough), silent(Level::Enough), silent(Level::Enough)];
    assert_eq!(levels(&checks), [Level::Reserved; 3], "the last known value counts");
}

#[test]
fn only_one_check_runs_at_a_time() {
    let mut gauge = Gauge::new();
    assert!(gauge.begin_check(Instant(0), false, || false));
    assert!(!gauge.begin_check(Instant(900_000), false, || false), "the first has not ended");
    gauge.note(check(900, Level::Enough), Instant(900_000));
    assert!(gauge.begin_check(Instant(900_000), false, || false));
}

#[test]
fn a_core_without_groups_checks_rarely_while_the_disk_has_space() {
    let mut gauge = Gauge::new();
    assert!(gauge.begin_check(Instant(0), false, || true));
    gauge.note(check(900, Level::Enough), Instant(0));
    assert!(!gauge.begin_check(Instant(4_900_000), false, || true));
    assert!(gauge.begin_check(Instant(5_000_000), false, || true));
    gauge.note(check(10, Level::Enough), Instant(5_000_000));
    assert!(
        gauge.begin_check(Instant(5_200_000), false, || true),
        "its alarm must end with that of the others"
    );
}

#[test]
fn the_watermark_counts_every_core() {
    let reserve = Reserve { table: 5 * MIB, changes: 7 * MIB, segments: 20 * MIB, growth: 0, lanes: 2 };
    assert_eq!(reserve.bytes(), (5 + 7 + 40 + 2) * MIB);
    let mut gauge = Gauge::new();
    assert!(gauge.set_own(10) && !gauge.set_own(10), "changes are returned");
    let others = |cores| (1..cores).map(CoreId);
    assert_eq!(gauge.watermark(others(1), 3), 13);
    assert_eq!(gauge.watermark(others(3), 3), 33, "cores that have not reported count as this one");
    gauge.set_other(CoreId(2), 4);
    gauge.set_other(CoreId(2), 5);
    assert_eq!(gauge.watermark(others(3), 3), 28);
    gauge.set_other(CoreId(3), 1);
    assert_eq!(gauge.watermark(others(3), 3), 29, "a core without groups does not report for core 1");
    assert_eq!(gauge.watermark(others(3), u64::MAX), u64::MAX);
}

#[test]
fn a_refusal_names_the_free_space_that_ends_it() {
    let mut disk = DiskSpace::default();
    disk.note(CheckedSpace { level: Level::Reserved, free: 85, watermark: 80 }, &[], 1);

    let refusal = |grows, is_log_full, memtable_bytes| {
        let pressure = Pressure {
            is_log_full,
            segment_bytes: 86,
            table_bytes: &|| 87,
            found_disk_full: false,
            memtable_bytes,
        };
        disk.refusal(grows, &pressure, &Snapshots::default())
    };
    let needs = |needed| Some(FailureKind::DiskFull { free: 85, needed });
    assert_eq!(refusal(true, false, 0), needs(90), "9/8 of the watermark");
    assert_eq!(refusal(false, false, 0), None);
    assert_eq!(refusal(false, true, 0), needs(86), "the next segment");
    assert_eq!(refusal(false, false, usize::MAX), needs(87), "the next table");
}

#[test]
fn the_log_blames_the_watermark_only_if_less_is_free() {
    let message = |free, lanes| {
        let mut gauge = Gauge::new();
        gauge.note(check(free, lanes), Instant(0));
        gauge.space().message()
    };
    assert!(message(79, Level::Enough).contains("below the watermark"));
    for text in [message(351, Level::Reserved), message(351, Level::Exhausted)] {
        assert!(!text.contains("watermark") && text.contains("storage below the file system"), "{text}");
    }
}
