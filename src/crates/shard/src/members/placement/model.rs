//! The moves that even out a cluster, found on a model of its wanted holders. In this order:
//!
//! 1. Drain the members that leave.
//! 2. Reach the number of replicas.
//! 3. Spread each row over the zones.
//! 4. Move a replica between two members that differ by at least two. The shard evens out their lanes.
//!
//! The moves end: each one improves on its own goal, and worsens no earlier one.

use std::cmp::Reverse;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};

use super::announcement::Announcements;
use super::rows::Placement;
use crate::members::catalog::{Catalog, Member};
use crate::route::place::Layout;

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
            Self::Drain => "drain",
            Self::Resize => "resize",
            Self::Spread => "spread",
            Self::Balance => "balance",
        }
    }
}

/// A set of members: one bit for each position in the catalog. A plan for 1,024 shards compares millions.
pub(super) type Set = u64;

/// The positions in a set.
pub(super) fn each(set: Set) -> impl Iterator<Item = usize> + Clone {
    let rests = std::iter::successors(Some(set), |rest| Some(rest & rest.wrapping_sub(1)));
    rests.take_while(|rest| *rest != 0).map(|rest| rest.trailing_zeros() as usize)
}

fn has(set: Set, node: usize) -> bool {
    set >> node & 1 == 1
}

pub(super) struct Node {
    pub(super) id: NodeId,
    /// The members in its zone, including itself.
    zone: Set,
    /// The lane of each shard, as an index of `in_lane`.
    pub(super) lanes: Vec<usize>,
    /// The number of its replicas, and that in each lane.
    load: i32,
    in_lane: Vec<i32>,
}

