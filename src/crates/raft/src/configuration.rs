//! The members of a group: who votes, who only learns, and the order of two such lists.
//!
//! A configuration is hard state, not a log entry, so holes, fragments and copies of a log never undo one.
//! `membership` has the rules for storing it, and `changes` those for issuing the next one.
//!
//! Invariants:
//! - Version 0 means that the founders vote. Its stamp has term 0, and its replicas have the id 0.
//! - Two configurations with the same stamp are equal, because one leader issued both.

use distribkv_base::ids::{NodeId, Term};

use crate::config::VOTERS_MAX;

/// The maximum number of voters and learners of a group.
pub const MEMBERS_MAX: usize = 64;

/// Messages with this version or a later one are invalid, so the next version never overflows.
const VERSION_MAX: u64 = 1 << 62;

/// Tells the replicas that a node has had of one group apart. A founder has 0, any other a random number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(pub u64);

/// The position of a configuration. A later term wins over a higher version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp {
    /// The term of the leader that issued it.
    pub term: Term,
    /// The number of changes that led to it.
    pub version: u64,
}

/// A replica in a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Member {
    pub node: NodeId,
    /// A new learner has 0 until it has named its id.
    pub replica: ReplicaId,
    /// Whether it counts for quorums. Otherwise it is a learner.
    pub is_voter: bool,
}

/// The members of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Configuration {
    pub stamp: Stamp,
    /// The revision of the [`Target`] that it moves towards.
    pub revision: u64,
    /// Each node appears once.
    pub members: Vec<Member>,
}

/// What a replica stores about its group. It is written as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Membership {
    /// The replica's own id.
    pub replica: ReplicaId,
    /// The newest configuration that it knows.
    pub configuration: Configuration,
}

/// The nodes that a group should have.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    /// Orders the targets. Two with the same revision are equal.
    pub revision: u64,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
}

impl Configuration {
    /// Version 0.
    #[must_use]
    pub fn founding(founders: &[NodeId]) -> Self {
        let voter = |&node| Member { node, replica: ReplicaId(0), is_voter: true };
        Self { members: founders.iter().map(voter).collect(), ..Self::default() }
    }

    /// The member on a node.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<Member> {
        self.members.iter().find(|member| member.node == node).copied()
    }

    /// The members that vote.
    pub fn voters(&self) -> impl Iterator<Item = Member> + '_ {
        self.members.iter().copied().filter(|member| member.is_voter)
    }

    /// Whether exactly this replica votes.
    #[must_use]
    pub fn has_voter(&self, node: NodeId, replica: ReplicaId) -> bool {
        self.members.contains(&Member { node, replica, is_voter: true })
    }

    /// The number of voters in a quorum.
    #[must_use]
    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Whether a leader of this term or an earlier one can have issued it.
    pub(super) fn is_valid_in(&self, term: Term) -> bool {
        let nodes: Vec<NodeId> = self.members.iter().map(|member| member.node).collect();
        (Term(1)..=term).contains(&self.stamp.term)
            && (1..VERSION_MAX).contains(&self.stamp.version)
            && are_valid(&nodes, self.voters().count())
    }
}

impl Target {
    /// The target that a configuration meets.
    pub(super) fn of(configuration: &Configuration) -> Self {
        let nodes = |is_voter| {
            configuration.members.iter().filter(|it| it.is_voter == is_voter).map(|it| it.node).collect()
        };
        Self { revision: configuration.revision, voters: nodes(true), learners: nodes(false) }
    }

    /// The voters, and then the learners.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.voters.iter().chain(&self.learners).copied()
    }

    pub(super) fn is_valid(&self) -> bool {
        are_valid(&self.nodes().collect::<Vec<_>>(), self.voters.len())
    }

    /// Whether a configuration has exactly these voters and learners, for this revision.
    pub(super) fn is_met_by(&self, configuration: &Configuration) -> bool {
        let is_wanted = |member: &Member| {
            (if member.is_voter { &self.voters } else { &self.learners }).contains(&member.node)
        };
        configuration.revision == self.revision
            && configuration.members.len() == self.nodes().count()
            && configuration.members.iter().all(is_wanted)
    }
}

/// Whether a group may have these nodes, of which so many vote.
fn are_valid(nodes: &[NodeId], voters: usize) -> bool {
    let is_new = |(position, node): (usize, &NodeId)| node.0 != 0 && !nodes[..position].contains(node);
    (1..=VOTERS_MAX).contains(&voters) && nodes.len() <= MEMBERS_MAX && nodes.iter().enumerate().all(is_new)
}
