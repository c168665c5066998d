//! Damage in the log, in a table or in memory, found at startup or while a node serves. The
//! replica reports it, answers nothing wrong, and recovers without help.
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use distribkv::inspect::{Finding, Severity};
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::Change;
use distribkv_shard::route::call::{Consistency, Request};
use distribkv_shard::route::parcel::Parcel;
use distribkv_shard::{Damages, Role};
use distribkv_state::engine::table::Footer;
use distribkv_state::kv::Query;
use sim::cluster::{ClusterConfig, EdgeCore, Ending, Presence};
use sim::disk::{Crash, Fault, Kind, Stall};
use sim::marks::Mark;
use sim::random::Random;
use sim::scenario::{LONG, Scenario, replica, with_small_tables};

use crate::members::{A, B, C, add, change, is_campaign, voters};

/// Three nodes with tables and later log entries; and the value of the key.
fn with_tables_and_log() -> (Scenario, String) {
    let story = with_small_tables();
    let wanted = append(&story, 60);
    let has_table = |story: &Scenario, node| replica(story, node).is_some_and(|of| of.snapshot_index.0 > 20);
    story.wait(|story| story.cluster.nodes().into_iter().all(|node| has_table(story, node)));
    story.pass(Duration::from_millis(300));
    (story, wanted)
}

/// Appends to the key `times` times, and returns its value.
fn append(story: &Scenario, times: usize) -> String {
    let leader = story.leader().expect("the cluster has a leader");
    for _ in 0..times {
        let outcome = story.append(leader, "0123456789");
        assert!(matches!(outcome, Some(Ok(_))), "{outcome:?}");
    }
    "0123456789".repeat(times)
}

/// The files of a node's lane with this suffix, the oldest first.
fn files(story: &Scenario, node: NodeId, end: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let dir = story.cluster.data_dir(node).join("lane-0");
    let files = story.cluster.machine(node).disk().files(&dir).into_iter();
    // The tables of the additional groups are left out.
    let files = files.filter(|(name, _)| !name.starts_with("table-") || name.starts_with("table-00000"));
    files.filter(|(name, _)| name.ends_with(end)).map(|(name, bytes)| (dir.join(name), bytes)).collect()
}

fn flip(story: &Scenario, node: NodeId, end: &str, at: u64) {
    let (path, bytes) = files(story, node, end).into_iter().next().expect("the node has such a file");
    assert!(at < bytes.len() as u64, "{} has {} bytes", path.display(), bytes.len());
    story.cluster.expect_damage(node);
    story.cluster.machine(node).disk().flip_bit(&path, at, 3);
}

fn remove_file(story: &Scenario, node: NodeId, path: &std::path::Path) {
    story.cluster.expect_damage(node);
    story.cluster.machine(node).disk().lose_file(path);
}

fn assert_value(story: &Scenario, node: NodeId, wanted: &str) {
    let value = story.value(node).unwrap_or_default();
    assert!(
        value == wanted.as_bytes(),
        "node {node} returns {} of {} expected bytes",
        value.len(),
        wanted.len()
    );
}

/// Checks that every node is up, intact and in the same state, and the value of the key.
fn wait_until_intact(story: &Scenario, wanted: &str) {
    let is_well = |story: &Scenario| {
        let all = story.cluster.nodes().into_iter().map(|node| replica(story, node)).collect::<Vec<_>>();
        let same = |a: &distribkv_shard::ReplicaStatus| {
            all.iter()
                .flatten()
                .all(|b| (a.applied_index, a.state_digest) == (b.applied_index, b.state_digest))
        };
        all.iter().flatten().count() == 3
            && all.iter().flatten().all(|of| !of.is_state_damaged && of.is_whole && same(of))
            && story.leader().is_some()
    };
    story.wait(is_well);
    // The repair is counted at the next tick.
    story.pass(Duration::from_millis(100));
    for node in story.cluster.nodes() {
        assert_eq!(story.cluster.ending(node), Ending::None, "node {node}");
        assert_value(story, node, wanted);
    }
    story.cluster.check_invariants().expect("the invariants of the cluster hold");
}

