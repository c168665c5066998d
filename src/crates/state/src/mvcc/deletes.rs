//! The most recently deleted keys. With them a scan at an older revision need not walk the history: every
//! other key that existed then has a current entry.

use std::collections::VecDeque;

use bytes::Bytes;
use distribkv_base::ids::Revision;

/// The memory of all deletes, and that of one without its key.
const BYTES_MAX: usize = if cfg!(test) { 2000 } else { 1 << 20 };
const DELETE_BYTES: usize = 128;

/// All deletes after a revision, in order.
pub(super) struct Deletes {
    after: Revision,
    keys: VecDeque<(Revision, Bytes)>,
    bytes: usize,
}

impl Deletes {
    pub(super) fn new(newest: Revision) -> Self {
        Self { after: newest, keys: VecDeque::new(), bytes: 0 }
    }

    pub(super) fn push(&mut self, revision: Revision, key: &Bytes) {
        // The rest of a revision that does not fit is of no use.
        if revision <= self.after {
            return;
        }
        self.bytes += DELETE_BYTES + key.len();
        self.keys.push_back((revision, key.clone()));
        while let Some((revision, key)) = self.keys.pop_front_if(|_| self.bytes > BYTES_MAX) {
            self.bytes -= DELETE_BYTES + key.len();
            self.after = revision;
        }
    }

    /// Drops the deletes up to a compacted revision. Otherwise each keyspace would fill its limit.
    pub(super) fn compact(&mut self, revision: Revision) {
        self.after = self.after.max(revision);
        while let Some((_, key)) = self.keys.pop_front_if(|(deleted, _)| *deleted <= revision) {
            self.bytes -= DELETE_BYTES + key.len();
        }
        self.keys.shrink_to(2 * self.keys.len());
    }

    /// The keys that were deleted after a revision. `None` if not all of them are known.
    pub(super) fn after(&self, revision: Revision) -> Option<impl ExactSizeIterator<Item = &[u8]>> {
        let first = self.keys.partition_point(|(deleted, _)| *deleted <= revision);
        (revision >= self.after).then(|| self.keys.range(first..).map(|(_, key)| &key[..]))
    }
}
