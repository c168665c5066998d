//! A node's identity on disk: it is refused if it belongs to another node or is inconsistent, and a disk
//! failure never leaves a partial update.

use std::future::Future;
use std::path::Path;
use std::time::Duration;

use distribkv::host::exit::Exit;
use distribkv::host::open::{NodeConfig, open_identity, stable_hash};
use distribkv_base::ids::{ClusterId, CoreId, DirectoryId, NodeId};
use distribkv_cluster::config::Settings;
use distribkv_cluster::members::{Add, Catalog, Change};
use distribkv_env::Env as _;
use distribkv_log::metadata::identity::FORMAT_NODES_MAX;
use distribkv_log::metadata::identity::FreshIdentity;
use distribkv_log::metadata::starts::RANDOM_BITS;
use distribkv_log::{
    Identity, IdentityConfig, IdentityStore, LostDirectory, OpenError, PeerDirectory, RecordPeerError,
    RecoveredAt,
};
use sim::disk::{Crash, DiskConfig, Fault, Kind};
use sim::env::{Machine, SimEnv};
use sim::executor::{World, WorldConfig};

const DIR: &str = "/data/node-2";

const FRESH: IdentityConfig = IdentityConfig {
    node: NodeId(2),
    cluster: ClusterId(77),
    nodes: 3,
    shards: 8,
    lanes: 2,
    cluster_hash: 5,
    recovery: None,
};

type Opened = Result<(IdentityStore<SimEnv>, Identity), OpenError>;

async fn open(env: &SimEnv, fresh: impl Into<FreshIdentity>) -> Opened {
    IdentityStore::open_or_create(env.clone(), Path::new(DIR), fresh).await
}

fn start_count(identity: &Identity) -> u64 {
    identity.start_id >> RANDOM_BITS
}

/// The original directory of a node.
fn first(directory: u64) -> PeerDirectory {
    recovered(directory, 0)
}

/// The directory of a recovered node.
fn recovered(directory: u64, at: u64) -> PeerDirectory {
    PeerDirectory { directory: DirectoryId(directory), recovered_at: RecoveredAt(at) }
}

/// Runs one process on the machine, followed by a power failure.
fn run_process<F: Future<Output = ()> + 'static>(
    machine: &Machine,
    world: &World,
    process: impl FnOnce(SimEnv) -> F,
) {
    let group = machine.boot();
    let ended = world.run(group, Duration::from_secs(5), process(machine.env(CoreId(0))));
    assert!(ended.is_ok(), "{ended:?}");
    machine.crash(Crash::Power);
}

fn machine() -> (World, Machine) {
    let world = World::new(WorldConfig::seeded(1));
    let machine = Machine::new(&world, NodeId(2), DiskConfig::default());
    machine.disk().prepare_dir(Path::new("/data"));
    (world, machine)
}

