//! What the storage tasks of a core share, and their access to its replicas.
//!
//! Invariant: the replicas are borrowed only between two turns, and never across an await.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use distribkv_base::ids::{Index, LaneId, NodeId, Revision, ShardId};
use distribkv_env::{Env, Instant};
use distribkv_log::{self as log, Damage, Lane};
use distribkv_raft::SnapshotOffer;
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::engine::values::LiveValues;
use distribkv_state::engine::{MergeError, Retired};

use crate::counters::TableCounters;
use crate::route::parcel::Parcel;
use crate::runner_config::Config;
use crate::storage::files::cache::SharedCache;
use crate::storage::files::file::TableReadError;
use crate::storage::files::pace::Pace;
use crate::storage::group_work::{GroupWork, JobContext};
use crate::storage::log_holds::LogHolds;
use crate::storage::shares::Bulk;
use crate::storage::snapshot_requests::SnapshotReply;
use crate::storage::transfer::receiver::FetchedSnapshot;

pub(super) const LOG_TARGET: &str = "distribkv::shard::runner::tables";

/// Keys of a replaced memtable that are freed in one step.
const RETIRED_KEYS: usize = 1024;
/// Cached blocks of a replaced run that are freed in one step, and cached values that are checked.
const RETIRED_BLOCKS: usize = 256;
const SWEPT_VALUES: usize = 2048;

/// The replicas of a core, as its storage sees them. A method that leaves work wakes the runner.
pub(crate) trait Replicas<E: Env> {
    /// A deleted group stays until its jobs and its fetch have ended.
    fn group(&mut self, shard: ShardId) -> Option<GroupWork<'_, E>>;
    /// Drops a deleted group. Returns its state, to be freed in steps.
    fn drop_deleted(&mut self, shard: ShardId) -> Retired;
    /// All groups that are not deleted, in the order of their ids.
    fn groups(&mut self) -> Vec<GroupWork<'_, E>>;
    /// Queues a parcel for another node, or drops it if the queue is full.
    fn send(&mut self, to: NodeId, parcel: Parcel);
    fn answer(&mut self, replies: Vec<SnapshotReply>);
    /// Sends the disk space that this core reserves to the other cores.
    fn publish_reserve(&mut self, bytes: u64);
    /// Asks the other cores to adjust their caches, even if they are idle.
    fn report_memory_short(&mut self);
    fn request_turn(&self);
    fn blocks_read(&mut self, load: BlockLoad, result: Result<Vec<Block>, TableReadError>);
    /// Reports that a job has replaced files of a group, or that their heads are read.
    fn files_changed(&mut self, shard: ShardId);
    /// Replaces the state of a group. Returns the old one, to be freed in steps.
    fn install(&mut self, shard: ShardId, snapshot: FetchedSnapshot<E>) -> Retired;
    fn state_damaged(&mut self, shard: ShardId, why: StateDamage);
    fn log_damaged(&mut self, lane: LaneId, source: Damage);
    /// A group whose damaged state should be fetched from a peer now.
    fn repair_due(&self, now: Instant) -> Option<ShardId>;
    /// The peer to ask for it, with the least index of its snapshot.
    fn begin_repair(&mut self, shard: ShardId, now: Instant) -> Option<SnapshotOffer>;
    fn has_stopped(&self) -> bool;
}

/// Blocks to read from a shard's table.
pub(crate) struct BlockLoad {
    pub(crate) shard: ShardId,
    pub(crate) waiter: BlocksFor,
    pub(crate) handles: Vec<BlockHandle>,
    /// The view whose files have them. `None`: the current files.
    pub(crate) view: Option<Revision>,
}

/// The purpose of a read of table blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlocksFor {
    /// Applying the next entry.
    Apply,
    /// Serving the read with this number.
    Read(u64),
}

