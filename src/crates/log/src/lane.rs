//! The handle of a lane's log.
//!
//! ```text
//!  append ──► queue ──► writer: one batch in flight ──► index, completions ──► driver
//!                          │ segment full    ▲ spare segment
//!                          ▼                 │
//!                       segment maintenance: preallocates the spare, releases the oldest segment
//! ```
//!
//! Invariants:
//! - Appends complete in submission order.
//! - The first failure is final: nothing completes after it.
//! - The index holds durable batches only.
//!
//! A lane lives on one core and is owned by the driver there. Handles are cheap to clone and never leave
//! the core. The lane does not interpret what it stores: the meaning of an append is Raft's concern.

use std::ops::RangeInclusive;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_env::signal::{AnswerReceiver, Signal, answer};
use distribkv_env::stages::Tally;
use distribkv_env::{BLOCK_BYTES, Env, Instant};
use distribkv_raft::{Entry, HardState, Membership, Standing};

use crate::config::LaneConfig;
use crate::error::{Damage, Full, LogFailure, OpenError, ReadError};
use crate::format::record::{MEMBERSHIP_BYTES_MAX, entry_bytes};
use crate::format::segment::segment_of_name;
use crate::metadata::manifest::{TableRef, TableSet};
use crate::metadata::table_changes::Change;
use crate::read::reader::Reader;
use crate::read::scrub::SegmentScrub;
use crate::recovery::damaged_segments::DamageNews;
use crate::recovery::{OpenOptions, Recovery, recover};
use crate::shared::{Deletion, Phase, Shared};
use crate::write::completions::Completed;
use crate::write::position::Space;
use crate::write::queue::{FIXED_BYTES_MAX, Origin, Pending};
use crate::write::segment_maintenance::Maintenance;
use crate::write::writer::Writer;

/// Log space reserved for votes on a full disk. Each vote may need a batch of its own.
const VOTES_BYTES: u64 = 4 * BLOCK_BYTES as u64;

/// Changes of one shard that become durable together.
#[derive(Clone, Debug, Default)]
pub struct Append {
    /// The shard that appends.
    pub shard: ShardId,
    /// Chosen by the caller and returned in the completion.
    pub number: u64,
    /// Term, vote and commit index, if they changed.
    pub hard_state: Option<HardState>,
    /// The replica's standing, if it changed.
    pub standing: Option<Standing>,
    /// The replica id and the configuration, if one changed.
    pub membership: Option<Box<Membership>>,
    /// Restarts the log after this index and term: all existing entries are dropped, including later ones.
    pub restart: Option<(Index, Term)>,
    /// The term of the entry before the first one, if it is known.
    pub previous_term: Option<Term>,
    /// Consecutive entries. The first one replaces all of the shard's entries at its index and above.
    pub entries: Vec<Entry>,
}

/// A snapshot of a lane's state, for status reports and metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStatus {
    /// Total size of the segment files in bytes.
    pub log_bytes: u64,
    /// Number of segments, including the spare.
    pub segments: usize,
    /// Batches written since the process started.
    pub batches: u64,
    /// Bytes queued and in flight.
    pub queued_bytes: usize,
    /// Duration of the last batch write.
    pub last_write: Duration,
    /// Age of the oldest append that is not durable yet; zero if there is none.
    pub oldest_pending: Duration,
    /// Whether the lane has failed.
    pub poisoned: bool,
    /// Whether the disk has space for another segment.
    pub space: Space,
    /// Damaged segments that still exist.
    pub damaged: usize,
    /// Damaged segments found since the process started. Segments whose damage made a shard lose data are
    /// not counted: the shard reports those.
    pub damages_found: u64,
    /// How many of them have been released since.
    pub damages_ended: u64,
}

/// A handle to a lane.
#[derive(Clone)]
pub struct Lane<E: Env> {
    shared: Rc<Shared<E>>,
}

