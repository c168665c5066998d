//! The rules for the configurations of one group, checked against status reports and Raft's messages.
//!
//! A broken rule costs data only with an election at the worst moment, which few runs have. So the rules
//! themselves are checked. The checks know the most that a node has ever stored, also on a disk that is lost.

use std::collections::{BTreeMap, BTreeSet};

use distribkv_base::ids::{Index, NodeId};
use distribkv_raft::{Ballot, Body, Configuration, Member, Message, Stamp};
use distribkv_shard::{ReplicaStatus, Role};

#[derive(Default)]
pub struct MemberChecks {
    /// Each configuration, with the commit index when it was first seen.
    configurations: BTreeMap<Stamp, (Configuration, Index)>,
    /// The latest stamp and the last index that each node has stored.
    stored: BTreeMap<NodeId, (Stamp, Index)>,
}

impl MemberChecks {
    /// Whether a message names a stamp that no report of its sender had.
    #[must_use]
    pub fn needs_reports(&self, message: &Message) -> bool {
        message.envelope.stamp > self.stored_by(message.from).0
    }

    /// The configuration with the highest stamp so far.
    #[must_use]
    pub fn newest(&self) -> Option<&Configuration> {
        self.configurations.values().next_back().map(|(configuration, _)| configuration)
    }

    /// Records the reports of all running replicas.
    ///
    /// # Errors
    /// A rule is broken.
    pub fn record(&mut self, replicas: &[(NodeId, &ReplicaStatus)]) -> Result<(), &'static str> {
        for (node, replica) in replicas {
            let (stamp, index) = self.stored_by(*node);
            self.stored
                .insert(*node, (stamp.max(replica.configuration.stamp), index.max(replica.durable_index)));
        }
        let commit = replicas.iter().map(|(_, replica)| replica.commit_index).max().unwrap_or_default();
        for (_, replica) in replicas {
            let Configuration { stamp, .. } = replica.configuration;
            let has_stored_own_entry =
                replica.commit_term == Some(replica.term) && replica.durable_index >= replica.commit_index;
            if replica.role == Role::Leader
                && has_stored_own_entry
                && stamp.version > 0
                && stamp.term < replica.term
            {
                return Err("a leader keeps the stamp of an earlier term");
            }
            match self.configurations.get(&stamp) {
                Some((known, _)) if *known == replica.configuration => {}
                Some(_) => return Err("two configurations have the same stamp"),
                None => {
                    self.configurations.insert(stamp, (replica.configuration.clone(), commit));
                    self.check_change(&replica.configuration)?;
                }
            }
        }
        Ok(())
    }

    /// Records the stamp of a replica that was deleted while its message was queued. No report can have it.
    pub fn record_last_message(&mut self, message: &Message) {
        self.stored.entry(message.from).or_default().0 = message.envelope.stamp;
    }

    /// Checks a message as it is sent.
    ///
    /// # Errors
    /// A rule is broken.
    pub fn check_message(&self, message: &Message) -> Result<(), &'static str> {
        let (stamp, receiver) = (message.envelope.stamp, self.stored_by(message.to).0);
        match message.body {
            _ if self.needs_reports(message) => Err("a stamp is sent before it is durable"),
            Body::VoteReply { ballot: Ballot::Granted } if stamp > receiver => {
                Err("a candidate with an older stamp gets a vote")
            }
            Body::TimeoutNow if stamp > receiver => Err("leadership goes to a replica without the stamp"),
            _ => Ok(()),
        }
    }

    /// Compares a configuration with the previous one of its leader.
    fn check_change(&self, new: &Configuration) -> Result<(), &'static str> {
        let previous = Stamp { version: new.stamp.version.saturating_sub(1), ..new.stamp };
        let Some((old, commit)) = self.configurations.get(&previous) else { return Ok(()) };
        let (old_voters, new_voters): (BTreeSet<Member>, _) =
            (old.voters().collect(), new.voters().collect());
        let has_quorum = |has: &dyn Fn((Stamp, Index)) -> bool| {
            old.voters().filter(|voter| has(self.stored_by(voter.node))).count() >= old.quorum()
        };
        if old_voters.symmetric_difference(&new_voters).count() > 1 {
            Err("a configuration changes several voters")
        } else if old.voters().any(|voter| new.member(voter.node).is_none()) {
            Err("a voter is dropped that was no learner")
        } else if new.revision < old.revision {
            Err("a configuration returns to an older target")
        } else if !has_quorum(&|(stamp, _)| stamp >= old.stamp) {
            Err("a configuration changes before a quorum stores it")
        } else if !has_quorum(&|(_, index)| index >= *commit) {
            Err("a configuration changes before a quorum of it stores the committed entries")
        } else {
            Ok(())
        }
    }

    fn stored_by(&self, node: NodeId) -> (Stamp, Index) {
        self.stored.get(&node).copied().unwrap_or_default()
    }
}
