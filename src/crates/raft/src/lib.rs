//! The Raft consensus core of one replica. It is pure: time arrives as ticks, the network as messages, and
//! the disk as write completions.
//!
//! # Example
//!
//! A driver passes events to its replica, and does the work that the replica then asks for. This one drives a
//! group of three, with a queue as the network and a disk that is done at once:
//!
//! ```
//! use std::collections::VecDeque;
//!
//! use distribkv_base::ids::NodeId;
//! use distribkv_raft::{Config, Raft, Recovered};
//!
//! /// Drives all replicas until none has work left.
//! fn settle(group: &mut [Raft]) {
//!     let mut network = VecDeque::new();
//!     while let Some(raft) = group.iter_mut().find(|raft| raft.has_ready()) {
//!         let ready = raft.ready();
//!         network.extend(ready.messages);
//!         if let Some(persist) = ready.persist {
//!             // A real driver first makes `persist.hard_state` and `persist.entries` durable.
//!             raft.persisted(persist.completion());
//!             network.extend(persist.then_send);
//!         }
//!         // A real driver first applies the entries up to this index to its state machine.
//!         raft.applied(ready.commit);
//!         while let Some(message) = network.pop_front() {
//!             group[message.to.0 as usize - 1].step(message);
//!         }
//!     }
//! }
//!
//! let voters = vec![NodeId(1), NodeId(2), NodeId(3)];
//! let start = |id: &NodeId| Raft::new(Config::new(*id, voters.clone()), Recovered::default(), id.0);
//! let mut group: Vec<Raft> = voters.iter().map(start).collect::<Result<_, _>>()?;
//!
//! // Time passes for node 1 until it campaigns and wins. The argument is a random number.
//! while group[0].leader().is_none() {
//!     group[0].tick(0);
//!     settle(&mut group);
//! }
//!
//! let (index, _term) = group[0].propose("x = 1".into()).expect("node 1 leads");
//! assert!(group[0].commit() < index);
//! settle(&mut group);
//! assert_eq!(group[0].commit(), index);
//! # Ok::<(), distribkv_raft::RecoverError>(())
//! ```
//!
//! # Roles and rules
//!
//! ```text
//!                 no leader for T .. 1.5 T               a quorum would vote yes
//!   ┌── Follower ──────────────────────► PreCandidate ────────────────────► Candidate ──┐
//!   │      ▲ ▲ ▲                              │            term + 1, own vote    │      │ a quorum votes,
//!   │      │ │ └───── a quorum refuses ───────┘                                  │      │ itself included
//!   │      │ └─────── a newer term, a leader of this one, or a quorum refused ───┘      ▼
//!   │      └────────── a newer term, no quorum contact for T, disk stalled for T ──── Leader
//!   └─ TimeoutNow: Candidate at once
//! ```
//!
//! The driver calls [`Raft::tick`], [`Raft::step`], [`Raft::propose`], [`Raft::read`], [`Raft::persisted`],
//! [`Raft::applied`] and the methods for tables, and then performs the work that [`Raft::ready`] returns, in
//! the order that [`Ready`] describes. The rules follow the Raft dissertation (Ongaro 2014): §3 the log,
//! §4.2.3 and §9.6 pre-vote, §6.2 and §6.4 reads, §3.10 leadership transfer.
//!
//! Invariants:
//! - A term has at most one leader. A vote is sent only after it is durable, and a candidate counts its own
//!   vote only then.
//! - A follower acknowledges only durable entries. A leader counts its own copy only after its own disk has
//!   persisted it.
//! - Only entries of the current term are committed by counting replicas. Every term starts with a no-op, so
//!   that there is such an entry.
//! - An entry at or below the commit index is never truncated. A follower commits an entry only if it is
//!   known to match the leader's.
//! - A read is answered after a heartbeat round that began after the read arrived, and only if an entry of
//!   the leader's term is committed.
//! - Invalid messages from peers never cause a panic. Calls from the driver are checked by assertions.
//! - Memory is bounded: [`Config`] and constants limit in-flight appends, proposals, reads and writes; the
//!   entry cache is limited by [`Config`] plus the entries that the driver has not yet written or applied.
//!
//! The founders vote until a driver sets a [`Target`]. `membership` and `changes` have the rules from then
//! on.
//!
//! Out of scope: the contents of tables (`snapshot` only reports that one is needed),
//! clocks, randomness and I/O. A `Raft` is owned by its shard's driver, on that shard's core.

