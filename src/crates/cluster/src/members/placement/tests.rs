//! Tests of the planner and of the controller's steps, with groups that settle at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{ClusterId, DirectoryId, NodeId, ShardId, Term};
use distribkv_base::planted::Planted;
use distribkv_log::{PeerDirectory, RecoveredAt};
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use super::*;
use crate::config;
use crate::members::{Add, Catalog, Change, ChangeError, GroupReport, Start};
use crate::place::Layout;

const LANES: u32 = 4;
const THREE: PlacementChange = PlacementChange::to(Replicas::Three);

struct Cluster {
    catalog: Catalog,
    /// One letter for each node. A space is no zone.
    zones: String,
    down: BTreeSet<NodeId>,
    copies: usize,
}

impl Cluster {
    fn founded(zones: &str, shards: u32) -> Self {
        let peers = (1..=zones.len()).map(|id| format!("host:{id}")).collect();
        let settings = config::Cluster { peers, shards, ..config::Cluster::default() };
        let catalog = Catalog::founding(ClusterId(1), &settings);
        let mut cluster = Self { catalog, zones: zones.into(), down: BTreeSet::new(), copies: 0 };
        (1..=zones.len()).for_each(|id| cluster.start(id));
        cluster
    }

    /// A settled cluster with three replicas.
    fn placed(zones: &str, shards: u32) -> Self {
        let mut cluster = Self::founded(zones, shards);
        cluster.place(THREE).expect("enough members");
        cluster.settle();
        cluster
    }

    fn start(&mut self, id: usize) {
        let directory = PeerDirectory { directory: DirectoryId(id as u64), recovered_at: RecoveredAt(0) };
        let start =
            Start { name: None, address: String::new(), client_urls: None, directory, port_offset: 0 };
        self.catalog = self.catalog.started(NodeId(id as u32), &start).expect("its first start");
    }

    fn zone(&self, node: NodeId) -> &str {
        self.zones[node.0 as usize - 1..][..1].trim()
    }

    fn rows(&self) -> Vec<&Row> {
        self.catalog.placement().iter().flat_map(|placement| placement.rows.iter()).collect()
    }

    fn observed(&self) -> Observed {
        let led = |shard| LedShard { shard: ShardId(shard), bytes: 10, ..LedShard::default() };
        let announce = |node| {
            let site = Site { zone: self.zone(node).into(), lanes: LANES, is_spread: true };
            let leads = (0..self.catalog.founding.shards).map(led).collect();
            let unheard = self.down.iter().copied().collect();
            (
                node,
                Arc::new(Announcement {
                    unheard,
                    ..Announcement::new(site, self.catalog.revision, 100, leads)
                }),
            )
        };
        let up = self.catalog.listed().map(|it| it.id).filter(|it| !self.down.contains(it));
        let rows = (0..).map(ShardId).zip(self.rows());
        let settled = rows.filter(|(_, row)| row.arriving().all(|node| !self.down.contains(&node)));
        Observed {
            announced: up.map(announce).collect(),
            settled: settled.map(|(shard, row)| (shard, row.revision)).collect(),
            overdue: Overdue { unfit: self.down.clone(), ..Overdue::default() },
            are_members_steady: true,
        }
    }

    fn plan(&self) -> Plan {
        self.catalog.plan(&self.observed().announced).expect("it is placed")
    }

    fn place(&mut self, change: PlacementChange) -> Result<(), PlacementRefusal> {
        self.catalog = self.catalog.changed_placement(change, &self.observed().announced)?;
        Ok(())
    }

    fn add(&mut self, zone: char, replaces: Option<NodeId>) -> Result<(), ChangeError> {
        let peer_urls = vec![format!("host:{}", self.zones.len() + 1)];
        self.catalog =
            self.catalog.changed(&Change::Add(Add { peer_urls, replaces, ..Add::default() }), &[])?;
        self.zones.push(zone);
        self.start(self.zones.len());
        Ok(())
    }

    fn grow(&mut self, zones: &str) {
        zones.chars().for_each(|zone| self.add(zone, None).expect("there is room"));
    }

