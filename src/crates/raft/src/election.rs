//! Elections: timers, pre-votes, votes, and role changes when the term changes.
//!
//! Invariants:
//! - A replica votes at most once per term, and only for a candidate whose log is at least as up-to-date as
//!   its own. It sends the vote only after it is durable.
//! - A voter that had contact with its leader within T does not vote for another candidate, unless the leader
//!   itself started the election by a transfer (leader stickiness). So a partitioned node cannot depose a
//!   working leader, and the leader's lease holds.
//! - A node does not campaign while its disk is stalled or its write queue is full, while it drains, or while
//!   it recovers from a loss of data.
//! - Votes count only if the voter's [`crate::QuorumStatus`] does, and the candidate's configuration lists
//!   it.
//! - A candidate with an older configuration gets no vote, and only a voter campaigns.
//!
//! Out of scope: priorities between nodes. Leadership is moved by transfers.

use std::collections::BTreeMap;

use distribkv_base::ids::{NodeId, Term};
use distribkv_base::planted::PlantedBug;

use crate::config::{Config, ReadMode};
use crate::configuration::Configuration;
use crate::message::{Ballot, Body, Campaign, Message};
use crate::{Raft, RoleState};

/// The election timer and the promises to a leader, in ticks.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Timer {
    /// Ticks since the last reset.
    elapsed: u32,
    /// The value of `elapsed` at which the replica campaigns: T to 1.5 T.
    timeout: u32,
    /// The random number for the next reset.
    pub(super) jitter: u32,
    /// Ticks since the last contact with a leader.
    pub(super) silent_ticks: u32,
    /// With leases: ticks for which this replica still keeps its promise to a leader, even if the term
    /// changes.
    promise_ticks: u32,
}

impl Timer {
    /// Starts a timer. With leases, a replica may have promised its leader before a restart not to vote for
    /// another node within T. It does not know when, so it waits for a full T.
    pub(super) fn new(config: &Config, term: Term, jitter: u32, is_only_voter: bool) -> Self {
        let is_promised = config.read_mode == ReadMode::Lease && term.0 > 0;
        let promise_ticks = if is_promised { config.election_ticks } else { 0 };
        let mut timer = Self { elapsed: 0, timeout: 0, jitter, silent_ticks: 0, promise_ticks };
        timer.reset(config, is_only_voter);
        timer
    }

    /// Records contact with a leader.
    pub(super) fn record_contact(&mut self, config: &Config) {
        self.silent_ticks = 0;
        if config.read_mode == ReadMode::Lease {
            self.promise_ticks = config.election_ticks;
        }
    }

    fn reset(&mut self, config: &Config, is_only_voter: bool) {
        self.elapsed = 0;
        // Random timeouts let one replica campaign before the others, so votes rarely split (Raft paper,
        // §5.2).
        let waits = config.election_ticks + self.jitter % (config.election_ticks / 2).max(1);
        // A single voter has no leader to wait for and no competing candidates.
        self.timeout = if is_only_voter { 1 } else { waits };
    }

    /// See [`Raft::ticks_until_due`]: the ticks until the election timer fires or the leader counts as lost.
    pub(super) fn ticks_until_due(&self, config: &Config) -> u32 {
        let campaigns = self.timeout.saturating_sub(self.elapsed).max(1);
        let is_lost = (config.election_ticks + 1).saturating_sub(self.silent_ticks);
        if is_lost > 0 { campaigns.min(is_lost) } else { campaigns }
    }

    pub(super) fn tick(&mut self) {
        self.elapsed += 1;
        self.silent_ticks = self.silent_ticks.saturating_add(1);
        self.promise_ticks = self.promise_ticks.saturating_sub(1);
    }
}

/// The votes of an election, one per voter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Votes {
    ballots: BTreeMap<NodeId, Ballot>,
}

impl Votes {
    /// Records a vote. Only the first vote of each voter counts.
    fn insert(&mut self, voter: NodeId, ballot: Ballot) {
        self.ballots.entry(voter).or_insert(ballot);
    }

