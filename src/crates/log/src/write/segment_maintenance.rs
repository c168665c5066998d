//! Segment maintenance: preallocates the spare segment in the background, and releases the oldest segment
//! when no shard needs it.
//!
//! ```text
//!   no spare ──► preallocate a file piece by piece (or recycle a released one)
//!            ──► manifest, both copies ──► spare
//!   oldest segment has no entry in use
//!            ──► hard states stored only there: write them again ► durable ► manifest ► recycle or remove
//! ```
//!
//! Why a crash is safe at any point: a new file is not part of the log until both copies of the manifest
//! name it, and a released file is not part of it from the moment that they do not. The next start removes
//! files without a name in the manifest. The manifest names a segment as long as it holds the last copy of
//! anything.
//!
//! Invariants:
//! - In a running lane, only this task changes the manifest.
//! - A full disk and too many open files are temporary: the incomplete file is removed and created again
//!   later. Any other failure is final.
//! - A damaged segment is kept until every shard has repaired its loss.
//! - A file is created only if no released one is kept for reuse, so there are never more files than segments
//!   were needed at once.
//! - The exception is a copy of the directory: while it runs, unused files keep their names.
//! - A manifest change that failed on a full disk is retried before anything but the removal of tables.
//! - Preallocation uses a tenth of the disk's time, and more only if the current segment fills up faster.
//!   Other tasks run between its pieces.
//!
//! The task is spawned by the writer on the lane's core, and ends before the writer. It does not decide
//! which entries are needed: callers do, with `release`.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_base::planted::PlantedBug;
use distribkv_env::{Env, Instant};

use super::active_segment::ActiveSegment;
use super::position::Space;
use super::preallocation::Preallocation;
use crate::error::{LogFailure, LogOperation};
use crate::format::batch::{Place, SegmentId};
use crate::metadata::manifest::{ManifestFile, Mark, SEGMENTS_MAX, SegmentMeta};
use crate::metadata::table_changes::Entered;
use crate::shared::{Phase, Shared};

const LOG_TARGET: &str = "distribkv::log::segment_maintenance";

/// Pause before a retry on a full disk.
const SPACE_RETRY_AFTER: Duration = Duration::from_millis(200);

/// After each preallocated piece, preallocation pauses for this multiple of the time that the piece took.
const PAUSE_FACTOR: u32 = 9;

/// Maximum pause, so that a segment is ready in time even after the disk stalled.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The most replaced tables that are removed between two other tasks.
const REMOVALS_MAX: usize = 8;

/// The pause between two checks whether a copy of the directory has ended.
const COPY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

enum Task {
    Wait,
    WaitForSpace,
    Make,
    /// Write the next piece of the spare, which is this many bytes behind schedule.
    Preallocate(u64),
    /// Wait until the next piece of the spare is due.
    Pause(Duration),
    RewriteStates(Vec<ShardId>),
    Release(SegmentId, Mark),
    /// Enter new tables in the manifest, and mark those that are not trusted.
    EnterTables,
    /// Remove a released file: more are kept than allowed.
    Discard,
    RemoveTables,
    End,
}

/// The segment maintenance of a lane.
pub(crate) struct Maintenance<E: Env> {
    shared: Rc<Shared<E>>,
    file: ManifestFile<E>,
    /// Whether the manifest has changes that are not written yet.
    is_changed: bool,
    /// The spare that is being preallocated, and when its next piece is due.
    preallocation: Option<(Preallocation<E>, Instant)>,
    /// The spare that the next manifest write adds to the log.
    made: Option<ActiveSegment<E>>,
    /// The segment that the next manifest write removes from the log.
    released: Option<SegmentId>,
    /// The tables that the next manifest write installs.
    tables: Vec<Entered>,
    /// The files of tables that the manifest has dropped. The next start removes those that are left.
    replaced: VecDeque<PathBuf>,
    /// The oldest segment, if the states stored only there were written again.
    rewritten_for: Option<SegmentId>,
}

impl<E: Env> Maintenance<E> {
    /// Takes over the manifest of a lane that was just opened.
    pub(crate) fn new(shared: Rc<Shared<E>>) -> Self {
        let file = shared.manifest.take().expect("recovery stores the manifest, and a lane runs once");
        Self {
            shared,
            file,
            is_changed: false,
            preallocation: None,
            made: None,
            released: None,
            tables: Vec::new(),
            replaced: VecDeque::new(),
            rewritten_for: None,
        }
    }

