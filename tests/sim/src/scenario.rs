//! Small clusters for tests that script each step of a scenario.

mod placed;

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_base::planted::Planted;
use distribkv_base::slot::{shard_of, slot_of};
use distribkv_env::signal::AnswerReceiver;
use distribkv_shard::ReplicaStatus;
use distribkv_shard::route::call::{Answered, Body, Consistency, Failure, Request};
use distribkv_state::kv::{Command, Query, QueryAnswer, Write};

use crate::cluster::{Cluster, ClusterConfig, Ending};
use crate::disk::DiskConfig;
use crate::executor::{World, WorldConfig, WorldTime};
use crate::lane_image::{BatchImage, LaneImage};
use crate::network::NetworkConfig;
use crate::outage::lanes;
use crate::run::Options;

/// The only hashed shard of a scenario's cluster.
pub const SHARD: ShardId = ShardId(0);
/// The timeout of [`Scenario::wait`] and of calls.
pub const LONG: Duration = Duration::from_secs(20);
/// A cluster under the control of a test.
pub struct Scenario {
    /// The simulated world.
    pub world: World,
    pub cluster: Cluster,
}

/// The result of a call; `None` if the node stopped or the time ran out.
pub type Outcome = Option<Result<Answered, Failure>>;

impl Scenario {
    /// Starts three nodes with one shard, and waits until it has a leader.
    #[must_use]
    pub fn begin(planted: Option<&str>) -> Self {
        let scenario = Self::prepared(3, planted);
        scenario.cluster.nodes().into_iter().for_each(|node| scenario.cluster.boot(node));
        scenario.wait(|scenario| scenario.leader().is_some());
        scenario
    }

    /// Creates nodes with one shard, without starting them.
    #[must_use]
    pub fn prepared(nodes: u32, planted: Option<&str>) -> Self {
        Self::prepared_with(nodes, planted, |_| {})
    }

    /// Creates nodes with one shard and a changed configuration, without starting them.
    #[must_use]
    pub fn prepared_with(nodes: u32, planted: Option<&str>, change: impl FnOnce(&mut ClusterConfig)) -> Self {
        Self::with_spares(nodes, 0, planted, change)
    }

    /// Like [`Self::prepared_with`], with machines for nodes that join later.
    #[must_use]
    pub fn with_spares(
        nodes: u32,
        spares: u32,
        planted: Option<&str>,
        change: impl FnOnce(&mut ClusterConfig),
    ) -> Self {
        let mut options = Options::default();
        if let Some(name) = planted {
            crate::plant(&mut options, name).expect("the planted bug exists");
        }
        let world = World::new(WorldConfig::seeded(7));
        let mut config = ClusterConfig { planted: options.planted, ..Self::config(nodes) };
        change(&mut config);
        let cluster = Cluster::with_spares(&world, config, spares);
        Self { world, cluster }
    }

    pub(crate) fn config(nodes: u32) -> ClusterConfig {
        ClusterConfig {
            nodes,
            cores: 1,
            shards: 1,
            disk: DiskConfig::default(),
            network: NetworkConfig::reliable(100, 300),
            election: Duration::from_millis(200),
            lease_reads: false,
            segment_bytes: 128 << 10,
            batch_delay_us: 0,
            snapshot_bytes_max: 1 << 20,
            snapshot_keep_entries: 1000,
            block_cache_bytes: 64 << 10,
            memory_bytes: 0,
            snapshots_at_once_max: 4,
            fetches_at_once_max: 1,
            scrub_bytes_per_s: 4 << 20,
            scrub_interval_s: 3600,
            planted: Planted::NONE,
        }
    }

    /// A key of a shard that begins with a prefix.
    #[must_use]
    pub fn key_of(&self, shard: ShardId, prefix: &str) -> Bytes {
        key_of(shard, self.cluster.config().shards, prefix)
    }

    /// Starts a node and runs the simulation for 3 s, so that the other nodes can admit or refuse it.
    pub fn boot(&self, node: u32) {
        self.cluster.boot(NodeId(node));
        self.pass(Duration::from_secs(3));
    }

    /// The exit code of a node that exited by itself.
    #[must_use]
    pub fn exit_code(&self, node: u32) -> Option<i32> {
        match self.cluster.ending(NodeId(node)) {
            Ending::Exit { code, .. } => Some(code),
            Ending::None => None,
        }
    }

    /// Runs the simulation until a condition holds. Panics after [`LONG`].
    pub fn wait(&self, holds: impl Fn(&Self) -> bool) {
        let until = self.world.time() + LONG;
        self.world.run_until(until, || holds(self));
        assert!(holds(self), "the condition does not hold after {LONG:?}");
    }

    /// Runs the simulation for this time.
    pub fn pass(&self, time: Duration) {
        let until: WorldTime = self.world.time() + time;
        self.world.run_until(until, || false);
    }