    fn count(&self, wanted: Ballot) -> usize {
        self.ballots.values().filter(|&&ballot| ballot == wanted).count()
    }

    /// The result, once a quorum has decided.
    fn decision(&self, configuration: &Configuration) -> Option<Ballot> {
        if self.count(Ballot::Granted) >= configuration.quorum() {
            return Some(Ballot::Granted);
        }
        let is_hopeless =
            self.count(Ballot::Refused) > configuration.voters().count() - configuration.quorum();
        is_hopeless.then_some(Ballot::Refused)
    }
}

impl Raft {
    /// Advances the election timer by one tick.
    pub(super) fn tick_election_timer(&mut self) {
        self.timer.tick();
        if self.timer.elapsed < self.timer.timeout {
            return;
        }
        if self.may_campaign() {
            self.start_pre_vote();
        } else {
            // It still forgets the silent leader, and checks again after the next timeout.
            self.become_follower(None);
        }
    }

    /// Asks for pre-votes without waiting for the timer, if this replica has never entered a term.
    #[doc(hidden)]
    pub fn campaign_first(&mut self) {
        if self.term == Term(0) && self.may_campaign() {
            self.start_pre_vote();
        }
    }

    fn reset_timer(&mut self) {
        self.timer.reset(&self.config, self.members.is_only_voter(self.config.id));
    }

    /// Whether this node may campaign: it votes, accepts leadership, is whole, and can write to its disk.
    pub(super) fn may_campaign(&self) -> bool {
        let is_willing = self.willingness.may_lead() && self.is_whole();
        let is_voter = self.is_voter() && !self.members.is_pending();
        is_willing && is_voter && !self.disk_stalled() && !self.writes.is_full()
    }

    /// Whether a promise to a working leader forbids this replica to vote for another node.
    pub(super) fn is_sticky(&self) -> bool {
        if self.config.planted.is(PlantedBug::StickinessForgotten) {
            return false;
        }
        let is_recent = self.timer.silent_ticks < self.config.election_ticks;
        match self.role {
            RoleState::Leader(_) => true,
            RoleState::Follower { leader } => self.timer.promise_ticks > 0 || (leader.is_some() && is_recent),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => self.timer.promise_ticks > 0,
        }
    }

    /// Starts a pre-vote: asks whether an election would succeed, without disturbing the current leader.
    pub(super) fn start_pre_vote(&mut self) {
        self.reset_timer();
        let mut votes = Votes::default();
        votes.insert(self.config.id, Ballot::Granted);
        self.role = RoleState::PreCandidate(votes);
        let last_index = self.log.last_index();
        let last_term = self.log.last_term();
        self.send_to_all(|_| Body::PreVote { last_index, last_term });
        // A single voter gets no reply, and is a quorum already.
        self.tally_pre_votes();
    }

    /// Starts an election: enters the next term and votes for itself. The vote requests are sent once this
    /// and the log are durable. Otherwise a candidate could lose its last entries in a restart, campaign
    /// again in the same term, and count votes that were granted for its longer log.
    pub(super) fn start_vote(&mut self, cause: Campaign) {
        self.set_term(self.term.next());
        self.vote = Some(self.config.id);
        // The own vote is not counted yet: see `count_own_vote`.
        self.role = RoleState::Candidate(Votes::default());
        self.reset_timer();
        let last_index = self.log.last_index();
        let last_term = self.log.last_term();
        for peer in self.other_nodes() {
            self.send_after_writes(peer, Body::Vote { last_index, last_term, cause });
        }
    }

    /// Sends a message to every other member immediately. A learner may reply with a newer configuration.
    pub(super) fn send_to_all(&mut self, body: impl Fn(NodeId) -> Body) {
        for to in self.other_nodes() {
            self.send(to, body(to));
        }
    }

    pub(super) fn set_term(&mut self, term: Term) {
        assert!(term > self.term, "new term {term} is not newer than term {}", self.term);
        self.term = term;
        self.vote = None;
        // The new term's leader has all committed entries (Raft paper, §5.4), but may replace any other.
        self.verified = self.commit;
    }

