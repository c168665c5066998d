//! Disks that fill up: refused writes, operations that continue, and recovery without help once there is
//! space.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_shard::route::call::{Answered, Body, Consistency, Failure, FailureKind, Request};
use distribkv_state::kv::{Change, Command, Operation, Previous, Query, QueryAnswer, Txn, Write, Writes};
use sim::cluster::{Cluster, ClusterConfig, Ending};
use sim::disk::{Crash, Disk, DiskConfig};
use sim::executor::{World, WorldConfig};
use sim::marks::Mark;
use sim::network::NetworkConfig;
use sim::random::Random;
use sim::run::Options;

const SHARD: ShardId = ShardId(0);
const LONG: Duration = Duration::from_secs(20);
const VALUE_BYTES: usize = 4000;
const MIB: u64 = 1 << 20;
/// The longest time until the cluster serves again after space is freed.
const RESUME_MAX: Duration = Duration::from_secs(8);

/// A cluster with one shard on small disks, and the results of its client's changes. `SIM_SEED=N` selects
/// another seed.
struct Story {
    world: World,
    cluster: Cluster,
    /// The possible values of each key, `None` for a deleted one. There are several if the outcome of a
    /// change is unknown.
    expected: BTreeMap<u32, Vec<Option<u32>>>,
    last: u32,
    /// Whether a change has waited for space until its deadline.
    has_waited: bool,
}

type Outcome = Option<Result<Answered, Failure>>;

impl Story {
    fn begin(nodes: u32, capacity_bytes: u64) -> Self {
        Self::begin_in(seed(), nodes, capacity_bytes)
    }

    fn begin_in(seed: u64, nodes: u32, capacity_bytes: u64) -> Self {
        let story = Self::prepared(seed, nodes, capacity_bytes);
        story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
        story.wait(LONG, |story| story.leader().is_some());
        story
    }

    /// New nodes that are not started yet.
    fn prepared(seed: u64, nodes: u32, capacity_bytes: u64) -> Self {
        let world = World::new(WorldConfig::seeded(seed));
        let config = ClusterConfig {
            nodes,
            cores: 1,
            shards: 1,
            disk: DiskConfig { capacity_bytes, ..DiskConfig::default() },
            network: NetworkConfig::reliable(100, 300),
            election: Duration::from_millis(200),
            lease_reads: false,
            segment_bytes: 128 << 10,
            batch_delay_us: 0,
            snapshot_bytes_max: 64 << 10,
            snapshot_keep_entries: 0,
            block_cache_bytes: 64 << 10,
            memory_bytes: 0,
            snapshots_at_once_max: 4,
            fetches_at_once_max: 1,
            scrub_bytes_per_s: 4 << 20,
            scrub_interval_s: 3600,
            planted: Options::default().planted,
        };
        let cluster = Cluster::new(&world, config);
        Self { world, cluster, expected: BTreeMap::new(), last: 0, has_waited: false }
    }

    fn disk(&self, node: u32) -> &Disk {
        self.cluster.machine(NodeId(node)).disk()
    }

    /// Sets the free space of a disk.
    fn leave_free(&self, node: u32, bytes: u64) {
        let (used, _) = self.disk(node).bytes_used_and_cached();
        self.disk(node).configure(|disk| disk.capacity_bytes = used + bytes);
    }

    fn wait(&self, at_most: Duration, holds: impl Fn(&Self) -> bool) {
        self.world.run_until(self.world.time() + at_most, || holds(self));
        assert!(holds(self), "the expected state is not reached within {at_most:?}");
    }

    fn leader(&self) -> Option<NodeId> {
        let known = self.cluster.nodes().into_iter().map(|node| self.cluster.directory(node));
        let mut leaders: Vec<_> =
            known.map(|known| known.first().and_then(|(_, known)| known.leader)).collect();
        leaders.dedup();
        if leaders.len() == 1 { leaders[0] } else { None }
    }

    fn call(&self, request: Request, at_most: Duration) -> Outcome {
        let answer = self.cluster.call(NodeId(1).into(), SHARD, request, at_most);
        let group = self.world.start(NodeId(2000));
        let ended = self.world.run(group, at_most * 2, answer);
        self.world.crash(NodeId(2000));
        ended.ok().flatten()
    }