/// Stops the third node, so that every write needs the repaired one.
fn assert_counts_towards_quorum(story: &Scenario, repaired: NodeId, wanted: &str) {
    let third =
        story.cluster.nodes().into_iter().find(|node| *node != repaired && Some(*node) != story.leader());
    story.cluster.crash(third.expect("the cluster has three nodes"), Crash::Power);
    story.wait(|story| story.leader().is_some());
    assert!(matches!(story.append(repaired, "!"), Some(Ok(_))), "two of three nodes are up");
    assert_value(story, repaired, &format!("{wanted}!"));
}

#[test]
fn a_damaged_batch_in_the_log_is_repaired_from_the_peers() {
    for role in ["leader", "follower"] {
        let (story, wanted) = with_tables_and_log();
        let leader = story.leader().expect("the shard has a leader");
        let damaged = if role == "leader" { leader } else { story.others(leader)[0] };
        // The damaged batch is followed by others, so it is no torn tail.
        let index = replica(&story, damaged).expect("the node is up").last_index.next();
        let wanted = wanted + &append(&story, 3);
        story.wait(|story| replica(story, damaged).is_some_and(|it| it.durable_index > index));
        story.cluster.crash(damaged, Crash::Process);
        story.flip_entry(damaged, index);
        story.cluster.boot(damaged);
        wait_until_intact(&story, &wanted);
        story.wait(|story| lane_damages(story, damaged) == REPAIRED);
        assert_counts_towards_quorum(&story, damaged, &wanted);
    }
}

/// A sector goes bad while the node is down: in the middle of the log, and in its last batch.
#[test]
fn an_unreadable_block_of_the_log_is_repaired_from_the_peers() {
    for is_last in [false, true] {
        let (story, wanted) = with_tables_and_log();
        let damaged = story.others(story.leader().expect("the shard has a leader"))[0];
        story.cluster.crash(damaged, Crash::Process);
        let segments = files(&story, damaged, ".log");
        let last_used = |bytes: &[u8]| bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let (path, bytes) =
            segments.iter().rfind(|(_, bytes)| last_used(bytes) >= 4096).expect("a segment has entries");
        story.cluster.expect_damage(damaged);
        let at = if is_last { last_used(bytes) } else { 4096 };
        story.cluster.machine(damaged).disk().mark_block_bad(path, at as u64);
        story.cluster.boot(damaged);
        wait_until_intact(&story, &wanted);
        assert_counts_towards_quorum(&story, damaged, &wanted);
    }
}

/// The oldest segment of a running node is not read in normal operation: the scrub finds its bad block, and
/// the log is truncated behind it.
#[test]
fn the_scrubber_finds_an_unreadable_block_in_the_log() {
    let story = Scenario::begin(None);
    let wanted = append(&story, 40);
    let damaged = story.others(story.leader().expect("the shard has a leader"))[0];
    let mut segments = files(&story, damaged, ".log");
    assert_eq!(segments.len(), 3, "expected a full, an active and a spare segment");
    let (path, _) = segments.remove(0);
    story.cluster.expect_damage(damaged);
    story.cluster.machine(damaged).disk().mark_block_bad(&path, 4096);
    assert_eq!(lane_damages(&story, damaged), Damages::default());
    // The first round starts a minute after the node, and a failed read is retried for some seconds.
    story.pass(Duration::from_secs(75));
    assert_eq!(lane_damages(&story, damaged).found, 1);
    wait_until_intact(&story, &wanted);
}

/// One damage, which is repaired.
const REPAIRED: Damages = Damages { found: 1, ended: 1 };

/// The damages that a node counts for its lane.
fn lane_damages(story: &Scenario, node: NodeId) -> Damages {
    let reports = story.cluster.reports().into_iter().filter(|(of, _)| *of == node);
    reports.flat_map(|(_, report)| report.lanes).next().map_or(Damages::default(), |lane| lane.damages)
}

/// Three nodes whose logs keep all entries, in several segments.
fn with_long_logs(change: impl FnOnce(&mut ClusterConfig)) -> (Scenario, String) {
    let story = Scenario::prepared_with(3, None, change);
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.wait(|story| story.leader().is_some());
    let leader = story.leader().expect("the shard has a leader");
    for _ in 0..24 {
        assert!(matches!(story.append(leader, "0123456789"), Some(Ok(_))), "all nodes are up");
        story.pass(Duration::from_millis(20));
    }
    story.pass(Duration::from_secs(2));
    (story, "0123456789".repeat(24))
}