    /// Becomes a follower in the current term. A former leader cancels its pending reads.
    pub(super) fn become_follower(&mut self, leader: Option<NodeId>) {
        let before = std::mem::replace(&mut self.role, RoleState::Follower { leader });
        if let RoleState::Leader(own) = before {
            own.reads.cancel(&mut self.out.reads_lost);
            self.out.fetch.clear();
        }
        self.reset_timer();
    }

    /// Enters the newer term of a message, unless leader stickiness forbids it. Returns whether it did.
    pub(super) fn enter_term_of(&mut self, message: &Message) -> bool {
        let from = message.from;
        let leader = match message.body {
            // Entering the term would depose a leader that still works (dissertation §4.2.3).
            Body::Vote { cause: Campaign::Timeout, .. } if self.is_sticky() => return false,
            // Only the leader of a term sends these.
            Body::Append { .. } | Body::Heartbeat { .. } | Body::Snapshot { .. } => Some(from),
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::Vote { .. }
            | Body::VoteReply { .. }
            | Body::AppendReply { .. }
            | Body::HeartbeatReply { .. }
            | Body::TimeoutNow
            | Body::Outdated
            | Body::EntriesAsk { .. }
            | Body::EntriesReply(_)
            | Body::Configuration(_)
            | Body::Replaced { .. }
            | Body::TermAsk { .. }
            | Body::TermTold { .. } => None,
        };
        self.set_term(message.term);
        self.become_follower(leader);
        true
    }

    /// Answers a request of an older term with [`Body::Outdated`]. Replies of an older term are ignored,
    /// except for pre-vote replies: the voter may be in an older term than the candidate.
    pub(super) fn on_older_term(&mut self, message: &Message) {
        match message.body {
            Body::PreVoteReply { asked, ballot } => self.on_pre_vote_reply(message, asked, ballot),
            Body::VoteReply { .. }
            | Body::AppendReply { .. }
            | Body::HeartbeatReply { .. }
            | Body::EntriesAsk { .. }
            | Body::EntriesReply(_)
            | Body::Configuration(_)
            | Body::Replaced { .. }
            | Body::TermAsk { .. }
            | Body::TermTold { .. }
            | Body::Outdated => {}
            Body::PreVote { .. }
            | Body::Vote { .. }
            | Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::Snapshot { .. }
            | Body::TimeoutNow => self.send(message.from, Body::Outdated),
        }
    }

    /// Answers a pre-vote. This changes neither the term nor the timer.
    pub(super) fn on_pre_vote(&mut self, message: &Message) {
        let Body::PreVote { last_index, last_term } = message.body else { return };
        let mut is_up_to_date = self.candidate_is_up_to_date(last_index, last_term);
        if self.config.planted.is(PlantedBug::PreVoteIgnoresLog) {
            is_up_to_date = true;
        }
        let is_good = is_up_to_date && self.accepts_configuration_of(message);
        let ballot = if is_good && !self.is_sticky() { Ballot::Granted } else { Ballot::Refused };
        let mut reply = self.message(message.from, Body::PreVoteReply { asked: message.term, ballot });
        // The reply predicts a vote in the next term, in which a recovering replica may count again.
        reply.voice = self.quorum_status_in(message.term.next());
        self.out.messages.push(reply);
    }

    /// Counts a pre-vote reply, if the request was of the current term.
    pub(super) fn on_pre_vote_reply(&mut self, reply: &Message, asked: Term, ballot: Ballot) {
        let counts = self.counts_in_elections(reply);
        let RoleState::PreCandidate(votes) = &mut self.role else { return };
        if asked == self.term && counts {
            votes.insert(reply.from, ballot);
            self.tally_pre_votes();
        }
    }

    /// Whether the vote in a reply counts.
    fn counts_in_elections(&self, reply: &Message) -> bool {
        if self.config.planted.is(PlantedBug::RecoveringVoteCounted) {
            return self.is_from_member(reply, true);
        }
        reply.voice.counts() && self.is_from_member(reply, true)
    }