    fn remove(&mut self, node: u32) -> Result<(), ChangeError> {
        self.catalog = self.catalog.changed(&Change::Remove(NodeId(node)), &[])?;
        Ok(())
    }

    /// Takes a step of the controller, and checks it. Returns whether there was one.
    fn step(&mut self) -> bool {
        let (old, observed) = (&self.catalog, self.observed());
        let ready = observed.announced.keys().copied().collect();
        let advanced = old
            .advanced(&[GroupReport { settled: old.target().revision, ready, votes: None }], Planted::NONE);
        assert!(advanced.is_none() || old.is_changing());
        let Some(next) = advanced.or_else(|| old.moved(&observed, Planted::NONE)).or_else(|| old.purged())
        else {
            return false;
        };
        for (shard, after) in next.placement().into_iter().flat_map(Placement::shards) {
            let before = old.row(shard);
            let is_kept = |it: &Holder| next.held_since(shard, it.node) == Some(it.since);
            assert!(before.wanted.iter().all(is_kept), "{before:?} became {after:?}");
            let arrived = after.wanted.iter().filter(|it| it.since == next.revision).count();
            let is_exchange = arrived > 0 && before.wanted.len() == after.wanted.len();
            let is_counted = next.placement().is_some_and(|it| it.replicas != Replicas::All);
            assert!(!is_exchange || !is_counted || self.pairs(after) <= self.pairs(&before));
            self.copies += arrived;
        }
        assert!(next.is_valid());
        self.catalog = next;
        true
    }

    fn settle(&mut self) {
        assert!((0..2000).any(|_| !self.step()), "the moves never end");
    }

    fn begin_copy(&mut self) -> ShardId {
        let copies = self.copies;
        while self.copies == copies {
            assert!(self.step());
        }
        ShardId(self.rows().into_iter().position(Row::is_moving).expect("one has begun") as u32)
    }

    /// The pairs of wanted holders that share a zone.
    fn pairs(&self, row: &Row) -> usize {
        self.pairs_among(row.wanted.iter().map(|it| it.node))
    }

    fn pairs_among(&self, nodes: impl Iterator<Item = NodeId>) -> usize {
        let zones: Vec<_> = nodes.map(|it| self.zone(it)).filter(|it| !it.is_empty()).collect();
        (0..zones.len()).map(|at| zones[..at].iter().filter(|zone| **zone == zones[at]).count()).sum()
    }

    /// The fewest pairs in one zone among so many members. Unlike the planner, it tries every choice.
    fn fewest_pairs(&self, replicas: usize) -> usize {
        let members = &self.catalog.members;
        let choices = (0_u32..1 << members.len()).filter(|bits| bits.count_ones() as usize == replicas);
        let nodes = |bits: u32| (0..members.len()).filter(move |at| bits >> at & 1 == 1);
        let pairs = choices.map(|bits| self.pairs_among(nodes(bits).map(|at| members[at].id)));
        pairs.min().expect("there are enough members")
    }

    /// The fewest and the most shards of a member that pass a test.
    fn range(&self, test: impl Fn(ShardId, NodeId) -> bool) -> (usize, usize) {
        let count = |node| (0..self.catalog.founding.shards).filter(|it| test(ShardId(*it), node)).count();
        self.catalog
            .full_members()
            .map(count)
            .fold((usize::MAX, 0), |(min, max), it| (min.min(it), max.max(it)))
    }

    fn replicas(&self) -> (usize, usize) {
        self.range(|shard, node| self.catalog.holds(shard, node))
    }

    fn leaders(&self) -> (usize, usize) {
        self.range(|shard, node| self.catalog.preferred_leader(shard) == node)
    }
}

