//! The controller's timers: which members are dead, and which destinations have stalled.
//!
//! ```text
//! present ◄─► silent ─ for `dead_after` ─► dead: its replicas move ─ present again ─► it gets its share
//! ```
//!
//! A member is silent only if it reaches no other member, and a shard moves only while it has a leader. The
//! catalog stores the verdicts, so every node shows the same plan. A new controller starts the timers again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_base::planted::{Planted, PlantedBug};

use super::announcement::{Announcement, Announcements};
use super::rows::Placement;
use crate::members::catalog::Catalog;

/// The time for which a destination may be absent or full, unless `dead_after` is shorter.
const UNFIT_AFTER: Duration = Duration::from_secs(30);
/// A destination may show no progress for this many times as long. Then it rests for the same time.
const STALL_FACTOR: u32 = 4;
/// Each further stall doubles the rest, so that two faulty destinations do not take turns for ever.
const REST_FACTOR_MAX: u32 = 8;
/// The most time that counts between two observations. A stopped controller has observed nothing.
const GAP_MAX: Duration = Duration::from_secs(2);

/// The members whose timers have expired.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overdue {
    pub silent: BTreeSet<NodeId>,
    /// Absent, or without room. Moves to them are cancelled.
    pub unfit: BTreeSet<NodeId>,
    /// Present, but recently without progress. Moves to them are cancelled, and none begins.
    pub stalled: BTreeSet<NodeId>,
}

/// For how long each state has lasted.
#[derive(Debug, Default)]
pub struct Timers {
    silent: BTreeMap<NodeId, Duration>,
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
        let (passed, unfit_after) = (passed.min(GAP_MAX), UNFIT_AFTER.min(placement.dead_after()));
        let members = || catalog.listed().map(|member| member.id);
        let silent = members().filter(|node| {
            placement.is_silent(*node, catalog, announced, planted)
                && !placement.is_in_lost_zone(*node, catalog, announced)
        });
        let unfit = members().filter(|node| announced.get(node).is_none_or(|it| it.room_bytes == 0));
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
            unfit: advance(&mut self.unfit, unfit, passed, unfit_after),
            stalled: self.resting.keys().copied().collect(),
        }
    }

    /// Whether a further member will soon be dead, unless it returns.
    #[must_use]
    pub fn is_death_near(&self, placement: &Placement) -> bool {
        self.silent
            .values()
            .any(|age| *age < placement.dead_after() && placement.dead_after() <= *age + GAP_MAX)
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
    }

    fn is_silent(
        &self,
        node: NodeId,
        catalog: &Catalog,
        announced: &Announcements,
        planted: Planted,
    ) -> bool {
        if planted.is(PlantedBug::LiveHolderReplaced) {
            return !announced.contains_key(&node);
        }
        // A node with an old catalog may not know the member.
        let is_witness = |other: &Announcement| {
            let mut rows = other.leads.iter().filter_map(|led| self.rows.get(led.shard.0 as usize));
            other.adopted >= catalog.revision || rows.any(|row| row.holder(node).is_some())
        };
        !announced.contains_key(&node)
            && announced.values().all(|it| it.unheard.contains(&node) || !is_witness(it))
    }

    /// Whether all members of its zone are absent, and the cluster has at most three zones. That time does
    /// not count, so the first member that returns does not get the replicas of the others.
    #[must_use]
    pub fn is_in_lost_zone(&self, node: NodeId, catalog: &Catalog, announced: &Announcements) -> bool {
        let zone_of = |node| self.site(node).map(|site| &site.zone).filter(|zone| !zone.is_empty());
        let zones: BTreeSet<_> = catalog.full_members().filter_map(zone_of).collect();
        let mut present = catalog.full_members().filter(|it| announced.contains_key(it));
        zones.len() <= 3 && zone_of(node).is_some() && present.all(|it| zone_of(it) != zone_of(node))
    }

    /// Whether a shard that moves to this member has a leader.
    fn has_source(&self, node: NodeId, announced: &Announcements) -> bool {
        let led = announced.values().flat_map(|it| &it.leads);
        led.filter_map(|led| self.rows.get(led.shard.0 as usize))
            .any(|row| row.arriving().any(|it| it == node))
    }
}
