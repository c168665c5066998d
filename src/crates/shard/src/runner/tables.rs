//! The tasks of a core that read, write, serve and fetch tables, and the repairs that need them.
//!
//! Each of these takes time and runs in a task of its own. A turn only starts the task. Its result returns
//! as an event, or between two turns through [`CoreTables`](super::core_tables::CoreTables).
//!
//! Invariants:
//! - A core writes one table at a time, and fetches one at a time. The
//!   [permits](crate::tables::Permits) limit both across the node. The permit belongs to the task.
//! - A request for a part of a table ends with the part or with a timeout.
//! - Served parts are verified: see [`server`](crate::tables::server). Damage found by this is repaired like
//!   any other.
//! - Until the manifest contains a new table, the next start removes its file as unreferenced. Afterwards the
//!   file is complete, and durable with its directory. So a crash is safe at any point.

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_env::Env;
use distribkv_log::{TableRef, table_name};
use distribkv_raft::SnapshotOffer;
use distribkv_state::engine::Retired;

use super::fetches::FetchRequest;
use super::{Runner, table_reads};
use crate::repair::StateDamage;
use crate::route::parcel::{TableAsk, TablePart};
use crate::route::place::GroupKind;
use crate::snapshot::table_requests::WriteFault;
use crate::tables::fetch::{CompleteTable, Fetch, FetchError, PartRequest, TableReceiver, remove_parts};
use crate::tables::server::TableServer;
use crate::tables::write::{WriteError, WriteJob, write_table};
use crate::tables::{OpenTable, Permit, TableReadError, is_disk_full};
use crate::turn::BlockLoad;

const LOG_TARGET: &str = "distribkv::shard::runner::tables";

/// Keys of a replaced memtable that are freed in one step.
const RETIRED_KEYS: usize = 1024;

/// Cached blocks of a replaced table that are freed in one step.
const RETIRED_BLOCKS: usize = 256;

/// A fetch fails after this number of consecutive timeouts.
const TIMEOUTS_MAX: u32 = 3;

/// A fetch fails after this number of "no such table" replies. It pauses after each, because the peer may be
/// writing the table.
const NO_TABLE_MAX: u32 = 20;
const NO_TABLE_WAIT: Duration = Duration::from_millis(100);

/// The polling interval while an install waits for the shard's own snapshot.
const OWN_TABLE_WAIT: Duration = Duration::from_millis(20);

impl<E: Env> Runner<E> {
    /// Reads blocks in a separate task, which reports them with an event.
    pub(super) fn read_blocks(&self, load: BlockLoad) {
        let tables = self.with_tables(|tables| tables.current(load.shard));
        let runner = self.clone();
        self.env.spawn(async move {
            runner.enter(table_reads::read_blocks(&runner.env, &tables, load).await);
        });
    }

    // ---- writing tables ----

    /// Requests tables of all shards of this core, regardless of their changes.
    pub fn ask_snapshots(&self) {
        self.with_tables(|tables| tables.request_snapshots());
    }

    /// Writes a table, adds it to the manifest and installs it. The permit is released after that, or after a
    /// failure. A full disk or a failed write is not fatal: the snapshot is retried later.
    pub(super) async fn write_snapshot(self, job: WriteJob<E>, permit: Permit) {
        let (shard, group, began) = (job.shard, job.group, self.env.now());
        let (lane, settings, cache) = (job.lane.clone(), job.settings, Rc::clone(&job.cache));
        let (replaced, is_recent) = (job.replaced_salts(), job.is_recent);
        let written = write_table(&self.env, &job).await;
        // The state frees the frozen memtable in steps, and has to hold the last reference to it.
        drop(job);
        let (named, table) = match written {
            Ok(written) => written,
            Err(error) => return self.snapshot_failed(shard, group, error),
        };
        if self.with_tables(|tables| tables.is_state_damaged(shard)) {
            // The table was built from a damaged state. If its removal fails, it remains unreferenced.
            let path = lane.dir().join(table_name(shard, named.generation));
            if let Err(source) = self.env.remove(&path).await {
                tracing::warn!(target: LOG_TARGET, %shard, %group, %source, "cannot remove an unused table");
            }
            return self.snapshot_ended(shard, false);
        }
        let switched =
            if is_recent { lane.switch_recent_table(shard, named) } else { lane.switch_table(shard, named) };
        if switched.await.is_none() {
            return;
        }
        let TableRef { index, bytes, .. } = named;
        let ms = self.env.now().since(began).as_millis();
        tracing::info!(
            target: LOG_TARGET, %shard, %group, %index, bytes, ms, recent = is_recent.then_some(true),
            "table written"
        );
        self.with_tables(|tables| tables.counters().written(bytes, self.env.now().since(began)));
        let mut retired = self.install_snapshot(shard, table);
        drop(permit);
        // A leftover part file of a fetched table is older than this table, unless it is in use.
        let is_fetching = self.with_tables(|tables| tables.is_fetching(shard));
        if !is_fetching && let Err(source) = remove_parts(&self.env, &lane, shard).await {
            tracing::warn!(target: LOG_TARGET, %shard, %group, %source, "cannot remove a leftover part file");
        }
        while retired.drop_some(RETIRED_KEYS) {
            self.env.sleep(settings.rest).await;
        }
        while replaced.iter().any(|salt| cache.borrow_mut().remove_some(*salt, RETIRED_BLOCKS)) {
            self.env.sleep(settings.rest).await;
        }
    }

