//! How a leader moves its group towards a [`Target`], one configuration at a time.
//!
//! ```text
//!  add as learner ─► catch up ─► promote        demote to learner ─► drop
//!  a replica is gone ─► its successor is a learner in its place ─► catch up ─► promote
//! ```
//!
//! This is the logless reconfiguration of MongoDB (arXiv 2102.11960). There is no joint consensus. So a
//! replacement among three voters passes through four, and the loss of a zone with two of them stops the
//! group.
//!
//! # Safety
//! 1. Consecutive configurations differ by at most one voter, so their quorums intersect. For the same
//!    reason, the lease of a leader needs no pause at a change.
//! 2. A leader issues the next one only when the current one is *settled*: in this term, a quorum of its
//!    voters has acknowledged its stamp, and a quorum stores the commit index. Both are of this term.
//! 3. A voter refuses a candidate with an older stamp. So the quorum of 2 stops every configuration that is
//!    not adjacent, and every later leader meets a replica with all committed entries.
//! 4. A new leader restamps the configuration with its term. So the quorum of 2 also stops the unsettled
//!    change of an earlier leader, which has a higher version.
//!
//! # Availability
//! A change of voters must leave a quorum that is *ready*: whole, active and caught up. So a node that never
//! starts stays a learner. A leader does not demote itself, but transfers its leadership first. A demoted
//! voter is dropped only by a further change, because until then it may have the last copy of an entry.

use distribkv_base::ids::NodeId;
use distribkv_base::planted::PlantedBug;

use crate::config::VOTERS_MAX;
use crate::configuration::{Configuration, MEMBERS_MAX, Member, ReplicaId, Stamp, Target};
use crate::message::{Message, QuorumStatus};
use crate::progress::Progress;
use crate::replication::Leader;
use crate::{Raft, RoleState};

/// The next step towards a target.
enum Step {
    Issue(Vec<Member>),
    Transfer(NodeId),
}

/// A leader with a settled configuration, which chooses its next step.
struct Planner<'a> {
    raft: &'a Raft,
    own: &'a Leader,
    current: &'a Configuration,
    target: &'a Target,
}

impl Raft {
    /// Sets the nodes that the group should have, unless the replica knows a later target, and
    /// [activates](Self::activate) it. The target is not stored: every replica needs it after each start.
    ///
    /// # Panics
    /// The target has no voter, too many nodes, or a node twice.
    pub fn set_target(&mut self, target: Target) {
        assert!(target.is_valid(), "invalid {target:?}");
        self.activate();
        if self.members.target.as_ref().is_none_or(|known| known.revision < target.revision) {
            self.members.target = Some(target);
        }
        self.advance_configuration();
    }

    /// Like [`Self::set_target`], for a target that lists only the founders. A group of version 0 keeps it
    /// until the next target, and so keeps the recovery of two voters. Delaying a step is always safe.
    #[doc(hidden)]
    pub fn set_founding_target(&mut self, target: Target) {
        self.members.founding_revision = Some(target.revision);
        self.set_target(target);
    }

    /// Like [`Self::set_target`], but a group that grows promotes a learner only when a second can follow.
    /// Three or five voters survive the loss of one of three zones, and four do not. The caller has to
    /// replace the target if a learner never catches up.
    #[doc(hidden)]
    pub fn set_paired_target(&mut self, target: Target) {
        self.members.paired_revision = Some(target.revision);
        self.set_target(target);
    }

    /// Lets a silent one of three voters keep its vote until its replacement votes. That is for groups whose
    /// members leave without an operator's word that they are gone. Two voters would lose their quorum for
    /// good with one disk, even if the third returns. The price is that the group then needs the replacement.
    #[doc(hidden)]
    pub fn keep_three_voters(&mut self) {
        self.members.voters_kept = 3;
    }

