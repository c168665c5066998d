//! The moves that even out a cluster, found on a model of its wanted holders. In this order:
//!
//! 1. Replace the dead and the failed holders, and then drain the members that leave.
//! 2. Reach the number of replicas.
//! 3. Spread each row over the zones.
//! 4. Move a replica between two members that differ by at least two. The shard evens out their lanes.
//!
//! The moves end: each one improves on its own goal, and worsens no earlier one.

use std::cmp::Reverse;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};

use super::announcement::{Announcements, shard_bytes};
use super::member_set::MemberSet;
use super::rows::Placement;
use super::verdicts::Verdicts;
use crate::members::catalog::{Catalog, Member};
use crate::place::Layout;

/// One change of the wanted holders of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// `None`: the votes of the shared groups, which need no copy.
    pub shard: Option<ShardId>,
    pub from: Vec<NodeId>,
    pub to: Vec<NodeId>,
    pub purpose: Purpose,
}

/// The goal of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Heal,
    Drain,
    Resize,
    Spread,
    Balance,
}

impl Purpose {
    /// The name for operators.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Heal => "heal",
            Self::Drain => "drain",
            Self::Resize => "resize",
            Self::Spread => "spread",
            Self::Balance => "balance",
        }
    }
}

/// How well a member suits as the successor of a holder. The lowest is best, and earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SuccessorRank {
    is_absent: bool,
    is_cut_off: bool,
    lacks_room: bool,
    holders_in_zone: u32,
    cut_links: u32,
    cost: Cost,
}

/// Orders the members for a row: the lowest should get it, and the highest should lose it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    is_absent: bool,
    replicas: i32,
    replicas_in_lane: i32,
}

/// How well a shard suits a move that balances two members. The lowest is best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BalanceRank {
    has_cut_link: bool,
    lacks_room: bool,
    lane_difference: i32,
    /// A shard with loaded holders has not moved yet, so the moves can run side by side.
    load_of_holders: Reverse<i32>,
}

#[derive(Clone)]
pub(super) struct Node {
    pub(super) id: NodeId,
    /// The members in its zone, including itself.
    zone: MemberSet,
    /// The members to which its link is cut.
    cut: MemberSet,
    /// The lane of each shard, as an index of `in_lane`.
    pub(super) lanes: Vec<usize>,
    /// The number of its replicas, and that in each lane.
    load: i32,
    in_lane: Vec<i32>,
    /// The size of a further shard that it can take, after the moves so far.
    room_bytes: u64,
}

#[derive(Clone)]
pub(super) struct Model {
    pub(super) nodes: Vec<Node>,
    /// The wanted holders of each shard, and then the voters of the shared groups.
    pub(super) rows: Vec<MemberSet>,
    /// The members that may hold shards.
    pub(super) eligible: MemberSet,
    /// The members that are present, have room, and have not stalled.
    available: MemberSet,
    dead: MemberSet,
    /// The failed holders of each row.
    failed: Vec<MemberSet>,
    /// The members that have lost replicas, and still do not work. They take no part in balancing.
    broken: MemberSet,
    /// The size of each row; 0 if it is unknown.
    bytes: Vec<u64>,
    /// The leaving members whose successors still catch up.
    replaced: MemberSet,
    replicas: u32,
    /// Every eligible member holds every shard, whatever its zone.
    is_all: bool,
}