    fn snapshot_failed(&self, shard: ShardId, group: GroupKind, error: WriteError) {
        self.with_tables(|tables| tables.counters().write_failed());
        match error {
            WriteError::Write { path, source } => {
                let is_disk_full = is_disk_full(&source);
                let failure = WriteError::Write { path, source };
                tracing::warn!(
                    target: LOG_TARGET, %shard, %group, %failure, "snapshot failed, retrying later"
                );
                self.snapshot_ended(shard, is_disk_full);
                let fault = WriteFault { is_disk_full, reason: failure.to_string() };
                self.with_tables(|tables| tables.fail_waiters(shard, &fault));
                self.outgoing.raise();
            }
            WriteError::Read(source) => {
                self.snapshot_ended(shard, false);
                self.mark_damaged(shard, StateDamage::Table(source));
            }
            WriteError::Merge(source) => {
                self.snapshot_ended(shard, false);
                self.mark_damaged(shard, StateDamage::Merge(source));
            }
        }
    }

    fn snapshot_ended(&self, shard: ShardId, is_disk_full: bool) {
        let now = self.env.now();
        self.with_tables(|tables| tables.snapshot_failed(shard, is_disk_full, now));
    }

    fn install_snapshot(&self, shard: ShardId, table: OpenTable<E>) -> Retired {
        let retired = self.with_tables(|tables| tables.install_snapshot(shard, table));
        // Answers the requests for this table, and requests a later one if necessary.
        self.with_tables(|tables| tables.settle_waiters(self.env.now()));
        self.wake.raise();
        self.outgoing.raise();
        retired
    }

    // ---- fetching tables ----

    /// Fetches a leader's table, unless this core is already fetching one.
    pub(super) fn fetch_offered(&self, shard: ShardId, offer: SnapshotOffer) {
        let now = self.env.now();
        let Some(permit) = self.with_tables(|tables| tables.accept_offer(shard, now)) else { return };
        self.start_fetch(FetchRequest { shard, offer, index_min: offer.index }, permit);
    }

    /// Starts a fetch, unless this core is already fetching a table. In that case the caller retries.
    pub(super) fn start_fetch(&self, request: FetchRequest, permit: Permit) {
        let Some(fetch) = self.with_tables(|tables| tables.begin_fetch(request)) else { return };
        self.env.spawn(self.clone().run_fetch(fetch, permit));
    }

    /// Fetches a table and installs it, or reports the failure to the replica. The permit is released in both
    /// cases.
    async fn run_fetch(self, fetch: Fetch<E>, permit: Permit) {
        let (shard, group, from, began) = (fetch.shard, fetch.group, fetch.from, self.env.now());
        let outcome = match self.receive_table(&fetch).await {
            Ok(table) => self.install_fetched(&fetch, table).await,
            Err(failure) => Err(failure),
        };
        self.with_tables(|tables| tables.counters().fetch_ended(outcome.is_ok()));
        match outcome {
            Ok((TableRef { index, bytes, .. }, mut retired)) => {
                drop(permit);
                let ms = self.env.now().since(began).as_millis();
                tracing::info!(
                    target: LOG_TARGET, %shard, %group, %from, %index, bytes, ms,
                    "fetched and installed a table"
                );
                while retired.drop_some(RETIRED_KEYS) {
                    self.env.sleep(fetch.settings.rest).await;
                }
            }
            Err(failure) => {
                tracing::warn!(
                    target: LOG_TARGET, %shard, %group, %from, %failure,
                    "fetching a table failed; retried if still needed"
                );
                if failure.is_disk_full()
                    && let Err(source) = remove_parts(&self.env, &fetch.lane, shard).await
                {
                    tracing::warn!(
                        target: LOG_TARGET, %shard, %group, %source, "cannot remove an incomplete table"
                    );
                }
                self.with_tables(|tables| tables.fetch_failed(shard, self.env.now()));
            }
        }
    }

