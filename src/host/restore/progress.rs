//! Counts the work of a restore that has no count of keys, for its progress lines.

use std::cell::Cell;

use distribkv_state::engine::table::BlockHandle;

/// The work so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// The bytes of a survivor's tables that were verified.
    pub verified_bytes: u64,
    /// The entries of its logs that were applied.
    pub entries: u64,
    /// The bytes that were read to write the new tables.
    pub copied_bytes: u64,
}

/// Reports the work after each step.
pub struct WorkCounter<'a> {
    work: Cell<Work>,
    report: &'a dyn Fn(Work),
}

impl<'a> WorkCounter<'a> {
    pub fn new(report: &'a dyn Fn(Work)) -> Self {
        Self { work: Cell::default(), report }
    }

    pub(super) fn verified(&self, block: BlockHandle) {
        self.add(|work| work.verified_bytes += u64::from(block.length));
    }

    pub(super) fn applied(&self, entries: usize) {
        self.add(|work| work.entries += entries as u64);
    }

    pub(super) fn copied(&self, bytes: usize) {
        self.add(|work| work.copied_bytes += bytes as u64);
    }

    fn add(&self, change: impl FnOnce(&mut Work)) {
        let mut work = self.work.get();
        change(&mut work);
        self.work.set(work);
        (self.report)(work);
    }
}
