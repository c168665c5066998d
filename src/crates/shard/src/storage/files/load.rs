//! Reads blocks and values of a group's files concurrently.
//!
//! A request, or the next entries to apply, may need a hundred blocks. Read one after another, each would
//! cost the latency of the disk. Blocks that are close to each other in a file are read together. The callers
//! limit the number of blocks in a request.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use distribkv_env::Env;
use distribkv_env::signal::answer;
use distribkv_state::engine::table::{Block, BlockHandle};

use crate::storage::files::file::{TableFile, TableReadError};
use crate::storage::files::group_files::GroupFiles;

/// The most concurrent tasks of one request.
const TASKS_MAX: usize = 64;
/// Blocks with a gap of at most this size are read together, up to the second size.
const GAP_BYTES_MAX: u64 = 8 << 10;
const JOINED_BYTES_MAX: u64 = 256 << 10;

/// Blocks of one file that one read covers, in order.
struct Read<E: Env> {
    file: Rc<TableFile<E>>,
    blocks: Vec<BlockHandle>,
}

/// Reads and verifies blocks of a group's runs, and values. Blocks of other runs are ignored.
pub async fn read_all<E: Env>(
    env: &E,
    files: &GroupFiles<E>,
    handles: &[BlockHandle],
) -> Result<Vec<Block>, TableReadError> {
    let (mut wanted, mut values) = (BTreeMap::new(), Vec::new());
    for handle in handles {
        let Some(id) = handle.value_id() else {
            wanted.extend(files.run(handle.table).map(|file| (*handle, file)));
            continue;
        };
        let of = files.value_file(id)?;
        let block = of.table.block_of(id).ok_or_else(|| of.file.damaged(of.table.missing(id)))?;
        wanted.insert(block, &of.file);
        values.push((*handle, block, of));
    }
    let mut blocks = BTreeMap::new();
    for read in concurrently(env, join(wanted).into_iter().map(Read::run).collect()).await {
        blocks.extend(read?.into_iter().map(|block| (block.handle(), block)));
    }
    let mut loaded: Vec<Block> = handles.iter().filter_map(|handle| blocks.get(handle).cloned()).collect();
    for (handle, block, of) in values {
        loaded.push(of.table.value(&blocks[&block], handle).map_err(|source| of.file.damaged(source))?);
    }
    Ok(loaded)
}

fn end_of(block: &BlockHandle) -> u64 {
    block.offset + u64::from(block.length)
}

/// Groups blocks into reads.
fn join<E: Env>(wanted: BTreeMap<BlockHandle, &Rc<TableFile<E>>>) -> Vec<Read<E>> {
    let mut reads: Vec<Read<E>> = Vec::new();
    for (block, file) in wanted {
        let is_near = |read: &&mut Read<E>| {
            let (first, last) = (&read.blocks[0], &read.blocks[read.blocks.len() - 1]);
            first.table == block.table
                && (end_of(last)..=end_of(last) + GAP_BYTES_MAX).contains(&block.offset)
                && end_of(&block) - first.offset <= JOINED_BYTES_MAX
        };
        match reads.last_mut().filter(is_near) {
            Some(read) => read.blocks.push(block),
            None => reads.push(Read { file: Rc::clone(file), blocks: vec![block] }),
        }
    }
    reads
}

impl<E: Env> Read<E> {
    async fn run(self) -> Result<Vec<Block>, TableReadError> {
        let (first, last) = (self.blocks[0], self.blocks[self.blocks.len() - 1]);
        if first == last {
            return Ok(vec![self.file.block(first).await?]);
        }
        let bytes = self.file.part(first.offset, (end_of(&last) - first.offset) as usize).await?;
        // Each block gets a copy, because a cached one must not pin the others.
        let decode = |block: &BlockHandle| {
            let own = bytes[(block.offset - first.offset) as usize..][..block.length as usize].to_vec();
            Block::decode(*block, own.into()).map_err(|source| self.file.damaged(source))
        };
        self.blocks.iter().map(decode).collect()
    }
}

/// Runs futures in tasks of their own, some at a time. Returns their results in order.
pub(crate) async fn concurrently<E: Env, T: 'static>(
    env: &E,
    mut futures: Vec<impl Future<Output = T> + 'static>,
) -> Vec<T> {
    let (mut results, mut running) = (Vec::with_capacity(futures.len()), VecDeque::new());
    if futures.len() == 1
        && let Some(only) = futures.pop()
    {
        return vec![only.await];
    }
    let mut rest = futures.into_iter();
    loop {
        for future in rest.by_ref().take(TASKS_MAX - running.len()) {
            let (sender, receiver) = answer();
            env.spawn(async move { sender.send(future.await) });
            running.push_back(receiver);
        }
        let Some(oldest) = running.pop_front() else { return results };
        results.push(oldest.await.expect("a task always sends its result"));
    }
}
