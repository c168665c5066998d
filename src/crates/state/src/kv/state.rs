//! The state machine of one shard: committed entries in, answers out.
//!
//! The shard's driver owns it on the core of the shard's lane. It applies the log's entries one by one, in
//! the same order on every replica.
//!
//! Invariants:
//! - Entries are applied in index order without gaps. A Raft no-op counts as an entry.
//! - The state at an index depends only on the entries up to that index, so replicas at the same index have
//!   the same digest.
//! - The revision increases by one for each write that changes a key or its deadline, for each list of
//!   expired keys that is freed, and for nothing else.
//! - All sizes and counts are limited. A command that would exceed a limit is refused and changes no key.
//!
//! The state has no access to clocks, randomness or files. The driver ensures that a read is fresh enough.

use std::cell::Cell;
use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, Sequence, SessionId, Term};
use distribkv_base::planted::{Planted, PlantedBug};

use super::answer::{Answer, Applied, KeyValue, Refusal, WriteOutcomes};
use super::answer_bounds::{self, AnswerBound, PendingValues};
use super::base::Base;
use super::batch::{self, BATCH_OPERATIONS_MAX, Meter};
use super::codec::{outcome_len, put_outcome};
use super::command::{Command, RequestId, Write, Writes};
use super::expiry::{self, STEP_MS_MAX};
use super::merge::{Snapshot, StoredSessions};
use super::query::{Query, QueryAnswer, ReadOutcomes, Reads, ScanKeys};
use super::resolve::{Resolved, Resolver, ScanRun};
use super::sessions::{Admission, AnswerBytes, Outcome, Sessions};
use super::steps::{NeedsMemory, Steps};
use super::store::{Effect, Keys, Store};
use super::sweep::{Sweep, Swept};
use super::{txn, write};
use crate::config::Config;
use crate::engine::memtable::EntryView;
use crate::engine::run::{invalid_trailer, split_trailer};
use crate::engine::sums::Sums;
use crate::engine::table::{BlockHandle, TableError, TableIndex, TableMeta};
use crate::engine::{BlockSource, Frozen, NEVER, Released, Retired, Run, digest};
use crate::limits::ANSWER_ENTRY_OVERHEAD_BYTES;

/// The most keys in memory, deleted ones included, that one page of a scan visits. They take about 1 ms.
const SCAN_VISITED_MAX: usize = 16_384;
/// Skipping this many entries costs about as much as returning one key, and is not worth a merge.
const SKIPS_PER_KEY: usize = 16;
/// A longer outcome of a write in a batch shares its values. A copy would cost every replica far more than
/// the request.
const COPIED_BYTES_MAX: usize = 4 << 10;

/// The state of one shard.
pub struct KvState {
    config: Config,
    store: Store,
    sessions: Sessions,
    revision: Revision,
    applied: Index,
    released: Released,
    /// See [`Self::take_skipped`]. It depends on this replica's files and reads, so no digest has it.
    skipped: Cell<u64>,
}

impl KvState {
    /// The empty state of a new shard.
    #[must_use]
    pub fn new(config: Config) -> Self {
        assert!(config.limits.is_consistent(), "inconsistent limits: {:?}", config.limits);
        Self {
            config,
            store: Store::new(config),
            sessions: Sessions::new(config),
            revision: Revision(1),
            applied: Index(0),
            released: Released::default(),
            skipped: Cell::new(0),
        }
    }

    /// A placeholder for a lost state, of which only the applied index is known. It must be replaced by a
    /// peer's state before any read.
    #[must_use]
    pub fn missing(config: Config, applied: Index) -> Self {
        Self { applied, ..Self::new(config) }
    }

    /// An empty state that continues after a table that is lost for good. Its revision is the highest that
    /// the table can have had.
    #[must_use]
    pub fn after_loss(config: Config, applied: Index) -> Self {
        // No log gets 2^40 entries. A higher index comes from restores, which have raised the revision as
        // much.
        let of_batches = applied.0 % (1 << 40) * (BATCH_OPERATIONS_MAX as u64 - 1);
        Self { applied, revision: Revision(applied.next().0 + of_batches), ..Self::new(config) }
    }

