//! The safety rules for changes of members.
//!
//! A real violation needs an election at the worst moment, which random runs rarely have. So
//! [`Checks::check_candidates`] asks after every step whether such an election could succeed.

use std::collections::{BTreeMap, BTreeSet};

use distribkv_base::ids::NodeId;
use distribkv_raft::{Ballot, Body, Configuration, Member, Message, Persist, ReplicaId, Stamp, Standing};

use super::checks::Checks;
use super::{Disk, Node, describe};

impl Disk {
    pub fn replica(&self) -> ReplicaId {
        self.membership.as_ref().map_or(ReplicaId(0), |own| own.replica)
    }

    pub fn stamp(&self) -> Stamp {
        self.membership.as_ref().map_or(Stamp::default(), |own| own.configuration.stamp)
    }

    /// Whether this is the disk of a member, and has all that the member promised except for entries.
    pub fn is_of(&self, member: &Member) -> bool {
        self.replica() == member.replica && !matches!(self.standing, Standing::Forgetful { .. })
    }

    /// Whether a candidate with this disk gets the vote.
    fn votes_for(&self, candidate: &Self) -> bool {
        let end = match self.standing {
            Standing::Damaged { last_index, last_term } => self.end().max((last_term, last_index)),
            Standing::Whole | Standing::Forgetful { .. } => self.end(),
        };
        self.stamp() <= candidate.stamp() && end <= candidate.end()
    }
}

fn voters_of(configuration: &Configuration) -> BTreeSet<Member> {
    configuration.voters().collect()
}

impl Checks {
    /// The configuration on a disk.
    pub fn configuration_of(&self, disk: &Disk) -> &Configuration {
        &self.configurations[&disk.stamp()]
    }

    /// The configuration with the latest stamp that a disk has.
    pub fn newest_configuration(&self, nodes: &BTreeMap<NodeId, Node>) -> &Configuration {
        &self.configurations[&nodes.values().map(|node| node.disk.stamp()).max().unwrap_or_default()]
    }

    /// A stamp has one configuration, which differs from its predecessor by at most one voter.
    pub fn on_persist(&mut self, id: NodeId, persist: &Persist, nodes: &BTreeMap<NodeId, Node>) {
        let Some(new) = persist.membership.as_ref().map(|own| &own.configuration) else { return };
        let before = self.configuration_of(&nodes[&id].disk);
        let (old_voters, new_voters) = (voters_of(before), voters_of(new));
        let is_dropped = |voter: &Member| new.member(voter.node).is_none();
        let fault = match self.configurations.get(&new.stamp) {
            Some(known) if known == new => return,
            Some(_) => Some("has the stamp of another one"),
            None if old_voters.symmetric_difference(&new_voters).count() > 1 => {
                Some("changes several voters")
            }
            None if old_voters.iter().any(is_dropped) => Some("drops a voter that was no learner"),
            None if new.revision < before.revision => Some("returns to an older target"),
            None => None,
        };
        if let Some(fault) = fault {
            self.violation(format!("configuration {} of n{id} {fault}", describe::configuration(new)));
        }
        self.configurations.insert(new.stamp, new.clone());
    }

    /// A message names only what is durable, and a replica makes no promise in the name of another one.
    pub(super) fn check_envelope(&mut self, message: &Message, from: &Node, to: &Node) {
        let Message { envelope, body, .. } = message;
        let is_durable = envelope.stamp <= from.disk.stamp()
            && (envelope.from == from.disk.replica() || !message.voice.counts());
        let is_receiver = to.disk.replica() == envelope.to && to.disk.standing == Standing::Whole;
        let is_prepared =
            !matches!(body, Body::TimeoutNow) || !is_receiver || to.disk.stamp() >= envelope.stamp;
        // The candidate's stamp has only grown since its request.
        let is_granted = matches!(body, Body::VoteReply { ballot: Ballot::Granted });
        let is_deserved = !is_granted || !is_receiver || envelope.stamp <= to.disk.stamp();
        if !is_durable || !is_prepared || !is_deserved {
            self.violation(format!("sent with the wrong configuration: {}", describe::message(message)));
        }
    }

    /// Every replica that could win an election now has all committed entries, and the quorums of all such
    /// replicas intersect.
    pub(super) fn check_candidates(&mut self, nodes: &BTreeMap<NodeId, Node>) {
        if self.configurations.len() == 1 {
            return;
        }
        let electable = nodes.values().filter_map(|node| {
            let configuration = self.configuration_of(&node.disk);
            let votes = |voter: &Member| {
                nodes.get(&voter.node).is_some_and(|it| it.disk.is_of(voter) && it.disk.votes_for(&node.disk))
            };
            let may_campaign = node.disk.standing == Standing::Whole
                && configuration.has_voter(node.id, node.disk.replica());
            let quorum: BTreeSet<_> = configuration.voters().filter(votes).collect();
            (may_campaign && quorum.len() >= configuration.quorum())
                .then(|| (node, quorum, configuration.quorum()))
        });
        let (electable, mut faults) = (electable.collect::<Vec<_>>(), Vec::new());
        for (node, votes, quorum) in &electable {
            if let Some(entry) = self.committed().find(|entry| !node.disk.holds(entry)) {
                faults.push(format!("n{} could be elected without {}", node.id, describe::entry(entry)));
            }
            for (other, other_votes, other_quorum) in &electable {
                if votes.union(other_votes).count() >= quorum + other_quorum {
                    faults
                        .push(format!("n{} and n{} could be elected by separate quorums", node.id, other.id));
                }
            }
        }
        self.violations.extend(faults);
    }
}