impl<E: Env> Lane<E> {
    /// Opens the lane in `dir`, or creates it in a new directory. When this returns, recovery is complete
    /// and all recovered state is durable.
    pub async fn open(env: E, dir: &Path, config: LaneConfig) -> Result<(Self, Recovery), OpenError> {
        Self::open_with(env, dir, config, &OpenOptions::default()).await
    }

    /// Like [`Self::open`], but the segments double in size from `first_bytes` to `segment_bytes`. The first
    /// size is in whole blocks, and must hold the header and a summary of all shards.
    #[doc(hidden)]
    pub async fn open_growing(
        env: E,
        dir: &Path,
        config: LaneConfig,
        first_bytes: u64,
    ) -> Result<(Self, Recovery), OpenError> {
        Self::open_with(env, dir, config, &OpenOptions { first_bytes, ..OpenOptions::default() }).await
    }

    /// Like [`Self::open_growing`], and drops the records and tables of the replicas that are deleted.
    #[doc(hidden)]
    pub async fn open_with(
        env: E,
        dir: &Path,
        config: LaneConfig,
        options: &OpenOptions<'_>,
    ) -> Result<(Self, Recovery), OpenError> {
        config.check().map_err(OpenError::Settings)?;
        let first_bytes = options.first_bytes.min(config.segment_bytes);
        let (log, recovery) = recover(&env, dir, &config, options, &[]).await?;
        Ok((Self { shared: Rc::new(Shared::new(env, dir, config, first_bytes, log)) }, recovery))
    }

    /// Recovers the lane in `dir`, durably adds empty and whole shards to it, and leaves it closed. The
    /// caller must know that their replicas have never voted: damage in the log does not count as their loss.
    pub async fn add_shards(
        env: &E,
        dir: &Path,
        config: &LaneConfig,
        shards: &[ShardId],
    ) -> Result<Recovery, OpenError> {
        config.check().map_err(OpenError::Settings)?;
        Ok(recover(env, dir, config, &OpenOptions::default(), shards).await?.1)
    }

    /// Writes batches until the lane is closed and everything is written and sealed, or until the first
    /// failure. After a clean return the lane writes nothing to its directory.
    pub async fn run(self) {
        let phase = self.shared.phase.get();
        assert!(
            matches!(phase, Phase::Opened | Phase::Closing),
            "a lane runs only once, but its phase is {phase:?}"
        );
        self.shared.enter_phase(Phase::Running);
        self.shared.env.spawn(Maintenance::new(Rc::clone(&self.shared)).run());
        Writer::new(Rc::clone(&self.shared)).run().await;
        while self.shared.phase.get() != Phase::Ended && !self.shared.has_failed() {
            self.shared.wake.wait().await;
        }
    }

    /// Adds an append to the next batch. Fails if the queue is full, or after a failure or `close`; nothing
    /// is taken then.
    ///
    /// Panics if the entries are not consecutive or leave a gap after the shard's previous appends.
    pub fn append(&self, append: Append) -> Result<(), Full> {
        let Append { shard, number, hard_state, standing, membership, restart, previous_term, entries } =
            append;
        self.shared.tails.borrow().check(
            shard,
            restart,
            &entries,
            self.shared.config.large_entry_bytes_max(),
        );
        let pending = Pending::of(shard, Origin::Shard { number }, self.shared.env.now());
        let membership = membership.map(|membership| membership.encode());
        self.push(Pending { hard_state, standing, membership, restart, previous_term, entries, ..pending })
    }

    /// Whether [`Self::append`] would accept this append now.
    #[must_use]
    pub fn has_room(&self, append: &Append) -> bool {
        let entries = append.entries.iter().map(|entry| entry_bytes(entry.data.len()));
        let membership = if append.membership.is_some() { MEMBERSHIP_BYTES_MAX } else { 0 };
        self.is_open_for(FIXED_BYTES_MAX + membership + entries.sum::<usize>())
    }

