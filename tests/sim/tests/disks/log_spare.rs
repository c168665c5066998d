//! The spare segment: it is written in the background, does not delay other work, and is ready when it is
//! needed.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{CoreId, Index, LaneId, NodeId, ShardId, Term};
use distribkv_base::planted::Planted;
use distribkv_env::{Env as _, OpenMode};
use distribkv_log::format::batch::SegmentId;
use distribkv_log::format::segment::segment_name;
use distribkv_log::{Append, Lane, LaneConfig, OnDamage, Space, TableRef, TableSet, table_name};
use distribkv_raft::{Entry, HardState};
use sim::disk::{Disk, DiskConfig, Latencies};
use sim::env::{Machine, SimEnv};
use sim::executor::{Order, World, WorldConfig};

const DIR: &str = "/data/lane-0";
const SHARD: ShardId = ShardId(1);
/// The duration of each disk operation.
const DISK_US: u64 = 1000;

fn config(segment_bytes: u64) -> LaneConfig {
    LaneConfig {
        lane: LaneId(0),
        segment_bytes,
        batch_bytes_max: 1 << 20,
        batch_delay: Duration::ZERO,
        queue_bytes_max: 4 << 20,
        seal_after: Duration::from_millis(10),
        was_there: false,
        damage: OnDamage::Stop,
        planted: Planted::NONE,
    }
}

/// Runs a node with one lane until its task completes.
fn run<F: Future<Output = ()> + 'static>(task: impl FnOnce(SimEnv, Disk) -> F) -> Machine {
    let world = World::new(WorldConfig { order: Order::Fifo, ..WorldConfig::seeded(1) });
    let disk = DiskConfig { latencies: Latencies::exactly(DISK_US), ..DiskConfig::default() };
    let machine = Machine::new(&world, NodeId(1), disk);
    machine.disk().prepare_dir(Path::new("/data"));
    let group = machine.boot();
    let (task, is_over) = (task(machine.env(CoreId(0)), machine.disk().clone()), Rc::new(Cell::new(false)));
    let over = Rc::clone(&is_over);
    world.spawn(group, async move {
        task.await;
        over.set(true);
    });
    world.run_for(Duration::from_secs(200));
    assert!(is_over.get(), "the task did not complete");
    machine
}

async fn open(env: &SimEnv, segment_bytes: u64) -> Lane<SimEnv> {
    let (lane, _) =
        Lane::open(env.clone(), Path::new(DIR), config(segment_bytes)).await.expect("the directory is new");
    lane
}

fn entry(number: u64, bytes: usize) -> Append {
    let entries = vec![Entry { index: Index(number), term: Term(1), data: vec![b'a'; bytes].into() }];
    Append { shard: SHARD, number, entries, ..Append::default() }
}

/// Appends an entry, and waits until it is durable.
async fn write(lane: &Lane<SimEnv>, append: Append) {
    lane.append(append).expect("the queue has space");
    while lane.completions().is_empty() {
        lane.on_progress().wait().await;
    }
}

#[test]
fn a_table_switch_does_not_wait_for_the_spare_segment() {
    run(|env, _| async move {
        let lane = open(&env, 16 << 20).await;
        env.spawn(lane.clone().run());
        env.sleep(Duration::from_millis(50)).await;
        let asked = env.now();
        let table =
            TableRef { generation: 1, index: Index(1), term: Term(1), bytes: 4096, footer_checksum: 1 };
        lane.switch_table(SHARD, table).await.expect("the lane runs");
        let took = env.now().since(asked);
        assert!(took < Duration::from_millis(20), "{took:?}");
        assert_eq!(lane.status().segments, 1, "the spare must not be complete yet");
        env.sleep(Duration::from_secs(1)).await;
        assert_eq!(lane.status().segments, 2);
        lane.close();
    });
}

