//! The tables of a replica: when it writes its own, serves it to a follower, or replaces its state by a
//! peer's; and which log entries a table makes obsolete.
//!
//! The tasks that write and fetch tables belong to the runner, which passes their results to these methods.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{Index, ShardId};
use distribkv_base::planted::PlantedBug;
use distribkv_env::{Env, Instant};
use distribkv_log::TableRef;
use distribkv_raft::{Installed, Raft};
use distribkv_state::engine::Retired;

use crate::repair::Repair;
use crate::replica::applying::Applying;
use crate::replica::log_writer::LogWriter;
use crate::replica::state_machine::StateMachine;
use crate::route::parcel::TableAsk;
use crate::route::place::GroupKind;
use crate::runner_config::Config;
use crate::snapshot::served_table::ServedTable;
use crate::snapshot::space::{DiskSpace, next_table_bytes};
use crate::snapshot::table_requests::{
    SnapshotAsk, SnapshotReply, TableConditions, TableRequests, WriteFault,
};
use crate::snapshot::{Conditions, SnapshotSchedule};
use crate::tables::fetch::FetchedTable;
use crate::tables::server::TableServer;
use crate::tables::write::WriteJob;
use crate::tables::{OpenTable, SharedTable, membership_of};

/// The table operations of a replica that are in progress.
pub(crate) struct PendingTables<E: Env> {
    requests: TableRequests,
    served: ServedTable<E>,
    /// The last entry of a fetched table that is being installed.
    installing: Option<Index>,
}

impl<E: Env> PendingTables<E> {
    pub(crate) fn new() -> Self {
        Self { requests: TableRequests::default(), served: ServedTable::default(), installing: None }
    }

    /// Whether this entry must wait, because a table that is being installed ends at or before it.
    pub(crate) fn holds_back(&self, entry: Index) -> bool {
        self.installing.is_some_and(|index| entry >= index)
    }

