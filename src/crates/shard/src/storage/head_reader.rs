//! Reads runs in order for the heads that they lack: after a start, a fetch, or a lack of memory.
//!
//! A replay of the log usually comes first, because a short one needs few blocks. If its misses so far
//! predict that it takes longer than reading all runs, it waits for the heads instead.
//!
//! A block that cannot be read or verified gets no heads. A request that needs it, or the scrub, reports it.

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_cluster::place::GroupKind;
use distribkv_env::{Env, Instant};
use distribkv_state::engine::table::{Block, BlockHandle};

use crate::storage::files::SharedTable;
use crate::storage::group_work::GroupWork;
use crate::storage::shared::Shared;

/// The most shards of a core that read at once, and the size of a read. Decoding it takes about 0.5 ms.
const TASKS_MAX: usize = 4;
const READ_BYTES_MAX: usize = 1 << 20;
/// A longer block has a single tuple, which is not worth its read.
const BLOCK_BYTES_MAX: u32 = 32 << 10;
/// A miss costs at least as much as this number of blocks in order. On a virtual disk, it is two to four.
const MISS_BLOCKS: u64 = 2;
/// The first misses predict little, because the keys may be few. They must cost this fraction of the reading.
const SAMPLE_SHARE: u64 = 24;
/// After a replay, the reader rests for this fraction of its time, while other cores finish theirs.
const REST_SHARE: u32 = 3;
const REST_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct HeadReader {
    /// The blocks that were left to read at the last check.
    pub(super) pending_blocks: u64,
    rests_until: Instant,
    replay_began: Option<Instant>,
}

/// The replay of all shards of a core, in entries.
#[derive(Default)]
struct Replay {
    applied: u64,
    remaining: u64,
}

impl Replay {
    fn is_quicker_with_heads(&self, misses: u64, pending_blocks: u64) -> bool {
        let cost = misses * MISS_BLOCKS;
        cost >= pending_blocks / SAMPLE_SHARE
            && cost.saturating_mul(self.remaining) / self.applied.max(1) > pending_blocks
    }
}

impl HeadReader {
    fn note_replay(&mut self, is_replaying: bool, now: Instant) {
        if is_replaying {
            self.replay_began.get_or_insert(now);
        } else if let Some(began) = self.replay_began.take() {
            let rest = (now.since(began) / REST_SHARE).min(REST_MAX);
            self.rests_until = self.rests_until.max(now + rest);
        }
    }

