//! Serves a table in verified parts, to a follower or for a backup.
//!
//! ```text
//!   first part ─► header, footer, sessions, filter, index: each verified once ─┬─► blocks: each is
//!                                                                              │   verified after its read
//!                 corrupt, or two failed reads in a row ◄──────────────────────┴─► sections: as they are
//! ```
//!
//! A receiver verifies the whole table too, and starts again if that fails. If the damage were in the
//! served file, every attempt would fail, and no other node would learn the cause: a table that is rarely
//! read stays in use until it is replaced. So the server verifies what it sends.
//!
//! Invariants:
//! - No byte of a block is returned before the checksum of that block is verified after its read. Other bytes
//!   are returned only after all sections were found intact since the server was created.
//! - A failed read is retried once before it is reported.
//! - The table stays open while it is served, even if its file is removed.
//!
//! A server runs on the core of its caller. The caller handles the damage that it reports.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_env::Env;
use distribkv_state::engine::table::{Block, BlockHandle, PAGE_BYTES, TableIndex};

use crate::storage::files::file::{TableFile, TableReadError, check_frame};

/// The polling interval of a request while another one verifies the sections.
const VERIFYING_WAIT: Duration = Duration::from_millis(1);

/// An open table that is being served.
pub(crate) struct TableServer<E: Env> {
    file: Rc<TableFile<E>>,
    index: Rc<TableIndex>,
    frame: Cell<Frame>,
    /// The last block that is longer than a part, because its parts are requested one after another.
    long_block: RefCell<Option<(BlockHandle, Bytes)>>,
}

/// The verification of everything in the table except its blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Frame {
    Unverified,
    Verifying,
    Intact,
}

impl<E: Env> TableServer<E> {
    pub(crate) fn new(file: Rc<TableFile<E>>, index: Rc<TableIndex>) -> Self {
        assert_eq!(
            file.salt(),
            index.salt(),
            "{} is served with the index of another table",
            file.path().display()
        );
        Self { file, index, frame: Cell::new(Frame::Unverified), long_block: RefCell::default() }
    }

    pub(crate) fn file(&self) -> &Rc<TableFile<E>> {
        &self.file
    }

    /// Reads `bytes_max` bytes from `offset` on, or fewer at the end of the file.
    ///
    /// # Errors
    /// The table is corrupt, or reading it failed twice.
    pub(crate) async fn part(&self, env: &E, offset: u64, bytes_max: usize) -> Result<Bytes, TableReadError> {
        while self.frame.get() == Frame::Verifying {
            env.sleep(VERIFYING_WAIT).await;
        }
        if self.frame.get() == Frame::Unverified {
            self.check_frame().await?;
        }
        let end = self.index.footer().file_length.min(offset.saturating_add(bytes_max as u64)).max(offset);
        let blocks = self.blocks_in(offset..end);
        self.check_index()?;
        if let Some((handle, bytes)) = &*self.long_block.borrow()
            && blocks == [*handle]
            && handle.offset <= offset
            && end <= end_of(handle)
        {
            return Ok(bytes.slice(length(offset - handle.offset)..length(end - handle.offset)));
        }
        // The read covers the first and the last block whole, so that they can be verified.
        let start = blocks.first().map_or(offset, |first| first.offset.min(offset));
        let bytes = self.file.part(start, length(blocks.last().map_or(end, end_of).max(end) - start)).await?;
        if start == 0 && bytes.len() >= PAGE_BYTES {
            self.file.check_header(&self.index, &bytes.slice(..PAGE_BYTES))?;
        }
        for handle in blocks {
            let block = bytes.slice(length(handle.offset - start)..length(end_of(&handle) - start));
            Block::decode(handle, block.clone()).map_err(|source| self.file.damaged(source))?;
            *self.long_block.borrow_mut() = (block.len() > bytes_max).then_some((handle, block));
        }
        Ok(bytes.slice(length(offset - start)..length(end - start)))
    }

    async fn check_frame(&self) -> Result<(), TableReadError> {
        self.frame.set(Frame::Verifying);
        let checked =
            check_frame(&self.file, &self.index, async |offset, len| self.file.part(offset, len).await);
        let checked = checked.await;
        self.frame.set(if checked.is_ok() { Frame::Intact } else { Frame::Unverified });
        checked
    }

    /// The blocks that overlap a part of the file.
    fn blocks_in(&self, part: Range<u64>) -> Vec<BlockHandle> {
        let first = self.index.block_at(part.start).unwrap_or(0);
        let handles = (first..self.index.blocks()).map(|block| self.index.handle(block));
        handles
            .take_while(|handle| handle.offset < part.end)
            .filter(|handle| end_of(handle) > part.start)
            .collect()
    }

    /// Fails if the mapped index was lost, in which case the handles read from it may be wrong.
    fn check_index(&self) -> Result<(), TableReadError> {
        if self.index.is_lost() { Err(self.file.lost()) } else { Ok(()) }
    }
}

/// Converts a length within a part or a block.
fn length(bytes: u64) -> usize {
    usize::try_from(bytes).expect("no longer than a part or a block")
}

fn end_of(block: &BlockHandle) -> u64 {
    block.offset + u64::from(block.length)
}
