//! What the clusters of one world share: the network and its addresses. One process at a time has an address.
//!
//! The executor and the network know a node by its host id, because node ids repeat in a second cluster.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use distribkv::host::exit::Exit;
use distribkv_base::ids::NodeId;
use distribkv_cluster::config::Cluster as ClusterSettings;

use super::links::Packet;
use super::{Cluster, ClusterConfig, Presence};
use crate::corruption::SilentLoss;
use crate::disk::Crash;
use crate::executor::Process;
use crate::network::Network;
use crate::observer::InvariantViolation;
use crate::old_copy::stored_starts;

/// The host ids that are reserved for each cluster.
const HOSTS_MAX: u32 = 100;

/// The place of a cluster in its world.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) network: Network<Packet>,
    pub(super) cluster_name: String,
    /// The host that had each address last.
    listeners: Rc<RefCell<BTreeMap<String, NodeId>>>,
    host_offset: u32,
    /// The parcels that each host has sent and been sent, and their bytes.
    pub(super) traffic: Rc<RefCell<BTreeMap<NodeId, (u64, u64)>>>,
}

impl Site {
    pub(super) fn new(network: Network<Packet>) -> Self {
        let cluster_name = ClusterSettings::default().name;
        Self { network, cluster_name, listeners: Rc::default(), host_offset: 0, traffic: Rc::default() }
    }

    pub(super) fn count_parcel(&self, ends: [NodeId; 2], length: usize) {
        let mut traffic = self.traffic.borrow_mut();
        for node in ends {
            let (parcels, bytes) = traffic.entry(self.host(node)).or_default();
            *parcels += 1;
            *bytes += length as u64;
        }
    }

    pub(super) fn host(&self, node: NodeId) -> NodeId {
        NodeId(self.host_offset + node.0)
    }

    /// The node on a host; `None` if it belongs to another cluster.
    pub(super) fn node_on(&self, host: NodeId) -> Option<NodeId> {
        host.0.checked_sub(self.host_offset).filter(|id| *id < HOSTS_MAX).map(NodeId)
    }

    pub(super) fn listener(&self, address: &str) -> Option<NodeId> {
        self.listeners.borrow().get(address).copied()
    }

    pub(super) fn has_address(&self, host: NodeId) -> bool {
        self.listeners.borrow().values().any(|listener| *listener == host)
    }

    pub(super) fn listen(&self, address: String, node: NodeId) {
        let mut listeners = self.listeners.borrow_mut();
        listeners.retain(|_, host| *host != self.host(node));
        listeners.insert(address, self.host(node));
    }
}

/// The address of a node until it moves.
#[must_use]
pub fn first_address(node: NodeId) -> String {
    format!("node-{node}:1")
}

impl Cluster {
    /// The parcels from and to each host since the last call, and their bytes.
    pub fn take_traffic(&self) -> BTreeMap<NodeId, (u64, u64)> {
        self.inner.site.traffic.take()
    }

    /// Creates a second cluster with the same settings and addresses, and one spare. Without a `name`
    /// it has the same cluster id. No node of this cluster may run yet.
    #[must_use]
    pub fn twin(&self, name: Option<&str>) -> Self {
        let mut site = Site { host_offset: HOSTS_MAX, ..self.inner.site.clone() };
        if let Some(name) = name {
            site.cluster_name = name.into();
        }
        Self::at_site(&self.inner.world, site, ClusterConfig { cores: 1, ..self.config().clone() }, 1)
    }

    /// From now on, links report failed attempts, and no intact member may be refused.
    pub fn expect_mistakes(&self) {
        self.inner.expects_mistakes.set(true);
    }

    /// The address in the settings of a node.
    #[must_use]
    pub fn address(&self, node: NodeId) -> String {
        self.node(node).address.borrow().clone()
    }

    /// Kills a node, and starts it at this address.
    pub fn restart_at(&self, node: NodeId, address: String) {
        self.crash(node, Crash::Process);
        self.node(node).address.replace(address);
        self.boot(node);
    }

    /// Whether a node can recognize strays: it is entitled, and has a catalog or has met all founders.
    #[must_use]
    pub fn knows_its_cluster(&self, node: NodeId) -> bool {
        let has_met_founders = || {
            let mut peers = (1..=self.config().nodes).map(NodeId).filter(|peer| *peer != node);
            stored_starts(self, node).is_some_and(|starts| peers.all(|peer| starts.peer(peer).is_some()))
        };
        self.may_vote(node)
            && (self.catalog_of(node).is_some_and(|it| it.is_activated()) || has_met_founders())
    }

    pub(super) fn process_of(&self, node: NodeId) -> Option<Process> {
        self.inner.world.process_of(self.inner.site.host(node))
    }

    pub(super) fn is_in_use(&self, address: &str) -> bool {
        self.inner.site.listener(address).is_some_and(|host| self.inner.world.process_of(host).is_some())
    }

    /// Reports a refusal that ends a member with an intact, entitled directory.
    pub(super) fn check_exit(&self, node: NodeId, exit: &Exit) {
        let entry = self.node(node);
        // One welcome entitles a wiped member that joins again, although others know its lost directory.
        let is_recovered = entry.cores.borrow().iter().any(|core| core.identity.is_recovered());
        let is_intact =
            (entry.disk.get() == 0 || is_recovered) && entry.silent_loss.get() == SilentLoss::None;
        let is_member = self.presence(node) == Presence::Member && self.may_vote(node);
        if self.inner.expects_mistakes.get() && matches!(exit, Exit::Refused { .. }) && is_intact && is_member
        {
            self.report(InvariantViolation::IntactNodeRefused { node, text: exit.to_string() });
        }
    }
}
