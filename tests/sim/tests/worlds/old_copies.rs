//! An old copy of a data directory is refused, and the newest directory never is.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use distribkv::inspect::Report;
use distribkv_base::ids::NodeId;
use sim::disk::{Crash, Stall};
use sim::old_copy::{OldCopy, stored_starts};
use sim::scenario::{Scenario, append};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const SECOND: Duration = Duration::from_secs(1);

fn begin(planted: Option<&str>) -> Scenario {
    let story = Scenario::begin(planted);
    write(&story, A, "old");
    story
}

fn write(story: &Scenario, node: NodeId, value: &'static str) {
    story.pass(SECOND);
    let outcome = story.append(node, value);
    assert!(matches!(outcome, Some(Ok(_))), "through node {node}: {outcome:?}");
}

fn kill(story: &Scenario, node: NodeId) {
    story.cluster.crash(node, Crash::Power);
}

fn restart(story: &Scenario, node: NodeId) {
    kill(story, node);
    story.cluster.boot(node);
    story.pass(SECOND);
}

/// Copies the stopped node B, and starts it this many times.
fn copy_and_start(story: &Scenario, starts: usize) -> OldCopy {
    kill(story, B);
    let copy = OldCopy::of(&story.cluster, B);
    (0..starts).for_each(|_| restart(story, B));
    copy
}

/// Writes to A and B alone, stops them, and puts the copy of B back. All nodes are down afterwards.
fn lose_a_write(story: &Scenario, copy: &OldCopy) {
    kill(story, C);
    write(story, A, ",new");
    kill(story, A);
    copy.put_back(&story.cluster);
}

/// Asserts that C alone refuses B, and that the write of [`lose_a_write`] is there when A returns.
fn assert_refused(story: &Scenario) {
    restart(story, C);
    restart(story, B);
    assert_eq!(story.exit_code(B.0), Some(20), "{:?}", story.cluster.ending(B));
    restart(story, A);
    assert_eq!(story.value(C), Some(Bytes::from("old,new")));
}

/// Asserts that B and C form a quorum, and that calls pass through both.
fn assert_accepted(story: &Scenario) {
    kill(story, A);
    write(story, B, ",b");
    write(story, C, ",c");
    assert_eq!(story.cluster.check_invariants(), Ok(()));
}

fn file(story: &Scenario, node: NodeId, name: &str) -> PathBuf {
    story.cluster.data_dir(node).join(name)
}

fn verify(story: &Scenario, node: NodeId) -> Report {
    sim::inspect::check(&story.cluster, node).expect("the directory exists")
}

fn fill_disk(story: &Scenario, node: NodeId) {
    story.cluster.machine(node).disk().configure(|config| config.capacity_bytes = 0);
}

#[test]
fn a_copy_is_refused_after_any_number_of_later_starts() {
    for starts in [1, 2, 5] {
        let story = begin(None);
        lose_a_write(&story, &copy_and_start(&story, starts));
        assert_refused(&story);
    }
}

#[test]
fn without_the_check_of_descent_a_copy_loses_a_write() {
    let story = begin(Some("DescentNotChecked"));
    lose_a_write(&story, &copy_and_start(&story, 1));
    restart(&story, C);
    restart(&story, B);
    assert_eq!(story.value(C), Some(Bytes::from("old")));
}

#[test]
fn a_copy_without_a_later_start_is_accepted_and_forwards_calls() {
    let story = begin(None);
    write(&story, B, ",before");
    copy_and_start(&story, 0).put_back(&story.cluster);
    restart(&story, B);
    assert!(matches!(story.call(B, append(",after"), SECOND / 10), Some(Ok(_))));
    assert_accepted(&story);
}