/// Why a replica's state is damaged.
#[derive(Debug, thiserror::Error)]
pub enum StateDamage {
    /// Its table cannot be read.
    #[error("{0}")]
    Table(TableReadError),
    /// Committed entries cannot be read from the log.
    #[error("{0}")]
    Log(log::ReadError),
    /// The sums of table and memtable differ from the recorded ones.
    #[error("{0}")]
    Merge(MergeError),
    #[error("the digest at {index} is {own:016x}, that of the majority {majority:016x}")]
    Digest { index: Index, own: u64, majority: u64 },
}

/// The cached values that are no longer needed.
pub(super) enum DeadValues {
    None,
    Unmarked(Rc<LiveValues>),
    /// Their ids are those of replaced files.
    All,
}

pub(super) struct Shared<E: Env> {
    pub(super) env: E,
    pub(super) config: Rc<Config>,
    pub(super) replicas: Rc<RefCell<dyn Replicas<E>>>,
    pub(super) lanes: BTreeMap<LaneId, Lane<E>>,
    pub(super) cache: SharedCache,
    pub(super) pace: Rc<Pace>,
    pub(super) bulk: Rc<Cell<Bulk>>,
    pub(super) counters: RefCell<TableCounters>,
    /// The next check whether a job is due. `None`: in the next turn.
    pub(super) check_at: Cell<Option<Instant>>,
    /// Whether the last round of flushes was for a full memtable.
    pub(super) has_flushed_full: Cell<bool>,
    /// The group whose snapshot is being fetched.
    pub(super) fetching: Cell<Option<ShardId>>,
    /// `None`: no task reads the holds.
    pub(super) log_holds: RefCell<Option<LogHolds>>,
}

impl<E: Env> Shared<E> {
    /// Takes one step of a turn, a job or a fetch.
    pub(super) fn with<T>(&self, shard: ShardId, step: impl FnOnce(&mut GroupWork<'_, E>) -> T) -> T {
        self.try_with(shard, step).expect("a deletion waits for this work")
    }

    /// Takes one step of work that may outlast its group.
    pub(super) fn try_with<T>(
        &self,
        shard: ShardId,
        step: impl FnOnce(&mut GroupWork<'_, E>) -> T,
    ) -> Option<T> {
        self.replicas.borrow_mut().group(shard).as_mut().map(step)
    }

    pub(super) fn name(&self, shard: ShardId) -> Arc<str> {
        self.try_with(shard, |group| Arc::clone(&group.storage.name)).unwrap_or_default()
    }

    /// What this core contributes to a job with a random salt.
    pub(super) fn job_context(&self, salt: u64) -> JobContext<'_> {
        JobContext { config: &self.config, pace: &self.pace, salt: salt.max(1) }
    }

    /// Answers the requests for snapshots whose result is known now, and schedules the jobs for the others.
    pub(super) fn settle_requests(&self, now: Instant) {
        let mut replicas = self.replicas.borrow_mut();
        let mut groups = replicas.groups();
        let is_merging = groups
            .iter()
            .any(|it| it.storage.flushes.is_busy() || it.storage.merges.kinds().next().is_some());
        let replies = groups.iter_mut().flat_map(|it| it.settle_requests(&self.config, now, is_merging));
        let replies = replies.collect();
        replicas.answer(replies);
    }

    /// Frees memtables, and evicts the `runs` with these salts. The core does other work between the steps.
    pub(super) async fn free(&self, shard: ShardId, mut retired: Retired, runs: &[u64], dead: DeadValues) {
        let (cache, rest) = (&self.cache, self.config.snapshots.rest);
        while retired.drop_some(RETIRED_KEYS) {
            self.env.sleep(rest).await;
        }
        while runs.iter().any(|salt| cache.borrow_mut().remove_some(*salt, RETIRED_BLOCKS)) {
            self.env.sleep(rest).await;
        }
        if let DeadValues::None = dead {
            return;
        }
        let is_live = |id| matches!(&dead, DeadValues::Unmarked(live_values) if live_values.is_live(id));
        let sweep = |first| cache.borrow_mut().sweep_values(shard, first, SWEPT_VALUES, is_live);
        let mut next = sweep(0);
        while let Some(first) = next {
            self.env.sleep(rest).await;
            next = sweep(first);
        }
    }
}
