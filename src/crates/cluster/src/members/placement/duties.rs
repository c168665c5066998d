//! What the cluster expects of the replicas in one data directory. The health of a node follows from that.
//!
//! Invariant: a moving replica is no problem. But a node that has lost a vote is unready until its group
//! has that vote again, or has settled without it. So a rollout may wipe one node after the other.

use distribkv_base::ids::{DirectoryId, NodeId, ShardId};

use super::rows::Row;
use crate::members::catalog::{Catalog, MemberState};

/// Whether a replica should vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vote {
    Expected,
    /// It leaves, or its predecessor at this address does. The group may rely on that vote meanwhile.
    UntilReplaced,
    /// Its member is a learner, or leaves a cluster without placement.
    Withheld,
    /// Placement gives the votes to other members, or is still moving one to this member.
    Elsewhere,
}

/// The part that a node has in one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Duty {
    /// Whether the node needs a sound replica with a leader. Not for a remote, arriving or leaving shard.
    pub is_required: bool,
    pub vote: Vote,
}

impl Catalog {
    /// The duty of a node that runs with this directory.
    #[must_use]
    pub fn duty(&self, group: ShardId, node: NodeId, directory: DirectoryId) -> Duty {
        let state = self.member(node).filter(|own| !own.is_learner).map(|own| own.state);
        if self.placement().is_none() {
            let votes = state.is_some_and(|state| state != MemberState::Leaving);
            return Duty { is_required: true, vote: if votes { Vote::Expected } else { Vote::Withheld } };
        }
        let (row, is_shared) = (self.row(group), group.0 >= self.founding.shards);
        let vote = match state {
            _ if self.lists_predecessor(&row, node) => Vote::UntilReplaced,
            _ if row.arrives_at(node, directory) => Vote::Elsewhere,
            _ if row.wants(node) => Vote::Expected,
            // A learner may get a shard before its promotion has ended.
            None if row.holder(node).is_some_and(|it| it.since > 0) => Vote::UntilReplaced,
            None => Vote::Withheld,
            // Clients must not use the member before its promotion.
            Some(MemberState::Joining) if is_shared => Vote::Expected,
            Some(_) if row.holder(node).is_some() => Vote::UntilReplaced,
            Some(_) => Vote::Elsewhere,
        };
        Duty { is_required: is_shared || vote == Vote::Expected, vote }
    }

    /// Whether a row lists a leaving member whose address the node has taken. No probe reaches that member.
    fn lists_predecessor(&self, row: &Row, node: NodeId) -> bool {
        self.listed()
            .filter(|old| old.state == MemberState::Leaving && old.id != node && row.holder(old.id).is_some())
            .any(|old| self.member_at(&old.address()).is_some_and(|new| new.id == node))
    }
}