#[test]
fn growth_evens_out_replicas_leaders_and_lanes_with_the_fewest_copies() {
    for (shards, nodes) in [(8, 6), (8, 9), (8, 12), (24, 6), (24, 12), (48, 15)] {
        let mut cluster = Cluster::placed("abc", shards as u32);
        cluster.grow(&"abc".repeat(nodes / 3 - 1));
        cluster.settle();
        let even = |total: usize| (total / nodes, total.div_ceil(nodes));
        assert_eq!((cluster.replicas(), cluster.leaders()), (even(3 * shards), even(shards)));
        assert_eq!(cluster.copies, 3 * (shards - even(3 * shards).1), "{shards} shards on {nodes} nodes");
        let layout = Layout { nodes: 3, shards: shards as u32, lanes: LANES, is_spread: true, cores: LANES };
        for lane in 0..LANES {
            let (_, most) =
                cluster.range(|it, node| layout.lane_of(it).0 == lane && cluster.catalog.holds(it, node));
            assert_eq!(most, even(3 * shards).1.div_ceil(LANES as usize), "{shards} shards on {nodes} nodes");
        }
        assert_eq!(cluster.plan().survival, Survival { members: 1, zone: true });
    }
}

#[test]
fn the_first_placement_only_drops_replicas_as_its_plan_shows() {
    for zones in ["abcabc", "     ", "       ", "aabbc"] {
        let mut cluster = Cluster::founded(zones, 8);
        cluster.place(THREE).expect("enough members");
        let planned = cluster.plan().outcome.rows;
        cluster.settle();
        assert_eq!((cluster.copies, cluster.catalog.voters().count()), (0, 3));
        assert!(cluster.rows().iter().map(|row| &row.wanted).eq(planned.iter().map(|row| &row.wanted)));
    }
}

#[test]
fn impossible_changes_are_refused() {
    let too_few = PlacementRefusal::TooFewMembers { replicas: 3, members: 2 };
    assert_eq!(Cluster::founded("ab", 8).place(THREE), Err(too_few.clone()));
    assert_eq!(Cluster::placed("   ", 8).remove(1), Err(too_few.into()));
    assert_eq!(Cluster::founded("a b", 8).place(THREE), Err(PlacementRefusal::ZoneMissing(NodeId(2))));
    let mut cluster = Cluster::placed("abca", 8);
    assert_eq!(cluster.remove(3), Err(PlacementRefusal::ZoneNeeded("c".into()).into()));
    cluster.grow(&"abc".repeat(4));
    assert_eq!(cluster.add('a', None), Err(ChangeError::TooMany));
    assert_eq!(cluster.place(PlacementChange::to(Replicas::All)), Err(PlacementRefusal::TooManyForAll(16)));
}

#[test]
fn a_full_cluster_replaces_a_member() {
    let mut cluster = Cluster::placed("abca", 8);
    cluster.grow(&"abc".repeat(4));
    cluster.settle();
    assert_eq!(cluster.add('b', Some(NodeId(2))), Ok(()));
    assert_eq!(cluster.add('a', None), Err(ChangeError::TooMany));
    cluster.settle();
    assert_eq!((cluster.catalog.members.len(), cluster.catalog.member(NodeId(2))), (16, None));
}

#[test]
fn only_the_report_of_its_own_revision_ends_a_move() {
    let mut cluster = Cluster::placed("abc", 8);
    cluster.grow("a");
    let shard = cluster.begin_copy();
    let revision = cluster.catalog.row(shard).revision;
    for (reported, ends) in [(0, false), (revision - 1, false), (revision, true)] {
        let observed = Observed { settled: BTreeMap::from([(shard, reported)]), ..cluster.observed() };
        let next = cluster.catalog.moved(&observed, Planted::NONE);
        assert_eq!(next.is_some_and(|next| !next.holds(shard, NodeId(1))), ends);
    }
}

#[test]
fn a_stalled_move_is_cancelled_and_waits_for_a_fit_destination() {
    let (mut cluster, new) = (Cluster::placed("abc", 8), NodeId(4));
    cluster.grow("a");
    let shard = cluster.begin_copy();
    cluster.down.insert(new);
    cluster.settle();
    assert_eq!((cluster.catalog.held_since(shard, NodeId(1)), cluster.replicas()), (Some(0), (0, 8)));
    assert_eq!(cluster.plan().moves[0].1, Some(Obstacle::Absent(new)));
    cluster.down.clear();
    let first_obstacle = |edit: fn(&mut Announcement)| {
        let mut announced = cluster.observed().announced;
        announced.entry(new).and_modify(|it| edit(Arc::make_mut(it)));
        cluster.catalog.plan(&announced).expect("it is placed").moves[0].1
    };
    assert_eq!(first_obstacle(|it| it.room_bytes = 10), Some(Obstacle::NoRoom(new)));
    assert_eq!(first_obstacle(|it| it.adopted = 1), Some(Obstacle::Behind(new)));
    assert_eq!(first_obstacle(|_| ()), None);
}

