//! Damage to the logs of stopped nodes must not cost an acknowledged write, or leave a shard without a leader
//! while its entries exist.

use std::time::Duration;

use distribkv_base::ids::{Index, NodeId};
use sim::cluster::ClusterConfig;
use sim::disk::Crash;
use sim::lane_image::LaneImage;
use sim::scenario::{Scenario, replica, zero_last_batch_and_seal};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const A_WHILE: Duration = Duration::from_secs(5);

/// A cluster with eight shards in one lane, and the number of acknowledged appends to the first.
struct Story {
    scenario: Scenario,
    appended: usize,
}

impl Story {
    fn begin(nodes: u32, planted: Option<&str>, change: impl FnOnce(&mut ClusterConfig)) -> Self {
        let scenario = Scenario::prepared_with(nodes, planted, |config| {
            config.shards = 8;
            config.snapshot_bytes_max = 64 << 20;
            change(config);
        });
        let story = Self { scenario, appended: 0 };
        story.boot(&story.scenario.cluster.nodes());
        story
    }

    fn boot(&self, nodes: &[NodeId]) {
        let cluster = &self.scenario.cluster;
        nodes.iter().filter(|node| !cluster.is_running(**node)).for_each(|node| cluster.boot(*node));
        self.scenario.pass(A_WHILE);
    }

    /// Appends through A, and returns the index of the last entry.
    fn append(&mut self, count: usize) -> Index {
        for _ in 0..count {
            assert!(matches!(self.scenario.append(A, "x"), Some(Ok(_))));
        }
        self.appended += count;
        self.scenario.pass(Duration::from_millis(30));
        replica(&self.scenario, A).expect("A runs").last_index
    }

    /// Appends until A and B have written new tables.
    fn append_until_table(&mut self) {
        let last = self.append(1);
        while [A, B]
            .iter()
            .any(|node| replica(&self.scenario, *node).expect("it runs").snapshot_index <= last)
        {
            assert!(self.append(1).0 < 1000, "no table is written");
        }
    }

    fn kill(&self, nodes: &[NodeId]) {
        nodes.iter().for_each(|node| self.scenario.cluster.crash(*node, Crash::Power));
        self.scenario.pass(A_WHILE);
    }

    /// Starts all nodes. Returns whether all shards have leaders and whole replicas, and nothing is lost.
    fn heals(&self) -> bool {
        let cluster = &self.scenario.cluster;
        self.boot(&cluster.nodes());
        let is_led = |node| cluster.directory(node).iter().all(|(_, known)| known.is_serving);
        cluster.nodes().into_iter().all(|node| cluster.is_whole(node) && is_led(node))
            && self.scenario.value(A).is_some_and(|value| value.len() == self.appended)
    }
}

fn small_tables(config: &mut ClusterConfig) {
    (config.snapshot_bytes_max, config.snapshot_keep_entries) = (2000, 0);
}

fn zero_segments_in_use(lane: &mut LaneImage) {
    lane.segments(|meta| meta.end.is_none()).iter().for_each(|name| lane.file(name).fill(0));
    lane.file("reach-a").fill(0);
    lane.file("reach-b").fill(0);
}

/// Only A and B have the last write. B is damaged, and starts together with C.
fn b_waits_for_a(mut story: Story, damage: fn(&mut LaneImage)) -> bool {
    story.append(2);
    story.kill(&[C]);
    story.append(1);
    story.kill(&[A, B]);
    story.scenario.damage(B, damage);
    story.boot(&[B, C]);
    story.scenario.cluster.is_up(B) && story.scenario.leader().is_none() && story.heals()
}

#[test]
fn a_log_of_zeros_is_a_loss() {
    assert!(b_waits_for_a(Story::begin(3, None, |_| {}), zero_segments_in_use));
    let mut with_table = Story::begin(3, None, small_tables);
    with_table.append_until_table();
    assert!(b_waits_for_a(with_table, zero_segments_in_use));
    assert!(!b_waits_for_a(Story::begin(3, Some("HeaderDamageIgnored"), |_| {}), zero_segments_in_use));
}

#[test]
fn the_last_batch_and_its_seal_are_not_a_torn_tail() {
    assert!(b_waits_for_a(Story::begin(3, None, |_| {}), zero_last_batch_and_seal));
    assert!(!b_waits_for_a(Story::begin(3, Some("ReachIgnored"), |_| {}), zero_last_batch_and_seal));
}

/// Each of these nodes loses another entry.
fn with_flips(mut story: Story, nodes: &[NodeId]) -> Story {
    let indexes: Vec<Index> = nodes.iter().map(|_| story.append(2)).collect();
    story.append(1);
    story.kill(&story.scenario.cluster.nodes());
    nodes.iter().zip(indexes).for_each(|(node, index)| story.scenario.flip_entry(*node, index));
    story
}

