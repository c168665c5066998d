//! A node that copies a large snapshot reports progress until the end, and verifies what it keeps.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::NodeId;
use distribkv_env::metrics::Metric;
use distribkv_shard::route::call::Request;
use distribkv_state::kv::{Command, Write};
use sim::disk::{Crash, Latencies};
use sim::random::Random;
use sim::scenario::{LONG, Scenario, replica};
use sim::storage::{Checked, Driver};

const DISK_LATENCY: Duration = Duration::from_millis(20);

/// A wiped node with a slow disk that has begun to copy about 16 MB.
fn copying() -> Checked<(Driver, NodeId)> {
    let mut driver = Driver::start(Scenario::prepared_with(3, None, |config| {
        (config.snapshot_bytes_max, config.snapshot_keep_entries) = (8 << 20, 0);
        (config.segment_bytes, config.scrub_bytes_per_s) = (1 << 20, 0);
    }))?;
    let story = &driver.scenario;
    story.wait(|story| story.leader().is_some());
    let leader = story.leader().expect("the shard has a leader");
    let mut random = Random::new(1);
    let value: Bytes = (0..20_000).map(|_| random.below(256) as u8).collect();
    for number in 0..900 {
        let write =
            Write::Append { key: format!("{number}").into(), value: value.clone(), if_mod_revision: None };
        assert!(matches!(
            story.call(leader, Request::Command(Command::Write { id: None, write }), LONG),
            Some(Ok(_))
        ));
    }
    story.wait(|story| replica(story, leader).is_some_and(|it| it.snapshot_index.0 > 700));
    let [node, _] = story.others(leader);
    story.cluster.crash(node, Crash::Process);
    story.cluster.replace_data_dir(node);
    let latencies = Latencies::exactly(DISK_LATENCY.as_micros() as u64);
    story.cluster.machine(node).disk().configure(|disk| disk.latencies = latencies);
    story.cluster.boot_to_recover(node);
    story.wait(|story| bytes_done(story, node).is_some());
    // A wiped node counts as damaged.
    driver.corrupted = Some(node);
    Ok((driver, node))
}

fn bytes_done(story: &Scenario, node: NodeId) -> Option<u64> {
    Some(replica(story, node)?.fetch?.bytes_done)
}

/// The longest time without progress, until the copy ends.
fn longest_silence(story: &Scenario, node: NodeId) -> Duration {
    let (mut last, mut silence, mut longest) = (0, Duration::ZERO, Duration::ZERO);
    while let Some(done) = bytes_done(story, node) {
        silence = if done == last { silence + DISK_LATENCY } else { Duration::ZERO };
        (last, longest) = (done, longest.max(silence));
        story.pass(DISK_LATENCY);
    }
    longest
}

fn part_file(story: &Scenario, node: NodeId) -> PathBuf {
    let dir = story.cluster.data_dir(node).join("lane-0");
    let names = story.cluster.machine(node).disk().names(&dir).expect("the lane exists");
    dir.join(names.iter().find(|name| name.ends_with(".part")).expect("a file is arriving"))
}

#[test]
fn the_progress_of_a_copy_does_not_pause_for_its_verification() -> Checked {
    for is_interrupted in [false, true] {
        let (mut driver, node) = copying()?;
        let story = &driver.scenario;
        if is_interrupted {
            story.wait(|story| bytes_done(story, node) > Some(10 << 20));
            story.cluster.crash(node, Crash::Process);
            story.cluster.boot(node);
            story.wait(|story| bytes_done(story, node).is_some());
        }
        // The installation renames and opens each file, whatever its size.
        let silence = longest_silence(story, node);
        assert!(silence < 60 * DISK_LATENCY, "no progress for {silence:?}");
        driver.converge()?;
        // A crash may tear the write of a part.
        assert!(is_interrupted || driver.metric(node, Metric::TableFetchFailures) == 0);
    }
    Ok(())
}

#[test]
fn a_copy_that_was_damaged_during_a_restart_is_fetched_again() -> Checked {
    let (mut driver, node) = copying()?;
    let story = &driver.scenario;
    story.wait(|story| bytes_done(story, node) > Some(2 << 20));
    story.cluster.crash(node, Crash::Process);
    story.cluster.machine(node).disk().flip_bit(&part_file(story, node), 100_000, 3);
    story.cluster.machine(node).disk().configure(|disk| disk.latencies = Latencies::exactly(100));
    story.cluster.boot(node);
    driver.converge()?;
    assert_eq!(driver.metric(node, Metric::TableFetchFailures), 1);
    driver.verify_data_dirs()
}
