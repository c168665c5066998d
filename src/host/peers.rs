//! The state of the links to the other nodes, as core 0 knows it. Decides which changes are worth a log line.
//!
//! Every core has its own links and keeps reconnecting, so the same change is reported many times. It is
//! logged once.
//!
//! Invariants:
//! - A refusal is logged when it is first reported and when its reason changes. After a link has come up, it
//!   is logged again.
//! - There is one entry for each node of the cluster, whatever node id a hello claims.
//!
//! Admission decides whether a refusal ends the process, not this module.

use std::collections::BTreeMap;

use distribkv_base::ids::NodeId;
use distribkv_cluster::admission::{Hello, Refusal, Rejection, Verdict};
use distribkv_cluster::config::Cluster;
use distribkv_cluster::members::Catalog;

use crate::host::exit::{refusal_text, refused_text};
use crate::host::link::LinkStatus;

/// The links to the other nodes.
pub struct Peers {
    cluster: Cluster,
    /// The address of each node.
    addresses: BTreeMap<NodeId, String>,
    /// The last status of a link to each node.
    links: BTreeMap<NodeId, LinkStatus>,
    /// The last logged status of each node.
    logged: BTreeMap<NodeId, LinkStatus>,
    /// Why this node last refused each node. Node 0 stands for all ids outside the cluster.
    refused: BTreeMap<NodeId, Rejection>,
}

impl Peers {
    /// Starts without any known link.
    #[must_use]
    pub fn new(cluster: Cluster) -> Self {
        let addresses = (1..).map(NodeId).zip(cluster.peers.clone()).collect();
        Self { cluster, addresses, links: BTreeMap::new(), logged: BTreeMap::new(), refused: BTreeMap::new() }
    }

    /// Follows the members.
    pub(super) fn follow(&mut self, catalog: &Catalog) {
        self.addresses = catalog.listed().map(|member| (member.id, member.address())).collect();
        self.links.retain(|node, _| self.addresses.contains_key(node));
        self.logged.retain(|node, _| self.addresses.contains_key(node));
        self.refused.retain(|node, _| self.addresses.contains_key(node));
    }

    /// Whether a node has the address of another one, or that one is no member any more.
    fn has_address_of(&self, node: NodeId, other: NodeId) -> bool {
        self.addresses.get(&other).is_none_or(|address| Some(address) == self.addresses.get(&node))
    }

    fn name(&self, node: NodeId) -> String {
        self.addresses.get(&node).map_or(format!("node {node}"), |address| format!("node {node} ({address})"))
    }

    /// Records the status of a link to a node. Returns the error to log, if any.
    pub fn link_changed(&mut self, of: NodeId, status: LinkStatus) -> Option<String> {
        self.addresses.get(&of)?;
        let name = self.name(of);
        let text = match &status {
            LinkStatus::Up => {
                self.logged.remove(&of);
                None
            }
            LinkStatus::Down(_) => None,
            LinkStatus::Tls(error) => Some(format!("no link to {name}: {error}")),
            // This node may only have missed starts. The peer's own hello settles that.
            LinkStatus::PeerRefused(Rejection::Incarnation { .. }) => None,
            LinkStatus::Refused(refusal) | LinkStatus::RefusedByStranger(refusal) => {
                let why = refused_text(refusal.rejection, refusal.settings, &name, &self.cluster);
                let caution = match refusal.rejection {
                    Rejection::Directory { .. } => {
                        ". If this node serves with the others, keep its directory: the refusing node is a \
                         leftover of an earlier cluster"
                    }
                    _ => "",
                };
                Some(format!("refused by {name}: {why}{caution}"))
            }
            LinkStatus::PeerRefused(rejection) => {
                let why = refusal_text(*rejection, "this node", &name, &self.cluster);
                Some(format!("{name} accepts this node, but is refused by it: {why}"))
            }
            // It replaces that member at the same address.
            LinkStatus::WrongNode(node) if self.has_address_of(*node, of) => None,
            LinkStatus::WrongNode(node) => {
                Some(format!("node {node} answers at the address of {name}: check --peers and --id"))
            }
        };
        self.links.insert(of, status.clone());
        let text = text?;
        if self.logged.get(&of) == Some(&status) {
            return None;
        }
        self.logged.insert(of, status);
        Some(text)
    }

    /// The nodes without a link, each with the reason.
    #[must_use]
    pub fn missing_links(&self) -> Vec<String> {
        let missing = self.links.iter().filter_map(|(node, status)| {
            let name = self.name(*node);
            match status {
                LinkStatus::Up => None,
                LinkStatus::Down(why) => Some(format!("no link to {name}: {why}")),
                LinkStatus::Tls(error) => Some(format!("no link to {name}: {error}")),
                LinkStatus::Refused(_) | LinkStatus::RefusedByStranger(_) => {
                    Some(format!("refused by {name}, see the log"))
                }
                LinkStatus::PeerRefused(Rejection::Incarnation { .. }) => {
                    Some(format!("{name} has not shown yet that its data directory is the newest copy"))
                }
                LinkStatus::PeerRefused(_) => Some(format!("{name} is refused, see the log")),
                LinkStatus::WrongNode(node) => Some(format!("node {node} answers at the address of {name}")),
            }
        });
        missing.collect()
    }

