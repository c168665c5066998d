//! A shard leaves a lane and returns, with crashes, damage and a full disk. The terms of its entries tell the
//! replicas apart. An idle neighbour keeps all old segments in the log.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{CoreId, Index, NodeId, ShardId, Term};
use distribkv_env::Env;
use distribkv_log::{
    Append, DamageKind, Holdings, Lane, LaneConfig, OnDamage, OpenError, OpenOptions, RecoveredShard,
    Recovery, TableRef, table_name,
};
use distribkv_raft::{Entry, HardState, Standing};
use sim::disk::{Crash, DiskConfig, Latencies};
use sim::env::{Machine, SimEnv};
use sim::executor::{Order, World, WorldConfig};
use sim::lane_image::LaneImage;
use sim::random::{Choices, exhaust};
use sim::run::Options;

use crate::table_switch::{DIR, TABLE_BYTES, config, write_table};

const NEIGHBOUR: ShardId = ShardId(1);
const MOVED: ShardId = ShardId(7);
const PAUSE: Duration = Duration::from_millis(50);

struct Node {
    world: World,
    machine: Machine,
    config: LaneConfig,
    /// The stored catalog.
    revision: Cell<u64>,
    since: Cell<Option<u64>>,
    /// The last durable entry of the listed replica.
    acknowledged: Cell<u64>,
}

impl Node {
    fn new(damage: OnDamage, planted: Option<&str>, choices: &Choices) -> Rc<Self> {
        let world = World::new(WorldConfig { order: Order::Fifo, ..WorldConfig::seeded(1) });
        let latencies = Latencies::exactly(100);
        let disk = DiskConfig { tear_sectors: 8, late_us_max: 2000, latencies, ..DiskConfig::default() };
        let machine = Machine::with_choices(&world, NodeId(1), disk, choices.clone());
        machine.disk().prepare_dir(Path::new("/data"));
        let mut options = Options::default();
        if let Some(name) = planted {
            sim::plant(&mut options, name).expect("the planted bug exists");
        }
        let config = LaneConfig { damage, planted: options.planted, ..config() };
        Rc::new(Self {
            world,
            machine,
            config,
            revision: 0.into(),
            since: Some(0).into(),
            acknowledged: 0.into(),
        })
    }

    fn plain(damage: OnDamage) -> Rc<Self> {
        Self::new(damage, None, &Choices::scripted(Vec::new()))
    }

    fn env(&self) -> SimEnv {
        self.machine.env(CoreId(0))
    }