    /// Opens the state stored in a full run. `sessions` contains the pages that the footer's section names.
    pub fn from_table(config: Config, table: TableIndex, sessions: &Bytes) -> Result<Self, TableError> {
        let state = Self::new(config).with_run(table, sessions)?;
        state.runs()[0].check_below(None).map(|()| state)
    }

    /// Continues a state that is being opened with a run whose sessions a newer run replaces.
    #[doc(hidden)]
    pub fn with_older_run(self, run: Run) -> Result<Self, TableError> {
        run.check_below(self.runs().first().map(|below| &**below))?;
        Ok(Self { store: Store::of_runs(self.config, run, self.runs()), ..self })
    }

    /// Continues a state that was just opened with a newer run. The caller checks that none is missing.
    pub(crate) fn with_run(self, table: TableIndex, trailer: &Bytes) -> Result<Self, TableError> {
        let (config, (run, sessions)) = (self.config, Run::open(self.config.shard, table, trailer)?);
        let sessions =
            Sessions::decode(config, &sessions).map_err(|error| invalid_trailer(&run.index, error))?;
        let TableMeta { revision, applied, digest, sums, .. } = *run.index.meta();
        if run.is_full() {
            run.check("the digest of the entries", run.state_sums().digest, sums.digest)?;
        }
        let store = Store::of_runs(config, run, self.runs());
        let state = Self { store, sessions, revision, applied, ..Self::new(config) };
        state.runs()[0].check("the digest", state.digest(), digest).map(|()| state)
    }

    /// Resolves the table entries that [`Self::apply`] of this command needs. The driver may call it early to
    /// start loading blocks, but must call it again once all earlier entries are applied.
    pub fn resolve(&self, command: &Command, source: &mut impl BlockSource) -> Resolved {
        Resolver::new(&self.store, self.applied, source).command(command)
    }

    /// Resolves the table entries that [`Self::query`] of this query needs. `run` keeps the progress of a
    /// Scan between calls; other queries ignore it.
    pub fn resolve_query(&self, query: &Query, run: &mut ScanRun, source: &mut impl BlockSource) -> Resolved {
        Resolver::new(&self.store, self.applied, source).query(query, &self.config.limits, run)
    }

    /// Like [`Self::resolve`], in bounded memory. `steps` keeps the progress until the command is applied,
    /// and no other one may be applied meanwhile.
    #[doc(hidden)]
    pub fn resolve_in_steps(
        &self,
        command: &Command,
        steps: &mut Steps,
        copy_bytes_max: usize,
        source: &mut impl BlockSource,
    ) -> Result<Resolved, NeedsMemory> {
        let resolved = Resolver::new(&self.store, self.applied, source)
            .in_steps(steps)
            .command_within(command, copy_bytes_max);
        if self.config.planted != Planted::NONE {
            // Some bugs execute a resend, which then needs its entries.
            return resolved;
        }
        // A resend executes nothing. If it took as long as a slow original, its client would resend again.
        if !matches!(resolved, Ok(Resolved::Done(_)))
            && let Command::Write { id: Some(id), .. } | Command::Batch { id: Some(id), .. } = command
            && !self.sessions.is_new(*id)
        {
            return Ok(Resolved::Done(Base::new(self.table().map(|table| &**table), self.applied)));
        }
        resolved
    }

    /// Like [`Self::resolve_query`], in bounded memory. The state may change between two calls.
    #[doc(hidden)]
    pub fn resolve_query_in_steps(
        &self,
        query: &Query,
        run: &mut ScanRun,
        steps: &mut Steps,
        source: &mut impl BlockSource,
    ) -> Resolved {
        Resolver::new(&self.store, self.applied, source).in_steps(steps).query(
            query,
            &self.config.limits,
            run,
        )
    }

