//! Resolves an operation on many large values, a few at a time.
//!
//! A short Txn can compare 128 values, and append to 128 others. It keeps only what it derives from each: the
//! result of the comparison, or the successor of the value. The driver then releases the value, and loads the
//! next ones. A restored run has its large values inline, so its blocks are treated in the same way.
//!
//! Invariant: tuples and comparisons are kept under the handles of their sources. So they stay true if the
//! state changes between two steps of a query.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::base::{BLOCK_BYTES_MAX, Base, TableEntry};
use super::command::Condition;
use super::store::Store;
use super::txn;
use crate::engine::BlockSource;
use crate::engine::heads::Lookup;
use crate::engine::table::BlockHandle;
use crate::limits::Limits;

/// The progress of one command or query. The driver creates it with `default`.
#[derive(Default)]
pub struct Steps {
    /// Few operations need any.
    results: Option<Box<Results>>,
    has_stepped: bool,
}

#[derive(Default)]
struct Results {
    tuples: BTreeMap<(BlockHandle, Bytes), Lookup<TableEntry>>,
    /// By the number of the condition.
    compared: BTreeMap<(BlockHandle, usize), bool>,
    /// By key alone, because no other command runs meanwhile.
    successors: BTreeMap<Bytes, Bytes>,
}

/// A command would copy this many bytes of stored values into the memtable, which is more than allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeedsMemory(pub usize);

/// The bytes that one step loads, and one value more.
pub(super) fn step_bytes(limits: &Limits) -> usize {
    limits.answer_bytes_max / 2
}

impl Steps {
    /// Whether the operation has asked for its next step since the last call. Of the blocks that were loaded
    /// before, it then needs only those that [outlast a step](Self::outlasts_step).
    pub fn take_stepped(&mut self) -> bool {
        std::mem::take(&mut self.has_stepped)
    }

    /// Whether a block is neither a value nor large.
    #[must_use]
    pub fn outlasts_step(handle: &BlockHandle) -> bool {
        handle.value_id().is_none() && handle.length as usize <= BLOCK_BYTES_MAX
    }

    /// Fails with the handles of the next step, if any are missing.
    pub(super) fn request(
        &mut self,
        mut missing: Vec<BlockHandle>,
        limits: &Limits,
    ) -> Result<(), Vec<BlockHandle>> {
        if missing.is_empty() {
            return Ok(());
        }
        missing.sort_unstable();
        missing.dedup();
        let (mut count, mut bytes) = (0, 0);
        while count < missing.len() && bytes <= step_bytes(limits) {
            bytes += missing[count].length as usize;
            count += 1;
        }
        missing.truncate(count);
        self.has_stepped = true;
        Err(missing)
    }

    /// Looks up a key in a large block. `None`: the block is missing.
    pub(super) fn look_up(
        &mut self,
        handle: BlockHandle,
        key: &[u8],
        source: &mut impl BlockSource,
    ) -> Option<Lookup<TableEntry>> {
        let tuples = &mut self.results.get_or_insert_default().tuples;
        let place = (handle, Bytes::copy_from_slice(key));
        if let Some(known) = tuples.get(&place) {
            return Some(known.clone());
        }
        let block = source.block(&handle)?;
        let found = match block.position(key).map(|at| block.tuple(at)) {
            None => Lookup::Absent,
            Some(tuple) if tuple.is_tombstone() => Lookup::Deleted,
            Some(tuple) => Lookup::Live(TableEntry::of_large_block(place.1.clone(), &block, &tuple)),
        };
        tuples.insert(place, found.clone());
        Some(found)
    }

    /// Whether all conditions hold. The base gets none of their values.
    pub(super) fn all_hold(
        &mut self,
        conditions: &[Condition],
        store: &Store,
        base: &Base,
        source: &mut impl BlockSource,
    ) -> Result<bool, Vec<BlockHandle>> {
        let (mut all_hold, mut missing) = (true, Vec::new());
        for (number, condition) in conditions.iter().enumerate() {
            let Some((entry, handle)) = unloaded(&condition.key, store, base)
                .filter(|(entry, _)| txn::compares_bytes(condition, entry.value_bytes()))
            else {
                all_hold = all_hold && txn::holds(store.reading(base).find(&condition.key), condition);
                continue;
            };
            let compared = &mut self.results.get_or_insert_default().compared;
            let mut entry = entry.clone();
            if let Some(holds) = compared.get(&(handle, number)) {
                all_hold &= holds;
            } else if entry.load(|handle| source.block(&handle)).is_ok() {
                let holds = txn::holds(Some(entry.view()), condition);
                compared.insert((handle, number), holds);
                all_hold &= holds;
            } else {
                missing.push(handle);
            }
        }
        self.request(missing, store.limits()).map(|()| all_hold)
    }

    /// Gives each key of the base the value after its first Append. `appends` are keys and pieces.
    pub(super) fn build_successors<'a>(
        &mut self,
        appends: impl Iterator<Item = (&'a Bytes, &'a Bytes)>,
        store: &Store,
        base: &mut Base,
        source: &mut impl BlockSource,
    ) -> Result<(), Vec<BlockHandle>> {
        let successors = &mut self.results.get_or_insert_default().successors;
        let mut missing = Vec::new();
        for (key, piece) in appends {
            let Some((entry, handle)) = unloaded(key, store, base) else { continue };
            if !successors.contains_key(key) {
                let mut entry = entry.clone();
                if missing.contains(&handle) || entry.load(|handle| source.block(&handle)).is_err() {
                    missing.push(handle);
                    continue;
                }
                successors.insert(key.clone(), [&entry.view().value()[..], &piece[..]].concat().into());
            }
            base.set_successor(key, &successors[key]);
        }
        self.request(missing, store.limits())
    }
}

/// The entry of a live key whose value is not loaded, and the handle that has the value.
fn unloaded<'a>(key: &[u8], store: &Store, base: &'a Base) -> Option<(&'a TableEntry, BlockHandle)> {
    let entry = base.entry(key).filter(|entry| !store.has_passed(entry.head.deadline))?;
    Some((entry, entry.missing()?))
}