mod config;
mod configuration;
mod fragment;
mod message;
mod ready;
mod standing;

mod election;
mod log;
mod progress;
mod reads;
mod replication;
mod snapshot;
mod recovering;
mod copying;
mod transfer;
mod sleep;
mod membership;
mod changes;
mod writes;
mod start;
mod accessors;

mod codec;

#[cfg(test)]
mod codec_tests;
#[cfg(test)]
mod log_tests;
#[cfg(test)]
mod replica_tests;

use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Term};

pub use codec::{DecodeError, MESSAGE_BYTES_MAX};
pub use config::{Config, ReadMode, VOTERS_MAX};
pub use configuration::{Configuration, MEMBERS_MAX, Member, Membership, ReplicaId, Stamp, Target};
pub use fragment::Fragment;
pub use message::{
    APPEND_ENTRIES_MAX, AppendOutcome, Ballot, Body, Campaign, CopiedEntries, ENTRY_BYTES_MAX,
    ENTRY_OVERHEAD_BYTES, Entry, Envelope, Message, QuorumStatus, Willingness,
};
pub use ready::{
    Completion, CopyRead, Fetch, HardState, Installed, Persist, ProposeError, ReadError, ReadState, Ready,
    RecoverError, Recovered, SnapshotNeed, SnapshotOffer, SnapshotOutcome, TransferError,
};
pub use standing::{STANDING_BYTES, Standing};

use distribkv_base::planted::PlantedBug;

use copying::Copying;
use election::{Timer, Votes};
use log::Log;
use membership::Members;
use recovering::Recovery;
use replication::Leader;
use snapshot::Offered;
use writes::Writes;

/// Messages with this term or a later one are invalid. No cluster ever reaches it, and the next term never
/// overflows.
const TERM_MAX: Term = Term(1 << 62);

/// The role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks its peers whether an election would succeed.
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Leads the current term.
    Leader,
}

/// The replication state of one follower, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The follower's node.
    pub id: NodeId,
    /// Whether it counts for quorums. Otherwise it is a learner.
    pub is_voter: bool,
    /// The last index that is durable on the follower and known to match the leader's log.
    pub matched: Index,
    /// The next index to send.
    pub next: Index,
    /// Whether the leader is still searching for the index at which the logs match.
    pub is_probed: bool,
    /// Unacknowledged appends.
    pub in_flight: usize,
    /// Whether the leader received a reply from it within T.
    pub is_active: bool,
    /// Whether it accepts leadership.
    pub willing: Willingness,
    /// Whether its latest reply counted towards a quorum.
    pub voice: QuorumStatus,
    /// While the follower fetches a table: the lowest index that the table must cover.
    pub snapshot: Option<Index>,
}

/// The role and its state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum RoleState {
    Follower { leader: Option<NodeId> },
    PreCandidate(Votes),
    Candidate(Votes),
    Leader(Box<Leader>),
}

/// Work that no [`Ready`] has returned yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Outbox {
    /// Sent immediately.
    messages: Vec<Message>,
    /// Sent once all writes so far are durable.
    after_writes: Vec<Message>,
    reads: Vec<ReadState>,
    reads_lost: Vec<u64>,
    fetch: Vec<Fetch>,
    copies: Vec<CopyRead>,
    snapshots: Vec<SnapshotNeed>,
    /// The hard state of the latest persist.
    hard_state: HardState,
    /// Whether the next persist needs the hard state even if it has not changed.
    is_hard_state_due: bool,
    /// The standing of the latest persist.
    standing: Standing,
    /// The log's new start, if no persist has recorded it yet.
    restart: Option<(Index, Term)>,
    /// The commit index of the latest [`Ready`].
    commit: Index,
}