/// Damage that the scrub finds in a segment counts once, however many rounds find it, and as repaired once
/// the segment is removed.
#[test]
fn damage_found_repeatedly_by_the_scrubber_is_counted_once() {
    let (story, wanted) = with_long_logs(|config| config.scrub_interval_s = 60);
    let node = story.others(story.leader().expect("the shard has a leader"))[0];
    flip(&story, node, ".log", 4096 + 30);
    story
        .world
        .run_until(story.world.time() + Duration::from_secs(70), || lane_damages(&story, node).found > 0);
    assert_eq!(
        lane_damages(&story, node),
        Damages { found: 1, ended: 0 },
        "the scrubber must find the damage"
    );
    story.wait(|story| lane_damages(story, node) == REPAIRED);
    story.pass(Duration::from_secs(130));
    assert_eq!(lane_damages(&story, node), REPAIRED, "two more scrubs must not count it again");
    wait_until_intact(&story, &wanted);
}

#[test]
fn a_missing_log_is_repaired_from_the_peers() {
    let (story, wanted) = with_tables_and_log();
    let damaged = story.others(story.leader().expect("the shard has a leader"))[1];
    story.cluster.crash(damaged, Crash::Process);
    for (path, _) in files(&story, damaged, ".log") {
        remove_file(&story, damaged, &path);
    }
    story.cluster.boot(damaged);
    wait_until_intact(&story, &wanted);
    story.wait(|story| lane_damages(story, damaged).ended == 3);
    assert_eq!(lane_damages(&story, damaged), Damages { found: 3, ended: 3 }, "each group has lost its log");
    assert_counts_towards_quorum(&story, damaged, &wanted);
}

/// Damage without a loss belongs to its segment, and ends with the removal of that.
#[test]
fn damage_without_a_loss_of_entries_is_counted() {
    let (story, wanted) = with_long_logs(|_| {});
    let damaged = story.others(story.leader().expect("the shard has a leader"))[0];
    story.cluster.crash(damaged, Crash::Process);
    // The first batch of the log: its entries are in the table, and the log continues after them.
    flip(&story, damaged, ".log", 4096 + 30);
    story.cluster.boot(damaged);
    wait_until_intact(&story, &wanted);
    story.wait(|story| lane_damages(story, damaged) == REPAIRED);
    assert_eq!(replica(&story, damaged).map(|of| of.damages), Some(Damages::default()));
}

/// A wiped node counts one loss for each replica.
#[test]
fn the_loss_of_a_wiped_node_is_counted_and_repaired() {
    let (story, wanted) = with_tables_and_log();
    let wiped = story.others(story.leader().expect("the shard has a leader"))[1];
    wipe(&story, wiped);
    story.wait(|story| lane_damages(story, wiped) == Damages { found: 3, ended: 0 });
    wait_until_intact(&story, &wanted);
    assert_eq!(lane_damages(&story, wiped), Damages { found: 3, ended: 3 });
}

#[test]
fn a_table_that_is_damaged_at_startup_is_fetched_from_a_peer() {
    for at_end in [false, true] {
        let (story, wanted) = with_tables_and_log();
        let damaged = story.others(story.leader().expect("the shard has a leader"))[0];
        story.cluster.crash(damaged, Crash::Process);
        let (_, bytes) = files(&story, damaged, ".tab").remove(0);
        let at = if at_end { bytes.len() as u64 - 4000 } else { 4096 + 100 };
        flip(&story, damaged, ".tab", at);
        story.cluster.boot(damaged);
        if at_end {
            wait_until_intact(&story, &wanted);
        } else {
            // A block is verified when it is read, which the next change of the key requires.
            story.wait(|story| replica(story, damaged).is_some() && story.leader().is_some());
            assert!(matches!(story.append(damaged, "?"), Some(Ok(_))), "all nodes are up");
            wait_until_intact(&story, &format!("{wanted}?"));
        }
    }
}

#[test]
fn a_missing_table_is_fetched_from_a_peer() {
    let (story, wanted) = with_tables_and_log();
    let damaged = story.others(story.leader().expect("the shard has a leader"))[0];
    story.cluster.crash(damaged, Crash::Process);
    let (path, _) = files(&story, damaged, ".tab").remove(0);
    remove_file(&story, damaged, &path);
    story.cluster.boot(damaged);
    wait_until_intact(&story, &wanted);
    assert_counts_towards_quorum(&story, damaged, &wanted);
}

