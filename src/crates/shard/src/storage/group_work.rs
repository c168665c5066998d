//! The tables of a replica: when it writes its own, serves it to a follower, or replaces its state by a
//! peer's; and which log entries a table makes obsolete.
//!
//! The tasks that write and fetch tables belong to the runner, which passes their results to these methods.

use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Index, ShardId};
use distribkv_base::planted::PlantedBug;
use distribkv_env::{Env, Instant};
use distribkv_log::TableRef;
use distribkv_raft::{Installed, Raft};
use distribkv_state::engine::table::{TableError, TableId};
use distribkv_state::engine::values::Marks;
use distribkv_state::engine::{Frozen, Merge, Retired};

use crate::replica::applying::Applying;
use crate::replica::log_writer::LogWriter;
use crate::replica::repair::Repair;
use crate::replica::state_machine::StateMachine;
use crate::route::parcel::TableAsk;
use crate::route::place::GroupKind;
use crate::runner_config::Config;
use crate::storage::files::OpenSnapshot;
use crate::storage::files::ValueFile;
use crate::storage::files::cache_fill::CacheFill;
use crate::storage::files::membership_of;
use crate::storage::files::pace::Pace;
use crate::storage::files::write::WriteJob;
use crate::storage::flush_schedule::{Conditions, SnapshotSchedule};
use crate::storage::merges::{self, Due, JobKind, Merges};
use crate::storage::snapshot_requests::{
    SnapshotAsk, SnapshotReply, TableConditions, TableRequests, WriteFault,
};
use crate::storage::space::DiskSpace;
use crate::storage::transfer::receiver::FetchedSnapshot;
use crate::storage::transfer::served::{Served, Source};

/// A longer table is sent with a listing, because several parts of a listed file are in flight at a time.
const UNLISTED_BYTES_MAX: u64 = 8 << 20;

/// The table operations of a replica that are in progress.
pub(crate) struct PendingTables<E: Env> {
    requests: TableRequests,
    served: Served<E>,
    pub(crate) merges: Merges,
    /// The last entry of a fetched table that is being installed.
    installing: Option<Index>,
}

impl<E: Env> PendingTables<E> {
    pub(crate) fn new() -> Self {
        Self {
            requests: TableRequests::default(),
            served: Served::default(),
            merges: Merges::default(),
            installing: None,
        }
    }

    /// Whether this entry must wait, because a table that is being installed ends at or before it.
    pub(crate) fn holds_back(&self, entry: Index) -> bool {
        self.installing.is_some_and(|index| entry >= index)
    }

    /// Closes the served snapshots that no peer fetches any more.
    pub(crate) fn close_idle(&mut self, is_disk_short: bool, now: Instant) {
        self.served.close_idle(is_disk_short, now);
    }
}

/// What a core contributes to a job.
pub(crate) struct JobContext<'a> {
    pub(crate) config: &'a Config,
    pub(crate) pace: &'a Rc<Pace>,
    /// Not zero.
    pub(crate) salt: u64,
    /// Whether every member reads value files, so that values may be separated.
    pub(crate) is_upgraded: bool,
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
    pub(crate) marks: Option<Marks>,
}

/// The parts of a replica that a table operation borrows.
pub(crate) struct ReplicaTables<'a, E: Env> {
    pub(crate) shard: ShardId,
    pub(crate) group: GroupKind,
    pub(crate) pending: &'a mut PendingTables<E>,
    pub(crate) snapshots: &'a mut SnapshotSchedule,
    pub(crate) raft: &'a mut Raft,
    pub(crate) log: &'a mut LogWriter<E>,
    pub(crate) machine: &'a mut StateMachine<E>,
    pub(crate) applying: &'a mut Applying,
    pub(crate) repair: &'a Repair,
    pub(crate) disk: &'a DiskSpace,
}

