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
//! Heads or blocks come first, then only the values that the operation uses: an overwrite or a delete loads
//! none. With [`Steps`], an operation on many large values holds only a few of them at a time.
//!
//! Invariants:
//! - A condition on a revision is decided from the head. An earlier operation of the same entry can change
//!   the result only by writing the key, and then the memtable has its value.
//! - A scan collects at most about one page, and visits at most [`RUN_VISITED_MAX`] entries. A page that ends
//!   early returns the start of the next one, even if it has no keys itself, so a scan always makes progress.
//!
//! Caching and IO belong to the driver, which implements [`BlockSource`].

use bytes::Bytes;
use distribkv_base::ids::Index;

use super::answer::Refusal;
use super::base::{Base, Decision, Needed, Span, TableEntry};
use super::batch::{self, Member, Meter, ValueUse};
use super::command::{Change, Command, Condition, Operation, Previous, Write};
use super::query::{Query, ReadOutcomes, ReadTxn, ScanKeys};
use super::search::{self, Search, none_of};
use super::steps::{NeedsMemory, Steps, step_bytes};
use super::store::{Keys, Store};
use super::txn;
use crate::engine::BlockSource;
use crate::engine::cursor::Fetched;
use crate::engine::cursor::RunCursor;
use crate::engine::held::Held;
use crate::engine::table::{Block, BlockHandle, TableIndex, Tuple};
use crate::limits::{ANSWER_ENTRY_OVERHEAD_BYTES, Limits};

/// The most entries of the table that one page of a scan visits, hidden ones included. They take about 1 ms.
pub const RUN_VISITED_MAX: usize = 8192;
/// The most bytes of one run that a scan requests at once, in units of 16 KiB.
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

/// An operation in the branch of a Txn.
trait Branched: Sized {
    /// Checks the limits of a branch.
    fn plan(keys: Keys<'_>, limits: &Limits, branch: &[Self]) -> Result<usize, Refusal>;
    /// Its key, and whether it uses the value.
    fn key_use(&self) -> (&Bytes, bool);
    /// The key and the piece of an Append.
    fn append(&self) -> Option<(&Bytes, &Bytes)>;
}

impl Branched for Operation {
    fn plan(keys: Keys<'_>, limits: &Limits, branch: &[Self]) -> Result<usize, Refusal> {
        txn::plan(keys, limits, branch)
    }

    fn key_use(&self) -> (&Bytes, bool) {
        (self.key(), self.uses_value())
    }

    fn append(&self) -> Option<(&Bytes, &Bytes)> {
        txn::append_of(self)
    }
}

impl Branched for Bytes {
    fn plan(keys: Keys<'_>, limits: &Limits, branch: &[Self]) -> Result<usize, Refusal> {
        txn::plan_reads(keys, limits, branch)
    }

    fn key_use(&self) -> (&Bytes, bool) {
        (self, true)
    }

    fn append(&self) -> Option<(&Bytes, &Bytes)> {
        None
    }
}

/// Looks up what an operation needs of the table below a state.
pub(super) struct Resolver<'a, S> {
    store: &'a Store,
    applied: Index,
    source: &'a mut S,
    /// `None`: the caller keeps no progress, so all values are loaded at once.
    steps: Option<&'a mut Steps>,
    copy_bytes_max: usize,
}

impl<'a, S: BlockSource> Resolver<'a, S> {
    /// Resolves operations on a state with these keys and this applied index.
    pub(super) fn new(store: &'a Store, applied: Index, source: &'a mut S) -> Self {
        Self { store, applied, source, steps: None, copy_bytes_max: usize::MAX }
    }

    pub(super) fn in_steps(self, steps: &'a mut Steps) -> Self {
        Self { steps: Some(steps), ..self }
    }

    /// Like [`Self::command`], unless the command copies more bytes of stored values than this.
    pub(super) fn command_within(
        mut self,
        command: &Command,
        bytes_max: usize,
    ) -> Result<Resolved, NeedsMemory> {
        self.copy_bytes_max = bytes_max;
        let resolved = self.command(command);
        let Resolved::Done(base) = &resolved else { return Ok(resolved) };
        let bytes = base.decision.map_or_else(|| self.copied_bytes(command, base), |it| it.copied_bytes);
        if bytes > bytes_max { Err(NeedsMemory(bytes)) } else { Ok(resolved) }
    }