    /// Applies the entry at `index`, which must follow the last applied one. A refusal is a valid outcome of
    /// an entry: it changes no key and is the same on every replica.
    ///
    /// # Panics
    /// If `base` was not [resolved](Self::resolve) for the current state.
    pub fn apply(&mut self, index: Index, command: &Command, base: &Base) -> Result<Applied, Refusal> {
        base.assert_made_for(self.store.table().map(|table| &**table), self.applied);
        self.advance(index);
        let outcome = self.execute(index, command, base);
        for entry in base.entries() {
            if let Some(handle) = entry.handle()
                && self.store.hides(entry.key())
            {
                self.released.push(handle);
            }
        }
        outcome
    }

    fn execute(&mut self, index: Index, command: &Command, base: &Base) -> Result<Applied, Refusal> {
        let answer = match command {
            Command::Write { id: None, write } => return self.write(write, base),
            Command::Write { id: Some(id), write } => {
                let hash = write.request_hash();
                return self.once(index, *id, hash, command, |state| state.write(write, base));
            }
            Command::Batch { id: None, writes } => return Ok(self.write_all(writes, base)),
            Command::Batch { id: Some(id), writes } => {
                let hash = writes.request_hash();
                return self.once(index, *id, hash, command, |state| Ok(state.write_all(writes, base)));
            }
            Command::Advance { ms } => {
                let clock_ms = &mut self.store.expiry.clock_ms;
                *clock_ms = clock_ms.saturating_add(STEP_MS_MAX.min(*ms));
                Answer::Changed(false)
            }
            Command::Free { keys } => Answer::Changed(self.free(keys, base)),
            Command::EnterEpoch(epoch) => Answer::Changed(self.sessions.enter(*epoch)),
            Command::OpenSession { ttl_ms } => self.sessions.open(index, *ttl_ms)?,
            Command::KeepAlive { session, acknowledged } => {
                self.sessions.keep_alive(index, *session, *acknowledged)?
            }
            Command::CloseSession { session } => self.sessions.close(*session)?,
            Command::Expire { session, last_active_index } => {
                self.sessions.expire(*session, *last_active_index)?
            }
        };
        Ok(Applied { revision: self.revision, answer })
    }

    /// Deletes the expired ones of these keys. That takes a revision, so that an archiver notices it.
    fn free(&mut self, keys: &[Bytes], base: &Base) -> bool {
        let mut is_changed = false;
        for key in keys {
            is_changed |= self.store.writing(base).free(key);
        }
        if is_changed {
            self.revision = self.revision.next();
        }
        is_changed
    }

    /// Continues a leader's search for expired keys.
    #[doc(hidden)]
    pub fn sweep(&self, sweep: &mut Sweep, source: &mut impl BlockSource) -> Swept {
        sweep.step(&self.store, self.applied, source)
    }

    /// The stored keys with a deadline, including the expired ones that are not freed yet.
    #[doc(hidden)]
    #[must_use]
    pub fn expiring_keys(&self) -> u64 {
        self.store.expiry.keys
    }

    /// The time that the shard's clock has reached. A key is expired from its deadline on.
    #[doc(hidden)]
    #[must_use]
    pub fn clock_ms(&self) -> u64 {
        self.store.expiry.clock_ms
    }

    /// Resolves the table entries that [`Self::mod_revision_and_deadline`] needs.
    #[doc(hidden)]
    pub fn resolve_heads(&self, keys: &[Bytes], source: &mut impl BlockSource) -> Resolved {
        Resolver::new(&self.store, self.applied, source).without_values(keys)
    }

    /// The mod revision of a key, or 0 if it is absent, and its deadline if it expires.
    #[doc(hidden)]
    #[must_use]
    pub fn mod_revision_and_deadline(&self, key: &[u8], base: &Base) -> (Revision, Option<u64>) {
        let Some(found) = self.store.reading(base).find(key) else { return (Revision(0), None) };
        (found.mod_revision, (found.deadline != NEVER).then_some(found.deadline))
    }

    /// Like [`Self::apply`] for a plain Put of a key that the memtable contains, which needs no data of the
    /// table. Returns `None` and changes nothing if the memtable has no value for the key, or the key
    /// expires.
    pub fn overwrite(&mut self, index: Index, key: &[u8], value: &[u8]) -> Option<Applied> {
        if self.store.layers.active.get(key)?.view()?.deadline != NEVER {
            return None;
        }
        self.advance(index);
        let at = self.revision.next();
        let version = self.store.writing(&Base::default()).put(key, value, at, NEVER);
        self.revision = at;
        Some(Applied { revision: at, answer: Answer::Put { succeeded: true, previous: None, version } })
    }