#[test]
fn a_cancelled_rescue_keeps_three_holders() {
    for failed in [&[4][..], &[1], &[1, 4]] {
        let mut cluster = Cluster::placed("    ", 1);
        let mut placement = cluster.catalog.placement().expect("it is placed").clone();
        let holder = |node| Holder { node: NodeId(node), since: 0, arrival: None };
        placement.rows.shards[0].wanted = [1, 2, 3].map(holder).into();
        // The second move takes back the source of the first.
        for (from, to) in [(1, 4), (3, 1)] {
            let (from, to) = (vec![NodeId(from)], vec![NodeId(to)]);
            placement.begin(
                &Move { shard: Some(ShardId(0)), from, to, purpose: Purpose::Drain },
                &cluster.catalog,
            );
        }
        cluster.catalog = cluster.catalog.edited(|next| next.set_placement(placement));
        let unfit: BTreeSet<_> = failed.iter().copied().map(NodeId).collect();
        while cluster.rows()[0].arriving().any(|node| unfit.contains(&node)) {
            let overdue = Overdue { unfit: unfit.clone(), ..Overdue::default() };
            let observed = Observed { overdue, settled: BTreeMap::new(), ..cluster.observed() };
            cluster.catalog = cluster.catalog.moved(&observed, Planted::NONE).expect("it is cancelled");
            assert_eq!(cluster.rows()[0].wanted.len(), 3, "{failed:?}: {:?}", cluster.rows()[0]);
        }
    }
}

#[test]
fn a_replacement_gets_the_holdings() {
    let mut cluster = Cluster::placed("abcabc", 8);
    let held = |cluster: &Cluster, node| -> Vec<bool> {
        (0..8).map(|shard| cluster.catalog.holds(ShardId(shard), NodeId(node))).collect()
    };
    let before = held(&cluster, 2);
    cluster.down.insert(NodeId(2));
    cluster.add('b', Some(NodeId(2))).expect("valid");
    cluster.settle();
    assert_eq!((held(&cluster, 7), cluster.copies, cluster.catalog.node(NodeId(2))), (before, 4, None));
}

#[test]
fn a_replacement_at_the_same_address_needs_a_quorum_of_the_other_holders() {
    let replace = |cluster: &Cluster, node: u32| {
        let peer_urls = vec![format!("host:{node}")];
        let change = Change::Add(Add { peer_urls, replaces: Some(NodeId(node)), ..Add::default() });
        let ready = cluster.observed().announced.into_keys().collect();
        cluster.catalog.changed(&change, &[GroupReport { settled: 0, ready, votes: None }])
    };
    let lacks = |node| Err(ChangeError::NoQuorum { quorum: 2, missing: vec![NodeId(node)] });
    let mut cluster = Cluster::placed("abc", 1);
    cluster.down.insert(NodeId(1));
    assert_eq!(replace(&cluster, 2), lacks(1));
    cluster.catalog = replace(&cluster, 1).expect("the others are up");
    cluster.zones.push('a');
    cluster.start(4);
    cluster.begin_copy();
    assert_eq!(replace(&cluster, 2), lacks(4), "the successor has no copy yet");
    assert_eq!(cluster.catalog.duty(ShardId(0), NodeId(4), DirectoryId(4)).vote, Vote::UntilReplaced);
    cluster.settle();
    assert!(replace(&cluster, 2).is_ok());
}

