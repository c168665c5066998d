//! Backups of a cluster whose nodes lack some shards, and restores from the directories of such nodes.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use distribkv::host::restore::directory::{SourceDirectory, restore_directory};
use distribkv_base::ids::{CoreId, NodeId, ShardId};
use distribkv_shard::route::call::Request;
use distribkv_shard::route::export::{Export, ExportAnswer, ExportKind, ExportRequest};
use distribkv_shard::route::parcel::Parcel;
use distribkv_state::kv::{Command, Write};
use sim::cluster::{EdgeCore, RunningBackup};
use sim::disk::Crash;
use sim::random::Random;
use sim::scenario::{LONG, SHARD, Scenario};

/// Their values are more than a reader requests ahead.
const KEYS: u64 = 44;
const VALUE_BYTES: usize = 32 << 10;
/// An offset in the first piece of [`SHARD`].
const IN_SHARD: usize = 1000;

/// Four nodes with one shard. A new replica needs its tables.
fn filled() -> Scenario {
    let story = Scenario::placed(&[""; 4], None, |config| config.snapshot_keep_entries = 0);
    for number in 0..KEYS {
        add_key(&story, SHARD, number);
    }
    story
}

fn add_key(story: &Scenario, shard: ShardId, number: u64) {
    let mut random = Random::new(number);
    let value = (0..VALUE_BYTES / 8).flat_map(|_| random.draw().to_le_bytes()).collect();
    let write = Write::Append { key: number.to_string().into(), value, if_mod_revision: None };
    let request = Request::Command(Command::Write { id: None, write });
    let call = story.cluster.call(leader(story).into(), shard, request, LONG);
    story.finish(call, LONG).expect("the node is up").expect("the shard has a quorum");
}

fn leader(story: &Scenario) -> NodeId {
    story.wait(|it| it.leader_of(SHARD).is_some());
    story.leader_of(SHARD).expect("it is elected")
}

fn follower(story: &Scenario) -> NodeId {
    let leader = leader(story);
    story.holders(SHARD).into_iter().find(|node| *node != leader).expect("three holders")
}

/// A backup whose reader has stopped in the middle of the shard.
fn paused(story: &Scenario, node: NodeId) -> RunningBackup {
    let backup = story.cluster.start_backup(node.into(), IN_SHARD).expect("the node is up");
    story.wait(|_| backup.is_paused() || backup.end().is_some());
    backup
}

/// The number of keys, or why the backup has failed or is wrong.
fn finish(story: &Scenario, backup: &RunningBackup) -> Result<u64, String> {
    backup.resume();
    story.world.run_until(story.world.time() + 3 * LONG, || backup.end().is_some());
    backup.end().expect("a backup ends")?;
    backup.check()
}

fn back_up(story: &Scenario, at: impl Into<EdgeCore>) -> Result<u64, String> {
    finish(story, &story.cluster.start_backup(at.into(), usize::MAX).expect("the node is up"))
}

