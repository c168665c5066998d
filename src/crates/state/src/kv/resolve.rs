//! Finds the entries of runs that a command or a query needs. The state itself reads no files.
//!
//! ```text
//!             ┌──────────────── load them ◄── Missing(handles) ──┐
//!             ▼                                                  │
//!  KvState::resolve(command, cached blocks) ─────────────────────┴─► Done(base) ─► KvState::apply, at once
//! ```
//!
//! Most operations need no block, because a memtable contains the key or the filter excludes it. Otherwise
//! the driver gets a list of missing blocks, loads them asynchronously and resolves again from the start.
//! That is cheap: an operation needs few blocks, and each costs one lookup.
//!
//! Blocks come first, then only the separate values that the operation uses: an overwrite or a delete loads
//! none.
//!
//! Invariants:
//! - A scan collects at most about one page, and visits at most [`RUN_VISITED_MAX`] entries. A page that ends
//!   early returns the start of the next one, even if it has no keys itself, so a scan always makes progress.
//!
//! Caching and IO belong to the driver, which implements [`BlockSource`].

use bytes::Bytes;
use distribkv_base::ids::Index;

use super::base::{Base, Needed, Span, TableEntry};
use super::command::{Command, Condition, Operation, Previous, Target, Write};
use super::query::{Query, ReadTxn, ScanKeys};
use super::store::Store;
use super::txn::all_hold;
use crate::engine::BlockSource;
use crate::engine::cursor::RunCursor;
use crate::engine::held::Held;
use crate::engine::table::{Block, BlockHandle, Place, Row};
use crate::limits::{ANSWER_ENTRY_OVERHEAD_BYTES, Limits};

/// The most entries of the table that one page of a scan visits, hidden ones included. They take about 1 ms.
pub const RUN_VISITED_MAX: usize = 8192;
/// The most blocks of one run that a scan requests at once.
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
    /// The index of the newest run. Merges do not change the entries that the runs have at an index.
    index: Option<Index>,
    /// The key at which the scan continues; `None` once the page has all its keys.
    next: Option<Vec<u8>>,
    span: Span,
    /// The entries before this number have their values.
    loaded: usize,
    bytes: usize,
    visited: usize,
    held: Held,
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
        let Command::Write { write, .. } = command else { return Resolved::Done(self.base()) };
        match write {
            // A failed condition returns the value as well.
            Write::Put { key, if_mod_revision, return_previous, .. }
            | Write::Delete { key, if_mod_revision, return_previous } => self.key(key, |row| {
                *return_previous == Previous::Return
                    || if_mod_revision.is_some_and(|wanted| wanted != row.mod_revision)
            }),
            Write::Append { key, .. } => self.key(key, |_| true),
            Write::Txn(txn) => self.txn(&txn.conditions, [&txn.then, &txn.otherwise], |operation| {
                (operation.key(), uses_value(operation))
            }),
        }
    }

    /// Resolves what a query needs. `run` keeps the progress of a scan.
    pub(super) fn query(&mut self, query: &Query, limits: &Limits, run: &mut ScanRun) -> Resolved {
        match query {
            Query::Scan { start, end, limit, bytes_max, keys } => {
                let (keys_max, bytes_max) = limits.page_bounds(*limit, *bytes_max);
                let page = Page { start, end, keys_max, bytes_max, keys: *keys };
                if !run.gather(&page, self.store, self.source) {
                    return Resolved::Missing(run.held.request());
                }
                let mut base = self.base();
                base.set_run(std::mem::take(run).span);
                Resolved::Done(base)
            }
            Query::Get { key } => self.key(key, |_| true),
            Query::Txn(ReadTxn { conditions, then, otherwise }) => {
                self.txn(conditions, [then, otherwise], |key| (key, true))
            }
        }
    }

    /// An empty base for the current state.
    fn base(&self) -> Base {
        Base::new(self.store.table().map(|table| &**table), self.applied)
    }

    /// Resolves a single key without allocating a list of keys.
    fn key(&mut self, key: &Bytes, uses_value: impl FnOnce(&Row<'_>) -> bool) -> Resolved {
        let mut base = self.base();
        if self.store.runs().is_empty() || self.store.hides(key) {
            return Resolved::Done(base);
        }
        let found = self.find(key).and_then(|found| {
            let Some((block, at)) = found else { return Ok(None) };
            let row = block.row(at);
            if !uses_value(&row) {
                return Ok(Some(TableEntry::new(key.clone(), &block, &row, Needed::Length)));
            }
            let mut entry = TableEntry::new(key.clone(), &block, &row, Needed::Whole);
            entry.load(|handle| self.source.block(&handle)).map(|()| Some(entry))
        });
        match found {
            Ok(found) => base.push(key.clone(), found),
            Err(missing) => return Resolved::Missing(vec![missing]),
        }
        Resolved::Done(base)
    }

    /// Resolves the keys of a transaction, then the values of its conditions and of the branch that runs.
    /// `key_of` returns the key of an operation, and whether it uses the value.
    fn txn<T>(
        &mut self,
        conditions: &[Condition],
        branches: [&[T]; 2],
        key_of: fn(&T) -> (&Bytes, bool),
    ) -> Resolved {
        if self.store.runs().is_empty() {
            return Resolved::Done(self.base());
        }
        let of_conditions =
            conditions.iter().map(|condition| (&condition.key, matches!(condition.target, Target::Value(_))));
        let all = of_conditions.clone().chain(branches.into_iter().flatten().map(key_of));
        let resolved = self.keys(all.map(|(key, _)| key)).and_then(|mut base| {
            self.load(&mut base, of_conditions)?;
            let branch = branches[usize::from(!all_hold(self.store.reading(&base), conditions))];
            self.load(&mut base, branch.iter().map(key_of)).map(|()| base)
        });
        resolved.map_or_else(Resolved::Missing, Resolved::Done)
    }

    fn keys<'k>(&mut self, keys: impl Iterator<Item = &'k Bytes>) -> Result<Base, Vec<BlockHandle>> {
        let mut keys: Vec<&Bytes> = keys.filter(|key| !self.store.hides(key)).collect();
        keys.sort_unstable();
        keys.dedup();
        let (mut base, mut missing) = (self.base(), Vec::new());
        for key in keys {
            let entry = |(block, at): (Block, usize)| {
                TableEntry::new(key.clone(), &block, &block.row(at), Needed::Whole)
            };
            match self.find(key) {
                Ok(found) => base.push(key.clone(), found.map(entry)),
                Err(handle) => missing.push(handle),
            }
        }
        none_of(missing).map(|()| base)
    }

    /// Loads the separate values of the keys whose flag is set.
    fn load<'k>(
        &mut self,
        base: &mut Base,
        keys: impl Iterator<Item = (&'k Bytes, bool)>,
    ) -> Result<(), Vec<BlockHandle>> {
        let load =
            |(key, _): (&Bytes, bool)| base.entry_mut(key)?.load(|handle| self.source.block(&handle)).err();
        none_of(keys.filter(|(_, uses_value)| *uses_value).filter_map(load).collect())
    }

    /// Finds a key in the newest run that has it. The error is a block that is not cached.
    fn find(&mut self, key: &[u8]) -> Result<Option<(Block, usize)>, BlockHandle> {
        for run in self.store.runs() {
            let Place::Block(handle) = run.index.locate(key) else { continue };
            let block = self.source.block(&handle).ok_or(handle)?;
            if let Some(at) = block.position(key) {
                return Ok((!block.row(at).is_tombstone()).then_some((block, at)));
            }
        }
        Ok(None)
    }
}

