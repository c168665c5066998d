//! Finds the table entries that a command or a query needs. The state itself reads no files.
//!
//! ```text
//!             ┌──────────────── load them ◄── Missing(handles) ──┐
//!             ▼                                                  │
//!  State::resolve(command, cached blocks) ───────────────────────┴─► Done(base) ─► State::apply, at once
//! ```
//!
//! Most operations need no block, because a memtable contains the key or the filter excludes it. Otherwise
//! the driver gets a list of missing blocks, loads them asynchronously and resolves again from the start.
//! That is cheap: an operation needs few blocks, and each costs one lookup.
//!
//! Invariants:
//! - A run collects at most about one page, visits at most [`RUN_VISITED_MAX`] entries, and requests at most
//!   [`RUN_AHEAD_MAX`] blocks at once. A page that ends early returns the start of the next one, even if it
//!   has no keys itself, so a scan always makes progress.
//!
//! Caching and IO belong to the driver, which implements [`BlockSource`].

use std::collections::BTreeSet;

use bytes::Bytes;
use distribkv_base::ids::Index;

use super::base::{Base, Needed, Run, TableEntry};
use super::command::{Command, Condition, Operation, Previous, Txn, Write};
use super::query::{Query, ReadTxn, ScanKeys};
use super::store::{Lookup, Store};
use crate::engine::BlockSource;
use crate::engine::table::{Block, BlockHandle, EntryRef, TableIndex};
use crate::limits::{ANSWER_ENTRY_OVERHEAD_BYTES, Limits};

/// The most entries of the table that one page of a scan visits, hidden ones included. They take about 1 ms.
pub const RUN_VISITED_MAX: usize = 8192;
/// The most blocks that a scan requests at once.
pub const RUN_AHEAD_MAX: usize = 8;

/// The result of resolving a command or a query.
#[derive(Debug)]
pub enum Resolved {
    /// All needed entries are resolved.
    Done(Base),
    /// These blocks must be loaded first. The list is not empty and has no duplicates.
    Missing(Vec<BlockHandle>),
}

/// The progress of collecting one page of a scan. The driver keeps it next to the query and creates it with
/// `default`.
#[derive(Debug, Default)]
pub struct ScanRun {
    /// The salt of the table that the entries come from.
    table: Option<u64>,
    /// The key at which the run continues.
    next: Bytes,
    run: Run,
    bytes: usize,
    visited: usize,
}

/// Looks up what an operation needs of the table below a state.
pub(super) struct Resolver<'a, S> {
    store: &'a Store,
    applied: Index,
    source: &'a mut S,
}

impl<'a, S: BlockSource> Resolver<'a, S> {
    /// Resolves operations on a state with these keys and this applied index.
    pub(super) fn new(store: &'a Store, applied: Index, source: &'a mut S) -> Self {
        Self { store, applied, source }
    }

    /// Resolves what a command needs.
    pub(super) fn command(&mut self, command: &Command) -> Resolved {
        match command {
            Command::Write { write, .. } => match write {
                // An unconditional Put that does not return the previous value never reads it.
                Write::Put { key, if_mod_revision: None, return_previous: Previous::Omit, .. } => {
                    self.key(key, Needed::Length)
                }
                Write::Put { key, .. } | Write::Append { key, .. } | Write::Delete { key, .. } => {
                    self.key(key, Needed::Whole)
                }
                Write::Txn(txn) => self.keys(keys_of_txn(txn)),
            },
            Command::OpenSession { .. }
            | Command::KeepAlive { .. }
            | Command::CloseSession { .. }
            | Command::Expire { .. } => Resolved::Done(self.base()),
        }
    }

    /// Resolves what a query needs. `run` keeps the progress of a scan.
    pub(super) fn query(&mut self, query: &Query, limits: &Limits, run: &mut ScanRun) -> Resolved {
        match (query, self.store.table()) {
            (Query::Scan { start, end, limit, bytes_max, keys }, Some(table)) => {
                let (keys_max, bytes_max) = limits.page_bounds(*limit, *bytes_max);
                let page = Page { start, end, keys_max, bytes_max, keys: *keys };
                if let Err(missing) = run.gather(&page, self.store, table, self.source) {
                    return Resolved::Missing(missing);
                }
                let mut base = self.base();
                base.set_run(std::mem::take(run).run);
                Resolved::Done(base)
            }
            (Query::Get { key }, _) => self.key(key, Needed::Whole),
            (Query::Txn(ReadTxn { conditions, then, otherwise }), _) => {
                let of_conditions = conditions.iter().map(|condition| &condition.key);
                self.keys(of_conditions.chain(then).chain(otherwise))
            }
            (Query::Scan { .. }, None) => Resolved::Done(self.base()),
        }
    }

    /// An empty base for the current state.
    fn base(&self) -> Base {
        Base::new(self.store.table().map(|table| &**table), self.applied)
    }

    /// Resolves a single key without allocating a list of keys.
    fn key(&mut self, key: &Bytes, needed: Needed) -> Resolved {
        let mut base = self.base();
        if let Lookup::MaybeInTable = self.store.look_up(key) {
            match self.read_table(key, needed) {
                Ok(found) => base.push(key.clone(), found),
                Err(missing) => return Resolved::Missing(vec![missing]),
            }
        }
        Resolved::Done(base)
    }

