//! Scenarios that random runs rarely reach. Some also run with the deliberate fault that they are about, to
//! show that it matters.
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::NodeId;
use distribkv_shard::route::call::Request;
use sim::cluster::{Cluster, ClusterConfig, Ending};
use sim::disk::{Crash, DiskConfig, Fault, SilentFault};
use sim::executor::{World, WorldConfig};
use sim::network::{LinkState, NetworkConfig};
use sim::run::Options;
use sim::scenario::{SHARD, Scenario, append, replica, with_small_tables};

/// A timeout so short that the call has ended long before a held packet arrives.
const GIVEN_UP: Duration = Duration::from_millis(200);

/// A follower acknowledges an entry that the third node does not have, and comes back with an empty disk. If
/// it voted, it could elect the third node, and the entry would be lost.
fn a_wiped_node_comes_back(planted: Option<&str>) -> Option<Bytes> {
    let story = Scenario::begin(planted);
    let leader = story.leader().expect("the cluster has a leader");
    let [wiped, behind] = story.others(leader);
    story.cluster.partition(&[behind], &[leader, wiped]);
    assert!(matches!(story.append(leader, "kept"), Some(Ok(_))), "a majority is up");
    story.cluster.crash(wiped, Crash::Process);
    story.cluster.replace_data_dir(wiped);
    story.cluster.heal_network();
    story.cluster.partition(&[leader], &[wiped, behind]);
    story.cluster.boot(wiped);
    story.pass(Duration::from_secs(3));
    let refused = matches!(story.cluster.ending(wiped), Ending::Exit { code: 20, .. });
    assert_eq!(refused, planted.is_none(), "the wiped node: {:?}", story.cluster.ending(wiped));
    if refused {
        story.cluster.heal_network();
    }
    story.value(behind)
}

#[test]
fn a_wiped_node_does_not_vote() {
    assert_eq!(a_wiped_node_comes_back(None), Some(Bytes::from_static(b"kept")));
    assert_eq!(
        a_wiped_node_comes_back(Some("WipedNodeVotes")),
        None,
        "the fault must lose the acknowledged entry"
    );
}

/// A node votes for the leader of a new term and acknowledges its entry, which the third node does not have.
/// It then loses its disk, is recovered, and has no contact to that leader. If it voted as a new node, it
/// could elect the third node without the entry, possibly even in the same term.
fn a_recovered_node_is_asked_for_a_vote(planted: Option<&str>) -> Option<Bytes> {
    let story = Scenario::begin(planted);
    let behind = story.leader().expect("the cluster has a leader");
    let [one, other] = story.others(behind);
    story.cluster.partition(&[behind], &[one, other]);
    let led_by = |story: &Scenario, node| story.cluster.directory(node).first().and_then(|(_, of)| of.leader);
    let is_led = |story: &Scenario| led_by(story, one).is_some_and(|leader| leader != behind);
    story.wait(|story| is_led(story) && led_by(story, one) == led_by(story, other));
    let leader = led_by(&story, one).expect("the shard has a leader");
    let wiped = if leader == one { other } else { one };
    assert!(matches!(story.append(leader, "kept"), Some(Ok(_))), "a majority is up");
    story.cluster.crash(wiped, Crash::Process);
    story.cluster.replace_data_dir(wiped);
    story.cluster.heal_network();
    story.cluster.partition(&[leader], &[behind]);
    story.cluster.boot_to_recover(wiped);
    story.wait(|story| story.cluster.may_vote(wiped));
    story.cluster.partition(&[leader], &[wiped, behind]);
    story.pass(Duration::from_secs(3));
    if planted.is_none() {
        assert!(
            !story.cluster.is_whole(wiped),
            "the node must not be whole without the peer that knows its vote"
        );
        story.cluster.heal_network();
        story.wait(|story| story.cluster.is_whole(wiped));
    }
    story.value(behind)
}

#[test]
fn a_recovered_node_does_not_vote_in_a_term_that_it_may_have_forgotten() {
    assert_eq!(a_recovered_node_is_asked_for_a_vote(None), Some(Bytes::from_static(b"kept")));
    assert_eq!(
        a_recovered_node_is_asked_for_a_vote(Some("WipedVotesInForgottenTerm")),
        None,
        "the fault must lose the acknowledged entry"
    );
}

