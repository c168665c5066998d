//! The instance of a cluster: its creation under faults, restores, upgrades and strays. Most stories also run
//! with the planted bug that they detect.

use std::future::Future;
use std::time::Duration;

use distribkv_base::ids::{Instance, NodeId, ShardId};
use distribkv_client::wire::etcdserverpb::MemberListResponse;
use distribkv_raft::Body;
use distribkv_shard::route::parcel::Parcel;
use prost::Message as _;
use sim::cluster::{Cluster, Presence};
use sim::disk::Crash;
use sim::edges::{Edges, Follows, Request};
use sim::old_copy::OldCopy;
use sim::scenario::{LONG, Scenario};
use sim::strays::{Past, Strays};

use crate::members::{A, B, C, D, add, change};

const SECOND: Duration = Duration::from_secs(1);
const SYSTEM: ShardId = ShardId(2);
const FOUNDERS: [NodeId; 3] = [A, B, C];
/// The cluster id of the simulator's edges.
const CLUSTER_ID: u64 = 1;

fn detects(planted: &str, ends_well: fn(&Scenario) -> bool) {
    let story = Scenario::with_spares(3, 1, None, |_| {});
    assert_eq!((ends_well(&story), story.cluster.check_invariants()), (true, Ok(())));
    assert!(!ends_well(&Scenario::with_spares(3, 1, Some(planted), |_| {})), "{planted} has no effect");
}

fn boot(cluster: &Cluster) {
    cluster.nodes().into_iter().for_each(|node| cluster.boot(node));
}

fn cut_power(cluster: &Cluster) {
    cluster.nodes().into_iter().for_each(|node| cluster.crash(node, Crash::Power));
}

/// Waits until every node has an instance. `None`: they differ.
fn agreed(story: &Scenario, cluster: &Cluster) -> Option<Instance> {
    let all = || cluster.nodes().into_iter().map(|node| cluster.instance_of(node));
    story.wait(|_| all().all(|instance| instance.is_some()));
    cluster.instance_of(A).filter(|first| all().all(|instance| instance == Some(*first)))
}

fn answer_of<T: 'static>(story: &Scenario, answer: impl Future<Output = Option<T>> + 'static) -> T {
    let answered = story.world.run(story.world.start(NodeId(2000)), LONG, answer);
    story.world.crash(NodeId(2000));
    answered.ok().flatten().expect("the node answers")
}

/// The cluster id in an etcd header of a node; `None` if the call fails.
fn header_id(story: &Scenario, node: NodeId) -> Option<u64> {
    story.wait(|story| story.cluster.is_up(node));
    let edges = Edges::new(&story.world, &story.cluster, Follows { policy: false, keyspaces: false });
    edges.start_missing();
    let call = edges.call(node.into(), Request::new("", "/etcdserverpb.Cluster/MemberList", &()));
    let list = MemberListResponse::decode(answer_of(story, call).ok()?).expect("a list");
    Some(list.header.expect("a header").cluster_id)
}

/// Founds the cluster with the last version without instances.
fn found_without_instance(story: &Scenario) {
    FOUNDERS.into_iter().for_each(|node| story.cluster.install_version_without_instance(node));
    boot(&story.cluster);
    story.pass(2 * SECOND);
}

/// Stops the founders, and upgrades their directories.
fn upgrade(story: &Scenario) {
    cut_power(&story.cluster);
    FOUNDERS.into_iter().for_each(|node| story.cluster.upgrade_to_instance(node));
}

/// Founds the cluster, and keeps one founder from the system group.
fn found_without(story: &Scenario, late: NodeId) {
    story
        .cluster
        .drop_parcels(move |to, parcel| to == late && matches!(parcel, Parcel::Raft { shard: SYSTEM, .. }));
    boot(&story.cluster);
    story.pass(2 * SECOND);
    assert_eq!(FOUNDERS.map(|it| story.cluster.instance_of(it).is_none()), FOUNDERS.map(|it| it == late));
}

#[test]
fn a_proposal_that_is_lost_leaves_no_instance() {
    detects("InstanceStoredBeforeCommit", |story| {
        story.cluster.drop_parcels(|_, parcel| {
            let Parcel::Raft { shard: SYSTEM, message } = parcel else { return false };
            let Body::Append { entries, .. } = &message.body else { return false };
            entries.iter().any(|entry| entry.data.len() > 32)
        });
        boot(&story.cluster);
        story.pass(SECOND);
        let leader = story.cluster.directory(A)[2].1.leader.expect("heartbeats pass");
        story.cluster.crash(leader, Crash::Power);
        story.cluster.drop_parcels(|_, _| false);
        story.pass(2 * SECOND);
        story.cluster.boot(leader);
        agreed(story, &story.cluster).is_some()
    });
}

#[test]
fn a_power_failure_between_the_commit_and_the_files_keeps_the_instance() {
    detects("InstanceDrawnAgain", |story| {
        boot(&story.cluster);
        let learned = |node| story.cluster.runner_at(node, 0)?.0.node_instance().state().known();
        story.wait(|_| FOUNDERS.into_iter().any(|node| learned(node).is_some()));
        let committed = FOUNDERS.into_iter().find_map(learned);
        cut_power(&story.cluster);
        boot(&story.cluster);
        agreed(story, &story.cluster) == committed
    });
}

