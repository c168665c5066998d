//! The nodes that refuse this one at the moment, and whether this node is the wrong one and has to exit.
//!
//! If two nodes refuse each other, both report the same disagreement, and neither can know which of them is
//! wrong. So a single refusal is not enough, unless the refusing node has better knowledge:
//!
//! | this node | refused by | result |
//! |---|---|---|
//! | any | ⌊n/2⌋ + 1 nodes at once | exits: they can serve without it, it cannot serve without them |
//! | new | a node of this cluster that may vote | exits: a cluster exists, and this node does not match it |
//! | new | a node that knows another directory of it | exits: waiting does not help |
//! | new | a recovered node that remembers no directory of it | continues: other nodes may remember |
//! | new | a node of another cluster, or with another format | continues: the other may be misplaced |
//! | any | fewer | logs the refusal and retries: the other nodes may be the ones to correct |
//!
//! The refusal of an old copy is not counted here: see [`descent`](super::descent). Neither are those
//! of other clusters, once this node knows its own: see `strays`.
//!
//! A process of another cluster has no authority here, even if it may vote there. A node that was started as
//! a cluster of its own may vote from the start, and would otherwise make every new node exit that contacts
//! it by mistake. A node with another format may belong to another cluster, too.
//!
//! In a cluster of two, and if the nodes are split in equal halves, no majority can decide: all nodes log the
//! refusals and wait for a correction. If every node disagrees with every other, all exit.
//!
//! For this reason the settings that must agree cannot be changed node by node: the first node that restarts
//! with new settings is refused by the others and exits. Stop all nodes, then start all with the new
//! settings.
//!
//! Once the members have changed, only full members count, and n is their number. The address of a learner
//! may be mistyped, and belong to any process. With placement, the voters of the shared groups have no
//! greater weight: two of them with wrong settings must not end the holders of all shards.
//!
//! A refusal counts until its node sends another answer or becomes unreachable. Pure: no clock, no IO.

use std::collections::BTreeMap;

use distribkv_base::ids::NodeId;
use distribkv_log::metadata::starts::Superseded;

use super::hello::{Refusal, Rejection, Standing};
use super::settings::PeerSettings;

/// The finding that this node is the wrong one: its process reports it and exits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The nodes that refuse it.
    pub by: Vec<NodeId>,
    /// The reason given by the last of them.
    pub rejection: Rejection,
    /// The settings of the last of them, if it sent them.
    pub settings: Option<PeerSettings>,
}

impl From<Superseded> for Refused {
    fn from(proof: Superseded) -> Self {
        let rejection = Rejection::Incarnation { newest: proof.unknown_start, theirs: proof.own_start };
        Self { by: vec![proof.by], rejection, settings: None }
    }
}

/// The refusals in force.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    by: BTreeMap<NodeId, Refusal>,
}

impl Refusals {
    /// Adds the refusal by one of `nodes` nodes. Returns a value if this node, whose standing is `own`, is
    /// the wrong one.
    pub(super) fn add(&mut self, by: NodeId, refusal: Refusal, nodes: u32, own: Standing) -> Option<Refused> {
        self.by.insert(by, refusal);
        let Refusal { rejection, settings, .. } = refusal;
        let by_majority = self.by.len() >= majority(nodes);
        if by_majority {
            return Some(Refused { by: self.by.keys().copied().collect(), rejection, settings });
        }
        let one_is_enough = match own {
            Standing::Entitled => false,
            Standing::New => match authority(rejection) {
                Authority::Directory => true,
                Authority::Peer => refusal.standing == Standing::Entitled,
                Authority::None => false,
            },
        };
        one_is_enough.then(|| Refused { by: vec![by], rejection, settings })
    }

    /// Removes the refusal of a node that now accepts this one or is unreachable.
    pub(super) fn remove(&mut self, by: NodeId) {
        self.by.remove(&by);
    }
}

/// The authority behind a refusal.
enum Authority {
    /// The node knows another data directory or start of this node: no change of settings can resolve it.
    Directory,
    /// The node belongs to the same cluster.
    Peer,
    /// The node may belong to another cluster, or have forgotten this node.
    None,
}