    /// The revision of the target, if this replica leads a settled configuration that meets it. From then on,
    /// the group needs no node outside the target.
    #[must_use]
    pub fn settled_revision(&self) -> Option<u64> {
        let (RoleState::Leader(own), Some(target)) = (&self.role, &self.members.target) else { return None };
        let is_met = self.configuration().stamp.version > 0 && target.is_met_by(self.configuration());
        (is_met && self.is_settled(own)).then_some(target.revision)
    }

    /// Whether a leader has no step towards its target left.
    pub(super) fn has_met_target(&self) -> bool {
        let current = self.configuration();
        let is_met = |target: &Target| match current.stamp.version {
            0 => Some(target.revision) == self.members.founding_revision,
            _ => target.revision < current.revision || target.is_met_by(current),
        };
        self.members.target.as_ref().is_none_or(is_met)
    }

    /// The members that could vote now, as far as a leader knows: those that have answered in its term, are
    /// whole, active and caught up. Empty on other replicas.
    #[must_use]
    pub fn ready_nodes(&self) -> Vec<NodeId> {
        let (RoleState::Leader(own), current) = (&self.role, self.configuration()) else { return Vec::new() };
        let planner = Planner { raft: self, own, current, target: &Target::of(current) };
        let is_ready = |it: &&Member| planner.is_ready(it) && (it.is_voter || planner.is_willing(it));
        current.members.iter().filter(is_ready).map(|member| member.node).collect()
    }

    /// Whether a leader's own disk lacks the previous heartbeat's commit index, which a ready follower has.
    #[must_use]
    pub fn is_own_copy_behind(&self) -> bool {
        matches!(&self.role, RoleState::Leader(own) if self.log.persisted() < own.commit_at_heartbeat)
    }

    /// Marks the configuration of a new leader with its term.
    pub(super) fn restamp(&mut self) {
        if self.config.planted.is(PlantedBug::RestampOmitted) {
            return;
        }
        let current = self.configuration();
        if current.stamp.version > 0 {
            let stamp = Stamp { term: self.term, ..current.stamp };
            self.members.store(Configuration { stamp, ..current.clone() });
        }
    }

    /// Records the stamp in a follower's reply of this term.
    pub(super) fn record_stamp(&mut self, reply: &Message) {
        let RoleState::Leader(own) = &mut self.role else { return };
        if let Some(progress) = own.peers.get_mut(&reply.from)
            && reply.voice.counts()
        {
            progress.stamp = progress.stamp.max(reply.envelope.stamp);
        }
    }

    /// Records that a member's node has another replica now.
    pub(super) fn on_replaced(&mut self, node: NodeId, gone: ReplicaId, successor: ReplicaId) {
        let RoleState::Leader(own) = &mut self.role else { return };
        if let Some(progress) = own.peers.get_mut(&node).filter(|progress| progress.replica == gone) {
            progress.successor = Some(successor).filter(|successor| *successor != gone);
        }
    }

    /// Takes the next step towards the target, if one is possible. Called with every regular heartbeat.
    pub(super) fn advance_configuration(&mut self) {
        let (RoleState::Leader(own), current) = (&self.role, self.configuration()) else { return };
        let known = self.current_target();
        let is_fixed = current.stamp.version == 0
            && known.is_none_or(|it| Some(it.revision) == self.members.founding_revision);
        if is_fixed || own.transfer.is_some() || self.writes.is_full() || !self.is_settled(own) {
            return;
        }
        // Without a current target, the leader still replaces the replicas that are gone.
        let target = &known.cloned().unwrap_or_else(|| Target::of(current));
        let revision = target.revision;
        let stamp = Stamp { term: self.term, version: current.stamp.version + 1 };
        match (Planner { raft: self, own, current, target }).next_step() {
            Some(Step::Issue(members)) => self.members.store(Configuration { stamp, revision, members }),
            Some(Step::Transfer(to)) => self.leave_to(to),
            None => {}
        }
    }