    /// Whether a candidate's configuration is at least as new as this replica's.
    fn accepts_configuration_of(&self, request: &Message) -> bool {
        if self.config.planted.is(PlantedBug::LearnerRefusesVotes) && !self.is_voter() {
            return false;
        }
        // Before the activation, a restart accepts only a stored vote for a founder.
        let is_recordable = self.members.is_activated() || self.config.voters.contains(&request.from);
        if self.config.planted.is(PlantedBug::VoteIgnoresStamp) {
            return is_recordable;
        }
        is_recordable && request.envelope.stamp >= self.newest_stamp()
    }

    fn tally_pre_votes(&mut self) {
        let RoleState::PreCandidate(votes) = &self.role else { return };
        match votes.decision(self.configuration()) {
            Some(Ballot::Granted) => self.start_vote(Campaign::Timeout),
            Some(Ballot::Refused) => self.become_follower(None),
            None => {}
        }
    }

    /// Handles a vote request of the current term.
    pub(super) fn on_vote(&mut self, request: &Message) {
        let Message { from, body: Body::Vote { last_index, last_term, cause }, .. } = *request else {
            return;
        };
        // Another message may have brought this replica into the term, past the check of `enter_term_of`. The
        // previous leader's lease still depends on its promise.
        if cause == Campaign::Timeout && self.timer.promise_ticks > 0 && self.is_sticky() {
            return;
        }
        // A committed entry is on a quorum, which overlaps with the voters of every later leader. So this
        // check keeps a candidate without that entry from winning (Raft paper, §5.4.1).
        let mut is_up_to_date = self.candidate_is_up_to_date(last_index, last_term);
        if self.config.planted.is(PlantedBug::VoteIgnoresLog) {
            is_up_to_date = true;
        }
        let is_good = is_up_to_date && self.accepts_configuration_of(request);
        // One vote for each term allows at most one leader (§5.2). The same candidate may get it again.
        let is_free = self.vote.is_none() && self.leader().is_none();
        if !is_good || !self.may_vote_in(self.term) || !(is_free || self.vote == Some(from)) {
            return self.send(from, Body::VoteReply { ballot: Ballot::Refused });
        }
        if self.writes.is_full() {
            return;
        }
        self.vote = Some(from);
        self.reset_timer();
        let reply = Body::VoteReply { ballot: Ballot::Granted };
        if self.config.planted.is(PlantedBug::VoteNotDurable) {
            return self.send(from, reply);
        }
        // If the reply left before the write, a restart could forget the vote and grant a second one.
        self.send_after_writes(from, reply);
    }

    /// Counts a peer's vote.
    pub(super) fn on_vote_reply(&mut self, reply: &Message, ballot: Ballot) {
        let counts = self.counts_in_elections(reply);
        if let RoleState::Candidate(votes) = &mut self.role
            && counts
        {
            votes.insert(reply.from, ballot);
            self.tally_votes();
        }
    }

    /// Counts this candidate's own vote, once it is durable.
    pub(super) fn count_own_vote(&mut self) {
        let own = (self.term, Some(self.config.id));
        if let RoleState::Candidate(votes) = &mut self.role
            && self.writes.durable_ballot() == own
        {
            votes.insert(self.config.id, Ballot::Granted);
            self.tally_votes();
        }
    }

    fn tally_votes(&mut self) {
        let RoleState::Candidate(votes) = &self.role else { return };
        match votes.decision(self.configuration()) {
            Some(Ballot::Granted) => self.become_leader(),
            Some(Ballot::Refused) => self.become_follower(None),
            None => {}
        }
    }

    /// Handles a leadership transfer to this replica: campaigns without a pre-vote and overrides leader
    /// stickiness.
    pub(super) fn on_timeout_now(&mut self, from: NodeId) {
        if self.leader() == Some(from) && self.may_campaign() {
            self.start_vote(Campaign::Transfer);
        }
    }
}
