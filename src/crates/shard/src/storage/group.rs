//! The storage of one group: its files, and the state of the work on them. Its replica keeps it, and lends it
//! to the core's storage as a [`GroupWork`](super::group_work::GroupWork).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use distribkv_base::ids::{Index, LaneId, ShardId};
use distribkv_cluster::place::GroupKind;
use distribkv_env::metrics::{Metric, Totals};
use distribkv_env::{Env, Instant};
use distribkv_log::Lane;
use distribkv_state::engine::table::Block;
use distribkv_state::engine::{Frozen, RUNS_MAX};
use distribkv_state::machine::Machine;

use crate::route::call::FailureKind;
use crate::route::groups::Group;
use crate::runner_config::Snapshots;
use crate::storage::budget::{GroupMemory, MemoryBudget};
use crate::storage::files::cache::SharedCache;
use crate::storage::files::file::TableReadError;
use crate::storage::files::group_files::GroupFiles;
use crate::storage::files::pace::Pace;
use crate::storage::files::view_files::ViewFiles;
use crate::storage::flush_schedule::FlushSchedule;
use crate::storage::log_holds::NOT_HELD;
use crate::storage::merges::Merges;
use crate::storage::shares::{Bulk, Rate};
use crate::storage::skipped_keys::SkippedKeys;
use crate::storage::snapshot_requests::SnapshotRequests;
use crate::storage::space::{DiskSpace, Pressure};
use crate::storage::stored::Stored;
use crate::storage::transfer::served::Served;
use crate::storage::unflushed::Changes;

/// What the groups of a core share.
pub(crate) struct Resources<E: Env> {
    pub(crate) lanes: BTreeMap<LaneId, Lane<E>>,
    pub(crate) cache: SharedCache,
    pub(crate) pace: Rc<Pace>,
    pub(crate) bulk: Rc<Cell<Bulk>>,
    pub(crate) budget: MemoryBudget,
}

pub(crate) struct GroupStorage<E: Env> {
    pub(super) shard: ShardId,
    /// The name of the group, for the log.
    pub(super) name: Arc<str>,
    pub(super) lane: Lane<E>,
    pub(super) cache: SharedCache,
    pub(super) files: GroupFiles<E>,
    pub(super) views: ViewFiles<E>,
    pub(super) merges: Merges,
    pub(super) skipped: SkippedKeys,
    pub(super) requests: SnapshotRequests,
    pub(super) served: Served<E>,
    /// Whether a fetch may have left part files.
    pub(super) may_have_parts: bool,
    pub(super) is_deleted: bool,
    pub(super) guard: TaskGuard,
    /// Whether a move is copying the shard to a node.
    pub(super) has_arrival: bool,
    /// Archivers need the entries after this one.
    pub(super) held_after: Index,
    /// Whether any entries that the lane has before Raft's log are committed. After a start, that log begins
    /// at the table.
    pub(crate) has_earlier_entries: bool,
    /// Whether an entry has had to load a separate value.
    pub(super) uses_values: bool,
    /// Whether a task reads its heads, and whether the replay of its log waits for them.
    pub(super) reads_heads: bool,
    pub(crate) waits_for_heads: bool,
    pub(crate) flushes: FlushSchedule,
    pub(crate) disk: DiskSpace,
    pub(crate) memory: GroupMemory,
    pub(super) writes: Writes,
    pace: Rc<Pace>,
    is_paused: bool,
    bulk: Rc<Cell<Bulk>>,
}

/// What the next entry of a group waits for. Of several reasons, the first one is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// A spill or a flush has to take its bulk deletes from the memtable. Only etcd keyspaces have those.
    Spill,
    /// Its memtable is full, or the node has no memory for the entry.
    Flush,
    /// Other groups have to complete their large answers.
    Answers,
    /// The jobs of the core are behind. See [`GroupStorage::pause_for_jobs`].
    Jobs,
}

/// A task holds a clone to delay the deletion of its replica, so that its result cannot reach a later one.
#[derive(Clone, Default)]
pub(crate) struct TaskGuard(Rc<()>);

