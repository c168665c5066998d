//! Invariants across nodes, checked during the run from the nodes' own status reports:
//! - a shard has at most one leader per term;
//! - a committed index has one term, and a commit index never decreases while a process runs;
//! - a log without injected corruption has no damage;
//! - a committed entry is, or was before a disk was lost, durable on a quorum of the voters' disks;
//! - replicas that have applied the same index have the same digest and revision.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use distribkv_base::ids::{Index, Instance, NodeId, Revision, ShardId, Term};
use distribkv_cluster::members::Catalog;
use distribkv_raft::{Message, QuorumStatus};
use distribkv_shard::{CoreStatus, ReplicaStatus, Role};

use crate::marks::{Mark, Marks};
use crate::member_checks::MemberChecks;

/// The indexes of a shard whose state is remembered. Replicas that are further apart are compared again when
/// both have applied the same index.
const REMEMBERED_MAX: usize = 4096;

/// An invariant that does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InvariantViolation {
    /// Two nodes are leader in the same term.
    TwoLeaders {
        shard: ShardId,
        term: Term,
        /// The first and the second value found.
        nodes: (NodeId, NodeId),
    },
    /// Two nodes committed entries of different terms at the same index.
    ConflictingCommit {
        shard: ShardId,
        index: Index,
        /// The first and the second value found.
        terms: (Term, Term),
    },
    /// A commit index decreased while the process ran.
    CommitIndexDecreased {
        node: NodeId,
        shard: ShardId,
        /// The index before and after.
        from_to: (Index, Index),
    },
    /// An entry is committed but not durable on a quorum of disks.
    CommittedWithoutQuorum {
        /// The node that reports it as committed.
        node: NodeId,
        shard: ShardId,
        index: Index,
        /// The last durable index of each node.
        durable: Vec<(NodeId, Index)>,
    },
    /// A log is damaged although no corruption was injected: the node wrote it so.
    UnexpectedDamage {
        node: NodeId,
        /// The damage that the node reported.
        text: String,
    },
    /// A node welcomed a peer too early, or one that it had to refuse.
    WrongWelcome {
        /// The welcoming node.
        node: NodeId,
        peer: NodeId,
        /// What is wrong with the peer.
        reason: &'static str,
    },
    /// A member with an intact, entitled directory was ended by a refusal, or could not start.
    IntactNodeRefused { node: NodeId, text: String },
    /// A member was allowed to start on a copy of the directory of another.
    CopyAccepted { node: NodeId, owner: NodeId },
    /// A node has another instance than the first one that was seen in its cluster.
    TwoInstances { node: NodeId, instances: [Instance; 2] },
    /// A rule for changes of members is broken.
    Configuration { shard: ShardId, fault: &'static str },
    /// Two replicas have applied the same index and have different states.
    DivergentStates {
        shard: ShardId,
        index: Index,
        /// Digest and revision: those reported first, and those of `node`.
        states: [(u64, Revision); 2],
        /// The node that differs.
        node: NodeId,
    },
}

impl fmt::Display for InvariantViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// Checks the invariants, and keeps what earlier reports contained.
#[derive(Default)]
pub struct Observer {
    changes_members: bool,
    marks: Marks,
    /// The newest catalog that a node has adopted.
    catalog: Option<Arc<Catalog>>,
    /// The voters of each replica when it was last seen, and those that it had before.
    voters: BTreeMap<(ShardId, NodeId), [Vec<NodeId>; 2]>,
    members: BTreeMap<ShardId, MemberChecks>,
    leaders: BTreeMap<(ShardId, Term), NodeId>,
    committed: BTreeMap<ShardId, BTreeMap<Index, Term>>,
    commit_indexes: BTreeMap<(NodeId, ShardId), Index>,
    held_since: BTreeMap<(NodeId, ShardId), Option<u64>>,
    durable: BTreeMap<(ShardId, NodeId), Index>,
    states: BTreeMap<ShardId, BTreeMap<Index, (u64, Revision)>>,
    reported: Option<InvariantViolation>,
}

impl Observer {
    /// Creates an observer for a cluster that may change its members, or not.
    #[must_use]
    pub fn new(changes_members: bool, marks: Marks) -> Self {
        Self { changes_members, marks, ..Self::default() }
    }

    /// Records an adopted catalog.
    pub fn follow(&mut self, catalog: Arc<Catalog>) {
        if self.catalog.as_ref().is_none_or(|old| old.revision < catalog.revision) {
            self.catalog = Some(catalog);
        }
    }

    /// Records the catalog that a core itself has adopted. A replica with another `since` has started empty.
    pub(crate) fn follow_arrivals(&mut self, node: NodeId, core: &CoreStatus, adopted: &Catalog) {
        for replica in &core.replicas {
            let since = adopted.held_since(replica.shard, node);
            if self.held_since.insert((node, replica.shard), since) != Some(since) {
                self.commit_indexes.remove(&(node, replica.shard));
            }
        }
    }