    /// The target, unless the configuration follows a later one already.
    fn current_target(&self) -> Option<&Target> {
        let target = self.members.target.as_ref();
        if self.config.planted.is(PlantedBug::OutdatedTargetObeyed) {
            return target;
        }
        target.filter(|it| it.revision >= self.configuration().revision)
    }

    /// Starts the transfer of a leader that is to be demoted. If it fails, proposals get T before the next.
    fn leave_to(&mut self, to: NodeId) {
        let RoleState::Leader(own) = &mut self.role else { return };
        if self.now_tick >= own.leave_tick {
            own.leave_tick = self.now_tick + 2 * u64::from(self.config.election_ticks);
            // A refused transfer is repeated like a failed one.
            _ = self.begin_transfer(Some(to));
        }
    }

    /// See the module documentation.
    fn is_settled(&self, own: &Leader) -> bool {
        !self.members.is_pending() && self.quorum_has_stamp(own) && self.quorum_has_commit(own)
    }

    /// Whether a quorum stores the configuration, marked with this leader's term.
    fn quorum_has_stamp(&self, own: &Leader) -> bool {
        let stamp = self.configuration().stamp;
        if self.config.planted.is(PlantedBug::ChangeBeforeStampQuorum) {
            return true;
        }
        if self.config.planted.is(PlantedBug::OlderTermStampSettles) {
            return own.quorum_of(true, |progress| progress.stamp.version == stamp.version);
        }
        own.quorum_of(true, |progress| progress.stamp == stamp)
    }

    /// Whether an entry of this term is committed, and a quorum of the current voters stores every commit.
    fn quorum_has_commit(&self, own: &Leader) -> bool {
        if self.config.planted.is(PlantedBug::ChangeBeforeCommitQuorum) {
            return true;
        }
        self.commit >= own.term_first && own.quorum_of(self.log.persisted(), Progress::counted) >= self.commit
    }
}