impl TaskGuard {
    pub(super) fn is_held(&self) -> bool {
        Rc::strong_count(&self.0) > 1
    }
}

/// The effect of an entry on disk and memory.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    /// It adds data, so a disk that is short of space has to refuse it.
    pub(crate) grows: bool,
    /// It renews keys, and so copies their values.
    pub(crate) renews: bool,
}

/// How much a group writes.
#[derive(Default)]
pub(super) struct Writes {
    /// The bytes of its entries since the start.
    pub(super) bytes: u64,
    pub(super) entries: Rate,
    pub(super) events: Rate,
    /// It writes far less than another group of its core.
    pub(super) is_light: bool,
    /// It is a busy keyspace, and another one on its core writes a little.
    pub(super) has_light_neighbour: bool,
}

impl<E: Env> GroupStorage<E> {
    pub(crate) fn new(
        shard: ShardId,
        group: &Group,
        resources: &Resources<E>,
        files: GroupFiles<E>,
        flushes: FlushSchedule,
    ) -> Self {
        let name = Arc::clone(&group.name);
        let lane = resources.lanes[&group.lane].clone();
        let cache = Rc::clone(&resources.cache);
        Self {
            shard,
            name,
            lane,
            cache,
            files,
            views: ViewFiles::default(),
            merges: Merges::default(),
            skipped: SkippedKeys::default(),
            requests: SnapshotRequests::default(),
            served: Served::default(),
            may_have_parts: true,
            is_deleted: false,
            guard: TaskGuard::default(),
            has_arrival: false,
            held_after: NOT_HELD,
            has_earlier_entries: false,
            uses_values: false,
            reads_heads: false,
            waits_for_heads: false,
            flushes,
            disk: DiskSpace::default(),
            memory: GroupMemory::new(&resources.budget),
            writes: Writes::default(),
            pace: Rc::clone(&resources.pace),
            is_paused: false,
            // No load may delay the revocation of a permission.
            bulk: if group.kind == GroupKind::System {
                Rc::new(Bulk::unlimited().into())
            } else {
                Rc::clone(&resources.bulk)
            },
        }
    }

    pub(crate) fn with<'a>(&'a self, state: &'a dyn Machine) -> Stored<'a, E> {
        Stored { state, files: &self.files }
    }

    /// Whether the node has so many groups that it limits the sum of their entries.
    pub(crate) fn has_many_groups(&self) -> bool {
        self.memory.log_queue_bytes_max < usize::MAX
    }

    pub(crate) fn merges(&self) -> &Merges {
        &self.merges
    }

    /// The size of the memtable for its limits, which includes the pressure of the node's other groups.
    fn counted_bytes(&self, state: &dyn Machine, settings: &Snapshots) -> usize {
        self.memory.charge.counted_bytes(
            state.memtable_bytes(),
            self.writes.is_light,
            settings.memtable_bytes_max(),
        )
    }

    /// Whether the memtables of other groups slow this one down, or the node needs its memory. Its own flush
    /// ends that, even if theirs cannot run.
    pub(super) fn is_crowded(&self, state: &dyn Machine, settings: &Snapshots) -> bool {
        let counted = self.counted_bytes(state, settings);
        (counted > state.memtable_bytes() && settings.is_flush_late(counted))
            || self.memory.charge.needs_flush()
    }

    /// Whether the next entry may begin.
    pub(crate) fn may_apply(&self, state: &dyn Machine, settings: &Snapshots) -> Result<(), Wait> {
        let sum = self.bulk.get();
        let needs_spill = sum.needs_spill(|| state.bulk_bytes()) || is_flush_overdue(state);
        // Deletes free a full disk, so they stay in memory if a spill could take the space of the next flush.
        let spill_fits = || self.disk.fits(self.flush_bytes(state, settings).saturating_mul(2));
        if needs_spill && !self.flushes.found_disk_full() && spill_fits() {
            Err(Wait::Spill)
        } else if self.memory.charge.waits() || settings.stops_applying(self.counted_bytes(state, settings)) {
            Err(Wait::Flush)
        } else if sum.holds_back_answer(self.shard, || state.answer_bytes()) {
            Err(Wait::Answers)
        } else if self.is_paused {
            Err(Wait::Jobs)
        } else {
            Ok(())
        }
    }

