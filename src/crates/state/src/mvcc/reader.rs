//! Reads internal entries through all layers, within the budget of one call.
//!
//! A read stops if a block is not in memory or the budget is used up. Its caller records its progress as
//! keys and revisions, which stay valid when entries are applied or tables replaced before the next call.

use std::cmp::Ordering;
use std::collections::VecDeque;

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::answer::Refusal;
use super::deletes::Deletes;
use super::entries::{
    CURRENT, Change, Checkpoint, LAST_SUB, Version, change_key, current_key, history_key, live_key,
    without_revision,
};
use super::gaps::Gaps;
use super::layers::{Layers, Memory};
use super::request::Position;
use crate::engine::cursor::RunCursor;
use crate::engine::held::Held;
use crate::engine::memtable::Record;
use crate::engine::table::{Block, BlockHandle, Data, Place, Tuple, ValueRef};
use crate::engine::{BlockSource, Run};

/// The budget of one call, in units of about a nanosecond. A copied byte costs one unit.
pub(super) const STEP_COST: usize = 1 << 20;
/// The cost of visiting an entry.
pub(super) const VISIT_COST: usize = 256;
/// The cost of a search in all layers.
const SEEK_COST: usize = 1024;
/// The most keys that are looked up together.
const AHEAD_KEYS_MAX: usize = if cfg!(test) { 3 } else { 32 };

/// Why an operation did not finish in this call.
pub(super) enum Stop {
    /// Blocks have to be loaded.
    Missing,
    /// The budget is used up.
    Budget,
    /// A revision is only partly written.
    Writing,
    /// A page of an index is unreadable, so the operation may have missed keys.
    IndexLost,
    /// The operation has failed.
    Refused(Refusal),
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// An entry or a tombstone in its layer.
#[derive(Clone)]
pub(super) enum Found<'a> {
    Memory(&'a [u8], &'a Record),
    Table(Block, usize),
}

impl Found<'_> {
    pub(super) fn tuple(&self) -> Tuple<'_> {
        match self {
            Self::Memory(key, record) => record.tuple(key),
            Self::Table(block, at) => block.tuple(*at),
        }
    }

    pub(super) fn key(&self) -> &[u8] {
        match self {
            Self::Memory(key, _) => key,
            Self::Table(block, at) => block.key(*at),
        }
    }

    /// The mod revision; 0 for a tombstone.
    pub(super) fn modified(&self) -> Revision {
        match self {
            Self::Memory(key, record) => record.tuple(key).mod_revision,
            Self::Table(block, at) => block.mod_revision(*at),
        }
    }

    pub(super) fn is_tombstone(&self) -> bool {
        self.modified() == Revision(0)
    }

    /// Whether it is a version that was written at or before a revision.
    pub(super) fn exists_at(&self, revision: Revision) -> bool {
        (Revision(1)..=revision).contains(&self.modified())
    }

    pub(super) fn version(&self) -> Version {
        let tuple = self.tuple();
        let data = match self {
            Self::Memory(_, Record::Live(entry)) => entry.data(),
            Self::Memory(_, Record::Tombstone) => Data::Inline(Bytes::new()),
            Self::Table(block, _) => block.detached(tuple.value),
        };
        Version::of(&tuple, data)
    }
}

/// The data that a reader sees.
#[derive(Clone, Copy)]
pub(super) struct Readable<'a> {
    pub(super) layers: &'a Layers,
    /// The position in the key of the newest change. It is ahead of the state's revision while an entry is
    /// written in steps.
    pub(super) newest: Position,
    /// `None` unless these are the newest layers.
    pub(super) gaps: Option<&'a Gaps>,
    pub(super) deletes: &'a Deletes,
}

/// Read access for one call.
pub(super) struct Reader<'a> {
    pub(super) of: Readable<'a>,
    source: &'a mut dyn BlockSource,
    held: &'a mut Held,
    budget: usize,
    /// The results of [`Self::look_ahead`] for the next calls of [`Self::current`]. `None`: the key is in no
    /// layer, or a block is not cached.
    ahead: VecDeque<Option<Found<'a>>>,
    /// Whether anyone gets the answer. Otherwise the values that only fill it are not loaded.
    pub(super) has_caller: bool,
}