pub(super) struct Model {
    pub(super) nodes: Vec<Node>,
    /// The wanted holders of each shard, and then the voters of the shared groups.
    pub(super) rows: Vec<Set>,
    /// The members that may hold shards.
    pub(super) eligible: Set,
    /// The members that are present, and have room.
    available: Set,
    /// Those with room for the largest shard.
    spacious: Set,
    /// The leaving members whose successors still catch up.
    replaced: Set,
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
        let set_of = |test: &dyn Fn(&Member) -> bool| -> Set {
            catalog.members.iter().enumerate().map(|(at, member)| Set::from(test(member)) << at).sum()
        };
        let zone_of = |member: &Member| {
            if planted.is(PlantedBug::ZoneIgnored) {
                return None;
            }
            placement.site(member.id).map(|site| &site.zone).filter(|zone| !zone.is_empty())
        };
        let (founders, shards) = (catalog.founding.peers.len() as u32, catalog.founding.shards);
        let node = |member: &Member| {
            let (lanes, is_spread) =
                placement.site(member.id).map_or((1, true), |it| (it.lanes, it.is_spread));
            let layout = Layout { nodes: founders, shards, lanes, is_spread, cores: lanes };
            let zone = zone_of(member);
            Node {
                id: member.id,
                zone: set_of(&|other| other.id == member.id || (zone.is_some() && zone_of(other) == zone)),
                // No shard has a lane above the number of shards.
                lanes: (0..shards).map(|shard| layout.lane_of(ShardId(shard)).0 as usize).collect(),
                load: 0,
                in_lane: vec![0; shards as usize],
            }
        };
        let eligible = set_of(&|it| it.state.is_wanted_voter() && placement.site(it.id).is_some());
        let largest = announced.values().flat_map(|it| &it.leads).map(|led| led.bytes).max().unwrap_or(0);
        let with_room =
            |bytes: u64| set_of(&|it| announced.get(&it.id).is_some_and(|it| it.room_bytes > bytes));
        let mut model = Self {
            nodes: catalog.members.iter().map(node).collect(),
            rows: vec![0; placement.rows.len()],
            eligible,
            is_all: placement.replicas.count().is_none(),
            available: with_room(0),
            spacious: with_room(largest),
            replaced: set_of(&|it| catalog.awaited_successor(it.id).is_some()),
            replicas: placement.replicas.count().map_or(eligible.count_ones().max(1), |count| count as u32),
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
            self.drain(row, &mut moves);
        }
        for row in 0..self.rows.len() {
            moves.extend(self.resize(row));
        }
        for row in 0..self.rows.len() {
            moves.extend(std::iter::from_fn(|| self.spread(row)));
        }
        // The moves that wait for an absent member come last, so that they delay no others.
        for among in [self.eligible & self.available, self.eligible] {
            moves.extend(std::iter::from_fn(|| self.balance(among)).take(balancing_max));
        }
        moves
    }

    /// The pairs of holders that share a zone, in the best row that the eligible members allow.
    pub(super) fn fewest_pairs(&self) -> u32 {
        let (mut holders, mut pairs) = (0, 0);
        for _ in 0..self.replicas {
            if let Some(node) = each(self.eligible & !holders).min_by_key(|it| self.neighbours(holders, *it))
            {
                pairs += self.neighbours(holders, node);
                holders |= 1 << node;
            }
        }
        pairs
    }

    /// The number of other holders in the zone of a node.
    pub(super) fn neighbours(&self, holders: Set, node: usize) -> u32 {
        (holders & self.nodes[node].zone & !(1 << node)).count_ones()
    }

    fn drain(&mut self, row: usize, moves: &mut Vec<Move>) {
        for from in each(self.rows[row] & !self.eligible) {
            let rest = self.rows[row] & !(1 << from);
            let may_take = |to: &usize| match self.is_all {
                true => !has(rest, *to),
                false => !has(self.replaced, from) && self.may_pass(row, from, *to),
            };
            let lacks = |to: usize| (!has(self.available, to), !has(self.spacious, to));
            let order = |to: &usize| (lacks(*to), self.neighbours(rest, *to), self.cost(row, *to));
            match each(self.eligible).filter(may_take).min_by_key(order) {
                Some(to) => moves.push(self.make(row, rest | 1 << to, Purpose::Drain)),
                None if rest.count_ones() >= self.replicas => {}
                None => moves.push(self.describe(row, rest, Purpose::Drain)),
            }
        }
    }

    /// Adds or drops all holders in one move. An even number of voters survives fewer losses of a zone.
    fn resize(&mut self, row: usize) -> Option<Move> {
        let mut holders = self.rows[row];
        let order = |holders, it| (!has(self.eligible, it), self.neighbours(holders, it), self.cost(row, it));
        while holders.count_ones() > self.replicas {
            holders &= !(1 << each(holders).max_by_key(|it| order(holders, *it))?);
        }
        while holders.count_ones() < self.replicas {
            holders |= 1 << each(self.eligible & !holders).min_by_key(|it| order(holders, *it))?;
        }
        (holders != self.rows[row]).then(|| self.make(row, holders, Purpose::Resize))
    }

    fn spread(&mut self, row: usize) -> Option<Move> {
        let holders = self.rows[row];
        let from = each(holders).max_by_key(|it| (self.neighbours(holders, *it), self.cost(row, *it)))?;
        let rest = holders & !(1 << from);
        let order = |to: &usize| (self.neighbours(rest, *to), self.cost(row, *to));
        let to = each(self.eligible & !holders).min_by_key(order)?;
        (self.neighbours(rest, to) < self.neighbours(rest, from))
            .then(|| self.make(row, rest | 1 << to, Purpose::Spread))
    }

    fn balance(&mut self, among: Set) -> Option<Move> {
        let gap = |&(from, to): &(usize, usize)| self.nodes[from].load - self.nodes[to].load;
        let pairs = each(among).flat_map(|from| each(among).map(move |to| (from, to)));
        let mut pairs: Vec<_> = pairs.filter(|pair| gap(pair) >= 2).collect();
        // Within a zone, a shard can always move.
        pairs.sort_by_key(|pair| (Reverse(gap(pair)), !has(self.nodes[pair.0].zone, pair.1)));
        let (row, from, to) = pairs.into_iter().find_map(|(from, to)| {
            let rows =
                (0..self.shards()).filter(|row| has(self.rows[*row], from) && self.may_pass(*row, from, to));
            // A shard with loaded holders has not moved yet, so the moves can run side by side.
            let loads = |row: usize| each(self.rows[row]).map(|it| self.nodes[it].load).sum::<i32>();
            let order = |row: &usize| (self.in_lane(*row, to) - self.in_lane(*row, from), -loads(*row));
            Some((rows.min_by_key(order)?, from, to))
        })?;
        Some(self.make(row, self.rows[row] & !(1 << from) | 1 << to, Purpose::Balance))
    }

    /// Whether the zones allow a node to take the place of a holder.
    fn may_pass(&self, row: usize, from: usize, to: usize) -> bool {
        let rest = self.rows[row] & !(1 << from);
        !has(self.rows[row], to) && self.neighbours(rest, to) <= self.neighbours(rest, from)
    }

    /// Orders the nodes for a row: the lowest should get it, and the highest should lose it.
    fn cost(&self, row: usize, node: usize) -> (bool, i32, i32) {
        (!has(self.available, node), self.nodes[node].load, self.in_lane(row, node))
    }

    /// The replicas of a node in the lane that it has for a row.
    fn in_lane(&self, row: usize, node: usize) -> i32 {
        self.nodes[node].lanes.get(row).map_or(0, |lane| self.nodes[node].in_lane[*lane])
    }

    fn describe(&self, row: usize, holders: Set, purpose: Purpose) -> Move {
        let ids = |set| each(set).map(|it| self.nodes[it].id).collect();
        let shard = (row < self.shards()).then_some(ShardId(row as u32));
        Move { shard, from: ids(self.rows[row] & !holders), to: ids(holders & !self.rows[row]), purpose }
    }

    fn make(&mut self, row: usize, holders: Set, purpose: Purpose) -> Move {
        let made = self.describe(row, holders, purpose);
        self.set(row, holders);
        made
    }

    fn set(&mut self, row: usize, holders: Set) {
        for at in each(std::mem::replace(&mut self.rows[row], holders) ^ holders) {
            let (node, step) = (&mut self.nodes[at], if has(holders, at) { 1 } else { -1 });
            if let Some(lane) = node.lanes.get(row) {
                node.load += step;
                node.in_lane[*lane] += step;
            }
        }
    }
}
