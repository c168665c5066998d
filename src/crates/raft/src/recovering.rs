//! Recovery of replicas that lost durable data, and why it preserves Raft's safety.
//!
//! Raft assumes that a replica never loses its term, its vote or an entry that it acknowledged. A replica
//! that did lose some of them records it as its [`Standing`] and follows the rules below until it is whole
//! again. There are n voters, and a quorum is q = ⌊n/2⌋ + 1 of them.
//!
//! The rules for forgetful replicas and for two voters hold only while the founders vote. For a group whose
//! members change, see `membership`.
//!
//! # Damaged: some entries are lost
//! The term, the vote and the index and term of the last entry are known, but earlier entries are unreadable.
//! The replica keeps every promise except one: it no longer stores all entries that it acknowledged.
//! - It votes as if it still had its old last entry ([`Raft::candidate_is_up_to_date`]). So it still refuses
//!   a candidate that lacks an entry which it helped to commit.
//! - It does not campaign, because by the same rule it could not vote for itself.
//! - It is whole as soon as its durable log is at least as up-to-date as the old one, by the order that votes
//!   use. A log whose last entry has term t is a prefix of the log of t's leader, and that leader had all
//!   entries that were committed in earlier terms.
//! - It gets the lost entries from the leader, or from any replica if none can be elected (`copying`).
//!
//! # Forgetful: votes and entries may be lost
//! A forgetful replica R may have voted for any node in any term, and may have acknowledged any entry. It
//! asks its peers for their terms, and recovers in three steps:
//!
//! ```text
//!  untold    sends TermAsk to all peers; neither votes nor accepts entries
//!     │      n - q + 1 peers that are not forgetful replied with their terms; m is the highest
//!  told: m   in terms ≤ m: accepts entries, does not vote, is not counted     (QuorumStatus::Forgetful)
//!     │      in terms > m: accepts entries, votes, is not counted             (QuorumStatus::Healing)
//!     │      stores a committed entry of a term > m durably
//!  whole
//! ```
//!
//! The new standing is durable before R sends any message that depends on it. "Not counted" is enforced by
//! the receivers: each message carries a [`QuorumStatus`], and replies that do not count are ignored in
//! elections, commits, read rounds, leases and the leader's check that it still reaches a quorum.
//!
//! # Safety of the forgetful case
//! Let f replicas, R among them, be forgetful and not whole yet. The other n - f are *intact*; this includes
//! damaged replicas, which vote by their old log. A *decision* is an election or a commit: it takes the votes
//! or acknowledgements of q replicas. At least q - f of the replicas behind an old decision are intact. A new
//! decision takes q intact replicas, since no others count. The n - q + 1 peers that report their terms to R
//! are intact, too.
//!
//! 1. **Every new decision shares an intact replica with every old one**, since q + (q - f) > n - f. As long
//!    as R is not counted, there is therefore no second leader in a term and no leader without all committed
//!    entries: the shared replica would have had to vote twice in a term, or for a candidate with an outdated
//!    log. An old reply of R that arrives only now does no harm, because R sent it before it lost its data.
//!
//! 2. **No candidate had won a term > m when R asked, so R had not acknowledged an entry of such a term.** At
//!    least q - f of the voters that elect a leader are intact. They share a replica with the n - q + 1 that
//!    reported, since (n - q + 1) + (q - f) > n - f. That replica entered the term when it voted, so it would
//!    have reported this term or a later one. This also holds if it was forgetful and became whole in
//!    between, by 4. Replies carry the episode, a random number drawn when the loss was found, so replies to
//!    an earlier recovery of R are ignored.
//!
//! 3. **An entry that is committed in a term T > m is acknowledged by q intact replicas.** The
//!    acknowledgements that R forgot were for older terms, by 2, and its later ones are not counted. R
//!    becomes whole when it stores such an entry e as well. By log matching, it then has the log of T's
//!    leader up to e, which includes all entries that were committed in earlier terms, also those that R had
//!    lost.
//!
//! 4. **Once e is committed, the votes that R forgot do no harm.** Let R have voted for A in a term t > m
//!    that none of the reporting peers had seen. By 2, no entry of a term > m existed at that time. As a
//!    candidate in t, A accepted none from a leader of an older term either, so A campaigns without e.
//!    - If t < T, R has already entered T and does not vote in t again.
//!    - If t ≥ T and A has not won yet, A cannot win any more. At most f of its votes can come from replicas
//!      that have since forgotten them, so it needs q - f votes of intact replicas. Those that acknowledged e
//!      refuse it, and at most n - f - q others exist, which is less. So t has one leader at most, even if R
//!      votes again in t.
//!    - If t > T and A won before e was committed, a quorum had entered t and could not have accepted e in
//!      the older term T. This case does not occur.
//!    - If t = T and A won before, A is the leader that created e. A second candidate B of the same term
//!      cannot win with a second vote of R: a candidate in T accepts no entry of T, so B lacks e, and R
//!      refuses it.
//!
//! So a replica that stores e durably is safe to count again, and follows the normal rules from then on.
//!
//! # Liveness
//! Recovery needs q intact replicas that reach each other and R. For n > 2, n - q + 1 ≤ q, so enough of them
//! report their terms. They elect a leader and commit entries without R, which accepts entries or a table
//! like any other follower.
//!
//! If the leader's term is ≤ m, R cannot become whole in that term. So once a forgetful follower has caught
//! up, the leader starts a new term ([`Raft::open_term_for_recovering`]): it campaigns as if it had received
//! TimeoutNow. This is an ordinary election and needs no proof of its own. It costs one round trip and one
//! write, and happens only once, because the new term is > m. A leader whose term is < m learns m from R's
//! replies, as it learns of any newer term.
//!
//! | n | recovery of forgetful replicas |
//! |---|---|
//! | 1 | Impossible, since there are no peers. Refused with [`crate::RecoverError::Alone`]. |
//! | 2 | See below. |
//! | 3 | Needs both peers. |
//! | more | A minority can recover at the same time. If a majority is forgetful, all of it stays silent. |
//!
//! With n = 2, the peer alone is not a quorum, so the rules above would never make progress. But both
//! replicas took part in every decision: the peer stores all committed entries and knows every elected
//! leader. In terms newer than the reported one, R therefore counts like a damaged replica
//! ([`QuorumStatus::Damaged`]). It votes for its peer whatever its own log contains, and commits with it, but
//! does not campaign before it is whole.
//!
//! # Out of scope
//! The driver detects the loss, draws the episode and chooses between the two cases. **When in doubt, the
//! replica is forgetful.**