impl<'a> Reader<'a> {
    pub(super) fn new(
        of: Readable<'a>,
        source: &'a mut dyn BlockSource,
        held: &'a mut Held,
        budget: usize,
    ) -> Self {
        held.receive(source, of.layers.runs.len());
        Self { of, source, held, budget, ahead: VecDeque::new(), has_caller: true }
    }

    /// The unused part of the budget.
    pub(super) fn budget(&self) -> usize {
        self.budget
    }

    pub(super) fn spend(&mut self, cost: usize) {
        self.budget = self.budget.saturating_sub(cost);
    }

    /// Accounts for a visited entry, and stops if the budget is used up. The caller must have recorded its
    /// progress.
    pub(super) fn advanced(&mut self, bytes: usize) -> Result<(), Stop> {
        self.spend(VISIT_COST + bytes);
        if self.budget == 0 { Err(Stop::Budget) } else { Ok(()) }
    }

    /// Looks up an internal key. A deleted one is absent.
    pub(super) fn get(&mut self, key: &[u8]) -> Result<Option<Found<'a>>, Stop> {
        let layers = self.of.layers;
        self.spend(SEEK_COST);
        if let Some((key, record)) = layers.memories().find_map(|memory| memory.of(key).get_key_value(key)) {
            return Ok(matches!(record, Record::Live(_)).then_some(Found::Memory(key, record)));
        }
        for run in &layers.runs {
            let Place::Block(handle) = run.index.locate(key) else { continue };
            let block = self.block(handle)?;
            if let Some(at) = block.position(key) {
                return Ok((!block.tuple(at).is_tombstone()).then_some(Found::Table(block, at)));
            }
        }
        Ok(None)
    }

    /// Looks up the current entry of a client's key.
    pub(super) fn current(&mut self, key: &[u8]) -> Result<Option<Found<'a>>, Stop> {
        match self.ahead.pop_front().flatten() {
            Some(found) if live_key(found.key()) == Some(key) => {
                self.spend(SEEK_COST);
                Ok((!found.is_tombstone()).then_some(found))
            }
            Some(_) | None => self.get(&current_key(key)),
        }
    }

    /// Announces the keys of the next calls of [`Self::current`]. They are looked up together, one layer at a
    /// time, so that their cache misses overlap. It requests no block, and changes no result or cost.
    pub(super) fn look_ahead<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]> + Clone) {
        let keys = keys.take(AHEAD_KEYS_MAX);
        if !self.ahead.is_empty() || keys.clone().nth(1).is_none() {
            return;
        }
        let mut buffer = Vec::new();
        let mut open = current_keys(keys, &mut buffer);
        let (layers, ahead) = (self.of.layers, &mut self.ahead);
        ahead.resize(open.len(), None);
        for memtable in layers.memories().map(|memory| memory.of(&[CURRENT])) {
            memtable.warm(open.iter().map(|(_, key)| *key));
            for &(number, key) in &open {
                ahead[number] = memtable.get_key_value(key).map(|(key, record)| Found::Memory(key, record));
            }
            open.retain(|(number, _)| ahead[*number].is_none());
        }
        let mut blocks = Vec::with_capacity(open.len());
        for run in &layers.runs {
            run.index.warm(open.iter().map(|(_, key)| *key));
            for &(number, key) in &open {
                let Place::Block(handle) = run.index.locate(key) else { continue };
                let Some(block) = self.source.block(&handle) else { return };
                blocks.push((number, key, block));
            }
            Block::warm(blocks.iter().map(|(_, key, block)| (block, *key)));
            for (number, key, block) in blocks.drain(..) {
                ahead[number] = block.position(key).map(|at| Found::Table(block, at));
            }
            open.retain(|(number, _)| ahead[*number].is_none());
        }
    }

    /// Loads a separate value.
    pub(super) fn value(&mut self, reference: &ValueRef) -> Result<Bytes, Stop> {
        Ok(self.block(reference.handle())?.value().clone())
    }

    /// Whether more missing blocks would be loaded with those so far.
    pub(super) fn can_request(&self) -> bool {
        self.held.has_room()
    }

    /// The version of a client's key at a revision.
    pub(super) fn version_at(&mut self, key: &[u8], revision: Revision) -> Result<Option<Found<'a>>, Stop> {
        match self.current(key)? {
            Some(current) if current.exists_at(revision) => Ok(Some(current)),
            Some(_) | None => self.ended_version_at(key, revision),
        }
    }

    /// The version of a client's key at a revision, if a later revision ended it.
    pub(super) fn ended_version_at(
        &mut self,
        key: &[u8],
        revision: Revision,
    ) -> Result<Option<Found<'a>>, Stop> {
        if revision >= self.of.newest.revision {
            return Ok(None);
        }
        self.spend(SEEK_COST);
        let (layers, start) = (self.of.layers, history_key(key, revision.next()));
        // The oldest layer with a later end of the key has the earliest one.
        for run in layers.runs.iter().rev().filter(|run| run.index.meta().revision > revision) {
            if let Some(found) = self.next_ended_in(run, &start)? {
                return Ok(found.exists_at(revision).then_some(found));
            }
        }
        let mut next = layers.memories().rev().filter_map(|it| it.of(&start).iter_from(&start).next());
        let found = next.find(|(key, _)| key.starts_with(without_revision(&start)));
        Ok(found.map(|(key, record)| Found::Memory(key, record)).filter(|it| it.exists_at(revision)))
    }

    /// The first history entry of a run from `start` on, if it has the same client's key.
    fn next_ended_in(&mut self, run: &Run, start: &[u8]) -> Result<Option<Found<'a>>, Stop> {
        let (index, prefix) = (&run.index, without_revision(start));
        let Some(number) = index.block_for(start) else { return Ok(None) };
        let mut block = self.block(index.handle(number))?;
        let mut at = block.lower_bound(start);
        if at == block.len() {
            if number + 1 == index.blocks() || !index.first_key(number + 1).starts_with(prefix) {
                return Ok(None);
            }
            (block, at) = (self.block(index.handle(number + 1))?, 0);
        }
        Ok(block.key(at).starts_with(prefix).then_some(Found::Table(block, at)))
    }

    /// The totals at the end of a revision. The first revision has none.
    pub(super) fn checkpoint(&mut self, revision: Revision) -> Result<Option<Checkpoint>, Stop> {
        let found = self.get(&change_key(revision, LAST_SUB))?;
        Ok(found.and_then(|found| Change::decode(&found.tuple())?.checkpoint))
    }

    /// The number of changes and history entries that were written up to the end of a revision.
    pub(super) fn entries_written(&mut self, revision: Revision) -> Result<Option<u64>, Stop> {
        let Some(found) = self.get(&change_key(revision, LAST_SUB))? else { return Ok(None) };
        let written = |last: Change<'_>| Some(last.checkpoint?.obsolete.keys + u64::from(last.at.sub) + 1);
        Ok(Change::decode(&found.tuple()).and_then(written))
    }

    /// Iterates over entries and tombstones of one kind from `start` to before `end`. It omits the runs that
    /// have nothing from later than revision `after`.
    pub(super) fn cursor<'k>(&mut self, start: &[u8], end: &'k [u8], after: Revision) -> Cursor<'a, 'k> {
        let layers = self.of.layers;
        self.spend(SEEK_COST + start.len());
        let records = |memory: &'a Memory| {
            let mut rest = memory.of(start).iter_from(start);
            Some(Records { first: rest.next()?, rest: Box::new(rest) })
        };
        let runs = layers.runs.iter().take_while(|run| run.index.meta().revision > after);
        Cursor {
            memories: layers.memories().filter_map(records).collect(),
            runs: RunCursor::new(runs, start),
            start: start.to_vec(),
            end,
        }
    }

    /// The number of live keys whose current entries are below an internal key.
    pub(super) fn keys_below(&mut self, bound: &[u8]) -> Result<i64, Stop> {
        let layers = self.of.layers;
        self.spend(SEEK_COST);
        let mut keys: i64 = layers.memories().map(|memory| memory.tally.below(bound)).sum();
        // All runs are asked, so that their missing blocks are loaded together.
        let mut result = Ok(());
        for run in &layers.runs {
            match self.entries_below(run, bound) {
                Ok(entries) => keys = keys.wrapping_add(run.facts.counts.before(entries)),
                Err(stop) => result = Err(stop),
            }
        }
        result.map(|()| keys)
    }

    fn entries_below(&mut self, run: &Run, bound: &[u8]) -> Result<u64, Stop> {
        let Some(number) = run.index.block_for(bound) else { return Ok(0) };
        let Some(start) = run.facts.counts.start_of(number) else { return Ok(u64::MAX) };
        Ok(start.saturating_add(self.block(run.index.handle(number))?.lower_bound(bound) as u64))
    }

    fn block(&mut self, handle: BlockHandle) -> Result<Block, Stop> {
        self.held.get(handle, self.source).ok_or(Stop::Missing)
    }
}

