//! The steps of table operations that read or change the state of a core.
//!
//! Nothing here waits or does I/O. The drivers in [`tables`](super::tables) take these steps between two
//! turns, and wake the runner if a step leaves work for it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{CoreId, Index, NodeId, ShardId};
use distribkv_base::planted::PlantedBug;
use distribkv_env::signal::AnswerReceiver;
use distribkv_env::{Env, Instant};
use distribkv_log::{TableRef, TableSet};
use distribkv_state::engine::values::Marks;
use distribkv_state::engine::{Frozen, Merge, Retired};

use super::fetches::{FetchRequest, Fetches};
use super::routes::Routes;
use super::shards::Shards;
use super::table_work::{TableWork, refuse_part};
use crate::counters::TableCounters;
use crate::event::MeshItem;
use crate::replica::Replica;
use crate::replica::start::kv_config;
use crate::route::parcel::{PART_BYTES_MAX, Parcel, TableAsk, TablePart};
use crate::runner_config::Config;
use crate::runner_config::Permit;
use crate::storage::files::GroupFiles;
use crate::storage::files::SharedTable;
use crate::storage::files::TableReadError;
use crate::storage::files::write::WriteJob;
use crate::storage::group_work::JobOutput;
use crate::storage::merges::JobKind;
use crate::storage::snapshot_requests::{SnapshotAnswer, SnapshotAsk, Wanted, WriteFault};
use crate::storage::transfer::receiver::{Fetch, PartRequest};
use crate::turn::BlockLoad;

/// The parts of a core that a table operation borrows.
pub(super) struct CoreTables<'a, E: Env> {
    config: &'a Config,
    shards: &'a mut Shards<E>,
    routes: &'a mut Routes,
    work: &'a mut TableWork<E>,
    fetches: &'a mut Fetches,
}

impl<'a, E: Env> CoreTables<'a, E> {
    pub(super) fn new(
        config: &'a Config,
        shards: &'a mut Shards<E>,
        routes: &'a mut Routes,
        work: &'a mut TableWork<E>,
        fetches: &'a mut Fetches,
    ) -> Self {
        Self { config, shards, routes, work, fetches }
    }

    pub(super) fn counters(&mut self) -> &mut TableCounters {
        self.work.counters()
    }

    pub(super) fn shard_ids(&self) -> Vec<ShardId> {
        self.shards.ids()
    }

    /// The current files of a shard.
    pub(super) fn files(&self, shard: ShardId) -> GroupFiles<E> {
        self.shards.get(shard).map(|replica| replica.machine().files().clone()).unwrap_or_default()
    }

    /// The files that have the blocks of a load from this turn.
    pub(super) fn files_for(&self, load: &BlockLoad) -> GroupFiles<E> {
        let machine = self.shards.get(load.shard).expect("a replica stays where it was started").machine();
        load.view.and_then(|view| machine.views().get(view)).unwrap_or(machine.files()).clone()
    }

    /// The run or value file of a shard with this salt, if it is current.
    pub(super) fn table(&self, shard: ShardId, salt: u64) -> Option<SharedTable<E>> {
        self.shards.get(shard)?.machine().table(salt)
    }

    // ---- requests for tables ----

    /// Requests tables of all shards of this core, regardless of their changes.
    pub(super) fn request_snapshots(&mut self) {
        self.shards.iter_mut().for_each(|(_, replica)| replica.tables().request_snapshot());
    }

    /// Sends a request for a table to the core of its shard, and returns the pending answer.
    pub(super) fn ask(
        &mut self,
        shard: ShardId,
        wanted: Wanted,
        patience: Duration,
        now: Instant,
    ) -> AnswerReceiver<SnapshotAnswer> {
        let from = self.config.core();
        let (number, receiver) = self.work.ask();
        let ask = SnapshotAsk { from, number, shard, wanted, patience };
        let core = self.config.layout.core_of(shard);
        if core == from {
            self.accept_ask(ask, now);
        } else {
            self.routes.push_mesh(core, MeshItem::SnapshotAsk(ask));
        }
        receiver
    }

