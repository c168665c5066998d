//! Keeps history readable for the readers that began before its compaction.
//!
//! A compaction only moves a number. The layers lose the history when the next flush is installed. If a
//! [`Pin`] holds one of these revisions then, the layers from before the installation stay as a *view*: the
//! frozen memtables and the runs. So a pin costs nothing until a compaction and a flush have both overtaken
//! it, and merges write the same files with and without pins.
//!
//! ```text
//!   ──┼──── view ────┼── dropped ──┼── view ──┼──── the state's own layers ────►  revisions
//!                                           floor        compacted       newest
//! ```
//!
//! The driver keeps the files of each view open, and releases views that exceed its limits. Their readers
//! then see the compaction.

use std::cell::RefCell;
use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Weak};

use distribkv_base::ids::Revision;

use super::layers::{Layers, MemoryLayer};

/// The most views with a reader. Each holds frozen memtables. Older ones have priority, because their readers
/// have done more work.
const VIEWS_MAX: usize = 4;

/// Identifies a reader over several queries. Its revisions are released with the last clone, on any core.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pin(Arc<u64>);

impl Pin {
    /// A reader that began at this time of the driver's clock.
    #[must_use]
    pub fn new(began: u64) -> Self {
        Self(Arc::new(began))
    }

    /// Whether an earlier query has given it revisions.
    #[must_use]
    pub fn is_used(&self) -> bool {
        Arc::weak_count(&self.0) > 0
    }

    #[must_use]
    pub fn began(&self) -> u64 {
        *self.0
    }
}

/// Earlier layers that stay for readers.
pub(crate) struct View<M> {
    /// The revisions that the later layers lack. Its start identifies the view.
    pub(crate) revisions: Range<Revision>,
    /// The revision of the state in its layers.
    pub(crate) newest: Revision,
    pub(crate) layers: Layers<M>,
}

/// The pins and the views of a state.
pub(crate) struct Pins<M> {
    /// The oldest revision that the state's own layers have.
    floor: Revision,
    held: RefCell<Vec<(Weak<u64>, RangeInclusive<Revision>)>>,
    views: Vec<View<M>>,
}

impl<M: MemoryLayer> Pins<M> {
    pub(crate) fn new(floor: Revision) -> Self {
        Self { floor, held: RefCell::default(), views: Vec::new() }
    }

    pub(crate) fn floor(&self) -> Revision {
        self.floor
    }

    /// Replaces the revisions of a pin.
    pub(crate) fn hold(&self, pin: &Pin, revisions: RangeInclusive<Revision>) {
        let mut held = self.held.borrow_mut();
        held.retain(|(other, _)| other.strong_count() > 0 && other.as_ptr() != Arc::as_ptr(&pin.0));
        held.push((Arc::downgrade(&pin.0), revisions));
    }

    /// The revisions of a pin. `None`: it is new, or was used with another state.
    pub(crate) fn revisions(&self, pin: &Pin) -> Option<RangeInclusive<Revision>> {
        let held = self.held.borrow();
        held.iter().find(|(other, _)| other.as_ptr() == Arc::as_ptr(&pin.0)).map(|(_, held)| held.clone())
    }

    /// Whether a pin holds one of these revisions.
    pub(crate) fn are_held(&self, revisions: &Range<Revision>) -> bool {
        self.held.borrow().iter().any(|(pin, held)| {
            pin.strong_count() > 0 && *held.start() < revisions.end && revisions.start <= *held.end()
        })
    }

    pub(crate) fn views(&self) -> &[View<M>] {
        &self.views
    }

    /// Records that the layers have lost the history below `floor`. `before` still has it, up to the revision
    /// `newest`, and is returned unless it becomes a view.
    pub(crate) fn flushed(
        &mut self,
        floor: Revision,
        newest: Revision,
        before: Layers<M>,
    ) -> Option<Layers<M>> {
        let revisions = self.floor..floor;
        self.floor = self.floor.max(floor);
        let held = self.views.iter().filter(|view| self.are_held(&view.revisions)).count();
        if revisions.is_empty() || held >= VIEWS_MAX || !self.are_held(&revisions) {
            return Some(before);
        }
        self.views.push(View { revisions, newest, layers: before });
        None
    }

    /// Releases all pins, because the revisions continue at `floor` after a gap.
    pub(crate) fn restart_at(&mut self, floor: Revision) {
        self.floor = floor;
        self.held.take();
    }

    /// Removes the view that starts at a revision.
    pub(crate) fn release(&mut self, view: Revision) -> Option<Layers<M>> {
        let at = self.views.iter().position(|other| other.revisions.start == view)?;
        Some(self.views.remove(at).layers)
    }
}