    /// Runs a process, and then crashes it. `None`: it has not ended.
    fn run<T: 'static>(
        self: &Rc<Self>,
        crash: Crash,
        steps: impl AsyncFnOnce(&Self) -> T + 'static,
    ) -> Option<T> {
        let (node, result) = (Rc::clone(self), Rc::new(Cell::new(None)));
        let ended = Rc::clone(&result);
        self.world.spawn(self.machine.boot(), async move {
            ended.set(Some(steps(&node).await));
        });
        self.world.run_for(Duration::from_secs(2));
        self.machine.crash(crash);
        result.take()
    }

    async fn open(&self) -> Result<(Lane<SimEnv>, Recovery), OpenError> {
        let holdings = Holdings { revision: self.revision.get(), since: [(MOVED, self.since.get())].into() };
        let options = OpenOptions { holdings, ..OpenOptions::default() };
        let (lane, recovery) =
            Lane::open_with(self.env(), Path::new(DIR), self.config.clone(), &options).await?;
        self.env().spawn(lane.clone().run());
        Ok((lane, recovery))
    }

    /// Stores the next catalog, and returns its revision.
    fn adopt(&self, is_listed: bool) -> u64 {
        let revision = self.revision.get() + 1;
        self.revision.set(revision);
        self.since.set(is_listed.then_some(revision));
        self.acknowledged.set(0);
        revision
    }

    fn term(&self) -> Term {
        Term(self.revision.get() + 1)
    }

    fn append(&self, lane: &Lane<SimEnv>, shard: ShardId, index: u64) {
        let entries = vec![Entry { index: Index(index), term: self.term(), data: vec![b'a'; 3000].into() }];
        let hard_state = Some(HardState { term: self.term(), vote: None, commit: Index(0) });
        let previous_term = Some(if index == 1 { Term(0) } else { self.term() });
        assert_eq!(
            lane.append(Append {
                shard,
                number: index,
                hard_state,
                previous_term,
                entries,
                ..Append::default()
            }),
            Ok(())
        );
    }

    async fn write(&self, lane: &Lane<SimEnv>, index: u64) {
        self.append(lane, MOVED, index);
        while self.acknowledged.get() != index {
            lane.on_progress().wait().await;
            for completed in lane.completions().iter().filter(|it| it.shard == MOVED) {
                assert_eq!(completed.number, index, "an earlier replica's append completes");
                self.acknowledged.set(index);
            }
        }
    }

    /// Gives the first replica a table, and entries in several segments.
    async fn fill(&self) -> Lane<SimEnv> {
        let (lane, _) = self.open().await.expect("the lane is new");
        for index in 1..=4 {
            self.write(&lane, index).await;
        }
        write_table(&self.env(), MOVED, 1).await.expect("the disk works");
        let table = TableRef {
            generation: 1,
            index: Index(1),
            term: Term(1),
            bytes: TABLE_BYTES as u64,
            footer_checksum: 1,
        };
        lane.switch_table(MOVED, table).await;
        assert_eq!(lane.release(MOVED, Index(1), Term(1)), Ok(()));
        lane
    }

    /// The shard leaves with appends in flight and in the queue. It returns, and then its `since` jumps.
    async fn leave_and_return(&self) {
        let lane = self.fill().await;
        self.append(&lane, NEIGHBOUR, 1);
        for index in 5..=10 {
            self.append(&lane, MOVED, index);
        }
        self.env().sleep(Duration::from_micros(50)).await;
        lane.mark_shard(MOVED, self.adopt(false)).await;
        for _ in 0..2 {
            lane.mark_shard(MOVED, self.adopt(true)).await;
            self.write(&lane, 1).await;
            self.write(&lane, 2).await;
        }
    }

    fn has_table(&self) -> bool {
        self.machine.disk().names(Path::new(DIR)).unwrap_or_default().contains(&table_name(MOVED, 1))
    }

    /// Starts the lane, and appends an entry. `None`: the start fails, or finds a part of an earlier replica.
    async fn restart(&self) -> Option<RecoveredShard> {
        let (lane, mut recovery) = self.open().await.ok()?;
        let found = recovery.shards.remove(&MOVED).unwrap_or_default();
        let has_first = self.has_table() || !recovery.tables.is_empty() || found.released.is_some();
        let is_own = [Term(0), self.term()].contains(&found.hard_state.term)
            && found.terms.iter().all(|run| run.1 == self.term());
        if !is_own || (has_first && self.revision.get() > 0) {
            return None;
        }
        if self.since.get().is_some() {
            self.acknowledged.set(0);
            self.write(&lane, found.last_index.0 + 1).await;
        }
        Some(found)
    }

    /// Whether a start finds all acknowledged entries of the listed replica, and nothing of another.
    fn recovers(self: &Rc<Self>) -> bool {
        let acknowledged = self.acknowledged.get();
        self.run(Crash::Power, Self::restart)
            .flatten()
            .is_some_and(|found| found.last_index.0 >= acknowledged)
    }

    fn image(&self) -> LaneImage {
        LaneImage::read(self.machine.disk(), Path::new(DIR)).expect("the lane exists")
    }
}

