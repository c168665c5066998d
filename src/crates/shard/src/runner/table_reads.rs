//! The tasks that read a table for a replica or a peer. They return their result and have no access to the
//! runner.

use distribkv_env::Env;
use distribkv_log::TableRef;

use crate::event::Event;
use crate::route::parcel::{PART_BLOCK_BYTES, PART_BYTES_MAX, TableAsk, TableName, TablePart};
use crate::tables::server::TableServer;
use crate::tables::{SharedTable, TableReadError, load};
use crate::turn::BlockLoad;

/// Reads blocks for a replica. It gets none of a replaced table, and requests those of the new one instead.
pub(super) async fn read_blocks<E: Env>(env: &E, tables: &[SharedTable<E>], load: BlockLoad) -> Event {
    let BlockLoad { shard, waiter, handles } = load;
    let result = load::read_all(env, tables, &handles).await;
    Event::BlocksRead { shard, waiter, result }
}

/// Reads and verifies the part that a peer requested. `None`: the peer gets no answer, and retries.
pub(super) async fn read_part<E: Env>(
    env: &E,
    server: &TableServer<E>,
    ask: &TableAsk,
) -> Result<Option<TablePart>, TableReadError> {
    let TableRef { index, term, bytes, footer_checksum, .. } = server.file().named();
    let generation = server.file().salt();
    let offset = if generation == ask.generation { ask.offset.min(bytes) } else { 0 };
    let offset = offset - offset % PART_BLOCK_BYTES as u64;
    let data = server.part(env, offset, PART_BYTES_MAX).await?;
    let named = TableName { generation, index, term, bytes, footer_checksum };
    let TableAsk { shard, core, number, .. } = *ask;
    Ok(data.map(|data| TablePart { shard, core, number, named, offset, data }))
}