/// A block of the leader's table goes bad while it serves: another leader answers the read.
#[test]
fn a_leader_with_a_damaged_table_steps_down_and_is_repaired() {
    let (story, wanted) = with_tables_and_log();
    let leader = story.leader().expect("the shard has a leader");
    flip(&story, leader, ".tab", 4096 + 100);
    assert_value(&story, leader, &wanted);
    wait_until_intact(&story, &wanted);
}

fn footer_of(table: &[u8]) -> Footer {
    let length = table.len() as u64;
    let page = table[usize::try_from(Footer::offset(length)).expect("the table is short")..].to_vec();
    Footer::decode(&page.into(), length).expect("the table is intact")
}

/// The path and the footer of a node's newest run.
fn newest_run(story: &Scenario, node: NodeId) -> (PathBuf, Footer) {
    let all = files(story, node, ".tab").into_iter().map(|(path, bytes)| (path, footer_of(&bytes)));
    all.filter(|(_, footer)| !footer.is_packed())
        .max_by_key(|(_, footer)| footer.meta.applied)
        .expect("the node has a run")
}

/// A sector under the mapped index or filter goes bad. The node returns nothing from it, and recovers
/// without a restart.
#[test]
fn a_lost_mapped_page_is_repaired_from_the_peers() {
    for role in ["leader", "follower"] {
        for section in ["index", "filter"] {
            let (story, wanted) = with_tables_and_log();
            let leader = story.leader().expect("the shard has a leader");
            let damaged = if role == "leader" { leader } else { story.others(leader)[0] };
            let (path, footer) = newest_run(&story, damaged);
            let offset = if section == "filter" { footer.filter.offset } else { footer.index.offset };
            story.cluster.expect_damage(damaged);
            story.cluster.machine(damaged).disk().mark_block_bad(&path, offset);
            let found = happens_soon(&story, |story| {
                replica(story, damaged).is_some_and(|of| of.damages == REPAIRED)
            });
            assert!(found, "{role}, {section}: {:?}", replica(&story, damaged).map(|of| of.damages));
            wait_until_intact(&story, &wanted);
            assert_counts_towards_quorum(&story, damaged, &wanted);
        }
    }
}

/// B cannot hand over another group, so the catalog keeps it as a voter. Without one, damage ends A.
#[test]
fn the_only_voter_of_a_group_is_repaired_from_a_learner() {
    let story = Scenario::with_spares(2, 1, None, |config| {
        (config.snapshot_bytes_max, config.snapshot_keep_entries, config.scrub_bytes_per_s) = (2000, 0, 0);
    });
    story.boot(A.0);
    story.boot(B.0);
    assert_eq!(change(&story, add(C)), Ok(()));
    story.cluster.set_presence(C, Presence::Member);
    story.boot(C.0);
    let wanted = append(&story, 60);
    story
        .cluster
        .drop_parcels(|_, parcel| matches!(parcel, Parcel::Raft { message, .. } if is_campaign(message)));
    assert!(change(&story, Change::Remove(B)).is_err(), "B cannot hand over");
    assert_eq!(voters(&story, A), [A]);
    let (path, footer) = newest_run(&story, A);
    story.cluster.expect_damage(A);
    story.cluster.machine(A).disk().mark_block_bad(&path, footer.index.offset);
    let is_repaired =
        happens_soon(&story, |story| replica(story, A).is_some_and(|of| of.damages == REPAIRED));
    assert!(is_repaired, "{:?}", [A, B].map(|node| (story.cluster.ending(node), replica(&story, node))));
    assert!(story.cluster.marks().count(Mark::SoleVoterAsksLearner) > 0);
    story.wait(|story| story.leader() == Some(A));
    assert_value(&story, A, &wanted);
}

/// Whether something happens long before a table is rebuilt for its age alone.
fn happens_soon(story: &Scenario, holds: impl Fn(&Scenario) -> bool) -> bool {
    let until = story.world.time() + Duration::from_secs(10);
    story.world.run_until(until, || holds(story));
    holds(story)
}

fn is_whole(story: &Scenario, node: NodeId) -> bool {
    replica(story, node).is_some_and(|of| of.is_whole && !of.is_state_damaged && of.keys > 0)
}