#[test]
fn running_peers_refuse_a_copy_and_accept_the_newest_directory_again() {
    let story = begin(None);
    copy_and_start(&story, 1).put_back(&story.cluster);
    story.cluster.boot(B);
    story.wait(|story| story.cluster.is_up(B));
    let called_at = story.world.time();
    assert!(story.append(B, ",lost").is_none());
    assert!(story.world.time() < called_at + SECOND / 10, "a call through the copy must not hang");
    assert_eq!(story.exit_code(B.0), Some(20));
    story.cluster.put_back_data_dir(B, 0);
    restart(&story, B);
    assert_accepted(&story);
    assert_eq!(story.value(B), Some(Bytes::from("old,b,c")));
}

#[test]
fn a_copy_is_refused_after_ten_starts_of_its_own_and_then_without_any_peer() {
    let story = begin(None);
    lose_a_write(&story, &copy_and_start(&story, 1));
    (0..10).for_each(|_| restart(&story, B));
    assert_refused(&story);
    let ending = story.cluster.ending(B);
    story.cluster.partition(&[B], &[A, C]);
    for _ in 0..10 {
        restart(&story, B);
        assert_eq!(story.cluster.ending(B), ending);
    }
    story.cluster.boot_to_recover(B);
    story.pass(SECOND);
    assert_eq!(story.cluster.ending(B), ending);
    assert_eq!(verify(&story, B).code(), 4);
}

#[test]
fn a_damaged_copy_is_refused() {
    for prefix in ["starts-", "identity-a", "seg-"] {
        let story = begin(None);
        lose_a_write(&story, &copy_and_start(&story, 1));
        let disk = story.cluster.machine(B).disk();
        for dir in story.cluster.data_dirs(B) {
            for (name, _) in disk.files(&dir).iter().filter(|(name, _)| name.starts_with(prefix)) {
                disk.flip_bit(&dir.join(name), if prefix == "seg-" { 4096 + 30 } else { 30 }, 0);
            }
        }
        assert_eq!(verify(&story, B).code(), 3, "{prefix}");
        assert_refused(&story);
    }
}

/// The later start opens its links before it may vote, too.
#[test]
fn a_copy_from_before_the_node_could_vote_is_refused_and_can_be_recovered() {
    let story = Scenario::prepared(3, None);
    restart(&story, B);
    let copy = copy_and_start(&story, 1);
    restart(&story, A);
    restart(&story, C);
    write(&story, A, "old");
    lose_a_write(&story, &copy);
    assert_refused(&story);
    story.cluster.boot_to_recover(B);
    story.wait(|story| story.cluster.is_whole(B));
    assert_accepted(&story);
}

#[test]
fn nodes_that_may_not_vote_yet_can_restart() {
    let story = Scenario::prepared(3, None);
    [B, C, B, B, C, A].into_iter().for_each(|node| restart(&story, node));
    assert_accepted(&story);
}

#[test]
fn nodes_that_missed_starts_of_each_other_accept_each_other() {
    let story = begin(None);
    story.cluster.partition(&[B], &[C]);
    [B, B, B, C, C].into_iter().for_each(|node| restart(&story, node));
    story.cluster.heal_network();
    assert_accepted(&story);
}

#[test]
fn the_outdated_records_of_a_copy_do_not_end_its_peers() {
    let story = begin(None);
    let copy = copy_and_start(&story, 1);
    [A, A, C, C].into_iter().for_each(|node| restart(&story, node));
    copy.put_back(&story.cluster);
    restart(&story, B);
    assert_eq!([1, 2, 3].map(|node| story.exit_code(node)), [None, Some(20), None]);
}

#[test]
fn a_copy_that_one_peer_cannot_detect_ends_when_another_returns() {
    let story = begin(None);
    kill(&story, C);
    lose_a_write(&story, &copy_and_start(&story, 1));
    restart(&story, C);
    restart(&story, B);
    assert_eq!(story.exit_code(B.0), None);
    story.cluster.partition(&[A], &[C]);
    restart(&story, A);
    assert_eq!(story.exit_code(B.0), Some(20));
}

