//! The throughput of reads from a table, compared with reads of the same keys from a memtable.
//!
//! ```text
//! cargo bench --bench point_reads -- --dir /on/the/disk --keys 200000
//! cargo bench --bench point_reads -- --dir /on/the/disk --keys 200000 --cache-mib 1
//! ```
//!
//! The benchmark runs a single-node cluster with one replica, driven by a runner as in a node, but without
//! edge and network. It writes all keys, and reads them from the memtable. Then it writes the state to a
//! table, and repeats the reads. These use the block cache, or direct IO if the cache is too small for the
//! table.

#[path = "support/runtime.rs"]
mod runtime;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use distribkv_base::ids::{ClusterId, CoreId, LaneId, NodeId, ShardId};
use distribkv_base::planted::Planted;
use distribkv_cluster::config::Cluster;
use distribkv_cluster::members::{Catalog, Roster};
use distribkv_cluster::place::{Layout, Place};
use distribkv_env::Env;
use distribkv_env::ring::RingEnv;
use distribkv_env::signal::answer;
use distribkv_log::{Lane, LaneConfig, OnDamage};
use distribkv_raft::{ReadMode, Recovered};
use distribkv_shard::route::call::{Body, Consistency, Request};
use distribkv_shard::tables::{NodePermits, Permits, Snapshots};
use distribkv_shard::{AutoCompaction, Config, Limits, ReplicaStart, Runner, Scrub, StartTable, Times};
use distribkv_state::kv::{self, Command, Previous, Query, QueryAnswer, Write};

/// Measures reads from a memtable and from a table.
#[derive(Clone, Debug, Parser)]
struct Args {
    /// Directory for the files of the replica, which are created in a temporary subdirectory.
    #[arg(long, default_value = "./data")]
    dir: PathBuf,
    /// Number of keys.
    #[arg(long, default_value_t = 200_000)]
    keys: u64,
    /// Size of a value in bytes.
    #[arg(long, default_value_t = 256)]
    bytes: usize,
    /// Number of concurrent readers.
    #[arg(long, default_value_t = 64)]
    readers: u64,
    /// Duration of each measurement in seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Size of the block cache in MiB.
    #[arg(long, default_value_t = 1024)]
    cache_mib: usize,
    /// Passed by `cargo bench`, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

const SHARD: ShardId = ShardId(0);
const PLACE: Place = Place { node: NodeId(1), core: CoreId(0) };

fn main() -> ExitCode {
    let mut args = Args::parse();
    let own = runtime::temp_dir(&args.dir);
    args.dir = own.path().join("lane");
    runtime::run_on_executor("bench-reads", move || measure(args))
}

async fn measure(args: Args) {
    let env = RingEnv::new().expect("the kernel provides random numbers");
    let runner = start(&env, &args).await;
    let (running, loop_env) = (runner.clone(), env.clone());
    loop_env.spawn(async move { assert!(running.run().await.is_ok(), "the runner failed") });
    runner.entitle();
    while runner.known(SHARD).leader.is_none() {
        env.sleep(Duration::from_millis(10)).await;
    }
    write_all(&env, &runner, &args).await;
    let memtable = reads_per_second(&env, &runner, &args).await;
    println!("memtable: {memtable:.0} reads/s");
    runner.ask_snapshots();
    while runner.report().replicas.iter().any(|replica| replica.snapshot_index < replica.applied_index) {
        env.sleep(Duration::from_millis(10)).await;
    }
    let table = reads_per_second(&env, &runner, &args).await;
    println!("table:    {table:.0} reads/s, {:.2} times the rate of the memtable", table / memtable);
    runner.stop();
}

async fn start(env: &RingEnv, args: &Args) -> Runner<RingEnv> {
    let lane = LaneConfig {
        lane: LaneId(0),
        segment_bytes: 64 << 20,
        batch_bytes_max: 8 << 20,
        batch_delay: Duration::ZERO,
        queue_bytes_max: 64 << 20,
        seal_after: Duration::from_millis(10),
        was_there: false,
        damage: OnDamage::Stop,
        planted: Planted::NONE,
    };
    let (lane, _) = Lane::open(env.clone(), &args.dir, lane).await.expect("a new directory");
    let alone = Cluster { peers: vec!["localhost:1".into()], ..Cluster::default() };
    let config = Config {
        place: PLACE,
        incarnation: 1,
        layout: Layout::new(1, 1, 1, 1),
        members: Roster::new(Catalog::founding(ClusterId(1), &alone).into()),
        times: Times::of(Duration::from_millis(200), Duration::from_millis(20)),
        limits: Limits::default(),
        read_mode: ReadMode::ReadIndex,
        kv: kv::Limits::DEFAULT,
        // These limits are never reached, so tables are written only on request. The disk needs twice
        // `changes_bytes_max` of free space.
        snapshots: Snapshots {
            changes_bytes_max: 4 << 30,
            changes_bytes_min: 4 << 30,
            every: Duration::from_secs(86_400),
            log_segments_max: 1000,
            cache_bytes_max: args.cache_mib << 20,
            ..Snapshots::default()
        },
        permits: NodePermits { snapshots: Permits::new(1, 1), fetches: Permits::new(1, 1) },
        disk_reserve_bytes: 0,
        auto_compaction: AutoCompaction::Off,
        scrub: Scrub { bytes_per_s: 0, ..Scrub::default() },
        planted: Planted::NONE,
    };
    let start = ReplicaStart { shard: SHARD, recovered: Recovered::default(), table: StartTable::None };
    let lanes = BTreeMap::from([(LaneId(0), lane)]);
    Runner::new(env.clone(), config, lanes, vec![start]).expect("a new replica")
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("key-{number:012}"))
}

