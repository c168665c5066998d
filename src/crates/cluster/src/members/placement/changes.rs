//! The requests of an operator that concern placement, and the reasons to refuse them.

use std::collections::BTreeMap;
use std::sync::Arc;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::planted::Planted;

use super::announcement::{Announcement, Announcements, Site};
use super::model::Model;
use super::plan::Plan;
use super::rows::{Placement, Replicas, Row, Rows};
use super::verdicts::Verdicts;
use crate::config::CLUSTER_NODES_MAX;
use crate::members::catalog::{Catalog, MemberState};

/// A request of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementChange {
    /// `None` keeps a value.
    Set {
        replicas: Option<Replicas>,
        dead_after_ms: Option<u64>,
    },
    Pause,
    /// Also ends the wait for further members, and the trial of those that work.
    Resume,
}

impl PlacementChange {
    /// Sets only the number of replicas.
    #[must_use]
    pub const fn to(replicas: Replicas) -> Self {
        Self::Set { replicas: Some(replicas), dead_after_ms: None }
    }
}

/// Why a change of the placement, or the removal of a member, is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementRefusal {
    #[error("placement needs a cluster that is finalized at 0.6.0; see tuning/upgrade.md")]
    Unfinalized,
    #[error("every node holds every shard; run `kvctl placement set --replicas 3` first")]
    NotPlaced,
    #[error("{replicas} replicas need {replicas} members that have caught up, and there would be {members}")]
    TooFewMembers { replicas: usize, members: usize },
    #[error("at most {CLUSTER_NODES_MAX} members can hold all shards, and the cluster has {0}")]
    TooManyForAll(usize),
    #[error("member {0} is down, so its zone is unknown; start it, or remove it")]
    UnknownZone(NodeId),
    #[error("member {0} has no zone, but others have one; restart it with --zone")]
    ZoneMissing(NodeId),
    #[error("more replicas of a shard would share a zone; first add a member in zone {0}, or in a new zone")]
    ZoneNeeded(String),
    #[error("no member has room for shard {shard}; free space on member {node}, or add a member in its zone")]
    NoRoom { shard: ShardId, node: NodeId },
}

impl Catalog {
    /// The catalog after a change. It keeps its revision if it has the change already.
    pub fn changed_placement(
        &self,
        change: PlacementChange,
        announced: &Announcements,
    ) -> Result<Self, PlacementRefusal> {
        let mut placement = match (self.placement(), change) {
            (Some(placement), _) => placement.clone(),
            (None, PlacementChange::Set { replicas: Some(Replicas::All), dead_after_ms: None }) => {
                return Ok(self.clone());
            }
            (None, PlacementChange::Set { replicas: Some(Replicas::Three | Replicas::Five), .. }) => {
                self.first_placement()
            }
            (None, _) => return Err(PlacementRefusal::NotPlaced),
        };
        match change {
            PlacementChange::Pause => placement.is_paused = true,
            PlacementChange::Resume => {
                (placement.is_paused, placement.awaits_members) = (false, false);
                let verdicts = Verdicts::new(self, announced);
                placement.on_trial.retain(|id| !verdicts.is_working(NodeId(*id)));
            }
            PlacementChange::Set { replicas, dead_after_ms } => {
                placement.dead_after_ms = dead_after_ms.or(placement.dead_after_ms);
                if let Some(replicas) = replicas {
                    (placement.replicas, placement.awaits_members) = (replicas, false);
                    placement.dead.retain(|_| replicas != Replicas::All);
                    placement.failed.retain(|_| replicas != Replicas::All);
                    placement.record_sites(self, announced);
                    self.check_replicas(&placement)?;
                }
            }
        }
        if self.placement() == Some(&placement) {
            return Ok(self.clone());
        }
        Ok(self.edited(|next| next.set_placement(placement)))
    }

    /// The plan for the time when an added member has caught up, with this zone and the lanes of another one.
    #[must_use]
    pub fn plan_with(&self, added: NodeId, zone: &str, announced: &Announcements) -> Option<Plan> {
        let (mut placement, mut announced) = (self.placement()?.clone(), announced.clone());
        let site = Site { zone: zone.into(), ..placement.sites.values().last()?.clone() };
        let own = Announcement::new(site, self.revision, u64::MAX, Vec::new());
        announced.insert(added, Arc::new(own));
        placement.record_sites(self, &announced);
        let mut later = self.clone();
        later.set_placement(placement);
        if self.member(added)?.state == MemberState::Joining {
            later.begin_promotion(added);
        }
        later.plan(&announced)
    }

    /// Refuses the removal that has led from `before` to this catalog, if the member cannot be drained.
    pub(in crate::members) fn check_drain(
        &self,
        before: &Self,
        node: NodeId,
    ) -> Result<(), PlacementRefusal> {
        let Some(placement) = self.placement() else { return Ok(()) };
        let Some(replicas) = placement.replicas.count() else { return Ok(()) };
        if self.full_members().count() == before.full_members().count() {
            return Ok(());
        }
        // A dead member takes no replica.
        let members =
            self.full_members().filter(|it| !placement.is_dead(*it) || !placement.lists(node)).count();
        if members < replicas {
            return Err(PlacementRefusal::TooFewMembers { replicas, members });
        }
        let mut revived = placement.clone();
        revived.dead.remove(&node.0);
        let pairs = |catalog| Model::new(catalog, &revived, &BTreeMap::new(), Planted::NONE).fewest_pairs();
        // The zones lose nothing with a member that has not got a replica yet.
        if placement.lists(node) && pairs(self) > pairs(before) {
            let zone = placement.site(node).map(|site| site.zone.clone()).unwrap_or_default();
            return Err(PlacementRefusal::ZoneNeeded(zone));
        }
        Ok(())
    }

    /// Refuses the removal that has led to this catalog, if the others are known to lack room for it.
    pub fn check_room(&self, node: NodeId, announced: &Announcements) -> Result<(), PlacementRefusal> {
        let Some(placement) = self.placement() else { return Ok(()) };
        match Model::new(self, placement, announced, Planted::NONE).first_without_room(node, announced) {
            Some((shard, node)) => Err(PlacementRefusal::NoRoom { shard, node }),
            None => Ok(()),
        }
    }

    /// The derived rows, to store them in the next revision.
    fn first_placement(&self) -> Placement {
        let row = |group| Row { revision: self.revision + 1, ..self.row(ShardId(group)).into_owned() };
        let rows =
            Rows { shards: (0..self.founding.shards).map(row).collect(), shared: row(self.founding.shards) };
        Placement::new(Replicas::All, BTreeMap::new(), rows)
    }

    fn check_replicas(&self, placement: &Placement) -> Result<(), PlacementRefusal> {
        let Some(replicas) = placement.replicas.count() else {
            let members = self.future_voters();
            return if members <= CLUSTER_NODES_MAX {
                Ok(())
            } else {
                Err(PlacementRefusal::TooManyForAll(members))
            };
        };
        let is_growing = self.placement().is_some_and(|old| old.replicas.count() < Some(replicas));
        let members = self.full_members().filter(|it| !(is_growing && placement.is_dead(*it))).count();
        if members < replicas {
            return Err(PlacementRefusal::TooFewMembers { replicas, members });
        }
        if let Some(node) = self.full_members().find(|node| placement.site(*node).is_none()) {
            return Err(PlacementRefusal::UnknownZone(node));
        }
        placement.missing_zone(self).map_or(Ok(()), |node| Err(PlacementRefusal::ZoneMissing(node)))
    }
}
