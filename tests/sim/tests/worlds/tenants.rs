//! Created keyspaces at moments that random runs rarely hit. Most stories also run with the planted bug that
//! they detect.

use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{NodeId, Revision, ShardId};
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_cluster::members::{Catalog, KeyspaceChange, NewGroup};
use distribkv_env::signal::AnswerReceiver;
use distribkv_shard::Role;
use distribkv_shard::route::parcel::Parcel;
use distribkv_state::auth::ROOT;
use distribkv_state::mvcc::{Import, KeyValue};
use prost::Message;
use sim::cluster::AdminStep;
use sim::disk::Crash;
use sim::edges::{Edges, Follows, Outcome, Request, SNAPSHOT};
use sim::scenario::{LONG, Scenario};

use crate::groups::replica_of;
use crate::members::{A, B, C};

const SECOND: Duration = Duration::from_secs(1);
/// The first group of the keyspace `a`, and the one that replaces it. Node A is their preferred leader.
const GROUP: ShardId = ShardId(3);
const RESTORED: ShardId = ShardId(1003);
const UNAUTHENTICATED: i32 = 16;

/// Three nodes with the keyspace `a`.
struct Story {
    scenario: Scenario,
    edges: Edges,
}

fn detects(planted: &str, ends_well: fn(&Story) -> bool) {
    assert!(ends_well(&Story::begin(None)));
    assert!(!ends_well(&Story::begin(Some(planted))), "{planted} has no effect");
}

fn new_group(id: u64) -> NewGroup {
    NewGroup { request: id, id, settings: <_>::default() }
}

fn request(keyspace: &'static str, path: &'static str, message: &impl Message) -> Request {
    Request { keyspace, ..Request::new(ROOT, path, message) }
}

fn count_request(keyspace: &'static str, serializable: bool) -> Request {
    let all = pb::RangeRequest { key: "a".into(), range_end: "z".into(), serializable, ..<_>::default() };
    request(keyspace, "/etcdserverpb.KV/Range", &all)
}

impl Story {
    fn begin(planted: Option<&str>) -> Self {
        let story = Self::without_keyspace(planted);
        story.change("a", KeyspaceChange::Create(new_group(1)));
        story
    }

    fn without_keyspace(planted: Option<&str>) -> Self {
        let scenario = Scenario::with_spares(3, 1, planted, |_| {});
        let edges = Edges::new(&scenario.world, &scenario.cluster, Follows { policy: true, keyspaces: true });
        scenario.cluster.nodes().into_iter().for_each(|node| scenario.cluster.boot(node));
        scenario.pass(3 * SECOND);
        Self { scenario, edges }
    }

    fn wipe_and_recover(&self, node: NodeId) {
        self.scenario.cluster.crash(node, Crash::Power);
        self.scenario.pass(SECOND);
        self.scenario.cluster.replace_data_dir(node);
        self.scenario.cluster.boot_to_recover(node);
        self.scenario.pass(3 * SECOND);
    }