/// A node acknowledges an entry that the third node does not have, and its log is then corrupted before that
/// entry. If it took the damage for the end of its log, it could elect the third node without the entry.
fn a_log_is_corrupted(planted: Option<&str>) -> Option<Bytes> {
    let story = Scenario::begin(planted);
    let leader = story.leader().expect("the cluster has a leader");
    let [rots, behind] = story.others(leader);
    story.cluster.partition(&[behind], &[leader, rots]);
    assert!(matches!(story.append(leader, "kept"), Some(Ok(_))), "a majority is up");
    // The idle lane writes a seal.
    story.pass(Duration::from_millis(100));
    story.cluster.crash(rots, Crash::Process);
    let disk = story.cluster.machine(rots).disk();
    let lane = story.cluster.data_dirs(rots).pop().expect("a node has a lane");
    let holds = |bytes: &[u8]| bytes.windows(4).any(|window| window == b"kept");
    let files = disk.files(&lane);
    let (name, bytes) = files.iter().find(|(_, bytes)| holds(bytes)).expect("the entry is durable");
    let at = bytes.windows(4).position(|window| window == b"kept").expect("the file has the entry");
    story.cluster.expect_damage(rots);
    disk.flip_bit(&lane.join(name), at as u64, 0);
    story.cluster.heal_network();
    story.cluster.partition(&[leader], &[rots, behind]);
    story.boot(rots.0);
    assert_eq!(story.exit_code(rots.0), None);
    if planted.is_none() {
        assert!(
            !story.cluster.is_whole(rots),
            "the node must not be whole without the peer that has the lost entry"
        );
        assert_eq!(story.leader(), None, "no node must be elected without the lost entry");
        story.cluster.heal_network();
        story.wait(|story| story.cluster.is_whole(rots));
    }
    story.value(behind)
}

#[test]
fn damage_is_not_taken_for_a_torn_tail() {
    assert_eq!(a_log_is_corrupted(None), Some(Bytes::from_static(b"kept")));
    assert_eq!(a_log_is_corrupted(Some("DamageCut")), None, "the fault must lose the acknowledged entry");
}

/// The lane of a node that may vote is missing at a start without `--recover`. The node must then treat
/// itself like a recovered one.
#[test]
fn a_missing_lane_is_not_taken_for_a_new_one() {
    let story = Scenario::begin(None);
    let leader = story.leader().expect("the cluster has a leader");
    let [robbed, behind] = story.others(leader);
    story.cluster.partition(&[behind], &[leader, robbed]);
    assert!(matches!(story.append(leader, "kept"), Some(Ok(_))), "a majority is up");
    story.cluster.crash(robbed, Crash::Process);
    let disk = story.cluster.machine(robbed).disk();
    let lane = story.cluster.data_dirs(robbed).pop().expect("a node has a lane");
    disk.files(&lane).into_iter().for_each(|(name, _)| disk.lose_file(&lane.join(name)));
    story.cluster.heal_network();
    story.cluster.partition(&[leader], &[robbed, behind]);
    story.cluster.boot(robbed);
    story.pass(Duration::from_secs(3));
    assert!(
        !story.cluster.is_whole(robbed),
        "the node must not be whole without the peer that knows its vote"
    );
    story.cluster.heal_network();
    story.wait(|story| story.cluster.is_whole(robbed));
    assert_eq!(story.value(behind), Some(Bytes::from_static(b"kept")));
}

/// A disk acknowledges a write and loses it. The node acknowledges the entry and restarts without it, which
/// it cannot detect. Nothing is lost while the others have the entry, and the next heartbeat round informs
/// the leader.
#[test]
fn an_undetected_lost_tail_of_one_node_is_restored_by_the_leader() {
    let story = Scenario::begin(None);
    let leader = story.leader().expect("the cluster has a leader");
    let [forgets, _] = story.others(leader);
    assert!(matches!(story.append(leader, "a"), Some(Ok(_))), "all nodes are up");
    story.pass(Duration::from_millis(100));
    let disk = story.cluster.machine(forgets).disk();
    disk.fail(Fault::SilentWrite { fault: SilentFault::Lost, after: 0 });
    assert!(matches!(story.append(leader, "b"), Some(Ok(_))), "all nodes are up");
    story.wait(|_| disk.silent_faults() == 1);
    story.cluster.crash(forgets, Crash::Process);
    story.boot(forgets.0);
    // This leader already counts the node's acknowledgement, and no new entry is written.
    let digest = |node| replica(&story, node).map(|replica| (replica.applied_index, replica.state_digest));
    story.wait(|_| digest(forgets).is_some() && digest(forgets) == digest(leader));
    assert_eq!(story.value(forgets), Some(Bytes::from_static(b"ab")));
}

