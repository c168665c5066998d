//! The marks of the shards that have come to a lane or left it. They are the end of its manifest. Pure.
//!
//! A shard can return while the log still has the records of its earlier replica. A record of the departure
//! could fall into a hole, so the manifest keeps it.
//!
//! ```text
//! marks:  0           4       8
//!         ├ version 2 ┼ count ┤ then count × mark, by ascending shard. Nothing at all if there is no mark.
//! mark:   0       4          12           20
//!         ├ shard ┼ revision ┼ last batch ┤
//! ```
//!
//! At a start, the stored catalog decides what happens to a shard:
//!
//! | the catalog | action |
//! |---|---|
//! | is older than a mark | the start fails, and changes nothing in the lane |
//! | lists the node since the mark's revision, or since 0 if there is no mark | the replica is recovered |
//! | lists the node since a later revision | its remains are dropped, with a mark of that revision |
//! | does not list the node | the same, with a mark of the catalog's revision |
//!
//! Invariants:
//! - All records of the earlier replicas are in the batches up to the mark, and none of the next replica.
//! - One write of the manifest adds the mark and drops the shard's tables.

use std::collections::BTreeMap;

use distribkv_base::codec::SliceReader;
use distribkv_base::ids::ShardId;

use super::identity::FORMAT_SHARDS_MAX;
use crate::format::batch::BatchSequence;

/// The version of a manifest with marks.
const VERSION: u32 = 2;

pub(super) const MARKS_BYTES_MAX: usize = 8 + 20 * FORMAT_SHARDS_MAX as usize;

/// The last arrival or departure of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardMark {
    /// The revision of the catalog that caused it. Never 0.
    pub revision: u64,
    /// The last durable batch at that time.
    pub last_batch: BatchSequence,
}

/// The marks of a lane, at most one for each shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardMarks(BTreeMap<ShardId, ShardMark>);

/// What a catalog says about the shards of a lane.
#[derive(Clone, Debug, Default)]
pub struct Holdings {
    /// The revision of the catalog.
    pub revision: u64,
    /// The revision since which the node holds each shard, if it does.
    pub since: BTreeMap<ShardId, Option<u64>>,
}

impl Holdings {
    /// A shard whose mark proves that the node has had a later catalog.
    #[must_use]
    pub fn outdated_by(&self, marks: &ShardMarks) -> Option<ShardId> {
        let is_later = |shard: &ShardId| marks.revision_of(*shard) > self.mark_revision(*shard);
        self.since.keys().copied().find(is_later)
    }

    /// The revision that a new mark of a shard gets.
    pub(crate) fn mark_revision(&self, shard: ShardId) -> u64 {
        self.since[&shard].unwrap_or(self.revision)
    }
}

impl ShardMarks {
    pub fn iter(&self) -> impl Iterator<Item = (ShardId, ShardMark)> {
        self.0.iter().map(|(shard, mark)| (*shard, *mark))
    }

    /// The revision of a shard's mark; 0 without one.
    #[must_use]
    pub fn revision_of(&self, shard: ShardId) -> u64 {
        self.0.get(&shard).map_or(0, |mark| mark.revision)
    }

    /// Whether the records of a shard in this batch belong to an earlier replica.
    #[must_use]
    pub fn hides(&self, shard: ShardId, batch: BatchSequence) -> bool {
        self.0.get(&shard).is_some_and(|mark| batch <= mark.last_batch)
    }

    pub(crate) fn set(&mut self, shard: ShardId, mark: ShardMark) {
        assert!(mark.revision > 0 && shard.0 < FORMAT_SHARDS_MAX, "shard {shard} cannot have {mark:?}");
        self.0.insert(shard, mark);
    }

    /// Moves the marks back to the end of a log that has lost its tail. New batches reuse the lost numbers.
    pub(crate) fn limit_to(&mut self, last_batch: BatchSequence) {
        for mark in self.0.values_mut() {
            mark.last_batch = mark.last_batch.min(last_batch);
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        if self.0.is_empty() {
            return;
        }
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&(self.0.len() as u32).to_le_bytes());
        for (shard, mark) in self.iter() {
            out.extend_from_slice(&shard.0.to_le_bytes());
            out.extend_from_slice(&mark.revision.to_le_bytes());
            out.extend_from_slice(&mark.last_batch.0.to_le_bytes());
        }
    }

    /// Decodes the rest of a manifest.
    pub(super) fn decode(fields: &mut SliceReader<'_>) -> Option<Self> {
        let mut marks = Self::default();
        if fields.remaining() == 0 {
            return Some(marks);
        }
        let (VERSION, count @ 1..) = (fields.u32().ok()?, fields.u32().ok()?) else { return None };
        for _ in 0..count {
            let shard = ShardId(fields.u32().ok()?);
            let revision = fields.u64().ok()?;
            let last_batch = BatchSequence(fields.u64().ok()?);
            let ascends = marks.0.last_key_value().is_none_or(|(last, _)| *last < shard);
            if !ascends || revision == 0 || shard.0 >= FORMAT_SHARDS_MAX {
                return None;
            }
            marks.set(shard, ShardMark { revision, last_batch });
        }
        (fields.remaining() == 0).then_some(marks)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(marks: &ShardMarks) -> Vec<u8> {
        let mut bytes = Vec::new();
        marks.encode(&mut bytes);
        bytes
    }

    proptest! {
        #[test]
        fn marks_have_exactly_one_encoding(
            set in prop::collection::vec((0..9u32, 1..300u64, any::<u64>()), 1..5),
            at: prop::sample::Index,
            byte: u8,
        ) {
            let mut marks = ShardMarks::default();
            for (shard, revision, batch) in set {
                marks.set(ShardId(shard), ShardMark { revision, last_batch: BatchSequence(batch) });
            }
            let decode = |bytes: &[u8]| ShardMarks::decode(&mut SliceReader::new(bytes));
            let mut bytes = encoded(&marks);
            prop_assert_eq!(decode(&bytes), Some(marks));
            prop_assert_eq!(decode(&bytes[..at.index(bytes.len()).max(1)]), None);
            *at.get_mut(&mut bytes) = byte;
            prop_assert!(decode(&bytes).is_none_or(|other| encoded(&other) == bytes));
        }
    }
}
