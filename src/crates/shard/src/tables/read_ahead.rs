//! Reads the blocks of a table in order, many with one read. Each is verified when it is taken.

use bytes::Bytes;
use distribkv_env::Env;
use distribkv_state::engine::table::{Block, BlockHandle};

use crate::tables::file::{SharedTable, TableReadError};

/// A sequential reader of one table.
pub(crate) struct ReadAhead<'a, E: Env> {
    table: &'a SharedTable<E>,
    read_bytes: u64,
    /// The file offset of `pages`.
    offset: u64,
    pages: Bytes,
}

impl<'a, E: Env> ReadAhead<'a, E> {
    /// A reader that reads `read_bytes` at a time, a multiple of the page size, but at least one block.
    pub(crate) fn new(table: &'a SharedTable<E>, read_bytes: u64) -> Self {
        Self { table, read_bytes, offset: 0, pages: Bytes::new() }
    }

    pub(crate) fn salt(&self) -> u64 {
        self.table.file.salt()
    }

    /// Returns a block if the last read includes it.
    pub(crate) fn buffered(&self, handle: BlockHandle) -> Option<Result<Block, TableReadError>> {
        let start = usize::try_from(handle.offset.checked_sub(self.offset)?).ok()?;
        let bytes = self.pages.slice_ref(self.pages.get(start..)?.get(..handle.length as usize)?);
        Some(Block::decode(handle, bytes).map_err(|source| self.table.file.damaged(source)))
    }

    /// Reads a block together with the following ones.
    pub(crate) async fn read(&mut self, handle: BlockHandle) -> Result<Block, TableReadError> {
        let SharedTable { file, index } = self.table;
        let length = self.read_bytes.min(index.footer().sessions.offset.saturating_sub(handle.offset));
        if length <= u64::from(handle.length) {
            return file.block(handle).await;
        }
        (self.offset, self.pages) = (handle.offset, file.part(handle.offset, length as usize).await?);
        self.buffered(handle).expect("the read starts at the block and is longer")
    }
}