/// Stops a node, replaces its disk by an empty one, and starts it with `--recover`.
fn lose_and_recover(story: &Scenario, node: NodeId) {
    story.cluster.crash(node, Crash::Process);
    story.cluster.replace_data_dir(node);
    story.cluster.boot_to_recover(node);
}

/// A wiped node is refused, and then recovered with the leader's table, because the leader's log is already
/// truncated. Crashes and restarts without `--recover` do not disturb that. Afterwards, the node counts
/// towards a quorum.
#[test]
fn a_wiped_node_is_recovered_and_counts_towards_a_quorum() {
    let story = with_small_tables();
    let leader = story.leader().expect("the cluster has a leader");
    let [wiped, third] = story.others(leader);
    for _ in 0..60 {
        assert!(matches!(story.append(leader, "0123456789"), Some(Ok(_))), "all nodes are up");
    }
    story.cluster.crash(wiped, Crash::Power);
    story.cluster.replace_data_dir(wiped);
    story.boot(wiped.0);
    assert_eq!(story.exit_code(wiped.0), Some(20), "{:?}", story.cluster.ending(wiped));
    story.cluster.boot_to_recover(wiped);
    for ms in [30, 1, 10, 100, 300] {
        story.pass(Duration::from_millis(ms));
        story.cluster.crash(wiped, Crash::Power);
        story.cluster.boot(wiped);
    }
    story.wait(|story| story.cluster.is_whole(wiped));
    let digest = |node| replica(&story, node).map(|replica| (replica.applied_index, replica.state_digest));
    story.wait(|_| digest(wiped) == digest(leader));
    story.cluster.crash(third, Crash::Power);
    let asked = story.append(wiped, "!");
    assert!(matches!(asked, Some(Ok(_))), "two of three nodes are up: {asked:?}");
    let wanted = format!("{}!", "0123456789".repeat(60));
    assert_eq!(story.value(wiped).as_deref(), Some(wanted.as_bytes()));
}

/// In a cluster of three, recovery needs the state of both peers, and waits if one is down.
#[test]
fn recovery_in_a_cluster_of_three_waits_for_both_peers() {
    let story = Scenario::begin(None);
    let leader = story.leader().expect("the cluster has a leader");
    let [wiped, away] = story.others(leader);
    assert!(matches!(story.append(leader, "kept"), Some(Ok(_))), "all nodes are up");
    story.cluster.crash(away, Crash::Power);
    lose_and_recover(&story, wiped);
    story.pass(Duration::from_secs(5));
    assert!(
        !story.cluster.may_vote(wiped) && story.cluster.is_up(wiped),
        "the node must wait without a vote"
    );
    story.cluster.boot(away);
    story.wait(|story| story.cluster.is_whole(wiped));
    assert_eq!(story.value(wiped), Some(Bytes::from_static(b"kept")));
}

/// In a cluster of five, a node may be down while another is recovered. It learns of the new directory when
/// it restarts.
#[test]
fn a_node_that_was_down_learns_of_a_recovered_node() {
    let story = Scenario::prepared(5, None);
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.wait(|story| story.leader().is_some());
    let leader = story.leader().expect("the shard has a leader");
    let others: Vec<NodeId> = story.cluster.nodes().into_iter().filter(|node| *node != leader).collect();
    let (wiped, away) = (others[0], others[1]);
    assert!(matches!(story.append(leader, "kept"), Some(Ok(_))), "all nodes are up");
    story.cluster.crash(away, Crash::Power);
    lose_and_recover(&story, wiped);
    story.wait(|story| story.cluster.is_whole(wiped));
    story.boot(away.0);
    assert_eq!([wiped, away].map(|node| story.exit_code(node.0)), [None, None]);
    story.cluster.crash(others[2], Crash::Power);
    story.cluster.crash(others[3], Crash::Power);
    assert!(matches!(story.append(away, "!"), Some(Ok(_))), "three of five nodes are up, both included");
    assert_eq!(story.value(wiped), Some(Bytes::from_static(b"kept!")));
}

