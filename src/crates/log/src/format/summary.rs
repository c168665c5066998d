//! The summary at the start of a batch: hard state, membership, standing and last entry of every shard.
//!
//! A damaged batch may have held records of any shard. A summary after it proves what each shard had
//! promised, so that an idle shard stays whole and a busy one keeps its vote (`index::missing`).
//!
//! A batch has a summary if it fits into the padding, which costs no disk space, and otherwise at intervals.
//! A seal is a batch with nothing else.
//!
//! Invariant: a summary is the state after the previous batch. It is taken from the index, which holds
//! exactly the batches before, because only one is in flight at a time.
//!
//! Pure.

use std::time::Duration;

use distribkv_env::{BLOCK_BYTES, Instant};

use super::batch::batch_bytes;
use super::record::{HARD_STATE_BYTES, LAST_BYTES, entry_bytes};
use crate::read::index::LaneIndex;
use crate::write::queue::Plan;

/// The longest time between two summaries while batches are written.
const INTERVAL: Duration = Duration::from_millis(100);

/// The same for a summary of more than one block: a lane with more than 67 shards.
const INTERVAL_IF_LARGE: Duration = Duration::from_secs(1);

/// The contents of the next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchPlan {
    /// Size of its summary; 0 if it has none.
    pub summary_bytes: usize,
    pub appends: Plan,
}

impl BatchPlan {
    /// Size on disk.
    pub(crate) fn bytes(&self) -> usize {
        batch_bytes(self.summary_bytes + self.appends.bytes)
    }

    /// Whether the batch has no appends.
    pub(crate) fn is_seal(&self) -> bool {
        self.appends == Plan::EMPTY
    }
}

/// Decides which batches have a summary.
pub(crate) struct SummarySchedule {
    batch_bytes_max: usize,
    /// When the last summary was written; `None` if the next one is due at once.
    written_at: Option<Instant>,
    /// Whether no append was written after the last summary.
    is_current: bool,
}

impl SummarySchedule {
    pub(crate) fn new(batch_bytes_max: usize, now: Instant) -> Self {
        Self { batch_bytes_max, written_at: Some(now), is_current: true }
    }

    /// Adds a summary to a batch if it is free or due. If the batch is too full for a due one, a seal goes
    /// first.
    pub(crate) fn plan(&self, appends: Plan, index: &LaneIndex, now: Instant) -> BatchPlan {
        let plain = BatchPlan { summary_bytes: 0, appends };
        let is_due = self.due_at(index).is_some_and(|due| due <= now);
        if !is_due && batch_bytes(bytes_min(index) + appends.bytes) > plain.bytes() {
            return plain;
        }
        let summary_bytes = index.summary().map(|record| record.encoded_bytes()).sum();
        let bytes_max = if is_due { self.batch_bytes_max } else { plain.bytes() };
        let together = BatchPlan { summary_bytes, appends };
        let alone = is_due.then_some(BatchPlan { summary_bytes, appends: Plan::EMPTY });
        [Some(together), alone].into_iter().flatten().find(|plan| plan.bytes() <= bytes_max).unwrap_or(plain)
    }

    /// When the next summary is due; `None` if the last one is current.
    pub(crate) fn due_at(&self, index: &LaneIndex) -> Option<Instant> {
        let is_large = batch_bytes(bytes_min(index)) > BLOCK_BYTES;
        let interval = if is_large { INTERVAL_IF_LARGE } else { INTERVAL };
        (!self.is_current).then(|| self.written_at.map_or(Instant(0), |at| at + interval))
    }

    /// Makes the next summary due at once.
    pub(crate) fn expedite(&mut self) {
        self.written_at = None;
    }

    /// Records that a batch is written.
    pub(crate) fn written(&mut self, plan: &BatchPlan, index: &LaneIndex, now: Instant) {
        // A due summary is only omitted if it exceeds a batch. Another attempt would not help.
        let is_done = plan.summary_bytes > 0 || self.due_at(index).is_some_and(|due| due <= now);
        if is_done {
            self.written_at = Some(now);
        }
        self.is_current = is_done && plan.is_seal();
    }
}

/// Size of the summary if all replicas are whole, and have the members of the first one.
fn bytes_min(index: &LaneIndex) -> usize {
    let membership = index.shards().next().and_then(|(_, first)| first.membership());
    index.shards().len() * (HARD_STATE_BYTES + LAST_BYTES + membership.map_or(0, |it| entry_bytes(it.len())))
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::ShardId;

    use super::*;
    use crate::format::batch::SegmentId;
    use crate::format::record::Record;
    use crate::read::index::{Notes, Position};

    /// Plans and writes batches of these sizes at these milliseconds. Returns whether each has a summary,
    /// and the size of its appends.
    fn written(shards: u32, batches: &[(usize, u64)]) -> Vec<(bool, usize)> {
        let (mut index, mut notes) = (LaneIndex::default(), Notes::default());
        (0..shards)
            .for_each(|at| notes.add(&Record::HardState { shard: ShardId(at), state: <_>::default() }));
        index.apply(Position { segment: SegmentId(1), offset: 0, bytes: 0 }, &notes);
        let mut schedule = SummarySchedule::new(2 * BLOCK_BYTES, Instant(0));
        let write = |&(bytes, millis): &(usize, u64)| {
            let now = Instant(1000 * millis);
            let plan = schedule.plan(Plan { bytes, ..Plan::EMPTY }, &index, now);
            schedule.written(&plan, &index, now);
            (plan.summary_bytes > 0, plan.appends.bytes)
        };
        batches.iter().map(write).collect()
    }

    #[test]
    fn a_summary_takes_another_block_only_when_it_is_due() {
        let found = written(8, &[(300, 0), (4000, 99), (4000, 100), (4000, 101), (0, 111)]);
        assert_eq!(found, [(true, 300), (false, 4000), (true, 4000), (false, 4000), (true, 0)]);
    }

    #[test]
    fn full_batches_do_not_starve_summaries() {
        let found = written(8, &[(8000, 0), (8000, 100), (8000, 300)]);
        assert_eq!(found, [(false, 8000), (true, 0), (false, 8000)]);
    }

    #[test]
    fn a_large_summary_is_written_once_a_second() {
        let found = written(100, &[(300, 0), (0, 10), (300, 500), (0, 1000)]);
        assert_eq!(found, [(false, 300), (false, 0), (false, 300), (true, 0)]);
    }
}
