//! The steps of storage work on one group: it flushes, merges, serves its snapshot or installs a peer's, and
//! releases the log that a snapshot covers. Nothing here waits or does I/O.
//!
//! Invariant: only durable entries are released.

use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::Index;
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::place::GroupKind;
use distribkv_env::{Env, Instant};
use distribkv_log::TableRef;
use distribkv_raft::{Installed, Peer, Raft, Role};
use distribkv_state::engine::table::{INDEX_SHARE, TableMeta};
use distribkv_state::engine::table::{TableError, TableId};
use distribkv_state::engine::values::LiveValues;
use distribkv_state::engine::{Frozen, Merge, Retired};
use distribkv_state::machine::{GroupState, Machine};

use crate::route::parcel::TableAsk;
use crate::runner_config::Config;
use crate::storage::files::cache_fill::{CacheFill, Owner};
use crate::storage::files::pace::Pace;
use crate::storage::files::view_files::ViewFiles;
use crate::storage::files::write::WriteJob;
use crate::storage::files::{OpenSnapshot, ValueFile, membership_of};
use crate::storage::flush_schedule::{Conditions, Urgency};
use crate::storage::group::{GroupStorage, Wait};
use crate::storage::merges::{self, Due, JobKind, Merges};
use crate::storage::skipped_keys::Runs;
use crate::storage::snapshot_requests::{SnapshotAsk, SnapshotConditions, SnapshotReply, WriteFault};
use crate::storage::space::CheckedSpace;
use crate::storage::stored::Stored;
use crate::storage::transfer::receiver::{FetchedSnapshot, Requested};
use crate::storage::transfer::served::Source;

/// A longer table is sent with a listing, because several parts of a listed file are in flight at a time.
const UNLISTED_BYTES_MAX: u64 = 8 << 20;

/// Rewriting this much costs less than a further file.
const EARLY_REWRITE_BYTES: u64 = 64 << 10;

/// What a core contributes to a job.
pub(crate) struct JobContext<'a> {
    pub(crate) config: &'a Config,
    pub(crate) pace: &'a Rc<Pace>,
    /// Not zero.
    pub(crate) salt: u64,
}

/// The result of a job, in the manifest.
pub(crate) struct JobOutput<E: Env> {
    pub(crate) kind: JobKind,
    pub(crate) salt: u64,
    /// The salts of the files that it replaces.
    pub(crate) inputs: Vec<u64>,
    /// The input of a merge of runs.
    pub(crate) frozen: Option<Frozen>,
    pub(crate) files: OpenSnapshot<E>,
    pub(crate) live_values: Option<LiveValues>,
}

/// Whether a fetched snapshot may be installed.
pub(crate) enum Reservation {
    Made,
    Unwanted,
    /// The group's own jobs are cancelled, and have to end first.
    AfterJobs,
}

/// The parts of a replica that storage work borrows.
pub(crate) struct GroupWork<'a, E: Env> {
    pub(crate) kind: GroupKind,
    pub(crate) storage: &'a mut GroupStorage<E>,
    pub(crate) state: &'a mut dyn Machine,
    pub(crate) raft: &'a mut Raft,
    /// If the state is damaged: the least index of a snapshot that repairs it.
    pub(crate) repair_from: Option<Index>,
    /// It still applies the entries that were committed at its start.
    pub(crate) is_replaying: bool,
    pub(crate) has_expiring_keys: bool,
    /// It is not known to be within reach of a leader's log.
    pub(crate) may_need_snapshot: bool,
    /// Records wait for room in its lane.
    pub(crate) has_queued_writes: bool,
}

