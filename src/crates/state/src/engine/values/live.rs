//! The values that were in use after a full merge.
//!
//! The merge marks the ids in its output, and the state machine adds those of its event window. An unmarked
//! value that is older than the merge is dead for good: later entries inherit only references that were live.
//! Dropped entries are never counted, because a replaced entry and its history share one value.
//!
//! Marks stay in memory. After a start, the next full merge finds the dead values again.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::engine::table::ValueRef;

/// A number of values, and their total length before compression.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Live {
    pub values: u64,
    pub bytes: u64,
}

/// The live ids below a limit.
#[derive(Debug)]
pub struct LiveValues {
    /// Ids from here on may belong to entries that the merge has not seen.
    limit: u64,
    /// For each 64 ids with a mark, their bits.
    words: BTreeMap<u64, u64>,
    /// The first id of each value file at the start of the merge, and its marked values.
    files: Vec<(u64, Live)>,
}

impl LiveValues {
    /// No value is marked yet in the files with these first ids, which ascend.
    #[must_use]
    pub fn new(files: impl Iterator<Item = u64>, limit: u64) -> Self {
        Self { limit, words: BTreeMap::new(), files: files.map(|first| (first, Live::default())).collect() }
    }

    pub(crate) fn mark(&mut self, reference: &ValueRef) {
        let id = reference.id;
        if id >= self.limit {
            return;
        }
        let (word, bit) = (self.words.entry(id / 64).or_default(), 1 << (id % 64));
        if *word & bit != 0 {
            return;
        }
        *word |= bit;
        if let Some(file) = self.files.partition_point(|(first, _)| *first <= id).checked_sub(1) {
            let live = &mut self.files[file].1;
            *live = Live { values: live.values + 1, bytes: live.bytes + u64::from(reference.length) };
        }
    }

    /// Whether an entry or an event may still refer to an id.
    #[must_use]
    pub fn is_live(&self, id: u64) -> bool {
        id >= self.limit || self.words.get(&(id / 64)).is_some_and(|word| word >> (id % 64) & 1 == 1)
    }

    /// The live values of a file that covers these ids. `None` if the merge has not seen all of them.
    #[must_use]
    pub fn live_in(&self, ids: &Range<u64>) -> Option<Live> {
        // A collection only joins files, so the file consists of whole earlier ones.
        let [first, end] =
            [ids.start, ids.end].map(|id| self.files.partition_point(|(first, _)| *first < id));
        let add = |sum: Live, (_, live): &(u64, Live)| Live {
            values: sum.values + live.values,
            bytes: sum.bytes + live.bytes,
        };
        (ids.end <= self.limit).then(|| self.files[first..end].iter().fold(Live::default(), add))
    }

    /// The approximate memory use.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.words.len() * 32 + size_of_val(&self.files[..])
    }
}
