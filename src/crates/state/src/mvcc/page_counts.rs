//! The counts of the next pages of lists in progress.
//!
//! Every page of a list returns the number of keys from its start on, at the list's revision. Without this
//! cache each page would visit all changes since that revision. The keys at a revision never change, so an
//! entry cannot be stale. Only queries use it: the work of a command must be equal on all replicas.

use std::cell::RefCell;
use std::collections::VecDeque;

use distribkv_base::ids::Revision;

use super::answer::Ranged;
use super::request::{KeyRange, Range, RevisionBounds, Sort};

/// The most lists that are remembered.
const LISTS_MAX: usize = 64;

/// For some ranges and revisions, the number of keys.
#[derive(Default)]
pub(super) struct PageCounts(RefCell<VecDeque<(KeyRange, Revision, u64)>>);

impl PageCounts {
    /// The count of a range. It stays, because a page that exceeds its limit of bytes is read again.
    pub(super) fn get(&self, keys: &KeyRange, revision: Revision) -> Option<u64> {
        self.0.borrow().iter().find(|(of, at, _)| *at == revision && of == keys).map(|(_, _, count)| *count)
    }

    /// Remembers the count of the range that begins directly after a page. `count` includes the page.
    pub(super) fn note(&self, range: &Range, revision: Revision, page: &Ranged, count: u64) {
        let has_all_keys = [range.created, range.modified] == [RevisionBounds::default(); 2];
        let is_page = page.has_more && has_all_keys && range.sort == Sort::default();
        if !is_page {
            return;
        }
        let Some(last) = page.kvs.last() else { return };
        // The end is copied, because it may be a slice of a larger buffer.
        let keys =
            KeyRange { key: [&last.key[..], &[0]].concat().into(), end: range.keys.end.to_vec().into() };
        let mut counts = self.0.borrow_mut();
        counts.retain(|(of, at, _)| *at != revision || *of != range.keys);
        counts.truncate(LISTS_MAX - 1);
        counts.push_front((keys, revision, count.saturating_sub(page.kvs.len() as u64)));
    }
}
