//! Copies the live records of neighbouring value files into one, without decompressing them.
//!
//! Invariant: the new file has every marked id of its range, or the collection fails.

use std::rc::Rc;

use super::writer::ValueWriter;
use super::{LiveValues, ValueTable, handle_of};
use crate::engine::step::{MergeError, MergeStep};
use crate::engine::sums::Sums;
use crate::engine::table::{Block, TableId, TableWriter};

/// A collection in progress.
pub(in crate::engine) struct Collection {
    /// In the order of their ids. Not empty.
    inputs: Vec<Rc<ValueTable>>,
    live_values: Option<Rc<LiveValues>>,
    next_input: usize,
    next_block: usize,
    /// The values that were copied from the current input.
    copied: u64,
    /// Whether a block was skipped, so that values are missing.
    is_lossy: bool,
    last_id: Option<u64>,
    writer: ValueWriter,
}

impl Collection {
    pub(in crate::engine) fn new(
        inputs: Vec<Rc<ValueTable>>,
        live_values: Option<Rc<LiveValues>>,
        id: TableId,
    ) -> Self {
        assert!(!inputs.is_empty(), "a collection without inputs");
        let writer = ValueWriter::new(id);
        Self {
            inputs,
            live_values,
            next_input: 0,
            next_block: 0,
            copied: 0,
            is_lossy: false,
            last_id: None,
            writer,
        }
    }

    pub(in crate::engine) fn writer(&self) -> &TableWriter {
        &self.writer.table
    }

    pub(in crate::engine) fn writer_mut(&mut self) -> &mut TableWriter {
        &mut self.writer.table
    }

    /// Requests the next block. Returns `None` once it has finished the writer.
    pub(in crate::engine) fn step(&mut self) -> Result<Option<MergeStep>, MergeError> {
        while let Some(input) = self.inputs.get(self.next_input) {
            if self.next_block < input.index.blocks() {
                return Ok(Some(MergeStep::Block(input.index.handle(self.next_block))));
            }
            let live = self.live_values.as_ref().and_then(|live_values| live_values.live_in(&input.ids));
            let wanted = live.unwrap_or(input.content()).values;
            let found = std::mem::take(&mut self.copied);
            if wanted != found && !self.is_lossy {
                let [wanted, found] = [wanted, found].map(|keys| Sums { keys, ..Sums::default() });
                return Err(MergeError { wanted, found });
            }
            self.next_input += 1;
            self.next_block = 0;
        }
        let (first, last) = (&self.inputs[0], &self.inputs[self.inputs.len() - 1]);
        self.writer.finish(first.ids.start..last.ids.end, last.index.meta());
        Ok(None)
    }

    /// Copies the live records of the requested block, or skips it.
    pub(in crate::engine) fn feed(&mut self, block: Option<&Block>) {
        self.next_block += 1;
        self.is_lossy |= block.is_none();
        let ids = self.inputs[self.next_input].ids();
        let live_values = self.live_values.as_ref().filter(|live_values| live_values.live_in(&ids).is_some());
        for record in block.into_iter().flat_map(Block::iter) {
            // A record that is malformed or out of order is left out, which the count detects.
            let id = handle_of(&record).and_then(|handle| handle.value_id());
            let id = id.filter(|id| ids.contains(id) && Some(*id) > self.last_id);
            if id.is_some_and(|id| live_values.is_none_or(|live_values| live_values.is_live(id))) {
                self.writer.push(&record);
                (self.last_id, self.copied) = (id, self.copied + 1);
            }
        }
    }
}