    fn wait_for<T: 'static>(&self, answer: AnswerReceiver<T>) -> T {
        let (world, client) = (&self.scenario.world, NodeId(2000));
        let ended = world.run(world.start(client), LONG, answer);
        world.crash(client);
        ended.ok().flatten().expect("the node answers")
    }

    fn take(&self, name: &'static str, step: AdminStep) -> Arc<Catalog> {
        self.wait_for(self.scenario.cluster.administer(C.into(), name, step)).expect("the step succeeds")
    }

    fn change(&self, name: &'static str, change: KeyspaceChange) {
        self.take(name, AdminStep::Change(change));
        self.scenario.pass(SECOND);
    }

    fn stage(&self) {
        self.change("a", KeyspaceChange::Stage { new: new_group(2), revision: 9, may_replace: true });
    }

    fn import(&self, key: &'static str) {
        let at = Revision(2);
        let kv =
            KeyValue { key: key.into(), create_revision: at, mod_revision: at, version: 1, ..<_>::default() };
        self.take("a", AdminStep::Import(RESTORED, Import { keys: vec![kv], ..Import::default() }));
        self.scenario.pass(SECOND);
    }

    fn switch(&self, keys: u64) {
        self.take("a", AdminStep::Verify { group: RESTORED, keys });
        self.change("a", KeyspaceChange::Switch { group: RESTORED, settings: <_>::default(), force: false });
    }

    fn call(&self, node: NodeId, request: Request) -> Outcome {
        self.edges.start_missing();
        self.wait_for(self.edges.call(node.into(), request))
    }

    fn put(&self, node: NodeId) -> Outcome {
        self.call(
            node,
            request("a", "/etcdserverpb.KV/Put", &pb::PutRequest { key: "k".into(), ..<_>::default() }),
        )
    }

    /// The number of keys in `a`, if the node answers.
    fn count(&self, node: NodeId, is_stale: bool) -> Option<i64> {
        let answer = self.call(node, count_request("a", is_stale)).ok()?;
        Some(pb::RangeResponse::decode(answer).expect("an answer").count)
    }

    fn add_root(&self, keyspace: &'static str, name: &str, password: &str) {
        let user = pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..<_>::default() };
        self.call(A, request(keyspace, "/etcdserverpb.Auth/UserAdd", &user)).expect("a new user");
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: ROOT.into() };
        self.call(A, request(keyspace, "/etcdserverpb.Auth/UserGrantRole", &grant)).expect("a role");
    }

    /// Loses all messages of a group from and to a node.
    fn isolate(&self, group: ShardId, node: NodeId) {
        self.scenario.cluster.drop_parcels(move |to, it| {
            let Parcel::Raft { shard, message } = it else { return false };
            *shard == group && [to, message.from].contains(&node)
        });
    }

    /// Only A and C get a new group's key. Then C loses it, and meets B, which has never had a leader.
    fn keeps_key(&self, restart_with_loss: fn(&Scenario)) -> bool {
        self.isolate(RESTORED, B);
        self.stage();
        self.import("k");
        self.switch(1);
        self.scenario.cluster.crash(C, Crash::Power);
        self.scenario.pass(SECOND);
        self.isolate(RESTORED, A);
        restart_with_loss(&self.scenario);
        self.scenario.pass(5 * SECOND);
        if replica_of(&self.scenario, B, RESTORED).expect("B runs").leader.is_some() {
            return false;
        }
        self.scenario.cluster.drop_parcels(|_, _| false);
        self.scenario.pass(3 * SECOND);
        self.count(C, false) == Some(1)
    }
}

#[test]
fn a_wiped_node_does_not_found_a_group_again() {
    detects("WipedNodeFoundsAgain", |story| {
        story.keeps_key(|scenario| {
            scenario.cluster.replace_data_dir(C);
            scenario.cluster.boot_to_recover(C);
        })
    });
}

#[test]
fn a_lost_lane_does_not_found_a_group_again() {
    detects("LostLaneFoundsAgain", |story| {
        story.keeps_key(|Scenario { cluster, .. }| {
            let (disk, lane) = (cluster.machine(C).disk(), &cluster.data_dirs(C)[1]);
            for name in disk.names(lane).expect("the lane exists") {
                disk.lose_file(&lane.join(name));
            }
            cluster.expect_damage(C);
            cluster.boot(C);
        })
    });
}

#[test]
fn a_delayed_catalog_deletes_no_later_keyspace() {
    detects("OutdatedCatalogDeletes", |story| {
        let Scenario { world, cluster } = &story.scenario;
        let outdated = cluster.catalog().expect("the nodes run");
        story.stage();
        cluster.runner_at(B, 0).expect("B runs").0.deliver(Parcel::Members(outdated));
        let is_deleted = || replica_of(&story.scenario, B, RESTORED).is_none();
        world.run_until(world.time() + SECOND, is_deleted);
        !is_deleted()
    });
}

#[test]
fn nodes_that_miss_a_switch_accept_no_write_for_the_old_group() {
    detects("SwitchedBeforeClosing", |story| {
        let Scenario { cluster, .. } = &story.scenario;
        story.stage();
        story.take("a", AdminStep::Verify { group: RESTORED, keys: 0 });
        assert!(story.put(A).is_ok());
        // C leads the system group. The others see its catalogs only when they poll their replicas.
        cluster.drop_parcels(|_, it| matches!(it, Parcel::Members(_)));
        let switch = KeyspaceChange::Switch { group: RESTORED, settings: <_>::default(), force: false };
        story.take("a", AdminStep::Change(switch));
        story.scenario.wait(|scenario| !scenario.cluster.groups().contains(&GROUP));
        assert!([A, B].iter().all(|node| replica_of(&story.scenario, *node, GROUP).is_some()));
        story.put(A).is_err()
    });
}

