//! The progress of a rolling upgrade: which peers have the additional groups, and which minor version of the
//! link protocol they know.
//!
//! Every core has its own copy. A peer counts as upgraded after admission has durably recorded that, and
//! never returns to an earlier version, except to that of [`Feature::Members`].

use std::collections::{BTreeMap, BTreeSet};

use distribkv_base::ids::NodeId;

use crate::feature::Feature;
use crate::members::Catalog;

/// The versions of the other nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerVersions {
    /// For each admitted peer, whether it is upgraded.
    admitted: BTreeMap<NodeId, bool>,
    /// The peers with an open link. Any other peer may have been upgraded since its last hello.
    linked: BTreeSet<NodeId>,
    /// The highest minor version that each peer was admitted with, in this start of the node or an earlier
    /// one.
    minors: BTreeMap<NodeId, u16>,
    /// Links with an earlier minor version are refused.
    minor_min: u16,
}

impl PeerVersions {
    /// Records the version of an admitted peer. Returns whether this changes anything.
    pub(crate) fn note_version(&mut self, node: NodeId, is_upgraded: bool) -> bool {
        let is_upgraded = is_upgraded || self.admitted.get(&node) == Some(&true);
        self.admitted.insert(node, is_upgraded) != Some(is_upgraded)
    }

    /// Records the minor version of an admitted peer. Returns whether this changes anything.
    pub(crate) fn note_minor(&mut self, node: NodeId, minor: u16) -> bool {
        let known = self.minors.entry(node).or_default();
        let minor = minor.max(Feature::Members.minor().min(*known));
        std::mem::replace(known, minor) != minor
    }

    pub(crate) fn knows(&self, peer: NodeId, feature: Feature) -> bool {
        let minor = feature.minor();
        minor <= self.minor_min || self.minors.get(&peer) >= Some(&minor)
    }

    /// Follows the catalog of an activated cluster.
    pub(crate) fn note_members(&mut self, members: &Catalog) {
        self.minor_min = members.required_feature().minor();
        self.admitted.retain(|node, _| members.node(*node).is_some());
        self.linked.retain(|node| members.node(*node).is_some());
        self.minors.retain(|node, _| members.node(*node).is_some());
    }

    /// A peer with an open link that does not know a minor version.
    pub(crate) fn linked_without(&self, minor: u16) -> Option<NodeId> {
        self.linked
            .iter()
            .copied()
            .find(|peer| minor > self.minor_min && self.minors.get(peer) < Some(&minor))
    }

    /// Whether every member of a cluster of `nodes` nodes knows a minor version. A peer that was never
    /// admitted may run any version.
    pub(crate) fn all_know(&self, minor: u16, nodes: u32) -> bool {
        let known = self.minors.values().filter(|known| **known >= minor).count();
        minor <= self.minor_min || known + 1 >= nodes as usize
    }

    pub(crate) fn note_link(&mut self, node: NodeId, is_up: bool) {
        if is_up {
            self.linked.insert(node);
        } else {
            self.linked.remove(&node);
        }
    }

    /// Whether a peer was last seen with an earlier version.
    pub(crate) fn is_upgrading(&self) -> bool {
        self.minor_min == 0 && self.admitted.values().any(|is_upgraded| !is_upgraded)
    }

    /// Whether an additional group cannot have committed anything, because every quorum includes a node that
    /// never took part in it. `is_unused_here`: this node is such a node.
    pub(crate) fn rules_out_quorum(&self, nodes: u32, is_unused_here: bool) -> bool {
        let old = self.linked.iter().filter(|node| self.admitted.get(node) == Some(&false)).count();
        self.is_upgrading() && old > 0 && 2 * (old + usize::from(is_unused_here)) >= nodes as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_ends_when_every_peer_was_seen_with_the_groups() {
        let mut versions = PeerVersions::default();
        assert!(versions.note_version(NodeId(2), true));
        assert!(!versions.is_upgrading(), "node 3 is unknown");
        assert!(versions.note_version(NodeId(3), false));
        assert!(versions.is_upgrading());
        assert!(versions.note_version(NodeId(3), true));
        assert!(!versions.note_version(NodeId(3), false), "a late report of an earlier hello");
        assert!(!versions.is_upgrading());
    }

    #[test]
    fn only_linked_peers_of_an_earlier_version_rule_out_a_quorum() {
        let mut versions = PeerVersions::default();
        assert!(!versions.rules_out_quorum(1, true));
        for node in (2..=5).map(NodeId) {
            versions.note_version(node, false);
            versions.note_link(node, node.0 <= 4);
        }
        assert!(versions.rules_out_quorum(5, false));
        versions.note_link(NodeId(4), false);
        assert!(versions.rules_out_quorum(5, true) && !versions.rules_out_quorum(5, false));
        versions.note_version(NodeId(3), true);
        assert!(!versions.rules_out_quorum(5, true), "nodes 3, 4 and 5 may be a quorum");
    }
}
