//! Fills the block cache while a table is written, so that the cache is warm when the table is installed.
//!
//! ```text
//!   merge ─► chunk of finished blocks ─► written to the file
//!                  └─► selected blocks: copied, verified, cached under the new table's salt
//!   installed ─► the old table's blocks are evicted, some at a time
//! ```
//!
//! The memtable is released at the installation. Without cached blocks, all reads of its keys would then wait
//! for the disk. So would all changes without heads, because they continue the old version and totals.
//!
//! A new block replaces the cached blocks that contained its keys. If any of them is cached, the new block
//! is inserted, and evicts others if necessary. All other blocks are inserted only while the cache has free
//! space. The history of the etcd keyspace is read less often, and is inserted only while blocks take
//! a small part of the cache.
//!
//! The blocks of a native shard also get their heads. A follower then needs a block only for a write that
//! uses the old value. Unless all data fits, it leaves the cache to the shards that the node leads, and
//! inserts only the successors of blocks that were read.
//!
//! Invariants:
//! - No request reads blocks of a table that is not installed yet.
//! - The cache's size limit also holds while a table is written: new blocks count from their insertion.
//! - Every block is verified before it is cached, like a block that was read from disk.
//!
//! All of this runs on the core of the shard, without file I/O.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_state::engine::table::{Block, BlockHandle, Chunk, TableIndex};
use distribkv_state::mvcc;

use crate::storage::files::cache::SharedCache;

/// The most old blocks that are looked up for a new one. A block of a small run may span a whole larger one.
const REPLACED_BLOCKS_MAX: usize = 64;

/// The replica that writes a table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    System,
    /// Its live keys precede all other entries.
    Keyspace,
    ShardLeader,
    /// `uses_values`: it has had to load a separate value.
    ShardFollower {
        uses_values: bool,
    },
}

/// Inserts the blocks of a new table into the cache.
pub(crate) struct CacheFill {
    cache: SharedCache,
    below: Vec<Rc<TableIndex>>,
    owner: Owner,
    /// The number of the next block of a shard.
    next_block: Cell<usize>,
    is_past_live_keys: Cell<bool>,
}

impl CacheFill {
    /// Creates the filler for a table. `below` are the tables that have its keys now.
    pub(crate) fn new(
        cache: SharedCache,
        below: impl IntoIterator<Item = Rc<TableIndex>>,
        owner: Owner,
    ) -> Self {
        let (next_block, is_past_live_keys) = Default::default();
        Self { cache, below: below.into_iter().collect(), owner, next_block, is_past_live_keys }
    }

    /// Whether the separate values of the table are cached.
    pub(crate) fn takes_values(&self) -> bool {
        let cache = self.cache.borrow();
        self.owner != Owner::ShardFollower { uses_values: false }
            || cache.fits_all
            || cache.heads.bytes() == 0
    }

    /// Caches selected blocks of a chunk.
    pub(crate) fn take(&self, chunk: &Chunk<'_>) {
        for handle in chunk.blocks {
            if self.is_past_live_keys.get() && !self.cache.borrow().has_room_for_history(handle) {
                return;
            }
            let number = self.next_block.replace(self.next_block.get() + 1);
            let bytes = Bytes::copy_from_slice(chunk.block_bytes(handle));
            // A block that fails verification is skipped. The next read of the file reports the damage.
            let Ok(block) = Block::decode(*handle, bytes) else { continue };
            let last = block.entry(block.len() - 1).key;
            self.is_past_live_keys.set(self.owner == Owner::Keyspace && mvcc::live_key(last).is_none());
            let mut cache = self.cache.borrow_mut();
            let is_follower = matches!(self.owner, Owner::ShardFollower { .. });
            let has_heads = (is_follower || self.owner == Owner::ShardLeader)
                && cache.add_heads(handle.table, number, Some(&block));
            let is_wanted = if is_follower && has_heads && !cache.fits_all {
                self.replaces_cached(&block, |old| cache.was_read(old))
            } else {
                cache.has_room(&block) || self.replaces_cached(&block, |old| cache.peek(old).is_some())
            };
            if is_wanted {
                cache.insert_prefetched(block);
            }
        }
    }

