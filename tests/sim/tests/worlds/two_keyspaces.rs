//! Two etcd keyspaces on one runner, which share its lane, its cache and its storage work.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{ClusterId, CoreId, Index, LaneId, NodeId, ShardId};
use distribkv_base::planted::Planted;
use distribkv_cluster::config::Cluster;
use distribkv_cluster::members::{Catalog, KeyspaceChange, NewGroup, Roster, SettingsChange};
use distribkv_cluster::place::{GroupKind, Layout, Place, UnknownGroup};
use distribkv_env::Env;
use distribkv_log::{Lane, LaneConfig, OnDamage};
use distribkv_raft::ReadMode;
use distribkv_shard::fair_queue::Cost;
use distribkv_shard::route::call::{Body, Consistency, FailureKind, Request};
use distribkv_shard::route::etcd::{self, After, Question};
use distribkv_shard::route::groups::Groups;
use distribkv_shard::tables::{NodePermits, Permits, Snapshots};
use distribkv_shard::{
    AutoCompaction, Config, Limits, ReplicaStart, Runner, Scrub, SnapshotAnswer, StartTable, Times, Wanted,
};
use distribkv_state::kv;
use distribkv_state::mvcc::{Answer, Command, KeyRange, LeaseId, OpResult, Query, Range};
use sim::disk::DiskConfig;
use sim::env::{Machine, SimEnv};
use sim::executor::{World, WorldConfig};

use crate::groups::{ask, change, put};

const FIRST: ShardId = ShardId(1);
const SECOND: ShardId = ShardId(3);
const LAYOUT: Layout = Layout { nodes: 1, shards: 1, lanes: 1, is_spread: false, cores: 1 };
const TIMEOUT: Duration = Duration::from_secs(5);

struct Node {
    env: SimEnv,
    runner: Runner<SimEnv>,
}

impl Node {
    async fn start(env: SimEnv) -> Self {
        let lane = LaneConfig {
            lane: LaneId(0),
            segment_bytes: 1 << 20,
            batch_bytes_max: 64 << 10,
            batch_delay: Duration::ZERO,
            queue_bytes_max: 1 << 20,
            seal_after: Duration::from_millis(10),
            was_there: false,
            damage: OnDamage::Stop,
            planted: Planted::NONE,
        };
        let (lane, _) = Lane::open(env.clone(), Path::new("/data/lane-0"), lane).await.expect("a new lane");
        let alone = Cluster { peers: vec!["localhost:1".into()], shards: 1, ..Cluster::default() };
        let create = KeyspaceChange::Create(NewGroup { request: 1, id: 1, settings: <_>::default() });
        let catalog =
            Catalog::founding(ClusterId(1), &alone).changed_keyspace("second", &create).expect("a free name");
        let groups = Groups::of_catalog(&LAYOUT, &catalog);
        let config = Config {
            place: Place { node: NodeId(1), core: CoreId(0) },
            incarnation: 1,
            layout: LAYOUT,
            members: Roster::new(catalog.into()),
            times: Times::of(Duration::from_millis(200), Duration::from_millis(20)),
            limits: Limits::default(),
            read_mode: ReadMode::ReadIndex,
            kv: kv::Limits::DEFAULT,
            snapshots: Snapshots {
                changes_bytes_max: 1 << 20,
                changes_bytes_min: 1 << 20,
                ..Snapshots::default()
            },
            permits: NodePermits { snapshots: Permits::new(1, 1), fetches: Permits::new(1, 1) },
            disk_reserve_bytes: 0,
            auto_compaction: AutoCompaction::Off,
            scrub: Scrub::default(),
            planted: Planted::NONE,
        };
        let start = |shard| ReplicaStart { shard, recovered: <_>::default(), table: StartTable::None };
        let starts = groups.ids().map(start).collect();
        let lanes = BTreeMap::from([(LaneId(0), lane)]);
        let runner = Runner::new(env.clone(), config, lanes, starts).expect("new replicas");
        runner.entitle();
        let running = runner.clone().run();
        env.spawn(async move { running.await.expect("the disk works") });
        Self { env, runner }
    }

    /// Returns the revision and the result of a call.
    async fn call(&self, group: ShardId, request: Request) -> (u64, etcd::Body) {
        let answered = self.runner.call(group, request, self.env.now() + TIMEOUT).await.expect("an answer");
        let Body::Ordered(body) = answered.body else { panic!("a native answer") };
        (answered.revision.0, *body)
    }