fn refusal(opened: Opened) -> String {
    match opened {
        Ok((_, identity)) => panic!("it opened: {identity:?}"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn a_directory_belongs_to_one_node_of_one_cluster() {
    let (world, machine) = machine();
    run_process(&machine, &world, |env| async move {
        let (store, identity) = open(&env, FRESH).await.expect("the directory is new");
        assert_eq!((start_count(&identity), identity.entitled), (1, false));
        assert!(store.report().is_missing() && store.path().starts_with(DIR));
    });
    run_process(&machine, &world, |env| async move {
        let others = [
            (IdentityConfig { node: NodeId(3), ..FRESH }, "belongs to node 2, not to node 3"),
            (IdentityConfig { nodes: 5, ..FRESH }, "made with 3 nodes, not 5"),
            (IdentityConfig { shards: 16, ..FRESH }, "made with 8 shards, not 16"),
            (IdentityConfig { cluster: ClusterId(78), ..FRESH }, "belongs to cluster"),
        ];
        for (asked, expected) in others {
            let refusal = refusal(open(&env, asked).await);
            assert!(refusal.contains(expected), "{refusal}");
        }
        // The settings may change between starts, as may the layout of a new directory.
        let changed =
            FreshIdentity { config: IdentityConfig { lanes: 4, cluster_hash: 6, ..FRESH }, is_spread: true };
        let (store, identity) = open(&env, changed).await.expect("the identity matches");
        assert_eq!((identity.lanes, identity.cluster_hash, start_count(&identity)), (2, 6, 2));
        assert!(!identity.is_spread, "a directory keeps its layout");
        assert!(store.report().agree());
    });
}

#[test]
fn a_lost_identity_is_not_created_again_beside_lanes() {
    let (world, machine) = machine();
    machine.disk().prepare_dir(&Path::new(DIR).join("lane-0"));
    run_process(&machine, &world, |env| async move {
        let refusal = refusal(open(&env, FRESH).await);
        assert!(refusal.contains("identity-a") && refusal.contains("both copies are gone"), "{refusal}");
    });
}

#[test]
fn the_first_directory_of_each_existing_peer_is_recorded() {
    let (world, machine) = machine();
    run_process(&machine, &world, |env| async move {
        let (mut store, _) = open(&env, FRESH).await.expect("the directory is new");
        for node in [NodeId(0), NodeId(4), NodeId(FORMAT_NODES_MAX)] {
            let noted = store.record_peer(node, first(9)).await;
            assert!(matches!(noted, Err(RecordPeerError::NoSuchNode)), "node {node}: {noted:?}");
        }
        assert!(store.record_peer(NodeId(3), first(9)).await.is_ok());
        assert!(
            store.record_peer(NodeId(3), first(9)).await.is_ok(),
            "recording the same directory again must succeed"
        );
    });
    run_process(&machine, &world, |env| async move {
        let (mut store, identity) = open(&env, FRESH).await.expect("the identity matches");
        assert_eq!(identity.peers.get(&NodeId(3)), Some(&first(9)));
        let another = store.record_peer(NodeId(3), first(10)).await;
        let known = matches!(another, Err(RecordPeerError::AnotherKnown { known }) if known == first(9));
        assert!(known && store.identity().peers.len() == 1, "{another:?}");
    });
}

/// The directories that a node records for a peer that is recovered repeatedly, with outdated ones in
/// between.
#[test]
fn a_recovered_directory_replaces_only_older_ones() {
    let (world, machine) = machine();
    run_process(&machine, &world, |env| async move {
        let (mut store, _) = open(&env, FRESH).await.expect("the directory is new");
        for (noted, becomes) in [
            (first(9), first(9)),
            (recovered(10, 500), recovered(10, 500)),
            (first(9), recovered(10, 500)),
            (recovered(11, 700), recovered(11, 700)),
            (recovered(10, 500), recovered(11, 700)),
            (recovered(12, 700), recovered(11, 700)),
            (recovered(11, 800), recovered(11, 800)),
            (recovered(11, 700), recovered(11, 800)),
        ] {
            let is_noted = store.record_peer(NodeId(3), noted).await.is_ok();
            assert_eq!(is_noted, noted.directory == becomes.directory, "{noted:?}");
            assert_eq!(store.identity().peers.get(&NodeId(3)), Some(&becomes), "after {noted:?}");
        }
    });
    run_process(&machine, &world, |env| async move {
        let (_, identity) = open(&env, FRESH).await.expect("the identity matches");
        assert_eq!(identity.peers.get(&NodeId(3)), Some(&recovered(11, 800)), "the record must be durable");
    });
}

fn recovering(at: u64) -> IdentityConfig {
    let lost = LostDirectory { at: RecoveredAt(at), cluster: None };
    IdentityConfig { recovery: Some(lost), ..FRESH }
}

/// `--recover` permanently marks a new directory as recovered, and also one that may not vote yet. It has no
/// effect on one that may vote.
#[test]
fn only_a_directory_that_never_voted_can_be_recovered() {
    let (world, machine) = machine();
    run_process(&machine, &world, |env| async move {
        let (_, identity) = open(&env, FRESH).await.expect("the directory is new");
        assert!(!identity.is_recovered());
    });
    run_process(&machine, &world, |env| async move {
        let (_, identity) =
            open(&env, recovering(500)).await.expect("a directory without a vote can be recovered");
        assert_eq!((identity.recovered_at, start_count(&identity)), (RecoveredAt(500), 501));
    });
    run_process(&machine, &world, |env| async move {
        let (_, identity) = open(&env, FRESH).await.expect("the directory stays recovered");
        assert_eq!((identity.recovered_at, start_count(&identity)), (RecoveredAt(500), 502));
    });
    run_process(&machine, &world, |env| async move {
        let (mut store, identity) =
            open(&env, recovering(900)).await.expect("a directory without a vote can be recovered again");
        assert_eq!(
            (identity.recovered_at, start_count(&identity)),
            (RecoveredAt(900), 901),
            "the latest recovery must count"
        );
        store.entitle().await.expect("the disk works");
    });
    run_process(&machine, &world, |env| async move {
        let (_, identity) = open(&env, recovering(1000)).await.expect("the directory opens unchanged");
        assert_eq!((identity.recovered_at, start_count(&identity)), (RecoveredAt(900), 902));
        assert!(identity.entitled, "the directory must keep its right to vote");
    });
}

#[test]
fn recovery_of_an_intact_directory_is_refused() {
    let (world, machine) = machine();
    run_process(&machine, &world, |env| async move {
        let (mut store, _) = open(&env, FRESH).await.expect("the directory is new");
        store.entitle().await.expect("the disk works");
    });
    run_process(&machine, &world, |env| async move {
        let refusal = refusal(open(&env, recovering(500)).await);
        assert!(refusal.contains("this one is not") && refusal.contains("without --recover"), "{refusal}");
        let (_, identity) = open(&env, FRESH).await.expect("the directory is unchanged");
        assert_eq!((identity.is_recovered(), identity.entitled, start_count(&identity)), (false, true, 2));
    });
}

/// The history of starts outgrows its block on the way.
#[test]
fn starts_are_recorded_on_a_disk_without_a_free_block() {
    let (world, machine) = machine();
    for count in 1..600 {
        run_process(&machine, &world, |env| async move {
            let (mut store, identity) = open(&env, FRESH).await.expect("a start needs no space");
            assert_eq!(start_count(&identity), count);
            assert!(store.starts().is_saved(), "start {count}");
            assert!(store.starts().get().history.len() as u64 > count.min(400), "start {count}");
        });
        machine.disk().configure(|config| config.capacity_bytes = 0);
    }
}

/// Updates an identity on a disk with one failing operation. Updates that were reported as successful must
/// exist afterwards; the others may. Returns whether anything failed.
fn one_failure(kind: Kind, after: u64) -> bool {
    let (world, machine) = machine();
    run_process(&machine, &world, |env| async move {
        drop(open(&env, FRESH).await.expect("the directory is new"));
    });
    machine.disk().fail(Fault::Once { kind, after });
    let outcome = std::rc::Rc::new(std::cell::Cell::new((false, false, false)));
    let result = std::rc::Rc::clone(&outcome);
    run_process(&machine, &world, |env| async move {
        let Ok((mut store, _)) = open(&env, FRESH).await else { return };
        let noted = store.record_peer(NodeId(3), first(9)).await.is_ok();
        assert_eq!(
            store.identity().peers.contains_key(&NodeId(3)),
            noted,
            "memory must match the reported result"
        );
        let entitled = store.entitle().await.is_ok();
        assert_eq!(store.identity().entitled, entitled, "memory must match the reported result");
        result.set((true, noted, entitled));
        env.sleep(Duration::from_millis(1)).await;
    });
    machine.disk().heal();
    let (opened, noted, entitled) = outcome.get();
    run_process(&machine, &world, move |env| async move {
        let (store, identity) = open(&env, FRESH).await.expect("the disk works again");
        assert!(!store.report().is_damaged(), "{:?}", store.report());
        let directory = identity.peers.get(&NodeId(3)).copied();
        assert!(directory == Some(first(9)) || (!noted && directory.is_none()), "{directory:?}");
        assert!(identity.entitled || !entitled, "a right to vote was reported as durable and is missing");
    });
    !(opened && noted && entitled)
}

#[test]
fn a_successful_update_of_an_identity_survives_any_disk_failure() {
    for kind in [Kind::Open, Kind::Write, Kind::Sync, Kind::Names, Kind::SyncDir, Kind::Close] {
        let failed = (0..16).filter(|after| one_failure(kind, *after)).count();
        assert!(failed >= 3, "only {failed} failures of {kind:?}");
    }
}

/// Two processes took member 4. This node recorded the one that lost, and crashed after it wrote `members`.
#[test]
fn a_start_completes_an_interrupted_change_of_the_members() {
    let text = format!("[cluster]\npeers = ['a:1', 'b:2', 'c:3']\n[node]\nid = 2\ndata_dir = {DIR:?}");
    let settings = Settings::of_layers(&[("test".into(), text)]).expect("valid");
    let (world, machine) = machine();
    let node = NodeConfig::new(settings.clone(), 2);
    run_process(&machine, &world, |env| async move {
        let (mut store, identity) = open_identity(&env, &node).await.expect("a new directory");
        let add = Change::Add(Add { peer_urls: vec!["d:4".into()], ..Add::default() });
        let founders = Catalog::founding(identity.cluster, &node.settings.cluster);
        let mut catalog = founders.changed(&add, &[]).expect("valid");
        let unbound = catalog.directories();
        store.set_members(catalog.encode(), &unbound).await.expect("the disk works");
        store.record_peer(NodeId(4), first(8)).await.expect("the first directory");
        catalog.members[3].binding = Some(first(9).into());
        store.set_members(catalog.encode(), &unbound).await.expect("the disk works");
    });
    run_process(&machine, &world, |env| async move {
        let (mut store, _) = open_identity(&env, &NodeConfig::new(settings, 2)).await.expect("intact");
        store.record_peer(NodeId(4), first(9)).await.expect("the bound directory is accepted");
    });
}

/// Older versions hashed the peers exactly as written, including blanks, and without brackets around IPv6
/// addresses.
#[test]
fn a_directory_of_an_older_version_opens_with_another_notation_of_the_same_peers() {
    let older = |peers: &str| {
        let origin = format!("name=default peers={peers} shards=8");
        IdentityConfig { cluster: ClusterId(stable_hash(&origin)), ..FRESH }
    };
    let settings = |peers: &str| {
        let text = format!("[cluster]\npeers = [{peers:?}]\n[node]\nid = 2\ndata_dir = {DIR:?}");
        Settings::of_layers(&[("test".into(), text)]).expect("unambiguous addresses")
    };
    for (created, opened, is_same) in [
        ("a:1,b:2,c:3", "a:1,b:2,c:3", true),
        ("a:1,b:2,c:3", " a:1, http://b:2/, c:3,", true),
        ("a:1,  b:2,c:3", "a:1,  b:2,c:3", true),
        ("a:1, b:2, c:3", "a:1,b:2,c:3", true),
        ("a:1,b:2,::1:900", "a:1,b:2,[::1]:900", true),
        ("a:1,b:2,c:3", "a:1,b:2,c:4", false),
        ("a:1,b:2,c:3", "b:2,a:1,c:3", false),
    ] {
        let (world, machine) = machine();
        run_process(&machine, &world, |env| async move {
            let (_, identity) = open(&env, older(created)).await.expect("a new directory");
            assert_eq!(start_count(&identity), 1);
        });
        run_process(&machine, &world, |env| async move {
            match open_identity(&env, &NodeConfig::new(settings(opened), 2)).await {
                Ok((_, identity)) => {
                    assert!(is_same, "created with {created:?}, opened with {opened:?}");
                    assert_eq!((identity.cluster, start_count(&identity)), (older(created).cluster, 2));
                }
                Err(Exit::Open { source: OpenError::Disagrees { .. }, .. }) => {
                    assert!(!is_same, "created with {created:?}, opened with {opened:?}");
                }
                Err(other) => panic!("{other}"),
            }
        });
    }
}