fn authority(rejection: Rejection) -> Authority {
    match rejection {
        Rejection::Directory { .. } | Rejection::Incarnation { .. } | Rejection::Recovery { .. } => {
            Authority::Directory
        }
        Rejection::Settings { .. } | Rejection::Node { .. } => Authority::Peer,
        Rejection::Format { .. } | Rejection::Cluster { .. } | Rejection::NoWitness { .. } => Authority::None,
        Rejection::Members { .. } | Rejection::Instance { .. } => Authority::None,
    }
}

/// The size of a majority of `nodes` nodes.
fn majority(nodes: u32) -> usize {
    (nodes / 2 + 1) as usize
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::{ClusterId, DirectoryId};
    use distribkv_log::RecoveredAt;

    use super::*;

    const OTHER_SETTINGS: Rejection = Rejection::Settings { ours: 1, theirs: 2 };
    const OTHER_DIRECTORY: Rejection = Rejection::Directory { noted: DirectoryId(1), theirs: DirectoryId(2) };

    fn refusal(rejection: Rejection, standing: Standing) -> Refusal {
        Refusal { rejection, standing, settings: None }
    }

    /// The number of refusals, by nodes with standing `theirs`, after which a node exits; `None`: never.
    fn ends_after(nodes: u32, own: Standing, theirs: Standing, rejection: Rejection) -> Option<u32> {
        let mut refusals = Refusals::default();
        (1..nodes)
            .find(|other| refusals.add(NodeId(other + 1), refusal(rejection, theirs), nodes, own).is_some())
    }

    #[test]
    fn without_a_majority_of_refusals_no_node_exits() {
        for own in [Standing::New, Standing::Entitled] {
            let after = |nodes| ends_after(nodes, own, Standing::New, OTHER_SETTINGS);
            assert_eq!([2, 3, 4, 5, 6, 7].map(after), [None, Some(2), Some(3), Some(3), Some(4), Some(4)]);
        }
    }

    #[test]
    fn the_smaller_part_exits_and_equal_halves_both_continue() {
        for nodes in 2..=7 {
            for others in 1..nodes {
                let ends = |refusers| {
                    ends_after(nodes, Standing::Entitled, Standing::Entitled, OTHER_SETTINGS)
                        .is_some_and(|needed| refusers >= needed)
                };
                let (these, those) = (ends(others), ends(nodes - others));
                assert!(!(these && those), "{nodes} nodes, {others} of them differ: all exit");
                assert_eq!(these || those, others * 2 != nodes, "{nodes} nodes, {others} of them differ");
            }
        }
    }

    #[test]
    fn a_new_node_exits_after_one_refusal_by_a_voter_or_for_another_directory() {
        let after = |own, theirs, rejection| ends_after(3, own, theirs, rejection);
        assert_eq!(after(Standing::New, Standing::Entitled, OTHER_SETTINGS), Some(1));
        assert_eq!(after(Standing::New, Standing::New, OTHER_DIRECTORY), Some(1));
        assert_eq!(after(Standing::Entitled, Standing::Entitled, OTHER_SETTINGS), Some(2));
        assert_eq!(after(Standing::Entitled, Standing::Entitled, OTHER_DIRECTORY), Some(2));
    }

    #[test]
    fn refusals_without_authority_count_only_as_a_majority() {
        let rejections = [
            Rejection::NoWitness { ours: RecoveredAt(1), theirs: DirectoryId(2) },
            Rejection::Cluster { ours: ClusterId(1), theirs: ClusterId(2) },
            Rejection::Format { ours: 1, theirs: 2 },
        ];
        for rejection in rejections {
            let after = |nodes| ends_after(nodes, Standing::New, Standing::Entitled, rejection);
            assert_eq!([2, 3, 5, 7].map(after), [None, Some(2), Some(3), Some(4)], "{rejection:?}");
        }
    }

    #[test]
    fn a_refusal_counts_until_it_is_removed() {
        let mut refusals = Refusals::default();
        let settings = refusal(OTHER_SETTINGS, Standing::Entitled);
        assert_eq!(refusals.add(NodeId(2), settings, 3, Standing::Entitled), None);
        refusals.remove(NodeId(2));
        assert_eq!(refusals.add(NodeId(3), settings, 3, Standing::Entitled), None);
        assert_eq!(refusals.add(NodeId(3), settings, 3, Standing::Entitled), None, "one node counts once");
        let refused = refusals.add(NodeId(2), settings, 3, Standing::Entitled);
        let by = vec![NodeId(2), NodeId(3)];
        assert_eq!(refused, Some(Refused { by, rejection: OTHER_SETTINGS, settings: None }));
    }
}