/// Writes every key once.
async fn write_all(env: &RingEnv, runner: &Runner<RingEnv>, args: &Args) {
    let value = Bytes::from(vec![b'v'; args.bytes]);
    let (keys, next) = (args.keys, Rc::new(Cell::new(0)));
    run_concurrently(env, args.readers, |env: RingEnv| {
        let (runner, next, value) = (runner.clone(), Rc::clone(&next), value.clone());
        async move {
            while next.get() < keys {
                let number = next.replace(next.get() + 1);
                let (key, value) = (key(number), value.clone());
                let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
                let request = Request::Command(Command::Write { id: None, write });
                let answered = runner.call(SHARD, request, env.now() + Duration::from_secs(10)).await;
                assert!(answered.is_ok(), "key {number}: {answered:?}");
            }
        }
    })
    .await;
}

/// Measures the rate of reads of random keys.
async fn reads_per_second(env: &RingEnv, runner: &Runner<RingEnv>, args: &Args) -> f64 {
    let (keys, until) = (args.keys, env.now() + Duration::from_secs(args.seconds));
    let count = Rc::new(Cell::new(0_u64));
    let task_count = Rc::clone(&count);
    run_concurrently(env, args.readers, move |env: RingEnv| {
        let (runner, count) = (runner.clone(), Rc::clone(&task_count));
        async move {
            while env.now() < until {
                let query = Query::Get { key: key(env.random() % keys) };
                let request = Request::Query { query, consistency: Consistency::Linearizable };
                let answered = runner.call(SHARD, request, env.now() + Duration::from_secs(10)).await;
                let body = answered.map(|answered| answered.body);
                assert!(matches!(body, Ok(Body::Query(QueryAnswer::Get(Some(_))))), "{body:?}");
                count.set(count.get() + 1);
            }
        }
    })
    .await;
    count.get() as f64 / args.seconds.max(1) as f64
}

/// Runs a number of equal tasks concurrently, and waits for all of them.
async fn run_concurrently<F>(env: &RingEnv, tasks: u64, make: impl Fn(RingEnv) -> F)
where
    F: Future<Output = ()> + 'static,
{
    let ends = (0..tasks).map(|_| {
        let (sender, receiver) = answer();
        let task = make(env.clone());
        env.spawn(async move {
            task.await;
            sender.send(());
        });
        receiver
    });
    for end in ends.collect::<Vec<_>>() {
        assert!(end.await.is_some(), "a task was dropped");
    }
}
