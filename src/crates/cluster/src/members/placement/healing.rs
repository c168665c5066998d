//! The controller's timers: which members are dead, which holders have failed, and which destinations have
//! stalled.
//!
//! ```text
//! member   present ◄─► silent ─ for `dead_after` ─► dead: its replicas move ─ present again ─┐
//! holder   works ◄─► no progress ─ for `dead_after` ─► failed: this replica moves ───────────┤
//!                                           it gets its share ◄─ works for 30 s ─ on trial ◄─┘
//! ```
//!
//! A member is silent only if it reaches no other member. A holder is judged by its [`Verdicts`]. A shard
//! moves only while it has a leader. The catalog stores the results, so every node shows the same plan. A new
//! controller starts the timers that have not expired again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};

use super::announcement::{Announcement, Announcements};
use super::rows::Placement;
use super::verdicts::Verdicts;
use crate::members::catalog::Catalog;

/// The time for which a destination may be absent or full, unless `dead_after` is shorter.
const UNFIT_AFTER: Duration = Duration::from_secs(30);
/// A destination may show no progress for this many times as long. Then it rests for the same time.
const STALL_FACTOR: u32 = 4;
/// Each further stall doubles the rest, so that two faulty destinations do not take turns for ever.
const REST_FACTOR_MAX: u32 = 8;
/// The time for which a member on trial has to work.
const TRIAL: Duration = Duration::from_secs(30);
/// The most time that counts between two observations. A stopped controller has observed nothing.
const GAP_MAX: Duration = Duration::from_secs(2);

/// The members whose timers have expired.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overdue {
    pub silent: BTreeSet<NodeId>,
    /// The holders without progress, each with a group of its row.
    pub failed: BTreeSet<(ShardId, NodeId)>,
    /// The members that have passed their trial.
    pub proven: BTreeSet<NodeId>,
    /// Absent, without room, or with a stalled disk. Moves to them are cancelled.
    pub unfit: BTreeSet<NodeId>,
    /// Present, but recently without progress. Moves to them are cancelled, and none begins.
    pub stalled: BTreeSet<NodeId>,
}

/// A holder, and a number that changes with its progress.
type Standstill = (ShardId, NodeId, u64);

/// For how long each state has lasted.
#[derive(Debug, Default)]
pub struct Timers {
    silent: BTreeMap<NodeId, Duration>,
    standing: BTreeMap<Standstill, Duration>,
    has_observed: bool,
    working: BTreeMap<NodeId, Duration>,
    unfit: BTreeMap<NodeId, Duration>,
    /// By a member that lags, its adopted catalog, and the progress of its arrivals.
    lagging: BTreeMap<(NodeId, u64, Option<u64>), Duration>,
    /// The remaining rest of each stalled member.
    resting: BTreeMap<NodeId, Duration>,
    rest_factors: BTreeMap<NodeId, u32>,
}

/// Continues or starts the timers of these keys, and drops the others. Returns those that have expired.
fn advance<K: Ord + Copy>(
    timers: &mut BTreeMap<K, Duration>,
    keys: impl Iterator<Item = K>,
    passed: Duration,
    limit: Duration,
) -> BTreeSet<K> {
    *timers = keys.map(|key| (key, timers.get(&key).map_or(Duration::ZERO, |age| *age + passed))).collect();
    timers.iter().filter(|(_, age)| **age >= limit).map(|(key, _)| *key).collect()
}

impl Timers {
    /// `passed` is the time since the last call. `are_shared_led`: whether each shared group has a leader.
    pub fn observe(
        &mut self,
        catalog: &Catalog,
        announced: &Announcements,
        are_shared_led: bool,
        passed: Duration,
        planted: Planted,
    ) -> Overdue {
        let Some(placement) = catalog.placement() else { return Overdue::default() };
        // A controller that hears no other member was stopped or is cut off, so no time counts.
        let is_isolated = announced.len() == 1 && catalog.full_members().count() > 1;
        let passed = if is_isolated { Duration::ZERO } else { passed.min(GAP_MAX) };
        let unfit_after = UNFIT_AFTER.min(placement.dead_after());
        let members = || catalog.listed().map(|member| member.id);
        let verdicts = &Verdicts::new(catalog, announced);
        let counts = |node| !placement.is_in_lost_zone(node, catalog, verdicts);
        let silent =
            members().filter(|it| placement.is_silent(*it, catalog, announced, planted) && counts(*it));
        let standing = placement.rows().flat_map(|(group, row)| {
            let holders = row.listed().filter(move |it| row.arriving().all(|node| node != it.node));
            holders.flat_map(move |it| {
                verdicts.standstills(group, row, it.node).map(move |at| (group, it.node, at))
            })
        });
        let failed =
            self.failed_of(standing.filter(|(_, node, _)| counts(*node)).collect(), placement, passed);
        let working = members().filter(|it| placement.is_on_trial(*it) && verdicts.is_working(*it));
        let has_room = |node: &NodeId| announced.get(node).is_some_and(|it| it.room_bytes > 0);
        let unfit = members().filter(|it| !has_room(it) || verdicts.of_member(*it).is_some());
        let lagging = members().filter_map(|node| {
            let own = announced.get(&node)?;
            let gets_votes = are_shared_led && placement.shared().arriving().any(|it| it == node);
            let is_copying = own.arrival.is_some() && (gets_votes || placement.has_source(node, announced));
            (is_copying || own.adopted < catalog.revision).then_some((node, own.adopted, own.arrival))
        });
        for rest in self.resting.values_mut() {
            *rest = rest.saturating_sub(passed);
        }
        self.resting.retain(|_, rest| !rest.is_zero());
        self.rest_factors.retain(|node, _| catalog.node(*node).is_some());
        for (node, ..) in advance(&mut self.lagging, lagging, passed, unfit_after * STALL_FACTOR) {
            let factor = self.rest_factors.entry(node).or_default();
            if !self.resting.contains_key(&node) {
                *factor = (*factor * 2).clamp(1, REST_FACTOR_MAX);
            }
            self.resting.insert(node, unfit_after * STALL_FACTOR * *factor);
        }
        Overdue {
            silent: advance(&mut self.silent, silent, passed, placement.dead_after()),
            failed,
            proven: advance(&mut self.working, working, passed, TRIAL),
            unfit: advance(&mut self.unfit, unfit, passed, unfit_after),
            stalled: self.resting.keys().copied().collect(),
        }
    }

