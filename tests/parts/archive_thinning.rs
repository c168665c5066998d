//! Which backups of the native keys a time selects, and which of them a thinning keeps.

use std::time::Duration;

use distribkv_archive::native_backups::{NativeBackup, NativeBackups};
use distribkv_archive::thinning::Thinning;
use distribkv_archive::time::Time;
use distribkv_archive::timeline::Gap;

const DAY: u64 = 1440;
const WEEK: Option<Duration> = Some(Duration::from_secs(7 * 86_400));

fn at(minute: u64) -> Time {
    Time(minute * 60_000)
}

/// It takes a second.
fn backup(minute: u64) -> NativeBackup {
    let (path, time) = (format!("folder/extra-{minute}.kvbackup"), at(minute));
    NativeBackup { path, bytes: 1, time, end: Time(time.0 + 1000), revisions: Some(minute) }
}

fn backups(minutes: impl IntoIterator<Item = u64>) -> NativeBackups {
    let mut backups = NativeBackups::default();
    backups.all.extend(minutes.into_iter().map(backup));
    backups
}

/// Returns the minutes of the remaining backups.
fn thin(backups: &mut NativeBackups, gaps: &[Gap], now: u64) -> Vec<u64> {
    let dropped = Thinning::default().dropped(backups, gaps, at(now), WEEK);
    let dropped = Vec::from_iter(dropped.into_iter().map(|it| it.time));
    backups.all.retain(|it| !dropped.contains(&it.time));
    backups.all.iter().map(|it| it.time.0 / 60_000).collect()
}

#[test]
fn a_month_of_changes_leaves_few_backups_and_no_long_hole() {
    let mut all = backups([]);
    for now in (30..=30 * DAY).step_by(30) {
        all.all.extend((now - 30..now).map(backup));
        let kept = thin(&mut all, &[], now);
        assert!(kept.len() <= 80, "{kept:?}");
        assert!(kept[0] <= (now.saturating_sub(7 * DAY)).max(DAY), "{kept:?}");
        for pair in kept.windows(2) {
            let steps = [(DAY, DAY), (180, 60), (31, 10), (0, 1)];
            let (_, period) = steps.into_iter().find(|it| now - pair[0] >= it.0).expect("the last fits");
            assert!(pair[1] - pair[0] <= period, "{pair:?} at {now}");
        }
    }
}

#[test]
fn the_newest_backup_and_the_last_before_a_gap_outlast_the_retention() {
    let gap = Gap { first: 5, last: 6, from: at(20), to: at(50) };
    let minutes = || (1..=20).chain(50..=55);
    assert_eq!(thin(&mut backups(minutes()), &[], 99 * DAY), [55]);
    assert_eq!(thin(&mut backups(minutes()), &[gap], 99 * DAY), [19, 20, 55]);

    let mut of_old_copies = backups(1..=9);
    of_old_copies.all[4].revisions = Some(1);
    of_old_copies.all[1].path = "folder/native-2.kvbackup".into();
    assert_eq!(thin(&mut of_old_copies, &[], 99 * DAY), [2, 4, 9]);
}

#[test]
fn a_backup_from_the_future_replaces_none() {
    let mut all = backups([1, 2, 500 * DAY]);
    assert_eq!(thin(&mut all, &[], 99 * DAY), [2, 500 * DAY]);
    assert_eq!(all.select(None, at(99 * DAY)).map(|it| it.time), Some(at(2)));
}

#[test]
fn a_time_selects_no_backup_that_was_still_running() {
    let all = backups([1, 2, 3]);
    let selected = |time| all.select(Some(time), at(9)).map(|it| it.time);
    assert_eq!(selected(Time(at(3).0 + 999)), Some(at(2)));
    assert_eq!(selected(Time(at(3).0 + 1000)), Some(at(3)));
    assert_eq!(selected(Time(0)), Some(at(1)));
}

#[test]
fn a_rule_needs_units_and_ascending_ages() {
    assert_eq!(Thinning::parse("90s:60s,48h:1d").map(|it| it.to_string()), Ok("90s:1m,2d:1d".into()));
    for text in ["", "1h", "30:10", "0s:1s", "1s:0s", "1s:500ms", "2h:1m,1h:1m", "1h:2m,2h:1m", "1h:1m,"] {
        assert!(Thinning::parse(text).is_err(), "{text}");
    }
}