    /// Accepts a request for a table of a shard of this core.
    pub(super) fn accept_ask(&mut self, ask: SnapshotAsk, now: Instant) {
        self.work.accept_ask(ask, self.shards, self.routes, now);
    }

    /// Answers the requests for tables whose result is known now.
    pub(super) fn settle_waiters(&mut self, now: Instant) {
        let replies = self.shards.settle_table_waiters(now, self.work.context(self.routes, 0).is_upgraded);
        self.work.reply(replies, self.routes);
    }

    /// Fails all requests that wait for a table whose file could not be written.
    pub(super) fn fail_waiters(&mut self, shard: ShardId, kind: JobKind, fault: &WriteFault) {
        if let Some(replica) = self.shards.get_mut(shard) {
            self.work.reply(replica.tables().fail_table_waiters(kind, fault), self.routes);
        }
    }

    // ---- writing tables ----

    /// The merge of a job whose inputs are runs. `trailer` has the pages of the newest one's.
    pub(super) fn merge_runs(
        &mut self,
        job: &WriteJob<E>,
        trailer: &Bytes,
    ) -> Result<(Frozen, Merge), TableReadError> {
        let replica = self.shards.get_mut(job.shard).expect("a replica stays where it was started");
        let merged = replica.tables().merge_runs(job, trailer, &self.work.context(self.routes, job.salt));
        merged.map_err(|source| job.inputs[0].file.damaged(source))
    }

    /// Installs files that the manifest contains. Returns the replaced memtable, to be freed in steps, and
    /// the shard's marks.
    pub(super) fn install(&mut self, shard: ShardId, output: JobOutput<E>) -> (Retired, Option<Rc<Marks>>) {
        self.work.check_soon();
        let replica = self.shards.change(shard).expect("a replica stays where it was started");
        (
            replica.tables().install(output, self.config.snapshots.keep_entries),
            replica.merges().marks().cloned(),
        )
    }

    /// Ends a job that produced no files.
    pub(super) fn job_failed(&mut self, job: &WriteJob<E>, kind: JobKind, is_disk_full: bool, now: Instant) {
        if let Some(replica) = self.shards.get_mut(job.shard) {
            replica.tables().job_failed(kind, job.salt, is_disk_full, now);
        }
    }

    // ---- fetching tables ----

    /// Returns the permit to fetch an offered table, or refuses the offer for now.
    pub(super) fn accept_offer(&mut self, shard: ShardId, now: Instant) -> Option<Permit> {
        let may_start = self.fetches.may_start(shard, now);
        let permit = if may_start { self.fetches.take_permit(self.config, now) } else { None };
        let replica = self.shards.get_mut(shard)?;
        if permit.is_none() {
            replica.tables().refuse_offer();
        }
        permit
    }

    /// Begins a fetch, unless this core is already fetching a table.
    pub(super) fn begin_fetch(&mut self, request: FetchRequest) -> Option<Fetch<E>> {
        let FetchRequest { shard, offer, index_min } = request;
        let replica = self.shards.get(shard).filter(|_| self.fetches.is_idle())?;
        let members = self.config.members.get();
        let is_new = members.member(self.config.node()).is_some_and(|own| !own.state.may_vote())
            && replica.machine().table_end() == Index(0);
        let rate = Some(self.config.snapshots.join_bytes_per_s).filter(|rate| is_new && *rate > 0);
        let part_time = rate.map(|rate| Duration::from_nanos(PART_BYTES_MAX as u64 * 1_000_000_000 / rate));
        Some(Fetch {
            pace: part_time.map(crate::storage::transfer::join_pace::JoinPace::new).into(),
            shard,
            from: offer.from,
            index_min,
            lane: replica.lane().clone(),
            settings: self.config.snapshots,
            kv: kv_config(self.config, shard),
            group: replica.group,
            progress: self.fetches.begin(shard),
        })
    }

    /// Whether a shard fetches a snapshot, or may soon continue a fetch.
    pub(super) fn needs_parts(&self, shard: ShardId) -> bool {
        self.fetches.is_for(shard) || self.shards.get(shard).is_some_and(Replica::may_need_snapshot)
    }