    fn failed_of(
        &mut self,
        standing: Vec<Standstill>,
        placement: &Placement,
        passed: Duration,
    ) -> BTreeSet<(ShardId, NodeId)> {
        let limit = placement.dead_after();
        // Healing itself may change the controller.
        if !std::mem::replace(&mut self.has_observed, true) {
            let failed = standing.iter().filter(|(group, node, _)| placement.has_failed(*group, *node));
            self.standing = failed.map(|it| (*it, limit)).collect();
        }
        let failed = advance(&mut self.standing, standing.into_iter(), passed, limit);
        failed.into_iter().map(|(group, node, _)| (group, node)).collect()
    }

    /// Whether a further member or holder will soon be replaced, unless it returns.
    #[must_use]
    pub fn is_death_near(&self, placement: &Placement) -> bool {
        let mut ages = self.silent.values().chain(self.standing.values());
        ages.any(|age| *age < placement.dead_after() && placement.dead_after() <= *age + GAP_MAX)
    }
}

impl Placement {
    /// Stores the verdicts. A member stays dead until it returns, also under a new controller.
    pub(super) fn record_overdue(
        &mut self,
        catalog: &Catalog,
        overdue: &Overdue,
        announced: &Announcements,
        planted: Planted,
    ) {
        let is_dead = |node: &NodeId| {
            (self.is_dead(*node) || overdue.silent.contains(node))
                && self.is_silent(*node, catalog, announced, planted)
        };
        // If all members hold all shards, none can replace another.
        let members = || catalog.listed().filter(|it| it.state.may_vote() && self.replicas.count().is_some());
        let dead = members().map(|it| it.id).filter(is_dead).map(|node| node.0).collect();
        self.stalled =
            catalog.full_members().filter(|it| overdue.stalled.contains(it)).map(|it| it.0).collect();
        self.dead = dead;
        let is_judged = |node: NodeId| !self.is_dead(node) && self.replicas.count().is_some();
        let failed = overdue.failed.iter().filter(|(group, it)| is_judged(*it) && catalog.holds(*group, *it));
        self.failed = failed.map(|(group, node)| (group.0, node.0)).collect();
        self.on_trial
            .retain(|id| catalog.member(NodeId(*id)).is_some() && !overdue.proven.contains(&NodeId(*id)));
        if announced.values().any(|it| it.health.is_some()) {
            self.on_trial.extend(self.dead.iter().chain(self.failed.iter().map(|(_, id)| id)));
        }
    }

    fn is_silent(
        &self,
        node: NodeId,
        catalog: &Catalog,
        announced: &Announcements,
        planted: Planted,
    ) -> bool {
        if planted.is(PlantedBug::LiveHolderReplaced) {
            return announced.values().any(|it| it.unheard.contains(&node));
        }
        // A node with an old catalog may not know the member.
        let is_witness = |other: &Announcement| {
            let mut rows = other.leads.iter().filter_map(|led| self.rows.shards.get(led.shard.0 as usize));
            other.adopted >= catalog.revision || rows.any(|row| row.holder(node).is_some())
        };
        !announced.contains_key(&node)
            && announced.values().all(|it| it.unheard.contains(&node) || !is_witness(it))
    }

    /// Whether all members of its zone are down or stalled, and the cluster has at most three zones. That
    /// time does not count, so the first member that returns does not get the replicas of the others.
    #[must_use]
    pub fn is_in_lost_zone(&self, node: NodeId, catalog: &Catalog, verdicts: &Verdicts<'_>) -> bool {
        let zone_of = |node| self.site(node).map(|site| &site.zone).filter(|zone| !zone.is_empty());
        let zones: BTreeSet<_> = catalog.full_members().filter_map(zone_of).collect();
        let mut present = catalog.full_members().filter(|it| verdicts.of_member(*it).is_none());
        zones.len() <= 3 && zone_of(node).is_some() && present.all(|it| zone_of(it) != zone_of(node))
    }

    /// Whether a shard that moves to this member has a leader.
    fn has_source(&self, node: NodeId, announced: &Announcements) -> bool {
        let led = announced.values().flat_map(|it| &it.leads);
        led.filter_map(|led| self.rows.shards.get(led.shard.0 as usize))
            .any(|row| row.arriving().any(|it| it == node))
    }
}