#[test]
fn a_replacement_at_the_same_address_waits_for_a_holder_that_refills_its_shard() {
    let catalog = Cluster::placed("abcabc", 2).catalog;
    let holders = catalog.target_of(ShardId(1)).voters;
    let peer_urls = vec![format!("host:{}", holders[0])];
    let change = Change::Add(Add { peer_urls, replaces: Some(holders[0]), ..Add::default() });
    assert_eq!(catalog.changed(&change, &[]).expect("valid").shards_losing_a_holder(&change), [ShardId(1)]);
    let with_ready = |ready: &[NodeId]| {
        let report = catalog
            .about_all_members(ShardId(1), GroupReport { settled: 0, ready: ready.into(), votes: None });
        catalog.changed(&change, &[report]).err()
    };
    assert_eq!(with_ready(&holders[1..]), None);
    assert_eq!(
        with_ready(&holders[..2]),
        Some(ChangeError::NoQuorum { quorum: 2, missing: vec![holders[2]] })
    );
}

#[test]
fn a_drain_avoids_a_member_with_too_little_room() {
    let mut cluster = Cluster::placed("abcaa", 9);
    cluster.remove(1).expect("its zone has other members");
    let mut announced = cluster.observed().announced;
    announced.entry(NodeId(4)).and_modify(|it| Arc::make_mut(it).room_bytes = 5);
    let moves = cluster.catalog.plan(&announced).expect("it is placed").moves;
    // A vote in the shared groups needs no room.
    let drains = moves.into_iter().filter(|(step, _)| step.purpose == Purpose::Drain && step.shard.is_some());
    assert_eq!(drains.flat_map(|(step, _)| step.to).collect::<BTreeSet<_>>(), [NodeId(5)].into());
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default()
    })]

    #[test]
    fn after_any_changes_the_moves_end_spread_and_drained(
        zones in prop::sample::select(vec![" ", "ab", "abc", "abcd"]),
        shards in 1..12u32,
        actions in prop::collection::vec((0..7, any::<Index>(), 0..6), 0..25),
    ) {
        let mut cluster = Cluster::placed(&zones.repeat(4)[..4], shards);
        for &(action, pick, steps) in &actions {
            let node = pick.get(&cluster.catalog.members).id;
            let own_zone = cluster.zone(node).chars().next().unwrap_or(' ');
            let replicas = *pick.get(&[Replicas::Three, Replicas::Five, Replicas::All]);
            match action {
                0 | 1 => _ = cluster.add((*pick.get(zones.as_bytes())).into(), None),
                2 => _ = cluster.add(own_zone, Some(node)),
                3 => _ = cluster.remove(node.0),
                4 => _ = cluster.place(PlacementChange::to(replicas)),
                5 => _ = cluster.down.insert(node),
                _ => cluster.down.clear(),
            }
            (0..steps).for_each(|_| _ = cluster.step());
        }
        cluster.settle();
        cluster.down.clear();
        cluster.settle();
        // A removal from all replicas ignores the zones, so a later number of replicas may block its drain.
        while let Some((step, Some(Obstacle::NoDestination))) = cluster.plan().moves.first() {
            let zone = cluster.zone(step.from[0]).to_owned();
            prop_assert!(!zone.is_empty() && actions.iter().any(|(action, ..)| *action == 4));
            cluster.grow(&zone);
            cluster.settle();
        }
        let (catalog, plan) = (&cluster.catalog, cluster.plan());
        prop_assert_eq!(&Catalog::decode(&catalog.encode()).expect("it is valid"), catalog);
        prop_assert_eq!((plan.moves, catalog.members.len()), (Vec::new(), catalog.full_members().count()));
        let replicas = plan.outcome.replicas.count().unwrap_or(catalog.members.len());
        let best = cluster.fewest_pairs(replicas);
        for row in cluster.rows() {
            prop_assert_eq!((row.listed().count(), cluster.pairs(row)), (replicas, best));
        }
        let (fewest, most) = cluster.replicas();
        prop_assert!(zones != " " || most <= fewest + 1);
    }

    #[test]
    fn an_altered_catalog_is_refused_or_can_be_planned(at in any::<Index>(), digit in b'0'..=b'9') {
        let mut cluster = Cluster::placed("abc", 4);
        cluster.grow("a");
        cluster.begin_copy();
        let mut bytes = cluster.catalog.encode();
        let digits: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at].is_ascii_digit()).collect();
        bytes[*at.get(&digits)] = digit;
        if let Some(altered) = Catalog::decode(&bytes) {
            prop_assert!(altered.plan(&cluster.observed().announced).is_some());
        }
    }
}

