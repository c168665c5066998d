//! Decides the fate of the changes that this node forwarded to a leader that never answers.
//!
//! A change is proposed in the term that its call names, or not at all. Once an entry of a later term is
//! committed, the log up to it is final: a change that is not in it will never be applied, and may be sent to
//! the new leader. The local replica has that log. Entries do not name their calls, so it lists the checksums
//! of its last ones, each with the time at which it arrived, and sends this [`TermEnd`] to all cores.
//!
//! Invariants:
//! - A leader proposes the encoding of the command that it received, unchanged. So the entry of a change has
//!   the checksum that its sender computes.
//! - An entry that was in the local log before a call was sent is not that call's. All cores of a node read
//!   the same monotonic clock.
//! - Any doubt counts as "may be applied": an equal command of another caller, a collision of checksums, an
//!   entry that is no longer in memory.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_env::Instant;
use distribkv_raft::{Body, Campaign, Message, Raft};

use crate::route::call::Request;
use crate::route::etcd;

/// The number of remembered arrivals. A call that is older than all of them has an unknown outcome.
const ARRIVALS_MAX: usize = 64;

/// The last committed entries before a term.
#[derive(Debug)]
pub struct TermEnd {
    pub(crate) shard: ShardId,
    /// The terms that have ended: no further entry of them will be committed.
    pub(crate) terms: Range<Term>,
    /// The last term whose leader transferred its leadership. That leader still answers its calls.
    pub(crate) handed_over: Term,
    /// All entries that are not listed had arrived at this time.
    listed_since: Instant,
    /// The last arrival of a command with each checksum.
    listed: BTreeMap<u32, Instant>,
}

impl TermEnd {
    /// The end of terms on a node without the log. Any change may be applied.
    pub(super) fn announced(shard: ShardId, terms: Range<Term>, handed_over: Term) -> Self {
        Self { shard, terms, handed_over, listed_since: Instant::MAX, listed: BTreeMap::new() }
    }

    /// Whether a change that was sent at this time, in one of the terms, is certainly never applied.
    pub(crate) fn lacks(&self, request: &Request, sent_at: Instant) -> bool {
        let mut data = Vec::new();
        match request {
            Request::Command(command) => command.encode(&mut data),
            Request::Ordered(request) => match &**request {
                etcd::Request::Change(command) => command.encode(&mut data),
                etcd::Request::Leader(_) | etcd::Request::Read { .. } => return false,
            },
            Request::Query { .. }
            | Request::Transfer { .. }
            | Request::Members
            | Request::Witnessed(_)
            | Request::Log(_) => {
                return false;
            }
        }
        let equal = self.listed.get(&crc32fast::hash(&data));
        self.listed_since < sent_at && equal.is_none_or(|arrived_at| *arrived_at < sent_at)
    }
}

/// The log ended with this entry at this time.
struct Arrival {
    index: Index,
    term: Term,
    at: Instant,
}

/// The recent growth of a replica's log.
#[derive(Default)]
pub(crate) struct Arrivals {
    arrivals: VecDeque<Arrival>,
    /// The term of the last committed entry.
    committed_term: Term,
    /// The last term that ended with a transfer of leadership.
    pub(crate) handed_over: Term,
}

impl Arrivals {
    /// Notes whether the message of a peer is part of a transfer of leadership.
    pub(crate) fn observe(&mut self, message: &Message) {
        let ending = match message.body {
            Body::TimeoutNow => message.term,
            Body::Vote { cause: Campaign::Transfer, .. } => Term(message.term.0.saturating_sub(1)),
            _ => return,
        };
        self.handed_over = self.handed_over.max(ending);
    }

    /// Records the end of the log, whose entries were all received before `now`. Returns the end of the
    /// earlier terms if the first entry of a new one has been committed.
    pub(crate) fn note(&mut self, shard: ShardId, raft: &Raft, now: Instant) -> Option<TermEnd> {
        let index = raft.last_index();
        let term = raft.term_at(index)?;
        if self.arrivals.back().is_none_or(|last| (last.index, last.term) != (index, term)) {
            if self.arrivals.len() == ARRIVALS_MAX {
                self.arrivals.pop_front();
            }
            self.arrivals.push_back(Arrival { index, term, at: now });
        }
        let next_term = raft.term_at(raft.commit()).filter(|term| *term > self.committed_term)?;
        // A call without a term has term 0.
        let terms = std::mem::replace(&mut self.committed_term, next_term).max(Term(1))..next_term;
        let handed_over = self.handed_over;
        let mut end = TermEnd { shard, terms, handed_over, listed_since: now, listed: BTreeMap::new() };
        self.list(raft, &mut end);
        Some(end)
    }

    /// Lists the committed entries from the last one back, as far as their arrivals and contents are known.
    fn list(&self, raft: &Raft, end: &mut TermEnd) {
        let mut unlisted = raft.commit();
        // If the log still has the entry of an arrival, it has the same entries before it as at that time.
        for arrival in self.arrivals.iter().rev().filter(|it| raft.term_at(it.index) == Some(it.term)) {
            while unlisted > arrival.index {
                let Some(entry) = raft.cached(unlisted) else { return };
                if entry.term < end.terms.end {
                    end.listed.entry(crc32fast::hash(&entry.data)).or_insert(end.listed_since);
                }
                unlisted = Index(unlisted.0 - 1);
            }
            end.listed_since = arrival.at;
        }
    }
}