    /// Prefetches these keys into the CPU caches before they are read or changed, so that their cache misses
    /// overlap.
    pub fn warm<'a>(&self, keys: impl Iterator<Item = &'a [u8]> + Clone) {
        self.store.warm(keys);
    }

    /// Applies an entry without a command: a new leader's no-op or an internal entry of Raft.
    pub fn apply_noop(&mut self, index: Index) {
        self.advance(index);
    }

    /// Executes a query. Returns the answer and the revision that it was read at.
    ///
    /// # Panics
    /// If `base` was not [resolved](Self::resolve_query) for the current state.
    pub fn query(&self, query: &Query, base: &Base) -> Result<(Revision, QueryAnswer), Refusal> {
        base.assert_made_for(self.store.table().map(|table| &**table), self.applied);
        let stored = self.store.reading(base);
        let answer = match query {
            Query::Get { key } => QueryAnswer::Get(stored.get(key)),
            Query::Scan { start, end, limit, bytes_max, keys } => {
                let (keys_max, bytes_max) = self.config.limits.page_bounds(*limit, *bytes_max);
                let (answer, skipped) = scan(stored, base, start, end, keys_max, bytes_max, *keys);
                self.skipped.update(|sum| sum + skipped as u64);
                answer
            }
            Query::Ttl { key, part } => {
                let found = stored.find(key);
                let ttl_ms =
                    found.and_then(|view| expiry::remaining_ms(self.store.expiry.clock_ms, view.deadline));
                QueryAnswer::Ttl { kv: found.map(|view| part_of(&view, key, *part)), ttl_ms }
            }
            Query::Txn(txn) => txn::read(stored, &self.config.limits, txn)?,
            Query::Batch(reads) => QueryAnswer::Batch(self.read_all(reads, base)),
        };
        Ok((self.revision, answer))
    }

    /// The present result of [`Self::take_skipped`].
    #[doc(hidden)]
    #[must_use]
    pub fn skipped(&self) -> u64 {
        self.skipped.get()
    }

    /// The deleted keys that scans have skipped since the last call, beyond a few for each returned key.
    /// A full merge would spare that work.
    pub(crate) fn take_skipped(&self) -> u64 {
        self.skipped.take()
    }

    /// Freezes the current state, so that a [`Merge`](crate::engine::Merge) can write it to a full run, and
    /// starts a new memtable above it. The driver provides the term of the last applied entry and the group's
    /// membership at that entry.
    ///
    /// # Panics
    /// If a frozen state is not installed as a table yet.
    pub fn freeze(&mut self, applied_term: Term, membership: Bytes) -> Frozen {
        self.freeze_with(self.runs().len(), applied_term, membership)
    }

    /// Like [`Self::freeze`], but the merge takes only this number of the newest runs.
    pub(crate) fn freeze_with(&mut self, inputs: usize, applied_term: Term, membership: Bytes) -> Frozen {
        let mut meta = TableMeta {
            applied: self.applied,
            applied_term,
            revision: self.revision,
            sums: self.store.sums(),
            digest: self.digest(),
            membership,
        };
        let mut sessions = StoredSessions::Frozen(self.sessions.frozen());
        if self.config.planted.is(PlantedBug::SessionsMissingFromTable) {
            sessions = StoredSessions::Frozen(Vec::new());
            meta.digest = self.digest_of(meta.sums, 0);
        }
        if self.config.planted.is(PlantedBug::AppliedIndexApartFromState) {
            meta.applied = self.applied.next();
        }
        let expiry = self.store.expiry;
        let content = |memtable| Snapshot { memtable, sessions, expiry, is_salvage: false };
        self.store.layers.freeze(self.config.shard, self.config.planted, meta, inputs, content)
    }

    /// The input of a merge that skips damaged blocks of the table. `sums` are the totals of the others.
    ///
    /// # Panics
    /// If the state is not that of its table.
    #[must_use]
    pub fn freeze_part(&self, sums: Sums) -> Frozen {
        self.freeze_stored(sums, false)
    }

    /// Like [`Self::freeze_part`] if the totals are not known.
    pub(crate) fn freeze_salvage(&self) -> Frozen {
        self.freeze_stored(self.store.sums(), true)
    }

    fn freeze_stored(&self, sums: Sums, is_salvage: bool) -> Frozen {
        let table = self.table().filter(|table| table.meta().applied == self.applied);
        let Some(table) = table else { panic!("no table has the state at {}", self.applied) };
        let digest = self.digest_of(sums, self.sessions.digest());
        let meta = TableMeta { sums, digest, ..table.meta().clone() };
        let snapshot = Snapshot {
            memtable: Rc::default(),
            sessions: StoredSessions::Frozen(self.sessions.frozen()),
            expiry: self.store.expiry,
            is_salvage,
        };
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
        let (facts, sessions) = split_trailer(&runs[0].index, trailer)?;
        let meta = TableMeta { sums: facts.state, ..runs[0].index.meta().clone() };
        let snapshot = Snapshot {
            memtable: Rc::default(),
            sessions: StoredSessions::Encoded(sessions),
            expiry: facts.deadlines.state,
            is_salvage: false,
        };
        Ok(Frozen::new(self.config.shard, self.config.planted, meta, Rc::new(snapshot), runs, inputs))
    }

    /// The frozen state that no table contains yet. A merge that was cancelled restarts from it.
    #[must_use]
    pub fn frozen(&self) -> Option<&Frozen> {
        self.store.layers.flush()
    }

    /// Replaces the frozen state and the runs that were merged with it by the resulting table. Returns the
    /// retired memtable. The merge must be dropped before.
    pub fn install_table(&mut self, table: TableIndex) -> Retired {
        self.store.layers.install_flush(table).retire()
    }

    /// Replaces the inputs of a merge by its output.
    pub(crate) fn install_merged(&mut self, frozen: &Frozen, table: TableIndex) {
        self.store.layers.install_merged(frozen, table);
    }

    /// The runs, newest first.
    pub(crate) fn runs(&self) -> &[Rc<Run>] {
        self.store.runs()
    }

    /// The values that were replaced since the last call.
    pub(crate) fn take_released(&mut self) -> std::vec::Drain<'_, BlockHandle> {
        self.released.take()
    }

    /// The newest run.
    #[must_use]
    pub fn table(&self) -> Option<&Rc<TableIndex>> {
        self.store.table()
    }

    /// Consumes a state that another one replaces. Returns its retired memtables.
    pub fn retire(self) -> Retired {
        self.store.layers.retire()
    }

    /// The approximate memory use of the changes since the last freeze.
    #[must_use]
    pub fn memtable_bytes(&self) -> usize {
        self.store.memtable_bytes()
    }

    /// The approximate memory use of the frozen changes.
    #[must_use]
    pub fn frozen_bytes(&self) -> usize {
        self.frozen().map_or(0, Frozen::memory_bytes)
    }

    /// The digest of keys, sessions, clock and revision. It is equal on all replicas at the same index.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest_of(self.store.sums(), self.sessions.digest())
    }

    fn digest_of(&self, keys: Sums, sessions: u64) -> u64 {
        digest::of_state(
            self.revision,
            keys.digest,
            sessions.wrapping_add(digest::of_clock(self.store.expiry.clock_ms)),
        )
    }

    /// The shard's counter of changes.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The index of the last applied entry, or 0.
    #[must_use]
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// The number of live keys.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.store.sums().keys
    }

    /// The total length of all live keys and values.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.store.sums().bytes
    }

    /// The live sessions in order: id, ttl in milliseconds, and the last entry that used the session. If that
    /// entry does not change for a ttl by the leader's clock, the leader proposes to expire the session.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, u64, Index)> + '_ {
        self.sessions.iter()
    }

    /// The number of live sessions, and whether it has reached the limit.
    #[doc(hidden)]
    #[must_use]
    pub fn session_count(&self) -> (usize, bool) {
        (self.sessions.len(), self.sessions.len() >= self.config.limits.sessions_max)
    }

    /// The size of the answers that the sessions store.
    #[doc(hidden)]
    #[must_use]
    pub fn stored_answers(&self) -> AnswerBytes {
        self.sessions.answer_bytes()
    }

    /// The same without the answers of a session up to a sequence.
    #[doc(hidden)]
    #[must_use]
    pub fn stored_answers_without(&self, session: SessionId, last: Sequence) -> AnswerBytes {
        self.sessions.answer_bytes_without(session, last)
    }

    /// Whether a request with this id can store a further answer.
    #[doc(hidden)]
    #[must_use]
    pub fn is_new_request(&self, id: RequestId) -> bool {
        self.sessions.is_new(id)
    }

    /// Resolves the table entries that [`Self::answer_bound`] needs. It loads no separate values.
    #[doc(hidden)]
    pub fn resolve_answer(&self, command: &Command, source: &mut impl BlockSource) -> Resolved {
        Resolver::new(&self.store, self.applied, source)
            .without_values(&answer_bounds::returned_keys(command))
    }

    /// The most that the answer to a command can contain, if it is applied after the pending entries.
    #[doc(hidden)]
    pub fn answer_bound(&self, command: &Command, base: &Base, pending: &mut PendingValues) -> AnswerBound {
        let bound = pending.bound(command, self.store.reading(base));
        AnswerBound { bytes: bound.bytes.min(self.config.limits.answer_bytes_max), ..bound }
    }

    /// Triggers [`PlantedBug::SessionsLostOnRestart`], and has no
    /// effect without that bug. The driver calls it after a restarted replica has replayed its log.
    pub fn restarted(&mut self) {
        if self.config.planted.is(PlantedBug::SessionsLostOnRestart) {
            self.sessions.clear();
        }
    }

    /// Advances the clock without an entry, for a planted bug.
    #[doc(hidden)]
    pub fn skip_time(&mut self, ms: u64) {
        self.store.expiry.clock_ms += ms;
    }

    /// The keys with the entries of a base, for tests.
    #[cfg(test)]
    pub(super) fn reading<'a>(&'a self, base: &'a Base) -> Keys<'a> {
        self.store.reading(base)
    }

    /// Changes the revision without an entry, like a memory fault, so that tests can check its detection.
    #[cfg(debug_assertions)]
    pub fn corrupt(&mut self) {
        self.revision = self.revision.next();
    }

    /// Flips a bit of a value in memory without updating the digest, like a memory fault.
    #[cfg(debug_assertions)]
    pub fn corrupt_value(&mut self, key: &[u8]) {
        self.store.corrupt_value(key);
    }

    fn advance(&mut self, index: Index) {
        assert!(index == self.applied.next(), "entry {index} is applied after {}", self.applied);
        self.applied = index;
    }

    /// Executes a write or a batch unless its session has an answer for it already, and stores the outcome.
    fn once(
        &mut self,
        index: Index,
        id: RequestId,
        request_hash: u64,
        command: &Command,
        execute: impl FnOnce(&mut Self) -> Outcome,
    ) -> Outcome {
        match self.sessions.admit(index, id, request_hash) {
            Admission::Fresh => {
                let outcome = execute(self);
                self.sessions.store(id, request_hash, &outcome);
                outcome
            }
            Admission::Stored(outcome) => {
                let is_append = matches!(command, Command::Write { write: Write::Append { .. }, .. });
                if self.config.planted.is(PlantedBug::AppendNotIdempotent) && is_append {
                    return execute(self);
                }
                if self.config.planted.is(PlantedBug::ResendRevisionFresh) {
                    return outcome.map(|applied| Applied { revision: self.revision, ..applied });
                }
                outcome
            }
            Admission::Refused(refusal) => Err(refusal),
        }
    }

    /// Applies a write without deduplication.
    fn write(&mut self, write: &Write, base: &Base) -> Result<Applied, Refusal> {
        let at = self.revision.next();
        write::write(&mut self.store.writing(base), &self.config, at, write, &[])
            .map(|done| self.record(done))
    }

    /// Gives an executed write its revision.
    fn record(&mut self, (answer, effect): (Answer, Effect)) -> Applied {
        if self.config.planted.is(PlantedBug::RevisionAlwaysSteps) && effect == Effect::Nothing {
            self.revision = self.revision.next();
        }
        if effect == Effect::Changed {
            self.revision = self.revision.next();
        }
        Applied { revision: self.revision, answer }
    }

    /// Applies the writes of a batch, as far as their values fit.
    fn write_all(&mut self, writes: &Writes, base: &Base) -> Applied {
        // Only these have their values. The meter counts again, because earlier writes change the lengths.
        let fitting = batch::fitting(&writes.0, self.store.reading(base), &self.config.limits);
        let mut meter = Meter::new(&self.config.limits);
        let (mut encoded, mut shared) = (Vec::new(), Vec::new());
        for write in fitting {
            let used_before = meter.used();
            if !meter.admits(self.store.reading(base), write) {
                break;
            }
            let done =
                write::change(&mut self.store.writing(base), &self.config, self.revision.next(), write);
            let outcome = done.map(|done| self.record(done));
            if meter.used() - used_before > COPIED_BYTES_MAX && outcome_len(&outcome) > COPIED_BYTES_MAX {
                shared.push((encoded.len(), outcome));
            } else {
                put_outcome(&outcome, &mut encoded);
            }
        }
        let outcomes = WriteOutcomes { encoded: encoded.into_boxed_slice().into(), shared };
        Applied { revision: self.revision, answer: Answer::Batch(outcomes) }
    }

    /// Executes the reads of a batch, as far as their values fit.
    fn read_all(&self, reads: &Reads, base: &Base) -> ReadOutcomes {
        if let Some(outcomes) = &base.outcomes {
            return outcomes.clone();
        }
        let fitting = batch::fitting(&reads.0, self.store.reading(base), &self.config.limits);
        ReadOutcomes::Shared(fitting.iter().map(|query| Ok(self.query(query, base)?.1)).collect())
    }
}