    /// Records the verdict about a hello of another node. Returns the warning to log, if any.
    pub fn hello_judged(&mut self, hello: &Hello, verdict: &Verdict) -> Option<String> {
        let is_known = self.addresses.contains_key(&hello.node);
        let key = if is_known { hello.node } else { NodeId(0) };
        let rejection = match verdict {
            Verdict::Welcome(_) => {
                self.refused.remove(&key);
                return None;
            }
            // The refused node gets the catalog with the verdict.
            Verdict::Rejected(Refusal { rejection: Rejection::Members { .. }, .. }) => return None,
            Verdict::Rejected(refusal) => refusal.rejection,
        };
        // Probably this node has missed starts, and a second hello follows. An old copy logs its own error.
        if let Rejection::Incarnation { newest, theirs } = rejection
            && theirs > newest
            && !(1..newest).contains(&hello.predecessor)
        {
            return None;
        }
        if self.refused.insert(key, rejection) == Some(rejection) {
            return None;
        }
        let name = self.name(hello.node);
        let why = refusal_text(rejection, "this node", &name, &self.cluster);
        let (here, there) = (self.cluster.peers.len(), hello.nodes);
        let count = if there as usize == here {
            String::new()
        } else {
            format!(". --peers has {there} addresses on {name}, and {here} here")
        };
        Some(format!("this node refuses {name}: {why}{count}"))
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::{ClusterId, CoreId, DirectoryId};
    use distribkv_cluster::admission::{Refusal, Standing};
    use distribkv_log::RecoveredAt;

    use super::*;

    fn peers() -> Peers {
        Peers::new(Cluster { peers: vec!["a:1".into(), "b:2".into(), "c:3".into()], ..Cluster::default() })
    }

    fn refusal(theirs: u64) -> Refusal {
        let rejection = Rejection::Settings { ours: 0xaa, theirs };
        Refusal { rejection, standing: Standing::New, settings: None }
    }

    #[test]
    fn a_refusal_is_logged_once_until_it_changes_or_the_link_comes_up() {
        let (mut peers, of) = (peers(), NodeId(2));
        let refused = |theirs| LinkStatus::Refused(refusal(theirs));
        let text = peers.link_changed(of, refused(1)).expect("it is new");
        assert!(
            text.starts_with("refused by node 2 (b:2): node 2 (b:2) has cluster settings with"),
            "{text}"
        );
        assert!(text.contains("00000000000000aa, this node with 0000000000000001"), "{text}");
        assert_eq!(peers.link_changed(of, refused(1)), None);
        assert_eq!(peers.link_changed(of, LinkStatus::Down("closed".into())), None);
        assert_eq!(peers.link_changed(of, refused(1)), None, "it is already logged for another core");
        assert!(peers.link_changed(of, refused(2)).is_some());
        assert_eq!(peers.missing_links(), ["refused by node 2 (b:2), see the log"]);
        assert_eq!(peers.link_changed(of, LinkStatus::Up), None);
        assert!(peers.missing_links().is_empty());
        assert!(peers.link_changed(of, refused(2)).is_some());
    }

    #[test]
    fn a_refused_node_is_named_with_its_own_settings() {
        let mut peers = peers();
        let mut hello = Hello {
            format: 1,
            minor: 0,
            predecessor: 0,
            node: NodeId(3),
            core: CoreId(0),
            nodes: 3,
            cluster: ClusterId(1),
            directory: DirectoryId(1),
            settings: 0xbb,
            incarnation: 1,
            recovered_at: RecoveredAt::NEVER,
            standing: Standing::New,
        };
        let verdict = Verdict::Rejected(refusal(0xbb));
        let text = peers.hello_judged(&hello, &verdict).expect("it is new");
        let expected = "this node refuses node 3 (c:3): this node has cluster settings with hash \
                        00000000000000aa, node 3 (c:3) with 00000000000000bb";
        assert!(text.starts_with(expected), "{text}");
        assert_eq!(peers.hello_judged(&hello, &verdict), None);
        assert_eq!(peers.hello_judged(&hello, &Verdict::Welcome(hello)), None);
        assert!(peers.hello_judged(&hello, &verdict).is_some());
        for node in 1000..2000 {
            hello.node = NodeId(node);
            assert_eq!(peers.hello_judged(&hello, &verdict).is_some(), node == 1000);
        }
        assert_eq!(peers.refused.len(), 2);
    }
}