    pub(crate) fn newest_catalog(&self) -> Option<Arc<Catalog>> {
        self.catalog.clone()
    }

    pub(crate) fn newest_voters(&self, shard: ShardId) -> Vec<NodeId> {
        let newest = self.members.get(&shard).and_then(MemberChecks::newest);
        newest.iter().flat_map(|it| it.voters()).map(|voter| voter.node).collect()
    }

    pub(crate) fn newest_leader(&self, shard: ShardId) -> Option<NodeId> {
        self.leaders.range((shard, Term(0))..=(shard, Term(u64::MAX))).next_back().map(|(_, node)| *node)
    }

    /// The last writes of a deleted replica are in no report, so the quorums of its group cannot be checked.
    fn is_deleted(&self, shard: ShardId) -> bool {
        self.catalog.as_ref().is_some_and(|catalog| catalog.deleted_groups()(shard))
    }

    /// Whether each group has a replica that was last seen with a configuration in which a node has no vote.
    #[must_use]
    pub fn was_demoted_everywhere(&self, node: NodeId, catalog: &Catalog) -> bool {
        let lacks =
            |shard| self.voters.iter().any(|((of, _), voters)| *of == shard && !voters[0].contains(&node));
        self.voters.keys().all(|(shard, _)| lacks(*shard) || catalog.deleted_groups()(*shard))
    }

    /// Whether a replica was last seen as the only voter of its group.
    #[must_use]
    pub fn is_sole_voter(&self, shard: ShardId, node: NodeId) -> bool {
        self.voters.get(&(shard, node)).is_some_and(|[last, _]| *last == [node])
    }

    /// Records that a node found damage on a disk without injected corruption. The next check fails.
    pub fn report_damage(&mut self, node: NodeId, text: String) {
        self.report(InvariantViolation::UnexpectedDamage { node, text });
    }

    /// Records a violation that status reports do not show. The next check fails.
    pub fn report(&mut self, violation: InvariantViolation) {
        self.reported.get_or_insert(violation);
    }

    /// Records the end of a node's process: its commit index may start lower in the next one.
    pub fn process_ended(&mut self, node: NodeId) {
        self.commit_indexes.retain(|(of, _), _| *of != node);
    }

    /// Records the durable indexes without a check. Called just before a node is crashed.
    pub fn record_durable(&mut self, reports: &[(NodeId, CoreStatus)]) {
        for (node, replica) in replicas(reports) {
            let durable = self.durable.entry((replica.shard, node)).or_default();
            *durable = replica.durable_index.max(*durable);
            let [last, before] = self.voters.entry((replica.shard, node)).or_default();
            let voters = || replica.configuration.voters().map(|voter| voter.node);
            if !last.iter().copied().eq(voters()) {
                *before = std::mem::replace(last, voters().collect());
            }
        }
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (node, replica) in replicas(reports).filter(|_| self.changes_members) {
            groups.entry(replica.shard).or_default().push((node, replica));
        }
        for (shard, replicas) in groups {
            if let Err(fault) = self.members.entry(shard).or_default().record(&replicas) {
                self.report(InvariantViolation::Configuration { shard, fault });
            }
        }
    }

    /// Records a message as it is sent. The next check fails if it breaks a rule.
    pub fn record_message(
        &mut self,
        shard: ShardId,
        message: &Message,
        reports: impl FnOnce() -> Vec<(NodeId, CoreStatus)>,
    ) {
        let is_healing = message.voice == QuorumStatus::Healing;
        self.marks.set_if(Mark::HealingReplicaHasStamp, is_healing && message.envelope.stamp.version > 0);
        if self.members.entry(shard).or_default().needs_reports(message) {
            let reports = reports();
            self.record_durable(&reports);
            if !replicas(&reports).any(|(node, replica)| (node, replica.shard) == (message.from, shard)) {
                self.marks.set(Mark::StampOutlivedReplica);
                self.members.entry(shard).or_default().record_last_message(message);
            }
        }
        if let Err(fault) = self.members[&shard].check_message(message) {
            self.report(InvariantViolation::Configuration { shard, fault });
        }
    }

    /// Checks the current reports of all running nodes.
    pub fn check(&mut self, reports: &[(NodeId, CoreStatus)]) -> Result<(), InvariantViolation> {
        self.record_durable(reports);
        self.marks.observe(reports);
        match self.reported.take() {
            Some(InvariantViolation::Configuration { shard, .. }) if self.is_deleted(shard) => {}
            Some(violation) => return Err(violation),
            None => {}
        }
        for (node, replica) in replicas(reports) {
            self.check_leader(node, replica)?;
            self.check_commit(node, replica)?;
            self.check_state(node, replica)?;
        }
        Ok(())
    }

