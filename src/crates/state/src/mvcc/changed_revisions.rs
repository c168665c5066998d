//! Finds the revisions that changed some keys from the entries of these keys. A watcher of quiet keys then
//! skips the changes of all others.
//!
//! The current entries of a range are read before its history. A version that moves there between two calls
//! is therefore seen at least once.

use std::collections::BTreeSet;
use std::ops::Range;

use distribkv_base::ids::Revision;

use super::entries::{HISTORY, current_key, ended_at, history_key, set_after};
use super::key_set::KeySet;
use super::reader::{Reader, Stop};
use super::request::KeyRange;
use super::scan::{current_end, history_end};

/// The most entries that a search visits.
const VISITS_MAX: u64 = 8192;
/// The entries that the seeks for a range count as.
const SPAN_VISITS: u64 = if cfg!(test) { 0 } else { 4 };

/// The progress of a search, and its result.
pub(super) struct ChangedRevisions {
    searched: Range<Revision>,
    /// The internal keys that remain, the next ones last.
    rest: Vec<Range<Vec<u8>>>,
    visits_left: u64,
    /// The newest revision at the last call.
    newest: Revision,
    found: BTreeSet<Revision>,
}

impl ChangedRevisions {
    /// Starts a search. It gives up when reading the changes is likely to be faster.
    pub(super) fn new(keys: &KeySet, searched: Range<Revision>) -> Self {
        let visits_max = searched.end.0.saturating_sub(searched.start.0).min(VISITS_MAX);
        let visits_left = visits_max.saturating_sub(keys.spans().len() as u64 * SPAN_VISITS);
        let mut rest = Vec::new();
        for (key, end) in keys.spans().take_while(|_| visits_left > 0) {
            let keys = KeyRange { key: key.clone(), end: end.key().cloned().unwrap_or(KeyRange::all().end) };
            rest.push(history_key(key, searched.start)..history_end(&keys));
            rest.push(current_key(key)..current_end(&keys));
        }
        // The deletes of the compacted revision have no history.
        let found = BTreeSet::from([searched.start]);
        Self { searched, rest, visits_left, newest: Revision(0), found }
    }

    /// Continues the search until it is complete or gives up.
    pub(super) fn search(&mut self, reader: &mut Reader<'_>) -> Result<(), Stop> {
        // In a view, a version may still be current that was in the history of the last call.
        if reader.of.newest.revision < self.newest {
            self.visits_left = 0;
        }
        self.newest = reader.of.newest.revision;
        let before = Revision(self.searched.start.0.saturating_sub(1));
        while let Some(Range { start, end }) = self.rest.last_mut()
            && self.visits_left > 0
        {
            let mut cursor = reader.cursor(start, end, before);
            while self.visits_left > 0
                && let Some(entry) = cursor.next(reader)?
            {
                let ended = entry.key().starts_with(&[HISTORY]).then(|| ended_at(entry.key()));
                let revisions = ended.into_iter().chain([entry.modified()]);
                self.found.extend(revisions.filter(|revision| self.searched.contains(revision)));
                self.visits_left -= 1;
                set_after(start, entry.key());
                reader.advanced(0)?;
            }
            drop(cursor);
            self.rest.pop();
            reader.advanced(0)?;
        }
        Ok(())
    }

    /// The first revision from this one on that may have changed one of the keys.
    pub(super) fn next_from(&self, revision: Revision) -> Revision {
        if self.visits_left == 0 || !self.searched.contains(&revision) {
            return revision;
        }
        self.found.range(revision..self.searched.end).next().copied().unwrap_or(self.searched.end)
    }
}
