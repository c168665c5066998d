//! The flush, the merges and the collection that a replica has in progress, and which one is due next.
//!
//! A flush never waits for a merge. Runs above a merge in progress are merged meanwhile.
//!
//! Invariants:
//! - No two jobs have the same input.
//! - Each job that may write values has its own range of ids, above those of all earlier jobs.
//! - Live values and joins cover only ids below those of the jobs in progress, whose files are still to come.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::planted::PlantedBug;
use distribkv_env::{Env, Instant};
use distribkv_log::metadata::manifest::TABLES_MAX;
use distribkv_state::engine::values::{LiveValues, Separation};
use distribkv_state::engine::{Frozen, RUNS_MAX, Sums};

use crate::runner_config::Config;
use crate::storage::files::ValueFile;
use crate::storage::files::write::JobProgress;
use crate::storage::merge_policy::{
    Candidate, CollectionLimits, FileSizes, fitting_collection, runs_to_merge,
};
use crate::storage::space::DiskSpace;
use crate::storage::stored::Stored;

/// The pause after a merge or a collection that failed.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// A busy core postpones an optional merge for at most this time, and at most this number of flush intervals.
const POSTPONED_MAX: Duration = Duration::from_secs(3600);
const POSTPONED_INTERVALS_MAX: u32 = 120;
/// Above this number, a group joins its value files whatever their size, because each takes a descriptor.
const VALUE_FILES_MAX: usize = 2048;

/// What a job does. The most urgent kind is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JobKind {
    Collection,
    FullMerge,
    Merge,
    /// Removes value files without live values, unread.
    Removal,
    Flush,
}

impl JobKind {
    /// Whether a core with these `running` jobs may start one of this kind. A disk that `is_short` of space
    /// has room for the files of one merge or collection.
    pub(crate) fn has_place(self, running: &[Self], is_short: bool) -> bool {
        let rewrites = |kind: &Self| !matches!(kind, Self::Flush | Self::Removal);
        let same = running.iter().filter(|kind| **kind == self).count();
        same < if self == Self::Merge { 3 } else { 1 }
            && !(is_short && rewrites(&self) && running.iter().any(rewrites))
    }
}

/// A job that is due.
#[derive(Clone, Debug)]
pub(crate) struct Due {
    pub(crate) kind: JobKind,
    /// The salts of its inputs: runs newest first, or value files in order.
    pub(crate) inputs: Vec<u64>,
    /// Orders the jobs of one kind.
    pub(crate) urgency: u64,
}

/// What the choice of a job depends on.
pub(crate) struct Conditions<'a> {
    pub(crate) config: &'a Config,
    pub(crate) disk: &'a DiskSpace,
    /// The space that the log needs while a job runs.
    pub(crate) log_bytes: u64,
    /// Whether the core may start another job of a kind.
    pub(crate) has_place: &'a dyn Fn(JobKind) -> bool,
    /// A peer or a backup waits for a snapshot that consists of one run, or scans skip many deleted keys.
    pub(crate) wants_full: bool,
    /// The time since the last flush.
    pub(crate) idle: Duration,
    pub(crate) is_core_busy: bool,
    pub(crate) now: Instant,
}

impl Conditions<'_> {
    /// Whether the disk has room for a file of this size.
    fn fits(&self, bytes: u64) -> bool {
        self.disk.fits(bytes.saturating_add(self.log_bytes))
    }
}

/// A job in progress.
struct Job {
    salt: u64,
    kind: JobKind,
    inputs: Vec<u64>,
    /// The lowest id that it may write, if it is a flush or a full merge.
    first_id: Option<u64>,
    /// Values from this id on belong to runs that were not installed at its start.
    mark_limit: u64,
    progress: Rc<JobProgress>,
}

