//! The watchers of all streams of a core, and what each of them waits for.
//!
//! ```text
//!        ── the feed reads one of its keys ─►       ── its next page is not in memory ─►
//!  Idle                                       Ready                                      Behind
//!        ◄─ it reaches the end of the window ─      ◄─ the page is read, or compacted ──
//! ```
//!
//! Invariants:
//! - An idle watcher has no event between its cursor and the end of the window. Its cursor moves only when it
//!   is woken, so changes of other keys cost it nothing, and their compaction does not cancel it.
//! - Only idle watchers are in the index, so a watcher is woken once for any number of events.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::ops::{Index, IndexMut, Range};
use std::rc::Rc;

use distribkv_base::ids::Revision;
use distribkv_env::signal::Signal;
use distribkv_shard::route::call::Failure;
use slab::Slab;

use super::coverage::{Coverage, Scope, WATCHERS_MAX};
use super::index::IntervalIndex;
use super::messages::WatchId;
use super::page::{Cursor, Page};
use super::span::Span;

/// The memory of a watcher without its keys, including its entries in the index and in its stream.
const WATCHER_BYTES: usize = 512;
/// A read of the history includes the keys of watchers that are up to this many revisions ahead.
const SHARED_REVISIONS_MAX: u64 = 4096;

/// The part of a stream that other tasks change.
#[derive(Default)]
pub(super) struct Inbox {
    /// Raised when the stream may have a response.
    pub(super) signal: Signal,
    /// The reason why the stream has to end.
    pub(super) failure: RefCell<Option<Failure>>,
    /// The ready watchers, which take turns.
    ready: RefCell<VecDeque<usize>>,
    behind: Cell<usize>,
}

impl Inbox {
    pub(super) fn first_ready(&self) -> Option<usize> {
        self.ready.borrow().front().copied()
    }