/// Replaces a node's disk by an empty one, and restarts the node under its id.
fn wipe(story: &Scenario, node: NodeId) {
    story.cluster.crash(node, Crash::Process);
    story.cluster.replace_data_dir(node);
    story.cluster.boot_to_recover(node);
}

/// The node that sends a table finds the damage: the follower fetches another one, and so does the sender.
#[test]
fn a_wiped_node_recovers_although_its_leaders_table_is_damaged() {
    let places: [fn(u64) -> u64; 6] = [
        |_| 100,
        |_| 4096 + 100,
        |bytes| bytes - 4 * 4096 + 1,
        |bytes| bytes - 3 * 4096,
        |bytes| bytes - 2 * 4096,
        |bytes| bytes - 2000,
    ];
    for (at, place) in places.into_iter().enumerate() {
        let (story, wanted) = with_tables_and_log();
        let leader = story.leader().expect("the shard has a leader");
        let (_, bytes) = files(&story, leader, ".tab").remove(0);
        flip(&story, leader, ".tab", place(bytes.len() as u64));
        let [wiped, _] = story.others(leader);
        wipe(&story, wiped);
        assert!(
            happens_soon(&story, |story| is_whole(story, wiped)),
            "place {at}: the wiped node stays empty"
        );
        wait_until_intact(&story, &wanted);
        let counts = replica(&story, leader).map(|of| of.damages);
        assert_eq!(counts, Some(REPAIRED), "place {at}: the leader must have repaired its table");
        assert_counts_towards_quorum(&story, wiped, &wanted);
    }
}

/// An unreadable table counts as damaged, unless a retry succeeds.
#[test]
fn a_wiped_node_recovers_although_its_leaders_disk_fails_to_read() {
    for fault in [Fault::Once { kind: Kind::Read, after: 0 }, Fault::Always { kind: Kind::Read }] {
        let (story, wanted) = with_tables_and_log();
        let leader = story.leader().expect("the shard has a leader");
        story.cluster.machine(leader).disk().fail(fault);
        let [wiped, _] = story.others(leader);
        wipe(&story, wiped);
        assert!(
            happens_soon(&story, |story| is_whole(story, wiped)),
            "{fault:?}: the wiped node stays empty"
        );
        story.cluster.machine(leader).disk().heal();
        wait_until_intact(&story, &wanted);
        let counts = replica(&story, leader).map(|of| of.damages);
        let is_once = matches!(fault, Fault::Once { .. });
        assert_eq!(counts, Some(if is_once { Damages::default() } else { REPAIRED }), "{fault:?}");
    }
}

/// A value of many parts is fetched although its follower restarts again and again: it reports its
/// progress, and resumes from there.
#[test]
fn a_large_block_is_fetched_in_parts_across_restarts() {
    let story = Scenario::prepared_with(3, None, |config| {
        config.snapshot_bytes_max = 1 << 20;
        config.snapshot_keep_entries = 0;
    });
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.wait(|story| story.leader().is_some());
    let leader = story.leader().expect("the shard has a leader");
    let [away, _] = story.others(leader);
    // The value cannot be compressed.
    let mut random = Random::new(1);
    let wanted = &*(0..900_000).map(|_| char::from(random.below(128) as u8)).collect::<String>().leak();
    for piece in (0..45).map(|number| &wanted[number * 20_000..][..20_000]) {
        assert!(matches!(story.append(leader, piece), Some(Ok(_))), "all nodes are up");
    }
    let has_all = |story: &Scenario, node| replica(story, node).is_some_and(|of| of.snapshot_index.0 > 40);
    story.wait(|story| has_all(story, leader));
    wipe(&story, away);
    let mut last = 0;
    for part in 0..3 {
        let progress = |story: &Scenario| replica(story, away).and_then(|of| of.fetch);
        let done = |story: &Scenario| progress(story).map_or(0, |fetch| fetch.bytes_done);
        story.wait(|story| done(story) > last);
        let fetch = progress(&story).expect("the fetch is in progress");
        assert!(fetch.bytes_total > 800_000 && fetch.bytes_done < fetch.bytes_total, "{part}: {fetch:?}");
        last = fetch.bytes_done;
        story.cluster.crash(away, Crash::Process);
        story.cluster.boot(away);
    }
    assert!(happens_soon(&story, |story| is_whole(story, away)), "the wiped node stays empty");
    wait_until_intact(&story, wanted);
    for node in story.cluster.nodes() {
        assert_eq!(
            replica(&story, node).and_then(|of| of.fetch),
            None,
            "node {node} must not be fetching a table"
        );
    }
    assert_eq!(replica(&story, leader).map(|of| of.damages), Some(Damages::default()));
}

