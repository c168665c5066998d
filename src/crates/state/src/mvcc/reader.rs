//! Reads internal entries through all layers, within the budget of one call.
//!
//! A read stops if a block is not in memory or the budget is used up. Its caller records its progress as
//! keys and revisions, which stay valid when entries are applied or tables replaced before the next call.

use std::iter::Peekable;

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::answer::Refusal;
use super::blocks::Held;
use super::entries::{
    Change, Checkpoint, LAST_SUB, Version, change_key, current_key, history_key, is_tombstone,
};
use super::layers::{Layers, entry_of};
use super::table::Table;
use crate::engine::BlockSource;
use crate::engine::memtable::Record;
use crate::engine::table::{Block, BlockHandle, EntryRef, Place, TableIndex};

/// The budget of one call, in units of about a nanosecond. A copied byte costs one unit.
pub(super) const STEP_COST: usize = 1 << 20;
/// The cost of visiting an entry.
pub(super) const VISIT_COST: usize = 256;
/// The cost of a search in all layers.
const SEEK_COST: usize = 1024;
/// The blocks that a scan reads ahead.
const READ_AHEAD: usize = 8;

/// Why an operation did not finish in this call.
pub(super) enum Stop {
    /// Blocks have to be loaded.
    Missing,
    /// The budget is used up.
    Budget,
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
    pub(super) fn entry(&self) -> EntryRef<'_> {
        match self {
            Self::Memory(key, record) => entry_of(key, record),
            Self::Table(block, at) => block.entry(*at),
        }
    }

    /// Whether it is a version that was written at or before a revision.
    pub(super) fn exists_at(&self, revision: Revision) -> bool {
        let entry = self.entry();
        !is_tombstone(&entry) && entry.mod_revision <= revision
    }

    pub(super) fn version(&self) -> Version {
        let entry = self.entry();
        let data = match self {
            Self::Memory(_, record) => record.view().map_or_else(Bytes::new, |view| view.value().clone()),
            Self::Table(block, _) => block.detached(entry.value),
        };
        Version::of(&entry, data)
    }
}

/// Read access for one call.
pub(super) struct Reader<'a> {
    pub(super) layers: &'a Layers,
    source: &'a mut dyn BlockSource,
    held: &'a mut Held,
    budget: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(
        layers: &'a Layers,
        source: &'a mut dyn BlockSource,
        held: &'a mut Held,
        budget: usize,
    ) -> Self {
        held.receive(source);
        Self { layers, source, held, budget }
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
        let layers = self.layers;
        self.spend(SEEK_COST);
        if let Some((key, record)) = layers.memories().find_map(|memory| memory.of(key).get_key_value(key)) {
            return Ok(matches!(record, Record::Live(_)).then_some(Found::Memory(key, record)));
        }
        for table in &layers.tables {
            let Place::Block(handle) = table.index.locate(key) else { continue };
            let block = self.block(handle)?;
            if let Some(at) = block.position(key) {
                return Ok((!is_tombstone(&block.entry(at))).then_some(Found::Table(block, at)));
            }
        }
        Ok(None)
    }

    /// The version of a client's key at a revision.
    pub(super) fn version_at(&mut self, key: &[u8], revision: Revision) -> Result<Option<Found<'a>>, Stop> {
        match self.get(&current_key(key))? {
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
        if revision >= self.layers.newest {
            return Ok(None);
        }
        let (start, end) = (history_key(key, revision.next()), history_key(key, Revision(u64::MAX)));
        Ok(self.first(&start, &end, revision)?.filter(|found| found.exists_at(revision)))
    }

    /// The totals at the end of a revision. The first revision has none.
    pub(super) fn checkpoint(&mut self, revision: Revision) -> Result<Option<Checkpoint>, Stop> {
        let found = self.get(&change_key(revision, LAST_SUB))?;
        Ok(found.and_then(|found| Change::decode(&found.entry())?.checkpoint))
    }

    /// The first entry of a [cursor](Self::cursor), without reading ahead.
    pub(super) fn first(
        &mut self,
        start: &[u8],
        end: &[u8],
        after: Revision,
    ) -> Result<Option<Found<'a>>, Stop> {
        Cursor { read_ahead: 0, ..self.cursor(start, end, after) }.next(self)
    }

    /// Iterates over entries and tombstones of one kind from `start` to before `end`. It omits the tables
    /// that have nothing from later than revision `after`.
    pub(super) fn cursor<'k>(&mut self, start: &'k [u8], end: &'k [u8], after: Revision) -> Cursor<'a, 'k> {
        let layers = self.layers;
        self.spend(SEEK_COST + start.len());
        let memories = layers.memories().map(|memory| {
            let records: Records<'a> = Box::new(memory.of(start).iter_from(start));
            Source::Memory(records.peekable())
        });
        let tables = layers.tables.iter().map(|table| &*table.index);
        let tables = tables.filter(|index| index.meta().revision > after).map(|index| {
            Source::Table(TableCursor { index, next_block: index.block_for(start).unwrap_or(0), place: None })
        });
        Cursor { sources: memories.chain(tables).collect(), start, end, read_ahead: READ_AHEAD }
    }

    /// The number of live keys whose current entries are below an internal key.
    pub(super) fn keys_below(&mut self, bound: &[u8]) -> Result<i64, Stop> {
        let layers = self.layers;
        self.spend(SEEK_COST);
        let mut keys: i64 = layers.memories().map(|memory| memory.tally.below(bound)).sum();
        for table in &layers.tables {
            keys = keys.wrapping_add(table.counts.before(self.entries_below(table, bound)?));
        }
        Ok(keys)
    }

    fn entries_below(&mut self, table: &Table, bound: &[u8]) -> Result<u64, Stop> {
        let Some(number) = table.index.block_for(bound) else { return Ok(0) };
        let Some(start) = table.counts.start_of(number) else { return Ok(u64::MAX) };
        Ok(start.saturating_add(self.block(table.index.handle(number))?.lower_bound(bound) as u64))
    }

    fn block(&mut self, handle: BlockHandle) -> Result<Block, Stop> {
        self.held.get(handle, self.source).ok_or(Stop::Missing)
    }
}