    /// Maintains the lane's segments until the writer has finished or the lane has failed.
    pub(crate) async fn run(mut self) {
        while let Some(result) = self.run_task().await {
            match result {
                Ok(()) => {}
                Err(failure) if failure.is_full() => self.wait_for_space().await,
                Err(failure) if failure.is_out_of_file_handles() => {
                    tracing::warn!(target: LOG_TARGET, %failure, "too many open files, retrying");
                    self.shared.env.sleep(SPACE_RETRY_AFTER).await;
                }
                Err(failure) => self.shared.fail(failure),
            }
        }
        if let Some((preallocation, _)) = self.preallocation {
            preallocation.abandon().await;
        }
        self.shared.enter_phase(Phase::Ended);
        self.shared.wake.raise();
    }

    /// Runs the next task, or waits for one. Returns `None` at the end.
    async fn run_task(&mut self) -> Option<Result<(), LogFailure>> {
        if self.is_changed && !self.is_over() {
            return Some(self.write_manifest().await);
        }
        if !self.is_over()
            && self.shared.is_manifest_scrub_due.take()
            && let Err(failure) = self.file.scrub().await
        {
            // The contents have not changed, so nothing depends on the repair.
            tracing::warn!(
                target: LOG_TARGET, %failure, "cannot scrub the manifest, retrying in the next round"
            );
        }
        match self.next_task() {
            Task::Wait => self.shared.maintenance_wake.wait().await,
            Task::WaitForSpace => self.wait_for_space().await,
            Task::Make => return Some(self.begin_spare().await),
            Task::Preallocate(missing) => return Some(self.preallocate(missing).await),
            Task::Pause(time) => {
                let shared = &self.shared;
                shared.maintenance_wake.wait_until(shared.env.sleep(time)).await;
            }
            Task::RewriteStates(shards) => self.rewrite_states(&shards),
            Task::Release(id, end) => {
                self.file.manifest.release_oldest(id, end);
                self.released = Some(id);
                self.is_changed = true;
            }
            Task::EnterTables => {
                let ManifestFile { manifest, marks, .. } = &mut self.file;
                self.tables.extend(self.shared.tables.borrow_mut().enter(manifest, marks));
                self.is_changed = true;
            }
            Task::Discard => return Some(self.discard().await),
            Task::RemoveTables => return Some(self.remove_tables().await),
            Task::End => return None,
        }
        Some(Ok(()))
    }

    fn is_over(&self) -> bool {
        self.shared.has_failed() || self.shared.phase.get() >= Phase::Written
    }

    /// Whether unused files are neither removed nor recycled, because `cp -r` would fail.
    fn keeps_files(&self) -> bool {
        self.shared.env.is_being_copied() && self.shared.position.borrow().space() != Space::Short
    }

    fn next_task(&self) -> Task {
        if self.is_over() {
            return Task::End;
        }
        let is_closing = self.shared.is_closing();
        // Tables come first: installing one takes no log space and may release some.
        if !self.shared.tables.borrow().is_empty() {
            return Task::EnterTables;
        }
        let keeps_files = self.keeps_files();
        if !keeps_files && self.shared.segments.borrow().has_surplus() {
            return Task::Discard;
        }
        let is_short = self.shared.position.borrow().space() == Space::Short;
        if is_short && !self.replaced.is_empty() {
            return Task::RemoveTables;
        }
        let unneeded = self.oldest_unneeded();
        // On a full disk, existing segments are released before a new one is requested.
        let makes_room = is_short && unneeded.is_some_and(|(id, _)| !self.awaits_states(id));
        let wants_spare = self.shared.position.borrow().wants_spare(is_closing) && !makes_room;
        let idle = match self.next_spare_task() {
            Task::Pause(time) if wants_spare => Task::Pause(time),
            chore if wants_spare => return chore,
            _ if keeps_files => Task::Pause(COPY_CHECK_INTERVAL),
            _ => Task::Wait,
        };
        let idle = if self.replaced.is_empty() || keeps_files { idle } else { Task::RemoveTables };
        if is_closing {
            return idle;
        }
        let Some((id, end)) = unneeded else { return idle };
        if self.shared.config.planted.is(PlantedBug::HardStateLostWithSegment) {
            return Task::Release(id, end);
        }
        let lost = self.shared.index.borrow().states_in(id);
        if lost.is_empty() {
            Task::Release(id, end)
        } else if self.rewritten_for == Some(id) {
            idle
        } else {
            Task::RewriteStates(lost)
        }
    }

    /// The oldest segment and its end, if it has ended, has no readers and holds no entry in use.
    fn oldest_unneeded(&self) -> Option<(SegmentId, Mark)> {
        let segments = self.shared.segments.borrow();
        let is_repairing = segments.damaged().has_recovered() && self.shared.tails.borrow().is_repairing();
        segments.oldest_unneeded(&self.shared.index.borrow(), is_repairing)
    }