#[test]
fn a_token_is_valid_only_in_its_keyspace() {
    detects("ForeignTokenAccepted", |story| {
        story.change("b", KeyspaceChange::Create(new_group(2)));
        story.add_root("etcd", ROOT, "secret");
        story.call(A, request("etcd", "/etcdserverpb.Auth/AuthEnable", &())).expect("root exists");
        let login = pb::AuthenticateRequest { name: ROOT.into(), password: "secret".into() };
        ["etcd", "a"].into_iter().all(|own| {
            let answer = story.call(A, request(own, "/etcdserverpb.Auth/Authenticate", &login));
            let token = pb::AuthenticateResponse::decode(answer.expect("a login")).expect("an answer").token;
            ["etcd", "a", "b"].into_iter().all(|used| {
                let outcome =
                    story.call(B, Request { token: Some(token.clone()), ..count_request(used, false) });
                outcome.err() == (used != own).then_some(UNAUTHENTICATED)
            })
        })
    });
}

#[test]
fn a_snapshot_has_only_the_users_of_its_keyspace() {
    detects("SnapshotHasForeignUsers", |story| {
        story.add_root("etcd", "the-operator", "");
        story.add_root("a", "the-tenant", "");
        ["etcd", "a"].map(|keyspace| {
            let file = story.call(B, request(keyspace, SNAPSHOT, &())).expect("a snapshot");
            ["the-operator", "the-tenant"].map(|user| String::from_utf8_lossy(&file).contains(user))
        }) == [[true, false], [false, true]]
    });
}

#[test]
fn a_replica_with_a_part_of_a_snapshot_serves_no_stale_read() {
    let story = Story::begin(None);
    story.stage();
    story.import("k");
    story.isolate(RESTORED, B);
    story.import("l");
    story.switch(2);
    assert_eq!(story.count(B, true), None);
    story.isolate(RESTORED, C);
    story.scenario.pass(SECOND);
    assert_eq!([B, C].map(|node| story.count(node, true)), [Some(2); 2]);
}

#[test]
fn leaders_and_replicas_spread_over_nodes_and_cores() {
    let scenario = Scenario::with_spares(3, 1, None, |config| (config.cores, config.shards) = (3, 9));
    scenario.cluster.nodes().into_iter().for_each(|node| scenario.cluster.boot(node));
    scenario.pass(SECOND);
    for (id, name) in (1..).zip(["a", "b", "c", "d", "e", "f", "g", "h", "i"]) {
        drop(scenario.cluster.administer(
            A.into(),
            name,
            AdminStep::Change(KeyspaceChange::Create(new_group(id))),
        ));
        scenario.pass(SECOND / 4);
    }
    for (node, mut core) in scenario.cluster.reports() {
        core.replicas.retain(|replica| replica.shard > ShardId(10));
        let leaders = core.replicas.iter().filter(|replica| replica.role == Role::Leader).count();
        assert_eq!((core.replicas.len(), leaders), (3, 1), "node {node}");
    }
}

/// B has not bound its second directory when the group is founded. Only one disk is lost at a time.
#[test]
fn a_recovered_node_founds_a_group_that_is_created_while_it_is_down() {
    let story = Story::without_keyspace(None);
    story.wipe_and_recover(B);
    story.scenario.cluster.crash(B, Crash::Power);
    story.scenario.pass(SECOND);
    story.change("a", KeyspaceChange::Create(new_group(1)));
    story.put(A).expect("two founders are a quorum");
    story.wipe_and_recover(C);
    story.scenario.cluster.boot(B);
    story.scenario.pass(5 * SECOND);
    assert_eq!([A, B, C].map(|node| story.count(node, false)), [Some(1); 3]);
}

#[test]
fn a_drained_member_gets_no_leadership_back_until_it_restarts() {
    let story = Story::begin(None);
    let (scenario, cluster) = (&story.scenario, &story.scenario.cluster);
    let leader_after = |seconds: u32| {
        scenario.pass(seconds * SECOND);
        replica_of(scenario, C, GROUP).and_then(|it| it.leader)
    };
    let move_leader = |from, to: NodeId| {
        let message = pb::MoveLeaderRequest { target_id: to.0.into() };
        story.call(from, request("a", "/etcdserverpb.Maintenance/MoveLeader", &message)).expect("a transfer");
    };
    let restart = |node| {
        cluster.stop(node);
        scenario.wait(|_| !cluster.is_running(node));
        cluster.boot(node);
    };
    move_leader(A, C);
    assert_eq!(leader_after(35), Some(C));
    story.isolate(GROUP, A);
    scenario.pass(35 * SECOND);
    cluster.drop_parcels(|_, _| false);
    assert_eq!(leader_after(3), Some(C), "a partition has ended the hold");
    restart(C);
    assert_eq!(leader_after(35), Some(B));
    move_leader(B, A);
    assert_eq!(leader_after(1), Some(A));
    move_leader(A, B);
    restart(A);
    assert_eq!(leader_after(35), Some(A));
}