type Records<'a> = Box<dyn Iterator<Item = (&'a [u8], &'a Record)> + 'a>;

/// A merging iterator over the layers, for one call.
pub(super) struct Cursor<'a, 'k> {
    /// Topmost first.
    sources: Vec<Source<'a>>,
    start: &'k [u8],
    end: &'k [u8],
    read_ahead: usize,
}

enum Source<'a> {
    Memory(Peekable<Records<'a>>),
    Table(TableCursor<'a>),
}

struct TableCursor<'a> {
    index: &'a TableIndex,
    next_block: usize,
    /// The next entry, if its block is loaded.
    place: Option<(Block, usize)>,
}

impl<'a> Cursor<'a, '_> {
    /// The next entry or tombstone.
    pub(super) fn next(&mut self, reader: &mut Reader<'a>) -> Result<Option<Found<'a>>, Stop> {
        for source in &mut self.sources {
            if let Source::Table(table) = source {
                table.load(reader, self.start..self.end, self.read_ahead)?;
            }
        }
        // The first of several equal keys is the topmost.
        let heads = self.sources.iter_mut().filter_map(Source::peek);
        let lowest = heads.min_by(|one, other| one.entry().key.cmp(other.entry().key));
        let Some(found) = lowest.filter(|found| found.entry().key < self.end) else { return Ok(None) };
        let key = found.entry().key;
        self.sources.iter_mut().for_each(|source| source.skip(key));
        Ok(Some(found))
    }
}

impl<'a> Source<'a> {
    fn peek(&mut self) -> Option<Found<'a>> {
        match self {
            Self::Memory(records) => records.peek().map(|(key, record)| Found::Memory(key, record)),
            Self::Table(table) => table.place.clone().map(|(block, at)| Found::Table(block, at)),
        }
    }

    /// Advances if the next entry has this key.
    fn skip(&mut self, key: &[u8]) {
        match self {
            Self::Memory(records) => drop(records.next_if(|(own, _)| *own == key)),
            Self::Table(table) => {
                let Some((block, at)) = &mut table.place else { return };
                *at += usize::from(block.entry(*at).key == key);
                if *at == block.len() {
                    table.place = None;
                }
            }
        }
    }
}

impl TableCursor<'_> {
    /// Loads the block of the next entry, unless the table has no more of these keys.
    fn load(
        &mut self,
        reader: &mut Reader<'_>,
        keys: std::ops::Range<&[u8]>,
        read_ahead: usize,
    ) -> Result<(), Stop> {
        let index = self.index;
        let is_wanted = |number: &usize| *number < index.blocks() && index.first_key(*number) < keys.end;
        while self.place.is_none() && is_wanted(&self.next_block) {
            let Ok(block) = reader.block(index.handle(self.next_block)) else {
                let ahead = (self.next_block + 1..).take(read_ahead).take_while(is_wanted);
                ahead.for_each(|number| drop(reader.block(index.handle(number))));
                return Err(Stop::Missing);
            };
            self.next_block += 1;
            let at = block.lower_bound(keys.start);
            self.place = (at < block.len()).then_some((block, at));
        }
        Ok(())
    }
}