    /// Releases a shard's entries up to `index`, which are durable elsewhere. The released mark is written
    /// like an append. Segments that no shard needs are recycled or removed some time after the mark is
    /// durable. If `index` is past the last entry, all entries are released and the next append starts
    /// after it.
    pub fn release(&self, shard: ShardId, index: Index, term: Term) -> Result<(), Full> {
        let known = self.shared.tails.borrow().released(shard);
        if known.is_some_and(|known| known >= index) {
            return Ok(());
        }
        let pending = Pending::of(shard, Origin::Lane, self.shared.env.now());
        self.push(Pending { released: Some((index, term)), ..pending })
    }

    /// Installs a table that replaces all entries of its shard up to the table's index. The table's file
    /// must be durable in the lane's directory under [`table_name`](crate::metadata::manifest::table_name).
    /// The answer arrives when both copies of the manifest name the table; only then may the replaced entries
    /// be released. The file of the previous table is removed right after. If the receiver gets no answer,
    /// the lane failed or was closed, and the table may or may not be installed.
    pub fn switch_table(&self, shard: ShardId, table: TableRef) -> AnswerReceiver<()> {
        self.switch_snapshot(shard, TableSet::of_run(table))
    }

    /// Like [`Self::switch_table`] for several files. Some of them may be in use already.
    pub fn switch_snapshot(&self, shard: ShardId, files: TableSet) -> AnswerReceiver<()> {
        self.switch(shard, Change::Replace(files))
    }

    /// Like [`Self::switch_table`], but adds files and drops only those with the `removed` generations.
    pub fn edit_snapshot(&self, shard: ShardId, removed: Vec<u64>, added: TableSet) -> AnswerReceiver<()> {
        self.switch(shard, Change::Edit { removed, added })
    }

    /// Like [`Self::switch_table`] for a table with only the changes since the shard's full table, which
    /// stays.
    pub fn switch_recent_table(&self, shard: ShardId, table: TableRef) -> AnswerReceiver<()> {
        self.switch(shard, Change::Recent(table))
    }

    /// Releases the records and tables of a shard whose id is never used again. The log keeps no mark of
    /// this, which could fall into a hole: the caller must pass the shard to every later
    /// [`Self::open_with`].
    #[doc(hidden)]
    pub fn delete_shard(&self, shard: ShardId) -> AnswerReceiver<()> {
        self.delete(shard, None)
    }

    /// Drops the records, the tables and the pending appends of a shard, and writes its
    /// [mark](crate::metadata::shard_marks). That needs no space in the log. A new replica may use the lane
    /// after the answer.
    #[doc(hidden)]
    pub fn mark_shard(&self, shard: ShardId, revision: u64) -> AnswerReceiver<()> {
        self.delete(shard, Some(revision))
    }

    fn delete(&self, shard: ShardId, revision: Option<u64>) -> AnswerReceiver<()> {
        let (sender, receiver) = answer();
        if !self.shared.has_failed() && !self.shared.is_closing() {
            self.shared.deletions.borrow_mut().push(Deletion { shard, revision, sender });
            self.shared.wake.raise();
        }
        receiver
    }

    fn switch(&self, shard: ShardId, change: Change) -> AnswerReceiver<()> {
        let receiver = if self.shared.has_failed() || self.shared.is_closing() {
            answer().1
        } else {
            self.shared.tables.borrow_mut().switch(shard, change)
        };
        self.shared.maintenance_wake.raise();
        receiver
    }

    /// Marks a shard's table as not trusted until another one replaces it, although its checksums are
    /// valid. The mark is durable, so that no read is answered from the table after a restart either.
    pub fn doubt_table(&self, shard: ShardId) {
        self.shared.tables.borrow_mut().doubt(shard);
        self.shared.maintenance_wake.raise();
    }

    /// The shards that must release entries so that a segment can go: those that need the oldest segment,
    /// if there are more than `segments_max`, and those that need a damaged segment that is no longer
    /// written to, or an older one.
    #[must_use]
    pub fn pinning(&self, segments_max: usize) -> Vec<ShardId> {
        let overdue = self.shared.segments.borrow().overdue(segments_max);
        overdue.map(|segment| self.shared.index.borrow().entries_in(segment)).unwrap_or_default()
    }