/// The jobs of one replica.
#[derive(Default)]
pub(crate) struct Merges {
    jobs: Vec<Job>,
    /// The lowest id that no job has got, or 0 before the first one.
    next_id: u64,
    /// The live values of the last full merge.
    live_values: Option<Rc<LiveValues>>,
    rests_until: Instant,
    /// Since when a full merge waits for its busy core.
    postponed_at: Cell<Option<Instant>>,
}

impl Merges {
    pub(crate) fn kinds(&self) -> impl Iterator<Item = JobKind> {
        self.jobs.iter().map(|job| job.kind)
    }

    pub(crate) fn live_values(&self) -> Option<&Rc<LiveValues>> {
        self.live_values.as_ref()
    }

    /// The bytes that the jobs have written so far.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.jobs.iter().map(|job| job.progress.written_bytes.get()).sum()
    }

    /// The same for the flush alone.
    pub(crate) fn flushed_bytes(&self) -> u64 {
        let flush = self.jobs.iter().find(|job| job.kind == JobKind::Flush);
        flush.map_or(0, |job| job.progress.written_bytes.get())
    }

    /// Whether a flush should take all runs, which are small and which no merge uses.
    pub(crate) fn is_flush_full<E: Env>(&self, stored: &Stored<'_, E>, bytes_max: u64) -> bool {
        let runs = stored.state.runs();
        runs.iter().map(|run| run.stored_bytes()).sum::<u64>() <= bytes_max
            && self.free_runs(stored).len() == runs.len()
    }

    /// The content of the files.
    pub(crate) fn sizes<E: Env>(&self, stored: &Stored<'_, E>) -> FileSizes {
        let runs = stored.state.runs();
        let retained = runs.first().map_or_else(Sums::default, |newest| newest.state_sums());
        let mut sizes = FileSizes { retained, ..FileSizes::default() };
        for run in runs {
            sizes.held += run.inline_bytes();
            sizes.entries += run.index().meta().sums.keys;
            sizes.runs += run.stored_bytes();
        }
        for file in stored.files.values().iter().map(|file| self.candidate(file)) {
            sizes.held += file.live.bytes;
            sizes.dead += file.content.bytes.saturating_sub(file.live.bytes);
        }
        sizes
    }

    /// The most urgent merge or collection that is due.
    pub(crate) fn due<E: Env>(&self, stored: &Stored<'_, E>, conditions: &Conditions<'_>) -> Option<Due> {
        if conditions.now < self.rests_until {
            return None;
        }
        let due =
            self.merge_due(stored, conditions).into_iter().chain(self.collection_due(stored, conditions));
        due.filter(|due| (conditions.has_place)(due.kind)).max_by_key(|due| due.kind)
    }

    fn merge_due<E: Env>(&self, stored: &Stored<'_, E>, conditions: &Conditions<'_>) -> Option<Due> {
        let (runs, free) = (stored.state.runs(), self.free_runs(stored));
        let sizes = self.sizes(stored);
        // The inputs stay on disk until the output is installed. It needs their size, plus a margin.
        let fits = |count: &usize| conditions.fits(free[..*count].iter().sum::<u64>() / 4 * 5);
        let can_be_full =
            (conditions.has_place)(JobKind::FullMerge) && conditions.fits(stored.full_run_bytes());
        let is_full_due =
            !runs.is_empty() && can_be_full && self.is_full_merge_due(stored, sizes, conditions);
        let is_all_free = free.len() == runs.len();
        let count = match is_full_due {
            true if is_all_free => runs.len(),
            // Further merges would make the full one wait again.
            true if runs.len() < RUNS_MAX / 2 => return None,
            _ => {
                // Taking the oldest run too would make this a full merge, so it is left out if none may
                // start.
                let partial = free.len() - usize::from(is_all_free && !can_be_full && !runs.is_empty());
                let fitting = (1..=partial).rev().find(|count| *count == runs.len() || fits(count))?;
                runs_to_merge(&free[..fitting], runs.len())?
            }
        };
        let inputs = runs[..count].iter().map(|run| run.index().salt()).collect();
        Some(match count == runs.len() {
            true => Due { kind: JobKind::FullMerge, inputs, urgency: sizes.obsolete() },
            false => Due { kind: JobKind::Merge, inputs, urgency: runs.len() as u64 },
        })
    }

    fn is_full_merge_due<E: Env>(
        &self,
        stored: &Stored<'_, E>,
        sizes: FileSizes,
        conditions: &Conditions<'_>,
    ) -> bool {
        let Conditions { config, disk, idle, .. } = conditions;
        let is_stack = stored.state.runs().len() > 1;
        // Without a new run, another merge would only find the values that have left the event window.
        let kept =
            if is_stack || self.live_values.is_none() { 0 } else { stored.state.window_bytes().0 as u64 };
        let sizes = FileSizes { held: sizes.held.saturating_sub(kept), ..sizes };
        (conditions.wants_full && is_stack)
            || sizes.is_full_merge_due(Duration::ZERO, &config.snapshots)
            || (sizes.is_full_merge_due(*idle, &config.snapshots) && !self.postpones(conditions))
            || disk.frees_enough(sizes.held, sizes.obsolete(), *idle, config.snapshots.every)
    }

    /// Whether a full merge waits that is due only because the group has not flushed for a while.
    fn postpones(&self, &Conditions { config, disk, is_core_busy, now, .. }: &Conditions<'_>) -> bool {
        let since = self.postponed_at.get().unwrap_or(now);
        self.postponed_at.set(Some(since));
        let longest = POSTPONED_MAX.min(config.snapshots.every.saturating_mul(POSTPONED_INTERVALS_MAX));
        is_core_busy && !disk.is_short() && now.since(since) < longest
    }

    fn collection_due<E: Env>(&self, stored: &Stored<'_, E>, conditions: &Conditions<'_>) -> Option<Due> {
        if self.kinds().any(|kind| matches!(kind, JobKind::Collection | JobKind::Removal)) {
            return None;
        }
        let Conditions { config, disk, .. } = conditions;
        let files = stored.files.values();
        let files = &files[..files.partition_point(|file| file.table.ids().end <= self.first_pending_id())];
        let candidates: Vec<Candidate> = files.iter().map(|file| self.candidate(file)).collect();
        let empty = files.iter().zip(&candidates).filter(|(_, candidate)| candidate.live.values == 0);
        let inputs: Vec<u64> = empty.map(|(file, _)| file.file.salt()).collect();
        let urgency = candidates.iter().map(|file| file.stored.saturating_sub(file.stored_live())).sum();
        // A removal goes first, because it frees space without needing any.
        if !inputs.is_empty() {
            return Some(Due { kind: JobKind::Removal, inputs, urgency });
        }
        let file_bytes_max = config.snapshots.value_file_bytes_max();
        let limits = CollectionLimits {
            file_bytes_max,
            files_max: value_files_max(config),
            is_short: disk.is_short(),
        };
        let taken = fitting_collection(&candidates, limits, |bytes| conditions.fits(bytes / 4 * 5))?;
        let inputs = files[taken].iter().map(|file| file.file.salt()).collect();
        Some(Due { kind: JobKind::Collection, inputs, urgency })
    }

    fn candidate<E: Env>(&self, file: &ValueFile<E>) -> Candidate {
        let (table, content) = (&file.table, file.table.content());
        let live = self
            .live_values
            .as_ref()
            .and_then(|live_values| live_values.live_in(&table.ids()))
            .unwrap_or(content);
        Candidate { stored: table.index().meta().sums.bytes, content, live }
    }

    /// The sizes of the newest runs, up to the first that a job or a frozen state uses.
    fn free_runs<E: Env>(&self, stored: &Stored<'_, E>) -> Vec<u64> {
        let frozen = stored.state.frozen().map_or(&[][..], Frozen::inputs);
        let is_used = |salt: u64| {
            self.jobs.iter().any(|job| job.inputs.contains(&salt))
                || frozen.iter().any(|run| run.index().salt() == salt)
        };
        let free = stored.state.runs().iter().take_while(|run| !is_used(run.index().salt()));
        free.map(|run| run.stored_bytes()).collect()
    }

    fn first_pending_id(&self) -> u64 {
        self.jobs.iter().filter_map(|job| job.first_id).min().unwrap_or(u64::MAX)
    }

    /// Begins a job. Returns its progress.
    pub(crate) fn begin<E: Env>(&mut self, salt: u64, due: Due, stored: &Stored<'_, E>) -> Rc<JobProgress> {
        let (Due { kind, inputs, .. }, progress) = (due, Rc::<JobProgress>::default());
        self.next_id = self.next_id.max(stored.files.values().last().map_or(0, |last| last.table.ids().end));
        let first_id = matches!(kind, JobKind::Flush | JobKind::FullMerge).then_some(self.next_id);
        let mark_limit = self.first_pending_id().min(self.next_id);
        self.jobs.push(Job { salt, kind, inputs, first_id, mark_limit, progress: Rc::clone(&progress) });
        progress
    }

    /// Gives a job the ids for the values of a frozen state. Returns how it separates them, unless the group
    /// has too many files, and its live values if it is a full merge.
    pub(crate) fn plan_values<E: Env>(
        &mut self,
        salt: u64,
        frozen: &Frozen,
        stored: &Stored<'_, E>,
        config: &Config,
    ) -> (Option<Separation>, Option<LiveValues>) {
        let files = stored.files.values();
        // The number of large values is not known yet, so each entry reserves an id. Gaps are harmless.
        let ids: Range<u64> = self.next_id..self.next_id + frozen.entries();
        self.next_id = ids.end;
        let job = self.jobs.iter().find(|job| job.salt == salt).expect("the job has begun");
        let limit =
            if config.planted.is(PlantedBug::MarksAppliedToNewerFile) { u64::MAX } else { job.mark_limit };
        let live_values =
            frozen.is_full().then(|| LiveValues::new(files.iter().map(|file| file.table.ids().start), limit));
        let value_bytes_min = config.snapshots.value_bytes_min();
        let file_bytes_max = config.snapshots.value_file_bytes_max();
        // Beyond this number the manifest could overflow, so new values stay in their run.
        let has_room = files.len() < value_files_max(config) * 3 / 2;
        (has_room.then_some(Separation { value_bytes_min, file_bytes_max, ids }), live_values)
    }

    /// Ends a job whose files are installed.
    pub(crate) fn succeeded(&mut self, salt: u64, live_values: Option<LiveValues>) {
        self.jobs.retain(|job| job.salt != salt);
        // Only a full merge finds the live values.
        if live_values.is_some() {
            self.postponed_at.set(None);
        }
        self.live_values = live_values.map(Rc::new).or(self.live_values.take());
    }

    /// Ends a job that produced no files.
    pub(crate) fn failed(&mut self, salt: u64, now: Instant) {
        if self.jobs.extract_if(.., |job| job.salt == salt).any(|job| job.kind != JobKind::Flush) {
            self.rests_until = now + RETRY_AFTER;
        }
    }

    /// Cancels all jobs. Returns whether none is left.
    pub(crate) fn cancel(&self) -> bool {
        for job in &self.jobs {
            job.progress.is_cancelled.set(true);
        }
        self.jobs.is_empty()
    }
}

/// The number of value files that a group aims at. A manifest has room for half as many again in each group.
fn value_files_max(config: &Config) -> usize {
    let created = config.members.get().keyspaces().all().len().div_ceil(config.layout.lanes as usize);
    VALUE_FILES_MAX.min(TABLES_MAX / 2 / (config.layout.groups() as usize + created))
}
