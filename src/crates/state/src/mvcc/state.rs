//! The state machine of the keyspace: committed entries in, answers out.

use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, Term};
use distribkv_base::planted::PlantedBug;

use super::answer::{Answer, KeyValue, Refusal};
use super::apply::{Application, prefetch};

use super::layers::{Layers, Memory};
use super::ledger::Ledger;
use super::merge::Snapshot;
use super::mirror::{Mirror, Stage};
use super::operations::Operations;
use super::query::QueryRun;
use super::reader::{Reader, STEP_COST, Stop};
use super::request::{Command, LeaseId, Query};
use super::store::Store;
use super::table;
use crate::Config;
use crate::engine::held::Held;
use crate::engine::table::{BlockHandle, TableError, TableIndex, TableMeta};
use crate::engine::values::LiveValues;
use crate::engine::{BlockSource, Frozen, Retired, Run};

/// The cost of consecutive entries after which applying pauses. Each entry has its own budget, so a backlog
/// would otherwise block the core for seconds. The pause is between two entries, where a freeze is possible.
const BATCH_COST_MAX: usize = 4 * STEP_COST;

/// The most events that a smaller window drops in one call.
const WINDOW_TRIM_EVENTS: usize = 4096;

/// The result of one call of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress<T> {
    /// The operation has finished.
    Done(T),
    /// Load these blocks and call again. The list is not empty and has no duplicates. It may have blocks of
    /// several runs, and values.
    Missing(Vec<BlockHandle>),
    /// The call has used about a millisecond: call again in the next turn. This is also the result while an
    /// index [is lost](TableIndex::is_lost), which the driver has to check.
    Again,
}

fn progress<T>(result: Result<T, Stop>, held: &Held) -> Progress<Result<T, Refusal>> {
    match result {
        Ok(done) => Progress::Done(Ok(done)),
        Err(Stop::Refused(refusal)) => Progress::Done(Err(refusal)),
        Err(Stop::Missing) => Progress::Missing(held.request()),
        Err(Stop::Budget | Stop::Writing | Stop::IndexLost) => Progress::Again,
    }
}

/// The state of the etcd keyspace.
pub struct MvccState {
    config: Config,
    pub(super) store: Store,
    applied: Index,
    /// The unfinished next entry.
    applying: Option<Application>,
    /// The compacted revision of the frozen state.
    frozen_compacted: Revision,
    /// The salt of the newest run that it was opened from. Ids of values differ between origins.
    origin: u64,
    /// Whether anyone gets the answer of the next entry.
    has_caller: bool,
    /// The budget of one call.
    step_cost: usize,
    /// The cost of the entries since the last pause between two of them.
    batch_cost: usize,
    operations: Operations,
}