/// The internal keys of the current entries of several keys, each with its number. They share one buffer.
fn current_keys<'k>(
    keys: impl Iterator<Item = &'k [u8]> + Clone,
    buffer: &mut Vec<u8>,
) -> Vec<(usize, &[u8])> {
    buffer.reserve(keys.clone().map(|key| 1 + key.len()).sum());
    for key in keys.clone() {
        buffer.push(CURRENT);
        buffer.extend_from_slice(key);
    }
    let (mut internal, mut rest) = (Vec::with_capacity(AHEAD_KEYS_MAX), &buffer[..]);
    for (number, key) in keys.enumerate() {
        internal.push((number, rest.split_off(..=key.len()).expect("the buffer has all keys")));
    }
    internal
}

/// The remaining records of a memtable.
struct Records<'a> {
    first: (&'a [u8], &'a Record),
    rest: Box<dyn Iterator<Item = (&'a [u8], &'a Record)> + 'a>,
}

impl Records<'_> {
    /// Moves to the next record. Returns whether there is one.
    fn advance(&mut self) -> bool {
        let Some(next) = self.rest.next() else { return false };
        self.first = next;
        true
    }
}

/// A merging iterator over the layers, for one call.
pub(super) struct Cursor<'a, 'k> {
    /// Topmost first.
    memories: Vec<Records<'a>>,
    runs: RunCursor,
    start: Vec<u8>,
    end: &'k [u8],
}

impl<'a> Cursor<'a, '_> {
    /// The next entry or tombstone.
    pub(super) fn next(&mut self, reader: &mut Reader<'a>) -> Result<Option<Found<'a>>, Stop> {
        let fetch = |index: &_, number| reader.held.fetch(index, number, Some(self.end), reader.source);
        if !self.runs.fill(&self.start, Some(self.end), fetch) {
            return Err(Stop::Missing);
        }
        // The first of several equal keys is the topmost.
        let in_memory = self.memories.iter().map(|records| records.first).min_by_key(|(key, _)| *key);
        let order = match (in_memory, self.runs.head()) {
            (Some((key, _)), Some((block, at))) => key.cmp(block.key(at)),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let found = match in_memory {
            Some((key, record)) if order.is_le() => {
                self.memories.retain_mut(|records| records.first.0 != key || records.advance());
                Some(Found::Memory(key, record))
            }
            _ => self.runs.head().map(|(block, at)| Found::Table(block.clone(), at)),
        };
        if order.is_ge() {
            self.runs.advance();
        }
        Ok(found.filter(|found| found.key() < self.end))
    }
}
