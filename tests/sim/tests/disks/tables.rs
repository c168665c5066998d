//! Tables on the disk of a single node: their blocks are cached when they are installed, and the scrubber
//! finds damage that no other read would notice.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::planted::Planted;
use distribkv_env::signal::AnswerReceiver;
use distribkv_shard::route::call::{Answered, Body, Consistency, Failure, Request};
use distribkv_state::kv::{Command, Previous, Query, QueryAnswer, Write};
use sim::cluster::{Cluster, ClusterConfig, Ending};
use sim::disk::DiskConfig;
use sim::executor::{World, WorldConfig};
use sim::network::NetworkConfig;

const PAGE: u64 = 4096;
const SHARD: ShardId = ShardId(0);
const NODE: NodeId = NodeId(1);
const KEYS: u32 = 100;

fn key(number: u32) -> Bytes {
    Bytes::from(format!("{number:03}"))
}

/// A single node whose only shard has runs and value files, and their paths and lengths.
fn node_with_table(block_cache_bytes: u64) -> (World, Cluster, Vec<(PathBuf, u64)>) {
    let world = World::new(WorldConfig::seeded(3));
    let config = ClusterConfig {
        nodes: 1,
        cores: 1,
        shards: 1,
        disk: DiskConfig::default(),
        network: NetworkConfig::reliable(100, 300),
        election: Duration::from_millis(200),
        lease_reads: false,
        segment_bytes: 128 << 10,
        batch_delay_us: 0,
        snapshot_bytes_max: 64 << 10,
        snapshot_keep_entries: 10,
        block_cache_bytes,
        memory_bytes: 0,
        snapshots_at_once_max: 4,
        fetches_at_once_max: 1,
        scrub_bytes_per_s: 4 << 20,
        scrub_interval_s: 3600,
        planted: Planted::NONE,
    };
    let cluster = Cluster::new(&world, config);
    cluster.boot(NODE);
    world.run_for(Duration::from_secs(1));
    for number in 0..KEYS {
        let (key, value) = (key(number), Bytes::from(vec![b'v'; 1000]));
        let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
        let request = Request::Command(Command::Write { id: None, write });
        let answer = cluster.call(NODE.into(), SHARD, request, Duration::from_secs(1));
        world.run_for(Duration::from_millis(10));
        assert!(answer_of(&world, answer).is_some(), "key {number} is written");
    }
    world.run_for(Duration::from_secs(5));
    let dir = Path::new("/data/dir-0/lane-0");
    let files = cluster.machine(NODE).disk().files(dir);
    let tables = files.iter().filter(|(name, _)| name.starts_with("table-00000"));
    let tables: Vec<_> = tables.map(|(name, bytes)| (dir.join(name), bytes.len() as u64)).collect();
    assert!(tables.len() >= 2, "no run and value file among {:?}", names(&files));
    (world, cluster, tables)
}

/// The result of a call whose time is up.
fn answer_of(world: &World, answer: AnswerReceiver<Result<Answered, Failure>>) -> Option<Body> {
    let group = world.start(NodeId(2000));
    let ended = world.run(group, Duration::from_millis(1), answer);
    world.crash(NodeId(2000));
    ended.ok().flatten()?.ok().map(|answered| answered.body)
}

fn names(files: &[(String, Vec<u8>)]) -> Vec<(&str, usize)> {
    files.iter().map(|(name, bytes)| (&name[..], bytes.len())).collect()
}

/// The number of disk operations for one read of every key, without the operations of an idle node.
fn operations_of_reads(block_cache_bytes: u64) -> u64 {
    let (world, cluster, _) = node_with_table(block_cache_bytes);
    let disk = cluster.machine(NODE).disk().clone();
    let before = disk.operations();
    world.run_for(Duration::from_secs(1));
    let idle = disk.operations() - before;
    for number in 0..KEYS {
        let (query, consistency) = (Query::Get { key: key(number) }, Consistency::Stale);
        let request = Request::Query { query, consistency };
        let answer = cluster.call(NODE.into(), SHARD, request, Duration::from_secs(1));
        world.run_for(Duration::from_millis(10));
        let body = answer_of(&world, answer);
        assert!(matches!(body, Some(Body::Query(QueryAnswer::Get(Some(_))))), "key {number}: {body:?}");
    }
    disk.operations() - before - 2 * idle
}

#[test]
fn an_installed_table_has_its_blocks_in_the_cache() {
    assert_eq!(operations_of_reads(CACHE), 0);
    let without_room = operations_of_reads(1 << 10);
    assert!(without_room >= 5, "only {without_room} operations, although the cache holds only one block");
}

/// A cache size that is sufficient for all blocks.
const CACHE: u64 = 1 << 20;

/// Longer than the time until the end of the first scrub.
const SCRUB_MAX: Duration = Duration::from_secs(70);

#[test]
fn a_scrub_of_an_intact_table_reports_nothing() {
    let (world, cluster, _) = node_with_table(CACHE);
    world.run_for(SCRUB_MAX);
    assert_eq!(cluster.ending(NODE), Ending::None);
}

#[test]
fn the_scrubber_finds_damage_in_every_page_of_runs_and_value_files() {
    for (path, bytes) in node_with_table(CACHE).2 {
        for place in (0..bytes / PAGE).map(|page| page * PAGE + 1) {
            let (world, cluster, _) = node_with_table(CACHE);
            cluster.machine(NODE).disk().flip_bit(&path, place, 3);
            world.run_for(SCRUB_MAX);
            let ending = cluster.ending(NODE);
            let is_found =
                matches!(&ending, Ending::Exit { text, .. } if text.contains("the table of shard 0"));
            assert!(is_found, "byte {place} of {bytes} in {}: {ending:?}", path.display());
        }
    }
}