/// In a cluster of five, three nodes are recovered one after the other while a fourth is down. They no longer
/// know its directory, and must not accept an empty one as its first: the node could vote twice in a term.
#[test]
fn recovered_nodes_do_not_confirm_a_new_directory() {
    let story = Scenario::prepared(5, None);
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.wait(|story| story.leader().is_some());
    let [away, last] = [NodeId(4), NodeId(5)];
    story.cluster.crash(away, Crash::Power);
    for recovered in [1, 2, 3].map(NodeId) {
        lose_and_recover(&story, recovered);
        story.wait(|story| story.cluster.is_whole(recovered));
    }
    // Node 5 is the only one that still knows the lost directory.
    story.cluster.crash(last, Crash::Power);
    story.cluster.replace_data_dir(away);
    story.boot(away.0);
    assert!(!story.cluster.may_vote(away), "no node that knows the old directory has confirmed the new one");
    assert_eq!(story.exit_code(away.0), Some(20), "{:?}", story.cluster.ending(away));
    story.cluster.boot(last);
    story.cluster.boot_to_recover(away);
    story.wait(|story| story.cluster.is_whole(away));
    assert!(matches!(story.append(away, "kept"), Some(Ok(_))), "all nodes are up");
}

/// A node is recovered twice. Both of its lost directories must be refused if they reappear.
#[test]
fn lost_directories_are_refused_permanently() {
    let story = Scenario::begin(None);
    let leader = story.leader().expect("the cluster has a leader");
    let [wiped, _] = story.others(leader);
    for value in ["a", "b"] {
        assert!(matches!(story.append(leader, value), Some(Ok(_))), "all nodes are up");
        lose_and_recover(&story, wiped);
        story.wait(|story| story.cluster.is_whole(wiped));
    }
    for lost in [0, 1] {
        story.cluster.crash(wiped, Crash::Process);
        story.cluster.put_back_data_dir(wiped, lost);
        story.boot(wiped.0);
        assert_eq!(story.exit_code(wiped.0), Some(20), "directory {lost}");
        story.cluster.boot_to_recover(wiped);
        story.pass(Duration::from_secs(3));
        let code = if lost == 0 { 15 } else { 20 };
        assert_eq!(story.exit_code(wiped.0), Some(code), "a directory that has voted must not be recovered");
    }
    story.cluster.put_back_data_dir(wiped, 2);
    story.boot(wiped.0);
    story.wait(|story| story.cluster.is_whole(wiped));
    assert_eq!(story.value(wiped), Some(Bytes::from_static(b"ab")));
}

/// In a cluster of two, the other node alone has all data.
#[test]
fn a_node_of_a_cluster_of_two_is_recovered() {
    let story = Scenario::prepared(2, None);
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.wait(|story| story.leader().is_some());
    for wiped in story.cluster.nodes() {
        assert!(matches!(story.append(wiped, "x"), Some(Ok(_))), "both nodes are up");
        lose_and_recover(&story, wiped);
        story.wait(|story| story.cluster.is_whole(wiped));
    }
    assert_eq!(story.value(NodeId(1)), Some(Bytes::from_static(b"xx")));
}

/// A forwarded change is delayed in the network while its receiver loses leadership and regains it. Its
/// origin sends it again to the leader in between.
fn a_late_call_arrives(planted: Option<&str>) -> Option<Bytes> {
    let story = Scenario::begin(planted);
    let leader = story.leader().expect("the cluster has a leader");
    let [origin, other] = story.others(leader);
    story.cluster.set_link(origin, leader, LinkState::Held);
    let _outcome = story.cluster.call(origin.into(), SHARD, append("late"), GIVEN_UP);
    story.pass(Duration::from_millis(20));
    for to in [other, leader] {
        let transfer = || story.call(other, Request::Transfer { to: Some(to) }, Duration::from_secs(2));
        story.wait(|story| {
            let moved =
                story.cluster.directory(other).first().and_then(|(_, known)| known.leader) == Some(to);
            moved || matches!(transfer(), Some(Ok(_)))
        });
        story.pass(Duration::from_millis(300));
    }
    story.cluster.heal_network();
    story.pass(Duration::from_secs(1));
    story.wait(|story| story.leader().is_some());
    story.value(other)
}

#[test]
fn a_forwarded_change_is_not_proposed_in_a_later_term() {
    assert_eq!(a_late_call_arrives(None), Some(Bytes::from_static(b"late")));
    assert_eq!(a_late_call_arrives(Some("ProposedInLaterTerm")), Some(Bytes::from_static(b"latelate")));
}