    fn keys<'k>(&mut self, keys: impl Iterator<Item = &'k Bytes>) -> Resolved {
        let mut base = self.base();
        let mut missing = BTreeSet::new();
        for key in keys_to_read(self.store, keys) {
            match self.read_table(&key, Needed::Whole) {
                Ok(found) => base.push(key, found),
                Err(handle) => drop(missing.insert(handle)),
            }
        }
        if missing.is_empty() {
            Resolved::Done(base)
        } else {
            Resolved::Missing(missing.into_iter().collect())
        }
    }

    /// Reads a key's entry from its block. Returns the block's handle as the error if it is not cached.
    fn read_table(&mut self, key: &Bytes, needed: Needed) -> Result<Option<TableEntry>, BlockHandle> {
        let table = self.store.table().expect("only a state with a table looks up keys in it");
        let Some(at) = table.block_for(key) else { return Ok(None) };
        let handle = table.handle(at);
        let block = self.source.block(&handle).ok_or(handle)?;
        Ok(block.get(key).map(|entry| TableEntry::new(key.clone(), &block, entry, needed)))
    }
}

/// The range and the limits of one page of a scan.
struct Page<'a> {
    start: &'a Bytes,
    end: &'a Bytes,
    keys_max: usize,
    bytes_max: usize,
    keys: ScanKeys,
}

impl Page<'_> {
    fn is_beyond(&self, key: &[u8]) -> bool {
        !self.end.is_empty() && key >= &self.end[..]
    }
}

impl ScanRun {
    /// Collects entries until the page is complete. Returns the missing blocks otherwise.
    fn gather(
        &mut self,
        page: &Page<'_>,
        store: &Store,
        table: &TableIndex,
        source: &mut impl BlockSource,
    ) -> Result<(), Vec<BlockHandle>> {
        if self.table != Some(table.salt()) {
            *self = Self { table: Some(table.salt()), next: page.start.clone(), ..Self::default() };
        }
        let Some(first) = table.block_for(&self.next) else { return Ok(()) };
        for at in first..table.blocks() {
            if at > first && page.is_beyond(table.first_key(at)) {
                return Ok(());
            }
            let Some(block) = source.block(&table.handle(at)) else {
                return Err(missing_from(at, page, table, source));
            };
            let ended =
                block.iter_from(&self.next.clone()).any(|entry| self.take(entry, page, store, &block));
            if ended {
                return Ok(());
            }
            if at + 1 < table.blocks() {
                self.next = Bytes::copy_from_slice(table.first_key(at + 1));
            }
        }
        Ok(())
    }

    /// Adds an entry unless a memtable hides it. Returns whether the run ends before this entry.
    fn take(&mut self, entry: EntryRef<'_>, page: &Page<'_>, store: &Store, block: &Block) -> bool {
        if page.is_beyond(entry.key) {
            return true;
        }
        let value_bytes = match page.keys {
            ScanKeys::KeysOnly => 0,
            ScanKeys::Whole => entry.value.len(),
        };
        let bytes = self.bytes + ANSWER_ENTRY_OVERHEAD_BYTES + entry.key.len() + value_bytes;
        let gathered = self.run.len();
        let is_full = gathered > 0 && (gathered >= page.keys_max || bytes > page.bytes_max);
        if is_full || self.visited >= RUN_VISITED_MAX {
            self.run.end_before(entry.key);
            return true;
        }
        self.visited += 1;
        if store.hides(entry.key) {
            return false;
        }
        self.bytes = bytes;
        let needed = match page.keys {
            ScanKeys::KeysOnly => Needed::Length,
            ScanKeys::Whole => Needed::Whole,
        };
        self.run.push(TableEntry::new(Bytes::copy_from_slice(entry.key), block, entry, needed));
        false
    }
}

/// Uncached blocks that the page may need, starting with block `first`: at most [`RUN_AHEAD_MAX`].
fn missing_from(
    first: usize,
    page: &Page<'_>,
    table: &TableIndex,
    source: &mut impl BlockSource,
) -> Vec<BlockHandle> {
    let last = table.blocks().min(first + RUN_AHEAD_MAX);
    let wanted = (first..last).take_while(|at| *at == first || !page.is_beyond(table.first_key(*at)));
    let handles = wanted.map(|at| table.handle(at));
    handles.filter(|handle| source.block(handle).is_none()).collect()
}

/// The keys that must be looked up in the table, without duplicates: no memtable contains them, and the
/// filter does not exclude them.
fn keys_to_read<'a>(store: &Store, keys: impl Iterator<Item = &'a Bytes>) -> Vec<Bytes> {
    if store.table().is_none() {
        return Vec::new();
    }
    let keys = keys.filter(|key| matches!(store.look_up(key), Lookup::MaybeInTable));
    let mut keys: Vec<Bytes> = keys.cloned().collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// The keys that either branch or a condition of a Txn reads or changes.
fn keys_of_txn(txn: &Txn) -> impl Iterator<Item = &Bytes> {
    let of_conditions = txn.conditions.iter().map(|condition: &Condition| &condition.key);
    of_conditions.chain(txn.then.iter().chain(&txn.otherwise).map(Operation::key))
}
