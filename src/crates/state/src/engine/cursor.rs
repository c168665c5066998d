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
    order: Vec<usize>,
    /// The inputs that have advanced since the last [`Self::fill`].
    moved: Vec<usize>,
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
        let Self { inputs, order, moved } = self;
        moved.retain(|&number| {
            let input = &mut inputs[number];
            let index = &input.run.index;
            while input.place.is_none() {
                let next = input.next_block;
                if next >= index.blocks() || end.is_some_and(|end| index.first_key(next) >= end) {
                    return false;
                }
                match fetch(index, next) {
                    Fetched::Missing => return true,
                    Fetched::Skipped => {}
                    Fetched::Block(block) => {
                        let at = if input.is_seeking { block.lower_bound(start) } else { 0 };
                        input.place = (at < block.len()).then_some((block, at));
                    }
                }
                (input.next_block, input.is_seeking) = (next + 1, false);
            }
            // The search begins at the lowest key, because one large run has most of the entries.
            let own = (inputs[number].key(), number);
            let above = order.iter().rposition(|&other| (inputs[other].key(), other) > own);
            order.insert(above.map_or(0, |at| at + 1), number);
            false
        });
        moved.is_empty()
    }

    /// The newest entry with the lowest key, after a successful [`Self::fill`]. It may be beyond the end.
    pub(crate) fn head(&self) -> Option<(&Block, usize)> {
        let (block, at) = self.inputs[*self.order.last()?].place.as_ref()?;
        Some((block, *at))
    }

    /// The entries with the lowest key, newest first, each with its delta.
    pub(super) fn heads(&self) -> impl Iterator<Item = (&Block, usize, i8)> {
        self.order.iter().rev().take(self.equal_heads()).filter_map(|number| {
            let Input { run, next_block, place, .. } = &self.inputs[*number];
            let (block, at) = place.as_ref()?;
            Some((block, *at, run.facts.counts.delta(next_block - 1, *at)))
        })
    }

    /// Moves past the lowest key in all runs.
    pub(crate) fn advance(&mut self) {
        let rest = self.order.len() - self.equal_heads();
        for number in self.order.drain(rest..) {
            self.inputs[number].place.take_if(|(block, at)| {
                *at += 1;
                *at == block.len()
            });
            self.moved.push(number);
        }
    }

    /// The run that is read first, with the number of its next block.
    pub(super) fn first_input(&self) -> Option<(&TableIndex, usize)> {
        self.inputs.first().map(|input| (&*input.run.index, input.next_block))
    }

    fn equal_heads(&self) -> usize {
        let mut keys = self.order.iter().rev().map(|number| self.inputs[*number].key());
        keys.next().map_or(0, |lowest| 1 + keys.take_while(|key| *key == lowest).count())
    }
}
