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
            insert_ranked(order, inputs, number);
            false
        });
        moved.is_empty()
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
