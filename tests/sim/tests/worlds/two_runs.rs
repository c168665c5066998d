//! An etcd keyspace with a second run over its full one, and value files.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use distribkv::inspect::Severity;
use distribkv_base::ids::{Index, NodeId, Revision, ShardId};
use distribkv_shard::ReplicaStatus;
use distribkv_shard::route::call;
use distribkv_shard::route::etcd::{After, Body, Request};
use distribkv_state::engine::table::{Footer, PAGE_BYTES};
use distribkv_state::mvcc::{Answer, Command, DeleteRange, KeyRange, LeaseId, OpResult, Put, Query, Range};
use sim::disk::Crash;
use sim::scenario::Scenario;

const GROUP: ShardId = ShardId(1);
const FIRST: NodeId = NodeId(1);
const THIRD: NodeId = NodeId(3);
/// Long enough for a due table to be written.
const SETTLE: Duration = Duration::from_millis(400);

struct Story {
    scenario: Scenario,
    /// The acknowledged keys, the last acknowledged entry and its revision.
    keys: BTreeMap<Bytes, Bytes>,
    index: Index,
    revision: Revision,
}

impl Story {
    /// Starts nodes that flush after 2 kB. A long key makes their full run too large to be rewritten by a
    /// flush.
    fn begin(nodes: u32, scrub_bytes_per_s: u64) -> Self {
        let scenario = Scenario::prepared_with(nodes, None, |config| {
            (config.snapshot_bytes_max, config.snapshot_keep_entries) = (2000, 0);
            (config.scrub_bytes_per_s, config.scrub_interval_s) = (scrub_bytes_per_s, 1);
            config.block_cache_bytes = 1;
        });
        scenario.cluster.nodes().into_iter().for_each(|node| scenario.cluster.boot(node));
        let mut story = Self { scenario, keys: BTreeMap::new(), index: Index(0), revision: Revision(1) };
        story.wait_until_equal();
        assert!(story.put("doomed", 1) && story.put("k".repeat(900).leak(), 1) && story.put("large", 30_000));
        story
    }

    /// Adds a run with a tombstone and a new key.
    fn with_recent(mut self) -> Self {
        self.delete("doomed");
        assert!(self.put("new", 2500));
        assert!(self.tables(FIRST).iter().filter(|(_, footer)| !footer.is_packed()).count() >= 2);
        self
    }

    fn call(&self, node: NodeId, request: Request) -> Option<(Revision, Body)> {
        let Scenario { world, cluster } = &self.scenario;
        let (request, at_most) = (call::Request::Ordered(Box::new(request)), Duration::from_secs(3));
        let answer = cluster.call(node.into(), GROUP, request, at_most);
        let ended = world.run(world.start(NodeId(2000)), at_most * 2, answer);
        world.crash(NodeId(2000));
        let answered = ended.ok()??.ok()?;
        let call::Body::Ordered(body) = answered.body else { panic!("{answered:?}") };
        Some((answered.revision, *body))
    }

    /// Returns whether a command was acknowledged.
    fn change(&mut self, command: Command) -> bool {
        let answer = self.call(FIRST, Request::Change(command));
        let Some((revision, Body::Changed { index, outcome: Ok(_) })) = answer else { return false };
        (self.revision, self.index) = (revision, index);
        self.scenario.pass(SETTLE);
        true
    }

    fn put(&mut self, key: &'static str, bytes: usize) -> bool {
        let value = Bytes::from(vec![b'v'; bytes]);
        let put = Put {
            key: key.into(),
            value: Some(value.clone()),
            lease: Some(LeaseId::NONE),
            wants_previous: false,
        };
        let is_acknowledged = self.change(Command::Put(put));
        self.keys.extend(is_acknowledged.then_some((key.into(), value)));
        is_acknowledged
    }

    fn delete(&mut self, key: &'static str) {
        let delete = DeleteRange { keys: KeyRange::single(key.into()), wants_previous: false };
        assert!(self.change(Command::DeleteRange(delete)));
        self.keys.remove(key.as_bytes());
    }

    /// Whether a node returns the keys of the last acknowledged revision. It may fail, but not be wrong.
    fn serves(&self, node: NodeId) -> bool {
        let range = Range { keys: KeyRange::all(), revision: Some(self.revision), ..Range::default() };
        let read = Request::Read {
            query: Query::Range { range, bytes_max: 1 << 20 },
            after: After::Applied(self.index),
        };
        let Some((_, body)) = self.call(node, read) else { return false };
        let Body::Read(Ok(Answer::Op(OpResult::Range(ranged)))) = body else { panic!("{body:?}") };
        assert!(
            ranged.kvs.iter().map(|kv| (&kv.key, &kv.value)).eq(&self.keys),
            "node {node} has other keys"
        );
        true
    }