    /// Writes, and retries while the shard waits for a snapshot.
    fn write(&self, write: Write) -> Outcome {
        let request = Request::Command(Command::Write { id: None, write });
        let until = self.world.time() + LONG;
        loop {
            let outcome = self.call(request.clone(), LONG);
            let is_early = matches!(&outcome, Some(Err(Failure { kind: FailureKind::Overloaded, .. })));
            if !is_early || self.world.time() > until {
                return outcome;
            }
            self.world.run_for(Duration::from_millis(20));
        }
    }

    /// Puts a key. Returns false if it is refused because of a full disk; panics on any other error.
    fn put(&mut self, key: u32) -> bool {
        self.last += 1;
        let outcome = self.write(put(key, self.last));
        self.record(key, Some(self.last), outcome)
    }

    /// Deletes a key. Returns false if that is refused because of a full disk.
    fn delete(&mut self, key: u32) -> bool {
        let write = Write::Delete { key: name(key), if_mod_revision: None, return_previous: Previous::Omit };
        let outcome = self.write(write);
        self.record(key, None, outcome)
    }

    /// Records the possible values of a key after a change. Returns whether the change succeeded.
    fn record(&mut self, key: u32, after: Option<u32>, outcome: Outcome) -> bool {
        match outcome {
            Some(Ok(_)) => {
                self.expected.insert(key, vec![after]);
                true
            }
            // One change may be in flight at the moment when the disk fills up. It is logged once there is
            // space again. All later ones are refused.
            Some(Err(Failure { kind: FailureKind::DeadlineExceeded, .. })) if !self.has_waited => {
                self.has_waited = true;
                self.expected.entry(key).or_insert_with(|| vec![None]).push(after);
                // The shard still has a leader meanwhile, since it answers a read.
                self.value(key);
                false
            }
            refused => {
                assert_full(refused);
                false
            }
        }
    }

    /// Puts keys from `first` on until one is refused, and returns that key.
    fn fill(&mut self, first: u32) -> u32 {
        (first..first + 5000).find(|key| !self.put(*key)).expect("the disk is small")
    }

    fn value(&self, key: u32) -> Option<Bytes> {
        let request =
            Request::Query { query: Query::Get { key: name(key) }, consistency: Consistency::Linearizable };
        match self.call(request, LONG) {
            Some(Ok(Answered { body: Body::Query(QueryAnswer::Get(found)), .. })) => {
                found.map(|found| found.value)
            }
            other => panic!("the read of key {key} failed: {other:?}"),
        }
    }

    /// Asserts that every key has an expected value, that no node has exited, and that the cluster's
    /// invariants hold.
    fn check(&self) {
        for (&key, expected) in &self.expected {
            let found = self.value(key);
            assert!(
                expected.iter().any(|expected| expected.map(value) == found),
                "key {key} has none of the expected values {expected:?}"
            );
        }
        for node in self.cluster.nodes() {
            assert_eq!(self.cluster.ending(node), Ending::None, "node {node}");
        }
        if let Err(broken) = self.cluster.check_invariants() {
            panic!("{broken}");
        }
    }

    /// Waits until a put succeeds again.
    fn wait_for_puts(&mut self) {
        let until = self.world.time() + RESUME_MAX;
        while !self.put(1_000_000) {
            assert!(self.world.time() < until, "no put succeeds {RESUME_MAX:?} after space was freed");
            self.world.run_for(Duration::from_millis(50));
        }
    }

    /// Waits until a put succeeds again and no node reports a full disk.
    fn wait_until_serving(&mut self) {
        self.wait_for_puts();
        // Puts need only a quorum with space. The remaining nodes update their status a little later.
        let is_full =
            |story: &Self| story.cluster.reports().iter().any(|(_, core)| core.lanes[0].is_disk_full);
        self.wait(RESUME_MAX, |story| !is_full(story));
    }
}

/// The seed of most tests here.
fn seed() -> u64 {
    number_of("SIM_SEED").unwrap_or(11)
}

fn number_of(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().and_then(|text| text.parse().ok())
}

fn name(key: u32) -> Bytes {
    format!("key-{key:07}").into()
}

/// A value that cannot be compressed.
fn value(number: u32) -> Bytes {
    let mut random = Random::new(number.into());
    (0..VALUE_BYTES / 8).flat_map(|_| random.draw().to_le_bytes()).collect()
}

fn put(key: u32, number: u32) -> Write {
    let (key, value) = (name(key), value(number));
    Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit }
}