/// Crashes at each point of the moves, and of a start that finds a later `since`. Returns the first failure.
fn failing_crash(planted: Option<&str>) -> Option<(u64, Crash)> {
    let story = |point, crash, choices: &Choices| {
        let node = Node::new(OnDamage::Stop, planted, choices);
        node.machine.disk().crash_at(point, crash);
        if node.run(crash, Node::leave_and_return).is_some() {
            node.adopt(true);
            node.run(crash, Node::restart);
        }
        node.machine.disk().crash_at(u64::MAX, crash);
        node
    };
    let points = story(u64::MAX, Crash::Power, &Choices::scripted(Vec::new())).machine.disk().points();
    assert!(points > 150, "the story has only {points} points");
    (1..=points).flat_map(|point| [(point, Crash::Process), (point, Crash::Power)]).find(|&(point, crash)| {
        let mut fails = false;
        exhaust(2, |choices| {
            let node = story(point, crash, choices);
            fails |= !(0..2).all(|_| node.recovers());
        });
        fails
    })
}

#[test]
fn a_crash_leaves_exactly_the_listed_replica() {
    assert_eq!(failing_crash(None), None);
}

#[test]
fn crashes_find_the_planted_bugs_of_marks() {
    for bug in ["RecordsBeforeMarkRecovered", "StartedBeforeMarkDurable"] {
        assert!(failing_crash(Some(bug)).is_some(), "{bug}");
    }
}

#[test]
fn no_hole_mixes_two_replicas_or_hides_later_appends() {
    let prepared = || {
        let node = Node::plain(OnDamage::Lose(vec![NEIGHBOUR, MOVED]));
        node.run(Crash::Power, Node::leave_and_return).expect("it ends");
        node
    };
    let batches = prepared().image().batches();
    let first_own = batches
        .iter()
        .position(|it| it.entries.contains(&(MOVED, Index(1), Term(4))))
        .expect("it has returned");
    assert!(first_own >= 3, "the log keeps the earlier replicas");
    for (first, last) in (0..batches.len()).flat_map(|last| (0..=last).map(move |first| (first, last))) {
        let node = prepared();
        let mut image = node.image();
        for batch in &batches[first..=last] {
            image.file(&batch.file)[batch.bytes.clone()].fill(0);
        }
        image.write(node.machine.disk());
        let found = node.run(Crash::Power, Node::restart).flatten().expect("it has only its own records");
        let is_whole = found.standing.is_none_or(|it| it == Standing::Whole);
        assert!(
            if is_whole { found.last_index == Index(2) } else { last >= first_own },
            "{first}..={last}: {found:?}"
        );
        assert!(node.recovers(), "{first}..={last}");
    }
}

#[test]
fn an_older_catalog_is_refused_and_changes_nothing() {
    let node = Node::plain(OnDamage::Stop);
    node.run(Crash::Power, Node::leave_and_return).expect("it ends");
    let before = node.image().files;
    for (revision, since) in [(0, Some(0)), (1, None), (2, Some(2))] {
        node.revision.set(revision);
        node.since.set(since);
        let error = node.run(Crash::Power, async |node| node.open().await.err()).flatten();
        let expected = DamageKind::OlderCatalog { shard: MOVED };
        assert!(matches!(&error, Some(OpenError::Damaged(it)) if it.kind == expected), "{error:?}");
        assert!(node.image().files == before);
    }
}

#[test]
fn a_shard_leaves_a_full_disk_and_its_idle_lane_releases_the_log() {
    let steps = async |node: &Node| {
        let lane = node.fill().await;
        node.env().sleep(PAUSE).await;
        let (used, _) = node.machine.disk().bytes_used_and_cached();
        node.machine.disk().configure(|disk| disk.capacity_bytes = used);
        for index in 5..=16 {
            node.append(&lane, MOVED, index);
        }
        node.env().sleep(PAUSE).await;
        assert!(lane.waits_for_room());
        assert_eq!(lane.mark_shard(MOVED, node.adopt(false)).await, Some(()));
        node.env().sleep(PAUSE * 20).await;
        (node.has_table(), lane.status().segments, lane.status().queued_bytes, lane.waits_for_room())
    };
    let node = Node::plain(OnDamage::Stop);
    assert_eq!(node.run(Crash::Power, steps), Some((false, 2, 0, false)));
}
