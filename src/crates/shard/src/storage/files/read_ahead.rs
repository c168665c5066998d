//! Reads the blocks of a table in order, many with one read. Each is verified when it is taken.

use bytes::Bytes;
use distribkv_env::Env;
use distribkv_state::engine::table::{Block, BlockHandle};

use crate::storage::files::file::{SharedTable, TableReadError};

/// The size of a read, unless a block is longer.
const READ_BYTES: u64 = 512 << 10;

/// A sequential reader of one table.
pub(crate) struct ReadAhead<'a, E: Env> {
    table: &'a SharedTable<E>,
    /// The file offset of `pages`.
    offset: u64,
    pages: Bytes,
}

impl<'a, E: Env> ReadAhead<'a, E> {
    pub(crate) fn new(table: &'a SharedTable<E>) -> Self {
        Self { table, offset: 0, pages: Bytes::new() }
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
        let length = READ_BYTES.min(index.footer().sessions.offset.saturating_sub(handle.offset));
        if length <= u64::from(handle.length) {
            return file.block(handle).await;
        }
        (self.offset, self.pages) = (handle.offset, file.part(handle.offset, length as usize).await?);
        self.buffered(handle).expect("the read starts at the block and is longer")
    }
}

/// Reads and verifies the blocks of a table that end after an offset. `on_read` gets the offset of each read.
pub(crate) async fn check_blocks<E: Env>(
    table: &SharedTable<E>,
    from: u64,
    mut on_read: impl AsyncFnMut(u64),
) -> Result<(), TableReadError> {
    let mut reader = ReadAhead::new(table);
    for handle in (0..table.index.blocks()).map(|number| table.index.handle(number)) {
        if handle.offset + u64::from(handle.length) > from && reader.buffered(handle).transpose()?.is_none() {
            reader.read(handle).await?;
            on_read(handle.offset).await;
        }
    }
    Ok(())
}