fn assert_full(outcome: Outcome) {
    match outcome {
        Some(Err(Failure { kind: FailureKind::DiskFull { needed, .. }, .. })) => {
            assert!(needed > 0, "a refusal names the space that it needs");
        }
        Some(Err(Failure { kind: FailureKind::QuorumDiskFull, .. })) => {}
        other => panic!("expected a refusal because of a full disk: {other:?}"),
    }
}

#[test]
fn growing_writes_are_refused_below_the_watermark_and_deletes_free_space() {
    for (seed, nodes) in (seed()..).zip([1, 3, 1, 3, 1, 1]) {
        let mut story = Story::begin_in(seed, nodes, 6 * MIB);
        let end = story.fill(0);
        assert!(end > 300, "only {end} keys filled the disk");
        let refused = story.write(put(end, 0));
        if let Some(Err(Failure { kind: FailureKind::DiskFull { free, needed }, .. })) = &refused {
            assert!(free < needed, "{free} bytes are free, {needed} are needed");
        }
        assert_full(refused);
        let grows = Operation::Append { key: name(0), value: name(0) };
        let reads = Operation::Get { key: name(0) };
        let txn = |then| Write::Txn(Txn { then: vec![then], ..Txn::default() });
        assert_full(story.write(txn(grows)));
        assert!(
            story.write(txn(reads)).is_some_and(|outcome| outcome.is_ok()),
            "a transaction that only reads must succeed"
        );
        // The leader itself may have space if the refusal is due to a quorum without space.
        assert!(
            story.cluster.reports().iter().any(|(_, core)| core.lanes[0].is_disk_full),
            "no node reports a full disk"
        );
        let session = story.call(Request::Command(Command::OpenSession { ttl_ms: 0 }), LONG);
        assert!(session.is_some_and(|outcome| outcome.is_ok()), "a session can be opened");
        let leader = story.leader().expect("the shard has a leader");
        let (before, _) = story.disk(leader.0).bytes_used_and_cached();
        for key in 0..end * 3 / 4 {
            assert!(story.delete(key), "key {key} cannot be deleted");
        }
        story.wait_until_serving();
        let (after, _) = story.disk(leader.0).bytes_used_and_cached();
        assert!(after < before - MIB, "{before} bytes were used before the deletes, {after} after");
        story.check();
    }
}

/// The steps of the shard's clock would otherwise fill the rest of the log, which deletes need.
#[test]
fn expiry_pauses_while_no_flush_fits() {
    let mut story = Story::begin(1, 16 * MIB);
    let set_ttl = |story: &Story| {
        let change = Change::SetTtl { key: name(0), ttl_ms: 20_000, if_mod_revision: None };
        story.call(Request::Command(Command::Batch { id: None, writes: Writes([change].into()) }), LONG)
    };
    assert!(story.put(0) && story.put(1), "the disk has space");
    assert!(matches!(set_ttl(&story), Some(Ok(_))), "the disk has space");
    story.leave_free(1, 0);
    story.world.run_for(Duration::from_secs(60));
    assert_full(set_ttl(&story));
    assert!(story.value(0).is_some(), "a key that cannot be renewed has expired");
    assert!(story.delete(1), "the log has no room for a delete");

    story.leave_free(1, 16 * MIB);
    story.wait_until_serving();
    story.world.run_for(Duration::from_secs(25));
    story.expected.insert(0, vec![None]);
    story.check();
}

#[test]
fn a_completely_full_disk_stops_no_node_and_service_resumes() {
    for nodes in [1, 3] {
        let mut story = Story::begin(nodes, 16 * MIB);
        (0..200).for_each(|key| assert!(story.put(key), "the disk has space"));
        // Waits until no snapshot is in progress, since the removal of its predecessor would free space.
        story.world.run_for(Duration::from_secs(5));
        (1..=nodes).for_each(|node| story.leave_free(node, 0));
        // An idle core checks its disk rarely.
        story.world.run_for(Duration::from_secs(3));
        assert!(!story.put(200), "the disk is full");
        // Deletes are logged until the preallocated segments are full.
        let deleted = (0..200).take_while(|key| story.delete(*key)).count();
        assert!((20..200).contains(&deleted), "unexpected number of logged deletes: {deleted}");
        story.world.run_for(Duration::from_secs(5));
        // In a cluster of three, a node with some reserve left may have become the leader.
        assert!(nodes > 1 || !story.delete(199), "the reserve must be used up");
        assert!(story.leader().is_some(), "the shard must keep a leader for reads");
        story.check();
        (1..=nodes).for_each(|node| story.disk(node).configure(|disk| disk.capacity_bytes = 16 * MIB));
        story.wait_until_serving();
        assert!(story.delete(199));
        story.check();
    }
}