/// Three nodes with node 1 as the leader, and a follower whose table is a copy of the leader's. The table
/// covers all applied entries.
fn with_copied_table() -> (Scenario, NodeId, NodeId, String) {
    let story = Scenario::prepared_with(3, None, |config| {
        (config.snapshot_bytes_max, config.snapshot_keep_entries) = (2000, 0);
        (config.scrub_bytes_per_s, config.block_cache_bytes) = (0, 1);
    });
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    let leader = NodeId(1);
    story.wait(|story| story.leader() == Some(leader));
    let [other, _] = story.others(leader);
    story.cluster.crash(other, Crash::Process);
    for _ in 0..60 {
        assert!(matches!(story.append(leader, "0123456789"), Some(Ok(_))), "a majority is up");
    }
    let has_all = |story: &Scenario, node| {
        replica(story, node)
            .is_some_and(|of| of.snapshot_index.0 > 60 && of.snapshot_index == of.applied_index)
    };
    story.wait(|story| has_all(story, leader));
    story.cluster.boot(other);
    story.wait(|story| has_all(story, other));
    story.pass(Duration::from_millis(100));
    assert!(tables(&story, leader) == tables(&story, other), "both nodes must have the same table");
    assert_eq!(story.leader(), Some(leader));
    (story, leader, other, "0123456789".repeat(60))
}

/// The contents of a node's tables.
fn tables(story: &Scenario, node: NodeId) -> BTreeSet<Vec<u8>> {
    files(story, node, ".tab").into_iter().map(|(_, bytes)| bytes).collect()
}

/// A read that arrives before anything else has noticed the loss.
#[test]
fn no_read_is_answered_from_a_damaged_index() {
    let (story, _, other, wanted) = with_copied_table();
    let read = || {
        let query = Query::Get { key: Bytes::from_static(b"k") };
        let request = Request::Query { query, consistency: Consistency::Stale };
        story.call(other, request, Duration::from_millis(2))
    };
    assert!(matches!(read(), Some(Ok(_))), "the table has the key");
    let (path, footer) = newest_run(&story, other);
    story.cluster.expect_damage(other);
    story.cluster.machine(other).disk().mark_block_bad(&path, footer.index.offset);
    let answer = read();
    assert!(!matches!(answer, Some(Ok(_))), "{answer:?}");
    wait_until_intact(&story, &wanted);
}

/// A leader that fetches its own table again, while it cannot step down yet, does not use it. The damaged
/// table in its manifest stays in place.
#[test]
fn an_unused_fetched_table_does_not_remove_the_current_one() {
    let (story, leader, other, wanted) = with_copied_table();
    story.cluster.expect_damage(leader);
    // The cache keeps one block, so the run and the value are both damaged.
    for (path, _) in files(&story, leader, ".tab") {
        story.cluster.machine(leader).disk().flip_bit(&path, 4096 + 30, 3);
    }
    let damaged = files(&story, leader, ".tab");
    // No node can be elected for now, but a table can still be read and sent.
    let [_, third] = story.others(leader);
    for node in [other, third] {
        story.cluster.machine(node).disk().stall(Stall::Writes);
    }
    let query = Query::Get { key: Bytes::from_static(b"k") };
    let request = Request::Query { query, consistency: Consistency::Linearizable };
    let answer = story.cluster.call(leader.into(), ShardId(0), request, Duration::from_millis(100));
    let leads = || replica(&story, leader).is_some_and(|of| of.role == Role::Leader);
    let are_kept = || damaged.iter().all(|file| files(&story, leader, ".tab").contains(file));
    story.world.run_until(story.world.time() + Duration::from_millis(150), || !leads() || !are_kept());
    assert!(are_kept(), "the files in the manifest must stay");
    assert!(replica(&story, leader).is_some_and(|of| of.is_state_damaged));
    drop(answer);
    story.cluster.crash(leader, Crash::Process);
    for node in [other, third] {
        story.cluster.machine(node).disk().heal();
    }
    story.cluster.boot(leader);
    wait_until_intact(&story, &wanted);
}