    /// The most bytes of stored values that a command copies, or 0 if they cannot exceed the limit.
    fn copied_bytes(&self, command: &Command, base: &Base) -> usize {
        let (keys, limits) = (self.store.reading(base), self.store.limits());
        // Only a Txn that is alone or first can use more than this.
        let may_exceed = limits.value_bytes_max.max(limits.answer_bytes_max / 4) > self.copy_bytes_max;
        let of_branch =
            |branch: &[Operation]| txn::copied_bytes(keys, branch.iter().filter_map(txn::append_of));
        let of_write = |write: &Write| match write {
            Write::Txn(txn) => of_branch(&txn.then).max(of_branch(&txn.otherwise)),
            Write::Append { key, .. } if may_exceed => keys.copied_bytes(key),
            _ => 0,
        };
        let of_change = |change: &Change| match change {
            Change::Write(write) | Change::Expiring { write, .. } => of_write(write),
            Change::SetTtl { key, .. } if may_exceed => keys.copied_bytes(key),
            _ => 0,
        };
        match command {
            Command::Write { write, .. } => of_write(write),
            Command::Batch { writes, .. } if may_exceed => {
                batch::fitting(&writes.0, keys, limits).iter().map(of_change).sum()
            }
            Command::Batch { writes, .. } => writes.0.first().map_or(0, of_change),
            _ => 0,
        }
    }

    /// Resolves what a command needs.
    pub(super) fn command(&mut self, command: &Command) -> Resolved {
        match command {
            Command::Write { write, .. } => self.write(write),
            Command::Batch { writes, .. } => match &writes.0[..] {
                [only] => self.change(only),
                all => self.batch(all, Self::change),
            },
            Command::Free { keys } => self.without_values(keys),
            _ => Resolved::Done(self.base()),
        }
    }

    /// Resolves keys, but none of their values.
    pub(super) fn without_values(&mut self, keys: &[Bytes]) -> Resolved {
        self.store.warm(keys.iter().map(|key| &key[..]));
        self.keys(keys.iter().map(|key| (key, Needed::Head)).collect())
            .map_or_else(Resolved::Missing, Resolved::Done)
    }

    fn change(&mut self, change: &Change) -> Resolved {
        match change {
            Change::Write(write) | Change::Expiring { write, .. } => self.write(write),
            Change::Increment { key, .. } | Change::SetTtl { key, .. } => self.key(key, ValueUse::Always),
        }
    }

    fn write(&mut self, write: &Write) -> Resolved {
        match write {
            Write::Put { key, if_mod_revision, return_previous: Previous::Omit, .. }
            | Write::Delete { key, if_mod_revision, return_previous: Previous::Omit } => {
                self.key(key, if_mod_revision.map_or(ValueUse::Never, ValueUse::Unless))
            }
            Write::Put { key, .. } | Write::Delete { key, .. } | Write::Append { key, .. } => {
                self.key(key, ValueUse::Always)
            }
            Write::Txn(txn) => self.txn(&txn.conditions, [&txn.then, &txn.otherwise]),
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
            Query::Get { key } => self.key(key, ValueUse::Always),
            Query::Ttl { key, part } => self.key(key, ValueUse::when(*part == ScanKeys::Whole)),
            Query::Txn(ReadTxn { conditions, then, otherwise }) => self.txn(conditions, [then, otherwise]),
            Query::Batch(reads) => self.gets(&reads.0).unwrap_or_else(|| {
                self.source.search_restarted();
                self.batch(&reads.0, |resolver, only| resolver.query(only, limits, run))
            }),
        }
    }

    /// Copies the tuples of Gets straight into their answer. `None`: there are other reads, or long values.
    fn gets(&mut self, reads: &[Query]) -> Option<Resolved> {
        let (store, mut keys) = (self.store, Vec::with_capacity(reads.len()));
        for read in reads {
            keys.push((read.key()?, Needed::Whole));
        }
        store.warm(keys.iter().map(|(key, _)| &key[..]));
        let records: Vec<_> = keys.iter().map(|(key, _)| store.in_memory(key)).collect();
        let open = (0..keys.len()).filter(|number| records[*number].is_none()).collect();
        let found = match Search::new(&keys, open).run(store, self.steps.as_deref_mut(), self.source) {
            Ok(search) if search.entries.is_empty() => search.tuples,
            Ok(_) => return None,
            Err(missing) => return Some(Resolved::Missing(missing)),
        };
        let (mut meter, mut tuples) = (Meter::new(store.limits()), Vec::with_capacity(keys.len()));
        for (((key, _), record), found) in keys.iter().zip(records).zip(&found) {
            let tuple = match record {
                Some(record) => record.view().map(|_| record.tuple(key)),
                None => found.as_ref().map(|(block, at)| block.tuple(*at)),
            };
            let tuple = tuple.filter(|tuple| !store.has_passed(tuple.deadline));
            if !meter.admits_get(key, tuple.map_or(0, |tuple| tuple.value.length())) {
                break;
            }
            tuples.push(tuple);
        }
        let mut base = self.base();
        base.outcomes = Some(ReadOutcomes::of_tuples(&tuples)?);
        Some(Resolved::Done(base))
    }

    /// An empty base for the current state.
    fn base(&self) -> Base {
        Base::new(self.store.table().map(|table| &**table), self.applied)
    }