    /// Whether a cached block contains keys of this block's range.
    fn replaces_cached(&self, block: &Block, is_kept: impl Fn(&BlockHandle) -> bool) -> bool {
        let (first, last) = (block.entry(0).key, block.entry(block.len() - 1).key);
        self.below.iter().any(|below| match (below.block_for(first), below.block_for(last)) {
            (Some(first), Some(last)) => {
                (first..=last).take(REPLACED_BLOCKS_MAX).any(|at| is_kept(&below.handle(at)))
            }
            (None, _) | (_, None) => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::{Index, ShardId, Term};
    use distribkv_state::engine::table::Section;
    use distribkv_state::engine::{Merge, MergeStep, NoBlocks};
    use distribkv_state::kv::{Command, Config, KvState, Limits, Previous, Resolved, Write};

    use super::*;
    use crate::storage::files::cache::BlockCache;

    const KEYS: u64 = 16;

    /// A state with some keys, each of which fills a block.
    fn state() -> KvState {
        let mut state = KvState::new(Config::new(ShardId(0), Limits::DEFAULT));
        for at in 1..=KEYS {
            let (key, value) = (Bytes::from(format!("{at:04}")), Bytes::from(vec![0; 16_000]));
            let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
            let command = Command::Write { id: None, write };
            let Resolved::Done(base) = state.resolve(&command, &mut NoBlocks) else { panic!("no table yet") };
            assert!(state.apply(Index(at), &command, &base).is_ok());
        }
        state
    }

    /// Writes the state as a table. Returns its index and blocks.
    fn table(state: &mut KvState, salt: u64, cache_fill: &CacheFill) -> (Rc<TableIndex>, Vec<Block>) {
        let mut merge = Merge::new(state.freeze(Term(1), Bytes::new()), None, salt);
        let (mut file, mut blocks) = (Vec::new(), Vec::new());
        loop {
            match merge.step(1 << 20).expect("memory alone is merged") {
                MergeStep::Done => break,
                MergeStep::Again | MergeStep::Block(_) => {}
                MergeStep::Output => {
                    while let Some(chunk) = merge.take_output() {
                        cache_fill.take(&chunk);
                        let block = |handle: &BlockHandle| {
                            Block::decode(*handle, Bytes::copy_from_slice(chunk.block_bytes(handle)))
                        };
                        blocks.extend(chunk.blocks.iter().map(|handle| block(handle).expect("just made")));
                        file.extend_from_slice(chunk.bytes);
                    }
                }
            }
        }
        let footer = merge.footer().expect("it is done").clone();
        let section = |section: &Section| {
            Bytes::copy_from_slice(&file[section.offset as usize..][..section.padded_length() as usize])
        };
        let (index, filter) = (section(&footer.index), section(&footer.filter));
        (Rc::new(TableIndex::open(footer, &index, &filter).expect("just made")), blocks)
    }

    fn kept(cache: &SharedCache, blocks: &[Block]) -> Vec<usize> {
        let cache = cache.borrow();
        (0..blocks.len()).filter(|at| cache.peek(&blocks[*at].handle()).is_some()).collect()
    }

    #[test]
    fn all_blocks_are_cached_while_there_is_room() {
        let cache = BlockCache::new(1 << 30);
        let (_, blocks) = table(&mut state(), 1, &CacheFill::new(Rc::clone(&cache), None, Owner::System));
        assert_eq!(kept(&cache, &blocks).len() as u64, KEYS);
    }

    #[test]
    fn a_follower_with_heads_caches_only_successors_of_read_blocks_unless_all_data_fits() {
        let follower = Owner::ShardFollower { uses_values: false };
        let cached = |owner, fits_all, for_heads| {
            let cache = BlockCache::new(0);
            cache.borrow_mut().resize(1 << 30, for_heads);
            let (below, old) = table(&mut state(), 1, &CacheFill::new(Rc::clone(&cache), None, follower));
            cache.borrow_mut().insert(ShardId(0), old[5].clone());
            cache.borrow_mut().fits_all = fits_all;
            let (_, new) = table(&mut state(), 2, &CacheFill::new(Rc::clone(&cache), Some(below), owner));
            kept(&cache, &new)
        };
        assert_eq!(cached(follower, false, 1 << 30), [5]);
        for all in [
            cached(follower, true, 1 << 30),
            cached(follower, false, 0),
            cached(Owner::ShardLeader, false, 1 << 30),
        ] {
            assert_eq!(all.len() as u64, KEYS);
        }
    }

    #[test]
    fn in_a_full_cache_blocks_replace_cached_ones() {
        let nowhere = CacheFill::new(BlockCache::new(0), None, Owner::System);
        let (below, old) = table(&mut state(), 1, &nowhere);
        let bytes = old[0].memory_bytes();
        let cache = BlockCache::new(4 * bytes + bytes / 2);
        for at in [3, 5, 6, 11] {
            cache.borrow_mut().insert(ShardId(0), old[at].clone());
        }
        let cache_fill = CacheFill::new(Rc::clone(&cache), Some(below), Owner::System);
        let (_, new) = table(&mut state(), 2, &cache_fill);
        let now = kept(&cache, &new);
        assert!(now.iter().all(|at| [3, 5, 6, 11].contains(at)), "{now:?} are kept");
        assert!(now.len() >= 2, "{now:?} are kept");
    }
}
