//! A replica's id and its configuration: how both are stored, spread and checked.
//!
//! ```text
//!  any message with an older stamp ─► reply with the own configuration
//!  a newer configuration arrives ───► stop leading or campaigning ─► pending ─ durable ─► in effect
//!  a message for another replica ───► reply "that one is gone, this is its successor"
//! ```
//!
//! Invariants:
//! - A message names the replica id and the stamp that are durable when it is sent.
//! - Quorums follow the durable configuration. Votes and offered configurations are compared with the pending
//!   one, because its acknowledgement is already queued.
//! - A replica answers whatever its configuration says of it: it may have missed its promotion. The sender
//!   decides whether the answer counts.
//! - Until the driver calls [`Raft::activate`], a replica writes no [`Membership`].
//!
//! # A forgetful replica becomes a new one
//! The proof in `recovering` needs fixed voters. So a forgetful replica that learns of a version above 0
//! takes its episode as its id, and is whole at once. To the group, the old replica has crashed for ever. The
//! new one keeps the readable entries, and counts only after a leader has made it a learner and promoted it.
//!
//! A wiped founder cannot miss this. Voters change only after a quorum stores version 1, and every quorum
//! shares an intact replica with those that report their terms.

use distribkv_base::ids::NodeId;
use distribkv_base::planted::PlantedBug;

use crate::config::Config;
use crate::configuration::{Configuration, Membership, ReplicaId, Stamp, Target};
use crate::message::{Body, Envelope, Message};
use crate::progress::Progress;
use crate::standing::Standing;
use crate::{Raft, Role, RoleState};

/// The membership of a replica, in memory and on disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Members {
    pub(super) durable: Membership,
    /// Includes the pending writes.
    pub(super) latest: Membership,
    /// Whether no persist has `latest` yet.
    is_unwritten: bool,
    is_activated: bool,
    pub(super) target: Option<Target>,
    /// The revision of a target that is no reason to leave version 0.
    pub(super) founding_revision: Option<u64>,
    /// The revision of a target whose further voters are promoted in pairs.
    pub(super) paired_revision: Option<u64>,
    /// With at most so many voters, none is demoted merely because it is silent.
    pub(super) voters_kept: usize,
    /// The sender of the message that is being handled, to which replies go.
    pub(super) asker: Option<(NodeId, ReplicaId)>,
}

impl Members {
    pub(super) fn new(config: &Config, recovered: Option<Membership>) -> Self {
        let is_activated = recovered.is_some() || !config.voters.contains(&config.id);
        let mut durable = recovered.unwrap_or_default();
        if durable.configuration.stamp.version == 0 {
            durable.configuration = Configuration::founding(&config.voters);
        }
        Self {
            latest: durable.clone(),
            durable,
            is_unwritten: false,
            is_activated,
            target: None,
            founding_revision: None,
            paired_revision: None,
            voters_kept: 0,
            asker: None,
        }
    }

    pub(super) fn is_activated(&self) -> bool {
        self.is_activated
    }

    /// Whether the founders cannot restore a forgetful replica: they have changed, or it is none or the only
    /// one.
    pub(super) fn rules_out_recovery(&self, config: &Config) -> bool {
        let Membership { replica, configuration } = &self.durable;
        let is_founding = configuration.stamp.version == 0 && configuration.has_voter(config.id, *replica);
        !is_founding || config.voters.len() == 1
    }

    pub(super) fn is_unwritten(&self) -> bool {
        self.is_unwritten
    }

    /// The membership for the next persist, if it has changed.
    pub(super) fn take_unwritten(&mut self) -> Option<Membership> {
        std::mem::take(&mut self.is_unwritten).then(|| self.latest.clone())
    }

    /// Whether a change is not durable yet.
    pub(super) fn is_pending(&self) -> bool {
        self.durable.replica != self.latest.replica
            || self.durable.configuration.stamp != self.latest.configuration.stamp
    }