    /// The leader, if all running nodes agree on one.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        let running = self.cluster.nodes().into_iter().filter(|node| self.cluster.is_up(*node));
        let mut leaders: Vec<_> = running
            .map(|node| self.cluster.directory(node).first().and_then(|(_, known)| known.leader))
            .collect();
        leaders.dedup();
        if leaders.len() == 1 { leaders[0] } else { None }
    }

    /// The other two of three nodes.
    #[must_use]
    pub fn others(&self, node: NodeId) -> [NodeId; 2] {
        let others: Vec<NodeId> = self.cluster.nodes().into_iter().filter(|other| *other != node).collect();
        [others[0], others[1]]
    }

    /// Makes a call at a node and waits for its result, `at_most` this long.
    pub fn call(&self, node: NodeId, request: Request, at_most: Duration) -> Outcome {
        self.finish(self.cluster.call(node.into(), SHARD, request, at_most), at_most)
    }

    /// Waits for the answer of a request whose timeout is `at_most`.
    pub fn finish<T: 'static>(&self, answer: AnswerReceiver<T>, at_most: Duration) -> Option<T> {
        let process = self.world.start(NodeId(2000));
        let ended = self.world.run(process, at_most * 2, answer);
        self.world.crash(NodeId(2000));
        ended.ok().flatten()
    }

    /// Appends to the key `k` through a node.
    pub fn append(&self, node: NodeId, value: &'static str) -> Outcome {
        self.call(node, append(value), LONG)
    }

    /// Changes the files in the first lane of a stopped node.
    pub fn damage(&self, node: NodeId, change: impl FnOnce(&mut LaneImage)) {
        let mut lane = lanes(&self.cluster, node).remove(0);
        change(&mut lane);
        lane.write(self.cluster.machine(node).disk());
        self.cluster.expect_damage(node);
    }

    /// Damages the batch with an entry of [`SHARD`].
    pub fn flip_entry(&self, node: NodeId, index: Index) {
        self.damage(node, |lane| {
            let mut batches = lane.batches();
            batches.retain(|batch| batch.entries.iter().any(|entry| (entry.0, entry.1) == (SHARD, index)));
            let batch = batches.pop().expect("the log has the entry");
            lane.file(&batch.file)[batch.bytes.end - 1] ^= 1;
        });
    }

    /// The value of `k` in a linearizable read through a node.
    pub fn value(&self, node: NodeId) -> Option<Bytes> {
        let query = Query::Get { key: Bytes::from_static(b"k") };
        let request = Request::Query { query, consistency: Consistency::Linearizable };
        match self.call(node, request, LONG) {
            Some(Ok(Answered { body: Body::Query(QueryAnswer::Get(found)), .. })) => {
                found.map(|found| found.value)
            }
            other => panic!("the read failed: {other:?}"),
        }
    }
}

/// A request that appends to the key `k`.
#[must_use]
pub fn append(value: &'static str) -> Request {
    let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(value.as_bytes()));
    let write = Write::Append { key, value, if_mod_revision: None };
    Request::Command(Command::Write { id: None, write })
}

/// Destroys the end of a log, from the last batch with an entry of [`SHARD`] on.
pub fn zero_last_batch_and_seal(lane: &mut LaneImage) {
    let batches = lane.batches();
    let has_entry = |batch: &BatchImage| batch.entries.iter().any(|entry| entry.0 == SHARD);
    for batch in &batches[batches.iter().rposition(has_entry).expect("the log has entries")..] {
        lane.file(&batch.file)[batch.bytes.clone()].fill(0);
    }
}

/// The status report of a node's replica of [`SHARD`].
#[must_use]
pub fn replica(scenario: &Scenario, node: NodeId) -> Option<ReplicaStatus> {
    let reports = scenario.cluster.reports();
    let (_, report) = reports.into_iter().find(|(of, _)| *of == node)?;
    report.replicas.into_iter().next()
}

/// Starts three nodes that write a table after a few entries and keep no log entries below it. The scrub is
/// off, so that files are only read when they are needed.
#[must_use]
pub fn with_small_tables() -> Scenario {
    let scenario = Scenario::prepared_with(3, None, |config| {
        config.snapshot_bytes_max = 2000;
        config.snapshot_keep_entries = 0;
        config.scrub_bytes_per_s = 0;
    });
    scenario.cluster.nodes().into_iter().for_each(|node| scenario.cluster.boot(node));
    scenario.wait(|scenario| scenario.leader().is_some());
    scenario
}

pub(crate) fn key_of(shard: ShardId, shards: u32, prefix: &str) -> Bytes {
    let mut keys = (0..u16::MAX).map(|number| Bytes::from(format!("{prefix}-{number}")));
    keys.find(|key| shard_of(slot_of(key), shards) == shard).expect("each shard has a key")
}
