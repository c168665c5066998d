//! Crashes of a lane's log: at every await point of a small run, with every possible state of the disk after
//! the crash, and at random points of long runs. The same runs must detect each deliberate fault.

// The deliberate faults exist only in builds with debug assertions.
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{CoreId, Index, LaneId, NodeId, ShardId, Term};
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_log::{Append, Lane, LaneConfig, OpenError, Space};
use distribkv_raft::{Entry, HardState};
use sim::disk::{Crash, DiskConfig, Fault, Kind, Latencies, Tearing};
use sim::env::{Machine, SimEnv};
use sim::executor::{Order, World, WorldConfig};
use sim::random::{Chance, Choices, Exhausted, Random, exhaust};

use crate::log_model::{self, Model, Op, Run, apply, next_op, read_back};

const NODE: NodeId = NodeId(1);
const DIR: &str = "/data/lane-0";
/// Segments of this size begin small after each start.
const GROWING_SEGMENT_BYTES: u64 = 40 * 4096;
/// Soaks from this seed on have such segments, and batches that exceed the first two.
const GROWING_SEEDS_FROM: u64 = 1000;

fn config(planted: Option<PlantedBug>) -> LaneConfig {
    LaneConfig {
        lane: LaneId(0),
        segment_bytes: 6 * 4096,
        batch_bytes_max: 2 * 4096,
        batch_delay: Duration::ZERO,
        queue_bytes_max: 48 << 10,
        seal_after: Duration::from_millis(10),
        was_there: false,
        damage: distribkv_log::OnDamage::Stop,
        planted: planted.into(),
    }
}

/// Opens the lane, compares its contents with the model and starts its task. Returns `None` if that fails; an
/// error is recorded in `run`.
async fn start(env: &SimEnv, config: LaneConfig, run: &Rc<RefCell<Run>>) -> Option<Lane<SimEnv>> {
    // The first segment is smaller than the largest batch.
    let first_bytes = if config.segment_bytes == GROWING_SEGMENT_BYTES { 2 * 4096 } else { u64::MAX };
    let opened = Lane::open_growing(env.clone(), Path::new(DIR), config, first_bytes).await;
    let (lane, recovery) = match opened {
        Ok(opened) => opened,
        Err(OpenError::Failed(_)) => return None,
        Err(error) => {
            run.borrow_mut().error = Some(format!("the lane does not open: {error}"));
            return None;
        }
    };
    let found = read_back(&lane, &recovery).await;
    let mut state = run.borrow_mut();
    state.cuts += usize::from(recovery.cut.is_some());
    match found.and_then(|found| state.recovered(found)) {
        Ok(()) => {}
        Err(error) => {
            state.error = Some(error);
            return None;
        }
    }
    drop(state);
    env.spawn(lane.clone().run());
    env.spawn(drain(lane.clone(), Rc::clone(run)));
    Some(lane)
}

async fn drain(lane: Lane<SimEnv>, run: Rc<RefCell<Run>>) {
    let progress = lane.on_progress();
    while lane.failed().is_none() {
        for completed in lane.completions() {
            run.borrow_mut().complete(completed.number);
        }
        progress.wait().await;
    }
}

/// One process: recovery, and then operations until it is stopped.
async fn run_process(env: SimEnv, config: LaneConfig, run: Rc<RefCell<Run>>, mut random: Random, ops: usize) {
    let Some(lane) = start(&env, config.clone(), &run).await else { return };
    let mut model: Model = run.borrow().base.clone();
    for number in 0..ops {
        let op = next_op(&mut random, &model, number as u64, &config);
        while !issue(&lane, &op, &run) {
            if lane.failed().is_some() {
                return;
            }
            env.sleep(Duration::from_micros(100)).await;
        }
        apply(&mut model, &op, None);
        if random.below(3) == 0 {
            env.sleep(Duration::from_micros(random.below(400))).await;
        }
        if random.below(40) == 0 {
            env.sleep(Duration::from_millis(15)).await;
        }
    }
    if random.below(2) == 0 {
        lane.close();
    }
}

