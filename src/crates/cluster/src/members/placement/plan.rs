//! The plan: the moves that have not begun, and what each one waits for.
//!
//! A shard has one move at a time, and a member one arrival and one departure with a copy.

use std::collections::{BTreeMap, BTreeSet};

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};

use super::announcement::{Announcements, shard_bytes};
use super::leaders;
use super::model::{Model, Move, Purpose};
use super::rows::{Placement, Row};
use super::verdicts::{Verdict, Verdicts};
use crate::members::catalog::{Catalog, MemberState};

/// What the controller will do, unless the cluster changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The moves that have not begun, in order. One without an obstacle begins with the next step.
    pub moves: Vec<(Move, Option<Obstacle>)>,
    /// The rows after all moves.
    pub outcome: Placement,
    /// What the outcome survives.
    pub survival: Survival,
    /// The members whose replicas the others could not take over afterwards, the largest first.
    pub irreplaceable: Vec<NodeId>,
}

/// The failures after which every group keeps its quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survival {
    /// Any members, up to this number.
    pub members: u32,
    /// All members of any one zone. False without zones.
    pub zone: bool,
}

/// Why a move does not begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("it waits for earlier moves")]
    Queued,
    #[error("balancing waits for further members; `kvctl placement resume` starts it now")]
    AwaitsMembers,
    #[error("member {0} has to work for 30 s first; `kvctl placement resume` ends that wait")]
    OnTrial(NodeId),
    #[error("member {0} has not adopted the current catalog yet")]
    Behind(NodeId),
    #[error("placement is paused; run `kvctl placement resume`")]
    Paused,
    #[error("member {0} is down")]
    Absent(NodeId),
    #[error("member {0} {1}")]
    Faulty(NodeId, Verdict),
    #[error("the link between members {0} and {1} is cut")]
    Cut(NodeId, NodeId),
    #[error("member {0} has no room on its disk")]
    NoRoom(NodeId),
    #[error("member {0} has made no progress, and is tried again later; read its log")]
    Stalled(NodeId),
    #[error("the shard has no leader")]
    Leaderless,
    #[error("member {0} has no zone, but others have one; restart it with --zone")]
    ZoneMissing(NodeId),
    #[error("the replacement, member {0}, has not started or not caught up")]
    AwaitsSuccessor(NodeId),
    #[error("no member can take the replica and keep it spread over the zones; add one")]
    NoDestination,
}

impl Obstacle {
    /// Whether it ends by itself in a healthy cluster.
    #[must_use]
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Queued | Self::AwaitsMembers | Self::OnTrial(_) | Self::Behind(_))
            || matches!(self, Self::Faulty(_, verdict) if verdict.makes_progress())
    }

    fn of_verdict(node: NodeId, verdict: Verdict) -> Self {
        if verdict == Verdict::Down { Self::Absent(node) } else { Self::Faulty(node, verdict) }
    }
}

/// The moves that run, or are about to.
struct Schedule<'a> {
    catalog: &'a Catalog,
    placement: &'a Placement,
    announced: &'a Announcements,
    verdicts: &'a Verdicts<'a>,
    planted: Planted,
    /// The size of each shard that has a leader.
    bytes: BTreeMap<ShardId, u64>,
    loads: BTreeMap<NodeId, i32>,
    /// The rows with an earlier move in the plan.
    planned: BTreeSet<Option<ShardId>>,
    arrivals: BTreeSet<NodeId>,
    departures: BTreeSet<NodeId>,
}

impl Catalog {
    /// The whole plan. `None` without placement.
    #[must_use]
    pub fn plan(&self, announced: &Announcements) -> Option<Plan> {
        let placement = self.placement()?;
        let mut model = Model::new(self, placement, announced, Planted::NONE);
        let moves = schedule(self, placement, announced, model.even_out(usize::MAX), Planted::NONE);
        let mut outcome = placement.clone();
        for (step, _) in moves.iter().filter(|(step, _)| !step.lacks_destination()) {
            outcome.begin(step, self);
        }
        for row in outcome.rows.iter_mut().filter(|row| row.is_moving()) {
            row.end_move(self.revision + 1);
        }
        leaders::even_out(&model, &mut outcome.rows.shards);
        let survival = Verdicts::new(self, announced).survival(&outcome, self);
        Some(Plan { moves, outcome, survival, irreplaceable: model.irreplaceable() })
    }

    /// The member that will take the holdings of this one, when it has caught up.
    pub(super) fn awaited_successor(&self, node: NodeId) -> Option<NodeId> {
        let mut joining = self.members.iter().filter(|it| it.state == MemberState::Joining);
        joining.find(|it| it.replaces == Some(node.0)).map(|it| it.id)
    }
}