    /// Whether all watchers of the stream are idle.
    pub(super) fn is_idle(&self) -> bool {
        self.ready.borrow().is_empty() && self.behind.get() == 0
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WatcherState {
    /// Waits for the feed.
    Idle,
    /// Waits for its stream.
    Ready,
    /// Waits for the history reader.
    Behind,
}

pub(super) struct Watcher {
    pub(super) id: WatchId,
    pub(super) inbox: Rc<Inbox>,
    pub(super) start: Revision,
    /// Its stream may move it only while the watcher is ready.
    pub(super) cursor: Cursor,
    pub(super) allows_fragments: bool,
    pub(super) wants_progress: bool,
    /// Whether it got events in this interval of the progress notifications.
    pub(super) had_events: bool,
    /// The compacted revision, once it is known to be above the cursor.
    pub(super) overtaken_by: Option<Revision>,
}

struct Entry {
    watcher: Watcher,
    state: WatcherState,
    /// The number of the transition into this state.
    since: u64,
}

/// The next read of events.
pub(super) struct Wanted {
    pub(super) from: Revision,
    pub(super) coverage: Coverage,
}

/// All watchers of a core, by their slots.
#[derive(Default)]
pub(super) struct Watchers {
    entries: Slab<Entry>,
    idle: IntervalIndex,
    idle_count: usize,
    /// The next revision and the slot of each watcher that is behind.
    behind: BTreeSet<(Revision, usize)>,
    transitions: u64,
    /// The last revision with too many previous values. It is not read for the keys of later watchers.
    oversized: Revision,
    /// The events of the watcher that gets the next read of that revision for itself.
    alone: Option<Scope>,
    bytes: usize,
    with_previous: usize,
}

/// The memory of a watcher of this span.
pub(super) fn weight(span: &Span) -> usize {
    WATCHER_BYTES + span.bytes()
}

impl Watchers {
    /// Sets the seed for the balance of the index.
    pub(super) fn seed(&mut self, seed: u64) {
        self.idle.seed(seed);
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The number of watchers that are not idle.
    pub(super) fn busy(&self) -> usize {
        self.entries.len() - self.idle_count
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn any_wants_previous(&self) -> bool {
        self.with_previous > 0
    }

    pub(super) fn state(&self, slot: usize) -> WatcherState {
        self.entries[slot].state
    }

    /// Adds a watcher, and returns its slot.
    pub(super) fn insert(&mut self, watcher: Watcher, state: WatcherState) -> usize {
        self.bytes += weight(&watcher.cursor.scope.span);
        self.with_previous += usize::from(watcher.cursor.scope.has_previous);
        let slot = self.entries.insert(Entry { watcher, state, since: 0 });
        self.enter(slot, state);
        slot
    }

    pub(super) fn remove(&mut self, slot: usize) -> Watcher {
        self.leave(slot);
        let watcher = self.entries.remove(slot).watcher;
        self.bytes -= weight(&watcher.cursor.scope.span);
        self.with_previous -= usize::from(watcher.cursor.scope.has_previous);
        watcher
    }

    /// Changes the state. A watcher that stays ready moves to the end of its stream's queue.
    pub(super) fn set_state(&mut self, slot: usize, state: WatcherState) {
        self.leave(slot);
        self.enter(slot, state);
    }

    /// Wakes the idle watchers of the keys in a new page of the window.
    pub(super) fn wake_matching(&mut self, page: &Page) {
        if !page.coverage().has_all_keys() {
            // These watchers are newer than the read.
            self.wake_idle(page.revisions().start, |scope| !page.coverage().has_keys(&scope.span));
        }
        let mut slots = Vec::new();
        for (revision, key) in page.changes() {
            self.idle.take(key, &mut slots);
            self.idle_count -= slots.len();
            for slot in slots.drain(..) {
                self.skip_to(slot, revision);
                self.enter(slot, WatcherState::Ready);
            }
        }
    }

    /// Wakes the idle watchers for which the window cannot continue at `end`.
    pub(super) fn wake_idle(&mut self, end: Revision, lacks_events: impl Fn(&Scope) -> bool) {
        let is_woken =
            |entry: &Entry| entry.state == WatcherState::Idle && lacks_events(&entry.watcher.cursor.scope);
        let idle = self.entries.iter().filter(|(_, entry)| is_woken(entry));
        for slot in idle.map(|(slot, _)| slot).collect::<Vec<_>>() {
            self.skip_to(slot, end);
            self.set_state(slot, WatcherState::Ready);
        }
    }

    /// Ends all streams that have a watcher.
    pub(super) fn fail(&self, failure: &Failure) {
        for (_, Entry { watcher, .. }) in &self.entries {
            watcher.inbox.failure.replace(Some(failure.clone()));
            watcher.inbox.signal.raise();
        }
    }

    /// Chooses the next read of the history. Even rounds serve the watcher that is furthest behind, so that
    /// it joins the others and shares their reads. Odd rounds serve the longest wait, so that none starves.
    pub(super) fn wanted(&mut self, round: u64) -> Option<Wanted> {
        let (from, _) = match round % 2 {
            0 => *self.behind.first()?,
            _ => *self.behind.iter().min_by_key(|(_, slot)| self.entries[*slot].since)?,
        };
        if let Some(scope) = self.alone.take() {
            return Some(Wanted { from: self.oversized, coverage: Coverage::of(&[&scope])? });
        }
        let shared = if self.oversized == from { 1 } else { SHARED_REVISIONS_MAX };
        let slots = self.behind_at(from..Revision(from.0 + shared));
        let scopes: Vec<_> = slots.into_iter().map(|slot| &self[slot].cursor.scope).collect();
        Some(Wanted { from, coverage: Coverage::of(&scopes)? })
    }

    /// The events that the present watchers need.
    pub(super) fn coverage(&self) -> Option<Coverage> {
        Coverage::of(&self.entries.iter().map(|(_, entry)| &entry.watcher.cursor.scope).collect::<Vec<_>>())
    }

    /// Wakes the watchers that have events in a page of the history, and moves the others past it. Returns
    /// the number of watchers that it checked.
    pub(super) fn offer(&mut self, page: &Page, window_start: Revision) -> usize {
        let (slots, end) = (self.behind_at(page.revisions()), page.revisions().end);
        for &slot in &slots {
            if !page.serves(&self[slot].cursor) {
                continue;
            }
            self.leave(slot);
            let has_events = page.touches(&self[slot].cursor.scope.span);
            if !has_events {
                self.skip_to(slot, end);
            }
            self.enter(
                slot,
                if has_events || end >= window_start { WatcherState::Ready } else { WatcherState::Behind },
            );
        }
        slots.len()
    }

    /// Marks the watchers that wait for compacted history, so that their streams cancel them.
    pub(super) fn overtake(&mut self, compacted: Revision) {
        for slot in self.behind_at(Revision(0)..compacted) {
            self[slot].overtaken_by = Some(compacted);
            self.set_state(slot, WatcherState::Ready);
        }
    }

    /// The same for the watchers that need all these keys of a revision, which exceed the memory. If they are
    /// too many only for several watchers together, the one with the most gets a read for itself.
    pub(super) fn overtake_keys(&mut self, revision: Revision, mut keys: Vec<&[u8]>, with_previous: bool) {
        keys.sort_unstable();
        (self.oversized, self.alone) = (revision, None);
        // With so many watchers, the next read would cover these keys again.
        let are_many = self.behind.len() > WATCHERS_MAX;
        let mut most = 0;
        for slot in self.behind_at(revision..revision.next()) {
            let scope = self[slot].cursor.scope.clone();
            let rest = &keys[keys.partition_point(|key| scope.span.start > **key)..];
            let own = rest.partition_point(|key| scope.span.contains(key));
            if (scope.has_previous || !with_previous) && (are_many || own == keys.len()) {
                self[slot].overtaken_by = Some(revision.next());
                self.set_state(slot, WatcherState::Ready);
            } else if own > most {
                (most, self.alone) = (own, Some(scope));
            }
        }
    }

    fn behind_at(&self, revisions: Range<Revision>) -> Vec<usize> {
        self.behind.range((revisions.start, 0)..(revisions.end, 0)).map(|(_, slot)| *slot).collect()
    }

    fn skip_to(&mut self, slot: usize, revision: Revision) {
        let cursor = &mut self[slot].cursor;
        cursor.next = cursor.next.max(revision);
    }

    fn enter(&mut self, slot: usize, state: WatcherState) {
        self.transitions += 1;
        let entry = &mut self.entries[slot];
        (entry.state, entry.since) = (state, self.transitions);
        let Watcher { inbox, cursor, .. } = &entry.watcher;
        match state {
            WatcherState::Idle => {
                self.idle.insert(&cursor.scope.span, slot);
                self.idle_count += 1;
            }
            WatcherState::Ready => {
                inbox.ready.borrow_mut().push_back(slot);
                inbox.signal.raise();
            }
            WatcherState::Behind => {
                self.behind.insert((cursor.next, slot));
                inbox.behind.set(inbox.behind.get() + 1);
            }
        }
    }

    fn leave(&mut self, slot: usize) {
        let Entry { watcher: Watcher { inbox, cursor, .. }, state, .. } = &self.entries[slot];
        match state {
            WatcherState::Idle => {
                self.idle.remove(&cursor.scope.span, slot);
                self.idle_count -= 1;
            }
            WatcherState::Ready => {
                let mut ready = inbox.ready.borrow_mut();
                let place = ready.iter().position(|other| *other == slot);
                ready.remove(place.expect("a ready watcher is in the queue of its stream"));
            }
            WatcherState::Behind => {
                assert!(self.behind.remove(&(cursor.next, slot)), "the cursor moved to {}", cursor.next);
                inbox.behind.set(inbox.behind.get() - 1);
            }
        }
    }
}

impl Index<usize> for Watchers {
    type Output = Watcher;

    fn index(&self, slot: usize) -> &Watcher {
        &self.entries[slot].watcher
    }
}

impl IndexMut<usize> for Watchers {
    fn index_mut(&mut self, slot: usize) -> &mut Watcher {
        &mut self.entries[slot].watcher
    }
}
