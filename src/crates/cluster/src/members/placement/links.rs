//! The links that are cut between members that run.
//!
//! No message is relayed. Instead, each group is led by a voter with the fewest cut links. One cut link has
//! two ends, so one of three voters reaches all members.

use std::collections::BTreeSet;

use distribkv_base::ids::NodeId;

use super::announcement::Announcements;
use super::rows::{Holder, Row};

/// The pairs of members of which at least one does not hear the other. The lower id comes first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Links(BTreeSet<(NodeId, NodeId)>);

impl Links {
    #[must_use]
    pub fn of(announced: &Announcements) -> Self {
        let mut cut = BTreeSet::new();
        for (node, announcement) in announced {
            let others = announcement.health.iter().flat_map(|health| &health.cut_from);
            cut.extend(others.filter(|it| announced.contains_key(it)).map(|it| pair(*node, *it)));
        }
        Self(cut)
    }

    pub fn cut(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        self.0.iter().copied()
    }

    #[must_use]
    pub fn are_whole(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        self.0.contains(&pair(one, other))
    }

    /// What a member would lack as the leader of a row: its links to the wanted holders, to the leaving ones,
    /// and to all members. All nodes compute the same, so a leadership that passes only to a lower value
    /// comes to rest.
    #[must_use]
    pub fn lack(&self, node: NodeId, row: &Row) -> [usize; 3] {
        let to = |holders: &[Holder]| holders.iter().filter(|it| self.is_cut(node, it.node)).count();
        let to_all = self.cut().filter(|(one, other)| *one == node || *other == node).count();
        [to(&row.wanted), to(&row.leaving), to_all]
    }
}

fn pair(one: NodeId, other: NodeId) -> (NodeId, NodeId) {
    (one.min(other), one.max(other))
}