/// No peer could repair the two nodes that have the latest entries. The error hits each read in turn: of an
/// entry's blocks, of a flush, and of a merge.
#[test]
fn transient_read_errors_on_a_majority_are_no_damage() {
    let (story, leader, lagging, mut wanted) = with_copied_table();
    story.cluster.crash(lagging, Crash::Process);
    for after in 0..8 {
        for node in story.others(lagging) {
            story.cluster.machine(node).disk().fail(Fault::Once { kind: Kind::Read, after });
        }
        for _ in 0..8 {
            wanted += &append(&story, 1);
            // After the flush of an idle shard, the next append reads its value from a table.
            story
                .wait(|story| replica(story, leader).is_some_and(|of| of.snapshot_index == of.applied_index));
        }
    }
    story.cluster.boot(lagging);
    wait_until_intact(&story, &wanted);
    for node in story.others(lagging) {
        assert_eq!(replica(&story, node).map(|of| of.damages), Some(Damages::default()), "node {node}");
    }
}

/// Only one node has the latest entries: the second lags, and the third has lost its disk.
#[test]
fn a_restart_ends_the_damage_of_a_read_error_that_no_peer_can_repair() {
    let (story, leader, lagging, wanted) = with_copied_table();
    let [_, wiped] = story.others(leader);
    story.cluster.crash(lagging, Crash::Process);
    let wanted = wanted + &append(&story, 60);
    story.pass(Duration::from_secs(1));
    story.cluster.crash(wiped, Crash::Process);
    story.cluster.replace_data_dir(wiped);
    story.cluster.expect_damage(leader);
    story.cluster.machine(leader).disk().fail(Fault::Always { kind: Kind::Read });
    story.cluster.boot(lagging);
    story.wait(|story| replica(story, leader).is_some_and(|of| of.is_state_damaged));
    story.cluster.machine(leader).disk().heal();
    story.cluster.boot_to_recover(wiped);
    story.pass(Duration::from_secs(10));
    assert_eq!(story.leader(), None, "a leader would lack acknowledged writes");

    story.cluster.crash(leader, Crash::Process);
    story.cluster.boot(leader);
    wait_until_intact(&story, &wanted);
}

/// The fetched table may equal the lost one: it gets another name, and replaces the damaged one in the
/// manifest.
#[test]
fn a_fetched_table_does_not_overwrite_the_damaged_file() {
    let (story, leader, other, wanted) = with_copied_table();
    story.cluster.crash(other, Crash::Process);
    let (path, bytes) = files(&story, other, ".tab").remove(0);
    flip(&story, other, ".tab", bytes.len() as u64 - 4000);
    let damaged = files(&story, other, ".tab").remove(0).1;
    story.cluster.boot(other);
    let disk = story.cluster.machine(other).disk().clone();
    let is_replaced = || disk.contents(&path).is_some_and(|found| found != damaged);
    let is_back = || !is_replaced() && tables(&story, other) == tables(&story, leader);
    story.world.run_until(story.world.time() + LONG, || is_replaced() || is_back());
    assert!(is_back(), "the damaged file must stay until the manifest names the new one");
    for crash in [Crash::Process, Crash::Power] {
        story.cluster.crash(other, crash);
        story.cluster.boot(other);
        wait_until_intact(&story, &wanted);
    }
    assert_eq!(
        replica(&story, other).map(|of| of.damages),
        Some(Damages::default()),
        "a restart must find no damage"
    );
    let report = sim::inspect::check(&story.cluster, other).expect("the directory exists");
    let is_damage = |finding: &&Finding| finding.severity > Severity::Note;
    assert_eq!(report.findings.iter().find(is_damage).map(ToString::to_string), None);
}