    /// Starts the tasks that are due. Returns the shards that no longer wait.
    pub(super) fn check<E: Env>(
        &mut self,
        groups: &mut [GroupWork<'_, E>],
        shared: &Rc<Shared<E>>,
        now: Instant,
    ) -> Vec<ShardId> {
        // The memory may soon be short again.
        if std::mem::take(&mut shared.cache.borrow_mut().heads.were_dropped) {
            self.rests_until = now + shared.config.snapshots.every;
        }
        self.pending_blocks = groups.iter().map(pending_blocks).sum();
        let mut replay = Replay::default();
        for group in groups.iter().filter(|it| it.kind == GroupKind::Hashed && it.is_starting(&shared.config))
        {
            replay.applied += group.state.applied().0.saturating_sub(group.stored().table_end().0);
            replay.remaining += group.raft.commit().0.saturating_sub(group.state.applied().0);
        }
        self.note_replay(groups.iter().any(|it| it.kind == GroupKind::Hashed && it.is_replaying), now);
        let may_read = now >= self.rests_until
            && (replay.remaining == 0
                || groups.iter().any(|it| it.storage.waits_for_heads)
                || replay.is_quicker_with_heads(shared.cache.borrow().heads.misses, self.pending_blocks));
        let mut tasks = groups.iter().filter(|it| it.storage.reads_heads).count();
        let mut resumed = Vec::new();
        for group in groups {
            let waits = group.is_starting(&shared.config);
            let is_due = may_read && pending_blocks(group) > 0 && (waits || replay.remaining == 0);
            if is_due && !group.storage.reads_heads && tasks < TASKS_MAX {
                (group.storage.reads_heads, tasks) = (true, tasks + 1);
                shared.env.spawn(run(Rc::clone(shared), group.storage.shard));
            }
            if std::mem::replace(&mut group.storage.waits_for_heads, is_due && waits) && !(is_due && waits) {
                resumed.push(group.storage.shard);
            }
        }
        resumed
    }
}

/// The blocks of a group that are left to read, or 0 without room for their heads.
fn pending_blocks<E: Env>(group: &GroupWork<'_, E>) -> u64 {
    let heads = &group.storage.cache.borrow().heads;
    if group.kind != GroupKind::Hashed || group.is_damaged() || group.storage.is_deleted || heads.room() == 0
    {
        return 0;
    }
    group.stored().tables().map(|run| run.blocks().saturating_sub(heads.next_block(run.salt())) as u64).sum()
}

async fn run<E: Env>(shared: Rc<Shared<E>>, shard: ShardId) {
    let _guard = shared.try_with(shard, |group| group.storage.guard.clone());
    let next_run = |group: &mut GroupWork<'_, E>| {
        let heads = &shared.cache.borrow().heads;
        let lacks_heads = |run: &SharedTable<E>| heads.next_block(run.index.salt()) < run.index.blocks();
        if pending_blocks(group) > 0 { group.stored().runs().find(lacks_heads) } else { None }
    };
    loop {
        // A skipped block waits for no read, and must not keep the core.
        shared.env.poll_io().await;
        if shared.replicas.borrow().has_stopped() {
            return;
        }
        let Some(run) = shared.try_with(shard, next_run).flatten() else { break };
        read_part(&shared, shard, &run).await;
    }
    shared.try_with(shard, |group| group.storage.reads_heads = false);
    shared.check_at.set(None);
    shared.replicas.borrow().request_turn();
}

/// Adds the heads of the next blocks of a run.
async fn read_part<E: Env>(shared: &Shared<E>, shard: ShardId, SharedTable { file, index }: &SharedTable<E>) {
    let (salt, first) = (index.salt(), shared.cache.borrow().heads.next_block(index.salt()));
    let start = index.handle(first).offset;
    let mut handles: Vec<BlockHandle> = Vec::new();
    let mut bytes = 0;
    for handle in (first..index.blocks()).map(|number| index.handle(number)) {
        let is_usable = handle.length <= BLOCK_BYTES_MAX && !index.is_lost();
        if !is_usable || bytes + handle.length as usize > READ_BYTES_MAX {
            break;
        }
        bytes += handle.length as usize;
        handles.push(handle);
    }
    if handles.is_empty() {
        shared.cache.borrow_mut().add_heads(salt, first, None);
        return;
    }
    let mut pages = file.part(start, bytes).await.ok();
    // Nothing would remove the heads of a replaced run.
    if shared.try_with(shard, |group| group.storage.files.run(salt).is_some()) != Some(true) {
        return;
    }
    for (number, handle) in (first..).zip(handles) {
        let own = pages.as_mut().map(|pages| pages.split_to(handle.length as usize));
        let block = own.and_then(|own| Block::decode(handle, own).ok());
        shared.cache.borrow_mut().add_heads(salt, number, block.as_ref());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_after_a_replay_grows_with_it_up_to_a_limit() {
        let at = |seconds| Instant::default() + Duration::from_secs(seconds);
        for (end, rests_until) in [(6, 8), (600, 605)] {
            let mut reader = HeadReader::default();
            for (is_replaying, time) in [(true, 0), (true, 3), (false, end), (false, end + 1)] {
                reader.note_replay(is_replaying, at(time));
            }
            assert_eq!(reader.rests_until, at(rests_until));
        }
    }

    #[test]
    fn only_a_long_replay_with_many_misses_waits_for_the_heads() {
        let waits =
            |applied, remaining, misses| Replay { applied, remaining }.is_quicker_with_heads(misses, 800_000);
        assert!(waits(100, 3000, 30_000));
        assert!(waits(950, 12_500, 45_000));
        assert!(!waits(420, 6400, 20_000), "its misses cost less than the heads");
        assert!(!waits(100, 200, 30_000), "it ends soon");
        assert!(!waits(10, 3000, 3000), "the keys may be few");
    }
}