    fn check_leader(&mut self, node: NodeId, replica: &ReplicaStatus) -> Result<(), InvariantViolation> {
        if replica.role != Role::Leader {
            return Ok(());
        }
        let (shard, term) = (replica.shard, replica.term);
        if let Some(((_, led), leader)) = self.leaders.range((shard, Term(0))..=(shard, term)).next_back() {
            self.marks.set_if(Mark::LeaderChanged, *led < term && *leader != node);
        }
        let first = *self.leaders.entry((shard, term)).or_insert(node);
        if first != node {
            return Err(InvariantViolation::TwoLeaders { shard, term, nodes: (first, node) });
        }
        Ok(())
    }

    fn check_commit(&mut self, node: NodeId, replica: &ReplicaStatus) -> Result<(), InvariantViolation> {
        let (shard, index) = (replica.shard, replica.commit_index);
        let before = self.commit_indexes.insert((node, shard), index).unwrap_or_default();
        if index < before {
            return Err(InvariantViolation::CommitIndexDecreased { node, shard, from_to: (before, index) });
        }
        if index == Index(0) || index == before {
            return Ok(());
        }
        if let Some(term) = replica.commit_term {
            let known = self.committed.entry(shard).or_default();
            let first = *known.entry(index).or_insert(term);
            forget_oldest(known);
            if first != term {
                return Err(InvariantViolation::ConflictingCommit { shard, index, terms: (first, term) });
            }
        }
        let durable: Vec<(NodeId, Index)> = self
            .durable
            .range((shard, NodeId(0))..=(shard, NodeId(u32::MAX)))
            .map(|((_, node), index)| (*node, *index))
            .collect();
        let has_quorum = |voters: &Vec<NodeId>| {
            durable.iter().filter(|(of, held)| *held >= index && voters.contains(of)).count()
                > voters.len() / 2
        };
        // Only the leader that committed an entry knows its voters, which may have changed since the last
        // check.
        let is_witness = !self.changes_members
            || (replica.role == Role::Leader && replica.commit_term == Some(replica.term));
        if is_witness && !self.voters[&(shard, node)].iter().any(has_quorum) && !self.is_deleted(shard) {
            return Err(InvariantViolation::CommittedWithoutQuorum { node, shard, index, durable });
        }
        Ok(())
    }

    /// The digest and the revision that a replica has reported at an index.
    pub(crate) fn state_at(&self, shard: ShardId, index: Index) -> Option<(u64, Revision)> {
        self.states.get(&shard)?.get(&index).copied()
    }

    pub(crate) fn highest_applied(&self, shard: ShardId) -> Option<Index> {
        self.states.get(&shard)?.keys().next_back().copied()
    }

    fn check_state(&mut self, node: NodeId, replica: &ReplicaStatus) -> Result<(), InvariantViolation> {
        let (shard, index) = (replica.shard, replica.applied_index);
        if replica.is_state_damaged {
            // The replica has detected that its state is corrupt, and serves no requests.
            return Ok(());
        }
        let state = (replica.state_digest, replica.revision);
        let known = self.states.entry(shard).or_default();
        let first = *known.entry(index).or_insert(state);
        forget_oldest(known);
        if first != state {
            return Err(InvariantViolation::DivergentStates { shard, index, states: [first, state], node });
        }
        Ok(())
    }
}

fn replicas(reports: &[(NodeId, CoreStatus)]) -> impl Iterator<Item = (NodeId, &ReplicaStatus)> {
    reports.iter().flat_map(|(node, core)| core.replicas.iter().map(|replica| (*node, replica)))
}

fn forget_oldest<T>(known: &mut BTreeMap<Index, T>) {
    while known.len() > REMEMBERED_MAX {
        known.pop_first();
    }
}

#[cfg(test)]
mod tests {
    use distribkv_raft::{Body, Envelope, Stamp};

    use super::*;

    #[test]
    fn the_last_stamp_of_a_deleted_replica_needs_no_report() {
        let stamp = Stamp { term: Term(2), version: 1 };
        let message = Message {
            from: NodeId(2),
            to: NodeId(1),
            term: stamp.term,
            voice: QuorumStatus::Whole,
            envelope: Envelope { stamp, ..Envelope::default() },
            body: Body::PreVote { last_index: Index(0), last_term: Term(0) },
        };
        assert_eq!(
            MemberChecks::default().check_message(&message),
            Err("a stamp is sent before it is durable")
        );

        let marks = Marks::default();
        let mut observer = Observer::new(true, marks.clone());
        let reports = vec![(NodeId(2), CoreStatus::default())];
        observer.record_message(ShardId(0), &message, || reports.clone());
        assert!(observer.check(&reports).is_ok());
        assert_eq!(marks.count(Mark::StampOutlivedReplica), 1);
    }
}