    /// Counts the entry that was just applied in the budget of the node.
    #[inline]
    pub(crate) fn charge_entry(&mut self, state: &dyn Machine, settings: &Snapshots) {
        if self.memory.charge.is_outdated(state.memtable_bytes()) {
            self.memory.charge.applied(self.changes(state, settings));
        }
    }

    pub(super) fn changes(&self, state: &dyn Machine, settings: &Snapshots) -> Changes {
        let fits = || state.runs().len() < RUNS_MAX && self.disk.fits(self.flush_bytes(state, settings));
        let can_flush = !self.flushes.has_failed() && (!self.disk.is_short() || fits());
        Changes { memtable_bytes: state.memtable_bytes(), frozen_bytes: state.frozen_bytes(), can_flush }
    }

    /// Whether a [`Wait`] is likely that no event of the group ends.
    pub(crate) fn may_wait_for_others(&self) -> bool {
        let bulk = self.bulk.get();
        self.memory.charge.waits() || bulk.larger_sum() > bulk.bytes_max
    }

    /// Updates the sums of the core. The state had these sizes before it applied entries.
    pub(crate) fn count_bulk(&self, state: &dyn Machine, bulk_before: usize, answer_before: usize) {
        self.bulk.update(|sum| Bulk {
            delete_bytes: (sum.delete_bytes + state.bulk_bytes()).saturating_sub(bulk_before),
            answer_bytes: (sum.answer_bytes + state.answer_bytes()).saturating_sub(answer_before),
            ..sum
        });
    }

    /// Pauses applying until [`Self::resume`] if the jobs of the core are behind. The debt of its neighbours
    /// delays no group that writes little.
    pub(crate) fn pause_for_jobs(&mut self, state: &dyn Machine, settings: &Snapshots, now: Instant) {
        let is_flush_late = settings.is_flush_late(self.counted_bytes(state, settings));
        self.is_paused = (is_flush_late || !self.writes.is_light) && self.pace.holds_back(is_flush_late, now);
    }

    pub(crate) fn resume(&mut self) {
        self.is_paused = false;
    }

    /// Records the size of applied entries, and by how much the memtable has grown.
    pub(crate) fn applied(&mut self, entry_bytes: usize, growth: usize) {
        self.writes.bytes += entry_bytes.max(growth) as u64;
        self.pace.owe(entry_bytes.max(growth));
    }

    /// Whether the leader has to keep few entries in flight, because those of another keyspace queue behind
    /// them.
    pub(crate) fn has_light_neighbour(&self) -> bool {
        self.writes.has_light_neighbour
    }

    /// Whether an error is one of a current table.
    pub(crate) fn is_current(&self, error: &TableReadError) -> bool {
        self.files.iter().any(|file| file.path() == error.path())
    }

    /// Closes the served snapshots that no peer fetches any more.
    pub(crate) fn close_idle(&mut self, now: Instant) {
        self.served.close_idle(self.disk.is_short(), now);
    }

    /// Whether there is room for the entries by which keys expire and are renewed. On a full disk they must
    /// leave room for their flush, and for the deletes of clients.
    pub(crate) fn has_room_for_expiry(&self, state: &dyn Machine, settings: &Snapshots) -> bool {
        let flush_fits = || self.disk.fits(self.flush_bytes(state, settings) + state.memtable_bytes() as u64);
        if self.disk.is_short() || self.flushes.found_disk_full() {
            return !settings.has_too_many_changes(self.counted_bytes(state, settings)) && flush_fits();
        }
        self.may_apply(state, settings) != Err(Wait::Flush)
    }