#[test]
fn a_move_is_excused_only_in_the_directory_in_which_it_began() {
    let mut cluster = Cluster::placed("abc", 8);
    cluster.grow("a");
    let duty = |cluster: &Cluster, group, node, directory| {
        let Duty { is_required, vote } = cluster.catalog.duty(group, NodeId(node), DirectoryId(directory));
        (is_required, vote)
    };
    let shared = ShardId(8);
    assert_eq!(duty(&cluster, shared, 4, 4), (true, Vote::Expected), "it still joins");
    let shard = cluster.begin_copy();
    assert_eq!(duty(&cluster, shared, 4, 4), (true, Vote::Elsewhere));
    assert_eq!(duty(&cluster, shard, 4, 4), (false, Vote::Elsewhere));
    assert_eq!(duty(&cluster, shard, 4, 44), (true, Vote::Expected), "it was wiped");
    assert_eq!(duty(&cluster, shard, 1, 1), (false, Vote::UntilReplaced));
    cluster.settle();
    assert_eq!(duty(&cluster, shard, 4, 4), (true, Vote::Expected));
    assert_eq!(duty(&cluster, shard, 1, 1), (false, Vote::Elsewhere));
}

#[test]
fn a_holder_that_leaves_without_a_successor_owes_its_vote() {
    let mut cluster = Cluster::founded("abca", 1);
    cluster.place(THREE).expect("enough members");
    while !cluster.rows()[0].is_moving() {
        assert!(cluster.step());
    }
    let leaving = cluster.rows()[0].leaving[0].node;
    assert_eq!(cluster.catalog.duty(ShardId(0), leaving, DirectoryId(44)).vote, Vote::UntilReplaced);
}

#[test]
fn the_destination_of_a_cancelled_move_owes_a_vote_only_after_a_wipe() {
    let mut cluster = Cluster::placed("abc", 8);
    cluster.grow("a");
    let shard = cluster.begin_copy();
    cluster.down.insert(NodeId(4));
    while cluster.catalog.row(shard).wants(NodeId(4)) {
        assert!(cluster.step());
    }
    let vote_in = |directory| cluster.catalog.duty(shard, NodeId(4), DirectoryId(directory)).vote;
    assert_eq!([vote_in(4), vote_in(44)], [Vote::Elsewhere, Vote::UntilReplaced]);
}

#[test]
fn a_leaving_holder_that_is_wanted_again_owes_its_vote() {
    let mut cluster = Cluster::placed("abc", 8);
    cluster.grow("a");
    let shard = cluster.begin_copy();
    cluster.remove(4).expect("node 1 can take its shards");
    cluster.down.insert(NodeId(4));
    let observed = Observed { overdue: Overdue::default(), ..cluster.observed() };
    let rescued = cluster.catalog.moved(&observed, Planted::NONE).expect("the shard returns");
    assert_eq!(Vec::from_iter(rescued.row(shard).arriving()), [NodeId(1)]);
    assert_eq!(rescued.duty(shard, NodeId(1), DirectoryId(1)).vote, Vote::Expected);
}

impl Cluster {
    /// Lets the timers of a new controller run, and takes all steps.
    fn wait(&mut self, seconds: u32) {
        let (mut timers, mut observed) = (Timers::default(), self.observed());
        for _ in 0..=seconds {
            observed.overdue = timers.observe(
                &self.catalog,
                &observed.announced,
                true,
                Duration::from_secs(1),
                Planted::NONE,
            );
        }
        self.catalog = self.catalog.moved(&observed, Planted::NONE).unwrap_or_else(|| self.catalog.clone());
        self.settle();
    }
}

