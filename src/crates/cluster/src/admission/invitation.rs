//! What a member tells a node that wants to join, or that has lost track of the members. It is JSON.
//!
//! Asking changes nothing, so a joiner may repeat it after any crash. The joiner then creates its directory,
//! opens links, and binds the directory to its member by compare-and-swap. If two processes take the same
//! member, their replicas have different ids, and the one that loses the binding exits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use distribkv_base::ids::{Instance, NodeId};
use distribkv_log::Identity;
use distribkv_log::metadata::starts::{PeerStart, Starts};
use serde::{Deserialize, Serialize};

use super::board::Board;
use super::descent;
use super::finalization::Finalization;
use super::hello::{Hello, Rejection};
use super::instance::{Introduction, NodeInstance};
use super::strays::KnownDirectories;
use crate::config::Cluster;
use crate::members::{Binding, Catalog};

/// The description of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    pub catalog: Catalog,
    /// The hash of the founders' settings, as the identity has it.
    pub origin: u64,
    pub election_timeout_ms: u64,
    pub heartbeat_ms: u64,
    pub lease_reads: bool,
    /// The last accepted start of each node, so that the joiner detects old copies too.
    starts: BTreeMap<u32, (Binding, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    instance: Option<u64>,
}

/// The starts, the directories and the instance that admission has recorded, for any core. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct RecordedStarts {
    starts: Arc<Mutex<BTreeMap<u32, (Binding, u64)>>>,
    pub directories: KnownDirectories,
    instance: NodeInstance,
    finalization: Finalization,
    pub board: Board,
}

impl RecordedStarts {
    #[must_use]
    pub fn finalization(&self) -> &Finalization {
        &self.finalization
    }

    #[must_use]
    pub fn instance(&self) -> &NodeInstance {
        &self.instance
    }

    /// Whether a node is known to be of this cluster, by its instance or else by its directory.
    pub fn is_peer(&self, node: Introduction) -> bool {
        match (self.instance.state().known(), node.state.known()) {
            (Some(ours), Some(theirs)) => ours.id == theirs.id,
            _ => self.directories.contains(node.directory),
        }
    }

    /// The data directory with which a node was last admitted.
    pub fn directory_of(&self, node: NodeId) -> Option<Binding> {
        self.starts.lock().unwrap_or_else(PoisonError::into_inner).get(&node.0).map(|(of, _)| *of)
    }

    /// The refusal of a hello that does not descend from the recorded start of its directory.
    pub fn check_descent(&self, hello: &Hello) -> Option<Rejection> {
        let (of, start) = *self.starts.lock().unwrap_or_else(PoisonError::into_inner).get(&hello.node.0)?;
        descent::check(Some(PeerStart { of: of.into(), start }), hello)
    }

    pub(super) fn set(&self, own: &Hello, starts: &Starts) {
        let founders = (1..).zip(&starts.peers).filter_map(|(node, start)| Some((node, (*start)?)));
        let joined = starts.joined.iter().map(|(node, start)| (node.0, *start));
        let own = (own.node.0, PeerStart { of: own.peer_directory(), start: own.incarnation });
        let all = founders.chain(joined).chain([own]).map(|(node, it)| (node, (it.of.into(), it.start)));
        *self.starts.lock().unwrap_or_else(PoisonError::into_inner) = all.collect();
    }
}

impl Invitation {
    #[must_use]
    pub fn new(identity: &Identity, settings: &Cluster, catalog: &Catalog, starts: &RecordedStarts) -> Self {
        let Cluster { election_timeout_ms, heartbeat_ms, lease_reads, .. } = *settings;
        let instance = starts.instance.state().known().map(|instance| instance.id);
        let starts = starts.starts.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let (catalog, origin) = (catalog.clone(), identity.origin.0);
        Self { catalog, origin, election_timeout_ms, heartbeat_ms, lease_reads, starts, instance }
    }

    /// Whether the member is known to have another instance than this one.
    #[must_use]
    pub fn has_other_instance(&self, than: Instance) -> bool {
        self.instance.is_some_and(|id| id != than.id)
    }

    /// Whether a member is known to have a data directory. Each founder of a restored cluster has one.
    #[must_use]
    pub fn has_started(&self, id: NodeId) -> bool {
        let is_restored = self.catalog.cluster().0 != self.origin;
        self.catalog.member(id).is_some_and(|member| member.binding.is_some())
            || (self.catalog.is_founder(id) && (is_restored || self.starts.contains_key(&id.0)))
    }

    /// The starts of the members other than `own`.
    #[must_use]
    pub fn starts(&self, own: NodeId) -> Vec<(NodeId, PeerStart)> {
        let all = self
            .starts
            .iter()
            .map(|(node, (of, start))| (NodeId(*node), PeerStart { of: (*of).into(), start: *start }));
        all.filter(|(node, _)| *node != own && self.catalog.node(*node).is_some()).collect()
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all keys are strings or numbers")
    }

    /// `None`: the bytes are invalid, or of a later format.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok().filter(|invitation: &Self| invitation.catalog.is_valid())
    }
}
