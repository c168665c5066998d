//! The writer of a lane: one batch write is in flight, and all appends that arrive meanwhile join the next
//! batch.
//!
//! ```text
//!            ┌───────────── nothing to write ─────────────┐
//!            ▼                                            │
//!          wait ──append──► form a batch ──► write ──► durable ──► complete
//!            │                   ▲ spare        │
//!            │ idle, closing     │ wait         └─ error ──► lane failed, end
//!            └──────► seal ──────┘
//! ```
//!
//! Invariants:
//! - A batch is written to blocks that hold zeros or data of the file's previous use, never to blocks that
//!   hold batches of this segment.
//! - The first failed write is final: the failure is stored and reported, and nothing is written after it.
//! - Writes are never cancelled: only waits are inside a select or a timeout.
//!
//! The writer runs once, on its lane's core. [`group_commit`](super::group_commit) decides what is written
//! and when. The writer creates no segments: it switches to the spare that segment maintenance prepared, and
//! waits if there is none yet.

use std::rc::Rc;

use distribkv_base::planted::PlantedBug;
use distribkv_env::{Env, Instant};

use super::active_segment::ActiveSegment;
use super::group_commit::{Encoded, Step};
use super::queue::Plan;
use crate::format::summary::SummarySchedule;
use crate::metadata::reach::Reach;
use crate::metadata::reach_writer::ReachWriter;
use crate::metadata::shard_marks::ShardMark;
use crate::metadata::table_changes::Change;
use crate::read::index::Position;
use crate::shared::{Deletion, Phase, Shared};

/// An encoded batch and its position in the log.
struct BatchWrite<E: Env> {
    segment: Rc<ActiveSegment<E>>,
    buf: Rc<E::Buf>,
    at: Position,
    batch: Encoded,
}

/// Writes the batches of a lane.
pub(crate) struct Writer<E: Env> {
    shared: Rc<Shared<E>>,
    summaries: SummarySchedule,
    reach: ReachWriter,
}

impl<E: Env> Writer<E> {
    pub(crate) fn new(shared: Rc<Shared<E>>) -> Self {
        let summaries = SummarySchedule::new(shared.config.batch_bytes_max, shared.env.now());
        Self { summaries, reach: ReachWriter::spawn(&shared), shared }
    }

    /// Writes batches until the lane is closed and everything is written and sealed, or until the first
    /// failure.
    pub(crate) async fn run(mut self) {
        loop {
            for deletion in self.shared.deletions.take() {
                self.delete(deletion);
            }
            match self.next_step() {
                Step::Wait => self.shared.wake.wait().await,
                Step::WaitFor(time) => self.shared.wake.wait_until(self.shared.env.sleep(time)).await,
                Step::Write(plan) => match self.form(plan) {
                    Some(write) => self.write(write).await,
                    None => self.shared.wake.wait().await,
                },
                Step::End => break,
            }
        }
        self.reach.close().await;
        self.shared.enter_phase(Phase::Written);
        self.shared.maintenance_wake.raise();
    }

    /// Forgets a shard. No batch is in flight, so none after the last durable one has a record or a summary
    /// of its replica.
    fn delete(&self, Deletion { shard, revision, sender }: Deletion) {
        let shared = &self.shared;
        shared.commit.borrow_mut().remove_shard(shard);
        shared.completions.borrow_mut().remove_shard(shard);
        shared.tails.borrow_mut().remove(shard);
        shared.index.borrow_mut().remove_shards(|other| other == shard);
        let last_batch = shared.commit.borrow().last().sequence;
        let change = Change::Remove(revision.map(|revision| ShardMark { revision, last_batch }));
        if shared.config.planted.is(PlantedBug::StartedBeforeMarkDurable) {
            drop(shared.tables.borrow_mut().switch(shard, change));
            return sender.send(());
        }
        shared.tables.borrow_mut().push(shard, change, sender);
        shared.maintenance_wake.raise();
    }

    fn next_step(&mut self) -> Step {
        let now = self.shared.env.now();
        if self.shared.has_failed() {
            return Step::End;
        }
        let mut commit = self.shared.commit.borrow_mut();
        commit.complete_empty(&mut self.shared.completions.borrow_mut());
        let is_closing = self.shared.is_closing();
        // A full disk must not block the shutdown. The queued appends were never acknowledged.
        if is_closing && self.shared.position.borrow().waits_for_room() {
            return Step::End;
        }
        let step = commit.next_step(now, &self.shared.config, is_closing);
        let due = self.summaries.due_at(&self.shared.index.borrow());
        if self.shared.config.planted.is(PlantedBug::NeverSealed) {
            return step;
        }
        match (step, due) {
            // The summary was too large for the last seal.
            (Step::Wait, Some(due)) if now < due => Step::WaitFor(due.since(now)),
            (Step::Wait | Step::End, Some(_)) => {
                self.summaries.expedite();
                Step::Write(Plan::EMPTY)
            }
            _ => step,
        }
    }

