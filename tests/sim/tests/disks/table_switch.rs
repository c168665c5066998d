//! The switch of a lane to a shard's next table, with a crash at every await point. After each crash, the
//! manifest must name the old or the new table, the file must be complete, and no other table file may
//! remain.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{CoreId, Index, LaneId, NodeId, ShardId, Term};
use distribkv_base::planted::Planted;
use distribkv_env::{Env, File, OpenMode};
use distribkv_log::{Lane, LaneConfig, TableRef, table_name};
use sim::disk::{Crash, DiskConfig, Latencies};
use sim::env::{Machine, SimEnv};
use sim::executor::{Order, World, WorldConfig};
use sim::random::{Choices, exhaust};

const NODE: NodeId = NodeId(1);
pub const DIR: &str = "/data/lane-0";
const SHARDS: [ShardId; 2] = [ShardId(3), ShardId(8)];
pub const TABLE_BYTES: usize = 8192;

pub fn config() -> LaneConfig {
    LaneConfig {
        lane: LaneId(0),
        segment_bytes: 4 * 4096,
        batch_bytes_max: 2 * 4096,
        batch_delay: Duration::ZERO,
        queue_bytes_max: 48 << 10,
        seal_after: Duration::from_millis(10),
        was_there: false,
        damage: distribkv_log::OnDamage::Stop,
        planted: Planted::NONE,
    }
}

/// The requests and results so far.
#[derive(Default)]
struct Progress {
    /// For each shard, the generation of the last completed and of the last requested switch.
    completed: [Cell<u64>; 2],
    requested: [Cell<u64>; 2],
    error: RefCell<Option<String>>,
    starts: Cell<u32>,
}

/// The byte that fills a table file. A lane does not interpret the contents of tables.
fn contents(generation: u64) -> u8 {
    u8::try_from(generation % 251).expect("below 251") + 1
}

pub async fn write_table(env: &SimEnv, shard: ShardId, generation: u64) -> std::io::Result<()> {
    let file = env.open(&Path::new(DIR).join(table_name(shard, generation)), OpenMode::Create).await?;
    let mut buf = env.buf(TABLE_BYTES);
    buf.as_mut().fill(contents(generation));
    file.write_at(Rc::new(buf), 0).await?;
    file.sync().await?;
    file.close().await?;
    env.sync_dir(Path::new(DIR)).await
}

/// Opens the lane, and compares the tables in its manifest with the completed and requested switches.
async fn open(env: &SimEnv, progress: &Progress) -> Result<Lane<SimEnv>, String> {
    let opened = Lane::open(env.clone(), Path::new(DIR), config()).await;
    let (lane, recovery) = opened.map_err(|error| format!("the lane does not open: {error}"))?;
    let mut named = Vec::new();
    for (at, shard) in SHARDS.into_iter().enumerate() {
        let generation = recovery.tables.get(&shard).map_or(0, |table| table.generation);
        let (completed, requested) = (progress.completed[at].get(), progress.requested[at].get());
        if generation < completed || generation > requested {
            return Err(format!("{shard}: table {generation}, completed {completed}, requested {requested}"));
        }
        if generation > 0 {
            let name = table_name(shard, generation);
            let file = env.open(&Path::new(DIR).join(&name), OpenMode::Read).await;
            let bytes = file.map_err(|error| format!("{name}: {error}"))?.read_at(0, TABLE_BYTES).await;
            let is_whole = bytes.is_ok_and(|bytes| bytes == vec![contents(generation); TABLE_BYTES]);
            is_whole.then_some(()).ok_or_else(|| format!("{name} is incomplete"))?;
            named.push(name);
        }
        progress.requested[at].set(generation);
        progress.completed[at].set(generation);
    }
    let names = env.list(Path::new(DIR)).await.map_err(|error| error.to_string())?;
    let tables: Vec<String> = names.into_iter().filter(|name| name.starts_with("table-")).collect();
    if tables != named && recovery.kept.is_empty() {
        return Err(format!("the directory has tables {tables:?}, but the manifest names {named:?}"));
    }
    Ok(lane)
}

/// One process: compares the recovered tables, and then switches both shards twice.
async fn run_process(env: SimEnv, progress: Rc<Progress>) {
    let lane = match open(&env, &progress).await {
        Ok(lane) => lane,
        Err(error) => {
            *progress.error.borrow_mut() = Some(error);
            return;
        }
    };
    progress.starts.set(progress.starts.get() + 1);
    env.spawn(lane.clone().run());
    for _ in 0..2 {
        for (at, shard) in SHARDS.into_iter().enumerate() {
            let generation = progress.requested[at].get() + 1;
            if write_table(&env, shard, generation).await.is_err() {
                return;
            }
            progress.requested[at].set(generation);
            let (index, term) = (Index(generation * 10), Term(1));
            let table =
                TableRef { generation, index, term, bytes: TABLE_BYTES as u64, footer_checksum: generation };
            if lane.switch_table(shard, table).await.is_some() {
                progress.completed[at].set(generation);
            }
        }
    }
    lane.close();
}

/// Runs a process with a crash at a point, and then two without. Returns the number of points of the first
/// process.
fn crashed_at(point: u64, crash: Crash, choices: &Choices) -> u64 {
    let world = World::new(WorldConfig { order: Order::Fifo, ..WorldConfig::seeded(1) });
    let latencies = Latencies::exactly(100);
    let disk = DiskConfig { tear_sectors: 8, late_us_max: 2000, latencies, ..DiskConfig::default() };
    let machine = Machine::with_choices(&world, NODE, disk, choices.clone());
    machine.disk().prepare_dir(Path::new("/data"));
    let progress = Rc::new(Progress::default());
    let mut points = 0;
    for process in 0..3 {
        let group = machine.boot();
        machine.disk().crash_at(if process == 0 { point } else { u64::MAX }, crash);
        world.spawn(group, run_process(machine.env(CoreId(0)), Rc::clone(&progress)));
        world.run_for(Duration::from_millis(80));
        points = if process == 0 { machine.disk().points() } else { points };
        let error = progress.error.borrow_mut().take();
        assert_eq!(error, None, "process {process}, crash {crash:?} at point {point}");
        machine.crash(crash);
    }
    assert!(
        progress.starts.get() >= 2,
        "only {} successful starts after a crash at point {point}",
        progress.starts.get()
    );
    points
}

#[test]
fn a_crash_during_a_switch_leaves_the_old_or_the_new_table() {
    let points = crashed_at(u64::MAX, Crash::Process, &Choices::scripted(Vec::new()));
    assert!(points > 60, "a process has only {points} points");
    for crash in [Crash::Process, Crash::Power] {
        for point in 1..=points {
            exhaust(24, |choices| {
                crashed_at(point, crash, choices);
            });
        }
    }
}