#[test]
fn a_table_switch_does_not_wait_for_the_removal_of_many_files() {
    run(|env, _| async move {
        let lane = open(&env, 4 << 20).await;
        env.spawn(lane.clone().run());
        let table = |generation| TableRef {
            generation,
            index: Index(generation),
            term: Term(1),
            bytes: 4096,
            footer_checksum: 1,
        };
        for generation in 1..=500 {
            let path = Path::new(DIR).join(table_name(SHARD, generation));
            env.open(&path, OpenMode::Create).await.expect("the disk works");
        }
        let files = TableSet { runs: vec![table(500)], values: (1..500).map(table).collect() };
        lane.switch_snapshot(SHARD, files).await.expect("the lane runs");
        lane.switch_table(SHARD, table(501)).await.expect("the lane runs");
        let asked = env.now();
        lane.switch_table(SHARD, table(502)).await.expect("the lane runs");
        let took = env.now().since(asked);
        assert!(took < Duration::from_millis(50), "{took:?}");
        env.sleep(Duration::from_secs(3)).await;
        let names = env.list(Path::new(DIR)).await.expect("the disk works");
        assert!(!names.iter().any(|name| name.starts_with("table-")), "{names:?}");
        lane.close();
    });
}

#[test]
fn fast_appends_do_not_wait_for_the_next_segment() {
    for (segment_bytes, entry_bytes) in [(8 << 20, 60_000), (64 << 20, 1_000_000)] {
        run(move |env, _| async move {
            let lane = open(&env, segment_bytes).await;
            env.spawn(lane.clone().run());
            let mut slowest = Duration::ZERO;
            for number in 1..=600 {
                let began = env.now();
                write(&lane, entry(number, entry_bytes)).await;
                slowest = slowest.max(env.now().since(began));
            }
            assert!(lane.status().segments > 4, "{} segments", lane.status().segments);
            assert!(slowest <= Duration::from_micros(2 * DISK_US), "the slowest append took {slowest:?}");
            lane.close();
        });
    }
}

#[test]
fn a_lane_that_closes_at_any_time_leaves_no_segment_outside_its_manifest() {
    let mut counts = BTreeSet::new();
    for step in 0..180 {
        let segments = Rc::new(Cell::new(0));
        let in_use = Rc::clone(&segments);
        let machine = run(|env, _| async move {
            let lane = open(&env, 2 << 20).await;
            let closing = lane.clone();
            env.clone().spawn(async move {
                env.sleep(Duration::from_micros(step * DISK_US / 2)).await;
                closing.close();
            });
            lane.clone().run().await;
            in_use.set(lane.status().segments);
        });
        let names = machine.disk().names(Path::new(DIR)).expect("the lane exists");
        let files: Vec<_> = names.into_iter().filter(|name| name.starts_with("seg-")).collect();
        let expected: Vec<_> = (1..=segments.get() as u64).map(SegmentId).map(segment_name).collect();
        assert_eq!(files, expected, "closed at step {step}");
        counts.insert(files.len());
    }
    assert_eq!(counts, [1, 2].into(), "the steps must span the whole preallocation");
}

/// A mostly idle shard needs only its hard state from the oldest segment. The lane writes this hard state
/// again, so that the file can be recycled.
#[test]
fn a_hard_state_does_not_pin_a_segment_on_a_full_disk() {
    run(|env, disk| async move {
        let lane = open(&env, 4 << 20).await;
        env.spawn(lane.clone().run());
        let hard_state = Some(HardState { term: Term(1), vote: Some(NodeId(1)), commit: Index(0) });
        write(&lane, Append { shard: ShardId(2), hard_state, ..Append::default() }).await;
        env.sleep(Duration::from_secs(1)).await;
        assert_eq!(lane.status().segments, 2, "the spare segment must be complete");
        // Leaves space for the manifest, but not for another segment.
        let (used, _) = disk.bytes_used_and_cached();
        disk.configure(|disk| disk.capacity_bytes = used + (64 << 10));
        let mut last = 0;
        while lane.status().space == Space::Enough {
            last += 1;
            write(&lane, entry(last, 60_000)).await;
        }
        lane.release(SHARD, Index(last), Term(1)).expect("the queue has space");
        env.sleep(Duration::from_secs(2)).await;
        assert_eq!((lane.status().space, lane.status().segments), (Space::Enough, 2));
        lane.close();
    });
}