use std::collections::BTreeMap;

use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_base::planted::PlantedBug;

use crate::config::Config;
use crate::log::Log;
use crate::message::{Body, Campaign, QuorumStatus};
use crate::progress::{Mode, Progress};
use crate::standing::Standing;
use crate::{Raft, RoleState};

/// The recovery state of a replica. Trivial for a replica that is whole.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Recovery {
    standing: Standing,
    /// The terms that peers reported.
    told: BTreeMap<NodeId, Term>,
    /// Ticks since the latest request for terms.
    asked_ticks: u32,
}

impl Recovery {
    pub(super) fn new(config: &Config, mut standing: Standing) -> Self {
        if config.planted.is(PlantedBug::WipedVotesInForgottenTerm) {
            standing = Standing::Whole;
        }
        Self { standing, told: BTreeMap::new(), asked_ticks: 0 }
    }

    pub(super) fn standing(&self) -> Standing {
        self.standing
    }

    /// Makes the replica whole without a recovery, because it has become a new one.
    pub(super) fn end(&mut self) {
        self.standing = Standing::Whole;
        self.told.clear();
    }

    /// The standing that is known to be durable at the start. A recovering replica always writes its standing
    /// again, because it may be new.
    pub(super) fn standing_at_start(&self) -> Option<Standing> {
        Some(self.standing).filter(|standing| *standing == Standing::Whole)
    }

    /// The term to start in. If the hard state may be lost, the log and the reported term are lower bounds.
    pub(super) fn term_at_least(&self, term: Term, log: &Log) -> Term {
        match self.standing {
            Standing::Whole | Standing::Damaged { .. } => term,
            Standing::Forgetful { told, .. } => term.max(log.last_term()).max(told.unwrap_or(term)),
        }
    }
}

/// The recovering replica.
impl Raft {
    /// Whether this replica may take part in the protocol beyond asking for terms: its standing is durable
    /// and, if it is forgetful, enough peers have reported their terms.
    pub(super) fn is_participating(&self) -> bool {
        match self.writes.durable_standing() {
            None | Some(Standing::Forgetful { told: None, .. }) => false,
            Some(Standing::Whole | Standing::Damaged { .. } | Standing::Forgetful { told: Some(_), .. }) => {
                true
            }
        }
    }

    /// Whether this replica is whole, and durably so.
    pub(super) fn is_whole(&self) -> bool {
        self.recovery.standing == Standing::Whole && self.writes.durable_standing() == Some(Standing::Whole)
    }

    /// Whether this replica's replies count in a term.
    pub(super) fn quorum_status_in(&self, term: Term) -> QuorumStatus {
        match self.writes.durable_standing() {
            Some(Standing::Whole) => QuorumStatus::Whole,
            Some(Standing::Damaged { .. }) => QuorumStatus::Damaged,
            Some(Standing::Forgetful { told: Some(told), .. }) if term > told => {
                if self.has_one_peer() {
                    QuorumStatus::Damaged
                } else {
                    QuorumStatus::Healing
                }
            }
            None | Some(Standing::Forgetful { .. }) => QuorumStatus::Forgetful,
        }
    }

