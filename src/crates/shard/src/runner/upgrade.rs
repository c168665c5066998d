//! The runner's view of a rolling upgrade: the versions of the other nodes.

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_env::Env;

use super::Runner;
use crate::feature::Feature;
use crate::route::parcel::Parcel;

impl<E: Env> Runner<E> {
    /// Records whether an admitted peer has the additional groups. Returns whether this changes anything.
    pub fn note_peer_version(&self, node: NodeId, is_upgraded: bool) -> bool {
        let mut inner = self.inner.borrow_mut();
        let directory = inner.routes.directory_mut();
        let has_changed = directory.peers_mut().note_version(node, is_upgraded);
        if has_changed {
            directory.touch();
        }
        has_changed
    }

    /// Records the minor version of an admitted peer. Returns whether this changes anything.
    pub fn note_minor(&self, node: NodeId, minor: u16) -> bool {
        let mut inner = self.inner.borrow_mut();
        let directory = inner.routes.directory_mut();
        let has_changed = directory.peers_mut().note_minor(node, minor);
        if has_changed {
            directory.touch();
        }
        has_changed
    }

    /// Whether a node, which may be this one, knows minor version 3 of the link protocol. Once true, it stays
    /// true, also after a restart.
    #[doc(hidden)]
    #[must_use]
    pub fn knows_minor_3(&self, node: NodeId) -> bool {
        let inner = self.inner.borrow();
        node == inner.config.place.node
            || inner.routes.directory().peers().knows(node, Feature::LimitedCommands)
    }

    /// Whether every member knows a minor version, so that its commands may enter a log. Once true, it stays
    /// true, also after a restart.
    #[doc(hidden)]
    #[must_use]
    pub fn all_know_minor(&self, minor: u16) -> bool {
        let inner = self.inner.borrow();
        inner.routes.directory().peers().all_know(minor, inner.config.members.get().members.len() as u32)
    }

    /// A peer with an open link that does not know a minor version.
    #[doc(hidden)]
    #[must_use]
    pub fn linked_without_minor(&self, minor: u16) -> Option<NodeId> {
        self.inner.borrow().routes.directory().peers().linked_without(minor)
    }

    /// Records whether the link to a peer is open.
    pub fn note_link(&self, node: NodeId, is_up: bool) {
        self.inner.borrow_mut().routes.directory_mut().peers_mut().note_link(node, is_up);
    }

    /// The groups that need a leader for this node to be ready and healthy. The additional groups do not
    /// count during a rolling upgrade, which would otherwise stop at its first node.
    pub fn required_groups(&self) -> impl Iterator<Item = ShardId> + use<E> {
        let inner = self.inner.borrow();
        let (layout, is_upgrading) = (inner.config.layout, inner.routes.directory().peers().is_upgrading());
        (0..if is_upgrading { layout.shards } else { layout.groups() }).map(ShardId)
    }

    /// Whether an additional group is certainly empty, because too few nodes are upgraded for a quorum.
    pub async fn awaits_upgrade(&self, group: ShardId) -> bool {
        let mut replicas = self.status().await.into_iter().flat_map(|core| core.replicas);
        let is_unused_here = replicas.any(|own| own.shard == group && own.is_whole && own.last_index.0 == 0);
        let inner = self.inner.borrow();
        inner.routes.directory().peers().rules_out_quorum(inner.config.layout.nodes, is_unused_here)
    }

    /// Whether a parcel is for an additional group. A node without these groups may not be able to decode it.
    #[must_use]
    pub fn is_for_additional_group(&self, parcel: &Parcel) -> bool {
        parcel.group().is_some_and(|group| group.0 >= self.inner.borrow().config.layout.shards)
    }
}