    /// Whether the states stored only in the oldest segment were written again, but are not durable yet.
    /// Until then the segment makes no room.
    fn awaits_states(&self, oldest: SegmentId) -> bool {
        self.rewritten_for == Some(oldest) && !self.shared.index.borrow().states_in(oldest).is_empty()
    }

    /// The next step towards a spare segment.
    fn next_spare_task(&self) -> Task {
        let Some((preallocation, due)) = &self.preallocation else {
            let is_room = self.shared.segments.borrow().len() < SEGMENTS_MAX;
            return if is_room { Task::Make } else { Task::WaitForSpace };
        };
        let rest = due.since(self.shared.env.now());
        // The spare should be complete when the current segment is half full. It is urgent if the writer
        // waits for it, and after a shortage of space, because changes are refused until there is a spare.
        let position = self.shared.position.borrow();
        let pace = 2 * self.shared.spare_bytes().div_ceil(self.shared.current_bytes());
        let due = if position.is_spare_urgent() { u64::MAX } else { position.offset().saturating_mul(pace) };
        match due.saturating_sub(preallocation.position()) {
            0 if !rest.is_zero() => Task::Pause(rest),
            missing => Task::Preallocate(missing),
        }
    }

    /// Writes hard states, released marks and standings again, so that the oldest segment can be released.
    fn rewrite_states(&mut self, shards: &[ShardId]) {
        let since = self.shared.env.now();
        self.rewritten_for = self.shared.segments.borrow().oldest();
        for &shard in shards {
            let pending = self.shared.tails.borrow().restated(shard, since);
            self.shared.enqueue(pending);
        }
        self.shared.wake.raise();
    }

    /// Recycles a released file as the next spare, or begins to preallocate a new one.
    async fn begin_spare(&mut self) -> Result<(), LogFailure> {
        let shared = Rc::clone(&self.shared);
        let free = if self.keeps_files() { None } else { shared.segments.borrow_mut().take_recyclable() };
        let manifest = &mut self.file.manifest;
        let id = manifest.take_segment_id();
        let salt = shared.config.salt(shared.env.random());
        let place = Place { lane: manifest.lane, segment: id, salt };
        if let Some((old, bytes)) = free {
            if bytes < shared.config.segment_bytes {
                // It dates from the growth or from a start on a full disk, and may be too small for a batch.
                return self.remove(&shared.path(old)).await;
            }
            let made = self.recycle(old, place, bytes).await?;
            return self.enter(made).await;
        }
        let preallocation =
            Preallocation::begin(&shared.env, &shared.dir, place, shared.spare_bytes()).await?;
        shared.position.borrow_mut().note_spare_file(true);
        self.preallocation = Some((preallocation, shared.env.now()));
        Ok(())
    }

    /// Preallocates the next piece of the spare, or adds the spare to the lane if it is complete.
    async fn preallocate(&mut self, missing: u64) -> Result<(), LogFailure> {
        let filled = self.write_piece(missing).await;
        // A failed preallocation removes its file.
        self.shared.position.borrow_mut().note_spare_file(filled.is_ok());
        filled
    }

    async fn write_piece(&mut self, missing: u64) -> Result<(), LogFailure> {
        let (mut preallocation, _) = self.preallocation.take().expect("preallocation has begun");
        if preallocation.is_complete() {
            let made = preallocation.finish(&self.shared.dir).await?;
            return self.enter(made).await;
        }
        let env = &self.shared.env;
        let began = env.now();
        preallocation.write_piece(missing).await?;
        let now = env.now();
        let factor = if preallocation.is_complete() { 0 } else { PAUSE_FACTOR };
        let pause = now.since(began).saturating_mul(factor).min(PAUSE_MAX);
        self.preallocation = Some((preallocation, now + pause));
        Ok(())
    }

    /// Adds a segment to the manifest, together with all segment ends that are known by now. If the lane has
    /// ended meanwhile, no manifest will name the file, so it is removed.
    async fn enter(&mut self, made: ActiveSegment<E>) -> Result<(), LogFailure> {
        if self.is_over() {
            // If this fails, the next start removes the file.
            let _ = self.shared.env.remove(&self.shared.path(made.place().segment)).await;
            return Ok(());
        }
        for (id, end) in self.shared.segments.borrow().own_ends() {
            self.file.manifest.record_end(id, end);
        }
        let Place { segment: id, salt, .. } = *made.place();
        self.file.manifest.enter(SegmentMeta { id, salt, bytes: made.bytes(), end: None });
        self.made = Some(made);
        self.is_changed = true;
        Ok(())
    }

