//! Chooses the layers for each step of a query, and [pins](crate::engine::pins) what later steps need.
//!
//! A Range or Txn reads the revision that was the newest at its first step. Only if it loses its pin does a
//! compaction make it start again, or refuse the revision that it names.

use std::ops::RangeInclusive;

use distribkv_base::ids::Revision;

use super::answer::{Answer, OpResult};
use super::query_work::{History, Work};
use super::reader::{Reader, Stop};
use super::request::{Op, PinnedRead, Query, Txn};
use super::store::Store;
use crate::engine::held::Held;
use crate::engine::{BlockSource, Pin};

/// A short step has this fraction of the budget.
const SHORT_STEP_SHARE: usize = 8;

/// The progress of a query. The driver creates it with `default` and keeps it next to the query.
#[derive(Default)]
pub struct QueryRun {
    pub(super) held: Held,
    work: Work,
    /// Identifies the state that the references to values belong to.
    origin: u64,
    /// The pin of a Range or Txn that takes several steps.
    pin: Option<Pin>,
    view: Option<Revision>,
    takes_short_steps: bool,
}

impl std::fmt::Debug for QueryRun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("QueryRun").finish_non_exhaustive()
    }
}

impl QueryRun {
    /// The [view](super::MvccState::views) whose files have the missing blocks of the last step.
    #[doc(hidden)]
    #[must_use]
    pub fn view(&self) -> Option<Revision> {
        self.view
    }

    /// Sets whether the next steps are short, because other calls may wait for them.
    #[doc(hidden)]
    pub fn take_short_steps(&mut self, are_short: bool) {
        self.takes_short_steps = are_short;
    }

    /// Starts again if the state was replaced since the last step.
    pub(super) fn continue_on(&mut self, origin: u64) {
        if self.origin != origin {
            *self = Self { origin, takes_short_steps: self.takes_short_steps, ..Self::default() };
        }
    }

    /// Takes one step. Without a pin, `compacted` is the oldest revision that may be read.
    pub(super) fn step(
        &mut self,
        store: &Store,
        query: &Query,
        source: &mut dyn BlockSource,
        budget: usize,
        compacted: Revision,
    ) -> Result<(Revision, Answer), Stop> {
        let pinned = self.pinned(store, query);
        let mut intact = store.pins.views().iter().filter(|view| !view.layers.is_lost());
        let view = pinned.and_then(|revision| intact.find(|view| view.revisions.contains(&revision)));
        let pinned = pinned.filter(|revision| view.is_some() || *revision >= store.pins.floor());
        let history = History { oldest: pinned.map_or(compacted, |it| it.min(compacted)), pinned };
        // The values that the window refers to are in the newest files.
        let view = if self.work.reads_window(store, query) { None } else { view };
        self.view = view.map(|view| view.revisions.start);
        let readable = view.map_or(store.readable(), |view| store.readable_view(view));
        let budget = if self.takes_short_steps { budget / SHORT_STEP_SHARE } else { budget };
        let reader = &mut Reader::new(readable, source, &mut self.held, budget);
        let result = self.work.run(reader, store, query, history);
        if readable.layers.is_lost() {
            *self = Self::default();
            return Err(Stop::IndexLost);
        }
        if let Some(revisions) = self.needed_later(query, &result) {
            let pin = if let Query::Pinned(pin, _) = query { pin } else { self.pin.get_or_insert_default() };
            store.pins.hold(pin, revisions);
        }
        result
    }

    /// The oldest revision that the query needs, if it is pinned.
    fn pinned(&self, store: &Store, query: &Query) -> Option<Revision> {
        let Query::Pinned(pin, read) = query else {
            return Some(*store.pins.revisions(self.pin.as_ref()?)?.start());
        };
        match &**read {
            PinnedRead::Events { query, .. } if query.is_live => {
                // The previous versions of the first events are those of the revision before.
                let before = Revision(query.from.revision.0.saturating_sub(1));
                store.pins.hold(pin, before..=Revision(u64::MAX));
                Some(before)
            }
            PinnedRead::Page { range, .. } if let Some(revision) = range.revision => {
                store.pins.revisions(pin)?.contains(&revision).then_some(revision)
            }
            // A first page that is repeated reads the newest revision again.
            PinnedRead::Page { .. } if self.work.readable().is_none() => None,
            _ => Some(*store.pins.revisions(pin)?.start()),
        }
    }

    /// The revisions to pin after a step with this result.
    fn needed_later(
        &self,
        query: &Query,
        result: &Result<(Revision, Answer), Stop>,
    ) -> Option<RangeInclusive<Revision>> {
        let is_unfinished = matches!(result, Err(Stop::Missing | Stop::Budget | Stop::Writing));
        let has_more = matches!(result, Ok((_, Answer::Op(OpResult::Range(page)))) if page.has_more);
        let named = match query {
            Query::Range { range, .. } if is_unfinished => range.revision,
            Query::Txn { txn, .. } if is_unfinished => oldest_named(txn),
            Query::Pinned(_, read) => match (&**read, result) {
                (PinnedRead::Follow, Ok((newest, _))) => return Some(*newest..=Revision(u64::MAX)),
                (PinnedRead::Grants, Ok((newest, _))) => return Some(*newest..=*newest),
                (PinnedRead::Page { range, .. }, _) if is_unfinished || has_more => range.revision,
                _ => return None,
            },
            _ => return None,
        };
        // A view of the oldest revision has the others too: it is frozen after a later compaction.
        let (oldest, newest) = self.work.readable()?.into_inner();
        let revision = named.map_or(newest, |named| named.clamp(oldest, newest));
        Some(revision..=revision)
    }
}

/// The oldest revision that a Range of any branch names.
fn oldest_named(txn: &Txn) -> Option<Revision> {
    let of_op = |op: &Op| match op {
        Op::Range(range) => range.revision,
        Op::Txn(nested) => oldest_named(nested),
        Op::Put(_) | Op::DeleteRange(_) => None,
    };
    txn.then.iter().chain(&txn.otherwise).filter_map(of_op).min()
}