    /// When the lane began its current segment.
    #[doc(hidden)]
    #[must_use]
    pub fn segment_began(&self) -> Instant {
        self.shared.segment_began.get()
    }

    /// The index up to which each shard must release its entries so that all ended segments can go. Empty
    /// unless these have `bytes_min` together.
    #[doc(hidden)]
    #[must_use]
    pub fn pinning_ended(&self, bytes_min: u64) -> Vec<(ShardId, Index)> {
        let bytes: u64 = self.shared.segments.borrow().ended().map(|(meta, _)| meta.bytes).sum();
        if bytes < bytes_min {
            return Vec::new();
        }
        let current = self.shared.position.borrow().segment().place().segment;
        self.shared.index.borrow().last_entries_before(current)
    }

    /// Reports damage that was found in a segment while the lane runs. From then on [`Self::pinning`]
    /// returns the shards that need the segment.
    pub fn note_damage(&self, damage: &Damage) -> DamageNews {
        let name = damage.file.file_name().and_then(|name| name.to_str());
        match name.and_then(segment_of_name) {
            Some(segment) => self.shared.segments.borrow_mut().note_damage(segment),
            None => DamageNews::Elsewhere,
        }
    }

    /// Whether the log is full: the disk has no space for another segment, and the rest of the current one
    /// is reserved for appends in progress and for votes. The caller must not start anything else.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        let reserved = || (self.shared.config.batch_bytes_max as u64).min(self.shared.current_bytes() / 2);
        self.left_bytes().is_some_and(|left| left < reserved())
    }

    /// Whether there is space for votes, which leader elections need.
    #[must_use]
    pub fn takes_votes(&self) -> bool {
        self.left_bytes().is_none_or(|left| left >= VOTES_BYTES)
    }

    /// Whether queued appends are blocked until the disk has space for another segment.
    #[must_use]
    pub fn waits_for_room(&self) -> bool {
        self.shared.position.borrow().waits_for_room()
    }

    /// Disk space that the log needs next, in bytes: one segment, or 0 if the spare has its space already.
    #[must_use]
    pub fn wanted_bytes(&self) -> u64 {
        let has_space = self.shared.position.borrow().has_next_space();
        if has_space { 0 } else { self.shared.spare_bytes() }
    }

    /// The bytes by which the current segment and the spare are below their full size.
    #[doc(hidden)]
    #[must_use]
    pub fn growth_bytes(&self) -> u64 {
        2 * self.segment_bytes() - self.shared.current_bytes() - self.shared.spare_bytes()
    }

    /// Caches fewer of the batches that it reads from now on.
    #[doc(hidden)]
    pub fn use_small_cache(&self) {
        self.shared.batch_cache.borrow_mut().is_small = true;
    }

    /// Reports whether the disk has space to keep released files for reuse.
    pub fn note_room(&self, is_enough: bool) {
        if self.shared.segments.borrow_mut().note_free_space(is_enough) {
            self.shared.maintenance_wake.raise();
        }
    }

    /// Removes the files that are kept for reuse if nothing was written for this time. Call it periodically.
    #[doc(hidden)]
    pub fn trim_if_idle(&self, time: Duration) {
        let is_idle = self.shared.env.now().since(self.shared.commit.borrow().written_at()) >= time;
        if self.shared.segments.borrow_mut().note_idle(is_idle) {
            self.shared.maintenance_wake.raise();
        }
    }

    /// Full size of a segment file in bytes.
    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        self.shared.config.segment_bytes
    }

    /// The directory of the lane's files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Takes the completed appends, in submission order.
    #[must_use]
    pub fn completions(&self) -> Vec<Completed> {
        self.shared.completions.borrow_mut().take()
    }

    /// The signal raised when appends complete and when the lane fails.
    #[must_use]
    pub fn on_progress(&self) -> Signal {
        self.shared.completions.borrow().signal().clone()
    }

    /// Replaces the progress signal with the driver's own.
    pub fn set_signal(&self, signal: Signal) {
        self.shared.completions.borrow_mut().set_signal(signal);
    }

    /// The first failure, if any. The process must report it and exit.
    #[must_use]
    pub fn failed(&self) -> Option<LogFailure> {
        self.shared.completions.borrow().failure().cloned()
    }

    /// When the oldest append that is not durable yet was queued.
    #[must_use]
    pub fn oldest_pending(&self) -> Option<Instant> {
        self.shared.commit.borrow().oldest_pending()
    }

    /// The current state of the lane.
    #[must_use]
    pub fn status(&self) -> LogStatus {
        let now = self.shared.env.now();
        let (commit, segments) = (self.shared.commit.borrow(), self.shared.segments.borrow());
        LogStatus {
            log_bytes: segments.bytes(),
            segments: segments.len(),
            batches: commit.stats().batches,
            queued_bytes: commit.queued_bytes(),
            last_write: commit.stats().last_write,
            oldest_pending: commit.oldest_pending().map_or(Duration::ZERO, |since| now.since(since)),
            poisoned: self.shared.has_failed(),
            space: self.space(),
            damaged: segments.damaged().len(),
            damages_found: segments.damaged().found(),
            damages_ended: segments.damaged().ended(),
        }
    }

    /// Whether the disk has space for the next segment.
    #[must_use]
    pub fn space(&self) -> Space {
        self.shared.position.borrow().space()
    }

    /// Two tallies since the start: the time that the first append of each batch waited in the queue, and
    /// the duration and bytes of batch writes.
    #[must_use]
    pub fn tallies(&self) -> (Tally, Tally) {
        let commit = self.shared.commit.borrow();
        (commit.stats().batch, commit.stats().write)
    }

    /// Stops accepting appends. The queue is written and sealed, then `run` returns.
    pub fn close(&self) {
        self.shared.enter_phase(Phase::Closing);
        self.shared.wake.raise();
        self.shared.maintenance_wake.raise();
    }

    /// Returns the durable entries from `first` to `last`, limited to `bytes_max` but at least one.
    pub async fn read(
        &self,
        shard: ShardId,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        assert!(first <= last, "shard {shard}: invalid read range {first} to {last}");
        Reader::new(&self.shared, shard, None).read(first, last, bytes_max).await
    }

    /// Like [`Self::read`], from the fragment at this position of
    /// [`RecoveredShard::fragments`](crate::RecoveredShard::fragments). Fails once the replica is whole.
    pub async fn read_fragment(
        &self,
        shard: ShardId,
        fragment: usize,
        range: RangeInclusive<Index>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        Reader::new(&self.shared, shard, Some(fragment)).read(*range.start(), *range.end(), bytes_max).await
    }

    /// Scrubs for all closed segments without known damage, oldest first.
    #[must_use]
    pub fn scrubs(&self) -> Vec<SegmentScrub<E>> {
        SegmentScrub::of_ended(&self.shared)
    }

    /// Has both copies of the manifest verified in the background, and rewritten if one is damaged.
    pub fn scrub_manifest(&self) {
        self.shared.is_manifest_scrub_due.set(true);
        self.shared.maintenance_wake.raise();
    }

    fn push(&self, pending: Pending) -> Result<(), Full> {
        if !self.is_open_for(pending.bytes()) {
            return Err(Full);
        }
        self.shared.enqueue(pending);
        self.shared.wake.raise();
        Ok(())
    }

    fn is_open_for(&self, bytes: usize) -> bool {
        let has_room = self.shared.commit.borrow().has_room(bytes, self.shared.config.queue_bytes_max);
        has_room && !self.shared.completions.borrow().is_closed() && !self.shared.is_closing()
    }

    /// Bytes left in the current segment after everything that is queued, if the disk has no space for
    /// another segment.
    fn left_bytes(&self) -> Option<u64> {
        let queued = self.shared.commit.borrow().queued_bytes();
        self.shared.position.borrow().left_bytes(queued)
    }
}
