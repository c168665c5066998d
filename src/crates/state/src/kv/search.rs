//! Finds the tuples of keys in the runs, newest first: by filter and index, then in the heads or in the
//! block.

use bytes::Bytes;

use super::base::{Needed, TableEntry};
use super::steps::Steps;
use super::store::Store;
use crate::engine::BlockSource;
use crate::engine::heads::Lookup;
use crate::engine::table::{Block, BlockHandle, TableIndex};

/// Finds the entry of one key without an allocation. The error is a block that is not cached.
pub(super) fn find(
    store: &Store,
    key: &Bytes,
    needed: Needed,
    source: &mut impl BlockSource,
) -> Result<Option<TableEntry>, BlockHandle> {
    for index in store.runs().iter().map(|run| &run.index).filter(|index| index.may_contain(key)) {
        let Some(number) = index.block_for(key) else { continue };
        let handle = index.handle(number);
        let heads = if needed == Needed::Head { source.heads(index.salt()) } else { None };
        match heads.and_then(|heads| heads.borrow().find(number, handle, key)) {
            Some(Lookup::Live(head)) => return Ok(Some(TableEntry::of_head(key.clone(), head))),
            Some(Lookup::Deleted) => return Ok(None),
            Some(Lookup::Absent) => continue,
            None => {}
        }
        let block = cached(handle, needed, source)?;
        if let Some(tuple) = block.position(key).map(|at| block.tuple(at)) {
            return Ok((!tuple.is_tombstone()).then(|| TableEntry::new(key.clone(), &block, &tuple, needed)));
        }
    }
    Ok(None)
}

fn cached(handle: BlockHandle, needed: Needed, source: &mut impl BlockSource) -> Result<Block, BlockHandle> {
    let block = source.block(&handle);
    if block.is_none() && needed == Needed::Head {
        source.head_missed();
    }
    block.ok_or(handle)
}

/// Fails with the distinct handles, if there are any.
pub(super) fn none_of(mut missing: Vec<BlockHandle>) -> Result<(), Vec<BlockHandle>> {
    missing.sort_unstable();
    missing.dedup();
    if missing.is_empty() { Ok(()) } else { Err(missing) }
}

/// A search for many keys. Each step runs for all of them, so that the misses of the CPU's cache overlap.
pub(super) struct Search<'a> {
    keys: &'a [(&'a Bytes, Needed)],
    /// The numbers of the keys that no run has decided yet.
    open: Vec<usize>,
    /// For each live key that was found in a small block: that block, and the number of its tuple.
    pub(super) tuples: Vec<Option<(Block, usize)>>,
    /// The other live keys, by their numbers.
    pub(super) entries: Vec<(usize, TableEntry)>,
    missing: Vec<BlockHandle>,
    missing_large: Vec<BlockHandle>,
}

/// The number of a key, and that of the block that may have it.
type Candidate = (usize, usize);

impl<'a> Search<'a> {
    /// A search for the keys with the numbers in `open`.
    pub(super) fn new(keys: &'a [(&'a Bytes, Needed)], open: Vec<usize>) -> Self {
        let (entries, missing, missing_large) = Default::default();
        Self { keys, open, tuples: vec![None; keys.len()], entries, missing, missing_large }
    }

    /// Searches all runs. Fails with the blocks to load; with `steps`, only a few of them are large.
    pub(super) fn run(
        mut self,
        store: &Store,
        mut steps: Option<&mut Steps>,
        source: &mut impl BlockSource,
    ) -> Result<Self, Vec<BlockHandle>> {
        for run in store.runs() {
            let candidates = self.locate(&run.index);
            let candidates = self.search_heads(&run.index, candidates, source);
            self.search_blocks(&run.index, &candidates, steps.as_deref_mut(), source);
        }
        none_of(std::mem::take(&mut self.missing))?;
        if let Some(steps) = steps {
            steps.request(std::mem::take(&mut self.missing_large), store.limits())?;
        }
        Ok(self)
    }

    /// Takes the open keys that a run may have.
    fn locate(&mut self, index: &TableIndex) -> Vec<Candidate> {
        let key = |number: &usize| &self.keys[*number].0[..];
        index.warm(self.open.iter().map(key));
        let passed: Vec<_> = self.open.extract_if(.., |number| index.may_contain(key(number))).collect();
        let mut candidates = Vec::with_capacity(passed.len());
        for (block, number) in index.blocks_for(passed.iter().map(key)).into_iter().zip(passed) {
            match block {
                Some(block) => candidates.push((number, block)),
                None => self.open.push(number),
            }
        }
        candidates
    }

    /// Returns the candidates that need their block.
    fn search_heads(
        &mut self,
        index: &TableIndex,
        mut candidates: Vec<Candidate>,
        source: &impl BlockSource,
    ) -> Vec<Candidate> {
        let Some(heads) = source.heads(index.salt()) else { return candidates };
        let heads = heads.borrow();
        let own: Vec<_> =
            candidates.extract_if(.., |(number, _)| self.keys[*number].1 == Needed::Head).collect();
        heads.warm(own.iter().map(|(_, block)| *block));
        for (number, block) in own {
            let key = self.keys[number].0;
            match heads.find(block, index.handle(block), key) {
                Some(Lookup::Live(head)) => {
                    self.entries.push((number, TableEntry::of_head(key.clone(), head)))
                }
                Some(Lookup::Deleted) => {}
                Some(Lookup::Absent) => self.open.push(number),
                None => candidates.push((number, block)),
            }
        }
        candidates
    }

    fn search_blocks(
        &mut self,
        index: &TableIndex,
        candidates: &[Candidate],
        mut steps: Option<&mut Steps>,
        source: &mut impl BlockSource,
    ) {
        let mut blocks = Vec::with_capacity(candidates.len());
        for &(number, block) in candidates {
            let ((key, needed), handle) = (self.keys[number], index.handle(block));
            match &mut steps {
                Some(steps) if !Steps::outlasts_step(&handle) => match steps.look_up(handle, key, source) {
                    Some(Lookup::Live(entry)) => self.entries.push((number, entry)),
                    Some(Lookup::Deleted) => {}
                    Some(Lookup::Absent) => self.open.push(number),
                    None => self.missing_large.push(handle),
                },
                _ => match cached(handle, needed, source) {
                    Ok(block) => blocks.push((number, block)),
                    Err(handle) => self.missing.push(handle),
                },
            }
        }
        Block::warm(blocks.iter().map(|(number, block)| (block, &self.keys[*number].0[..])));
        for (number, block) in blocks {
            match block.position(self.keys[number].0) {
                Some(at) => self.tuples[number] = (!block.tuple(at).is_tombstone()).then_some((block, at)),
                None => self.open.push(number),
            }
        }
    }
}