#[test]
fn a_crash_at_any_write_of_the_founding_ends_with_one_public_instance() {
    for point in 1.. {
        let story = Scenario::prepared(1, None);
        story.cluster.machine(A).disk().crash_at(point, Crash::Power);
        story.cluster.boot(A);
        story.wait(|story| !story.cluster.is_running(A) || story.cluster.instance_of(A).is_some());
        if story.cluster.is_running(A) {
            return assert!(point > 20, "only {point} points");
        }
        story.cluster.crash(A, Crash::Power);
        story.cluster.boot(A);
        assert!(agreed(&story, &story.cluster).is_some_and(|it| it.is_public), "point {point}");
    }
}

#[test]
fn a_founder_that_missed_the_commit_sends_no_header_until_it_knows() {
    detects("HeaderBeforeInstance", |story| {
        found_without(story, C);
        let early = header_id(story, C);
        // The handshakes of a restart are enough.
        story.cluster.restart_at(C, story.cluster.address(C));
        let instance = agreed(story, &story.cluster).expect("one instance");
        assert_eq!(FOUNDERS.map(|node| header_id(story, node)), [Some(instance.id); 3]);
        early.is_none()
    });
}

#[test]
fn a_founder_that_missed_the_commit_ignores_strays() {
    detects("InstanceTakenFromStray", |story| {
        let mut strays = Strays::found(&story.world, &story.cluster, Past::default());
        found_without(story, C);
        strays.start_in_place(A);
        strays.start_in_place(B);
        story.pass(SECOND);
        let is_unharmed = story.cluster.is_up(C) && story.cluster.instance_of(C).is_none();
        strays.leave();
        is_unharmed && agreed(story, &story.cluster).is_some()
    });
}

#[test]
fn each_restore_of_a_file_has_its_own_instance() {
    detects("InstanceKeptByRestore", |story| {
        boot(&story.cluster);
        let mut instances = vec![agreed(story, &story.cluster)];
        // A backup omits a system group that has no other key.
        assert_eq!(change(story, add(D)), Ok(()));
        let file = answer_of(story, story.cluster.backup(A.into())).expect("a backup");
        cut_power(&story.cluster);
        for _ in 0..2 {
            let restored = story.cluster.twin(None);
            FOUNDERS.into_iter().for_each(|node| restored.restore(&story.world, node, &file));
            boot(&restored);
            instances.push(agreed(story, &restored));
            cut_power(&restored);
            story.pass(SECOND);
        }
        assert!(instances.iter().all(|it| it.is_some_and(|it| it.is_public)), "{instances:?}");
        (0..3).all(|at| instances[at] != instances[(at + 1) % 3])
    });
}

#[test]
fn an_upgrade_keeps_the_id_of_the_headers() {
    detects("UpgradeChangesTimeline", |story| {
        found_without_instance(story);
        upgrade(story);
        story.cluster.boot(A);
        // The last founder starts after the instance is created.
        [B, C].into_iter().all(|node| {
            story.cluster.boot(node);
            let early = header_id(story, node);
            story.wait(|story| story.cluster.instance_of(node).is_some());
            [early, header_id(story, node)] == [Some(CLUSTER_ID); 2]
        })
    });
}

#[test]
fn an_upgraded_node_answers_without_a_quorum() {
    let story = Scenario::prepared(3, None);
    found_without_instance(&story);
    upgrade(&story);
    story.cluster.boot(A);
    assert_eq!((header_id(&story, A), story.cluster.instance_of(A)), (Some(CLUSTER_ID), None));
}

#[test]
fn the_catalog_and_a_joiner_have_the_instance_whichever_comes_first() {
    for is_upgraded in [false, true] {
        let story = Scenario::with_spares(3, 1, None, |_| {});
        if is_upgraded {
            found_without_instance(&story);
        } else {
            boot(&story.cluster);
            agreed(&story, &story.cluster);
        }
        assert_eq!(change(&story, add(D)), Ok(()));
        story.pass(SECOND);
        if is_upgraded {
            upgrade(&story);
            FOUNDERS.into_iter().for_each(|node| story.cluster.boot(node));
        }
        story.cluster.set_presence(D, Presence::Member);
        story.cluster.boot(D);
        let instance = agreed(&story, &story.cluster);
        let id = story.cluster.catalog().expect("the nodes run").instance;
        assert_eq!(instance, Some(Instance { id, is_public: !is_upgraded }));
    }
}

#[test]
fn a_damaged_file_is_replaced_and_changes_no_header() {
    let story = Scenario::begin(None);
    let id = header_id(&story, A).expect("a header");
    for names in [&["instance-a"][..], &["instance-a", "instance-b"]] {
        story.cluster.crash(A, Crash::Power);
        for name in names {
            story.cluster.machine(A).disk().flip_bit(&story.cluster.data_dir(A).join(name), 50, 0);
        }
        let verify = || sim::inspect::check(&story.cluster, A).expect("a directory").code();
        assert_eq!(verify(), 3);
        story.cluster.boot(A);
        assert_eq!(header_id(&story, A), Some(id));
        story.pass(SECOND);
        assert_eq!(verify(), 0);
    }
}

#[test]
fn old_copies_that_drew_another_instance_are_still_detected() {
    let story = Scenario::prepared(3, None);
    found_without_instance(&story);
    let copies = [A, B].map(|node| OldCopy::of(&story.cluster, node));
    upgrade(&story);
    boot(&story.cluster);
    let first = agreed(&story, &story.cluster);
    story.pass(SECOND);
    cut_power(&story.cluster);
    for copy in copies {
        copy.put_back(&story.cluster);
        story.boot(copy.node().0);
    }
    assert!(story.cluster.instance_of(A).is_some_and(|second| Some(second) != first));
    story.boot(C.0);
    assert_eq!([1, 2, 3].map(|node| story.exit_code(node)), [Some(20), Some(20), None]);
}