    /// Resolves a single key without allocating a list of keys.
    fn key(&mut self, key: &Bytes, value_use: ValueUse) -> Resolved {
        let mut base = self.base();
        if self.store.runs().is_empty() || self.store.hides(key) {
            return Resolved::Done(base);
        }
        let found = search::find(self.store, key, value_use.needed(), self.source).and_then(|mut found| {
            if let Some(entry) = found.as_mut().filter(|it| value_use.applies_to(it.head.mod_revision)) {
                entry.load(|handle| self.source.block(&handle))?;
            }
            Ok(found)
        });
        match found {
            Ok(found) => base.push(key.clone(), found),
            Err(missing) => return Resolved::Missing(vec![missing]),
        }
        Resolved::Done(base)
    }

    /// Resolves the keys of a transaction, then the values of its conditions and of the branch that runs.
    fn txn<T: Branched>(&mut self, conditions: &[Condition], branches: [&[T]; 2]) -> Resolved {
        if self.store.runs().is_empty() {
            return Resolved::Done(self.base());
        }
        let mut all = Vec::new();
        batch::visit_conditions(conditions, &mut |key, value_use| all.push((key, value_use.needed())));
        // If heads decide the conditions, only one branch needs blocks. Otherwise one load serves all.
        let reads_values = all.iter().any(|(_, needed)| *needed == Needed::Whole);
        for (key, uses_value) in branches.into_iter().flatten().map(T::key_use) {
            all.push((key, ValueUse::when(reads_values && uses_value).needed()));
        }
        let resolved = self.keys(all).and_then(|mut base| {
            let all_hold = self.all_hold(&mut base, conditions)?;
            let copied_bytes = self.branch(&mut base, branches[usize::from(!all_hold)])?;
            base.decision = Some(Decision { all_hold, copied_bytes });
            Ok(base)
        });
        resolved.map_or_else(Resolved::Missing, Resolved::Done)
    }

    fn all_hold(&mut self, base: &mut Base, conditions: &[Condition]) -> Result<bool, Vec<BlockHandle>> {
        if let Some(steps) = &mut self.steps {
            return steps.all_hold(conditions, self.store, base, self.source);
        }
        let compared = conditions.iter().map(|condition| (&condition.key, condition));
        self.load(base, compared, |condition, entry| txn::compares_bytes(condition, entry.value_bytes()))?;
        Ok(txn::all_hold(self.store.reading(base), conditions))
    }

    /// Returns the bytes that a branch copies. Loads its values, unless these bytes exceed the limit.
    fn branch<T: Branched>(&mut self, base: &mut Base, branch: &[T]) -> Result<usize, Vec<BlockHandle>> {
        let (keys, limits) = (self.store.reading(base), self.store.limits());
        // The values of a refused branch may be many times the limit of an answer.
        if T::plan(keys, limits, branch).is_err() {
            return Ok(0);
        }
        let appends = || branch.iter().filter_map(T::append);
        let copied_bytes = txn::copied_bytes(keys, appends());
        if copied_bytes > self.copy_bytes_max {
            return Ok(copied_bytes);
        }
        if copied_bytes > step_bytes(limits)
            && let Some(steps) = &mut self.steps
        {
            steps.build_successors(appends(), self.store, base, self.source)?;
        }
        // Only the first operation on a key can see its stored value. The plan has counted no other one.
        let is_first = |at: usize| branch[..at].iter().all(|it| it.key_use().0 != branch[at].key_use().0);
        let uses = branch.iter().enumerate().map(|(at, operation)| (operation.key_use().0, at));
        self.load(base, uses, |at, entry| {
            branch[at].key_use().1 && entry.missing().is_some() && is_first(at)
        })?;
        Ok(copied_bytes)
    }

    /// Resolves the keys of a batch, then the values of the operations that can run. If that is only the
    /// first one, `alone` resolves it, because both branches of a Txn together have no limit.
    fn batch<M: Member>(&mut self, members: &[M], alone: impl FnOnce(&mut Self, &M) -> Resolved) -> Resolved {
        let uses = uses_of(batch::within_keys(members));
        self.store.warm(uses.iter().map(|(key, _)| &key[..]));
        let mut base = match self.keys(uses.iter().map(|(key, it)| (*key, it.needed())).collect()) {
            Ok(base) => base,
            Err(missing) => return Resolved::Missing(missing),
        };
        let is_used = |it: ValueUse, entry: &TableEntry| it.applies_to(entry.head.mod_revision);
        let lacks_value = |&(key, it): &(&Bytes, ValueUse)| {
            it != ValueUse::Never
                && base.entry(key).is_some_and(|of| of.missing().is_some() && is_used(it, of))
        };
        if !uses.iter().any(lacks_value) {
            return Resolved::Done(base);
        }
        match batch::fitting(members, self.store.reading(&base), self.store.limits()) {
            [only] => match alone(self, only) {
                Resolved::Done(own) => Resolved::Done(base.with_entries_of(own)),
                missing @ Resolved::Missing(_) => missing,
            },
            fitting => {
                let loaded = self.load(&mut base, uses_of(fitting).into_iter(), is_used);
                loaded.map_or_else(Resolved::Missing, |()| Resolved::Done(base))
            }
        }
    }