    /// Encodes the next batch for the current segment, or for the spare if the current one is full. Returns
    /// `None` if there is no spare yet, or if it is too short.
    fn form(&mut self, appends: Plan) -> Option<BatchWrite<E>> {
        let (now, index) = (self.shared.env.now(), self.shared.index.borrow());
        let mut plan = self.summaries.plan(appends, &index, now);
        // A segment must not end without a batch. A growing one, or one made on a full disk, may be short.
        if self.shared.position.borrow().is_too_short(plan.bytes()) {
            plan = self.summaries.plan(Plan::EMPTY, &index, now);
        }
        if self.shared.config.planted.is(PlantedBug::SummariesOmitted) {
            plan.summary_bytes = 0;
        }
        let len = plan.bytes();
        let mut position = self.shared.position.borrow_mut();
        let mut commit = self.shared.commit.borrow_mut();
        // The writer may wait for long in both cases.
        if plan.is_seal() || !position.fits(len) {
            self.reach.flush();
        }
        if !position.fits(len) {
            self.shared.maintenance_wake.raise();
            let ended = position.switch_to_spare()?;
            self.shared.segments.borrow_mut().end(ended, commit.last());
            self.shared.segment_began.set(now);
            if !position.fits(len) {
                // The next attempt seals this segment, and the one after it is larger.
                self.shared.wake.raise();
                return None;
            }
        }
        let segment = Rc::clone(position.segment());
        let mut buf = self.shared.env.dirty_buf(len);
        self.summaries.written(&plan, &index, now);
        let summary = (plan.summary_bytes > 0).then(|| index.summary()).into_iter().flatten();
        let batch = commit.encode(summary, plan.appends, segment.place(), buf.as_mut());
        let bytes = u32::try_from(len).expect("a batch is no longer than BATCH_BYTES_LIMIT");
        let at = Position { segment: segment.place().segment, offset: position.offset(), bytes };
        Some(BatchWrite { segment, buf: Rc::new(buf), at, batch })
    }

    async fn write(&mut self, write: BatchWrite<E>) {
        let began = self.shared.env.now();
        if self.shared.config.planted.is(PlantedBug::CompletedBeforeWrite) {
            self.shared.commit.borrow_mut().complete_in_flight(&mut self.shared.completions.borrow_mut());
        }
        let mut result = write.segment.write(Rc::clone(&write.buf), write.at.offset).await;
        if self.shared.config.planted.is(PlantedBug::FailureNotLatched) {
            result = Ok(());
        }
        match result {
            Ok(()) => self.finish(&write, began),
            // The content of these blocks is unknown now, so there is no retry. The next start finds out
            // where the log ends.
            Err(failure) => self.shared.fail(failure),
        }
    }

    /// Indexes a durable batch and completes its appends.
    fn finish(&mut self, write: &BatchWrite<E>, began: Instant) {
        let now = self.shared.env.now();
        let at = write.at;
        let mut position = self.shared.position.borrow_mut();
        position.advance(at.offset, at.offset + u64::from(at.bytes));
        if self.shared.config.planted.is(PlantedBug::BlockRewritten)
            && at.bytes > distribkv_env::BLOCK_BYTES as u32
        {
            position.step_back();
        }
        let mut commit = self.shared.commit.borrow_mut();
        self.shared.index.borrow_mut().apply(at, commit.notes());
        commit.finish(&write.batch, began, now, &mut self.shared.completions.borrow_mut());
        // A seal completes no append, so its own loss need not be detected.
        let mut advances_reach = !write.batch.is_seal;
        if self.shared.config.planted.is(PlantedBug::NeverSealed) {
            advances_reach = false;
        }
        if advances_reach {
            self.reach
                .advance(Reach { place: *write.segment.place(), sequence: commit.last().sequence }, now);
        }
        if write.batch.is_maintenance || self.shared.segments.borrow().damaged().has_recovered() {
            self.shared.maintenance_wake.raise();
        }
    }
}