impl<E: Env> ReplicaTables<'_, E> {
    /// Requests a table, regardless of the changes.
    pub(crate) fn request_snapshot(&mut self) {
        self.snapshots.request();
    }

    /// Returns the urgency of the next table if it is due.
    pub(crate) fn snapshot_due(&mut self, config: &Config, now: Instant) -> Option<usize> {
        if !self.may_write(config) || self.machine.state().is_applying() {
            return None;
        }
        let is_durable = self.machine.applied() <= self.raft.persisted_index();
        let fits_disk = self.disk.fits(self.flush_bytes(config));
        let conditions = Conditions { space: self.disk, fits_disk, is_durable };
        self.snapshots.due(self.machine, &conditions, &config.snapshots, now)
    }

    /// Whether jobs may start. The replay of the log comes first, unless it fills the memory.
    fn may_write(&self, config: &Config) -> bool {
        let is_memory_full = config.snapshots.is_memory_full(self.machine.state().memtable_bytes());
        let is_starting = self.applying.is_replaying(self.machine.applied()) && !is_memory_full;
        !self.repair.is_state_damaged() && !is_starting && !self.snapshots.is_installing()
    }

    /// The merge or collection that is due, beside those that are `running` on the core.
    pub(crate) fn job_due(&self, config: &Config, running: &[JobKind], now: Instant) -> Option<Due> {
        let (wants_full, idle) = (self.snapshots.wants_full_merge(self.machine), self.snapshots.age(now));
        let (has_place, log_bytes) =
            (&|kind: JobKind| kind.has_place(running, self.disk.is_short()), self.log.lane().wanted_bytes());
        let conditions =
            merges::Conditions { config, disk: self.disk, log_bytes, has_place, wants_full, idle, now };
        self.may_write(config).then(|| self.pending.merges.due(self.machine, &conditions))?
    }

    /// Freezes the state for a flush, or continues with changes that are already frozen.
    pub(crate) fn begin_flush(&mut self, context: &JobContext<'_>, now: Instant) -> (WriteJob<E>, Merge) {
        let (shard, applied, config) = (self.shard, self.machine.applied(), context.config);
        let frozen = match self.machine.state().frozen() {
            Some(frozen) => frozen.clone(),
            None => {
                let durable = self.raft.persisted_index();
                assert!(applied <= durable, "shard {shard}: frozen at {applied}, {durable} is durable");
                let term = self.raft.term_at(applied).expect("the log knows the term of what was applied");
                let is_full = self.pending.merges.is_flush_full(self.machine, config);
                self.snapshots.frozen(now);
                self.machine.freeze(term, membership_of(&config.layout.voters()), is_full)
            }
        };
        if config.planted.is(PlantedBug::LogReleasedBeforeTable) {
            self.log.release(applied, self.raft);
        }
        self.snapshots.begin();
        let inputs = frozen.inputs().iter().map(|run| run.index().salt()).collect();
        let job = self.begin_job(Due { kind: JobKind::Flush, inputs, urgency: 0 }, context);
        (job, self.merge_of(frozen, context))
    }

    /// Begins a job that is due.
    pub(crate) fn begin_job(&mut self, due: Due, context: &JobContext<'_>) -> WriteJob<E> {
        let table = |salt: &u64| self.machine.table(*salt).expect("a job's inputs are current");
        let inputs = due.inputs.iter().map(table).collect();
        let cache = Rc::clone(self.machine.cache());
        let writes_run = !matches!(due.kind, JobKind::Collection | JobKind::Removal);
        // A block of a flush replaces cached blocks of any run, and one of a merge those of its inputs.
        let below = self
            .machine
            .state()
            .tables()
            .filter(|run| due.kind == JobKind::Flush || due.inputs.contains(&run.salt()));
        let cache_fill =
            CacheFill::new(Rc::clone(&cache), below.cloned()).with_history(self.group == GroupKind::Etcd);
        WriteJob {
            shard: self.shard,
            salt: context.salt,
            inputs,
            cache_fill: writes_run.then_some(cache_fill),
            lane: self.log.lane().clone(),
            cache,
            pace: Rc::clone(context.pace),
            progress: self.pending.merges.begin(context.salt, due, self.machine),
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
        let state = self.machine.state();
        let first = state.tables().position(|run| run.salt() == job.inputs[0].file.salt());
        let first = first.expect("a job's inputs stay until it ends");
        let frozen = state.freeze_runs(first..first + job.inputs.len(), trailer)?;
        let merge = if frozen.is_full() {
            self.merge_of(frozen.clone(), context)
        } else {
            Merge::new(frozen.clone(), None, job.salt)
        };
        Ok((frozen, merge))
    }

    /// The merge of a job whose inputs are value files.
    pub(crate) fn merge_values(&self, job: &WriteJob<E>) -> Merge {
        let is_input =
            |values: &&ValueFile<E>| job.inputs.iter().any(|input| Rc::ptr_eq(&input.file, &values.file));
        let inputs =
            self.machine.files().values().iter().filter(is_input).map(|values| Rc::clone(&values.table));
        Merge::of_values(
            inputs.collect(),
            self.pending.merges.marks().cloned(),
            TableId { shard: self.shard, salt: job.salt },
        )
    }

    /// A flush or a full merge. Only these separate values.
    fn merge_of(&mut self, frozen: Frozen, context: &JobContext<'_>) -> Merge {
        let (separation, marks) =
            self.pending.merges.plan_values(context.salt, &frozen, self.machine, context.config);
        let mut merge = Merge::new(frozen, None, context.salt);
        separation
            .into_iter()
            .filter(|_| context.is_upgraded)
            .for_each(|separation| merge.separate(separation));
        marks.into_iter().for_each(|marks| merge.mark(marks));
        merge
    }

    /// Installs the files of a job. The memtable of a flush is returned, to be freed in steps. The log keeps
    /// the last `keep_entries` that the flush covers, which followers may still need.
    pub(crate) fn install(&mut self, output: JobOutput<E>, keep_entries: u64) -> Retired {
        let JobOutput { kind, salt, inputs, frozen, files, mut marks } = output;
        let retired = self.machine.install(&inputs, frozen.as_ref(), files);
        marks.iter_mut().for_each(|marks| self.machine.state().complete_marks(marks));
        self.pending.merges.succeeded(salt, marks);
        self.applying.table_changed();
        if kind == JobKind::Flush {
            self.snapshots.succeeded();
            if !self.is_sending_table() {
                let last = Index(self.machine.table_end().0.saturating_sub(keep_entries));
                self.log.release(last, self.raft);
            }
        }
        retired
    }

    /// Handles a job that produced no files.
    pub(crate) fn job_failed(&mut self, kind: JobKind, salt: u64, is_disk_full: bool, now: Instant) {
        self.pending.merges.failed(salt, now);
        if kind == JobKind::Flush {
            self.snapshots.failed(is_disk_full, now);
        }
    }

    /// Whether an active peer is fetching a table or needs one.
    pub(crate) fn is_sending_table(&self) -> bool {
        self.raft.peers().iter().any(|peer| peer.is_active && peer.snapshot.is_some())
    }

    /// Frees the lane's oldest segment: releases the log that the table covers, or requests a new table.
    pub(crate) fn unpin(&mut self) {
        let table_end = self.machine.table_end();
        // Without new changes no table would be written.
        if self.raft.log_start() < table_end || self.machine.applied() == table_end {
            self.log.release(table_end, self.raft);
        } else {
            self.snapshots.request();
        }
    }

    /// Releases the log up to an entry, or requests a table with it, unless a follower is known to lack it.
    pub(crate) fn release_replicated(&mut self, last: Index) {
        if self.raft.peers().iter().any(|peer| peer.matched < last || peer.snapshot.is_some()) {
            return;
        }
        if last <= self.machine.table_end() {
            self.log.release(last.max(self.raft.log_start()), self.raft);
        } else if last <= self.machine.applied() {
            self.snapshots.request();
        }
    }

    /// The source of the answer to a peer's request, if a snapshot covers the required index. A peer that
    /// does not `read_listings` gets only a full run with inline values.
    pub(crate) fn serve(
        &mut self,
        ask: &TableAsk,
        reads_listings: bool,
        config: &Config,
        now: Instant,
    ) -> Option<Source<E>> {
        let served = &mut self.pending.served;
        if self.repair.is_state_damaged() {
            return None;
        }
        if reads_listings && ask.index_min == Index(0) {
            let is_dropped = config.planted.is(PlantedBug::ServedFileNotPinned)
                && self.machine.table(ask.generation).is_none();
            return served.file(ask.node, ask.generation, now).filter(|_| !is_dropped);
        }
        if served.continues(ask) {
            return served.start(ask.node, now);
        }
        let mut runs: Vec<_> = self.machine.runs().collect();
        let values: Vec<_> = self.machine.files().values().iter().map(ValueFile::shared).collect();
        runs.drain(..if reads_listings { 0 } else { runs.len().saturating_sub(1) });
        let Some(newest) =
            runs.first().map(|run| run.file.named()).filter(|named| named.index >= ask.index_min)
        else {
            // The state covers the required index, but no file does yet: write one.
            if self.machine.applied() >= ask.index_min {
                self.request(ask.index_min, !reads_listings);
            }
            return None;
        };
        let is_listed =
            runs.len() + values.len() > 1 || (reads_listings && newest.bytes > UNLISTED_BYTES_MAX);
        (reads_listings || !is_listed).then(|| served.pin(ask.node, runs, values, is_listed))?;
        served.start(ask.node, now)
    }

    /// Stops serving a file because it is damaged.
    pub(crate) fn stop_serving(&mut self, salt: u64) {
        self.pending.served.close(salt);
    }

    /// Whether a fetched table may replace the state; if so, reserves its installation. `None` until the
    /// replica's own jobs have ended, which this cancels.
    pub(crate) fn reserve_install(&mut self, named: &TableRef) -> Option<bool> {
        let TableRef { index, term, .. } = *named;
        let is_wanted = if self.repair.is_state_damaged() {
            self.repair.accepts(index, term, self.raft)
        } else {
            self.raft.wants_table(index, term) && index > self.machine.table_end()
        };
        if is_wanted {
            self.pending.merges.cancel().then_some(())?;
            self.snapshots.begin_install();
            self.pending.installing = Some(index);
        }
        Some(is_wanted)
    }

    /// Replaces the state by that of a fetched table, which is durable and in the manifest. Returns the old
    /// state, to be freed in steps.
    pub(crate) fn replace_state(&mut self, snapshot: FetchedSnapshot<E>, now: Instant) -> Retired {
        let FetchedSnapshot { named: TableRef { index: at, term, .. }, files, state } = snapshot;
        let (shard, applied, reserved) = (self.shard, self.machine.applied(), self.pending.installing.take());
        assert!(reserved == Some(at), "shard {shard}: installed a table to {at}, reserved was {reserved:?}");
        let is_repair = self.repair.is_state_damaged();
        let is_later = applied < at || (is_repair && applied == at);
        assert!(is_later, "shard {shard}: the table ends at {at}, before applied index {applied}");
        self.snapshots.installed(now);
        let became = self.raft.installed(at, term);
        let is_taken = became != Installed::Stale || (is_repair && at == self.raft.log_start());
        assert!(is_taken, "shard {shard}: raft refused the table to {at}");
        let retired = self.machine.replace(files, state);
        self.pending.merges = Merges::default();
        self.applying.table_installed(at);
        retired
    }

    /// Handles a failed fetch: ends the reservation, and lets raft request the table again.
    pub(crate) fn fetch_failed(&mut self) {
        if self.pending.installing.take().is_some() {
            self.snapshots.install_failed();
        }
        self.raft.install_failed();
    }

    /// Queues a request for a table, or returns the answer if too many wait.
    pub(crate) fn request_table(&mut self, ask: SnapshotAsk, now: Instant) -> Option<SnapshotReply> {
        self.pending.requests.add(ask, self.machine.applied(), now)
    }

    /// Returns the replies that are ready, and schedules a snapshot for the remaining requests.
    /// `is_core_merging`: this core writes a table. Unless the cluster `is_upgraded`, a snapshot is one full
    /// run.
    pub(crate) fn settle_table_waiters(
        &mut self,
        config: &Config,
        now: Instant,
        is_core_merging: bool,
        is_upgraded: bool,
    ) -> Vec<SnapshotReply> {
        if self.pending.requests.is_empty() {
            return Vec::new();
        }
        // The operator's request is also etcd's Defragment, which has to drop the compacted history.
        let needs_full =
            !is_upgraded || (self.group == GroupKind::Etcd && self.pending.requests.has_operator());
        let of_full =
            if needs_full { self.machine.full_run_bytes() + self.log.lane().wanted_bytes() } else { 0 };
        let needed = self.flush_bytes(config).max(of_full);
        let conditions = TableConditions {
            is_damaged: self.repair.is_state_damaged(),
            is_log_full: self.log.lane().is_exhausted(),
            fits_disk: self.disk.fits(needed),
            is_core_merging,
            needs_full,
            free_bytes: self.disk.free_bytes(),
            needed_bytes: needed,
        };
        let (replies, wanted) = self.pending.requests.settle(self.machine, &conditions, now);
        wanted.into_iter().for_each(|index| self.request(index, needs_full));
        replies
    }

    /// Fails all requests that wait for a job of this kind, because its files could not be written.
    pub(crate) fn fail_table_waiters(&mut self, kind: JobKind, fault: &WriteFault) -> Vec<SnapshotReply> {
        let is_awaited = kind == JobKind::Flush
            || (kind == JobKind::FullMerge && self.snapshots.wants_full_merge(self.machine));
        if is_awaited { self.pending.requests.fail(fault) } else { Vec::new() }
    }

    /// Requests a snapshot that includes an applied index.
    fn request(&mut self, index: Index, is_full: bool) {
        if is_full { self.snapshots.request_full(index) } else { self.snapshots.request() }
    }

    /// The approximate space for the next flush, with the segments that the log needs meanwhile.
    fn flush_bytes(&self, config: &Config) -> u64 {
        self.machine.flush_bytes(&config.snapshots).saturating_add(self.log.lane().wanted_bytes())
    }

    /// Refuses an offered table for now. Its leader will offer it again.
    pub(crate) fn refuse_offer(&mut self) {
        self.raft.install_failed();
    }
}
