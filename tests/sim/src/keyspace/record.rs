//! What the clients of the keyspace have observed.

use std::collections::{BTreeMap, BTreeSet};

use distribkv_base::ids::Revision;
use distribkv_client::wire::mvccpb;
use distribkv_state::mvcc::{Event, KeyRange, LeaseId, Op, OpResult, Refusal};

use super::model::Keys;
use super::pair::Pair;
use crate::executor::WorldTime;

/// The life of a keyspace's group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Serving,
    /// An operator has asked to replace or delete it.
    Closing { is_forced: bool },
    /// A node has adopted a catalog without it.
    Deleted { is_forced: bool },
}

/// The observations of one group in one run.
#[derive(Default)]
pub(super) struct Record {
    pub(super) stage: Stage,
    pub(super) pair: Pair,
    /// The first revision, and its keys.
    pub(super) first: Revision,
    pub(super) restored: Keys,
    pub(super) operations: Vec<Operation>,
    /// All events, up to the revision `archived`.
    pub(super) archive: BTreeMap<Revision, Archived>,
    pub(super) archived: Revision,
    /// The highest revision in any answer so far.
    pub(super) observed: Revision,
    /// The highest compaction that was requested, and the highest that was acknowledged.
    pub(super) compaction_sent: Revision,
    pub(super) compaction_done: Revision,
    /// The time until which each lease must live.
    pub(super) promises: BTreeMap<LeaseId, WorldTime>,
    pub(super) watchers: Vec<Watcher>,
    /// Violations that a client noticed at once.
    pub(super) violations: Vec<String>,
    /// The clients that may still change keys.
    pub(super) writers: u32,
    pub(super) is_stopping: bool,
}

/// The events of one revision, and when they were read.
pub(super) struct Archived {
    pub(super) events: Vec<Event>,
    pub(super) at: WorldTime,
}

/// A request with its outcome.
#[derive(Debug)]
pub(super) struct Operation {
    pub(super) op: Op,
    /// The revision that was observed before it began; 0 for a stale read.
    pub(super) revision_min: Revision,
    /// The compacted revision is at least this at its start, and at most that at its end.
    pub(super) compacted_min: Revision,
    pub(super) compacted_max: Revision,
    pub(super) outcome: Outcome,
}

/// The end of a request.
#[derive(Debug)]
pub(super) enum Outcome {
    Answered(Revision, OpResult),
    Refused(Refusal),
    NotExecuted,
    Unknown,
}

/// A client that watches a range, and resumes on another node when its stream ends.
pub(super) struct Watcher {
    pub(super) keys: KeyRange,
    /// The revision to resume at. `None` until the watch "from now" is created.
    pub(super) next: Option<Revision>,
    pub(super) responses: Vec<Delivery>,
}

/// A response that claims to hold all events of a range of revisions.
pub(super) struct Delivery {
    pub(super) first: Revision,
    pub(super) last: Revision,
    pub(super) events: Vec<mvccpb::Event>,
    /// The highest compaction that was requested by then.
    pub(super) compacted_max: Revision,
}

impl Record {
    /// Records a revision that an answer contains.
    pub(super) fn observe(&mut self, revision: Revision) {
        self.observed = self.observed.max(revision);
    }

    /// Allows the history below a revision to be missing from now on.
    pub(super) fn expect_compaction(&mut self, revision: Revision) {
        self.compaction_sent = self.compaction_sent.max(revision);
    }

    pub(super) fn is_deleted(&self) -> bool {
        matches!(self.stage, Stage::Deleted { .. })
    }

    /// Whether the group was deleted before the archive got this revision.
    pub(super) fn has_missed(&self, revision: Revision) -> bool {
        self.is_deleted() && revision > self.archived
    }

    /// Whether the group may refuse a request in this way at any time.
    pub(super) fn may_refuse(&self, refusal: Refusal) -> bool {
        match refusal {
            Refusal::Closed => self.stage != Stage::Serving,
            Refusal::Mirror => self.pair.has_mirror,
            _ => false,
        }
    }

    /// See [`KeyspaceWorkload::unfinished`](super::KeyspaceWorkload::unfinished).
    pub(super) fn unfinished(&self, revisions: &[Revision]) -> Option<String> {
        let newest = revisions.iter().copied().max().unwrap_or_default();
        if self.pair.has_mirror && revisions.iter().any(|revision| *revision < newest) {
            return Some(format!("the two sides have the revisions {revisions:?}"));
        }
        let mut leased = BTreeSet::new();
        let kept = self.archive.iter().filter(|(revision, _)| !self.pair.is_lost(**revision));
        let events = kept.flat_map(|(_, archived)| &archived.events);
        for kv in self.restored.values().chain(events.map(|event| &event.kv)) {
            if kv.lease == LeaseId::NONE {
                leased.remove(&kv.key)
            } else {
                leased.insert(&kv.key)
            };
        }
        let next: Vec<_> = self.watchers.iter().map(|watcher| watcher.next).collect();
        let Self { writers, archived, .. } = *self;
        let has_caught_up = archived == newest && next.iter().all(|next| *next > Some(newest));
        let is_done = writers == 0 && (self.is_deleted() || (leased.is_empty() && has_caught_up));
        (!is_done && self.violations.is_empty()).then(|| {
            format!(
                "{writers} writers, leased {leased:?}, archived {archived} of {newest}, watchers {next:?}"
            )
        })
    }
}