/// The disk fills up at successive operations: in the middle of a batch, a segment, a snapshot or a manifest.
/// With seed 24, this happens once right after a write was proposed, which then waits for space.
#[test]
fn a_disk_may_fill_up_at_any_operation() {
    for (seed, moment) in [seed(), 24].into_iter().flat_map(|seed| (0..80).map(move |moment| (seed, moment)))
    {
        let mut story = Story::begin_in(seed, 1, 16 * MIB);
        (0..20).for_each(|key| assert!(story.put(key), "the disk has space"));
        let disk = story.disk(1).clone();
        let moment_at = disk.operations() + 3 * moment;
        for key in 20..100 {
            if disk.operations() >= moment_at && disk.free_bytes() > MIB {
                story.leave_free(1, 4096 * (moment % 5));
            }
            story.put(key % 70);
        }
        story.world.run_for(Duration::from_secs(2));
        disk.configure(|disk| disk.capacity_bytes = 16 * MIB);
        story.wait_until_serving();
        story.check();
    }
}

#[test]
fn a_follower_with_a_full_disk_delays_no_write_and_catches_up_later() {
    let mut story = Story::begin(3, 16 * MIB);
    (0..50).for_each(|key| assert!(story.put(key), "the disk has space"));
    let follower = story.leader().map_or(1, |leader| leader.0 % 3 + 1);
    story.leave_free(follower, 0);
    (0..400).for_each(|key| assert!(story.put(key % 100), "two of three nodes have space"));
    let applied = |story: &Story, node| {
        let reports = story.cluster.reports();
        let of_node = reports.iter().find(|(id, _)| *id == NodeId(node));
        of_node.map(|(_, core)| core.replicas[0].applied_index)
    };
    let leader = story.leader().expect("the shard has a leader").0;
    assert!(
        applied(&story, follower) < applied(&story, leader),
        "the follower must be behind while its disk is full"
    );
    story.disk(follower).configure(|disk| disk.capacity_bytes = 16 * MIB);
    story.wait(LONG, |story| applied(story, follower) >= applied(story, leader));
    story.check();
}

/// The other two nodes are a quorum, so leadership moves to one of them and writes are refused only briefly.
#[test]
fn a_leader_short_of_disk_space_transfers_leadership() {
    let mut story = Story::begin(3, 16 * MIB);
    (0..50).for_each(|key| assert!(story.put(key), "the disk has space"));
    let leader = story.leader().expect("the shard has a leader");
    story.leave_free(leader.0, MIB);
    story.wait(LONG, |story| story.leader().is_some_and(|now| now != leader));
    (0..100).for_each(|key| assert!(story.put(key), "two of three nodes have space"));
    story.disk(leader.0).configure(|disk| disk.capacity_bytes = 16 * MIB);
    story.check();
}

#[test]
fn no_write_fails_if_the_disk_of_a_new_leader_fills_up() {
    let mut story = Story::begin(3, 16 * MIB);
    story.world.run_for(Duration::from_secs(3));
    let next = NodeId(story.leader().expect("the shard has a leader").0 % 3 + 1);
    assert!(matches!(story.call(Request::Transfer { to: Some(next) }, LONG), Some(Ok(_))));
    story.leave_free(next.0, MIB);
    let until = story.world.time() + Duration::from_secs(1);
    while story.world.time() < until {
        assert!(story.put(0), "two of three nodes have space");
    }
    assert!(story.leader().is_some_and(|leader| leader != next));
    story.check();
}

#[test]
fn leadership_stays_in_place_if_all_disks_are_short_of_space() {
    let story = Story::begin(3, 16 * MIB);
    story.world.run_for(Duration::from_secs(3));
    (1..=3).for_each(|node| story.leave_free(node, MIB));
    let term = || story.cluster.directory(NodeId(1))[0].1.term;
    story.world.run_for(Duration::from_secs(1));
    let next = NodeId(story.leader().expect("the shard has a leader").0 % 3 + 1);
    let before = term();
    assert!(matches!(story.call(Request::Transfer { to: Some(next) }, LONG), Some(Ok(_))));
    story.world.run_for(Duration::from_secs(3));
    assert_eq!(term(), before.next());
}