/// One replica of a shard. See the module documentation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Raft {
    config: Arc<Config>,
    term: Term,
    vote: Option<NodeId>,
    commit: Index,
    log: Log,
    writes: Writes,
    role: RoleState,
    timer: Timer,
    /// Ticks since the start, plus the offset from [`Raft::align`].
    now_tick: u64,
    /// On a follower: the last index known to match the log of this term's leader, durable or not.
    verified: Index,
    /// The latest heartbeat round. It is never reset, so a process never reuses a round's id.
    round: u64,
    /// The most concurrent rounds for reads.
    read_rounds_max: usize,
    willingness: Willingness,
    /// The latest table that a leader offered and this replica has not installed yet.
    offered: Option<Offered>,
    recovery: Recovery,
    copying: Copying,
    members: Members,
    out: Outbox,
}

impl Raft {
    /// Advances time by one tick. `jitter` is a random number; the next reset of the election timer uses it.
    pub fn tick(&mut self, jitter: u32) {
        self.now_tick += 1;
        self.timer.jitter = jitter;
        self.tick_recovery();
        match self.role {
            RoleState::Leader(_) => self.tick_leader(),
            RoleState::Follower { .. } | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                self.tick_election_timer()
            }
        }
    }

    /// Shifts the phase of the regular heartbeats by `ticks`, so that replicas that started at different
    /// times send them together.
    pub fn align(&mut self, ticks: u32) {
        self.now_tick += u64::from(ticks % self.config.heartbeat_ticks);
    }

    /// The number of ticks until time alone can change the role or produce work, at least 1. Earlier ticks
    /// have no effect, so a driver may sleep and deliver them afterwards.
    #[must_use]
    pub fn ticks_until_due(&self) -> u32 {
        let until_role_acts = match &self.role {
            _ if self.recovery.standing() != Standing::Whole => 1,
            RoleState::Leader(own) => own.ticks_until_due(&self.config, self.now_tick, self.commit),
            RoleState::Follower { .. } | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                self.timer.ticks_until_due(&self.config)
            }
        };
        let Some(age) = self.writes.oldest_age(self.now_tick) else { return until_role_acts };
        let age = u32::try_from(age).unwrap_or(u32::MAX);
        let until_disk_stalls = self.config.election_ticks.saturating_sub(age) + 1;
        until_role_acts.min(until_disk_stalls)
    }

    /// Handles a message. It may be outdated, duplicated or invalid.
    pub fn step(&mut self, message: Message) {
        if message.from == self.config.id || message.to != self.config.id || message.term >= TERM_MAX {
            return;
        }
        self.members.asker = Some((message.from, message.envelope.from));
        if self.check_envelope(&message) {
            self.handle(message);
        }
        self.members.asker = None;
    }

    /// Handles a message that is meant for this replica.
    fn handle(&mut self, message: Message) {
        let Message { from, term, envelope, .. } = message;
        match message.body {
            Body::TermAsk { request } => return self.on_term_ask(from, request),
            Body::TermTold { request } => return self.on_term_told(from, term, request),
            Body::EntriesAsk { .. } if !message.voice.counts() => return,
            Body::EntriesAsk { commit, term_ends } => return self.on_entries_ask(from, commit, &term_ends),
            Body::EntriesReply(copied) => {
                let is_voter = self.configuration().has_voter(from, envelope.from);
                return self.on_entries_reply(from, term, is_voter, *copied);
            }
            Body::Configuration(offered) if !offered.is_valid_in(term) => return,
            Body::Configuration(offered) => return self.on_configuration(*offered),
            Body::Replaced { gone } => return self.on_replaced(from, gone, envelope.from),
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::Vote { .. }
            | Body::VoteReply { .. }
            | Body::Append { .. }
            | Body::AppendReply { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::TimeoutNow
            | Body::Outdated
            | Body::Snapshot { .. } => {}
        }
        if !self.is_participating() {
            return;
        }
        // A pre-vote only asks, so it must not raise this replica's term (dissertation §9.6).
        if matches!(message.body, Body::PreVote { .. }) && message.term >= self.term {
            return self.on_pre_vote(&message);
        }
        // Any other message is compared by term first: an older one is rejected, and a newer one makes this
        // replica a follower (Raft paper, §5.1).
        if message.term < self.term {
            return self.on_older_term(&message);
        }
        if message.term > self.term && !self.enter_term_of(&message) {
            return;
        }
        self.dispatch(message);
        self.finish_recovery();
    }

    /// Handles a message of the current term, or a pre-vote reply, which may be of an older one.
    fn dispatch(&mut self, message: Message) {
        let from = message.from;
        let status = message.voice;
        if matches!(message.body, Body::AppendReply { .. } | Body::HeartbeatReply { .. }) {
            if !self.is_from_member(&message, false) {
                return;
            }
            self.record_stamp(&message);
        }
        match message.body {
            Body::PreVote { .. } => self.on_pre_vote(&message),
            Body::PreVoteReply { asked, ballot } => self.on_pre_vote_reply(&message, asked, ballot),
            Body::Vote { .. } => self.on_vote(&message),
            Body::VoteReply { ballot } => self.on_vote_reply(&message, ballot),
            Body::Append { prev_index, prev_term, commit, entries } => {
                self.on_append(from, prev_index, prev_term, commit, entries);
            }
            Body::AppendReply { outcome, willing } => self.on_append_reply(from, status, outcome, willing),
            Body::Heartbeat { commit, commit_term, round } => {
                self.on_heartbeat(from, commit, commit_term, round)
            }
            Body::HeartbeatReply { .. } => self.on_heartbeat_reply(&message),
            Body::TimeoutNow => self.on_timeout_now(from),
            Body::Snapshot { index, term } => self.on_snapshot(from, index, term),
            Body::Outdated
            | Body::TermAsk { .. }
            | Body::TermTold { .. }
            | Body::EntriesAsk { .. }
            | Body::EntriesReply(_)
            | Body::Configuration(_)
            | Body::Replaced { .. } => {}
        }
    }

    /// Appends a command to the leader's log. The proposal succeeded if the entry that is applied at the
    /// returned index **has the returned term**. `data` must not be empty, nor longer than
    /// [`ENTRY_BYTES_MAX`].
    ///
    /// # Errors
    /// The command was rejected and is certainly not in the log.
    pub fn propose(&mut self, data: Bytes) -> Result<(Index, Term), ProposeError> {
        assert!(!data.is_empty(), "empty data is reserved for the no-op that starts a term");
        assert!(data.len() <= ENTRY_BYTES_MAX, "entry of {} bytes exceeds {ENTRY_BYTES_MAX}", data.len());
        let leader = self.leader();
        let RoleState::Leader(own) = &self.role else { return Err(ProposeError::NotLeader { leader }) };
        // The target has to catch up with this log, so the log must stop growing (dissertation §3.10).
        if own.transfer.is_some() {
            return Err(ProposeError::Transferring);
        }
        let cost = data.len() + ENTRY_OVERHEAD_BYTES;
        // The first uncommitted entry may exceed the limit. Otherwise it could never be proposed.
        let is_over =
            own.uncommitted_bytes > 0 && own.uncommitted_bytes + cost > self.config.uncommitted_bytes_max;
        if is_over || self.writes.is_full() {
            return Err(ProposeError::Full);
        }
        Ok((self.append_own(data), self.term))
    }

    /// Requests a linearizable read. [`Ready::reads`] returns the token when the read may be served,
    /// [`Ready::reads_lost`] if the replica lost leadership before.
    ///
    /// # Errors
    /// The read was rejected. No [`Ready`] will return its token.
    pub fn read(&mut self, token: u64) -> Result<(), ReadError> {
        self.begin_read(token)
    }

    /// Starts a leadership transfer to a node, or to the best follower, and returns the target. The transfer
    /// is abandoned after T. Nothing happens if the target is the leader itself.
    ///
    /// # Errors
    /// No transfer was started.
    pub fn transfer(&mut self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        self.begin_transfer(to)
    }

    /// Steps down, if this replica leads: for a driver that can no longer serve as leader. If it can wait,
    /// use [`Raft::transfer`] instead.
    pub fn step_down(&mut self) {
        if self.role() == Role::Leader {
            self.become_follower(None);
        }
    }

    /// Sets whether this node accepts leadership. The leader learns it from the next reply.
    pub fn set_willing(&mut self, willingness: Willingness) {
        self.willingness = willingness;
    }

    /// Reports that the pending writes wait for free disk space. Their age is reset, so that the disk does
    /// not count as stalled. A leader keeps its role, so that reads continue; the driver transfers leadership
    /// to a node with free space.
    pub fn waits_for_room(&mut self) {
        self.writes.reset_age(self.now_tick);
    }

    /// Campaigns without waiting for the election timer, for tests and operators. Does nothing if this node
    /// leads, may not campaign (it declines leadership, its disk is stalled, or it is recovering), or is
    /// bound by a leader's lease.
    pub fn campaign(&mut self) {
        let is_promised = self.config.read_mode == ReadMode::Lease && self.is_sticky();
        if self.role() != Role::Leader && !is_promised && self.may_campaign() {
            self.start_pre_vote();
        }
    }

    /// Marks a persist, and all persists before it, as durable.
    pub fn persisted(&mut self, completion: Completion) {
        let mut durable = self.writes.complete(completion);
        if self.config.planted.is(PlantedBug::StaleCompletionTaken) {
            // An equal index and term do not prove that the present copy is durable: see `writes`.
            let stale = durable.written.filter(|&(index, term)| self.log.term_at(index) == Some(term));
            durable.valid_to = durable.valid_to.max(stale.map(|(index, _)| index));
        }
        if let Some(index) = durable.valid_to {
            self.log.mark_persisted(index);
        }
        self.log.evict(self.config.cache_bytes_max);
        if let Some(membership) = durable.membership {
            self.membership_persisted(*membership);
        }
        self.finish_recovery();
        // This replica's own disk may be the last one that an election or a commit has waited for.
        self.count_own_vote();
        self.advance_commit();
    }

    /// Marks all entries up to an index as applied.
    pub fn applied(&mut self, index: Index) {
        assert!(index <= self.commit, "applied index {index} is beyond commit index {}", self.commit);
        self.log.mark_applied(index);
        self.log.evict(self.config.cache_bytes_max);
    }

    /// Evicts committed entries beyond the limit of the cache although they are not applied. The caller reads
    /// them from its log again, as after a start.
    pub fn evict_unapplied(&mut self) {
        self.log.evict_up_to(self.commit, self.config.cache_bytes_max);
    }

    /// Changes [`Config::cache_bytes_max`].
    pub fn resize_cache(&mut self, bytes_max: usize) {
        Arc::make_mut(&mut self.config).cache_bytes_max = bytes_max;
        self.log.evict(bytes_max);
    }

    /// Delivers the entries that a [`Fetch`] requested, or none if they could not be read.
    pub fn fetched(&mut self, to: NodeId, entries: Vec<Entry>) {
        self.send_fetched(to, entries);
    }

    /// Whether [`Raft::ready`] would return any work.
    #[must_use]
    pub fn has_ready(&self) -> bool {
        let out = &self.out;
        let has_messages = !out.messages.is_empty() || !out.after_writes.is_empty();
        let has_reads = !out.reads.is_empty() || !out.reads_lost.is_empty() || !out.copies.is_empty();
        let has_table = !out.snapshots.is_empty() || self.has_offer();
        let has_persist = self.log.has_unsubmitted() || self.has_state_unwritten();
        has_messages || has_reads || has_table || has_persist || out.commit != self.commit || self.has_due()
    }

    /// Returns all pending work. Each item is returned only once.
    #[must_use = "each item is returned only once"]
    pub fn ready(&mut self) -> Ready {
        // Rounds and appends are formed only here, so all reads and proposals since the last call share them.
        self.begin_read_round();
        self.send_appends();
        let persist = self.make_persist();
        self.check_invariants();
        self.out.commit = self.commit;
        Ready {
            messages: std::mem::take(&mut self.out.messages),
            persist,
            commit: self.commit,
            reads: std::mem::take(&mut self.out.reads),
            reads_lost: std::mem::take(&mut self.out.reads_lost),
            fetch: std::mem::take(&mut self.out.fetch),
            copies: std::mem::take(&mut self.out.copies),
            snapshots: std::mem::take(&mut self.out.snapshots),
            offer: self.take_offer(),
        }
    }

    /// Asserts the invariants that hold whatever a peer sends. Runs before every [`Ready`].
    fn check_invariants(&self) {
        let last = self.log.last_index();
        let commit = self.commit;
        let applied = self.log.applied();
        assert!(commit <= last, "commit index {commit} is beyond last index {last}");
        assert!(applied <= commit, "applied index {applied} is beyond commit index {commit}");
        assert!(
            self.log.start() <= applied,
            "log start {} is beyond applied index {applied}",
            self.log.start()
        );
        assert!(self.verified <= last, "verified index {} is beyond last index {last}", self.verified);
        assert!(
            self.log.persisted() <= last,
            "durable index {} is beyond last index {last}",
            self.log.persisted()
        );
        assert!(
            self.log.last_term() <= self.term,
            "last entry of term {} in term {}",
            self.log.last_term(),
            self.term
        );
        let written = self.out.hard_state;
        assert!(
            written.term <= self.term,
            "persisted term {} is newer than term {}",
            written.term,
            self.term
        );
        assert!(written.commit <= commit, "persisted commit index {} is beyond {commit}", written.commit);
        match &self.role {
            RoleState::Follower { leader } => {
                assert!(*leader != Some(self.config.id), "replica follows itself in term {}", self.term);
            }
            RoleState::PreCandidate(_) => {}
            RoleState::Candidate(_) => self.check_own_vote(),
            RoleState::Leader(leader) => {
                self.check_own_vote();
                leader.check(last);
            }
        }
    }

    fn check_own_vote(&self) {
        let id = self.config.id;
        let vote = self.vote;
        let term = self.term;
        assert!(vote == Some(id), "node {id} campaigns in term {term}, but voted for {vote:?}");
    }

    /// Whether the term or the vote changed since the latest persist.
    fn is_ballot_unwritten(&self) -> bool {
        (self.term, self.vote) != (self.out.hard_state.term, self.out.hard_state.vote)
    }

    /// Whether anything other than entries has to be written.
    fn has_state_unwritten(&self) -> bool {
        let is_standing_unwritten = self.recovery.standing() != self.out.standing;
        self.is_ballot_unwritten()
            || is_standing_unwritten
            || self.members.is_unwritten()
            || self.out.restart.is_some()
    }

    /// Collects everything that has to be written. If there is nothing to write and no write is pending, the
    /// messages that wait for writes are sent immediately.
    fn make_persist(&mut self) -> Option<Persist> {
        let has_content = self.has_state_unwritten() || self.log.has_unsubmitted();
        if !has_content && self.writes.is_idle() {
            self.out.messages.append(&mut self.out.after_writes);
        }
        if !has_content && self.out.after_writes.is_empty() {
            return None;
        }
        let before = std::mem::replace(&mut self.out.standing, self.recovery.standing());
        let standing = Some(self.out.standing).filter(|standing| *standing != before);
        let hard_state = HardState { term: self.term, vote: self.vote, commit: self.commit };
        let is_due = std::mem::take(&mut self.out.is_hard_state_due);
        // A new commit index alone causes no write. After a restart, the leader sends it again.
        let is_changed = has_content && (is_due || hard_state != self.out.hard_state);
        if is_changed {
            self.out.hard_state = hard_state;
        }
        let entries = self.log.take_unsubmitted();
        let membership = self.members.take_unwritten().map(Box::new);
        let last = entries.last().map(|entry| (entry.index, entry.term));
        let ballot = is_changed.then_some((self.term, self.vote));
        Some(Persist {
            number: self.writes.submit(last, ballot, standing, membership.clone(), self.now_tick),
            hard_state: is_changed.then_some(hard_state),
            standing,
            membership,
            restart: self.out.restart.take(),
            entries,
            then_send: std::mem::take(&mut self.out.after_writes),
        })
    }

    /// Builds a message of the current term.
    fn message(&self, to: NodeId, body: Body) -> Message {
        let voice = self.quorum_status_in(self.term);
        let envelope = self.envelope(to);
        Message { from: self.config.id, to, term: self.term, voice, envelope, body }
    }

    /// Builds a message that is sent once all writes so far are durable.
    fn message_after_writes(&self, to: NodeId, body: Body) -> Message {
        Message { envelope: self.envelope_of(&self.members.latest, to), ..self.message(to, body) }
    }

    /// Sends a message immediately.
    fn send(&mut self, to: NodeId, body: Body) {
        let message = self.message(to, body);
        self.out.messages.push(message);
    }

    /// Sends a message once all writes so far, including the next persist, are durable.
    fn send_after_writes(&mut self, to: NodeId, body: Body) {
        let message = self.message_after_writes(to, body);
        self.out.after_writes.push(message);
    }
}
