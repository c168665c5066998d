//! The deletion of a shard from a lane, with a crash at every await point. The shard has a table, entries in
//! several segments, a batch in flight and queued appends. Its neighbour then fills and releases segments.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{CoreId, Index, NodeId, ShardId, Term};
use distribkv_env::Env;
use distribkv_log::{Append, Lane, OpenOptions, TableRef, table_name};
use distribkv_raft::{Entry, HardState};
use sim::disk::{Crash, DiskConfig, Latencies};
use sim::env::{Machine, SimEnv};
use sim::executor::{Order, World, WorldConfig};
use sim::random::{Choices, exhaust};

use crate::log_model::{Op, Run, read_back};
use crate::table_switch::{DIR, TABLE_BYTES, config, write_table};

const NEIGHBOUR: ShardId = ShardId(1);
const DELETED: ShardId = ShardId(7);
/// The entries of the neighbour in each process. Three fill a segment.
const ENTRIES: u64 = 15;

#[derive(Default)]
struct Story {
    run: RefCell<Run>,
    /// What the stored catalog says.
    is_deleted: Cell<bool>,
    completed: Cell<u32>,
}

impl Story {
    async fn open(&self, env: &SimEnv) -> Lane<SimEnv> {
        let is_deleted = |shard| shard == DELETED && self.is_deleted.get();
        let options = OpenOptions { is_deleted: &is_deleted, ..OpenOptions::default() };
        let opened = Lane::open_with(env.clone(), Path::new(DIR), config(), &options).await;
        let (lane, recovery) = opened.expect("the gaps of a deleted shard are no damage");
        assert!(!recovery.shards.keys().chain(recovery.tables.keys()).copied().any(is_deleted));
        let found = read_back(&lane, &recovery).await.expect("the log is readable");
        let run = &mut *self.run.borrow_mut();
        run.base.retain(|shard, _| !is_deleted(*shard));
        for op in &mut run.issued {
            if matches!(op, Op::Append(append) if is_deleted(append.shard)) {
                *op = Op::Append(Append::default());
            }
        }
        assert_eq!(run.recovered(found), Ok(()));
        lane
    }

    fn append(&self, lane: &Lane<SimEnv>, shard: ShardId, index: u64) -> u64 {
        let entries = vec![Entry { index: Index(index), term: Term(1), data: vec![b'a'; 3000].into() }];
        let hard_state = Some(HardState { term: Term(1), vote: None, commit: Index(index - 1) });
        let number = self.run.borrow().issued.len() as u64;
        let append = Append { shard, number, hard_state, entries, ..Append::default() };
        assert_eq!(lane.append(append.clone()), Ok(()));
        self.run.borrow_mut().issued.push(Op::Append(append));
        number
    }

    async fn write(&self, lane: &Lane<SimEnv>, shard: ShardId, index: u64) {
        let number = self.append(lane, shard, index);
        while !lane.completions().iter().any(|it| it.number == number) {
            lane.on_progress().wait().await;
        }
        self.run.borrow_mut().complete(number);
    }

    async fn fill_and_delete(&self, env: &SimEnv, lane: &Lane<SimEnv>) {
        for index in 1..=4 {
            self.write(lane, DELETED, index).await;
        }
        write_table(env, DELETED, 1).await.expect("the disk works");
        let table = TableRef {
            generation: 1,
            index: Index(2),
            term: Term(1),
            bytes: TABLE_BYTES as u64,
            footer_checksum: 1,
        };
        lane.switch_table(DELETED, table).await;
        for index in 5..=10 {
            self.append(lane, DELETED, index);
        }
        env.sleep(Duration::from_micros(50)).await;
        self.is_deleted.set(true);
        drop(lane.delete_shard(DELETED));
    }

    async fn run_process(self: Rc<Self>, env: SimEnv, is_first: bool) {
        let lane = self.open(&env).await;
        env.spawn(lane.clone().run());
        if is_first {
            self.fill_and_delete(&env, &lane).await;
        }
        let last = self.run.borrow().base.get(&NEIGHBOUR).map_or(0, |shard| shard.last());
        for index in last + 1..=last + ENTRIES {
            self.write(&lane, NEIGHBOUR, index).await;
            if index > 1 {
                assert_eq!(lane.release(NEIGHBOUR, Index(index - 1), Term(1)), Ok(()));
                self.run.borrow_mut().issued.push(Op::Release(NEIGHBOUR, Index(index - 1), Term(1)));
            }
            env.sleep(Duration::from_micros(1500)).await;
        }
        self.completed.update(|count| count + 1);
    }
}

/// Runs a process with a crash at a point, and then two without. Returns the points of the first one.
fn crashed_at(point: u64, crash: Crash, choices: &Choices) -> u64 {
    let world = World::new(WorldConfig { order: Order::Fifo, ..WorldConfig::seeded(1) });
    let latencies = Latencies::exactly(100);
    let disk = DiskConfig { tear_sectors: 8, late_us_max: 2000, latencies, ..DiskConfig::default() };
    let machine = Machine::with_choices(&world, NodeId(1), disk, choices.clone());
    machine.disk().prepare_dir(Path::new("/data"));
    let (story, mut points) = (Rc::new(Story::default()), Vec::new());
    for (start, crash_point) in [point, u64::MAX, u64::MAX].into_iter().enumerate() {
        let process = machine.boot();
        machine.disk().crash_at(crash_point, crash);
        world.spawn(process, Rc::clone(&story).run_process(machine.env(CoreId(0)), start == 0));
        world.run_for(Duration::from_millis(200));
        points.push(machine.disk().points());
        // The start after a crash keeps unreferenced files if the copies of the manifest differ.
        if start == 2 || point == u64::MAX {
            let names = machine.disk().names(Path::new(DIR)).expect("the lane exists");
            let segments = names.iter().filter(|name| name.ends_with(".log")).count();
            assert!(segments <= 5 && !names.contains(&table_name(DELETED, 1)), "point {point}: {names:?}");
        }
        machine.crash(crash);
        // After an early crash, only the last start deletes the shard.
        story.is_deleted.update(|is_deleted| is_deleted || start == 1);
    }
    assert!(story.completed.get() >= 2, "a process hangs after {crash:?} at point {point}");
    points[0]
}

#[test]
fn a_deleted_shard_leaves_nothing_and_costs_its_neighbour_nothing() {
    let points = crashed_at(u64::MAX, Crash::Process, &Choices::scripted(Vec::new()));
    assert!(points > 150, "a process has only {points} points");
    for crash in [Crash::Process, Crash::Power] {
        for point in 1..=points {
            exhaust(3, |choices| {
                crashed_at(point, crash, choices);
            });
        }
    }
}
