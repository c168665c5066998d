//! Recycled segments, with a crash at every await point: release of the old segment, its new name and header,
//! the manifest that names it, and the first batches that overwrite its previous contents.

// The deliberate faults exist only in builds with debug assertions.
use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv::inspect::{Finding, Problem, Severity};
use distribkv_base::ids::{CoreId, Index, LaneId, NodeId, ShardId, Term};
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_log::{Append, Lane, LaneConfig};
use distribkv_raft::{Entry, HardState};
use sim::disk::{Crash, DiskConfig, Latencies};
use sim::env::{Machine, SimEnv};
use sim::executor::{Order, World, WorldConfig};
use sim::inspect::DiskFiles;
use sim::random::{Choices, exhaust};

use crate::log_model::{self, Op, Run, apply, read_back};

const NODE: NodeId = NodeId(1);
const ROOT: &str = "/data";
const DIR: &str = "/data/lane-0";
const SHARD: ShardId = ShardId(1);
/// The number of entries that a process appends: enough to recycle every file of the lane.
const ENTRIES: u64 = 14;
/// The number of entries that are not released: less than a segment holds.
const KEPT: u64 = 1;

fn config(planted: Option<PlantedBug>) -> LaneConfig {
    LaneConfig {
        lane: LaneId(0),
        segment_bytes: 4 * 4096,
        batch_bytes_max: 2 * 4096,
        batch_delay: Duration::ZERO,
        queue_bytes_max: 48 << 10,
        seal_after: Duration::from_millis(10),
        was_there: false,
        damage: distribkv_log::OnDamage::Stop,
        planted: planted.into(),
    }
}

/// One process: compares the recovered state, and then appends and releases entries one by one.
async fn run_process(env: SimEnv, run: Rc<RefCell<Run>>, planted: Option<PlantedBug>) {
    let (lane, recovery) = match Lane::open(env.clone(), Path::new(DIR), config(planted)).await {
        Ok(opened) => opened,
        Err(error) => return run.borrow_mut().error = Some(format!("the lane does not open: {error}")),
    };
    let found = read_back(&lane, &recovery).await;
    let compared = found.and_then(|found| run.borrow_mut().recovered(found));
    if let Err(error) = compared {
        run.borrow_mut().error = Some(error);
        return;
    }
    env.spawn(lane.clone().run());
    let mut model = run.borrow().base.clone();
    let from = model.entry(SHARD).or_default().last();
    for index in from + 1..=from + ENTRIES {
        let entries = vec![Entry { index: Index(index), term: Term(1), data: Bytes::from(vec![b'a'; 3000]) }];
        let hard_state = Some(HardState { term: Term(1), vote: None, commit: Index(index - 1) });
        let number = run.borrow().issued.len() as u64;
        let append = Append { shard: SHARD, number, hard_state, entries, ..Append::default() };
        issue(&lane, &run, &mut model, Op::Append(append));
        while lane.completions().is_empty() {
            lane.on_progress().wait().await;
            if lane.failed().is_some() {
                return;
            }
        }
        run.borrow_mut().complete(number);
        if index > KEPT {
            issue(&lane, &run, &mut model, Op::Release(SHARD, Index(index - KEPT), Term(1)));
        }
        env.sleep(Duration::from_micros(1500)).await;
    }
    lane.close();
}

fn issue(lane: &Lane<SimEnv>, run: &Rc<RefCell<Run>>, model: &mut log_model::Model, op: Op) {
    let taken = match &op {
        Op::Append(append) => lane.append(append.clone()),
        Op::Release(shard, index, term) => lane.release(*shard, *index, *term),
    };
    assert_eq!(taken, Ok(()), "the queue has space");
    apply(model, &op, None);
    run.borrow_mut().issued.push(op);
}

/// Runs a process with a crash at a point, and then two without. Returns the number of points of the first
/// process, or the first error.
fn crashed_at(
    point: u64,
    crash: Crash,
    choices: &Choices,
    planted: Option<PlantedBug>,
) -> Result<u64, String> {
    let world = World::new(WorldConfig { order: Order::Fifo, ..WorldConfig::seeded(1) });
    let latencies = Latencies::exactly(100);
    let disk = DiskConfig { tear_sectors: 8, late_us_max: 2000, latencies, ..DiskConfig::default() };
    let machine = Machine::with_choices(&world, NODE, disk, choices.clone());
    machine.disk().prepare_dir(Path::new(ROOT));
    let run = Rc::new(RefCell::new(Run::default()));
    let mut points = 0;
    for process in 0..3 {
        let at = |error: String| format!("process {process}, crash {crash:?} at point {point}: {error}");
        let group = machine.boot();
        machine.disk().crash_at(if process == 0 { point } else { u64::MAX }, crash);
        world.spawn(group, run_process(machine.env(CoreId(0)), Rc::clone(&run), planted));
        world.run_for(Duration::from_millis(120));
        points = if process == 0 { machine.disk().points() } else { points };
        let error = run.borrow_mut().error.take();
        error.map_or(Ok(()), Err).map_err(at)?;
        machine.crash(crash);
        is_clean(&machine).map_err(at)?;
    }
    let recoveries = run.borrow().recoveries;
    if recoveries < 2 {
        Err(format!("only {recoveries} recoveries after a crash at {point}"))
    } else {
        Ok(points)
    }
}

/// Asserts that `verify` finds no damage after a crash.
fn is_clean(machine: &Machine) -> Result<(), String> {
    let files = DiskFiles::new(machine.disk(), PathBuf::from(ROOT));
    let report = distribkv::inspect::verify(&files).map_err(|error| error.to_string())?;
    // The test has only a lane: there is no identity, and entries are released although no table has them.
    let is_of_lane = |finding: &Finding| {
        !finding.file.starts_with("identity") && !matches!(finding.what, Problem::EntriesLost { .. })
    };
    let is_damage = |finding: &&Finding| finding.severity > Severity::Note && is_of_lane(finding);
    let damage: Vec<String> = report.findings.iter().filter(is_damage).map(ToString::to_string).collect();
    if damage.is_empty() { Ok(()) } else { Err(damage.join("\n")) }
}

#[test]
fn a_crash_while_a_segment_is_recycled_loses_nothing() {
    let without_crash =
        |planted| crashed_at(u64::MAX, Crash::Process, &Choices::scripted(Vec::new()), planted);
    let points = without_crash(None).expect("the run has no crash");
    assert!(points > 150, "a process has only {points} points");
    // This deliberate fault is detected only if files are recycled in the run.
    let kept = without_crash(Some(PlantedBug::HeaderKept)).expect_err("the old header is detected");
    assert!(kept.contains("header differs from the manifest"), "{kept}");
    for crash in [Crash::Process, Crash::Power] {
        for point in 1..=points {
            exhaust(6, |choices| {
                let ended = crashed_at(point, crash, choices, None);
                assert!(ended.is_ok(), "{ended:?}");
            });
        }
    }
}