    async fn receive_table(&self, fetch: &Fetch<E>) -> Result<CompleteTable, FetchError> {
        let mut receiver = TableReceiver::new(&self.env, fetch).await?;
        let (mut timeouts, mut no_table) = (0, 0);
        loop {
            let Some(part) = self.request_part(fetch, receiver.next()).await else {
                timeouts += 1;
                if timeouts >= TIMEOUTS_MAX {
                    return Err(FetchError::Timeout(fetch.from));
                }
                continue;
            };
            timeouts = 0;
            if part.named.generation == 0 || part.named.index < fetch.index_min {
                no_table += 1;
                // A leader whose table is damaged steps down, and has no table until it is repaired.
                if no_table >= NO_TABLE_MAX
                    || self.with_tables(|tables| tables.is_deposed(fetch.shard, fetch.from))
                {
                    return Err(FetchError::NoTable(fetch.from));
                }
                self.env.sleep(NO_TABLE_WAIT).await;
                continue;
            }
            if self.with_tables(|tables| tables.is_own_table(fetch.shard, part.named.generation)) {
                return Err(FetchError::Unwanted);
            }
            if receiver.accept(part).await? {
                return receiver.finish().await;
            }
            self.env.sleep(fetch.settings.part_rest).await;
        }
    }

    /// Requests a part of a table from another node. `None`: there was no answer in time.
    async fn request_part(&self, fetch: &Fetch<E>, next: PartRequest) -> Option<TablePart> {
        let receiver = self.with_tables(|tables| tables.request_part(fetch, next, self.env.now()));
        self.outgoing.raise();
        receiver.await
    }

    async fn install_fetched(
        &self,
        fetch: &Fetch<E>,
        table: CompleteTable,
    ) -> Result<(TableRef, Retired), FetchError> {
        let is_reserved = loop {
            match self.with_tables(|tables| tables.reserve_install(fetch.shard, &table.named)) {
                Some(is_reserved) => break is_reserved,
                None => self.env.sleep(OWN_TABLE_WAIT).await,
            }
        };
        if !is_reserved {
            return Err(table.discard(&self.env).await);
        }
        let table = table.install(&self.env, fetch).await?;
        let named = table.file.named();
        self.with_tables(|tables| tables.end_fetch());
        let retired = self.change(fetch.shard, |replica, turn| replica.install_fetched(table, turn));
        Ok((named, retired.expect("a replica stays where it was started")))
    }

    // ---- serving tables ----

    /// Answers a request for a part of a table. If the table is damaged, it is reported for repair and the
    /// request is refused.
    pub(super) fn serve_part(&self, ask: TableAsk, server: Rc<TableServer<E>>) {
        let runner = self.clone();
        self.env.spawn(async move {
            match table_reads::read_part(&runner.env, &server, &ask).await {
                Ok(Some(part)) => {
                    runner.with_tables(|tables| tables.send_part(ask.node, part));
                    runner.outgoing.raise();
                }
                Ok(None) => {}
                Err(source) => runner.served_damaged(&ask, &server, source),
            }
        });
    }

    fn served_damaged(&self, ask: &TableAsk, server: &Rc<TableServer<E>>, source: TableReadError) {
        let (shard, group, to) = (ask.shard, self.config().layout.kind_of(ask.shard), ask.node);
        tracing::error!(
            target: LOG_TARGET, %shard, %group, %to, %source, "a table that a peer is fetching is damaged"
        );
        self.with_tables(|tables| tables.stop_serving(ask, server));
        self.table_damaged(shard, source);
    }

    // ---- damage ----

    /// Reports a damaged table of a shard of this core.
    pub fn table_damaged(&self, shard: ShardId, source: TableReadError) {
        self.mark_damaged(shard, StateDamage::Table(source));
    }

    /// Reports a damaged table of a shard of any core of this node.
    pub(crate) fn report_table_damaged(&self, shard: ShardId, source: TableReadError) {
        let config = self.config();
        let core = config.layout.core_of(shard);
        if core == config.core() {
            return self.table_damaged(shard, source);
        }
        self.with_tables(|tables| tables.forward_damage(core, shard, source));
        self.outgoing.raise();
    }

    fn mark_damaged(&self, shard: ShardId, why: StateDamage) {
        self.change(shard, |replica, turn| replica.mark_damaged_once(why, turn));
    }

    /// Corrupts the state of a shard in memory, as a hardware fault would. For tests.
    #[cfg(debug_assertions)]
    pub fn corrupt(&self, shard: ShardId) {
        self.with_tables(|tables| tables.corrupt(shard));
    }
}