/// A snapshot may release several segments at once. Their files are recycled for later segments, unless the
/// disk is short of space.
#[test]
fn files_of_released_segments_are_recycled() {
    run(|env, disk| async move {
        let lane = open(&env, 4 << 20).await;
        env.spawn(lane.clone().run());
        let files = || {
            let names = disk.names(Path::new(DIR)).expect("the lane exists");
            names.iter().filter(|name| name.starts_with("seg-")).count()
        };
        let mut last = 0;
        while lane.status().segments < 12 {
            last += 1;
            write(&lane, entry(last, 60_000)).await;
        }
        lane.release(SHARD, Index(last / 3), Term(1)).expect("the queue has space");
        env.sleep(Duration::from_secs(1)).await;
        let segments = lane.status().segments;
        assert!((7..=9).contains(&segments), "{segments} segments hold two thirds of the entries");
        assert_eq!(files(), 12, "the files of released segments must be kept");
        while lane.status().segments < segments + 2 {
            last += 1;
            write(&lane, entry(last, 60_000)).await;
        }
        assert_eq!(files(), 12, "no new file must be created");
        lane.note_room(false);
        env.sleep(Duration::from_secs(1)).await;
        assert_eq!(files(), lane.status().segments + 1);
        lane.close();
    });
}

async fn run_growing(env: &SimEnv) -> Lane<SimEnv> {
    let opened = Lane::open_growing(env.clone(), Path::new(DIR), config(2 << 20), 64 << 10).await;
    let (lane, _) = opened.expect("the log is intact");
    env.spawn(lane.clone().run());
    env.sleep(Duration::from_secs(1)).await;
    lane
}

#[test]
fn segments_grow_until_a_large_entry_fits() {
    run(|env, _| async move {
        let lane = run_growing(&env).await;
        assert_eq!((lane.status().log_bytes >> 10, lane.growth_bytes() >> 10), (64 + 128, 4096 - 64 - 128));
        write(&lane, entry(1, 1_500_000)).await;
        assert_eq!(lane.growth_bytes(), 0);
        lane.close();
        env.sleep(Duration::from_secs(1)).await;
        let lane = run_growing(&env).await;
        assert_eq!(lane.growth_bytes(), 0, "a start keeps the size");
        let entries = lane.read(SHARD, Index(1), Index(1), 1).await.expect("the entry is durable");
        assert_eq!(entries[0].data.len(), 1_500_000);
        lane.close();
    });
}

#[test]
fn a_small_segment_takes_appends_on_a_full_disk() {
    run(|env, disk| async move {
        let lane = run_growing(&env).await;
        let (used, _) = disk.bytes_used_and_cached();
        disk.configure(|disk| disk.capacity_bytes = used);
        let mut last = 0;
        while !lane.is_exhausted() {
            last += 1;
            write(&lane, entry(last, 100)).await;
        }
        assert!(last >= 30 && lane.takes_votes(), "{last} appends");
        lane.close();
    });
}

#[test]
fn a_growing_log_reuses_released_space_on_a_full_disk() {
    run(|env, disk| async move {
        let opened = Lane::open_growing(env.clone(), Path::new(DIR), config(64 << 20), 16 << 20).await;
        let (lane, _) = opened.expect("the log is intact");
        env.spawn(lane.clone().run());
        env.sleep(Duration::from_secs(60)).await;
        let (used, _) = disk.bytes_used_and_cached();
        disk.configure(|disk| disk.capacity_bytes = used + (1 << 20));
        for index in 1..=20 {
            write(&lane, entry(index, 1 << 20)).await;
        }
        lane.release(SHARD, Index(20), Term(1)).expect("the queue has space");
        env.sleep(Duration::from_secs(60)).await;
        assert_eq!(lane.space(), distribkv_log::Space::Enough);
        lane.close();
    });
}