/// Fails with the distinct handles, if there are any.
fn none_of(mut missing: Vec<BlockHandle>) -> Result<(), Vec<BlockHandle>> {
    missing.sort_unstable();
    missing.dedup();
    if missing.is_empty() { Ok(()) } else { Err(missing) }
}

fn uses_value(operation: &Operation) -> bool {
    match operation {
        Operation::Get { .. } | Operation::Append { .. } => true,
        Operation::Put { return_previous, .. } | Operation::Delete { return_previous, .. } => {
            *return_previous == Previous::Return
        }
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
    /// Collects the entries of a page, then their values. Returns false if blocks are missing.
    fn gather(&mut self, page: &Page<'_>, store: &Store, source: &mut dyn BlockSource) -> bool {
        let index = store.table().map(|table| table.meta().applied);
        if self.index != index {
            *self = Self { index, next: Some(page.start.to_vec()), ..Self::default() };
        }
        self.held.receive(source, store.runs().len());
        if let Some(start) = self.next.take() {
            self.next = self.gather_keys(start, page, store, source);
        }
        self.next.is_none() && (page.keys == ScanKeys::KeysOnly || self.load_values(source))
    }

    /// Collects entries from `start` on. Returns the key to continue at if blocks are missing.
    fn gather_keys(
        &mut self,
        start: Vec<u8>,
        page: &Page<'_>,
        store: &Store,
        source: &mut dyn BlockSource,
    ) -> Option<Vec<u8>> {
        let (mut cursor, mut next) = (RunCursor::new(store.runs().iter(), &start), start.clone());
        let end = Some(&page.end[..]).filter(|end| !end.is_empty());
        while cursor.fill(&start, end, |index, number| self.held.fetch(index, number, Some(page.end), source))
        {
            let (block, at) = cursor.head()?;
            let row = block.row(at);
            if self.take(&row, page, store, block) {
                return None;
            }
            row.key.clone_into(&mut next);
            next.push(0);
            cursor.advance();
        }
        Some(next)
    }

    /// Returns whether all entries have their values.
    fn load_values(&mut self, source: &mut dyn BlockSource) -> bool {
        let mut is_complete = true;
        for entry in &mut self.span.entries_mut()[self.loaded..] {
            is_complete &= entry.load(|handle| self.held.get(handle, source)).is_ok();
            self.loaded += usize::from(is_complete);
            if !is_complete && !self.held.has_room() {
                break;
            }
        }
        is_complete
    }

    /// Adds an entry unless it is deleted or a memtable hides it. Returns whether the page ends before it.
    fn take(&mut self, row: &Row<'_>, page: &Page<'_>, store: &Store, block: &Block) -> bool {
        if page.is_beyond(row.key) {
            return true;
        }
        let (value_bytes, needed) = match page.keys {
            ScanKeys::KeysOnly => (0, Needed::Length),
            ScanKeys::Whole => (row.value.length(), Needed::Whole),
        };
        let bytes = self.bytes + ANSWER_ENTRY_OVERHEAD_BYTES + row.key.len() + value_bytes;
        let gathered = self.span.len();
        let is_full = gathered > 0 && (gathered >= page.keys_max || bytes > page.bytes_max);
        if is_full || self.visited >= RUN_VISITED_MAX {
            self.span.end_before(row.key);
            return true;
        }
        self.visited += 1;
        if !row.is_tombstone() && !store.hides(row.key) {
            self.bytes = bytes;
            self.span.push(TableEntry::new(Bytes::copy_from_slice(row.key), block, row, needed));
        }
        self.span.tombstones += usize::from(row.is_tombstone());
        false
    }
}