/// The first start of a cluster succeeds although processes are repeatedly killed and the last node starts
/// late.
#[test]
fn a_first_start_survives_crashes_and_a_late_node() {
    let world = World::new(WorldConfig::seeded(11));
    let config = ClusterConfig {
        nodes: 3,
        cores: 1,
        shards: 2,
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
        planted: Options::default().planted,
    };
    let cluster = Cluster::new(&world, config);
    let story = Scenario { world, cluster };
    for (node, crash) in [(1, Crash::Process), (2, Crash::Power), (1, Crash::Power), (3, Crash::Process)] {
        let node = NodeId(node);
        story.cluster.boot(node);
        story.pass(Duration::from_millis(30 * u64::from(node.0)));
        story.cluster.crash(node, crash);
    }
    story.cluster.boot(NodeId(2));
    story.pass(Duration::from_secs(2));
    story.cluster.boot(NodeId(1));
    story.pass(Duration::from_secs(2));
    assert_eq!(
        story.leader(),
        None,
        "two of three new nodes must not vote: the third may have data that they do not know"
    );
    story.cluster.boot(NodeId(3));
    story.wait(|story| story.leader().is_some());
    assert!(matches!(story.append(NodeId(1), "begun"), Some(Ok(_))));
}

/// A heartbeat interval that differs from the 20 ms of the other nodes.
const OTHER_HEARTBEAT_MS: Option<u64> = Some(40);

/// Nodes that are not started yet. Only with read leases must their timeouts be equal.
fn with_lease_reads(nodes: u32) -> Scenario {
    Scenario::prepared_with(nodes, None, |config| config.lease_reads = true)
}

fn running_with_lease_reads() -> Scenario {
    let story = with_lease_reads(3);
    for node in story.cluster.nodes() {
        story.cluster.boot(node);
    }
    story.wait(|story| story.leader().is_some());
    story
}

/// At a first start, no node may vote yet. The node with other settings exits when a majority refuses it, not
/// at the first refusal, and no correct node exits.
#[test]
fn the_one_of_three_new_nodes_with_other_settings_exits() {
    let story = with_lease_reads(3);
    story.cluster.set_heartbeat_ms(NodeId(3), OTHER_HEARTBEAT_MS);
    story.boot(3);
    story.boot(1);
    assert_eq!(
        [1, 3].map(|node| story.exit_code(node)),
        [None, None],
        "two nodes cannot decide which one is wrong"
    );
    story.boot(2);
    assert_eq!([1, 2, 3].map(|node| story.exit_code(node)), [None, None, Some(19)]);
    story.cluster.set_heartbeat_ms(NodeId(3), None);
    story.boot(3);
    story.wait(|story| story.leader().is_some());
    assert!(matches!(story.append(NodeId(3), "begun"), Some(Ok(_))));
}

/// Two nodes have no majority, so both report the difference and wait for a correction.
#[test]
fn two_new_nodes_with_different_settings_both_wait() {
    let story = with_lease_reads(2);
    story.cluster.set_heartbeat_ms(NodeId(2), OTHER_HEARTBEAT_MS);
    story.boot(1);
    story.boot(2);
    assert_eq!([1, 2].map(|node| story.exit_code(node)), [None, None]);
    assert_eq!(story.leader(), None, "no node may lead while the settings differ");
    story.cluster.crash(NodeId(2), Crash::Process);
    story.cluster.set_heartbeat_ms(NodeId(2), None);
    story.boot(2);
    assert!(story.leader().is_some());
}

/// A node that has voted before and restarts with other settings exits when a majority refuses it. The others
/// continue to serve.
#[test]
fn a_node_restarted_with_other_settings_exits() {
    let story = running_with_lease_reads();
    story.cluster.crash(NodeId(3), Crash::Process);
    story.cluster.set_heartbeat_ms(NodeId(3), OTHER_HEARTBEAT_MS);
    story.cluster.partition(&[NodeId(3)], &[NodeId(2)]);
    story.boot(3);
    assert_eq!(story.exit_code(3), None, "a single refusal must not stop the node");
    story.cluster.heal_network();
    story.pass(Duration::from_secs(3));
    assert_eq!([1, 2, 3].map(|node| story.exit_code(node)), [None, None, Some(19)]);
    assert!(matches!(story.append(NodeId(1), "kept"), Some(Ok(_))), "two of three nodes are up");
    story.cluster.set_heartbeat_ms(NodeId(3), None);
    story.boot(3);
    assert_eq!(story.exit_code(3), None);
    assert_eq!(story.value(NodeId(3)), Some(Bytes::from_static(b"kept")));
}

