//! The controller's steps. Each is one write of the catalog, so any leader of the system group continues.

use std::collections::BTreeMap;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_log::PeerDirectory;

use super::announcement::Announcements;
use super::healing::Overdue;
use super::leaders;
use super::model::{Model, Move};
use super::plan::schedule;
use super::rows::{Arrival, Holder, Placement, Row};
use crate::members::catalog::Catalog;

/// The balancing moves that one step considers: several for each member.
const BALANCING_MAX: usize = 64;
/// The fewest holders that survive the loss of one.
const HOLDERS_MIN: usize = 3;

/// What the controller knows beside the catalog. It may be outdated.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    pub announced: Announcements,
    /// The [settled revisions](crate::members::GroupReport::settled) of the moving shards that have answered.
    pub settled: BTreeMap<ShardId, u64>,
    pub overdue: Overdue,
    /// Whether the members have not changed for some time.
    pub are_members_steady: bool,
}

impl Catalog {
    /// The next catalog, if placement can take a step.
    #[must_use]
    pub fn moved(&self, observed: &Observed, planted: Planted) -> Option<Self> {
        let (old, revision) = (self.placement()?, self.revision + 1);
        let mut new = old.clone();
        new.record_sites(self, &observed.announced);
        new.record_overdue(self, &observed.overdue, &observed.announced, planted);
        let healths = observed.announced.values().flat_map(|it| &it.health);
        let announced_settled: Vec<_> = healths.flat_map(|it| &it.settled).copied().collect();
        let Overdue { unfit, stalled, .. } = &observed.overdue;
        let has_failed = |node: NodeId| unfit.contains(&node) || stalled.contains(&node);
        new.awaits_members &= !observed.are_members_steady;
        for (shard, row) in (0..).map(ShardId).zip(new.rows.iter_mut()).filter(|(_, row)| row.is_moving()) {
            let announced = announced_settled.iter().filter(|(of, _)| *of == shard).map(|(_, it)| it);
            let mut settled = observed.settled.get(&shard).into_iter().chain(announced);
            if shard.0 < self.founding.shards && settled.any(|it| row.has_settled(*it, planted)) {
                row.end_move(revision);
            } else if row.arriving().any(has_failed) {
                row.cancel_move(self, has_failed);
            }
        }
        // A destination has to adopt these changes before a move can follow them.
        if new == *old {
            let moves = Model::new(self, old, &observed.announced, planted).even_out(BALANCING_MAX);
            let plan = schedule(self, old, &observed.announced, moves, planted);
            for (step, _) in plan.iter().filter(|(_, obstacle)| obstacle.is_none()) {
                new.begin(step, self);
            }
        }
        // In the same revision, so that a shard changes its leader only once after its move. A new leader
        // would start the time of a failed holder again.
        if !new.is_paused && new.failed.is_empty() {
            leaders::even_out(&Model::new(self, &new, &observed.announced, planted), &mut new.rows.shards);
        }
        (new != *old).then(|| self.edited(|next| next.set_placement(new))).filter(Self::is_valid)
    }

    /// The next catalog, with a move that the simulator has chosen. `None`: it is impossible, or has another
    /// obstacle than a pause.
    #[must_use]
    pub fn with_move(&self, step: Move, announced: &Announcements, planted: Planted) -> Option<Self> {
        let mut new = self.placement()?.clone();
        let row = new.rows.of(step.shard);
        let may_arrive = |node: &NodeId| !row.wants(*node) && self.full_members().any(|it| it == *node);
        if row.is_moving() || !step.from.iter().all(|it| row.wants(*it)) || !step.to.iter().all(may_arrive) {
            return None;
        }
        let resumed = Placement { is_paused: false, ..new.clone() };
        let (step, obstacle) = schedule(self, &resumed, announced, vec![step], planted).pop()?;
        new.begin(&step, self);
        obstacle.is_none().then(|| self.edited(|next| next.set_placement(new)))
    }

    /// Ends the move of the shared groups, as part of the next revision. They have all settled.
    pub(in crate::members) fn end_shared_move(&mut self) {
        if let Some(mut placement) = self.placement().filter(|it| it.shared().is_moving()).cloned() {
            placement.rows.shared.end_move(self.revision + 1);
            self.set_placement(placement);
        }
    }
}

impl Placement {
    pub(super) fn record_sites(&mut self, catalog: &Catalog, announced: &Announcements) {
        for member in catalog.listed() {
            if let Some(announced) = announced.get(&member.id).filter(|it| it.site.is_valid()) {
                self.sites.insert(member.id.0, announced.site.clone());
            }
        }
    }

    /// Begins a move, for the revision after `catalog`.
    pub(super) fn begin(&mut self, step: &Move, catalog: &Catalog) {
        let row = self.rows.of_mut(step.shard);
        row.revision = catalog.revision + 1;
        for node in step.to.iter().copied() {
            let binding = catalog.member(node).and_then(|member| member.binding);
            let (since, arrival) = match row.holder(node) {
                // A leaving holder keeps its replica. The move does not excuse a vote that it has lost.
                Some(leaving) => (leaving.since, leaving.arrival),
                None => (row.revision, binding.map(|it| Arrival::In(PeerDirectory::from(it).directory))),
            };
            row.leaving.retain(|holder| holder.node != node);
            row.wanted.push(Holder { node, since, arrival: Some(arrival.unwrap_or(Arrival::Unbound)) });
        }
        row.dismiss(|holder| step.from.contains(&holder.node));
    }
}

impl Row {
    fn has_settled(&self, reported: u64, planted: Planted) -> bool {
        if planted.is(PlantedBug::UnlistedBeforeSettled) {
            return true;
        }
        if planted.is(PlantedBug::ReportOfOtherRowAccepted) {
            return reported > 0;
        }
        reported == self.revision
    }

    pub(super) fn end_move(&mut self, revision: u64) {
        self.revision = revision;
        self.leaving.clear();
        for holder in &mut self.wanted {
            holder.arrival = None;
        }
    }

    /// Lets the arriving holders leave, and wants those again that have last made way for them.
    ///
    /// After a rescue, a row can have more arrivals than leaving holders. Some arrivals then stay, because
    /// the group would settle on two voters, while all nodes are ready for a wipe. At least one leaves.
    fn cancel_move(&mut self, catalog: &Catalog, has_failed: impl Fn(NodeId) -> bool) {
        self.revision = catalog.revision + 1;
        let mut kept: Vec<_> = self.arriving().collect();
        for _ in 0..kept.len() {
            let may_vote = |it: &Holder| catalog.member(it.node).is_some_and(|it| it.state.may_vote());
            let with_copy = self.leaving.iter().rposition(|it| may_vote(it) && it.arrival.is_none());
            if let Some(at) = with_copy.or_else(|| self.leaving.iter().rposition(may_vote)) {
                self.wanted.push(Holder { arrival: None, ..self.leaving.remove(at) });
            }
        }
        let lacking = HOLDERS_MIN.saturating_sub(self.wanted.len() - kept.len());
        kept.sort_by_key(|node| has_failed(*node));
        kept.truncate(lacking.min(kept.len() - 1));
        self.dismiss(|holder| holder.arrival.is_some() && !kept.contains(&holder.node));
    }

    /// Makes wanted holders leave.
    fn dismiss(&mut self, is_dismissed: impl Fn(&Holder) -> bool) {
        self.leaving.extend(self.wanted.extract_if(.., |holder| is_dismissed(holder)));
    }
}