impl MvccState {
    /// The empty state of a new keyspace.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self::missing(config, Index(0))
    }

    /// A placeholder for a lost state. It must be replaced by a peer's state before any read.
    #[must_use]
    pub fn missing(config: Config, applied: Index) -> Self {
        Self::of_ledger(config, Ledger { revision: Revision(1), ..Ledger::default() }, applied)
    }

    /// An empty state that continues after a table that is lost for good. Its revision is the highest that
    /// the table can have had.
    #[must_use]
    pub fn after_loss(config: Config, applied: Index) -> Self {
        let mut ledger = Ledger::default();
        ledger.restart_at(Revision(applied.next().0));
        Self::of_ledger(config, ledger, applied)
    }

    /// A state at a revision without any history, with these leases and their times to live.
    #[doc(hidden)]
    pub fn imported(
        config: Config,
        revision: Revision,
        leases: impl Iterator<Item = (LeaseId, u64)>,
    ) -> Result<Self, Refusal> {
        let mut ledger = Ledger::default();
        ledger.restart_at(revision);
        for (lease, ttl) in leases {
            ledger.leases.grant(lease, ttl)?;
        }
        Ok(Self::of_ledger(config, ledger, Index(0)))
    }

    /// Lets an [imported](Self::imported) state refuse clients until it is promoted.
    #[doc(hidden)]
    pub fn fence(&mut self) {
        self.store.ledger.mirror = Some(Mirror::fenced(0, String::new()));
    }

    /// Adds a key to an [imported](Self::imported) state, which must not have it yet.
    ///
    /// # Panics
    /// If its revision or its lease does not exist, or its numbers are those of no version.
    #[doc(hidden)]
    pub fn import(&mut self, kv: &KeyValue) {
        let (created, modified) = (kv.create_revision, kv.mod_revision);
        let is_valid = Revision(0) < created && created <= modified && modified <= self.revision();
        assert!(is_valid && kv.version > 0, "version {} at {created} and {modified}", kv.version);
        assert!(kv.lease == LeaseId::NONE || self.lease_ttl(kv.lease).is_some(), "no lease {:x}", kv.lease);
        self.store.import(kv);
    }

    /// Opens the state stored in a full run. `trailer` contains the pages of its sessions section.
    pub fn from_table(config: Config, table: TableIndex, trailer: &Bytes) -> Result<Self, TableError> {
        Self::new(config).with_recent(table, trailer)
    }

    /// Continues a state that was just opened with the next newer run.
    pub fn with_recent(self, table: TableIndex, trailer: &Bytes) -> Result<Self, TableError> {
        let state = self.with_run(table, trailer)?;
        state.runs()[0].check_below(state.runs().get(1).map(|run| &**run)).map(|()| state)
    }

    /// Opens a run whose older runs are lost or are checked separately. The state has the right totals, and
    /// [`Self::freeze_part`] salvages its keys. It must not get commands or queries.
    pub fn without_base(config: Config, table: TableIndex, trailer: &Bytes) -> Result<Self, TableError> {
        Self::new(config).with_run(table, trailer)
    }

    /// Like [`Self::with_recent`], but the caller checks that no run is missing.
    pub(crate) fn with_run(self, table: TableIndex, trailer: &Bytes) -> Result<Self, TableError> {
        let (run, ledger) = table::open(self.config.shard, table, trailer)?;
        let mut state = Self::of_ledger(self.config, ledger, run.index.meta().applied);
        state.origin = run.index.salt();
        state.store.layers = Layers::of_runs(run, self.runs());
        Ok(state)
    }

    fn of_ledger(config: Config, ledger: Ledger, applied: Index) -> Self {
        Self {
            config,
            store: Store::new(ledger, config.planted),
            applied,
            applying: None,
            frozen_compacted: Revision(0),
            origin: 0,
            has_caller: true,
            step_cost: STEP_COST,
            batch_cost: 0,
            operations: Operations::default(),
        }
    }

    /// Applies the entry at `index`, which must follow the last applied one. The driver repeats the call with
    /// the same entry until it is done. A refusal changes nothing and is the same on every replica.
    pub fn apply(
        &mut self,
        index: Index,
        command: &Command,
        source: &mut impl BlockSource,
    ) -> Progress<Result<Answer, Refusal>> {
        assert!(index == self.applied.next(), "entry {index} is applied after {}", self.applied);
        if self.batch_cost >= BATCH_COST_MAX {
            self.batch_cost = 0;
            return Progress::Again;
        }
        let applying = self.applying.get_or_insert_default();
        let progress = progress(
            applying.run(&mut self.store, command, source, self.step_cost, self.has_caller),
            &applying.held,
        );
        if matches!(progress, Progress::Done(_)) {
            self.batch_cost += applying.cost;
            (self.applied, self.applying) = (index, None);
        }
        if let Progress::Done(Ok(Answer::Op(result))) = &progress {
            self.operations.count(result);
        }
        progress
    }

    #[doc(hidden)]
    #[must_use]
    pub fn operations(&self) -> Operations {
        self.operations
    }

    /// Sets whether anyone gets the answers of the next entries. If not, they may lack keys and values.
    pub fn set_has_caller(&mut self, has_caller: bool) {
        self.has_caller = has_caller;
    }

    /// Applies an entry without a command.
    pub fn apply_noop(&mut self, index: Index) {
        assert!(index == self.applied.next(), "entry {index} is applied after {}", self.applied);
        assert!(self.applying.is_none(), "entry {index} was begun as a command");
        self.applied = index;
    }

    /// Whether an entry is partly written, so that the state cannot be frozen.
    #[must_use]
    pub fn is_applying(&self) -> bool {
        self.store.is_writing() || self.applying.as_ref().is_some_and(Application::is_replaying)
    }

    /// Blocks that a later command is likely to need and that `source` lacks.
    pub fn prefetch(&self, command: &Command, source: &mut impl BlockSource) -> Vec<BlockHandle> {
        let mut held = Held::default();
        let reader = &mut Reader::new(self.store.readable(), source, &mut held, self.step_cost);
        reader.has_caller = self.has_caller;
        prefetch(reader, command);
        if self.store.layers.is_lost() { Vec::new() } else { held.request() }
    }

    /// Continues a query. Returns the answer and the newest revision at the time of the read. Between two
    /// calls the driver may apply entries, install a table, or replace the state by a later one.
    pub fn query(
        &self,
        query: &Query,
        run: &mut QueryRun,
        source: &mut impl BlockSource,
    ) -> Progress<Result<(Revision, Answer), Refusal>> {
        if self.is_closed() {
            return Progress::Done(Err(Refusal::Closed));
        }
        if self.store.ledger.stage() == Stage::Loading && !query.is_for_mirrors() {
            return Progress::Done(Err(Refusal::Mirror));
        }
        run.continue_on(self.origin);
        let mut oldest = self.compacted();
        if self.config.planted.is(PlantedBug::CompactedHistoryServed) {
            oldest = Revision(0);
        }
        let result = run.step(&self.store, query, source, self.step_cost, oldest);
        progress(result, &run.held)
    }

    /// Freezes the state, so that a [`Merge`](crate::engine::Merge) can write it to a full run.
    ///
    /// # Panics
    /// If a frozen state is not installed yet, or an entry [is partly written](Self::is_applying).
    pub fn freeze(&mut self, applied_term: Term, membership: Bytes) -> Frozen {
        self.freeze_with(self.runs().len(), applied_term, membership)
    }

    /// Like [`Self::freeze`], but the merge keeps the full run, if there is one.
    pub fn freeze_recent(&mut self, applied_term: Term, membership: Bytes) -> Frozen {
        self.freeze_with(self.runs().len().saturating_sub(1), applied_term, membership)
    }

    /// Like [`Self::freeze`], but the merge takes only this number of the newest runs.
    pub(crate) fn freeze_with(&mut self, inputs: usize, applied_term: Term, membership: Bytes) -> Frozen {
        let applied = self.applied;
        assert!(!self.is_applying(), "freeze at {applied}: the next entry is partly written");
        let (revision, sums, digest) = (self.revision(), self.store.ledger.sums(), self.digest());
        let meta = TableMeta { applied, applied_term, revision, sums, digest, membership };
        let ledger = self.store.ledger.clone();
        let mut compacted = ledger.compacted();
        if self.config.planted.is(PlantedBug::PinnedHistoryDropped) {
            compacted = self.frozen_compacted;
        }
        self.frozen_compacted = compacted;
        self.store.layers.freeze(self.config.shard, self.config.planted, meta, inputs, |memory| {
            Snapshot::new(ledger, memory)
        })
    }

    /// Freezes the changes for a spill, which is possible within an entry.
    pub(crate) fn freeze_spill(&mut self, applied_term: Term, membership: Bytes) -> Frozen {
        // No state is opened from it. Readers need its newest revision, and the merge checks the keys.
        let revision = self.store.readable().newest.revision;
        let ledger = Ledger { revision, keys: self.keys(), ..Ledger::default() };
        let (applied, sums, digest) = (self.applied, self.store.ledger.sums(), ledger.digest());
        let meta = TableMeta { applied, applied_term, revision, sums, digest, membership };
        let Config { shard, planted, .. } = self.config;
        self.store.layers.freeze_spill(shard, planted, meta, |memory| Snapshot::new(ledger, memory))
    }

    pub(crate) fn spills(&self) -> &[Rc<Run>] {
        self.store.layers.spills()
    }

    pub(crate) fn answer_bytes(&self) -> usize {
        self.applying.as_ref().map_or(0, Application::answer_bytes)
    }

    pub(crate) fn bulk_bytes(&self) -> usize {
        self.store.layers.active.bulk_bytes
    }

    /// The input of a merge that skips damaged blocks. Its table has the remaining keys without history.
    ///
    /// # Panics
    /// If the state is not that of its table.
    #[must_use]
    pub fn freeze_part(&self) -> Frozen {
        let table = self.table().filter(|table| table.meta().applied == self.applied);
        let Some(table) = table else { panic!("no table has the state at {}", self.applied) };
        let meta = TableMeta { sums: self.store.ledger.live, ..table.meta().clone() };
        let snapshot =
            Snapshot { is_salvage: true, ..Snapshot::new(self.store.ledger.clone(), Rc::default()) };
        Frozen::new(
            self.config.shard,
            self.config.planted,
            meta,
            Rc::new(snapshot),
            self.runs(),
            self.runs().len(),
        )
    }

    /// The input of a merge of the first `inputs` of `runs`. `trailer` has the pages of the first one's.
    pub(crate) fn freeze_runs(
        &self,
        runs: &[Rc<Run>],
        inputs: usize,
        trailer: &Bytes,
    ) -> Result<Frozen, TableError> {
        let mut snapshot = Snapshot::new(table::ledger_of(&runs[0].index, trailer)?, Rc::default());
        if self.config.planted.is(PlantedBug::UnflushedCompactionUsed) {
            snapshot.compacted = self.compacted();
        }
        let meta = TableMeta { sums: snapshot.ledger.sums(), ..runs[0].index.meta().clone() };
        Ok(Frozen::new(self.config.shard, self.config.planted, meta, Rc::new(snapshot), runs, inputs))
    }

    /// The frozen state that no table contains yet. A merge that was cancelled restarts from it.
    #[must_use]
    pub fn frozen(&self) -> Option<&Frozen> {
        self.store.layers.flush()
    }

    /// Whether there is a frozen state that becomes a run above others.
    #[must_use]
    #[deprecated(note = "use `frozen` and `Frozen::is_full`")]
    pub fn is_frozen_recent(&self) -> bool {
        self.frozen().is_some_and(|frozen| !frozen.is_full())
    }

    /// Installs the table that the last merge of the frozen state wrote. Returns the retired memtables. The
    /// merge must be dropped before.
    pub fn install_table(&mut self, table: TableIndex) -> Retired {
        if self.frozen().is_some_and(Frozen::is_spill) {
            return self.store.layers.install_flush(table).retire();
        }
        let newest = table.meta().revision;
        let before = self.store.layers.install_flush(table);
        self.store.pins.flushed(self.frozen_compacted, newest, before).map(Layers::retire).unwrap_or_default()
    }

    /// The earlier layers that stay for readers: the oldest revision of each, and whether it is still pinned.
    /// [`Self::install_table`] may add one, which needs all files from before that call.
    #[doc(hidden)]
    pub fn views(&self) -> impl Iterator<Item = (Revision, bool)> {
        let pins = &self.store.pins;
        pins.views().iter().map(|view| (view.revisions.start, pins.are_held(&view.revisions)))
    }

    /// The approximate memory use of the views' memtables.
    #[doc(hidden)]
    #[must_use]
    pub fn view_bytes(&self) -> usize {
        self.store.pins.views().iter().flat_map(|view| view.layers.memories()).map(Memory::memory_bytes).sum()
    }

    /// Removes a view, even if it is pinned.
    #[doc(hidden)]
    pub fn release_view(&mut self, view: Revision) -> Retired {
        self.store.pins.release(view).map(Layers::retire).unwrap_or_default()
    }

    /// Replaces the inputs of a merge by its output.
    pub(crate) fn install_merged(&mut self, frozen: &Frozen, table: TableIndex) {
        self.store.layers.install_merged(frozen, table);
    }

    /// The runs, newest first.
    pub(crate) fn runs(&self) -> &[Rc<Run>] {
        self.store.layers.durable_runs()
    }

    /// Marks the values that the event window refers to.
    pub(crate) fn mark_window(&self, live_values: &mut LiveValues) {
        if self.config.planted.is(PlantedBug::WindowValueCollected) {
            return;
        }
        self.store.window.mark(live_values);
    }

    /// The replaced values that have left the event window since the last call.
    pub(crate) fn take_released(&mut self) -> std::vec::Drain<'_, BlockHandle> {
        self.store.window.released.take()
    }

    /// The size of the event window, and that of all events since the state was opened.
    #[must_use]
    pub fn window_bytes(&self) -> (usize, u64) {
        self.store.window.bytes()
    }

    /// Sets the limit of the event window. A smaller one takes effect over several calls.
    pub fn resize_window(&mut self, bytes_max: usize) {
        self.store.window.resize(bytes_max, WINDOW_TRIM_EVENTS);
    }

    /// The newest run.
    #[must_use]
    pub fn table(&self) -> Option<&Rc<TableIndex>> {
        self.runs().first().map(|run| &run.index)
    }

    /// The full run, if there are newer ones.
    #[must_use]
    pub fn base_table(&self) -> Option<&Rc<TableIndex>> {
        self.runs().iter().skip(1).next_back().map(|run| &run.index)
    }

    /// Consumes a state that another one replaces. Returns its retired memtables.
    pub fn retire(self) -> Retired {
        self.store.layers.retire()
    }

    /// The approximate memory use of the changes since the last freeze.
    #[must_use]
    pub fn memtable_bytes(&self) -> usize {
        self.store.layers.active.memory_bytes()
    }

    /// The approximate memory use of the frozen changes.
    #[must_use]
    pub fn frozen_bytes(&self) -> usize {
        self.frozen().map_or(0, Frozen::memory_bytes)
    }

    /// The digest of the state at the applied index. It is equal on all replicas at that index.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.applying
            .as_ref()
            .and_then(Application::digest_before)
            .unwrap_or_else(|| self.store.ledger.digest())
    }

    /// The newest revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.store.ledger.revision
    }

    /// The compacted revision, which is the oldest readable one, or 0.
    #[must_use]
    pub fn compacted(&self) -> Revision {
        self.store.ledger.compacted()
    }

    /// Whether a [`Command::Close`] was applied.
    #[doc(hidden)]
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.store.ledger.is_closed
    }

    /// Its record, while it is a mirror or a fenced source. It then serves no writes of clients.
    #[doc(hidden)]
    #[must_use]
    pub fn mirror(&self) -> Option<&Mirror> {
        self.store.ledger.mirror.as_deref().filter(|mirror| mirror.stage != Stage::Serving)
    }

    /// Whether it is or was one of the two. Earlier versions cannot read its tables.
    #[doc(hidden)]
    #[must_use]
    pub fn has_mirror_record(&self) -> bool {
        self.store.ledger.mirror.is_some()
    }

    /// Lets a closed state answer queries again. Only for a copy outside of its group.
    #[doc(hidden)]
    pub fn reopen(&mut self) {
        self.store.ledger.is_closed = false;
    }

    /// Whether a NOSPACE alarm refuses writes.
    #[doc(hidden)]
    #[must_use]
    pub fn has_alarm(&self) -> bool {
        !self.store.ledger.alarms.is_empty()
    }

    /// The index of the last applied entry, or 0.
    #[must_use]
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// The number of live keys.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.store.ledger.keys
    }

    /// The number of internal entries that a full table would have.
    #[must_use]
    pub fn entries(&self) -> u64 {
        self.store.ledger.sums().keys
    }

    /// The total length of these entries' keys and values.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.store.ledger.sums().bytes
    }

    /// The size that a quota limits: [`Self::bytes`] and the leases.
    #[doc(hidden)]
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.store.ledger.used_bytes()
    }

    pub(crate) fn lease_bytes(&self) -> usize {
        self.store.ledger.leases.bytes()
    }

    /// The size of the runs and memtables, including compacted history that no merge has dropped yet.
    #[doc(hidden)]
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.store.stored_bytes()
    }

    /// The time to live of a lease, in seconds.
    #[must_use]
    pub fn lease_ttl(&self, lease: LeaseId) -> Option<u64> {
        self.store.ledger.leases.get(lease).ok().map(|lease| lease.ttl)
    }

    /// All leases in order, with their times to live in seconds.
    pub fn leases(&self) -> impl ExactSizeIterator<Item = (LeaseId, u64)> {
        self.store.ledger.leases.iter()
    }

    /// Changes the digest without an entry, like a memory fault, so that tests can check its detection.
    #[cfg(debug_assertions)]
    pub fn corrupt(&mut self) {
        self.store.ledger.hash = self.store.ledger.hash.wrapping_add(1);
    }

    /// Sets the budget of a call and the size of the window, so that tests reach them with few keys.
    #[cfg(test)]
    pub(super) fn shrink(&mut self, step_cost: usize, window_bytes: usize) {
        self.step_cost = step_cost;
        self.store.window = super::window::Window::after(self.revision(), window_bytes);
    }
}