impl<E: Env> GroupWork<'_, E> {
    pub(super) fn stored(&self) -> Stored<'_, E> {
        self.storage.with(self.state)
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.repair_from.is_some()
    }

    /// Whether a job runs, or a request or an entry waits for one.
    pub(super) fn has_work(&self) -> bool {
        let GroupStorage { flushes, merges, requests, memory, .. } = &*self.storage;
        flushes.is_busy() || merges.kinds().next().is_some() || !requests.is_empty() || memory.charge.waits()
    }

    /// Whether the replay of the log is in progress, and needs neither a flush nor a peer's state to
    /// continue.
    pub(super) fn is_starting(&self, config: &Config) -> bool {
        self.is_replaying
            && !self.is_damaged()
            && !matches!(
                self.storage.may_apply(self.state, &config.snapshots),
                Err(Wait::Spill | Wait::Flush)
            )
            && !self.storage.is_crowded(self.state, &config.snapshots)
    }

    /// See [`ViewFiles::release`].
    pub(crate) fn release_views(&mut self, bytes_max: usize, now: Instant) -> Vec<(Retired, bool)> {
        self.storage.views.release(self.state, bytes_max, now)
    }

    /// Updates the disk space that the node has.
    pub(super) fn note_space(&mut self, space: CheckedSpace) {
        let voters: Vec<_> = self.raft.peers().into_iter().filter(|peer| peer.is_voter).collect();
        self.storage.disk.note(space, &voters, self.raft.configuration().quorum());
    }

    /// Releases the log up to and including `index`, if that entry is durable.
    fn release(&mut self, index: Index) {
        let raft = &mut *self.raft;
        // The log start itself is released again: after a start the lane may still hold entries before it.
        if index == Index(0) || index < raft.log_start() || index > raft.persisted_index() {
            return;
        }
        // If raft has restarted the log, the record of the new start is still queued and has to be written
        // first.
        if index == raft.log_start() && self.has_queued_writes {
            return;
        }
        let Some(term) = raft.term_at(index) else { return };
        // If the lane's queue is full, the log is released after the next table instead.
        if self.storage.lane.release(self.storage.shard, index, term).is_ok() {
            raft.compact(index);
        }
    }

    /// Requests a full run if scans keep skipping deleted keys.
    pub(super) fn count_skipped_keys(&mut self, now: Instant) {
        let (skipped @ 1.., Some(full)) = (self.state.take_skipped(), self.state.runs().last()) else {
            return;
        };
        let sizes = self.storage.merges.sizes(&self.stored());
        let runs = Runs { full: full.index().salt(), entries: sizes.entries, bytes: sizes.runs };
        if self.storage.skipped.add(skipped, runs, now) {
            self.storage.flushes.request_full(self.state.applied());
        }
    }

    /// Returns the urgency of the next table if it is due.
    pub(super) fn flush_due(&mut self, lacks_memory: bool, config: &Config, now: Instant) -> Option<Urgency> {
        let waits_for_entry = self.state.is_applying()
            && self.storage.may_apply(self.state, &config.snapshots) != Err(Wait::Spill);
        if !self.may_write(config) || waits_for_entry {
            return None;
        }
        let is_durable = self.state.applied() <= self.raft.persisted_index();
        let fits_disk = self.storage.disk.fits(self.storage.flush_bytes(self.state, &config.snapshots));
        let conditions = Conditions { space: &self.storage.disk, fits_disk, is_durable, lacks_memory };
        let stored = Stored { state: self.state, files: &self.storage.files };
        self.storage.flushes.due(&stored, &conditions, &config.snapshots, now)
    }

    /// Whether jobs may start. The replay of the log comes first, unless it fills the memory.
    fn may_write(&self, config: &Config) -> bool {
        !self.is_damaged() && !self.is_starting(config) && self.storage.flushes.installing().is_none()
    }

    /// The merge or collection that is due, beside those that are `running` on the core.
    pub(crate) fn job_due(
        &self,
        config: &Config,
        running: &[JobKind],
        is_core_busy: bool,
        now: Instant,
    ) -> Option<Due> {
        let wants_full = self.storage.flushes.wants_full_merge(&self.stored());
        let idle = self.storage.flushes.age(now);
        let has_place = &|kind: JobKind| kind.has_place(running, self.storage.disk.is_short());
        let log_bytes = self.storage.lane.wanted_bytes();
        let conditions = merges::Conditions {
            config,
            disk: &self.storage.disk,
            log_bytes,
            has_place,
            wants_full,
            idle,
            is_core_busy,
            now,
        };
        self.may_write(config).then(|| self.storage.merges.due(&self.stored(), &conditions))?
    }

    /// Freezes the state for a flush, or continues with changes that are already frozen. A flush that
    /// `is_early` serves other groups. It rewrites no runs that are much larger than its changes. Within an
    /// entry, the flush is a spill.
    pub(crate) fn begin_flush(
        &mut self,
        is_early: bool,
        context: &JobContext<'_>,
        now: Instant,
    ) -> (WriteJob<E>, Merge) {
        let (shard, applied, config) = (self.storage.shard, self.state.applied(), context.config);
        let frozen = match self.state.frozen() {
            Some(frozen) => frozen.clone(),
            None if self.state.is_applying() => self.state.freeze_flush(self.raft.term(), Bytes::new()),
            None => {
                let durable = self.raft.persisted_index();
                assert!(applied <= durable, "shard {shard}: frozen at {applied}, {durable} is durable");
                let term = self.raft.term_at(applied).expect("the log knows the term of what was applied");
                let mut runs_max = config.snapshots.small_runs_bytes_max();
                if is_early {
                    runs_max = runs_max.min(EARLY_REWRITE_BYTES + self.state.memtable_bytes() as u64);
                }
                let is_full = self.storage.merges.is_flush_full(&self.stored(), runs_max);
                self.storage.flushes.frozen(now);
                let voters = membership_of(&config.layout.voters());
                if is_full { self.state.freeze(term, voters) } else { self.state.freeze_flush(term, voters) }
            }
        };
        if config.planted.is(PlantedBug::LogReleasedBeforeTable) {
            self.release(applied);
        }
        self.storage.flushes.begin();
        let inputs = frozen.inputs().iter().map(|run| run.index().salt()).collect();
        let job = self.begin_job(Due { kind: JobKind::Flush, inputs, urgency: 0 }, context);
        if frozen.is_spill() {
            return (job, Merge::new(frozen, None, context.salt));
        }
        (job, self.merge_of(frozen, context))
    }

    /// Begins a job that is due.
    pub(crate) fn begin_job(&mut self, due: Due, context: &JobContext<'_>) -> WriteJob<E> {
        let spill = |salt: u64| self.stored().spills().find(|spill| spill.file.salt() == salt);
        let table = |salt: &u64| {
            self.stored().table(*salt).or_else(|| spill(*salt)).expect("a job's inputs are current")
        };
        let inputs = due.inputs.iter().map(table).collect();
        let cache = Rc::clone(&self.storage.cache);
        let writes_run = !matches!(due.kind, JobKind::Collection | JobKind::Removal);
        // A block of a flush replaces cached blocks of any run, and one of a merge those of its inputs.
        let stored = Stored { state: self.state, files: &self.storage.files };
        let below =
            stored.tables().filter(|run| due.kind == JobKind::Flush || due.inputs.contains(&run.salt()));
        let owner = match self.kind {
            GroupKind::System => Owner::System,
            GroupKind::Etcd => Owner::Keyspace,
            GroupKind::Hashed if self.raft.role() == Role::Leader => Owner::ShardLeader,
            GroupKind::Hashed => Owner::ShardFollower { uses_values: self.storage.uses_values },
        };
        let cache_fill = CacheFill::new(Rc::clone(&cache), below.cloned(), owner);
        WriteJob {
            shard: self.storage.shard,
            salt: context.salt,
            inputs,
            cache_fill: writes_run.then_some(cache_fill),
            lane: self.storage.lane.clone(),
            cache,
            pace: Rc::clone(context.pace),
            progress: self.storage.merges.begin(context.salt, due, &stored),
            planted: context.config.planted,
        }
    }

    /// The merge of a job whose inputs are runs. `trailer` has the pages of the newest one's.
    pub(crate) fn merge_runs(
        &mut self,
        job: &WriteJob<E>,
        trailer: &Bytes,
        context: &JobContext<'_>,
    ) -> Result<(Frozen, Merge), TableError> {
        let first = self.stored().tables().position(|run| run.salt() == job.inputs[0].file.salt());
        let first = first.expect("a job's inputs stay until it ends");
        let frozen = self.state.freeze_runs(first..first + job.inputs.len(), trailer)?;
        let merge = if frozen.is_full() {
            self.merge_of(frozen.clone(), context)
        } else {
            self.new_merge(frozen.clone(), job.salt)
        };
        Ok((frozen, merge))
    }

    /// The merge of a job whose inputs are value files.
    pub(crate) fn merge_values(&self, job: &WriteJob<E>) -> Merge {
        let is_input =
            |values: &&ValueFile<E>| job.inputs.iter().any(|input| Rc::ptr_eq(&input.file, &values.file));
        let inputs =
            self.storage.files.values().iter().filter(is_input).map(|values| Rc::clone(&values.table));
        Merge::of_values(
            inputs.collect(),
            self.storage.merges.live_values().cloned(),
            TableId { shard: self.storage.shard, salt: job.salt },
        )
    }

    /// Shards read single keys, so they get small blocks while there is memory for the larger index.
    fn new_merge(&self, frozen: Frozen, salt: u64) -> Merge {
        let mut merge = Merge::new(frozen, None, salt);
        let index_bytes = self.stored().run_bytes() / INDEX_SHARE as u64;
        if self.kind == GroupKind::Hashed && index_bytes < self.storage.memory.small_index_bytes_max {
            merge.use_small_blocks();
        }
        merge
    }

    /// A flush or a full merge. Only these separate values.
    fn merge_of(&mut self, frozen: Frozen, context: &JobContext<'_>) -> Merge {
        let stored = Stored { state: self.state, files: &self.storage.files };
        let (separation, live_values) =
            self.storage.merges.plan_values(context.salt, &frozen, &stored, context.config);
        let mut merge = self.new_merge(frozen, context.salt);
        if let Some(separation) = separation {
            merge.separate(separation);
        }
        if let Some(live_values) = live_values {
            merge.mark(live_values);
        }
        merge
    }

    /// Installs the files of a job. The memtable of a flush is returned, to be freed in steps. The log keeps
    /// the last `keep_entries` that the flush covers, which followers may still need.
    pub(crate) fn install(&mut self, output: JobOutput<E>, keep_entries: u64) -> Retired {
        let JobOutput { kind, salt, inputs, frozen, mut files, mut live_values } = output;
        let (file, index) = files.runs.pop().map(|run| (run.file, run.index)).unzip();
        let before = self.storage.files.clone();
        let keep_entries =
            index.as_ref().map_or(keep_entries, |index| self.kept_entries(keep_entries, index.meta()));
        self.storage.files.edit(&inputs, file, files.values);
        let mut retired = Retired::default();
        match (index, frozen) {
            (Some(index), None) => {
                retired = self.state.install_table(index);
                self.storage.views.flushed(self.state, before);
            }
            (Some(index), Some(merged)) => self.state.install_merged(&merged, index),
            (None, _) => {}
        }
        if let Some(live_values) = &mut live_values {
            self.state.complete_live_values(live_values);
        }
        self.storage.merges.succeeded(salt, live_values);

        if kind == JobKind::Flush {
            self.storage.flushes.succeeded();
            if !self.is_sending_snapshot() {
                let last = Index(self.stored().table_end().0.saturating_sub(keep_entries));
                self.release(last.min(self.storage.held_after));
            }
        }
        retired
    }

    /// The entries to keep below a new table. Batches count by their writes, unless a follower needs them.
    fn kept_entries(&self, keep_entries: u64, new: &TableMeta) -> u64 {
        if self.kind != GroupKind::Hashed {
            return keep_entries;
        }
        let old_revision = self.state.table().map_or(1, |old| old.meta().revision.0);
        let entries = new.applied.0.saturating_sub(self.stored().table_end().0);
        let writes_per_entry = new.revision.0.saturating_sub(old_revision) / entries.max(1);
        let lags = self.raft.peers().into_iter().map(|peer| new.applied.0.saturating_sub(peer.matched.0));
        lags.filter(|lag| *lag <= keep_entries).fold(keep_entries / writes_per_entry.max(1), u64::max)
    }

    /// Handles a job that produced no files.
    pub(crate) fn job_failed(&mut self, kind: JobKind, salt: u64, is_disk_full: bool, now: Instant) {
        self.storage.merges.failed(salt, now);
        if kind == JobKind::Flush {
            self.storage.flushes.failed(is_disk_full, now);
        }
    }

    /// Whether an active peer is fetching a table or needs one. The destination of a move counts until it
    /// has the entries that were written during its paced copy, so that it needs no second one.
    pub(crate) fn is_sending_snapshot(&self) -> bool {
        let catches_up = |peer: &Peer| {
            self.storage.has_arrival && !peer.is_voter && peer.matched < self.stored().table_end()
        };
        self.raft.peers().iter().any(|peer| peer.is_active && (peer.snapshot.is_some() || catches_up(peer)))
    }

    /// Frees the lane's oldest segment: releases the log that the table covers, or requests a new table.
    pub(crate) fn unpin(&mut self) {
        let table_end = self.stored().table_end();
        // Without new changes no table would be written.
        if self.raft.log_start() < table_end || self.state.applied() == table_end {
            self.release(table_end);
        } else {
            self.storage.flushes.request_for_segment();
        }
    }

    /// Like [`Self::unpin`], but keeps the entries that an archiver needs.
    pub(super) fn unpin_archived(&mut self) {
        let held_after = self.storage.held_after;
        if held_after >= self.stored().table_end() {
            self.unpin();
        } else if held_after > self.raft.log_start() {
            self.release(held_after);
        }
    }

    /// Releases the log up to an entry, or requests a table with it, unless a follower or an archive is known
    /// to lack it.
    pub(crate) fn release_replicated(&mut self, last: Index) {
        let is_held = last.max(self.raft.log_start()) > self.storage.held_after;
        if is_held || self.raft.peers().iter().any(|peer| peer.matched < last || peer.snapshot.is_some()) {
            return;
        }
        if last <= self.stored().table_end() {
            self.release(last.max(self.raft.log_start()));
        } else if last <= self.state.applied() {
            self.storage.flushes.request_for_segment();
        }
    }

    /// The source of the answer to a peer's request, if a snapshot covers the required index.
    pub(crate) fn serve(&mut self, ask: &TableAsk, config: &Config, now: Instant) -> Option<Source<E>> {
        if self.is_damaged() {
            return None;
        }
        let stored = Stored { state: self.state, files: &self.storage.files };
        let served = &mut self.storage.served;
        if let Requested::File { salt } = Requested::of(ask) {
            let is_dropped =
                config.planted.is(PlantedBug::ServedFileNotPinned) && stored.table(salt).is_none();
            return if is_dropped { None } else { served.file(ask.node, salt, now) };
        }
        if served.continues(ask) {
            return served.start(ask.node, now);
        }
        let runs: Vec<_> = stored.runs().collect();
        let values: Vec<_> = self.storage.files.values().iter().map(ValueFile::shared).collect();
        let Some(newest) =
            runs.first().map(|run| run.file.named()).filter(|named| named.index >= ask.index_min)
        else {
            // The state covers the required index, but no file does yet: write one.
            if self.state.applied() >= ask.index_min {
                self.storage.flushes.request();
            }
            return None;
        };
        let is_listed = runs.len() + values.len() > 1 || newest.bytes > UNLISTED_BYTES_MAX;
        served.pin(ask.node, runs, values, is_listed, now);
        served.start(ask.node, now)
    }

    /// Reserves the installation of a fetched snapshot, if it may replace the state.
    pub(crate) fn reserve_install(&mut self, named: &TableRef) -> Reservation {
        let TableRef { index, term, .. } = *named;
        let is_wanted = if let Some(index_min) = self.repair_from {
            index >= index_min && self.raft.accepts_table(index, term)
        } else {
            self.raft.wants_table(index, term) && index > self.stored().table_end()
        };
        if !is_wanted || self.storage.is_deleted {
            return Reservation::Unwanted;
        }
        if !self.storage.merges.cancel() {
            return Reservation::AfterJobs;
        }
        self.storage.flushes.begin_install(index);
        Reservation::Made
    }

    /// Takes the files of a fetched snapshot, which is in the manifest. Returns the state to continue with.
    pub(crate) fn replace_files(&mut self, snapshot: FetchedSnapshot<E>, now: Instant) -> GroupState {
        let FetchedSnapshot { named: TableRef { index: at, term, .. }, files, state } = snapshot;
        let shard = self.storage.shard;
        let applied = self.state.applied();
        let reserved = self.storage.flushes.installing();
        assert!(reserved == Some(at), "shard {shard}: installed a table to {at}, reserved was {reserved:?}");
        let is_repair = self.is_damaged();
        let is_later = applied < at || (is_repair && applied == at);
        assert!(is_later, "shard {shard}: the table ends at {at}, before applied index {applied}");
        self.storage.flushes.installed(now);
        let became = self.raft.installed(at, term);
        let is_taken = became != Installed::Stale || (is_repair && at == self.raft.log_start());
        assert!(is_taken, "shard {shard}: raft refused the table to {at}");
        (self.storage.files, self.storage.views) = (files, ViewFiles::default());
        self.storage.merges = Merges::default();
        self.storage.has_earlier_entries &= became != Installed::Restarted;
        self.storage.memory.charge.cancel();
        state
    }

    /// Handles a failed fetch: ends the reservation, and lets raft request the table again.
    pub(crate) fn fetch_failed(&mut self) {
        self.storage.flushes.install_failed();
        self.raft.install_failed();
    }

    /// Queues a request for a table, or returns the answer if too many wait.
    pub(crate) fn add_request(&mut self, ask: SnapshotAsk, now: Instant) -> Option<SnapshotReply> {
        self.storage.requests.add(ask, self.state.applied(), self.has_expiring_keys, now)
    }

    /// Returns the replies that are ready, and schedules a snapshot for the remaining requests.
    /// `is_core_merging`: this core writes a table.
    pub(crate) fn settle_requests(
        &mut self,
        config: &Config,
        now: Instant,
        is_core_merging: bool,
    ) -> Vec<SnapshotReply> {
        if self.storage.requests.is_empty() {
            return Vec::new();
        }
        // The operator's request is also etcd's Defragment, which has to drop the compacted history.
        let needs_full = self.kind == GroupKind::Etcd && self.storage.requests.has_operator();
        let of_full =
            if needs_full { self.stored().full_run_bytes() + self.storage.lane.wanted_bytes() } else { 0 };
        let needed = self.storage.flush_bytes(self.state, &config.snapshots).max(of_full);
        let conditions = SnapshotConditions {
            is_damaged: self.is_damaged(),
            is_log_full: self.storage.lane.is_exhausted(),
            fits_disk: self.storage.disk.fits(needed),
            is_core_merging,
            needs_full,
            free_bytes: self.storage.disk.free_bytes(),
            needed_bytes: needed,
        };
        let stored = Stored { state: self.state, files: &self.storage.files };
        let (replies, wanted) = self.storage.requests.settle(&stored, &conditions, now);
        match wanted {
            Some(index) if needs_full => self.storage.flushes.request_full(index),
            Some(_) => self.storage.flushes.request(),
            None => {}
        }
        replies
    }

    /// Fails all requests that wait for a job of this kind, because its files could not be written.
    pub(crate) fn fail_requests(&mut self, kind: JobKind, fault: &WriteFault) -> Vec<SnapshotReply> {
        let is_awaited = kind == JobKind::Flush
            || (kind == JobKind::FullMerge && self.storage.flushes.wants_full_merge(&self.stored()));
        if is_awaited { self.storage.requests.fail(fault) } else { Vec::new() }
    }
}