/// A new node exits at the first refusal by a node that may vote.
#[test]
fn a_new_node_with_other_settings_exits_at_the_first_refusal() {
    let story = running_with_lease_reads();
    story.cluster.crash(NodeId(3), Crash::Process);
    story.cluster.replace_data_dir(NodeId(3));
    story.cluster.set_heartbeat_ms(NodeId(3), OTHER_HEARTBEAT_MS);
    story.cluster.partition(&[NodeId(3)], &[NodeId(2)]);
    story.boot(3);
    assert_eq!([1, 2, 3].map(|node| story.exit_code(node)), [None, None, Some(19)]);
}

/// A follower is down while the leader truncates the entries that it lacks. It must catch up with the
/// leader's table, also after crashes in between.
#[test]
fn a_follower_behind_the_log_installs_the_table() {
    let story = with_small_tables();
    let leader = story.leader().expect("the cluster has a leader");
    let [away, _] = story.others(leader);
    story.cluster.crash(away, Crash::Power);
    for _ in 0..60 {
        assert!(matches!(story.append(leader, "0123456789"), Some(Ok(_))), "a majority is up");
    }
    let leading = || replica(&story, leader).expect("the leader runs");
    story.wait(|story| replica(story, leader).is_some_and(|replica| replica.snapshot_index.0 > 20));
    for ms in [1, 10, 40] {
        story.cluster.boot(away);
        story.pass(Duration::from_millis(ms));
        story.cluster.crash(away, Crash::Power);
    }
    story.cluster.boot(away);
    story.wait(|story| replica(story, away).is_some_and(|of| of.state_digest == leading().state_digest));
    let caught_up = replica(&story, away).expect("the node runs");
    assert!(caught_up.snapshot_index.0 > 20, "the node must have the leader's table: {caught_up:?}");
    assert_eq!(caught_up.applied_index, leading().applied_index);
    // With the third node down, every write needs this follower.
    let [_, third] = story.others(leader);
    let third = if third == away { story.others(leader)[0] } else { third };
    story.cluster.crash(third, Crash::Power);
    assert!(matches!(story.append(leader, "!"), Some(Ok(_))), "two of three nodes are up");
    let wanted = format!("{}!", "0123456789".repeat(60));
    assert_eq!(story.value(leader).as_deref(), Some(wanted.as_bytes()));
}

/// After a power failure of all nodes, each starts from its table and replays the later log entries.
#[test]
fn a_restarted_cluster_starts_from_its_tables() {
    let story = with_small_tables();
    let leader = story.leader().expect("the cluster has a leader");
    for _ in 0..60 {
        assert!(matches!(story.append(leader, "0123456789"), Some(Ok(_))), "all nodes are up");
    }
    let has_table = |story: &Scenario, node| replica(story, node).is_some_and(|of| of.snapshot_index.0 > 20);
    story.wait(|story| story.cluster.nodes().into_iter().all(|node| has_table(story, node)));
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.crash(node, Crash::Power));
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.wait(|story| story.cluster.nodes().into_iter().all(|node| replica(story, node).is_some()));
    for node in story.cluster.nodes() {
        let began = replica(&story, node).expect("the node runs");
        assert!(began.snapshot_index.0 > 20, "node {node} must start from its table: {began:?}");
    }
    story.wait(|story| story.leader().is_some());
    let leader = story.leader().expect("the shard has a leader");
    assert_eq!(story.value(leader).as_deref(), Some("0123456789".repeat(60).as_bytes()));
}

/// One shard of a lane gets all writes, the other is idle. The idle shard must not prevent the truncation of
/// the log.
#[test]
fn an_idle_shard_does_not_pin_the_log() {
    let story = Scenario::prepared_with(3, None, |config| {
        config.shards = 2;
        config.snapshot_bytes_max = 20_000;
    });
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.wait(|story| story.leader().is_some());
    let leader = story.leader().expect("the shard has a leader");
    let write_much = |leader| {
        for _ in 0..400 {
            assert!(matches!(story.append(leader, "0123456789"), Some(Ok(_))), "all nodes are up");
        }
        story.pass(Duration::from_secs(2));
        for (node, report) in story.cluster.reports() {
            let lane = report.lanes.first().expect("a node has a lane");
            assert!(lane.segments <= 6, "node {node} keeps {} segments", lane.segments);
        }
    };
    write_much(leader);
    // After a restart, Raft starts from the table, and the lane still has the entries that it kept for
    // followers.
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.crash(node, Crash::Power));
    story.cluster.nodes().into_iter().for_each(|node| story.cluster.boot(node));
    story.wait(|story| story.leader().is_some());
    write_much(story.leader().expect("the shard has a leader"));
}