    /// Turns a released file into a new segment. If there is no space for that now, the file is removed.
    async fn recycle(
        &self,
        old: SegmentId,
        place: Place,
        bytes: u64,
    ) -> Result<ActiveSegment<E>, LogFailure> {
        let path = self.shared.path(place.segment);
        let made = self.rename_recycled(old, place, bytes).await;
        let made = made.map_err(|source| LogFailure::new(LogOperation::PrepareSegment, &path, source));
        if made.as_ref().err().is_some_and(LogFailure::is_retried) {
            for segment in [old, place.segment] {
                // The file has one of the two names. The original failure is reported, not this one.
                let _ = self.shared.env.remove(&self.shared.path(segment)).await;
            }
        }
        made
    }

    async fn rename_recycled(
        &self,
        old: SegmentId,
        place: Place,
        bytes: u64,
    ) -> std::io::Result<ActiveSegment<E>> {
        let Shared { env, dir, .. } = &*self.shared;
        env.rename(&self.shared.path(old), &self.shared.path(place.segment)).await?;
        env.sync_dir(dir).await?;
        let made = ActiveSegment::open(env, dir, place, bytes).await?;
        if self.shared.config.planted.is(PlantedBug::HeaderKept) {
            return Ok(made);
        }
        made.write_header(env).await?;
        Ok(made)
    }

    /// Writes the manifest. Its changes take effect only then.
    async fn write_manifest(&mut self) -> Result<(), LogFailure> {
        match self.file.write().await {
            Err(failure) if failure.is_full() && !self.replaced.is_empty() => {
                return self.remove_tables().await;
            }
            written => written?,
        }
        self.is_changed = false;
        if let Some(made) = self.made.take() {
            self.publish(made);
        }
        self.shared.position.borrow_mut().end_shortage(self.shared.is_closing());
        let tables = std::mem::take(&mut self.tables);
        let replaced = tables.into_iter().flat_map(|Entered { sender, replaced }| {
            sender.send(());
            replaced
        });
        self.replaced.extend(replaced.map(|name| self.shared.dir.join(name)));
        match self.released.take() {
            Some(id) => self.dispose_released(id).await,
            None if self.keeps_files() => Ok(()),
            None => self.remove_tables().await,
        }
    }

    /// Removes some of the replaced tables. A snapshot may have thousands.
    async fn remove_tables(&mut self) -> Result<(), LogFailure> {
        for _ in 0..REMOVALS_MAX {
            let Some(path) = self.replaced.front() else { break };
            self.remove(path).await?;
            self.replaced.pop_front();
        }
        Ok(())
    }

    /// Adds the spare to the log.
    fn publish(&self, made: ActiveSegment<E>) {
        let Place { segment, salt, .. } = *made.place();
        self.shared.segments.borrow_mut().add(segment, salt, made.bytes());
        self.shared.position.borrow_mut().set_spare(made);
        self.shared.wake.raise();
    }

    /// Removes a segment that is not part of the log any more, or keeps its file for reuse.
    async fn dispose_released(&mut self, id: SegmentId) -> Result<(), LogFailure> {
        self.shared.open_files.borrow_mut().close(id);
        self.shared.batch_cache.borrow_mut().evict_segment(id);
        self.rewritten_for = None;
        let is_kept = self.shared.segments.borrow_mut().release(id);
        if !is_kept && self.keeps_files() {
            self.replaced.push_back(self.shared.path(id));
            return Ok(());
        }
        if is_kept { Ok(()) } else { self.remove(&self.shared.path(id)).await }
    }

    /// Removes the oldest of the released files that are kept for reuse.
    async fn discard(&self) -> Result<(), LogFailure> {
        let id = self.shared.segments.borrow_mut().take_surplus();
        self.remove(&self.shared.path(id)).await
    }

    async fn remove(&self, path: &Path) -> Result<(), LogFailure> {
        let shared = &self.shared;
        let failed = |source| LogFailure::new(LogOperation::RemoveSegment, path, source);
        match shared.env.remove(path).await {
            Ok(()) => {}
            // Already removed from outside, and not needed.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(failed(error)),
        }
        shared.env.sync_dir(&shared.dir).await.map_err(failed)
    }

    async fn wait_for_space(&self) {
        let shared = &self.shared;
        shared.position.borrow_mut().begin_shortage();
        shared.wake.raise();
        shared.env.sleep(SPACE_RETRY_AFTER).await;
    }
}