    /// Whether the group has two voters, so that the peer took part in every decision. After version 0, a
    /// replica that knows two may have missed a third.
    fn has_one_peer(&self) -> bool {
        let configuration = &self.members.latest.configuration;
        if self.config.planted.is(PlantedBug::TwoVoterShortcutKept) {
            return configuration.voters().count() == 2;
        }
        configuration.stamp.version == 0 && configuration.voters().count() == 2
    }

    /// Whether this replica may vote in a term.
    pub(super) fn may_vote_in(&self, term: Term) -> bool {
        match self.recovery.standing {
            Standing::Whole | Standing::Damaged { .. } => true,
            Standing::Forgetful { told, .. } => told.is_some_and(|told| term > told),
        }
    }

    /// Whether a candidate's log is at least as up-to-date as this replica's log was before it lost entries.
    /// With two voters, the peer stores all committed entries, so a recovering replica accepts it in any
    /// case.
    pub(super) fn candidate_is_up_to_date(&self, last_index: Index, last_term: Term) -> bool {
        let is_above_lost = match self.recovery.standing {
            Standing::Damaged { .. } | Standing::Forgetful { .. } if self.has_one_peer() => return true,
            Standing::Damaged { last_index: index, last_term: term } => {
                (last_term, last_index) >= (term, index)
            }
            Standing::Whole | Standing::Forgetful { .. } => true,
        };
        is_above_lost && self.log.candidate_is_up_to_date(last_index, last_term)
    }

    /// Asks all peers for their terms, if this replica still needs them.
    pub(super) fn ask_terms(&mut self) {
        if let Standing::Forgetful { episode: request, told: None } = self.recovery.standing {
            self.recovery.asked_ticks = 0;
            self.send_to_all(|_| Body::TermAsk { request });
        }
    }

    /// Advances time by one tick, and repeats the request for terms at the heartbeat interval.
    pub(super) fn tick_recovery(&mut self) {
        self.recovery.asked_ticks = self.recovery.asked_ticks.saturating_add(1);
        if self.recovery.asked_ticks >= self.config.heartbeat_ticks {
            self.ask_terms();
        }
    }

    /// Handles a peer's report of its term. Once enough peers have reported, enters the highest term.
    pub(super) fn on_term_told(&mut self, from: NodeId, term: Term, request: u64) {
        let Standing::Forgetful { episode, told: None } = self.recovery.standing else { return };
        if request != episode {
            return;
        }
        let told = &mut self.recovery.told;
        told.entry(from).and_modify(|before| *before = term.max(*before)).or_insert(term);
        let voters = self.config.voters.len();
        if told.len() < voters - self.config.quorum() + 1 {
            return;
        }
        let highest = told.values().copied().fold(self.term, Term::max);
        if highest > self.term {
            self.set_term(highest);
        }
        self.become_follower(None);
        self.recovery.standing = Standing::Forgetful { episode, told: Some(highest) };
    }

    /// Makes this replica whole, if it has caught up.
    pub(super) fn finish_recovery(&mut self) {
        let standing = self.recovery.standing;
        if standing == Standing::Whole || self.writes.durable_standing() != Some(standing) {
            return;
        }
        let durable = self.log.persisted();
        let durable_term = self.log.term_at(durable).unwrap_or(Term(0));
        let has_caught_up = match standing {
            Standing::Whole | Standing::Forgetful { told: None, .. } => false,
            Standing::Damaged { last_index, last_term } => (durable_term, durable) >= (last_term, last_index),
            Standing::Forgetful { told: Some(told), .. } => {
                let held = durable.min(self.verified).min(self.commit);
                self.log.term_at(held).is_some_and(|term| term > told)
            }
        };
        if has_caught_up {
            self.recovery.standing = Standing::Whole;
        }
    }
}

/// The peers of a recovering replica.
impl Raft {
    /// Reports the current term to a forgetful peer, unless this replica is forgetful itself.
    pub(super) fn on_term_ask(&mut self, from: NodeId, request: u64) {
        match self.recovery.standing {
            Standing::Whole | Standing::Damaged { .. } => self.send(from, Body::TermTold { request }),
            Standing::Forgetful { .. } => {}
        }
    }

    /// Starts a new term if a forgetful follower has caught up but cannot count in this one. Called with
    /// every regular heartbeat. A follower has caught up if it stores everything that was committed at the
    /// previous one.
    pub(super) fn open_term_for_recovering(&mut self) {
        let commit = self.commit;
        let may_campaign = self.may_campaign();
        let RoleState::Leader(own) = &mut self.role else { return };
        let before = std::mem::replace(&mut own.commit_at_heartbeat, commit);
        let is_heard = own.contact_ticks() <= self.config.heartbeat_ticks;
        let is_established = before >= own.term_first && own.transfer.is_none() && is_heard;
        let waits = |progress: &Progress| {
            let is_near = progress.mode() == Mode::Replicate && progress.matched() >= before;
            progress.quorum_status == QuorumStatus::Forgetful && is_near
        };
        if is_established && may_campaign && own.peers.values().any(waits) {
            self.become_follower(None);
            self.start_vote(Campaign::Transfer);
        }
    }
}
