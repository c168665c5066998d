//! Reads several runs as one sorted sequence. Merges and the scans of both state machines use it.

use std::rc::Rc;

use super::run::Run;
use super::table::{Block, TableIndex};

/// The answer to a cursor's request for a block.
pub(crate) enum Fetched {
    Block(Block),
    /// The block is not in memory. The cursor requests it again.
    Missing,
    /// The cursor continues without the block's entries.
    Skipped,
}

/// A position in several runs.
pub(crate) struct RunCursor {
    /// Newest first.
    inputs: Vec<Input>,
    /// The inputs whose next entry is loaded. The last has the lowest key, and is the newest with that key.
    order: Vec<Rank>,
    /// The inputs that have advanced since the last [`Self::fill`].
    moved: Vec<usize>,
}

/// An input in the order of the next keys.
struct Rank {
    input: usize,
    /// Whether the input before it has the same key.
    is_tied: bool,
}

struct Input {
    run: Rc<Run>,
    next_block: usize,
    /// The next entry, if its block is loaded.
    place: Option<(Block, usize)>,
    /// Whether no block was loaded yet.
    is_seeking: bool,
}

impl Input {
    fn key(&self) -> &[u8] {
        self.place.as_ref().map_or(&[], |(block, at)| block.key(*at))
    }

    /// Loads the next entry, if the run has one. Returns false if its block is missing.
    fn load(
        &mut self,
        start: &[u8],
        end: Option<&[u8]>,
        fetch: &mut impl FnMut(&TableIndex, usize) -> Fetched,
    ) -> bool {
        let index = &self.run.index;
        while self.place.is_none() {
            let next = self.next_block;
            if next >= index.blocks() || end.is_some_and(|end| index.first_key(next) >= end) {
                break;
            }
            match fetch(index, next) {
                Fetched::Missing => return false,
                Fetched::Skipped => {}
                Fetched::Block(block) => {
                    let at = if self.is_seeking { block.lower_bound(start) } else { 0 };
                    self.place = (at < block.len()).then_some((block, at));
                }
            }
            self.next_block += 1;
            self.is_seeking = false;
        }
        true
    }

    /// Moves past the next entry, and drops its block if that was the last one.
    fn step(&mut self) {
        let Some((block, at)) = &mut self.place else { return };
        *at += 1;
        if *at == block.len() {
            self.place = None;
        }
    }
}

impl RunCursor {
    /// A cursor at the first key from `start` on. The runs are newest first.
    pub(crate) fn new<'a>(runs: impl Iterator<Item = &'a Rc<Run>>, start: &[u8]) -> Self {
        let input = |run: &Rc<Run>| {
            let next_block = run.index.block_for(start).unwrap_or(0);
            Input { run: Rc::clone(run), next_block, place: None, is_seeking: true }
        };
        let inputs: Vec<Input> = runs.map(input).collect();
        Self { order: Vec::with_capacity(inputs.len()), moved: (0..inputs.len()).collect(), inputs }
    }

    /// Loads the next entry of each run. `start` is that of [`Self::new`]; blocks from `end` on are not
    /// needed. Returns false if a block is missing. It asks for the missing blocks of all runs.
    pub(crate) fn fill(
        &mut self,
        start: &[u8],
        end: Option<&[u8]>,
        mut fetch: impl FnMut(&TableIndex, usize) -> Fetched,
    ) -> bool {
        // The inputs that still miss a block stay at the front of `moved`, which needs no allocation.
        let mut missing = 0;
        for at in 0..self.moved.len() {
            let number = self.moved[at];
            let input = &mut self.inputs[number];
            if !input.load(start, end, &mut fetch) {
                self.moved[missing] = number;
                missing += 1;
            } else if input.place.is_some() {
                insert_ranked(&mut self.order, &self.inputs, number);
            }
        }
        self.moved.truncate(missing);
        missing == 0
    }

    /// The newest entry with the lowest key, after a successful [`Self::fill`]. It may be beyond the end.
    pub(crate) fn head(&self) -> Option<(&Block, usize)> {
        let (block, at) = self.inputs[self.order.last()?.input].place.as_ref()?;
        Some((block, *at))
    }

    /// The entries with the lowest key, newest first, each with its delta.
    pub(super) fn heads(&self) -> impl Iterator<Item = (&Block, usize, i8)> {
        self.order.iter().rev().take(self.equal_heads()).filter_map(|rank| {
            let Input { run, next_block, place, .. } = &self.inputs[rank.input];
            let (block, at) = place.as_ref()?;
            Some((block, *at, run.facts.counts.delta(next_block - 1, *at)))
        })
    }

    /// Moves past the lowest key in all runs.
    pub(crate) fn advance(&mut self) {
        let rest = self.order.len() - self.equal_heads();
        for Rank { input: number, .. } in self.order.drain(rest..) {
            self.inputs[number].step();
            self.moved.push(number);
        }
    }

    /// The run that is read first, with the number of its next block.
    pub(super) fn first_input(&self) -> Option<(&TableIndex, usize)> {
        self.inputs.first().map(|input| (&*input.run.index, input.next_block))
    }

    fn equal_heads(&self) -> usize {
        self.order.iter().rev().position(|rank| !rank.is_tied).map_or(0, |tied| tied + 1)
    }
}

/// Inserts an input into the order. The search begins at the lowest key, because one large run has most of
/// the entries.
fn insert_ranked(order: &mut Vec<Rank>, inputs: &[Input], number: usize) {
    let key = inputs[number].key();
    let (mut at, mut is_tied, mut is_next_tied) = (order.len(), false, false);
    for other in order.iter().rev() {
        let by_key = inputs[other.input].key().cmp(key);
        if by_key.then(other.input.cmp(&number)).is_gt() {
            is_tied = by_key.is_eq();
            break;
        }
        is_next_tied = by_key.is_eq();
        at -= 1;
    }
    if let Some(next) = order.get_mut(at) {
        next.is_tied = is_next_tied;
    }
    order.insert(at, Rank { input: number, is_tied });
}