/// The only other node has space, but cannot be elected without the vote of the leader.
#[test]
fn a_leader_with_a_full_disk_keeps_serving_reads_if_the_others_are_no_quorum() {
    let mut story = Story::begin(2, 16 * MIB);
    (0..20).for_each(|key| assert!(story.put(key), "the disk has space"));
    let leader = story.leader().expect("the shard has a leader");
    story.leave_free(leader.0, 0);
    // The calls are proposed at once, before the lack of space is noticed. They exceed a segment.
    let request = |key| Request::Command(Command::Write { id: None, write: put(key, 1) });
    let calls = (100..180).map(|key| story.cluster.call(leader.into(), SHARD, request(key), LONG));
    let _waiting: Vec<_> = calls.collect();
    for _ in 0..5 {
        story.world.run_for(Duration::from_secs(1));
        assert_eq!((story.value(0), story.leader()), (Some(value(1)), Some(leader)), "reads must continue");
    }
    story.disk(leader.0).configure(|disk| disk.capacity_bytes = 16 * MIB);
    story.wait_until_serving();
    story.check();
}

/// The leader has space, but a quorum has not. New writes must not use up the reserve of the followers.
#[test]
fn growing_writes_are_refused_if_a_quorum_is_short_of_disk_space() {
    let mut story = Story::begin(3, 16 * MIB);
    (0..50).for_each(|key| assert!(story.put(key), "the disk has space"));
    let leader = story.leader().expect("the shard has a leader");
    (1..=3).filter(|node| *node != leader.0).for_each(|node| story.leave_free(node, MIB));
    story.world.run_for(Duration::from_secs(1));
    let refused = story.write(put(0, 0));
    let kind = refused.and_then(Result::err).map(|failure| failure.kind);
    assert_eq!(kind, Some(FailureKind::QuorumDiskFull));
    assert_eq!(story.leader(), Some(leader), "the leader has space and keeps its role");
    assert!(story.delete(7), "deletes must succeed");
    (1..=3).for_each(|node| story.disk(node).configure(|disk| disk.capacity_bytes = 16 * MIB));
    story.wait_until_serving();
    story.check();
}

/// One follower is down and the other is short of space. Every accepted write would use up the reserve of the
/// latter.
#[test]
fn writes_leave_the_reserve_of_the_only_running_follower() {
    let mut story = Story::begin(3, 16 * MIB);
    (0..50).for_each(|key| assert!(story.put(key), "the disk has space"));
    let leader = story.leader().expect("the shard has a leader");
    let others: Vec<_> = (1..=3).map(NodeId).filter(|node| *node != leader).collect();
    // Calls go through node 1, so a node with another id is stopped.
    let (short, down) = (others[0], others[1]);
    story.cluster.crash(down, Crash::Process);
    story.leave_free(short.0, MIB);
    story.world.run_for(Duration::from_secs(3));
    let refused = story.write(put(0, 0));
    let kind = refused.and_then(Result::err).map(|failure| failure.kind);
    assert_eq!(kind, Some(FailureKind::QuorumDiskFull));
    assert!(story.delete(7), "deletes must succeed");
    story.cluster.boot(down);
    story.wait_for_puts();
    story.disk(short.0).configure(|disk| disk.capacity_bytes = 16 * MIB);
    story.wait_until_serving();
    story.check();
}

/// A node records the directories of its peers durably before they may vote. This needs no free space.
#[test]
fn a_new_node_records_its_peers_on_a_full_disk() {
    let mut story = Story::prepared(seed(), 3, 16 * MIB);
    story.cluster.boot(NodeId(1));
    story.world.run_for(Duration::from_secs(1));
    story.leave_free(1, 0);
    story.cluster.boot(NodeId(2));
    story.cluster.boot(NodeId(3));
    story.world.run_for(Duration::from_secs(5));
    assert!(story.cluster.nodes().into_iter().all(|node| story.cluster.may_vote(node)));
    assert_eq!(story.cluster.ending(NodeId(1)), Ending::None);
    story.disk(1).configure(|disk| disk.capacity_bytes = 16 * MIB);
    story.wait(LONG, |story| story.leader().is_some());
    story.wait_until_serving();
    story.check();
}

/// Random runs in which disks fill up in addition to all other faults.
#[test]
fn random_runs_with_full_disks_are_correct() {
    let seeds = 0..number_of("SIM_SEEDS").unwrap_or(24);
    crate::seeds::run_seeds("--full-disks", seeds, &[Mark::DiskFull, Mark::WriteRefusedForSpace]);
}