/// Reads one page of keys in order. A page may be empty if it only visited deleted keys, but its `more`
/// always lies beyond `start`, so that a scan makes progress.
fn scan(
    stored: Keys<'_>,
    base: &Base,
    start: &[u8],
    end: &[u8],
    keys_max: usize,
    bytes_max: usize,
    keys: ScanKeys,
) -> (QueryAnswer, usize) {
    let asked = (!end.is_empty()).then_some(end);
    // The table's entries are resolved only up to the end of the run.
    let until = base.run_until().map(|until| &until[..]);
    let bound = until.or(asked).map_or(Bound::Unbounded, Bound::Excluded);
    let mut page: Vec<(&[u8], EntryView<'_>)> = Vec::new();
    let mut more = base.run_until().map(|until| &until[..]);
    let (mut bytes, mut skipped) = (0, base.run_tombstones());
    for (visited, (key, view)) in stored.walk(Bound::Included(start), bound).enumerate() {
        if visited >= SCAN_VISITED_MAX {
            more = Some(key);
            break;
        }
        let Some(view) = view else {
            skipped += 1;
            continue;
        };
        let value_bytes = match keys {
            ScanKeys::KeysOnly => 0,
            ScanKeys::Whole => view.value_bytes,
        };
        bytes += ANSWER_ENTRY_OVERHEAD_BYTES + key.len() + value_bytes;
        let is_full = page.len() >= keys_max || bytes > bytes_max;
        if is_full && !page.is_empty() {
            more = Some(key);
            break;
        }
        page.push((key, view));
    }
    let excess = skipped.saturating_sub(SKIPS_PER_KEY * (page.len() + 1));
    // A separate pass clones the values: a reference count in another cache line would stall the walk above.
    let answered = page.into_iter().map(|(key, view)| part_of(&view, key, keys));
    (QueryAnswer::Scan { kvs: answered.collect(), more: more.map(Bytes::copy_from_slice) }, excess)
}

fn part_of(view: &EntryView<'_>, key: &[u8], part: ScanKeys) -> KeyValue {
    match part {
        ScanKeys::KeysOnly => view.key_alone(key),
        ScanKeys::Whole => view.key_value(key),
    }
}