impl Model {
    pub(super) fn new(
        catalog: &Catalog,
        placement: &Placement,
        announced: &Announcements,
        planted: Planted,
    ) -> Self {
        let set_of = |test: &dyn Fn(&Member) -> bool| -> MemberSet {
            (0..catalog.members.len()).filter(|at| test(&catalog.members[*at])).collect()
        };
        let zone_of = |member: &Member| {
            if planted.is(PlantedBug::ZoneIgnored) {
                return None;
            }
            placement.site(member.id).map(|site| &site.zone).filter(|zone| !zone.is_empty())
        };
        let (founders, shards) = (catalog.founding.peers.len() as u32, catalog.founding.shards);
        let room_of = |member: &Member| announced.get(&member.id).map_or(0, |it| it.room_bytes);
        let verdicts = Verdicts::new(catalog, announced);
        let node = |member: &Member| {
            let (lanes, is_spread) =
                placement.site(member.id).map_or((1, true), |it| (it.lanes, it.is_spread));
            let layout = Layout { nodes: founders, shards, lanes, is_spread, cores: lanes };
            let zone = zone_of(member);
            Node {
                id: member.id,
                zone: set_of(&|other| other.id == member.id || (zone.is_some() && zone_of(other) == zone)),
                cut: set_of(&|other| verdicts.links.is_cut(member.id, other.id)),
                // No shard has a lane above the number of shards.
                lanes: (0..shards).map(|shard| layout.lane_of(ShardId(shard)).0 as usize).collect(),
                load: 0,
                in_lane: vec![0; shards as usize],
                room_bytes: room_of(member),
            }
        };
        let dead = set_of(&|it| placement.is_dead(it.id));
        let eligible = set_of(&|it| it.state.is_wanted_voter() && placement.site(it.id).is_some()) - dead;
        let broken = set_of(&|it| placement.is_on_trial(it.id) && !verdicts.is_working(it.id));
        let sizes = shard_bytes(announced);
        let mut model = Self {
            nodes: catalog.members.iter().map(node).collect(),
            rows: vec![MemberSet::default(); placement.rows().count()],
            eligible,
            is_all: placement.replicas.count().is_none(),
            available: set_of(&|it| {
                room_of(it) > 0 && !placement.has_stalled(it.id) && verdicts.of_member(it.id).is_none()
            }) - broken,
            dead,
            failed: placement
                .rows()
                .map(|(group, _)| set_of(&|it| placement.has_failed(group, it.id)))
                .collect(),
            broken,
            bytes: placement.rows().map(|(it, _)| sizes.get(&it).copied().unwrap_or(0)).collect(),
            replaced: set_of(&|it| catalog.awaited_successor(it.id).is_some()) - dead,
            replicas: placement.replicas.count().map_or(eligible.len().max(1), |count| count as u32),
        };
        for (at, row) in placement.rows.iter().enumerate() {
            model.set(at, set_of(&|member| row.wants(member.id)));
        }
        model
    }

    pub(super) fn shards(&self) -> usize {
        self.rows.len() - 1
    }

    /// Makes the moves, with at most `balancing_max` that only balance. A move without a destination is
    /// returned, but not made.
    pub(super) fn even_out(&mut self, balancing_max: usize) -> Vec<Move> {
        let mut moves = Vec::new();
        for row in 0..self.rows.len() {
            self.drain(row, self.dead | self.failed[row], Purpose::Heal, &mut moves);
        }
        for row in 0..self.rows.len() {
            let leaving = self.rows[row] - self.eligible - self.dead - self.failed[row];
            self.drain(row, leaving, Purpose::Drain, &mut moves);
        }
        for row in 0..self.rows.len() {
            moves.extend(self.resize(row));
        }
        for row in 0..self.rows.len() {
            moves.extend(std::iter::from_fn(|| self.spread(row)));
        }
        // The moves that wait for an absent member come last, so that they delay no others.
        for among in [self.eligible & self.available, self.eligible - self.broken] {
            moves.extend(std::iter::from_fn(|| self.balance(among)).take(balancing_max));
        }
        moves
    }

    /// The pairs of holders that share a zone, in the best row that the eligible members allow.
    pub(super) fn fewest_pairs(&self) -> u32 {
        let (mut holders, mut pairs) = (MemberSet::default(), 0);
        for _ in 0..self.replicas {
            if let Some(node) =
                (self.eligible - holders).iter().min_by_key(|it| self.neighbours(holders, *it))
            {
                pairs += self.neighbours(holders, node);
                holders = holders.with(node);
            }
        }
        pairs
    }

    /// The number of other holders in the zone of a node.
    pub(super) fn neighbours(&self, holders: MemberSet, node: usize) -> u32 {
        (holders & self.nodes[node].zone).without(node).len()
    }

