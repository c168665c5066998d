//! The one answer for each replica: whether it counts in its quorum, and whether it makes progress.
//!
//! The leader of a group announces the [`Fault`]s of its replicas, and each node its own disk and links.
//! Status, metrics, the planner and the controller's timers all read those through [`Verdicts`]. Below
//! [`Level::VERDICTS`](distribkv_base::level::Level::VERDICTS), a replica works if its member is present.

use std::collections::BTreeMap;

use distribkv_base::ids::{NodeId, ShardId};

use super::announcement::{Announcements, Fault, FaultKind, Health};
use super::links::Links;
use super::rows::Row;
use crate::members::catalog::Catalog;

/// Why a replica does not count in its quorum. The later ones are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Verdict {
    #[error("is catching up")]
    CatchingUp,
    #[error("makes no progress")]
    Stuck,
    #[error("lacks the data, and makes no progress with its copy")]
    CopyStuck,
    #[error("does not answer the leader")]
    Silent,
    #[error("has a stalled disk")]
    DiskStalled,
    #[error("is down")]
    Down,
}

impl Verdict {
    #[must_use]
    pub fn makes_progress(self) -> bool {
        self == Self::CatchingUp
    }
}

/// The verdicts that follow from some announcements. A group stands for all groups of its row.
pub struct Verdicts<'a> {
    catalog: &'a Catalog,
    announced: &'a Announcements,
    pub links: Links,
    /// By a member and a row: the faults, with the leaders that announce them.
    faults: BTreeMap<(NodeId, u32), Vec<(NodeId, Fault)>>,
}

impl<'a> Verdicts<'a> {
    #[must_use]
    pub fn new(catalog: &'a Catalog, announced: &'a Announcements) -> Self {
        let mut faults = BTreeMap::<_, Vec<_>>::new();
        for (leader, announcement) in announced {
            for fault in announcement.health.iter().flat_map(|health| &health.faults) {
                let row = fault.group.0.min(catalog.founding.shards);
                faults.entry((fault.node, row)).or_default().push((*leader, *fault));
            }
        }
        Self { catalog, announced, links: Links::of(announced), faults }
    }

    fn health(&self, node: NodeId) -> Option<&Health> {
        self.announced.get(&node)?.health.as_ref()
    }

    fn faults(&self, group: ShardId, node: NodeId) -> &[(NodeId, Fault)] {
        self.faults.get(&(node, group.0.min(self.catalog.founding.shards))).map_or(&[], Vec::as_slice)
    }

    /// The verdict that all replicas of a member share. Without announcements, no member counts as down.
    #[must_use]
    pub fn of_member(&self, node: NodeId) -> Option<Verdict> {
        if !self.announced.is_empty() && !self.announced.contains_key(&node) {
            return Some(Verdict::Down);
        }
        self.health(node)?.stalled_at.map(|_| Verdict::DiskStalled)
    }

    /// `None`: the replica works.
    #[must_use]
    pub fn of(&self, group: ShardId, node: NodeId) -> Option<Verdict> {
        let verdict = |(_, fault): &(NodeId, Fault)| match fault.kind {
            FaultKind::NoVote => Verdict::CatchingUp,
            FaultKind::NeedsTable if self.health(node).is_some_and(|it| it.is_copying) => Verdict::CatchingUp,
            FaultKind::NeedsTable => Verdict::CopyStuck,
            FaultKind::Stuck => Verdict::Stuck,
            FaultKind::Silent => Verdict::Silent,
        };
        self.of_member(node).or_else(|| self.faults(group, node).iter().map(verdict).max())
    }

    /// Whether all replicas of a member work or catch up, and it has links to most members.
    #[must_use]
    pub fn is_working(&self, node: NodeId) -> bool {
        let rows = self.faults.range((node, 0)..=(node, u32::MAX)).map(|((_, row), _)| ShardId(*row));
        // A member that reaches only a few others may happen to reach the leader of the system group.
        let cut = self.links.cut().filter(|(one, other)| *one == node || *other == node).count();
        self.of_member(node).is_none()
            && 2 * cut < self.announced.len().max(1)
            && rows.filter_map(|row| self.of(row, node)).all(Verdict::makes_progress)
    }