    /// Queues a request for a part of a table, and returns the pending answer.
    pub(super) fn request_part(
        &mut self,
        fetch: &Fetch<E>,
        next: PartRequest,
        now: Instant,
    ) -> AnswerReceiver<TablePart> {
        let PartRequest { generation, index_min, offset } = next;
        let (number, receiver) = self.fetches.request_part(fetch.from, now);
        let (shard, node, core) = (fetch.shard, self.config.node(), self.config.core());
        let ask = TableAsk { shard, node, core, number, generation, index_min, offset };
        self.routes.push_link(fetch.from, Parcel::TableAsk(ask));
        receiver
    }

    /// The intact files of a shard that a peer's snapshot has too, by salt.
    pub(super) fn own_files(&self, shard: ShardId, snapshot: &TableSet) -> BTreeMap<u64, TableRef> {
        let files = if self.is_state_damaged(shard) { GroupFiles::default() } else { self.files(shard) };
        if self.config.planted.is(PlantedBug::FilesOfTwoNodesMixed) {
            return snapshot
                .values
                .iter()
                .zip(files.values())
                .map(|(theirs, own)| (theirs.generation, own.file.named()))
                .collect();
        }
        let own: BTreeMap<u64, _> = files.iter().map(|file| (file.salt(), file)).collect();
        let same = |theirs: &TableRef| {
            own.get(&theirs.generation)
                .filter(|own| own.named_by_salt() == *theirs)
                .map(|own| (own.salt(), own.named()))
        };
        snapshot.iter().filter_map(same).collect()
    }

    /// Whether the leader that offered its table has been replaced. The new leader offers its own table. A
    /// repair does not depend on the leader and accepts any peer's table.
    pub(super) fn is_deposed(&self, shard: ShardId, offering: NodeId) -> bool {
        let replica = self.shards.get(shard).filter(|replica| !replica.is_state_damaged());
        replica.and_then(|replica| replica.leader()).is_some_and(|leader| leader != offering)
    }

    /// Whether a fetched table may replace the state; if so, reserves its installation. `None` until the
    /// replica's own jobs have ended.
    pub(super) fn reserve_install(&mut self, shard: ShardId, named: &TableRef) -> Option<bool> {
        let replica = self.shards.get_mut(shard).expect("a replica stays where it was started");
        replica.tables().reserve_install(named)
    }

    /// Ends the current fetch, whose table is in the manifest.
    pub(super) fn end_fetch(&mut self) {
        self.fetches.end();
    }

    /// Ends the current fetch, and reports its failure to the replica.
    pub(super) fn fetch_failed(&mut self, shard: ShardId, now: Instant) {
        self.fetches.fail(shard, now);
        if let Some(replica) = self.shards.get_mut(shard) {
            replica.tables().fetch_failed();
        }
    }

    // ---- serving tables ----

    /// Queues a part of a table for a peer. If the queue is full, the peer retries.
    pub(super) fn send_part(&mut self, to: NodeId, part: TablePart) {
        self.routes.try_link(to, Parcel::TablePart(part));
    }

    /// Refuses a request for a part of a damaged table, and stops serving the table.
    pub(super) fn stop_serving(&mut self, ask: &TableAsk, salt: u64) {
        refuse_part(ask, self.routes);
        if let Some(replica) = self.shards.get_mut(ask.shard) {
            replica.tables().stop_serving(salt);
        }
    }

    // ---- damage ----

    pub(super) fn is_state_damaged(&self, shard: ShardId) -> bool {
        self.shards.get(shard).is_some_and(Replica::is_state_damaged)
    }

    /// Reports a damaged table to the core that owns its shard.
    pub(super) fn forward_damage(&mut self, core: CoreId, shard: ShardId, source: TableReadError) {
        self.routes.push_mesh(core, MeshItem::TableDamaged { shard, source });
    }

    /// Corrupts the state of a shard in memory. For tests.
    #[cfg(debug_assertions)]
    pub(super) fn corrupt(&mut self, shard: ShardId) {
        if let Some(replica) = self.shards.get_mut(shard) {
            replica.corrupt();
        }
    }
}