#[test]
fn a_holder_is_replaced_after_15_minutes_and_can_then_be_removed() {
    for zones in ["abcabc", "abcd", "    "] {
        let mut cluster = Cluster::placed(zones, 8);
        cluster.down.insert(NodeId(1));
        cluster.wait(899);
        assert_eq!(cluster.copies, 0);
        cluster.wait(900);
        assert!(cluster.rows().iter().all(|row| row.holder(NodeId(1)).is_none() && cluster.pairs(row) == 0));
        assert!(cluster.plan().moves.is_empty());
        assert!(cluster.remove(4).is_err(), "the dead member cannot take its replicas");
        assert_eq!(cluster.remove(1), Ok(()));
    }
}

#[test]
fn a_controller_that_hears_no_other_member_declares_none_dead() {
    let mut cluster = Cluster::placed("    ", 8);
    cluster.down.extend([2, 3, 4].map(NodeId));
    let (mut timers, announced) = (Timers::default(), cluster.observed().announced);
    for _ in 0..=900 {
        let overdue =
            timers.observe(&cluster.catalog, &announced, true, Duration::from_secs(1), Planted::NONE);
        assert_eq!(overdue, Overdue::default());
    }
}

#[test]
fn the_loss_of_one_of_three_zones_moves_none_of_five_replicas() {
    let mut cluster = Cluster::placed("abcabc", 8);
    cluster.place(PlacementChange::to(Replicas::Five)).expect("enough members");
    cluster.settle();
    let before = cluster.catalog.revision;
    cluster.down.extend([NodeId(1), NodeId(4)]);
    cluster.wait(2000);
    assert_eq!(cluster.catalog.revision, before);
}

#[test]
fn the_plan_names_the_members_whose_zone_lacks_room_for_their_replicas() {
    let cluster = Cluster::placed("abcab", 8);
    assert_eq!(cluster.plan().irreplaceable, [NodeId(3)]);
    let mut announced = cluster.observed().announced;
    announced.entry(NodeId(4)).and_modify(|it| Arc::make_mut(it).room_bytes = 20);
    assert_eq!(cluster.catalog.plan(&announced).expect("it is placed").irreplaceable, [NodeId(3), NodeId(1)]);
    assert_eq!(Cluster::placed("abc", 8).plan().irreplaceable, []);
}

#[test]
fn a_copy_is_outdated_once_the_cluster_has_continued_without_its_directory() {
    let directory = |id, at| PeerDirectory { directory: DirectoryId(id), recovered_at: RecoveredAt(at) };
    let lack = |catalog: &Catalog, group, node, directory| {
        let (catalog, planted, role) = (Some(catalog), Planted::NONE, CopyRole::Voter);
        let rules = CopyRules { catalog, shards: 8, allows_outdated: false, allows_damaged: false, planted };
        let (node, directory, end) =
            (NodeId(node), Some(directory), (Term(1), distribkv_base::ids::Index(9)));
        rules.lack_of(
            group,
            &ReplicaCopy { node, directory, mark: Some(0), role, is_lane_damaged: false, end },
        )
    };
    let (mut cluster, shared) = (Cluster::placed("abcab", 8), ShardId(8));
    let start = Start {
        name: None,
        address: String::new(),
        client_urls: None,
        directory: directory(33, 5),
        port_offset: 0,
    };
    cluster.catalog = cluster.catalog.started(NodeId(3), &start).expect("it has recovered");
    for group in [ShardId(0), shared] {
        assert_eq!(lack(&cluster.catalog, group, 3, directory(3, 0)), Some(Lack::Outdated));
        assert_eq!(lack(&cluster.catalog, group, 3, directory(33, 5)), None);
        assert_eq!(lack(&cluster.catalog, group, 3, directory(34, 6)), None, "a later recovery");
    }
    assert_eq!(lack(&cluster.catalog, shared, 1, directory(1, 0)), None);
    cluster.down.insert(NodeId(1));
    cluster.wait(900);
    assert_eq!(lack(&cluster.catalog, shared, 1, directory(1, 0)), Some(Lack::Outdated), "dead");
    cluster.remove(1).expect("it holds nothing");
    cluster.settle();
    assert_eq!(lack(&cluster.catalog, shared, 1, directory(1, 0)), Some(Lack::Outdated), "removed");
}