    /// Closes the served table if no peer fetches it any more.
    pub(crate) fn close_idle(&mut self, now: Instant) {
        self.served.close_idle(now);
    }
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
        // Finish the replay of the log first, unless it fills the memory.
        let is_memory_full = config.snapshots.is_memory_full(self.machine.state().memtable_bytes());
        let is_starting = self.applying.is_replaying(self.machine.applied()) && !is_memory_full;
        if self.repair.is_state_damaged() || is_starting || self.machine.state().is_applying() {
            return None;
        }
        let is_durable = self.machine.applied() <= self.raft.persisted_index();
        let fits_disk = self.disk.fits(self.next_table_bytes());
        let conditions = Conditions { space: self.disk, fits_disk, is_durable };
        self.snapshots.due(self.machine, &conditions, &config.snapshots, now)
    }

    /// Freezes the state for a table, or continues with changes that are already frozen.
    pub(crate) fn begin_snapshot(
        &mut self,
        config: &Config,
        now: Instant,
        salt: u64,
        rest: Rc<Cell<Duration>>,
    ) -> WriteJob<E> {
        let (shard, applied) = (self.shard, self.machine.applied());
        let frozen = match self.machine.state().frozen() {
            Some(frozen) => frozen.clone(),
            None => {
                let durable = self.raft.persisted_index();
                assert!(applied <= durable, "shard {shard}: frozen at {applied}, {durable} is durable");
                let term = self.raft.term_at(applied).expect("the log knows the term of what was applied");
                let is_recent = self.snapshots.is_recent_due();
                self.snapshots.frozen(now);
                self.machine.freeze(term, membership_of(&config.layout.voters()), is_recent)
            }
        };
        if config.planted.is(PlantedBug::LogReleasedBeforeTable) {
            self.log.release(applied, self.raft);
        }
        WriteJob {
            shard,
            frozen,
            below: self.machine.tables().collect(),
            group: self.group,
            is_recent: self.machine.is_frozen_recent(),
            lane: self.log.lane().clone(),
            cache: Rc::clone(self.machine.cache()),
            settings: config.snapshots,
            salt: salt.max(1),
            written: self.snapshots.begin(),
            rest,
        }
    }

    /// Installs a table that the manifest contains. The replaced memtable is returned, to be freed in
    /// steps. The log keeps the last `keep_entries` that the table covers, which followers may still need.
    pub(crate) fn install_snapshot(&mut self, table: OpenTable<E>, keep_entries: u64) -> Retired {
        let retired = self.machine.install_table(table);
        self.applying.table_changed();
        self.snapshots.succeeded(self.machine.state().base_table().is_none());
        if !self.is_sending_table() {
            let last = Index(self.machine.table_end().0.saturating_sub(keep_entries));
            self.log.release(last, self.raft);
        }
        retired
    }

    /// Handles a failed snapshot.
    pub(crate) fn snapshot_failed(&mut self, is_disk_full: bool, now: Instant) {
        self.snapshots.failed(is_disk_full, now);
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

    /// The full table from which to answer a peer's request, if one covers the required index.
    pub(crate) fn serve_table(&mut self, ask: &TableAsk, now: Instant) -> Option<Rc<TableServer<E>>> {
        if self.repair.is_state_damaged() {
            return None;
        }
        let table = self.machine.tables().last().filter(|table| table.file.named().index >= ask.index_min);
        if table.is_none() && self.machine.applied() >= ask.index_min {
            // The state covers the required index, but no table does yet: write one.
            self.request_full();
        }
        let SharedTable { file, index } = table?;
        Some(self.pending.served.server_for(ask, file, index, now))
    }

    /// Stops serving a table because it is damaged.
    pub(crate) fn stop_serving(&mut self, server: &Rc<TableServer<E>>) {
        self.pending.served.close(server);
    }

    /// Whether a fetched table may replace the state; if so, reserves its installation. `None` while the
    /// replica writes a table of its own.
    pub(crate) fn reserve_install(&mut self, named: &TableRef) -> Option<bool> {
        if !self.snapshots.can_install() {
            return None;
        }
        let TableRef { index, term, .. } = *named;
        let is_wanted = if self.repair.is_state_damaged() {
            self.repair.accepts(index, term, self.raft)
        } else {
            self.raft.wants_table(index, term) && index > self.machine.table_end()
        };
        if is_wanted {
            self.snapshots.begin_install();
            self.pending.installing = Some(index);
        }
        Some(is_wanted)
    }

    /// Replaces the state by that of a fetched table, which is durable and in the manifest. Returns the old
    /// state, to be freed in steps.
    pub(crate) fn replace_state(&mut self, table: FetchedTable<E>, now: Instant) -> Retired {
        let FetchedTable { file, state } = table;
        let TableRef { index: at, term, .. } = file.named();
        let (shard, applied, reserved) = (self.shard, self.machine.applied(), self.pending.installing.take());
        assert!(reserved == Some(at), "shard {shard}: installed a table to {at}, reserved was {reserved:?}");
        let is_repair = self.repair.is_state_damaged();
        let is_later = applied < at || (is_repair && applied == at);
        assert!(is_later, "shard {shard}: the table ends at {at}, before applied index {applied}");
        self.snapshots.installed(now);
        let became = self.raft.installed(at, term);
        let is_taken = became != Installed::Stale || (is_repair && at == self.raft.log_start());
        assert!(is_taken, "shard {shard}: raft refused the table to {at}");
        let retired = self.machine.replace(file, state);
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
    /// `is_core_merging`: this core writes a table.
    pub(crate) fn settle_table_waiters(&mut self, now: Instant, is_core_merging: bool) -> Vec<SnapshotReply> {
        if self.pending.requests.is_empty() {
            return Vec::new();
        }
        let needed = self.next_table_bytes();
        let conditions = TableConditions {
            is_damaged: self.repair.is_state_damaged(),
            is_log_full: self.log.lane().is_exhausted(),
            fits_disk: self.disk.fits(needed),
            is_core_merging,
            free_bytes: self.disk.free_bytes(),
            needed_bytes: needed,
        };
        let (replies, needs_snapshot) = self.pending.requests.settle(self.machine, &conditions, now);
        if needs_snapshot {
            self.request_full();
        }
        replies
    }

    /// Fails all requests that wait for a table of this shard, because its file could not be written.
    pub(crate) fn fail_table_waiters(&mut self, fault: &WriteFault) -> Vec<SnapshotReply> {
        self.pending.requests.fail(fault)
    }

    /// Requests a table that has the whole state.
    fn request_full(&mut self) {
        if self.machine.is_ordered() { self.snapshots.request_full() } else { self.snapshots.request() }
    }

    fn next_table_bytes(&self) -> u64 {
        next_table_bytes(self.machine.state(), self.log.lane().wanted_bytes())
    }

    /// Refuses an offered table for now. Its leader will offer it again.
    pub(crate) fn refuse_offer(&mut self) {
        self.raft.install_failed();
    }
}