    /// The lengths of all values, in the order of their keys.
    async fn lengths(&self, group: ShardId) -> Vec<usize> {
        let range = Range { keys: KeyRange::all(), ..Range::default() };
        let read = etcd::Request::Read {
            query: Query::Range { range, bytes_max: 1 << 20 },
            after: After::Applied(Index(0)),
        };
        let (_, body) = self.call(group, Request::Ordered(read.into())).await;
        let etcd::Body::Read(Ok(Answer::Op(OpResult::Range(ranged)))) = body else { panic!("{body:?}") };
        ranged.kvs.iter().map(|kv| kv.value.len()).collect()
    }
}

fn run(test: impl AsyncFnOnce(Node) + 'static) {
    let world = World::new(WorldConfig::seeded(1));
    let machine = Machine::new(&world, NodeId(1), DiskConfig::default());
    machine.disk().prepare_dir(Path::new("/data"));
    let process = machine.boot();
    let env = machine.env(CoreId(0));
    let ended = world.run(process, Duration::from_secs(60), async { test(Node::start(env).await).await });
    assert!(ended.is_ok(), "the test did not end");
}

#[test]
fn keys_and_revisions_stay_apart_in_memory_and_in_files() {
    run(async |node| {
        // Both keyspaces give their first large value the same id.
        assert_eq!(node.call(FIRST, put("a", 1000)).await.0, 2);
        assert_eq!(node.call(FIRST, put("b", 1)).await.0, 3);
        assert_eq!(node.call(SECOND, put("a", 2000)).await.0, 2);
        for group in [FIRST, SECOND] {
            let answer = node.runner.ask_snapshot(group, Wanted::Applied, TIMEOUT).await;
            assert!(
                matches!(&answer, Some(SnapshotAnswer::Durable(Some(it))) if it.files.values.len() == 1),
                "{answer:?}"
            );
            assert_eq!(node.lengths(FIRST).await, [1000, 1]);
            assert_eq!(node.lengths(SECOND).await, [2000]);
        }
    });
}

#[test]
fn a_lease_expires_only_in_its_keyspace() {
    run(async |node| {
        let lease = LeaseId(7);
        node.call(FIRST, change(Command::Grant { lease, ttl: 60 })).await;
        node.call(SECOND, change(Command::Grant { lease, ttl: 2 })).await;
        for of_second in [vec![lease], vec![]] {
            assert_eq!(node.call(FIRST, ask(Question::Leases)).await.1, etcd::Body::Leases(vec![lease]));
            assert_eq!(node.call(SECOND, ask(Question::Leases)).await.1, etcd::Body::Leases(of_second));
            node.env.sleep(Duration::from_secs(5)).await;
        }
    });
}

#[test]
fn a_request_for_another_api_or_an_unknown_group_is_not_executed() {
    assert_eq!(Groups::of(&LAYOUT).get(SECOND), Err(UnknownGroup(SECOND)));
    assert_eq!(GroupKind::find(SECOND, 1), Err(UnknownGroup(SECOND)));
    run(async |node| {
        let native = Request::Query {
            query: kv::Query::Txn(kv::ReadTxn::default()),
            consistency: Consistency::Linearizable,
        };
        for (group, request) in [(SECOND, native), (ShardId(0), put("a", 1)), (ShardId(4), put("a", 1))] {
            let failure =
                node.runner.call(group, request, node.env.now() + TIMEOUT).await.expect_err("no answer");
            let expected = if group > SECOND { FailureKind::ShuttingDown } else { FailureKind::NoLeader };
            assert_eq!(failure.kind, expected, "group {group}");
        }
        assert!(node.runner.report().replicas.iter().all(|replica| replica.last_index == Index(1)));
    });
}

#[test]
fn busy_keyspaces_share_their_core_by_the_weights_of_the_catalog() {
    run(async |node| {
        let weight = SettingsChange { weight: Some(400.try_into().ok()), ..SettingsChange::default() };
        let catalog = node.runner.members().changed_keyspace("second", &KeyspaceChange::Update(weight));
        node.runner.set_members(&catalog.expect("it exists"));
        let done = [FIRST, SECOND].map(|group| {
            let done = Rc::new(Cell::new(0_u32));
            for _ in 0..100 {
                let (account, env, done) = (node.runner.account(group), node.env.clone(), Rc::clone(&done));
                node.env.spawn(async move {
                    loop {
                        if let Some(turn) = account.admit(Cost::of_sending(256 << 10), env.now()) {
                            turn.await;
                        }
                        done.update(|done| done + 1);
                    }
                });
            }
            done
        });
        node.env.sleep(Duration::from_millis(20)).await;
        let [first, second] = done.map(|done| done.get());
        assert!(first > 1000 && (first * 38..first * 42).contains(&(second * 10)), "{first} and {second}");
    });
}
