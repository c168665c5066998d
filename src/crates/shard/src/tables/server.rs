//! Serves a table in verified parts, to a follower or for a backup.
//!
//! ```text
//!   first part ─► header, footer, sessions, filter, index: each verified once ─┬─► blocks: whole, each
//!                                                                              │   verified after its read
//!                 corrupt, or two failed reads in a row ◄──────────────────────┴─► sections: as they are
//! ```
//!
//! A receiver verifies the whole table at the end, and starts again if that fails. If the damage were in the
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
use std::rc::Rc;

use bytes::Bytes;
use distribkv_env::Env;
use distribkv_state::engine::table::{Block, BlockHandle, PAGE_BYTES, TableIndex};

use crate::tables::file::{TableFile, TableReadError, check_frame, read_twice};

const PAGE: u64 = PAGE_BYTES as u64;

/// An open table that is being served.
pub(crate) struct TableServer<E: Env> {
    file: Rc<TableFile<E>>,
    index: Rc<TableIndex>,
    frame: Cell<Frame>,
    /// The last block that is longer than a part. Kept because its parts are requested one after another.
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

    /// Reads the part that starts at `offset`, a page boundary: as many whole blocks as fit into `bytes_max`,
    /// up to `bytes_max` of a longer block, or up to `bytes_max` of the sections after the blocks. Empty at
    /// the end of the file. `None` while the sections are being verified for another request.
    ///
    /// # Errors
    /// The table is corrupt, or reading it failed twice.
    pub(crate) async fn part(
        &self,
        env: &E,
        offset: u64,
        bytes_max: usize,
    ) -> Result<Option<Bytes>, TableReadError> {
        match self.frame.get() {
            Frame::Intact => {}
            Frame::Verifying => return Ok(None),
            Frame::Unverified => self.check_frame(env).await?,
        }
        self.check_index()?;
        let footer = self.index.footer();
        let part = if offset >= footer.sessions.offset {
            let left = usize::try_from(footer.file_length.saturating_sub(offset)).unwrap_or(usize::MAX);
            self.read(env, offset, left.min(bytes_max)).await?
        } else {
            self.blocks(env, offset, bytes_max).await?
        };
        Ok(Some(part))
    }

    async fn check_frame(&self, env: &E) -> Result<(), TableReadError> {
        self.frame.set(Frame::Verifying);
        let checked =
            check_frame(&self.file, &self.index, async |offset, len| self.read(env, offset, len).await);
        let checked = checked.await;
        self.frame.set(if checked.is_ok() { Frame::Intact } else { Frame::Unverified });
        checked
    }

    /// A part of the header and the blocks.
    async fn blocks(&self, env: &E, offset: u64, bytes_max: usize) -> Result<Bytes, TableReadError> {
        if let Some(part) = self.part_of_kept_block(offset, bytes_max) {
            return Ok(part);
        }
        let handles = self.whole_blocks(offset, bytes_max as u64);
        self.check_index()?;
        let first = handles.first().map_or(PAGE, |first| first.offset);
        let end = handles.last().map_or(PAGE, |last| last.offset + u64::from(last.length));
        if offset >= end {
            return self.part_of_long_block(env, offset, bytes_max).await;
        }
        let start = if offset < PAGE { 0 } else { first };
        let bytes = self.read(env, start, length(end - start)).await?;
        if offset < PAGE {
            self.file.check_header(&self.index, &bytes.slice(..PAGE_BYTES))?;
        }
        for handle in handles {
            let at = length(handle.offset - start);
            self.check_block(handle, bytes.slice(at..at + handle.length as usize))?;
        }
        Ok(bytes.slice(length(offset - start)..))
    }

    /// The blocks that end within `bytes_max` bytes after `offset`. The first one may start before it.
    fn whole_blocks(&self, offset: u64, bytes_max: u64) -> Vec<BlockHandle> {
        let first = self.index.block_at(offset).unwrap_or(0);
        let handles = (first..self.index.blocks()).map(|block| self.index.handle(block));
        let end = |handle: &BlockHandle| handle.offset + u64::from(handle.length);
        handles.take_while(|handle| end(handle).saturating_sub(offset) <= bytes_max).collect()
    }

    /// Fails if the mapped index was lost, in which case the handles read from it may be wrong.
    fn check_index(&self) -> Result<(), TableReadError> {
        if self.index.is_lost() { Err(self.file.lost()) } else { Ok(()) }
    }

    /// A part of a block that is longer than a part. Keeps the block in memory for the following parts.
    async fn part_of_long_block(
        &self,
        env: &E,
        offset: u64,
        bytes_max: usize,
    ) -> Result<Bytes, TableReadError> {
        let handle = self.index.handle(self.index.block_at(offset).expect("blocks precede the sessions"));
        self.check_index()?;
        let bytes = self.read(env, handle.offset, handle.length as usize).await?;
        self.check_block(handle, bytes.clone())?;
        *self.long_block.borrow_mut() = Some((handle, bytes));
        Ok(self.part_of_kept_block(offset, bytes_max).expect("the block at this offset was just kept"))
    }

    fn part_of_kept_block(&self, offset: u64, bytes_max: usize) -> Option<Bytes> {
        let mut kept = self.long_block.borrow_mut();
        let has_offset = |handle: &BlockHandle| {
            (handle.offset..handle.offset + u64::from(handle.length)).contains(&offset)
        };
        *kept = kept.take().filter(|(handle, _)| has_offset(handle));
        let (handle, bytes) = kept.as_ref()?;
        let at = length(offset - handle.offset);
        Some(bytes.slice(at..bytes.len().min(at + bytes_max)))
    }

    fn check_block(&self, handle: BlockHandle, bytes: Bytes) -> Result<(), TableReadError> {
        Block::decode(handle, bytes).map(drop).map_err(|source| self.file.damaged(source))
    }

    async fn read(&self, env: &E, offset: u64, len: usize) -> Result<Bytes, TableReadError> {
        read_twice(env, async || self.file.part(offset, len).await).await.0
    }
}

/// Converts a length within a part or a block.
fn length(bytes: u64) -> usize {
    usize::try_from(bytes).expect("no longer than a part or a block")
}