    /// Returns the reason if disk or memory have no room for a command. One that only renews keys is
    /// refused only while no key can expire.
    pub(crate) fn refusal(
        &self,
        load: Load,
        state: &dyn Machine,
        settings: &Snapshots,
    ) -> Option<FailureKind> {
        let grows = load.grows || (load.renews && !self.has_room_for_expiry(state, settings));
        let mut memtable_bytes = self.counted_bytes(state, settings);
        if load.grows && load.renews && !self.flushes.found_disk_full() {
            // A Clerk batches its renewals with its puts. Their limit is halfway to that of the clock.
            memtable_bytes = memtable_bytes / 3 * 2;
        }
        let pressure = Pressure {
            is_log_full: self.lane.is_exhausted(),
            segment_bytes: self.lane.segment_bytes(),
            table_bytes: &|| self.flush_bytes(state, settings),
            found_disk_full: self.flushes.found_disk_full(),
            memtable_bytes,
        };
        self.disk.refusal(grows, &pressure, settings)
    }

    /// The approximate space for the next flush, with the segments that the log needs meanwhile.
    pub(super) fn flush_bytes(&self, state: &dyn Machine, settings: &Snapshots) -> u64 {
        self.with(state).flush_bytes(settings).saturating_add(self.lane.wanted_bytes())
    }

    /// Caches loaded blocks, unless no reader uses their run. Values that a scan has loaded only fill free
    /// space.
    pub(crate) fn cache_blocks(&mut self, blocks: &[Block], is_scan: bool, is_for_entry: bool) {
        let mut cache = self.cache.borrow_mut();
        for block in blocks {
            cache.count_load(&block.handle());
            self.uses_values |= is_for_entry && block.handle().value_id().is_some();
            let is_wanted = match block.handle().value_id() {
                Some(_) => !is_scan || cache.has_room(block),
                None => {
                    self.views.iter().chain([&self.files]).any(|it| it.run(block.handle().table).is_some())
                }
            };
            if is_wanted {
                cache.insert(self.shard, block.clone());
            }
        }
    }

    pub(crate) fn measure(&self, state: &dyn Machine, totals: &mut Totals) {
        let stored = self.with(state);
        let sizes = self.merges.sizes(&stored);
        totals.add(Metric::TableBytes, stored.table_bytes());
        totals.add(Metric::Runs, state.runs().len() as u64);
        totals.add(Metric::ValueFiles, self.files.values().len() as u64);
        totals.add(Metric::DeadBytes, sizes.obsolete() + sizes.dead);
        totals.add(Metric::PinnedBytes, self.pinned_bytes());
        totals.add(Metric::MemtableBytes, stored.unmerged_bytes());
    }

    /// The length of the files that only views keep.
    fn pinned_bytes(&self) -> u64 {
        let files = self.views.iter().flat_map(GroupFiles::iter);
        let mut lengths: BTreeMap<_, _> = files.map(|file| (file.salt(), file.named().bytes)).collect();
        for current in self.files.iter() {
            lengths.remove(&current.salt());
        }
        lengths.values().sum()
    }
}

/// Whether several entries have spilled, so that the next one waits for the start of a flush. Otherwise each
/// check might fall within an entry, and neither the spills nor the log would ever be released.
fn is_flush_overdue(state: &dyn Machine) -> bool {
    let [newest, .., oldest] = state.spills() else { return false };
    newest.index().meta().applied > oldest.index().meta().applied
        && !state.is_applying()
        && state.frozen().is_none_or(Frozen::is_spill)
}

/// What a service needs of its storage.
pub(crate) trait Blocks {
    fn cache(&self) -> &SharedCache;
    fn memory(&self) -> &GroupMemory;
    /// The length of the value files. A state knows only its runs.
    fn value_file_bytes(&self) -> u64;
}

impl<E: Env> Blocks for GroupStorage<E> {
    fn cache(&self) -> &SharedCache {
        &self.cache
    }

    fn memory(&self) -> &GroupMemory {
        &self.memory
    }

    fn value_file_bytes(&self) -> u64 {
        self.files.values().iter().map(|values| values.file.named().bytes).sum()
    }
}