impl Planner<'_> {
    fn next_step(&self) -> Option<Step> {
        let unchanged = || self.current.members.clone();
        // Version 1 only tells a quorum that members may change.
        if self.current.stamp.version == 0 {
            return self.if_available(unchanged()).map(Step::Issue);
        }
        let change = self.replace().or_else(|| self.change_voters()).or_else(|| self.change_learners());
        let is_new = self.current.revision != self.target.revision;
        change.or_else(|| is_new.then(unchanged)).map(Step::Issue).or_else(|| self.transfer())
    }

    /// Replaces a replica that is gone by its successor, as a learner.
    fn replace(&self) -> Option<Vec<Member>> {
        self.current.members.iter().find_map(|member| {
            let replica = self.own.peers.get(&member.node)?.successor?;
            let members = self.with(Member { replica, is_voter: false, ..*member });
            if member.is_voter { self.if_available(members) } else { Some(members) }
        })
    }

    /// Drops the learners that the target lacks, and adds its new nodes as learners.
    fn change_learners(&self) -> Option<Vec<Member>> {
        let mut members = self.current.members.clone();
        members.retain(|member| member.is_voter || self.target.nodes().any(|node| node == member.node));
        let added = self.target.nodes().filter(|node| self.current.member(*node).is_none());
        members.extend(added.map(|node| Member { node, replica: ReplicaId(0), is_voter: false }));
        members.truncate(MEMBERS_MAX);
        (members != self.current.members).then_some(members)
    }

    /// Demotes or promotes one member. A voter that works stays until its replacement votes.
    fn change_voters(&self) -> Option<Vec<Member>> {
        let due = self.due_learner();
        let may_shrink = due.is_some() && self.current.voters().count() > self.raft.members.voters_kept;
        let may_leave = |it: &Member| self.has_spare_voter() || (may_shrink && !self.is_alive(it));
        let mut surplus: Vec<Member> = self.current.voters().filter(|it| !self.is_wanted(it)).collect();
        surplus.retain(|member| member.node != self.raft.id() && may_leave(member));
        surplus.sort_by_key(|member| self.is_ready(member));
        let demotions = surplus.into_iter().map(|member| self.demoted(member));
        let due = if self.current.voters().count() < VOTERS_MAX { due } else { None };
        let promotion = due.map(|member| self.with(Member { is_voter: true, ..member }));
        demotions.chain(promotion).find_map(|members| self.if_available(members))
    }

    /// Hands over if the leader is a voter that the group can spare.
    fn transfer(&self) -> Option<Step> {
        let to = self.current.voters().find(|member| self.is_fit_to_vote(member))?;
        let is_leaving = self.has_spare_voter() && !self.target.voters.contains(&self.raft.id());
        is_leaving.then_some(Step::Transfer(to.node))
    }

    /// A learner that can be promoted.
    fn due_learner(&self) -> Option<Member> {
        let mut fit = self.current.members.iter().filter(|it| !it.is_voter && self.is_fit_to_vote(it));
        let first = *fit.next()?;
        (!self.needs_pair() || fit.next().is_some()).then_some(first)
    }

    /// See [`Raft::set_paired_target`].
    fn needs_pair(&self) -> bool {
        let voters = self.current.voters().count();
        let is_paired = self.raft.members.paired_revision == Some(self.target.revision);
        is_paired && voters % 2 == 1 && voters + 2 <= self.target.voters.len()
    }

    /// Whether the group has more voters than its target, or no room for a promotion.
    fn has_spare_voter(&self) -> bool {
        let voters = self.current.voters().count();
        voters > self.target.voters.len() || (voters == VOTERS_MAX && self.due_learner().is_some())
    }

    /// Whether a follower is a voter of the target, is ready, and could lead.
    fn is_fit_to_vote(&self, member: &Member) -> bool {
        self.is_willing(member) && self.is_wanted(member) && self.is_ready(member)
    }

    fn is_willing(&self, member: &Member) -> bool {
        self.own.peers.get(&member.node).is_some_and(|progress| progress.willing.may_lead())
    }

    fn is_wanted(&self, member: &Member) -> bool {
        self.target.voters.contains(&member.node)
    }

    /// Whether a member has answered within T, and is not gone.
    fn is_alive(&self, member: &Member) -> bool {
        let Some(progress) = self.own.peers.get(&member.node) else { return true };
        if self.raft.config.planted.is(PlantedBug::DeadLearnerPromoted) {
            return progress.successor.is_none();
        }
        progress.contact_ticks < self.raft.config.election_ticks && progress.successor.is_none()
    }

    /// Whether a member is alive and whole, and stores the stamp and the previous heartbeat's commit index.
    fn is_ready(&self, member: &Member) -> bool {
        let Some(progress) = self.own.peers.get(&member.node) else { return true };
        self.is_alive(member)
            && progress.quorum_status == QuorumStatus::Whole
            && progress.stamp == self.current.stamp
            && progress.matched() >= self.own.commit_at_heartbeat.max(self.own.term_first)
    }

    /// The members, if a quorum of their voters is ready.
    fn if_available(&self, members: Vec<Member>) -> Option<Vec<Member>> {
        if self.raft.config.planted.is(PlantedBug::ChangeWithoutReadyQuorum) {
            return Some(members);
        }
        let voters = || members.iter().filter(|member| member.is_voter);
        let is_available = voters().filter(|member| self.is_ready(member)).count() > voters().count() / 2;
        is_available.then_some(members)
    }

    fn demoted(&self, member: Member) -> Vec<Member> {
        let mut members = self.with(Member { is_voter: false, ..member });
        if self.raft.config.planted.is(PlantedBug::VoterDroppedAtOnce) {
            members.retain(|other| other.node != member.node);
        }
        members
    }

    /// The current members, with this one on its node.
    fn with(&self, changed: Member) -> Vec<Member> {
        let members = self.current.members.iter();
        members.map(|member| if member.node == changed.node { changed } else { *member }).collect()
    }
}
