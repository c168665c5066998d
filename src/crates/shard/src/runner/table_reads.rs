//! The tasks that read a table for a replica or a peer. They return their result and have no access to the
//! runner.

use distribkv_env::Env;

use crate::event::Event;
use crate::route::parcel::{PART_BLOCK_BYTES, PART_BYTES_MAX, TableAsk, TablePart};
use crate::storage::files::GroupFiles;
use crate::storage::files::TableReadError;
use crate::storage::files::load;
use crate::storage::transfer::served::Source;
use crate::turn::BlockLoad;

/// Reads blocks for a replica. It gets none of a replaced table, and requests those of the new one instead.
pub(super) async fn read_blocks<E: Env>(env: &E, files: &GroupFiles<E>, load: BlockLoad) -> Event {
    let BlockLoad { shard, waiter, handles, .. } = load;
    let result = load::read_all(env, files, &handles).await;
    Event::BlocksRead { shard, waiter, result }
}

/// Reads and verifies the part that a peer requested, or the first one if it requested another table.
pub(super) async fn read_part<E: Env>(
    env: &E,
    source: &Source<E>,
    ask: &TableAsk,
) -> Result<TablePart, TableReadError> {
    let named = match source {
        Source::Table(server) => server.file().named_by_salt(),
        Source::Listing(named, _) => *named,
    };
    let offset = if named.generation == ask.generation { ask.offset.min(named.bytes) } else { 0 };
    let offset = offset - offset % PART_BLOCK_BYTES as u64;
    let data = match source {
        Source::Table(server) => server.part(env, offset, PART_BYTES_MAX).await?,
        Source::Listing(_, bytes) => {
            bytes.slice(offset as usize..bytes.len().min(offset as usize + PART_BYTES_MAX))
        }
    };
    let TableAsk { shard, core, number, .. } = *ask;
    Ok(TablePart { shard, core, number, named: named.into(), offset, data })
}