    /// The table files of a node with their footers, oldest first.
    fn tables(&self, node: NodeId) -> Vec<(PathBuf, Footer)> {
        let dir = self.scenario.cluster.data_dir(node).join("lane-0");
        let files = self.scenario.cluster.machine(node).disk().files(&dir).into_iter();
        let tables = files.filter(|(name, _)| name.starts_with("table-00001")).map(|(name, bytes)| {
            let page = Bytes::copy_from_slice(&bytes[bytes.len() - PAGE_BYTES..]);
            (dir.join(name), Footer::decode(&page, bytes.len() as u64).expect("the table is complete"))
        });
        let mut tables: Vec<_> = tables.collect();
        tables.sort_by_key(|(_, footer)| footer.meta.applied);
        tables
    }

    fn replicas(&self) -> Vec<ReplicaStatus> {
        let replicas = self.scenario.cluster.reports().into_iter().flat_map(|(_, core)| core.replicas);
        replicas.filter(|replica| replica.shard == GROUP).collect()
    }

    fn wait_until_equal(&self) {
        let is_equal = (0..200).any(|_| {
            self.scenario.pass(Duration::from_millis(100));
            let all = self.replicas();
            let is_current =
                |of: &ReplicaStatus| of.applied_index >= self.index.max(Index(1)) && !of.is_state_damaged;
            all.len() == self.scenario.cluster.nodes().len()
                && all.iter().all(|of| is_current(of) && of.state_digest == all[0].state_digest)
        });
        assert!(is_equal, "{:?}", self.replicas());
    }

    fn is_clean(&self, node: NodeId) -> bool {
        let report = sim::inspect::check(&self.scenario.cluster, node).expect("the directory exists");
        report.findings.iter().all(|finding| finding.severity == Severity::Note)
    }
}

#[test]
fn a_crash_at_any_point_of_a_flush_loses_nothing() {
    // The stride is odd, so that both crash points of an operation are met.
    for point in (1..).step_by(3) {
        let mut story = Story::begin(1, 0);
        let cluster = story.scenario.cluster.clone();
        let (disk, crash) =
            (cluster.machine(FIRST).disk(), if point % 5 == 0 { Crash::Process } else { Crash::Power });
        let at = disk.points() + point;
        disk.crash_at(at, crash);
        let is_done =
            [2500, 15_000, 2400].into_iter().all(|bytes| story.put("new", bytes) && disk.points() < at);
        if is_done {
            return assert!(point > 50, "{point} points");
        }
        assert!(disk.points() >= at, "a Put failed before the crash");
        cluster.crash(FIRST, crash);
        assert!(story.is_clean(FIRST), "point {point}");
        cluster.boot(FIRST);
        story.wait_until_equal();
        assert!(story.serves(FIRST), "point {point}");
        story.scenario.pass(SETTLE);
        // A start keeps unreferenced files if the copies of the manifest differ. The next one removes them.
        cluster.crash(FIRST, Crash::Process);
        story.scenario.boot(FIRST.0);
        let report = sim::inspect::check(&cluster, FIRST).expect("the directory exists");
        let left = report.findings.iter().map(ToString::to_string).find(|text| text.contains("table-00001"));
        assert_eq!(left, None, "point {point} leaves a file behind");
    }
}

#[test]
fn a_lagging_follower_gets_the_files_of_an_idle_leader() {
    let mut story = Story::begin(3, 0).with_recent();
    story.scenario.cluster.crash(THIRD, Crash::Power);
    story.scenario.pass(Duration::from_secs(1));
    assert!(story.put("missed", 2500));
    story.scenario.cluster.boot(THIRD);
    story.wait_until_equal();
    assert!(story.serves(THIRD));
    story.scenario.pass(SETTLE);
    // The fetched runs, whose names differ from their salts, get another one above them.
    assert!(story.put("later", 2500));
    story.scenario.cluster.crash(THIRD, Crash::Power);
    assert!(story.is_clean(THIRD));
    story.scenario.cluster.boot(THIRD);
    story.wait_until_equal();
    assert!(story.serves(THIRD));
}

#[test]
fn damage_of_any_file_is_repaired() {
    let files = Story::begin(3, 0).with_recent().tables(THIRD).len();
    for (number, finder) in (0..files).flat_map(|number| ["start", "scrub", "read"].map(|by| (number, by))) {
        let story = Story::begin(3, if finder == "scrub" { 4 << 20 } else { 0 }).with_recent();
        let (cluster, (path, _)) = (&story.scenario.cluster, story.tables(THIRD).remove(number));
        cluster.crash(THIRD, Crash::Process);
        cluster.expect_damage(THIRD);
        let disk = cluster.machine(THIRD).disk();
        if finder == "start" {
            disk.lose_file(&path)
        } else {
            disk.flip_bit(&path, 4200, 3)
        }
        assert!(!story.is_clean(THIRD));
        story.scenario.boot(THIRD.0);
        if finder == "read" {
            story.serves(THIRD);
        }
        story.wait_until_equal();
        story.scenario.pass(SETTLE);
        assert!(story.is_clean(THIRD) && story.serves(THIRD), "table {number}, found by the {finder}");
        cluster.check_invariants().expect("the invariants of the cluster hold");
    }
}
