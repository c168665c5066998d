//! The invariants of the rows:
//! - Every voter of a shard is listed, and a listed holder keeps its `since`.
//! - No exchange that the planner begins lowers the zones of a shard, or raises its most holders in one zone.
//! - At the end, no single exchange improves the zones, the loads or the leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::Catalog;
use distribkv_cluster::members::placement::{Placement, Replicas, Row};

use super::ambush::{Event, Step};
use crate::cluster::Cluster;
use crate::marks::Mark;

pub(super) struct RowChecks {
    cluster: Cluster,
    /// The catalog of the last check.
    catalog: Option<Arc<Catalog>>,
    voters: BTreeMap<ShardId, Vec<NodeId>>,
    /// All holders that were unlisted.
    departed: BTreeSet<(ShardId, NodeId)>,
}

/// The number of these nodes in each zone, in descending order.
pub(super) fn zone_sizes(placement: &Placement, nodes: impl Iterator<Item = NodeId>) -> Vec<usize> {
    let mut zones = BTreeMap::new();
    for node in nodes {
        let zone = placement.site(node).map(|site| &site.zone).filter(|zone| !zone.is_empty());
        *zones.entry(zone.ok_or(node)).or_default() += 1;
    }
    let mut sizes: Vec<usize> = zones.into_values().collect();
    sizes.sort_by(|a, b| b.cmp(a));
    sizes
}

fn wanted(row: &Row) -> impl Iterator<Item = NodeId> {
    row.wanted.iter().map(|holder| holder.node)
}

impl RowChecks {
    pub(super) fn new(cluster: &Cluster) -> Self {
        Self { cluster: cluster.clone(), catalog: None, voters: BTreeMap::new(), departed: BTreeSet::new() }
    }

    /// Checks the newest catalog. Returns the steps of moves since the last check.
    pub(super) fn check(&mut self, catalog: &Arc<Catalog>) -> Result<Vec<Event>, String> {
        let mut events = Vec::new();
        let Some(placement) = catalog.placement() else { return Ok(events) };
        let old = self.catalog.replace(Arc::clone(catalog)).filter(|old| old.revision != catalog.revision);
        for (shard, row) in placement.shards() {
            let voters = self.cluster.newest_voters(shard);
            if let Some(node) = voters.iter().find(|node| row.holder(**node).is_none()) {
                return Err(format!("node {node} votes in shard {shard}, but is not in {row:?}"));
            }
            let before = self.voters.insert(shard, voters.clone()).unwrap_or_else(|| voters.clone());
            for node in row.listed().map(|it| it.node).filter(|it| before.contains(it) != voters.contains(it))
            {
                events.push(Event { step: Step::VoteChanged, shard, node });
            }
            if let Some(old) = old.as_ref().filter(|old| old.row(shard).revision != row.revision) {
                let before = old.row(shard);
                if old.revision + 1 == catalog.revision {
                    self.check_change(placement, shard, &before, row)?;
                }
                events.extend(self.record_change(placement, shard, &before, row));
            }
        }
        Ok(events)
    }

    fn check_change(
        &self,
        placement: &Placement,
        shard: ShardId,
        old: &Row,
        new: &Row,
    ) -> Result<(), String> {
        if new.listed().any(|it| old.holder(it.node).map_or(new.revision, |old| old.since) != it.since) {
            return Err(format!("shard {shard} has a wrong `since` after {old:?}: {new:?}"));
        }
        let is_planned =
            new.arriving().any(|it| !old.wants(it) && !self.cluster.was_forced(shard, new.revision));
        let (before, after) = (zone_sizes(placement, wanted(old)), zone_sizes(placement, wanted(new)));
        let is_exchange = old.wanted.len() == new.wanted.len() && placement.replicas != Replicas::All;
        if is_planned && is_exchange && (after.len() < before.len() || after[0] > before[0]) {
            return Err(format!("shard {shard} loses a zone after {old:?}: {placement:?}"));
        }
        Ok(())
    }

    fn record_change(&mut self, placement: &Placement, shard: ShardId, old: &Row, new: &Row) -> Vec<Event> {
        let (marks, mut events) = (self.cluster.marks(), Vec::new());
        marks.set_if(Mark::ShardMoved, old.arriving().next().is_some() && !new.is_moving());
        marks.set_if(Mark::MoveCancelled, old.leaving.iter().any(|it| new.wants(it.node)));
        marks.set_if(Mark::SevenHoldersToThree, old.wanted.len() == 7 && new.wanted.len() == 3);
        for node in wanted(new).filter(|node| !old.wants(*node)) {
            let returns = self.departed.contains(&(shard, node));
            marks.set_if(Mark::ShardReturned, returns);
            marks.set_if(Mark::AllAfterMoves, returns && placement.replicas == Replicas::All);
            events.push(Event { step: Step::Listed, shard, node });
        }
        events.extend(wanted(old).filter(|it| !new.wants(*it)).map(|node| Event {
            step: Step::Dismissed,
            shard,
            node,
        }));
        for node in old.listed().map(|it| it.node).filter(|node| new.holder(*node).is_none()) {
            self.departed.insert((shard, node));
            events.push(Event { step: Step::Unlisted, shard, node });
        }
        events
    }

    /// An improvement that the planner has left out.
    pub(super) fn unevenness(&self) -> Option<String> {
        let catalog = self.catalog.as_ref()?;
        let placement = catalog.placement()?;
        let load = |node| placement.shards().filter(|(_, row)| row.wants(node)).count();
        let leads = |node| placement.shards().filter(|(_, row)| row.wanted[0].node == node).count();
        let replicas = placement.replicas.count().unwrap_or(catalog.full_members().count());
        let improves = |row: &Row, from, to| {
            let before = zone_sizes(placement, wanted(row));
            let after = zone_sizes(placement, wanted(row).map(|it| if it == from { to } else { it }));
            !row.wants(to) && (after < before || (after == before && load(to) + 2 <= load(from)))
        };
        let is_uneven = |row: &Row| {
            row.wanted.len() != replicas
                || wanted(row).any(|from| catalog.full_members().any(|to| improves(row, from, to)))
                || wanted(row).any(|node| leads(node) + 2 <= leads(row.wanted[0].node))
        };
        if let Some(node) = catalog
            .full_members()
            .find(|it| placement.site(*it).is_none_or(|site| site.zone != self.cluster.zone(*it)))
        {
            return Some(format!("the catalog lacks the zone of member {node}"));
        }
        let (shard, _) = placement.shards().find(|(_, row)| is_uneven(row))?;
        Some(format!("shard {shard} is placed unevenly: {placement:?}"))
    }
}