    /// Finds the tuples of keys.
    fn keys(&mut self, mut keys: Vec<(&Bytes, Needed)>) -> Result<Base, Vec<BlockHandle>> {
        keys.retain(|(key, _)| !self.store.runs().is_empty() && !self.store.hides(key));
        // `Needed::Whole` comes first, and stays.
        keys.sort_unstable();
        keys.dedup_by_key(|(key, _)| *key);
        let search = Search::new(&keys, (0..keys.len()).collect());
        let search = search.run(self.store, self.steps.as_deref_mut(), self.source)?;
        let mut entries = Vec::with_capacity(keys.len());
        for (&(key, needed), found) in keys.iter().zip(search.tuples) {
            let entry =
                found.map(|(block, at)| TableEntry::new(key.clone(), &block, &block.tuple(at), needed));
            entries.push((key.clone(), entry));
        }
        for (number, entry) in search.entries {
            entries[number].1 = Some(entry);
        }
        Ok(self.base().with_keys(entries))
    }

    /// Loads the values that are used.
    fn load<'k, T>(
        &mut self,
        base: &mut Base,
        keys: impl Iterator<Item = (&'k Bytes, T)>,
        is_used: impl Fn(T, &TableEntry) -> bool,
    ) -> Result<(), Vec<BlockHandle>> {
        let mut missing = Vec::new();
        for (key, purpose) in keys {
            if let Some(entry) = base.entry_mut(key)
                && is_used(purpose, entry)
                && !self.store.has_passed(entry.head.deadline)
            {
                missing.extend(entry.load(|handle| self.source.block(&handle)).err());
            }
        }
        none_of(missing)
    }
}

fn uses_of(members: &[impl Member]) -> Vec<(&Bytes, ValueUse)> {
    let mut uses = Vec::with_capacity(members.len());
    for member in members {
        member.visit(&mut |key, value_use| uses.push((key, value_use)));
    }
    uses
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
        while cursor.fill(&start, end, |index, number| self.fetch(index, number, page, store, source)) {
            let (block, at) = cursor.head()?;
            let tuple = block.tuple(at);
            if self.take(&tuple, page, store, block) {
                return None;
            }
            tuple.key.clone_into(&mut next);
            next.push(0);
            cursor.advance();
        }
        Some(next)
    }

    /// Provides a block. A miss also reads the blocks that this run is likely to add to the page.
    fn fetch(
        &mut self,
        index: &TableIndex,
        number: usize,
        page: &Page<'_>,
        store: &Store,
        source: &mut dyn BlockSource,
    ) -> Fetched {
        // Deleted keys are not in the page, so the estimate grows with their number.
        let entries = (page.keys_max - self.span.len()).max(self.visited - self.span.len());
        let likely = (entries * index.blocks()).div_ceil(store.sums().keys.max(1) as usize);
        let most = (RUN_AHEAD_MAX << 14) / (index.handle(number).length as usize).clamp(1, 1 << 14);
        self.held.read_ahead = Some(likely.min(most - 1));
        self.held.fetch(index, number, Some(page.end), source)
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

    /// Adds an entry unless it is deleted, expired or hidden. Returns whether the page ends before it.
    fn take(&mut self, tuple: &Tuple<'_>, page: &Page<'_>, store: &Store, block: &Block) -> bool {
        if page.is_beyond(tuple.key) {
            return true;
        }
        let (value_bytes, needed) = match page.keys {
            ScanKeys::KeysOnly => (0, Needed::Head),
            ScanKeys::Whole => (tuple.value.length(), Needed::Whole),
        };
        let bytes = self.bytes + ANSWER_ENTRY_OVERHEAD_BYTES + tuple.key.len() + value_bytes;
        let gathered = self.span.len();
        let is_full = gathered > 0 && (gathered >= page.keys_max || bytes > page.bytes_max);
        if is_full || self.visited >= RUN_VISITED_MAX {
            self.span.end_before(tuple.key);
            return true;
        }
        self.visited += 1;
        if !tuple.is_tombstone() && !store.has_passed(tuple.deadline) && !store.hides(tuple.key) {
            self.bytes = bytes;
            self.span.push(TableEntry::new(Bytes::copy_from_slice(tuple.key), block, tuple, needed));
        }
        self.span.tombstones += usize::from(tuple.is_tombstone());
        false
    }
}