/// B crashes while it writes its starts and its identity, or C while it records the start of B.
#[test]
fn a_crash_while_a_start_is_recorded_locks_no_node_out() {
    for (node, points) in [(B, 100), (C, 28)] {
        for point in 1..=points {
            let story = begin(None);
            story.pass(SECOND);
            kill(&story, B);
            story.pass(SECOND);
            let disk = story.cluster.machine(node).disk();
            disk.crash_at(disk.points() + point, Crash::Power);
            story.cluster.boot(B);
            story.wait(|story| !story.cluster.is_running(node));
            restart(&story, node);
            assert_accepted(&story);
        }
    }
}

#[test]
fn a_start_is_welcomed_only_after_it_is_recorded() {
    for planted in [None, Some("StartRecordedAfterWelcome")] {
        let story = Scenario::prepared(3, planted);
        [A, B, C].into_iter().for_each(|node| restart(&story, node));
        drop(story.cluster.check_invariants());
        story.cluster.machine(C).disk().stall(Stall::Writes);
        restart(&story, B);
        assert_eq!(story.cluster.check_invariants().is_ok(), planted.is_none());
    }
}

#[test]
fn a_node_can_be_recovered_twice_within_seconds() {
    let story = begin(None);
    for _ in 0..2 {
        kill(&story, B);
        story.cluster.replace_data_dir(B);
        story.cluster.boot_to_recover(B);
        story.wait(|story| story.cluster.is_whole(B));
        restart(&story, B);
        write(&story, B, ",recovered");
    }
    assert_accepted(&story);
}

#[test]
fn missing_damaged_or_outdated_starts_lock_no_node_out() {
    for fault in ["missing", "damaged", "outdated"] {
        let story = begin(None);
        let disk = story.cluster.machine(B).disk();
        let paths = ["starts-a", "starts-b"].map(|name| file(&story, B, name));
        let outdated = disk.contents(&paths[0]).expect("the node has started");
        restart(&story, B);
        kill(&story, C);
        restart(&story, B);
        kill(&story, B);
        for path in &paths {
            disk.lose_file(path);
            match fault {
                "damaged" => disk.prepare_file(path, &[7; 4096]),
                "outdated" => disk.prepare_file(path, &outdated),
                _ => {}
            }
        }
        restart(&story, B);
        restart(&story, C);
        assert_accepted(&story);
        assert_eq!(verify(&story, B).code(), 0, "{fault}");
    }
}

#[test]
fn a_peer_without_a_free_block_records_a_start() {
    let story = begin(None);
    fill_disk(&story, C);
    let copy = copy_and_start(&story, 1);
    assert!(copy.is_detectable(&story.cluster));
    copy.put_back(&story.cluster);
    kill(&story, A);
    restart(&story, B);
    assert_eq!(story.exit_code(B.0), Some(20));
}

#[test]
fn a_peer_that_cannot_write_its_starts_welcomes_and_records_later() {
    let story = begin(None);
    let disk = story.cluster.machine(C).disk();
    disk.lose_file(&file(&story, C, "starts-b"));
    fill_disk(&story, C);
    let copy = copy_and_start(&story, 1);
    kill(&story, A);
    assert_eq!(story.value(B), Some(Bytes::from("old")));
    assert_eq!(stored_starts(&story.cluster, C), None);
    disk.configure(|config| config.capacity_bytes = u64::MAX);
    story.pass(SECOND);
    assert!(copy.is_detectable(&story.cluster));
}

#[test]
fn the_scrub_repairs_the_copies_of_identity_and_starts() {
    let story = Scenario::prepared_with(1, None, |config| config.scrub_interval_s = 1);
    restart(&story, A);
    let disk = story.cluster.machine(A).disk();
    for (damaged, missing) in [("identity-a", "starts-b"), ("starts-a", "identity-b")] {
        disk.flip_bit(&file(&story, A, damaged), 30, 0);
        disk.lose_file(&file(&story, A, missing));
        assert_eq!(verify(&story, A).code(), 3);
        story.pass(2 * SECOND);
        assert_eq!(verify(&story, A).code(), 0);
    }
}
