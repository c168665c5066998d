//! The incoming links of each other node, over all cores of this one: a newer link replaces an older one.
//!
//! Each core of a node keeps one link to this node, and opens a new one only after the old one has failed.
//! This node may learn of that failure late, or never if the other machine vanished. If both links stayed
//! open, bytes still buffered on the older one would arrive after those sent on the newer one. So a new hello
//! closes the older link, whichever core of this node holds it:
//!
//! | hello | effect |
//! |---|---|
//! | from an older start | refused: its process has ended, or its directory is an older copy |
//! | from a newer start | closes every link of the older start: its process has ended |
//! | from the same start and core | closes the previous link of that core, in order of arrival |
//!
//! The start ids of a recovered directory begin above all those of the lost one.
//!
//! Invariants:
//! - At most one link per (node, core) is held, and at most [`LINKS_MAX`] per node.
//! - The newest known start of a node never decreases.
//!
//! Pure. It is not informed when a link ends: closing an ended link has no effect.

use std::collections::BTreeMap;

use distribkv_base::ids::{CoreId, NodeId};

use super::hello::{Hello, Rejection};

/// The most links of one node, which has no more cores than this. A further link closes the oldest.
const LINKS_MAX: usize = 256;

/// A link that a core of this node holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkPlace {
    /// The core that holds it.
    pub core: CoreId,
    /// Its number on that core.
    pub number: u64,
}

/// The held links of all other nodes.
#[derive(Debug, Default)]
pub(super) struct HeldLinks {
    nodes: BTreeMap<NodeId, NodeLinks>,
    last_arrival: u64,
}

/// The links of one node.
#[derive(Debug, Default)]
struct NodeLinks {
    incarnation: u64,
    links: BTreeMap<CoreId, Held>,
}

#[derive(Clone, Copy, Debug)]
struct Held {
    place: LinkPlace,
    arrival: u64,
}

impl HeldLinks {
    /// The rejection of a hello from an older start than the newest known one.
    pub(super) fn outdated(&self, hello: &Hello) -> Option<Rejection> {
        let newest = self.nodes.get(&hello.node)?.incarnation;
        let theirs = hello.incarnation;
        (theirs < newest).then_some(Rejection::Incarnation { newest, theirs })
    }

    /// Forgets the nodes that are no longer members. Returns their links, to be closed.
    pub(super) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) -> Vec<LinkPlace> {
        let gone = self.nodes.extract_if(.., |node, _| !is_member(*node));
        gone.flat_map(|(_, node)| node.links.into_values()).map(|held| held.place).collect()
    }

    /// Adds the link of a hello that is not outdated. Returns the links that it replaces, to be closed.
    pub(super) fn hold(&mut self, hello: &Hello, place: LinkPlace) -> Vec<LinkPlace> {
        let node = self.nodes.entry(hello.node).or_default();
        let newest = node.incarnation;
        assert!(hello.incarnation >= newest, "link of start {} added after {newest}", hello.incarnation);
        let mut closed = Vec::new();
        if hello.incarnation > newest {
            node.incarnation = hello.incarnation;
            closed.extend(std::mem::take(&mut node.links).into_values());
        }
        self.last_arrival += 1;
        closed.extend(node.links.insert(hello.core, Held { place, arrival: self.last_arrival }));
        if node.links.len() > LINKS_MAX {
            let oldest = node.links.iter().min_by_key(|(_, held)| held.arrival).map(|(core, _)| *core);
            closed.extend(oldest.and_then(|core| node.links.remove(&core)));
        }
        assert!(node.links.len() <= LINKS_MAX, "{} links of node {}", node.links.len(), hello.node);
        closed.into_iter().map(|held| held.place).collect()
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::{ClusterId, DirectoryId};
    use distribkv_log::RecoveredAt;

    use super::*;
    use crate::admission::Standing;

    fn hello(core: u32, incarnation: u64) -> Hello {
        Hello {
            format: 1,
            minor: 0,
            predecessor: 0,
            node: NodeId(2),
            core: CoreId(core),
            nodes: 3,
            cluster: ClusterId(1),
            directory: DirectoryId(1),
            settings: 1,
            incarnation,
            recovered_at: RecoveredAt::NEVER,
            standing: Standing::New,
        }
    }

    fn place(core: u32, number: u64) -> LinkPlace {
        LinkPlace { core: CoreId(core), number }
    }

    #[test]
    fn a_newer_link_of_the_same_core_closes_the_older_one_on_any_core() {
        let mut links = HeldLinks::default();
        assert_eq!(links.hold(&hello(0, 5), place(0, 1)), []);
        assert_eq!(links.hold(&hello(1, 5), place(0, 2)), [], "links of different cores coexist");
        assert_eq!(links.hold(&hello(0, 5), place(1, 1)), [place(0, 1)]);
        assert_eq!(links.hold(&hello(0, 5), place(0, 3)), [place(1, 1)]);
    }

    #[test]
    fn a_newer_start_closes_all_links_of_the_older_and_an_older_start_is_refused() {
        let mut links = HeldLinks::default();
        links.hold(&hello(0, 5), place(0, 1));
        links.hold(&hello(1, 5), place(1, 1));
        assert_eq!(links.outdated(&hello(2, 5)), None);
        assert_eq!(links.hold(&hello(1, 6), place(0, 2)), [place(0, 1), place(1, 1)]);
        let outdated = Rejection::Incarnation { newest: 6, theirs: 5 };
        assert_eq!(links.outdated(&hello(0, 5)), Some(outdated));
        assert_eq!(links.outdated(&hello(0, 6)), None);
    }

    #[test]
    fn the_links_of_one_node_are_limited() {
        let mut links = HeldLinks::default();
        let closed: usize = (0..1000).map(|core| links.hold(&hello(core, 1), place(0, 0)).len()).sum();
        assert_eq!(closed, 1000 - LINKS_MAX);
    }
}
