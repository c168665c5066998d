//! Filters, sorts and limits the keys of a Range, one key at a time.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::answer::{KeyValue, Refusal};
use super::loading::{Item, Items};
use super::reader::{Reader, Stop};
use super::request::{Range, Returned, RevisionBounds, Sort, SortTarget};

/// The weight of an answer so far, with its limit.
#[derive(Clone, Copy)]
pub(super) struct AnswerWeight {
    used: usize,
    max: usize,
}

impl AnswerWeight {
    pub(super) fn bytes(&self) -> usize {
        self.used
    }

    pub(super) fn new(max: usize) -> Self {
        Self { used: 0, max }
    }

    pub(super) fn has_room(&self, weight: usize) -> bool {
        self.used + weight <= self.max
    }

    pub(super) fn add(&mut self, weight: usize) -> Result<(), Refusal> {
        self.used += weight;
        if self.used > self.max { Err(Refusal::AnswerTooLarge { bytes: self.used as u64 }) } else { Ok(()) }
    }
}

/// Whether a Range returns a version with these revisions, apart from its limit.
pub(super) fn passes(range: &Range, created: Revision, modified: Revision) -> bool {
    let is_within = |bounds: RevisionBounds, revision: Revision| {
        let revision = revision.0.cast_signed();
        revision >= bounds.min && (bounds.max == 0 || revision <= bounds.max)
    };
    range.returned != Returned::Count
        && is_within(range.created, created)
        && is_within(range.modified, modified)
}

/// The best keys so far.
#[derive(Default)]
pub(super) struct Selection {
    /// Keys in their final order.
    kvs: Items,
    /// Keys that later ones may still precede.
    candidates: BTreeSet<Ranked>,
    has_more: bool,
}

impl Selection {
    /// Whether the limit has excluded a key.
    pub(super) fn has_more(&self) -> bool {
        self.has_more
    }

    /// Whether keys were appended, but fewer than the limit.
    pub(super) fn is_partly_filled(&self, range: &Range) -> bool {
        self.kvs.len() > 0 && self.kvs.len() as u64 != range.limit
    }

    /// Adds a key that follows all earlier ones in the result.
    pub(super) fn append(
        &mut self,
        kv: Item,
        range: &Range,
        weight: &mut AnswerWeight,
    ) -> Result<(), Refusal> {
        if range.limit > 0 && self.kvs.len() as u64 == range.limit {
            self.has_more = true;
            return Ok(());
        }
        let kv = trimmed(kv, range);
        weight.add(kv.weight())?;
        self.kvs.push(kv);
        Ok(())
    }

    /// Adds a key at its place in the order.
    pub(super) fn insert(
        &mut self,
        kv: Item,
        range: &Range,
        weight: &mut AnswerWeight,
    ) -> Result<(), Refusal> {
        let kv = if range.sort.target == SortTarget::Value { kv } else { trimmed(kv, range) };
        weight.used += kv.weight();
        self.candidates.insert(Ranked { kv, sort: range.sort });
        if range.limit > 0 && self.candidates.len() as u64 > range.limit {
            self.has_more = true;
            weight.used -= self.candidates.pop_last().map_or(0, |last| last.kv.weight());
        }
        weight.add(0)
    }

    /// Returns the keys in order, once their values are loaded.
    pub(super) fn finish(&mut self, reader: &mut Reader<'_>, range: &Range) -> Result<Vec<KeyValue>, Stop> {
        while let Some(first) = self.candidates.pop_first() {
            self.kvs.push(trimmed(first.kv, range));
            reader.advanced(0)?;
        }
        self.kvs.finish(reader)
    }
}

/// Removes the value unless the Range returns it.
pub(super) fn trimmed(item: Item, range: &Range) -> Item {
    if range.returned == Returned::Values {
        item
    } else {
        Item { kv: KeyValue { value: Bytes::new(), ..item.kv }, pending: None }
    }
}

/// A key that is ordered by its place in a result.
#[derive(PartialEq, Eq)]
struct Ranked {
    kv: Item,
    sort: Sort,
}

impl Ord for Ranked {
    fn cmp(&self, other: &Self) -> Ordering {
        let (one, other) = (&self.kv.kv, &other.kv.kv);
        let order = match self.sort.target {
            SortTarget::Key => one.key.cmp(&other.key),
            SortTarget::Version => one.version.cmp(&other.version),
            SortTarget::Create => one.create_revision.cmp(&other.create_revision),
            SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
            SortTarget::Value => one.value.cmp(&other.value),
        };
        let order = if self.sort.is_descending { order.reverse() } else { order };
        order.then_with(|| one.key.cmp(&other.key))
    }
}

impl PartialOrd for Ranked {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