    /// Whether the replica on this node is the only voter.
    pub(super) fn is_only_voter(&self, id: NodeId) -> bool {
        let Membership { replica, configuration } = &self.durable;
        configuration.voters().count() == 1 && configuration.has_voter(id, *replica)
    }

    /// Starts to store a newer configuration.
    pub(super) fn store(&mut self, configuration: Configuration) {
        assert!(self.is_activated, "a configuration is stored before the activation");
        assert!(configuration.stamp > self.latest.configuration.stamp, "{configuration:?} is not newer");
        self.latest.configuration = configuration;
        self.is_unwritten = true;
    }
}

impl Raft {
    /// Lets this replica write a [`Membership`], which earlier formats of the log cannot hold. A replica that
    /// has recovered one, or is no founder, is activated from its start.
    pub fn activate(&mut self) {
        // The record tells a later start that its vote may be for a node that is no founder.
        self.members.is_unwritten |= !std::mem::replace(&mut self.members.is_activated, true);
    }

    /// The durable replica id and configuration.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.members.durable
    }

    /// The id of this replica, also before a new one is durable.
    #[doc(hidden)]
    #[must_use]
    pub fn replica_id(&self) -> ReplicaId {
        self.members.latest.replica
    }

    /// The configuration that is in effect.
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        &self.members.durable.configuration
    }

    /// Whether this replica votes in that configuration. One that is taking a new id does not.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.configuration().has_voter(self.config.id, self.members.latest.replica)
    }

    /// The nodes of the other members.
    pub(super) fn other_nodes(&self) -> Vec<NodeId> {
        let nodes = self.configuration().members.iter().map(|member| member.node);
        nodes.filter(|node| *node != self.config.id).collect()
    }

    /// The stamp that votes and offered configurations are compared with.
    pub(super) fn newest_stamp(&self) -> Stamp {
        if self.config.planted.is(PlantedBug::PendingStampIgnored) {
            return self.members.durable.configuration.stamp;
        }
        self.members.latest.configuration.stamp
    }

    /// The envelope of a message that is sent immediately.
    pub(super) fn envelope(&self, to: NodeId) -> Envelope {
        if self.config.planted.is(PlantedBug::StampAcknowledgedEarly) {
            return self.envelope_of(&self.members.latest, to);
        }
        self.envelope_of(&self.members.durable, to)
    }

    /// The envelope of a message from a replica with this membership.
    pub(super) fn envelope_of(&self, own: &Membership, to: NodeId) -> Envelope {
        let asker = self.members.asker.filter(|asker| asker.0 == to).map(|asker| asker.1);
        let to = asker.or_else(|| own.configuration.member(to).map(|member| member.replica));
        Envelope { from: own.replica, to: to.unwrap_or_default(), stamp: own.configuration.stamp }
    }

    /// Handles what a message says about the members. Returns whether its body is still to be handled.
    pub(super) fn check_envelope(&mut self, message: &Message) -> bool {
        let Message { from, envelope, .. } = *message;
        let shows_activation = envelope != Envelope::default();
        if !shows_activation && !self.members.is_activated && !self.config.voters.contains(&from) {
            return false;
        }
        if self.needs_new_id(envelope.stamp) {
            self.become_new_replica();
            return false;
        }
        if self.members.latest.replica != self.members.durable.replica {
            return false;
        }
        // Appends and their replies are too frequent; heartbeats show the same stamps.
        let is_frequent = matches!(message.body, Body::Append { .. } | Body::AppendReply { .. });
        if envelope.stamp < self.configuration().stamp && !is_frequent {
            self.send_configuration(from);
        }
        if !self.is_recipient_of(message) {
            self.send(from, Body::Replaced { gone: envelope.to });
            return false;
        }
        true
    }

    /// Whether this replica is forgetful, and a peer's stamp shows that the voters may have changed.
    fn needs_new_id(&self, seen: Stamp) -> bool {
        if self.config.planted.is(PlantedBug::ForgetfulKeepsId) {
            return false;
        }
        seen.version > 0 && matches!(self.standing(), Standing::Forgetful { .. })
    }

    /// Whether a message is for this replica, or for any replica on its node.
    fn is_recipient_of(&self, message: &Message) -> bool {
        if self.config.planted.is(PlantedBug::ReplicaIdUnchecked) {
            return true;
        }
        let is_own = message.envelope.to == self.members.durable.replica;
        // Without a leader, a new replica may have the last copy of an entry.
        let is_copy = matches!(message.body, Body::EntriesAsk { .. } | Body::EntriesReply(_));
        if self.config.planted.is(PlantedBug::CopyingChecksIds) && is_copy {
            return is_own;
        }
        is_own || is_copy || matches!(message.body, Body::Configuration(_) | Body::Replaced { .. })
    }

    /// Whether a message is from the replica that the configuration lists for its node, or from a voter.
    pub(super) fn is_from_member(&self, message: &Message, must_vote: bool) -> bool {
        let Some(member) = self.configuration().member(message.from) else { return false };
        let is_listed = member.replica == message.envelope.from;
        let has_role = member.is_voter || !must_vote;
        if self.config.planted.is(PlantedBug::ReplicaIdUnchecked) {
            return has_role;
        }
        if self.config.planted.is(PlantedBug::LearnerCounted) {
            return is_listed;
        }
        is_listed && has_role
    }

    /// Replaces a forgetful replica by a new one, if that may be written.
    pub(super) fn become_new_replica(&mut self) {
        let standing @ Standing::Forgetful { episode, .. } = self.standing() else { return };
        if self.members.is_activated {
            (self.members.latest.replica, self.members.is_unwritten) = (ReplicaId(episode), true);
            // The next persist then has the new standing, whatever the earlier ones had.
            self.out.standing = standing;
            self.recovery.end();
        }
    }

    fn send_configuration(&mut self, to: NodeId) {
        self.send(to, Body::Configuration(Box::new(self.configuration().clone())));
    }

    /// Stores the configuration of a peer, if it is newer.
    pub(super) fn on_configuration(&mut self, configuration: Configuration) {
        let may_store = self.members.is_activated && self.is_participating() && !self.writes.is_full();
        if !may_store || configuration.stamp <= self.members.latest.configuration.stamp {
            return;
        }
        let is_later_term = configuration.stamp.term > self.term;
        if is_later_term {
            self.set_term(configuration.stamp.term);
        }
        if is_later_term || self.role() != Role::Follower {
            self.become_follower(None);
        }
        self.members.store(configuration);
        if let Some(leader) = self.leader() {
            self.acknowledge(leader, self.verified);
        }
    }

    /// Puts a membership into effect that has become durable.
    pub(super) fn membership_persisted(&mut self, membership: Membership) {
        self.members.durable = membership;
        if self.role() == Role::Leader && self.configuration().stamp.version > 0 {
            self.follow_members();
            for node in self.other_nodes() {
                self.send_configuration(node);
            }
            self.confirm_reads();
        }
    }

    /// Gives a leader one [`Progress`] for each other member. A replica inherits nothing from its
    /// predecessor.
    pub(super) fn follow_members(&mut self) {
        let RoleState::Leader(own) = &mut self.role else { return };
        let mut before = std::mem::take(&mut own.peers);
        let last = self.log.last_index();
        let members = &self.members.durable.configuration.members;
        for member in members.iter().filter(|member| member.node != self.config.id) {
            let known = before.remove(&member.node).filter(|progress| progress.replica == member.replica);
            let mut progress = known.unwrap_or_else(|| Progress::new(last));
            progress.replica = member.replica;
            progress.is_voter = member.is_voter;
            if self.config.planted.is(PlantedBug::LearnerCounted) {
                progress.is_voter = true;
            }
            own.peers.insert(member.node, progress);
        }
    }
}
