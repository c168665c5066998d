//! Reads several blocks of a table's file concurrently.
//!
//! A request, or the next entries to apply, may need tens of blocks. Read one after another, each would cost
//! the latency of the disk. The number of blocks per request is bounded by the callers
//! (`LOOK_AHEAD_BLOCKS_MAX`, `RUN_AHEAD_MAX`, the keys of one transaction), the number of concurrent reads
//! here.
//!
//! Invariant: the result has the blocks in the order of their handles, or is the first failure.

use std::rc::Rc;

use distribkv_env::Env;
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_state::engine::table::{Block, BlockHandle};

use crate::tables::file::{SharedTable, TableFile, TableReadError};

/// The most concurrent reads of one request.
const READS_MAX: usize = 32;

/// Reads blocks of a shard's tables. Handles of other tables are ignored.
pub(crate) async fn read_all<E: Env>(
    env: &E,
    tables: &[SharedTable<E>],
    handles: &[BlockHandle],
) -> Result<Vec<Block>, TableReadError> {
    let file_of = |handle: &BlockHandle| {
        tables.iter().map(|table| &table.file).find(|file| file.salt() == handle.table)
    };
    if let [handle] = handles
        && let Some(file) = file_of(handle)
    {
        return Ok(vec![file.block(*handle).await?]);
    }
    let mut blocks = Vec::with_capacity(handles.len());
    for some in handles.chunks(READS_MAX) {
        let reading: Vec<_> =
            some.iter().filter_map(|handle| Some(start(env, file_of(handle)?, *handle))).collect();
        for read in reading {
            blocks.push(read.await.expect("a read task always sends its result")?);
        }
    }
    Ok(blocks)
}

/// Starts to read a block in a separate task.
fn start<E: Env>(
    env: &E,
    file: &Rc<TableFile<E>>,
    handle: BlockHandle,
) -> AnswerReceiver<Result<Block, TableReadError>> {
    let (sender, receiver) = answer();
    let file = Rc::clone(file);
    env.spawn(async move { sender.send(file.block(handle).await) });
    receiver
}
