//! Finds where the last keys of a range begin, so that a descending Range with a limit visits only those.
//!
//! Cursors only move forward. So the search counts the keys in short windows, from the end of the range
//! towards its start. The windows depend on the layers, but the result does not.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::entries::CURRENT;
use super::meter::Meter;
use super::reader::{Reader, Stop};
use super::request::KeyRange;
use super::scan::{Scan, current_end};

/// The most entries of a window in each memtable. In each run it has at most one block.
const WINDOW_ENTRIES_MAX: usize = if cfg!(test) { 2 } else { 16 };

/// The progress of a search.
pub(super) struct LastKeys {
    window: KeyRange,
    scan: Scan,
    /// The keys from the start of the window on, or from the next key on once it `is_skipping`.
    count: u64,
    /// Whether the window has enough keys, so that its first ones are skipped.
    is_skipping: bool,
}

impl LastKeys {
    pub(super) fn new(reader: &Reader<'_>, keys: &KeyRange) -> Self {
        Self { window: last_window(reader, keys), scan: Scan::default(), count: 0, is_skipping: false }
    }

    /// Continues the search. Returns the part of the range that has `wanted` keys, or else all of it.
    pub(super) fn find(
        &mut self,
        reader: &mut Reader<'_>,
        keys: &KeyRange,
        revision: Revision,
        wanted: u64,
    ) -> Result<KeyRange, Stop> {
        let mut start = keys.key.clone();
        loop {
            self.scan.ignores_versions = true;
            self.scan.keys(reader, &self.window, revision, &mut Meter::default(), |visit, _| {
                if !self.is_skipping {
                    self.count += 1;
                } else if self.count > wanted {
                    self.count -= 1;
                } else {
                    start = Bytes::copy_from_slice(visit.key);
                    return Ok(ControlFlow::Break(()));
                }
                Ok(ControlFlow::Continue(0))
            })?;
            if self.is_skipping || (self.count < wanted && self.window.key == keys.key) {
                return Ok(KeyRange { key: start, end: keys.end.clone() });
            }
            self.scan = Scan::default();
            self.is_skipping = self.count >= wanted;
            if !self.is_skipping {
                let rest = KeyRange { key: keys.key.clone(), end: self.window.key.clone() };
                self.window = last_window(reader, &rest);
            }
            reader.advanced(0)?;
        }
    }
}

/// The last part of a range, with few entries outside of gaps.
fn last_window(reader: &Reader<'_>, keys: &KeyRange) -> KeyRange {
    let (layers, end) = (reader.of.layers, current_end(keys));
    let in_memory = layers.memories().filter_map(|memory| {
        let mut below = memory.of(&[CURRENT]).range(Bound::Unbounded, Bound::Excluded(&end));
        below.nth_back(WINDOW_ENTRIES_MAX - 1).map(|(key, _)| key)
    });
    let in_runs = layers.runs.iter().filter_map(|run| {
        let blocks = (0..=run.index.block_for(&end)?).rev();
        blocks.map(|number| run.index.first_key(number)).find(|key| *key < &end[..])
    });
    let start = in_memory.chain(in_runs).max().unwrap_or_default();
    let gap = reader.of.gaps.and_then(|gaps| gaps.around(start));
    let start = gap.as_ref().map_or(start, |(first, _)| first).get(1..).unwrap_or_default();
    KeyRange { key: Bytes::copy_from_slice(start.max(&keys.key[..])), end: keys.end.clone() }
}