impl Verdicts<'_> {
    /// What these rows survive beside the members that are down. The lost votes of the others count.
    fn survival(&self, placement: &Placement, catalog: &Catalog) -> Survival {
        let has_zones = catalog.full_members().all(|it| placement.has_zone(it) != Some(false));
        let mut survival = Survival { members: u32::MAX, zone: has_zones };
        for (group, row) in placement.rows() {
            let now = catalog.row(group);
            let lost = self.lost_votes(group, &now).filter(|(_, verdict)| *verdict != Verdict::Down);
            let lost: Vec<_> = lost.map(|(node, _)| node).collect();
            let working: Vec<_> =
                row.wanted.iter().map(|it| it.node).filter(|it| !lost.contains(it)).collect();
            let spare = working.len().saturating_sub(row.wanted.len() / 2 + 1);
            let zone_of = |node| placement.site(node).map(|site| &site.zone);
            let in_zone = |node| working.iter().filter(|it| zone_of(**it) == zone_of(node)).count();
            survival.members = survival.members.min(spare as u32);
            survival.zone &= spare > 0 && working.iter().all(|it| in_zone(*it) <= spare);
        }
        survival
    }

    /// Why a move that has begun cannot end. `leader` is that of its group.
    #[must_use]
    pub fn obstacle_of_move(&self, group: ShardId, row: &Row, leader: Option<NodeId>) -> Option<Obstacle> {
        let is_down = |node: &NodeId| self.of_member(*node) == Some(Verdict::Down);
        let down: Vec<_> = row.wanted.iter().map(|it| it.node).filter(is_down).collect();
        if let Some(absent) = row.arriving().find(is_down) {
            return Some(Obstacle::Absent(absent));
        } else if 2 * down.len() >= row.wanted.len() {
            return Some(Obstacle::Absent(down[0]));
        }
        let Some(leader) = leader else { return Some(Obstacle::Leaderless) };
        if let Some(cut) = row.arriving().find(|it| self.links.is_cut(leader, *it)) {
            return Some(Obstacle::Cut(leader, cut));
        }
        // A voter that is down keeps its vote, so the group can settle without it.
        let verdicts = row.wanted.iter().filter_map(|it| Some((it.node, self.of(group, it.node)?)));
        let mut faulty = verdicts.filter(|(_, it)| !it.makes_progress() && *it != Verdict::Down);
        faulty.next().map(|(node, verdict)| Obstacle::Faulty(node, verdict))
    }
}

impl Move {
    fn lacks_destination(&self) -> bool {
        matches!(self.purpose, Purpose::Heal | Purpose::Drain) && self.to.is_empty()
    }
}

impl Placement {
    /// `None`: the member has not announced itself yet.
    fn has_zone(&self, node: NodeId) -> Option<bool> {
        self.site(node).map(|site| !site.zone.is_empty())
    }

    /// A member without a zone, if another has one.
    pub(super) fn missing_zone(&self, catalog: &Catalog) -> Option<NodeId> {
        let with = |has_zone| catalog.full_members().find(|it| self.has_zone(*it) == Some(has_zone));
        with(true).and(with(false))
    }
}

/// Finds the obstacle of each move.
pub(super) fn schedule(
    catalog: &Catalog,
    placement: &Placement,
    announced: &Announcements,
    moves: Vec<Move>,
    planted: Planted,
) -> Vec<(Move, Option<Obstacle>)> {
    let bytes = shard_bytes(announced);
    // A shard without a quorum must not stop the healing of the others.
    let led = || placement.shards().filter(|(shard, _)| bytes.contains_key(shard));
    // Nor must a move that has made its copies, and waits for the vote of another holder.
    let verdicts = &Verdicts::new(catalog, announced);
    let is_copying = |(shard, row): &(ShardId, &Row)| {
        let waits = verdicts.lost_votes(*shard, row).next().is_some();
        row.arriving().any(|node| !(waits && verdicts.has_arrived(*shard, row, node)))
    };
    let copying = || led().filter(is_copying).map(|(_, row)| row);
    let load = |node| placement.shards().filter(|(_, row)| row.wants(node)).count() as i32;
    let mut schedule = Schedule {
        catalog,
        placement,
        announced,
        verdicts,
        planted,
        loads: catalog.members.iter().map(|member| (member.id, load(member.id))).collect(),
        planned: BTreeSet::new(),
        arrivals: copying().flat_map(Row::arriving).collect(),
        departures: copying().flat_map(|row| &row.leaving).map(|holder| holder.node).collect(),
        bytes,
    };
    let mut plan = Vec::new();
    for step in moves {
        let obstacle = schedule.check(&step).and_then(|()| schedule.reserve(&step)).err();
        if !step.lacks_destination() {
            schedule.planned.insert(step.shard);
        }
        plan.push((step, obstacle));
    }
    plan
}