fn issue(lane: &Lane<SimEnv>, op: &Op, run: &Rc<RefCell<Run>>) -> bool {
    let taken = match op {
        Op::Append(append) => lane.append(append.clone()),
        Op::Release(shard, index, term) => lane.release(*shard, *index, *term),
    };
    if taken.is_ok() {
        run.borrow_mut().issued.push(op.clone());
    }
    taken.is_ok()
}

fn crash_of(random: &mut Random) -> Crash {
    if random.below(2) == 0 { Crash::Process } else { Crash::Power }
}

/// The events of a soak, which show that it covers the intended cases.
#[derive(Default)]
struct Seen {
    recoveries: usize,
    cuts: usize,
}

/// Runs several processes on one lane, each stopped by a crash at a random point, and then one without a
/// crash.
fn soak(seed: u64, planted: Option<PlantedBug>) -> Result<Seen, String> {
    let mut random = Random::new(seed);
    let world = World::new(WorldConfig::seeded(seed));
    let tearing = if random.below(2) == 0 { Tearing::Sectors } else { Tearing::Garbage };
    let late_us_max = [2_000, 40_000][random.index(2)];
    let mut disk = DiskConfig { tearing, late_us_max, ..DiskConfig::default() };
    // Slow writes are in flight for most of the time. More of them are interrupted by a crash and reach the
    // disk late.
    disk.latencies.write.slow = Chance::per_mille(100);
    disk.latencies.write.slow_us_max = 20_000;
    let machine = Machine::new(&world, NODE, disk);
    machine.disk().prepare_dir(Path::new("/data"));
    let run = Rc::new(RefCell::new(Run::default()));
    // With small segments, crashes often hit a change of the segment; with large ones, mostly the write of a
    // batch.
    let segment_bytes = 4096 * [6, 48][random.index(2)];
    let (segment_bytes, batch_bytes_max) =
        if seed < GROWING_SEEDS_FROM { (segment_bytes, 2 * 4096) } else { (GROWING_SEGMENT_BYTES, 5 * 4096) };
    let config = move |planted| LaneConfig { segment_bytes, batch_bytes_max, ..config(planted) };
    for _ in 0..8 {
        let group = machine.boot();
        let crash = crash_of(&mut random);
        let points_max = if random.below(3) == 0 { 100 } else { 500 };
        let points = 1 + random.below(points_max);
        machine.disk().crash_at(machine.disk().points() + points, crash);
        if random.below(4) == 0 {
            machine.disk().fail(Fault::Once { kind: Kind::Write, after: random.below(40) });
        }
        let process =
            run_process(machine.env(CoreId(0)), config(planted), Rc::clone(&run), random.fork(points), 300);
        world.spawn(group, process);
        let deadline = world.time() + Duration::from_millis(random.between(1, 200));
        world.run_until(deadline, || !world.is_alive(group) || run.borrow().error.is_some());
        machine.crash(crash);
        machine.disk().heal();
        if let Some(error) = run.borrow_mut().error.take() {
            return Err(error);
        }
    }
    machine.disk().crash_at(u64::MAX, Crash::Process);
    let before = run.borrow().recoveries;
    let group = machine.boot();
    let env = machine.env(CoreId(0));
    let ended = world.run(group, Duration::from_secs(10), {
        let run = Rc::clone(&run);
        async move { start(&env, config(planted), &run).await.is_some() }
    });
    let mut state = run.borrow_mut();
    match (state.error.take(), ended) {
        (Some(error), _) => Err(error),
        (None, Ok(true)) if state.recoveries == before + 1 => {
            Ok(Seen { recoveries: state.recoveries, cuts: state.cuts })
        }
        (None, ended) => Err(format!("the lane does not open without a crash: {ended:?}")),
    }
}

#[test]
fn long_runs_with_random_crashes_lose_no_completed_append() {
    let mut all = Seen::default();
    for seed in 0..400 {
        let seen = soak(seed, None).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        all.recoveries += seen.recoveries;
        all.cuts += seen.cuts;
    }
    assert!(all.recoveries > 1500, "only {} recoveries", all.recoveries);
    assert!(all.cuts > 50, "only {} torn tails", all.cuts);
}