    /// The members whose replicas the others could not take over, the largest first. It is empty if every
    /// member holds every shard.
    pub(super) fn irreplaceable(&self) -> Vec<NodeId> {
        let held = |node| (0..self.shards()).filter(move |row| self.rows[*row].contains(node));
        let is_replaceable = |from: usize| {
            let eligible = self.eligible.without(from);
            let mut later = Self { eligible, replaced: MemberSet::default(), ..self.clone() };
            for row in held(from) {
                let Some(to) = later.successor(row, from).filter(|to| later.fits(row, *to)) else {
                    return false;
                };
                later.make(row, later.rows[row].without(from).with(to), Purpose::Heal);
            }
            true
        };
        let has_spares = self.eligible.len() > self.replicas;
        let mut nodes: Vec<_> =
            self.eligible.iter().filter(|it| has_spares && !is_replaceable(*it)).collect();
        nodes.sort_by_key(|it| Reverse(held(*it).map(|row| self.bytes[row]).fold(0, u64::saturating_add)));
        nodes.into_iter().map(|it| self.nodes[it].id).collect()
    }

    /// The first shard of a leaving member for which the best present successor lacks room, and that one.
    pub(super) fn first_without_room(
        mut self,
        node: NodeId,
        announced: &Announcements,
    ) -> Option<(ShardId, NodeId)> {
        let from = self.nodes.iter().position(|it| it.id == node)?;
        for row in 0..self.shards() {
            let Some(to) = self.rows[row].contains(from).then(|| self.successor(row, from)).flatten() else {
                continue;
            };
            if !self.fits(row, to) && announced.contains_key(&self.nodes[to].id) {
                return Some((ShardId(row as u32), self.nodes[to].id));
            }
            self.make(row, self.rows[row].without(from).with(to), Purpose::Drain);
        }
        None
    }

    /// Whether a holder that stays could lead a row, and copy it to a node.
    fn is_reached(&self, row: usize, rest: MemberSet, node: usize) -> bool {
        !(rest - self.dead - self.failed[row] - self.nodes[node].cut).is_empty()
    }

    /// The best member for the replica of one that leaves the row.
    fn successor(&self, row: usize, from: usize) -> Option<usize> {
        let rest = self.rows[row].without(from);
        let may_take = |to: &usize| match self.is_all {
            _ if self.failed[row].contains(*to) => false,
            true => !rest.contains(*to),
            false => {
                (self.failed[row].contains(from) || !self.replaced.contains(from))
                    && self.may_pass(row, from, *to)
            }
        };
        let rank = |&to: &usize| SuccessorRank {
            is_absent: !self.available.contains(to),
            is_cut_off: !self.is_reached(row, rest, to),
            lacks_room: !self.fits(row, to),
            holders_in_zone: self.neighbours(rest, to),
            cut_links: (rest & self.nodes[to].cut).len(),
            cost: self.cost(row, to),
        };
        self.eligible.iter().filter(may_take).min_by_key(rank)
    }

    fn fits(&self, row: usize, node: usize) -> bool {
        self.nodes[node].room_bytes > self.bytes[row]
    }

    fn drain(&mut self, row: usize, leaving: MemberSet, purpose: Purpose, moves: &mut Vec<Move>) {
        let mut leaving: Vec<_> = (self.rows[row] & leaving).iter().collect();
        // A blocked move delays the later ones of its row.
        let is_fit = |to| self.available.contains(to) && self.fits(row, to);
        leaving.sort_by_key(|from| !self.successor(row, *from).is_some_and(is_fit));
        for from in leaving {
            let rest = self.rows[row].without(from);
            match self.successor(row, from) {
                Some(to) => moves.push(self.make(row, rest.with(to), purpose)),
                None if rest.len() >= self.replicas => {}
                None => moves.push(self.describe(row, rest, purpose)),
            }
        }
    }

    /// Adds or drops all holders in one move. An even number of voters survives fewer losses of a zone.
    fn resize(&mut self, row: usize) -> Option<Move> {
        let mut holders = self.rows[row];
        let order = |holders, it| {
            (
                !(self.eligible - self.failed[row]).contains(it),
                self.neighbours(holders, it),
                self.cost(row, it),
            )
        };
        while holders.len() > self.replicas {
            holders = holders.without(holders.iter().max_by_key(|it| order(holders, *it))?);
        }
        while holders.len() < self.replicas {
            holders = holders.with(self.best_beside(row, holders, self.eligible - holders)?);
        }
        (holders != self.rows[row]).then(|| self.make(row, holders, Purpose::Resize))
    }