    /// Whether a member is dead, or has lost all its replicas and still does not work.
    #[must_use]
    pub fn is_lost(&self, node: NodeId) -> bool {
        let Some(placement) = self.catalog.placement() else { return false };
        placement.is_dead(node)
            || (placement.is_on_trial(node) && !placement.lists(node) && !self.is_working(node))
    }

    /// The wanted holders that should vote and do not count. An arriving one owes no vote yet.
    pub fn lost_votes(&self, group: ShardId, row: &Row) -> impl Iterator<Item = (NodeId, Verdict)> {
        let settled = row.wanted.iter().filter(|it| it.arrival.is_none());
        settled.filter_map(move |it| Some((it.node, self.of(group, it.node)?)))
    }

    /// Whether the leader of a shard has given an arriving holder its vote.
    #[must_use]
    pub fn has_arrived(&self, shard: ShardId, row: &Row, node: NodeId) -> bool {
        let mut informed = self.announced.values().filter(|it| it.health.is_some());
        informed.any(|it| it.adopted >= row.revision && it.leads.iter().any(|led| led.shard == shard))
            && self.of(shard, node).is_none()
    }

    /// The holders that count in the quorum.
    fn counted(&self, group: ShardId, row: &Row) -> impl Iterator<Item = NodeId> {
        let counts = move |node, is_new| match is_new {
            true => self.has_arrived(group, row, node),
            false => self.of(group, node).is_none(),
        };
        row.listed().filter(move |it| counts(it.node, it.arrival.is_some())).map(|it| it.node)
    }

    /// Whether fewer holders count than a shard should have. A leaving one counts until it is replaced.
    #[must_use]
    pub fn is_degraded(&self, shard: ShardId, row: &Row) -> bool {
        let earlier = row.listed().filter(|it| it.arrival.is_none()).count();
        self.counted(shard, row).count() < row.wanted.len().min(earlier)
    }

    /// If a holder is to blame for its lack of progress: numbers that change with any progress, from its
    /// leader and from its stalled disk. It is not to blame for a link that another leader would have, or for
    /// a fault of most holders.
    pub(super) fn standstills(&self, group: ShardId, row: &Row, node: NodeId) -> impl Iterator<Item = u64> {
        let hears = |one, other| self.announced.get(&one).is_some_and(|it| !it.unheard.contains(&other));
        let are_linked = |one| hears(one, node) && hears(node, one);
        let is_blamed = |(leader, fault): &&(NodeId, Fault)| {
            fault.kind != FaultKind::NoVote
                && (are_linked(*leader) || !self.counted(group, row).any(are_linked))
        };
        let stamps = self.faults(group, node).iter().filter(is_blamed).map(|(_, fault)| fault.since);
        let health = self.health(node);
        // Each shared group has its own leader, so more holders may lack a link than any one group has lost.
        let lacks_link = |it: &NodeId| {
            group.0 >= self.catalog.founding.shards
                && self.of(group, *it) == Some(Verdict::Silent)
                && self.faults(group, *it).iter().all(|(leader, _)| self.links.is_cut(*leader, *it))
        };
        let unlinked = || row.listed().map(|it| it.node).filter(|it| *it != node).filter(lacks_link).count();
        let has_quorum = || 2 * (self.counted(group, row).count() + unlinked()) > row.wanted.len();
        // An idle shard shows its leader nothing of a stalled disk.
        let stamps =
            [stamps.min(), health.and_then(|it| it.stalled_at)].map(|it| it.filter(|_| has_quorum()));
        stamps.into_iter().flatten().map(move |it| it.wrapping_add(health.map_or(0, |it| it.copied)))
    }
}