impl Schedule<'_> {
    fn row(&self, step: &Move) -> &Row {
        self.placement.rows.of(step.shard)
    }

    /// A group of the row that a move changes.
    fn group(&self, step: &Move) -> ShardId {
        step.shard.unwrap_or(ShardId(self.placement.rows.shards.len() as u32))
    }

    fn is_present(&self, node: NodeId) -> bool {
        self.announced.contains_key(&node)
    }

    /// The obstacles that need an operator or a recovery.
    fn check(&self, step: &Move) -> Result<(), Obstacle> {
        if step.lacks_destination() {
            let successor = self.catalog.awaited_successor(step.from[0]);
            return Err(successor.map_or(Obstacle::NoDestination, Obstacle::AwaitsSuccessor));
        }
        if self.placement.is_paused {
            return Err(Obstacle::Paused);
        }
        // A removal cannot wait. Any other move would only weaken a group that already lacks a holder.
        let is_gone =
            |it: &NodeId| self.placement.is_dead(*it) || self.catalog.full_members().all(|full| full != *it);
        let is_removal = step.purpose == Purpose::Heal || step.from.iter().any(is_gone);
        let staying = self.row(step).wanted.iter().map(|it| it.node).filter(|it| !step.from.contains(it));
        let mut needed = step.to.iter().copied().chain(staying.filter(|_| !is_removal));
        if let Some(absent) = needed.find(|it| !self.is_present(*it)) {
            return Err(Obstacle::Absent(absent));
        }
        self.check_verdicts(step, is_removal)?;
        let bytes =
            step.shard.map_or(Some(&0), |shard| self.bytes.get(&shard)).ok_or(Obstacle::Leaderless)?;
        if let Some(full) = step.to.iter().find(|it| self.announced[*it].room_bytes <= *bytes) {
            return Err(Obstacle::NoRoom(*full));
        }
        if let Some(stalled) = step.to.iter().find(|it| self.placement.has_stalled(**it)) {
            return Err(Obstacle::Stalled(*stalled));
        }
        match self.placement.missing_zone(self.catalog) {
            Some(node) if !is_removal && self.placement.replicas.count().is_some() => {
                Err(Obstacle::ZoneMissing(node))
            }
            _ => Ok(()),
        }
    }

    /// A removal needs one holder that reaches the destination. Any other move needs all, in working order.
    fn check_verdicts(&self, step: &Move, is_removal: bool) -> Result<(), Obstacle> {
        let (group, row) = (self.group(step), self.row(step));
        let mut lost =
            self.verdicts.lost_votes(group, row).filter(|it| !is_removal && !step.from.contains(&it.0));
        let unfit = step.to.iter().find_map(|it| Some((*it, self.verdicts.of_member(*it)?)));
        if let Some((node, verdict)) = unfit.or_else(|| lost.next()) {
            return Err(Obstacle::of_verdict(node, verdict));
        }
        let staying = row.wanted.iter().map(|it| it.node).filter(|it| !step.from.contains(it));
        let working: Vec<_> = staying.filter(|it| self.verdicts.of(group, *it).is_none()).collect();
        for to in step.to.iter().copied() {
            let cut: Vec<_> = working.iter().filter(|it| self.verdicts.links.is_cut(**it, to)).collect();
            if !cut.is_empty() && (!is_removal || cut.len() == working.len()) {
                return Err(Obstacle::Cut(*cut[0], to));
            }
        }
        Ok(())
    }

    /// Counts a move as running, unless it has to wait for its turn.
    fn reserve(&mut self, step: &Move) -> Result<(), Obstacle> {
        let is_optional = matches!(step.purpose, Purpose::Spread | Purpose::Balance);
        if is_optional && self.placement.awaits_members {
            return Err(Obstacle::AwaitsMembers);
        }
        if let Some(node) = step.to.iter().find(|it| is_optional && self.placement.is_on_trial(**it)) {
            return Err(Obstacle::OnTrial(*node));
        }
        // A running move may never end while it wants a member that is gone, or that cannot regain its vote.
        let stands = |node| self.verdicts.of(self.group(step), node).is_some_and(|it| !it.makes_progress());
        let is_rescue = !is_optional && step.from.iter().any(|it| !self.is_present(*it) || stands(*it));
        let has_copy = step.shard.is_some() && !step.to.is_empty();
        let is_busy = step.to.iter().any(|it| self.arrivals.contains(it))
            || (!is_rescue && step.from.iter().any(|it| self.departures.contains(it)));
        // It may even out its members only after an earlier move.
        let is_early =
            step.purpose == Purpose::Balance && self.loads[&step.from[0]] < self.loads[&step.to[0]] + 2;
        let is_moving = self.planned.contains(&step.shard) || (self.row(step).is_moving() && !is_rescue);
        if is_moving || (has_copy && is_busy) || is_early {
            return Err(Obstacle::Queued);
        }
        if let Some(behind) = step.to.iter().find(|it| !self.has_adopted(**it, self.row(step))) {
            return Err(Obstacle::Behind(*behind));
        }
        if has_copy {
            self.arrivals.extend(&step.to);
            self.departures.extend(&step.from);
        }
        if step.shard.is_some() {
            for (node, load) in &mut self.loads {
                *load += i32::from(step.to.contains(node)) - i32::from(step.from.contains(node));
            }
        }
        Ok(())
    }

    fn has_adopted(&self, node: NodeId, row: &Row) -> bool {
        let is_bound = self.catalog.member(node).is_some_and(|member| member.binding.is_some());
        if self.planted.is(PlantedBug::DestinationWithOldCatalog) {
            return is_bound;
        }
        is_bound && self.announced[&node].adopted >= row.revision
    }
}
