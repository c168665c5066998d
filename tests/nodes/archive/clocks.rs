//! An archiver whose host has a wrong clock. `clock.c` shifts it.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use distribkv_archive::time::Time;

use super::source::{CONTINUES, QUICK, SNAPSHOT, Source, word_after};
use crate::processes::Process;
use crate::processes::wait::WAIT;

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;

pub struct ShiftedClock(File);

impl ShiftedClock {
    pub fn new(dir: &Path) -> Self {
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "tests/nodes/archive/clock.c", "-o"]).arg(dir.join("clock.so"));
        assert!(compiler.status().expect("the build needs cc as well").success());
        let clock = Self(File::create(dir.join("shift")).expect("a file"));
        clock.shift(0);
        clock
    }

    /// The variables that give a process the clock in this directory.
    pub fn variables(dir: &Path) -> [(String, String); 2] {
        let files = [("LD_PRELOAD", "clock.so"), ("SHIFT_FILE", "shift")];
        files.map(|(name, file)| (name.into(), dir.join(file).display().to_string()))
    }

    pub fn shift(&self, seconds: i64) {
        self.0.write_all_at(&seconds.to_ne_bytes(), 0).expect("the file is writable");
    }

    fn writer(&self, source: &mut Source, flags: &str, text: &str) -> Process {
        source.cluster.variables = Self::variables(source.cluster.dir()).into();
        let writer = source.writer(&format!("{QUICK} {flags}"), text);
        source.cluster.variables.clear();
        writer
    }
}

/// Returns a new revision, and a true time at which the archive had it as its last.
fn archive_point(source: &mut Source) -> (u64, Time) {
    let revision = source.write(3);
    let (_, mark) = source.archived();
    // A clock that is read over the network may be ahead by the duration of that call.
    WAIT.every_ms(20).block_until("the time of the last mark has come", || Time::now() > mark.time);
    let time = Time::now();
    // A shifted archiver rounds two clocks to milliseconds, so it could date a prompt write before this time.
    WAIT.every_ms(20).block_until("the next write has a later time", || Time::now().0 > time.0 + 10);
    (revision, time)
}

fn assert_selected(source: &Source, points: &[(u64, Time)]) {
    for (revision, time) in points {
        let output = source.restore(&format!("--to-time {time}"), 0, "");
        assert_eq!(word_after(&output, "restoring revision "), revision.to_string(), "{output}");
    }
}

#[test]
fn steps_of_the_clock_change_no_time_and_stop_no_snapshots() {
    let source = &mut Source::start(1, "etcd");
    let clock = ShiftedClock::new(source.cluster.dir());
    let writer = clock.writer(source, "--snapshot-interval 1s", SNAPSHOT);
    let mut points = Vec::new();
    for shift in [0, 365 * DAY, 0, -HOUR, -HOUR, 0] {
        clock.shift(shift);
        points.push(archive_point(source));
    }
    let last = source.write(1);
    source.wait_for(&writer, &format!("{SNAPSHOT} of revision {last},"));
    assert!(source.stop(writer).contains("the clock of this host has jumped"));
    assert_selected(source, &points);
}

#[test]
fn a_start_with_a_wrong_clock_deletes_nothing_and_records_true_times() {
    let source = &mut Source::start(1, "etcd");
    let clock = ShiftedClock::new(source.cluster.dir());
    let mut points = Vec::new();
    for shift in [0, 0, 8 * DAY, -HOUR] {
        clock.shift(shift);
        let writer = clock.writer(source, "--snapshot-now", SNAPSHOT);
        points.push(archive_point(source));
        source.wait_for(&writer, "the retention is 7d");
        source.stop(writer);
    }
    source.stop(source.writer(QUICK, CONTINUES));
    source.kvctl("archive verify archive", 0, "4 snapshots");
    assert_selected(source, &points);
}