#[test]
fn crashes_while_segments_grow_lose_no_completed_append() {
    for seed in GROWING_SEEDS_FROM..GROWING_SEEDS_FROM + 150 {
        soak(seed, None).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// Whether a soak detects a deliberate fault, by lost data or by an assertion of the log.
fn is_detected(bug: PlantedBug) -> bool {
    (0..500).any(|seed| {
        let soaked = std::panic::catch_unwind(|| soak(seed, Some(bug)).is_err());
        soaked.unwrap_or(true)
    })
}

#[test]
fn deliberate_faults_are_detected() {
    let bugs = [
        PlantedBug::TornTailMisread,
        PlantedBug::RecoveryActsOnUnsynced,
        PlantedBug::CutNotRecorded,
        PlantedBug::HardStateLostWithSegment,
        PlantedBug::CompletedBeforeWrite,
        PlantedBug::BlockRewritten,
        PlantedBug::FailureNotLatched,
        PlantedBug::HeaderKept,
        PlantedBug::StaleBatchAccepted,
        PlantedBug::OldCopyWins,
        PlantedBug::DirectoryNotSynced,
    ];
    let missed: Vec<PlantedBug> = bugs.into_iter().filter(|bug| !is_detected(*bug)).collect();
    assert!(missed.is_empty(), "not detected: {missed:?}");
}

/// Batches of a recycled segment's previous use are not batches of its new use. If they were accepted,
/// recovery would return replaced or released entries instead of acknowledged ones.
#[test]
fn accepting_a_stale_batch_of_a_recycled_segment_is_detected() {
    let is_of_another_state = |error: &String| error.contains("completed\n base");
    let of_seed = |seed| {
        let soaked = std::panic::catch_unwind(|| soak(seed, Some(PlantedBug::StaleBatchAccepted)).err());
        soaked.ok().flatten().filter(is_of_another_state).map(|error| (seed, error))
    };
    let found = (0..100).find_map(of_seed);
    let (seed, error) = found.expect("a start recovers a state that never existed");
    println!("seed {seed}: {}", error.lines().next().unwrap_or_default());
}

/// The maximum number of combinations of disk states after the crash of a small run and the two later
/// crashes.
const LEFT_MAX: usize = 100_000;

/// A small run: it appends to two shards, replaces entries, fills a segment, and waits for each append except
/// the last. The segments are as small as possible, so that all states of a partly written one can be tried.
async fn small(env: SimEnv, run: Rc<RefCell<Run>>) {
    let config = LaneConfig { segment_bytes: 4 * 4096, ..config(None) };
    let Some(lane) = start(&env, config, &run).await else { return };
    let number = |run: &Rc<RefCell<Run>>| run.borrow().issued.len() as u64;
    let from = run.borrow().base.get(&ShardId(1)).map_or(0, log_model::ShardModel::last);
    for (shard, first, term, len) in [(1, from + 1, 1, 20), (2, 1, 3, 5000), (1, from + 1, 4, 10)] {
        let data = Bytes::from(vec![b'a'; len]);
        let entries = vec![Entry { index: Index(first), term: Term(term), data }];
        let state = HardState { term: Term(term), vote: Some(NodeId(1)), commit: Index(0) };
        let (shard, hard_state) = (ShardId(shard), Some(state));
        let append = Append { shard, number: number(&run), hard_state, entries, ..Append::default() };
        assert!(issue(&lane, &Op::Append(append), &run), "three appends fit the queue");
        env.sleep(Duration::from_micros(250)).await;
    }
    env.sleep(Duration::from_millis(12)).await;
    lane.close();
}

/// The names below `/data`, and the files of the lane.
type Image = (Option<Vec<String>>, Vec<(String, Vec<u8>)>);

/// Executes the small run with a crash at a point, then again in a process that continues from the recovered
/// state, and once more after a power failure. Compares the contents at each start. Returns the number of
/// points of the first run.
///
/// Many choices leave the same bytes, such as a kept and a lost block of zeros. `checked` has the images of
/// this point from which the later processes have run already, without any further choice.
fn crashed_at(point: u64, crash: Crash, choices: &Choices, checked: &mut BTreeSet<Image>) -> u64 {
    let world = World::new(WorldConfig { order: Order::Fifo, ..WorldConfig::seeded(1) });
    let latencies = Latencies::exactly(100);
    // Killing a process never leaves garbage in a sector.
    let tearing = if crash == Crash::Power { Tearing::Garbage } else { Tearing::Sectors };
    let disk = DiskConfig { tearing, tear_sectors: 8, late_us_max: 2000, latencies, ..DiskConfig::default() };
    let machine = Machine::with_choices(&world, NODE, disk, choices.clone());
    machine.disk().prepare_dir(Path::new("/data"));
    let run = Rc::new(RefCell::new(Run::default()));
    let group = machine.boot();
    machine.disk().crash_at(point, crash);
    world.spawn(group, small(machine.env(CoreId(0)), Rc::clone(&run)));
    world.run_for(Duration::from_millis(60));
    let points = machine.disk().points();
    machine.crash(Crash::Power);
    let image = (machine.disk().names(Path::new("/data")), machine.disk().files(Path::new(DIR)));
    if checked.contains(&image) {
        return points;
    }
    let choices_before = choices.count();
    for is_last in [false, true] {
        if is_last {
            machine.crash(Crash::Process);
        }
        machine.disk().crash_at(u64::MAX, Crash::Process);
        let group = machine.boot();
        world.spawn(group, small(machine.env(CoreId(0)), Rc::clone(&run)));
        world.run_for(Duration::from_millis(60));
        let state = run.borrow();
        assert_eq!(state.error, None, "crash {crash:?} at point {point}");
        assert_eq!(
            state.completed, 3,
            "crash {crash:?} at point {point}: all appends complete without a crash"
        );
    }
    if choices.count() == choices_before {
        checked.insert(image);
    }
    points
}

/// Crashes at every await point of the disk, with every choice of kept, lost and torn blocks. Blocks are torn
/// as a whole, because in all batches but one, the sectors after the first one of a block hold zeros before
/// and after the write.
#[test]
fn every_crash_of_a_small_run_is_safe() {
    let points = crashed_at(u64::MAX, Crash::Process, &Choices::scripted(Vec::new()), &mut BTreeSet::new());
    assert!(points > 100, "a small run has {points} points");
    let mut runs = 0;
    for (crash, point) in
        [Crash::Process, Crash::Power].into_iter().flat_map(|crash| (1..=points).map(move |p| (crash, p)))
    {
        let mut checked = BTreeSet::new();
        let ended = exhaust(LEFT_MAX, |choices| {
            crashed_at(point, crash, choices, &mut checked);
        });
        let Exhausted::All(tried) = ended else {
            panic!("crash {crash:?} at point {point} leaves more than {LEFT_MAX} states");
        };
        runs += tried;
    }
    assert!(runs > 10_000, "only {runs} runs: too few states were tried");
}

/// A batch of a killed process reaches the disk after the next process has recovered without it. Returns the
/// first error.
fn write_late(planted: Option<PlantedBug>) -> Option<String> {
    let world = World::new(WorldConfig { order: Order::Fifo, ..WorldConfig::seeded(1) });
    // The write in flight reaches the disk, as late as possible.
    let choices = Choices::scripted(vec![0, 1]);
    let disk =
        DiskConfig { late_us_max: 30_000, latencies: Latencies::exactly(100), ..DiskConfig::default() };
    let machine = Machine::with_choices(&world, NODE, disk, choices);
    machine.disk().prepare_dir(Path::new("/data"));
    let run = Rc::new(RefCell::new(Run::default()));
    for (ops, at_last_us) in [(3, 50), (40, 60_000), (0, 60_000)] {
        let group = machine.boot();
        let (env, shared) = (machine.env(CoreId(0)), Rc::clone(&run));
        let disk = machine.disk().clone();
        let process = async move {
            let Some(lane) = start(&env, config(planted), &shared).await else { return };
            env.sleep(Duration::from_millis(10)).await;
            for index in 1..=ops {
                let data = Bytes::from(vec![ops; 4000]);
                let entries = vec![Entry { index: Index(u64::from(index)), term: Term(1), data }];
                let (shard, number) = (ShardId(u32::from(ops)), u64::from(index) - 1);
                let append = Append { shard, number, entries, ..Append::default() };
                let is_last = ops == 3 && index == 3;
                disk.configure(|disk| {
                    disk.latencies = Latencies::exactly(if is_last { 30_000 } else { 100 })
                });
                assert!(issue(&lane, &Op::Append(append), &shared), "the queue has space");
                env.sleep(Duration::from_millis(1)).await;
            }
        };
        world.spawn(group, process);
        let wanted = usize::from(ops);
        world.run_until(world.time() + Duration::from_millis(100), || {
            wanted > 0 && run.borrow().recoveries > 0 && run.borrow().issued.len() == wanted
        });
        world.run_for(Duration::from_micros(at_last_us));
        machine.crash(Crash::Process);
        machine.disk().configure(|disk| disk.latencies = Latencies::exactly(100));
    }
    let error = run.borrow_mut().error.take();
    assert!(error.is_some() || run.borrow().recoveries == 3, "three processes must recover");
    error
}

#[test]
fn a_late_write_does_not_restore_a_truncated_tail() {
    assert_eq!(write_late(None), None);
    assert!(write_late(Some(PlantedBug::CutNotRecorded)).is_some());
}

#[test]
fn a_failed_write_is_final() {
    let world = World::new(WorldConfig::seeded(3));
    let machine = Machine::new(&world, NODE, DiskConfig::default());
    machine.disk().prepare_dir(Path::new("/data"));
    let group = machine.boot();
    let (env, disk) = (machine.env(CoreId(0)), machine.disk().clone());
    let ended = world.run(group, Duration::from_secs(5), async move {
        let opened = Lane::open(env.clone(), Path::new(DIR), config(None)).await;
        let (lane, _) = opened.expect("the directory is new and the disk works");
        env.spawn(lane.clone().run());
        env.sleep(Duration::from_millis(20)).await;
        disk.fail(Fault::Once { kind: Kind::Write, after: 0 });
        let append = Append {
            hard_state: Some(HardState { term: Term(1), ..HardState::default() }),
            ..Append::default()
        };
        assert_eq!(lane.append(append.clone()), Ok(()));
        env.sleep(Duration::from_millis(20)).await;
        let failure = lane.failed().map(|failure| failure.to_string()).unwrap_or_default();
        assert!(failure.contains("seg-0000000000000001.log failed at byte 4096"), "{failure}");
        assert!(lane.append(append).is_err() && lane.completions().is_empty() && lane.status().poisoned);
    });
    assert!(ended.is_ok(), "{ended:?}");
}

#[test]
fn a_lane_continues_after_a_full_disk_has_space_again() {
    let world = World::new(WorldConfig::seeded(4));
    let capacity_bytes = 4096 * (2 * 6 + 6);
    let machine = Machine::new(&world, NODE, DiskConfig { capacity_bytes, ..DiskConfig::default() });
    machine.disk().prepare_dir(Path::new("/data"));
    let group = machine.boot();
    let (env, disk) = (machine.env(CoreId(0)), machine.disk().clone());
    let ended = world.run(group, Duration::from_secs(60), async move {
        let opened = Lane::open(env.clone(), Path::new(DIR), config(None)).await;
        let (lane, _) = opened.expect("the disk holds two segments");
        env.spawn(lane.clone().run());
        let mut taken = 0;
        for index in 1..60 {
            let data = Bytes::from(vec![1; 3000]);
            let entries = vec![Entry { index: Index(index), term: Term(1), data }];
            if lane.append(Append { number: index, entries, ..Append::default() }).is_err() {
                break;
            }
            taken = index;
            env.sleep(Duration::from_millis(1)).await;
        }
        let status = lane.status();
        assert_eq!((status.space, status.poisoned), (Space::Short, false), "after {taken} appends");
        disk.configure(|config| config.capacity_bytes = u64::MAX);
        env.sleep(Duration::from_secs(1)).await;
        assert_eq!(lane.status().space, Space::Enough);
        let last = lane.completions().last().map(|completed| completed.number);
        assert_eq!(last, Some(taken));
        assert_eq!(lane.status().queued_bytes, 0);
    });
    assert!(ended.is_ok(), "{ended:?}");
}

/// Runs a process on a disk with one failing operation, and then one without a failure. Returns the error of
/// the first one, if there was any.
fn one_failure(kind: Kind, after: u64) -> Option<String> {
    let world = World::new(WorldConfig::seeded(5));
    let machine = Machine::new(&world, NODE, DiskConfig::default());
    machine.disk().prepare_dir(Path::new("/data"));
    let run = Rc::new(RefCell::new(Run::default()));
    let first_error = Rc::new(RefCell::new(None));
    let (env, config) = (|| machine.env(CoreId(0)), config(None));
    let group = machine.boot();
    machine.disk().fail(Fault::Once { kind, after });
    let (shared, noted, first) = (Rc::clone(&run), Rc::clone(&first_error), env());
    let settings = config.clone();
    world.spawn(group, async move {
        let Some(lane) = start(&first, settings.clone(), &shared).await else {
            let error = shared.borrow_mut().error.take();
            *noted.borrow_mut() = Some(error.unwrap_or_else(|| "the disk failed".to_owned()));
            return;
        };
        let mut model: Model = shared.borrow().base.clone();
        let mut random = Random::new(7);
        for number in 0..150 {
            let op = next_op(&mut random, &model, number, &settings);
            while !issue(&lane, &op, &shared) && lane.failed().is_none() {
                first.sleep(Duration::from_micros(100)).await;
            }
            if let Some(failure) = lane.failed() {
                *noted.borrow_mut() = Some(failure.to_string());
                first.sleep(Duration::from_millis(50)).await;
                for completed in lane.completions() {
                    shared.borrow_mut().complete(completed.number);
                }
                return;
            }
            apply(&mut model, &op, None);
        }
    });
    world.run_for(Duration::from_secs(2));
    machine.crash(Crash::Power);
    machine.disk().heal();
    let group = machine.boot();
    let (peaceful, shared) = (env(), Rc::clone(&run));
    let opened = world.run(group, Duration::from_secs(10), async move {
        start(&peaceful, config, &shared).await.is_some()
    });
    let error = run.borrow_mut().error.take();
    assert_eq!((error, opened), (None, Ok(true)), "{kind:?} number {after} failed: {first_error:?}");
    first_error.take()
}

#[test]
fn a_failure_of_any_disk_operation_loses_no_completed_append() {
    let kinds = [Kind::Open, Kind::Write, Kind::Sync, Kind::Allocate, Kind::List, Kind::Names, Kind::SyncDir];
    for kind in kinds {
        let mut errors: Vec<String> = (0..60).filter_map(|after| one_failure(kind, after)).collect();
        errors.sort();
        errors.dedup();
        assert!(!errors.is_empty(), "no failure of {kind:?} was reported");
        // The first failure of a lane is final. An operation that only a start executes can fail in one way
        // only.
        let errors_min = if kind == Kind::List { 1 } else { 2 };
        assert!(errors.len() >= errors_min, "{kind:?}: {errors:?}");
    }
}

/// Damage to the disk between two starts, as segment and block number.
#[derive(Clone, Copy)]
enum Damage {
    /// A bit is flipped.
    Flip(u64, u64),
    /// The block becomes unreadable.
    Spoil(u64, u64),
}

use Damage::{Flip, Spoil};

/// Writes five batches to one segment and the others to the next one. The disk is full, so no third segment
/// can be created, and the manifest does not record the end of the first segment yet. Then damages the disk,
/// and opens the lane again.
fn open_damaged_at_a_boundary(batches: u64, damages: &[Damage]) -> String {
    let world = World::new(WorldConfig::seeded(4));
    let capacity_bytes = 4096 * (2 * 6 + 6);
    let machine = Machine::new(&world, NODE, DiskConfig { capacity_bytes, ..DiskConfig::default() });
    machine.disk().prepare_dir(Path::new("/data"));
    let (group, env) = (machine.boot(), machine.env(CoreId(0)));
    let written = world.run(group, Duration::from_secs(5), async move {
        let opened = Lane::open(env.clone(), Path::new(DIR), config(None)).await;
        let (lane, _) = opened.expect("the disk holds two segments");
        env.spawn(lane.clone().run());
        for index in 1..=batches {
            let entries = vec![Entry { index: Index(index), term: Term(1), data: vec![1; 3000].into() }];
            assert_eq!(lane.append(Append { number: index, entries, ..Append::default() }), Ok(()));
            env.sleep(Duration::from_millis(2)).await;
        }
        assert_eq!(lane.completions().len() as u64, batches);
        assert_eq!(lane.status().space, if batches > 5 { Space::Short } else { Space::Enough });
    });
    assert!(written.is_ok(), "{written:?}");
    machine.crash(Crash::Process);
    machine.disk().configure(|disk| disk.capacity_bytes = u64::MAX);
    let file = |segment: u64| Path::new(DIR).join(format!("seg-{segment:016x}.log"));
    for damage in damages {
        match *damage {
            Flip(segment, block) => machine.disk().flip_bit(&file(segment), block * 4096 + 100, 0),
            Spoil(segment, block) => machine.disk().mark_block_bad(&file(segment), block * 4096),
        }
    }
    let (group, env) = (machine.boot(), machine.env(CoreId(0)));
    let opened = world.run(group, Duration::from_secs(5), async move {
        match Lane::open(env, Path::new(DIR), config(None)).await {
            Ok((_, recovery)) => format!("{} batches", recovery.batches),
            Err(error) => error.to_string(),
        }
    });
    opened.expect("opening the lane terminates")
}

#[test]
fn damage_at_a_segment_boundary_is_not_a_torn_tail() {
    let file = format!("{DIR}/seg-0000000000000001.log is damaged at byte 20480");
    assert_eq!(open_damaged_at_a_boundary(8, &[]), "8 batches");
    let first = open_damaged_at_a_boundary(8, &[Flip(1, 5)]);
    assert!(first.starts_with(&file) && first.contains("batch 6 knew it durable"), "{first}");
    let both = open_damaged_at_a_boundary(8, &[Flip(1, 5), Flip(2, 1)]);
    assert!(both.starts_with(&file) && both.contains("batch 7 knew it durable"), "{both}");
    // Batches that no later one covers are a torn tail, even if there are several of them.
    assert_eq!(open_damaged_at_a_boundary(8, &[Flip(2, 3)]), "7 batches");
}

#[test]
fn an_unreadable_block_at_a_segment_boundary_is_not_a_torn_tail() {
    let assert_damaged_at = |error: &str, segment: u64, block: u64| {
        let at = block * 4096;
        let file = format!("{DIR}/seg-{segment:016x}.log is damaged at byte {at}: the disk does not give it");
        assert!(error.starts_with(&file), "{segment} {block}: {error}");
    };
    // The last batch in either segment, an earlier batch, and the block in which the next batch would begin.
    for (batches, segment, block) in [(5, 1, 5), (6, 2, 1), (8, 2, 3), (8, 1, 5), (8, 2, 1), (5, 2, 1)] {
        assert_damaged_at(&open_damaged_at_a_boundary(batches, &[Spoil(segment, block)]), segment, block);
    }
    // The unreadable block may have held the proof that a lost batch was durable.
    assert_damaged_at(&open_damaged_at_a_boundary(6, &[Flip(1, 5), Spoil(2, 1)]), 2, 1);
    assert_damaged_at(&open_damaged_at_a_boundary(7, &[Flip(2, 1), Spoil(2, 2)]), 2, 2);
    // These blocks were never written.
    assert_eq!(open_damaged_at_a_boundary(5, &[Spoil(2, 2)]), "5 batches");
    assert_eq!(open_damaged_at_a_boundary(8, &[Spoil(2, 5)]), "8 batches");
}