    fn spread(&mut self, row: usize) -> Option<Move> {
        let holders = self.rows[row];
        let from = holders.iter().max_by_key(|it| (self.neighbours(holders, *it), self.cost(row, *it)))?;
        let rest = holders.without(from);
        let to = self.best_beside(row, rest, self.eligible - self.broken - holders)?;
        (self.neighbours(rest, to) < self.neighbours(rest, from))
            .then(|| self.make(row, rest.with(to), Purpose::Spread))
    }

    /// The best further holder.
    fn best_beside(&self, row: usize, holders: MemberSet, among: MemberSet) -> Option<usize> {
        among
            .iter()
            .min_by_key(|it| (self.neighbours(holders, *it), !self.fits(row, *it), self.cost(row, *it)))
    }

    fn balance(&mut self, among: MemberSet) -> Option<Move> {
        let gap = |&(from, to): &(usize, usize)| self.nodes[from].load - self.nodes[to].load;
        let pairs = among.iter().flat_map(|from| among.iter().map(move |to| (from, to)));
        let mut pairs: Vec<_> = pairs.filter(|pair| gap(pair) >= 2).collect();
        // Within a zone, a shard can always move.
        pairs.sort_by_key(|pair| (Reverse(gap(pair)), !self.nodes[pair.0].zone.contains(pair.1)));
        let (row, from, to) = pairs.into_iter().find_map(|(from, to)| {
            let rows = (0..self.shards())
                .filter(|row| self.rows[*row].contains(from) && self.may_pass(*row, from, to));
            let rank = |&row: &usize| BalanceRank {
                has_cut_link: !(self.rows[row].without(from) & self.nodes[to].cut).is_empty(),
                lacks_room: !self.fits(row, to),
                lane_difference: self.in_lane(row, to) - self.in_lane(row, from),
                load_of_holders: Reverse(self.rows[row].iter().map(|it| self.nodes[it].load).sum()),
            };
            Some((rows.min_by_key(rank)?, from, to))
        })?;
        Some(self.make(row, self.rows[row].without(from).with(to), Purpose::Balance))
    }

    /// Whether the zones allow a node to take the place of a holder.
    fn may_pass(&self, row: usize, from: usize, to: usize) -> bool {
        let rest = self.rows[row].without(from);
        !self.rows[row].contains(to) && self.neighbours(rest, to) <= self.neighbours(rest, from)
    }

    fn cost(&self, row: usize, node: usize) -> Cost {
        Cost {
            is_absent: !self.available.contains(node),
            replicas: self.nodes[node].load,
            replicas_in_lane: self.in_lane(row, node),
        }
    }

    /// The replicas of a node in the lane that it has for a row.
    fn in_lane(&self, row: usize, node: usize) -> i32 {
        self.nodes[node].lanes.get(row).map_or(0, |lane| self.nodes[node].in_lane[*lane])
    }

    fn describe(&self, row: usize, holders: MemberSet, purpose: Purpose) -> Move {
        let ids = |set: MemberSet| set.iter().map(|it| self.nodes[it].id).collect();
        let shard = (row < self.shards()).then_some(ShardId(row as u32));
        Move { shard, from: ids(self.rows[row] - holders), to: ids(holders - self.rows[row]), purpose }
    }

    fn make(&mut self, row: usize, holders: MemberSet, purpose: Purpose) -> Move {
        let made = self.describe(row, holders, purpose);
        for to in (holders - self.rows[row]).iter() {
            // The announced room leaves as much again for merges. The shards of a lane share that part.
            let taken = if self.in_lane(row, to) == 0 { self.bytes[row] } else { self.bytes[row] / 2 };
            self.nodes[to].room_bytes = self.nodes[to].room_bytes.saturating_sub(taken);
        }
        self.set(row, holders);
        made
    }

    fn set(&mut self, row: usize, holders: MemberSet) {
        let before = std::mem::replace(&mut self.rows[row], holders);
        for at in ((before - holders) | (holders - before)).iter() {
            let (node, step) = (&mut self.nodes[at], if holders.contains(at) { 1 } else { -1 });
            if let Some(lane) = node.lanes.get(row) {
                node.load += step;
                node.in_lane[*lane] += step;
            }
        }
    }
}