/// Stops a node, and returns the number of keys that a restore finds in its directory.
fn restore_survivor(story: &Scenario, node: NodeId, skip_damaged: bool) -> Result<u64, String> {
    story.cluster.crash(node, Crash::Power);
    let from = SourceDirectory { path: story.cluster.data_dir(node), skip_damaged };
    let (machine, mut settings) = (story.cluster.machine(node), story.cluster.settings(node));
    settings.node.data_dir = Some(format!("/restored-{}", story.world.steps()).into());
    let dir = settings.data_dir();
    machine.disk().prepare_dir(&dir);
    let (process, env) = (machine.boot(), machine.env(CoreId(0)));
    let restoring = async move { restore_directory(&env, &settings, 1, &from, 1).await };
    let restored = story.world.run(process, LONG, restoring).expect("it ends");
    assert!(restored.is_ok() || machine.disk().names(&dir) == Some(Vec::new()), "a refusal leaves files");
    machine.crash(Crash::Power);
    restored.map(|report| report.shards[0].keys).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_fails(outcome: Result<u64, String>, text: &str) {
    let failure = outcome.expect_err(text);
    assert!(failure.contains(text), "{failure}");
}

/// Lets no new replica of the shard get its tables.
fn block_copies(story: &Scenario) {
    story.cluster.drop_parcels(|_, parcel| matches!(parcel, Parcel::TablePart(part) if part.shard == SHARD));
}

#[test]
fn every_core_of_every_node_makes_a_whole_and_fresh_backup() {
    let story = Scenario::placed(&[""; 5], None, |config| (config.shards, config.cores) = (3, 2));
    let cores = story.cluster.nodes().into_iter().flat_map(|node| [0, 1].map(|core| EdgeCore { node, core }));
    for (keys, at) in (0..).zip(cores) {
        assert_eq!(back_up(&story, at), Ok(keys));
        add_key(&story, ShardId(keys as u32 % 3), keys);
    }
}

#[test]
fn an_omitted_remote_part_is_found() {
    let story = Scenario::placed(&[""; 4], Some("RemotePartOmitted"), |_| {});
    assert_eq!(back_up(&story, leader(&story)), Ok(0));
    assert_fails(back_up(&story, story.non_holder(SHARD)), "a restore refuses a backup");
}

#[test]
fn a_slow_reader_outlasts_the_departure_and_the_return_of_its_source() {
    let story = filled();
    let (source, other) = (leader(&story), story.non_holder(SHARD));
    let backups = [source, other].map(|node| paused(&story, node));
    add_key(&story, SHARD, KEYS);
    story.move_shard(SHARD, source, other);
    story.pass(Duration::from_secs(40));
    story.move_shard(SHARD, other, source);
    assert_eq!(backups.map(|backup| finish(&story, &backup)), [Ok(KEYS), Ok(KEYS)]);
    assert_eq!(back_up(&story, source), Ok(KEYS + 1));
}

#[test]
fn backups_succeed_in_every_step_of_a_move() {
    let story = Scenario::placed(&[""; 5], None, |config| config.snapshot_keep_entries = 0);
    add_key(&story, SHARD, 0);
    for leaving in [leader, follower] {
        story.begin_move(SHARD, leaving(&story), story.non_holder(SHARD));
        let (mut backups, until) = (Vec::new(), story.world.time() + LONG);
        while story.cluster.unsettled().is_some() {
            assert!(story.world.time() < until, "the move does not end");
            let start = |node: NodeId| story.cluster.start_backup(node.into(), usize::MAX);
            backups.extend(story.cluster.nodes().into_iter().filter_map(start));
            story.pass(Duration::from_millis(20));
        }
        assert!(backups.len() > 5, "the move has one step");
        for backup in backups {
            assert_eq!(finish(&story, &backup), Ok(1));
        }
    }
}

#[test]
fn a_holder_that_is_behind_or_silent_is_skipped() {
    let story = filled();
    let (silent, behind) = (leader(&story), follower(&story));
    story.cluster.drop_parcels(move |to, parcel| match parcel {
        Parcel::Raft { shard: SHARD, message } => {
            to == behind && matches!(message.body, distribkv_raft::Body::Append { .. })
        }
        Parcel::Export(_) => to == silent,
        Parcel::TablePart(_) => true,
        _ => false,
    });
    add_key(&story, SHARD, KEYS);
    for node in [behind, story.non_holder(SHARD)] {
        assert_eq!(back_up(&story, node), Ok(KEYS + 1));
    }
    story.cluster.drop_parcels(|_, parcel| matches!(parcel, Parcel::Export(_)));
    let text =
        format!("shard 0 could not be read from its holders; node {silent}: it does not answer; node ");
    assert_fails(back_up(&story, story.non_holder(SHARD)), &text);
}

#[test]
fn lost_messages_are_repeated() {
    let (story, random) = (filled(), RefCell::new(Random::new(1)));
    story
        .cluster
        .drop_parcels(move |_, it| matches!(it, Parcel::Export(_)) && random.borrow_mut().index(4) == 0);
    for _ in 0..3 {
        assert_eq!(back_up(&story, story.non_holder(SHARD)), Ok(KEYS));
    }
}

#[test]
fn a_source_that_stops_fails_only_that_backup() {
    let story = filled();
    let (source, other) = (leader(&story), story.non_holder(SHARD));
    let backup = paused(&story, other);
    story.cluster.crash(source, Crash::Power);
    story.cluster.boot(source);
    assert_fails(finish(&story, &backup), &format!("node {source}: it has restarted"));
    story.pass(LONG);
    let (source, backup) = (leader(&story), paused(&story, other));
    story.cluster.crash(source, Crash::Power);
    assert_fails(finish(&story, &backup), &format!("node {source}: it does not answer"));
    assert_eq!(back_up(&story, other), Ok(KEYS));
}

#[test]
fn exports_are_limited_and_end_with_their_readers() {
    let story = filled();
    let (other, pieces) = (story.non_holder(SHARD), Rc::new(Cell::new(0)));
    for is_close_lost in [false, true] {
        let counted = Rc::clone(&pieces);
        story.cluster.drop_parcels(move |_, parcel| {
            let Parcel::Export(Export { kind, .. }) = parcel else { return false };
            counted.update(|it| {
                it + usize::from(matches!(kind, ExportKind::Answer(ExportAnswer::Piece { .. })))
            });
            is_close_lost && *kind == ExportKind::Request(ExportRequest::Close)
        });
        let backups: Vec<_> = (0..3 * 16).map(|_| paused(&story, other)).collect();
        assert!(backups.iter().all(RunningBackup::is_paused));
        story.pass(Duration::from_secs(2));
        assert_eq!(pieces.take(), 4 * backups.len());
        assert_fails(back_up(&story, other), "too many backups");
        drop(backups);
        story.pass(Duration::from_secs(if is_close_lost { 31 } else { 1 }));
    }
    assert_eq!(back_up(&story, other), Ok(KEYS));
}

#[test]
fn a_survivor_needs_a_listed_and_complete_copy() {
    let story = filled();
    let (from, to) = (follower(&story), story.non_holder(SHARD));
    let check = |node, expected: Result<u64, &str>| {
        // The quorum of the last writes may lack this node.
        story.pass(Duration::from_millis(200));
        match expected {
            Ok(keys) => assert_eq!(restore_survivor(&story, node, false), Ok(keys)),
            Err(text) => {
                assert_fails(restore_survivor(&story, node, true), &format!("lacks shard 0 ({text}"))
            }
        }
        story.boot(node.0);
    };
    check(from, Ok(KEYS));
    check(to, Err("held by other nodes"));
    block_copies(&story);
    story.begin_move(SHARD, from, to);
    story.pass(Duration::from_secs(1));
    assert_eq!(back_up(&story, to), Ok(KEYS));
    check(to, Err("not completely copied"));
    check(from, Ok(KEYS));
    story.cluster.drop_parcels(|_, _| false);
    story.settle();
    add_key(&story, SHARD, KEYS);
    check(from, Err("held by other nodes"));
    check(to, Ok(KEYS + 1));

    block_copies(&story);
    story.cluster.crash(to, Crash::Power);
    story.cluster.replace_data_dir(to);
    story.cluster.boot_to_recover(to);
    story.pass(Duration::from_secs(3));
    check(to, Err("not completely copied"));
}

#[test]
fn a_survivor_that_stops_in_any_step_of_a_return_is_whole_or_refused() {
    let mut outcomes = Vec::new();
    for steps in (0..).map(|it| 20 * it * it).take(30) {
        let story = Scenario::placed(&[""; 4], None, |_| {});
        let (returning, other) = (follower(&story), story.non_holder(SHARD));
        add_key(&story, SHARD, 0);
        story.move_shard(SHARD, returning, other);
        add_key(&story, SHARD, 1);
        story.begin_move(SHARD, other, returning);
        let until = story.world.steps() + steps;
        story.wait(|it| it.world.steps() >= until);
        outcomes.push(restore_survivor(&story, returning, false));
        if outcomes.last().is_some_and(Result::is_ok) {
            break;
        }
    }
    assert_eq!(outcomes.pop(), Some(Ok(2)));
    assert!(!outcomes.is_empty());
    for outcome in outcomes {
        assert_fails(outcome, "lacks shard 0");
    }
}