/// A damaged table that a backup finds is reported to its core.
#[test]
fn damage_found_by_a_backup_is_repaired() {
    let story = Scenario::prepared_with(3, None, |config| {
        (config.cores, config.shards) = (2, 2);
        config.scrub_bytes_per_s = 0;
    });
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.wait(|story| story.leader().is_some());
    let leader = story.leader().expect("the shard has a leader");
    assert!(matches!(story.append(leader, "kept"), Some(Ok(_))), "all nodes are up");
    let node = story.others(leader)[0];
    let backup = |core| {
        let backup = story.cluster.backup(EdgeCore { node, core });
        let group = story.world.start(NodeId(2000));
        let ended = story.world.run(group, Duration::from_secs(60), backup);
        story.world.crash(NodeId(2000));
        ended.ok().flatten().expect("the node is up")
    };
    // Shard 0 belongs to core 0.
    assert!(backup(1).is_ok_and(|file| file.len() > 4096), "a backup of intact tables must succeed");
    flip(&story, node, ".tab", 4096 + 100);
    let failed = backup(1).expect_err("the table is damaged").to_string();
    assert!(failed.contains("the table of shard 0"), "{failed}");
    story.wait(|story| replica(story, node).is_some_and(|of| of.damages == REPAIRED));
    assert!(backup(1).is_ok(), "a backup must succeed after the repair");
}

#[test]
fn a_follower_with_corrupt_memory_is_rebuilt() {
    let (story, wanted) = with_tables_and_log();
    let leader = story.leader().expect("the shard has a leader");
    let corrupted = story.others(leader)[0];
    story.cluster.corrupt_memory(corrupted);
    story.wait(|story| replica(story, corrupted).is_some_and(|of| of.damages == REPAIRED));
    wait_until_intact(&story, &wanted);
}

/// The majority is right, whichever node leads.
#[test]
fn a_leader_with_corrupt_memory_steps_down_and_is_rebuilt() {
    let (story, wanted) = with_tables_and_log();
    let leader = story.leader().expect("the shard has a leader");
    story.cluster.corrupt_memory(leader);
    story.wait(|story| replica(story, leader).is_some_and(|of| of.damages == REPAIRED));
    wait_until_intact(&story, &wanted);
}

/// Only the comparison of digests reveals such a state. The replica must remember after a restart that its
/// table is doubtful, even if no peer is available for a comparison.
#[test]
fn a_replica_with_a_deviating_digest_stays_out_of_service_after_a_restart() {
    let (story, wanted) = with_tables_and_log();
    let corrupted = story.others(story.leader().expect("the shard has a leader"))[0];
    story.cluster.corrupt_memory(corrupted);
    let is_state_damaged = |story: &Scenario| replica(story, corrupted).is_some_and(|of| of.is_state_damaged);
    story.wait(is_state_damaged);
    let others = story.others(corrupted);
    story.cluster.partition(&[corrupted], &others);
    story.pass(Duration::from_millis(100));
    assert!(is_state_damaged(&story), "no peer was available for a repair");
    story.cluster.crash(corrupted, Crash::Power);
    story.cluster.boot(corrupted);
    story.wait(|story| replica(story, corrupted).is_some());
    assert!(is_state_damaged(&story), "the replica has forgotten that its table is doubtful");
    story.pass(Duration::from_secs(3));
    assert!(is_state_damaged(&story), "no peer was available for a repair");
    story.cluster.heal_network();
    // The other groups of the node may not have compared their digests before the partition.
    story.pass(Duration::from_secs(10));
    wait_until_intact(&story, &wanted);
}

#[test]
fn a_leader_whose_digest_alone_decides_spreads_its_corrupt_state() {
    let story = Scenario::begin(Some("DigestOfLeaderCounts"));
    // Leadership moves to the preferred node first.
    story.wait(|story| story.leader() == Some(NodeId(1)));
    story.pass(Duration::from_secs(3));
    let leader = story.leader().expect("the shard has a leader");
    assert!(matches!(story.append(leader, "kept"), Some(Ok(_))), "all nodes are up");
    story.cluster.corrupt_memory(leader);
    let others = story.others(leader);
    story.wait(|story| {
        let damaged = others.map(|node| replica(story, node).map_or(0, |of| of.damages.found));
        damaged.iter().all(|count| *count > 0)
    });
    assert_eq!(replica(&story, leader).map(|of| of.damages), Some(Damages::default()));
}

/// No replica has the lost entries, so no node may lead or answer.
#[test]
fn a_cluster_without_an_intact_replica_has_no_leader() {
    let (story, _) = with_tables_and_log();
    for node in story.cluster.nodes() {
        story.cluster.crash(node, Crash::Process);
        for (path, _) in files(&story, node, ".log") {
            remove_file(&story, node, &path);
        }
    }
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.pass(Duration::from_secs(10));
    assert_eq!(story.leader(), None);
}