#[test]
fn idle_shards_survive_a_flipped_bit_on_two_nodes() {
    assert!(with_flips(Story::begin(3, None, |_| {}), &[A, B]).heals());
    assert!(!with_flips(Story::begin(3, Some("SummariesOmitted"), |_| {}), &[A, B]).heals());
}

#[test]
fn a_log_is_put_together_from_damaged_ones() {
    for nodes in 2..=5 {
        let story = Story::begin(nodes, None, |config| config.lease_reads = nodes % 2 == 0);
        let all = story.scenario.cluster.nodes();
        assert!(with_flips(story, &all).heals(), "{nodes} nodes");
    }
    for bug in ["FragmentsDropped", "EntriesNeverCopied"] {
        assert!(!with_flips(Story::begin(3, Some(bug), |_| {}), &[A, B, C]).heals(), "{bug}");
    }
}

#[test]
fn the_only_whole_node_may_lack_entries_or_a_table() {
    for planted in [None, Some("EntriesNeverCopied")] {
        for lacks_table in [false, true] {
            let mut story = Story::begin(3, planted, |config| config.snapshot_keep_entries = 0);
            story.kill(&[C]);
            if lacks_table {
                story.append_until_table();
            }
            assert_eq!(with_flips(story, &[A, B]).heals(), planted.is_none(), "table: {lacks_table}");
        }
    }
}

#[test]
fn entries_after_a_hole_survive_a_crash_at_any_point_of_the_repair() {
    for point in (1..260).step_by(3) {
        let story = with_flips(Story::begin(2, None, |config| config.shards = 1), &[A, B]);
        let cluster = &story.scenario.cluster;
        for disk in [A, B].map(|node| cluster.machine(node).disk()) {
            disk.crash_at(disk.points() + point, Crash::Power);
        }
        for _ in 0..3 {
            story.boot(&[A, B]);
            story.kill(&[A, B]);
        }
        assert!(story.heals(), "crash point {point}");
    }
}

#[test]
fn a_wiped_node_recovers_while_another_is_damaged() {
    let story = with_flips(Story::begin(3, None, |_| {}), &[A, B]);
    story.scenario.cluster.replace_data_dir(C);
    story.scenario.cluster.boot_to_recover(C);
    assert!(story.heals());
}

#[test]
fn a_shard_waits_if_a_majority_lost_its_votes_or_an_acknowledged_entry_is_gone() {
    for loses_votes in [true, false] {
        let mut story = Story::begin(3, None, |_| {});
        story.kill(&[C]);
        let index = story.append(1);
        story.kill(&[A, B]);
        for node in [A, B] {
            if loses_votes {
                story.scenario.damage(node, zero_segments_in_use)
            } else {
                story.scenario.flip_entry(node, index)
            }
        }
        story.boot(&[A, B, C]);
        for node in [A, B, C] {
            assert_eq!(replica(&story.scenario, node).map(|replica| replica.leader), Some(None));
        }
    }
}

#[test]
fn the_scrub_rewrites_a_damaged_copy_of_the_manifest() {
    let story = Story::begin(1, None, |config| config.scrub_interval_s = 2);
    let cluster = &story.scenario.cluster;
    let (disk, dir) = (cluster.machine(A).disk(), cluster.data_dir(A).join("lane-0"));
    disk.flip_bit(&dir.join("manifest-b"), 30, 0);
    story.scenario.pass(A_WHILE);
    assert!(disk.contents(&dir.join("manifest-a")) == disk.contents(&dir.join("manifest-b")));
}

#[test]
fn nodes_that_start_without_a_free_block_serve_reads() {
    for nodes in [1, 3] {
        // All elections of the three groups have to fit into the segments that exist now.
        let mut story =
            Story::begin(nodes, None, |config| (config.shards, config.segment_bytes) = (1, 256 << 10));
        story.append(3);
        let cluster = &story.scenario.cluster;
        let disks = || cluster.nodes().into_iter().map(|node| cluster.machine(node).disk());
        for start in 0..3 {
            story.kill(&cluster.nodes());
            for disk in disks() {
                let (used, _) = disk.bytes_used_and_cached();
                disk.configure(|config| config.capacity_bytes = used);
            }
            assert!(story.heals(), "{nodes} nodes, start {start}");
        }
        disks().for_each(|disk| disk.configure(|config| config.capacity_bytes = u64::MAX));
        story.scenario.pass(A_WHILE);
        story.append(200);
    }
}
