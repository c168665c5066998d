//! Group commit: forms batches of the queued appends, and completes them when their batch is durable.
//!
//! ```text
//!  enqueue ──► queue ──► next_step: write now, wait for more, or seal ──► encode ──► finish ──► completions
//! ```
//!
//! Invariants:
//! - At most one batch is in flight. All appends that arrive meanwhile join the next one.
//! - An append completes only after its batch, and all earlier batches, are durable.
//! - Each batch records the last durable one, and continues the chain of checksums.
//!
//! Pure: [`writer`](super::writer) writes the batches.

use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_base::planted::PlantedBug;
use distribkv_env::Instant;
use distribkv_env::stages::Tally;

use super::completions::{Completed, Completions};
use super::queue::{Origin, Pending, Plan, Queue, Taken};
use crate::config::LaneConfig;
use crate::format::batch::{BatchBuilder, BatchHeader, Place, batch_bytes};
use crate::format::record::Record;
use crate::metadata::manifest::Mark;
use crate::read::index::Notes;

/// A batch with fewer entries does not make the next one wait for more appends.
const GROUP_ENTRIES_MIN: u64 = 8;

/// The mean time between two seals of an open lane. A seal and its reach mark are two durable writes, so a
/// seal after each append of a light load would triple the writes.
const SEAL_INTERVAL: Duration = Duration::from_millis(250);

/// The seals that may follow each other faster, after a quiet time.
const SEAL_BURST_MAX: u32 = 8;

/// The writer's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Wait,
    WaitFor(Duration),
    Write(Plan),
    End,
}

/// A batch that was encoded and is being written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Encoded {
    mark: Mark,
    bytes: u64,
    cost: usize,
    /// Whether it has no appends.
    pub is_seal: bool,
    /// Whether it holds an append of segment maintenance.
    pub is_maintenance: bool,
}

/// Measurements of batch writes since the lane was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteStats {
    /// Number of batches.
    pub batches: u64,
    /// Duration of the last write.
    pub last_write: Duration,
    /// Time that the first append of each batch waited in the queue.
    pub batch: Tally,
    /// Duration and bytes of the writes.
    pub write: Tally,
}

/// The appends of a lane until they are durable.
pub(crate) struct GroupCommit {
    queue: Queue,
    /// The last durable batch.
    last: Mark,
    is_sealed: bool,
    /// The time at which all seals so far are paid for, at one in each [`SEAL_INTERVAL`].
    seals_paid_at: Instant,
    /// When the last batch became durable.
    written_at: Instant,
    /// Whether the last batch held enough entries for the next one to wait for more.
    was_grouped: bool,
    /// When the oldest append of the batch in flight was queued.
    in_flight_since: Option<Instant>,
    /// The appends that the batch in flight completes.
    in_flight: Vec<Completed>,
    /// The contents of the batch in flight. The allocation is reused.
    notes: Notes,
    stats: WriteStats,
}

impl GroupCommit {
    /// Continues after the last batch of a log.
    pub(crate) fn new(last: Mark, is_sealed: bool, now: Instant) -> Self {
        Self {
            queue: Queue::default(),
            last,
            is_sealed,
            seals_paid_at: now,
            written_at: now,
            was_grouped: false,
            in_flight_since: None,
            in_flight: Vec::new(),
            notes: Notes::default(),
            stats: WriteStats::default(),
        }
    }

    /// Whether an append of this size fits into the queue.
    pub(crate) fn has_room(&self, bytes: usize, queue_bytes_max: usize) -> bool {
        self.queue.has_room(bytes, queue_bytes_max)
    }

    /// Adds an append to the next batch.
    pub(crate) fn enqueue(&mut self, pending: Pending) {
        self.queue.push(pending);
    }

    /// Drops the queued appends of a shard. They never complete.
    pub(crate) fn remove_shard(&mut self, shard: ShardId) {
        self.queue.remove_shard(shard);
    }

    /// Bytes queued and in flight.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queue.cost()
    }

    /// When the oldest append that is not durable yet was queued.
    pub(crate) fn oldest_pending(&self) -> Option<Instant> {
        self.in_flight_since.or_else(|| self.queue.oldest())
    }

    /// When the last batch became durable.
    pub(crate) fn written_at(&self) -> Instant {
        self.written_at
    }

    /// Measurements of batch writes.
    pub(crate) fn stats(&self) -> &WriteStats {
        &self.stats
    }

    /// The last durable batch.
    pub(crate) fn last(&self) -> Mark {
        self.last
    }

    /// The contents of the batch in flight, for the index.
    pub(crate) fn notes(&self) -> &Notes {
        &self.notes
    }

    /// Decides whether a batch is written now. A lane that is closing writes everything and a seal, and
    /// then ends.
    pub(crate) fn next_step(&mut self, now: Instant, config: &LaneConfig, is_closing: bool) -> Step {
        if let Some(plan) = self.queue.plan(config.batch_bytes_max) {
            let waited = now.since(self.queue.oldest().unwrap_or(now));
            // A delay saves writes only if more appends are likely to arrive, which a well-filled last batch
            // suggests. Under light load it would only add latency.
            let is_due = is_closing
                || !self.was_grouped
                || waited >= config.batch_delay
                || batch_bytes(self.queue.bytes()) >= config.batch_bytes_max;
            return if is_due { Step::Write(plan) } else { Step::WaitFor(config.batch_delay - waited) };
        }
        if config.planted.is(PlantedBug::NeverSealed) {
            self.is_sealed = true;
        }
        // Nothing is queued. Until a later batch covers the last one, damage to it would look like a torn
        // tail. So an idle lane writes a seal, as often as its rate limit allows.
        let until_idle = config.seal_after.saturating_sub(now.since(self.written_at));
        let until_paid = self.seals_paid_at.since(now).saturating_sub(SEAL_INTERVAL * (SEAL_BURST_MAX - 1));
        let wait = until_idle.max(until_paid);
        match (self.is_sealed, is_closing) {
            (true, true) => Step::End,
            (true, false) => Step::Wait,
            (false, false) if !wait.is_zero() => Step::WaitFor(wait),
            (false, _) => Step::Write(Plan::EMPTY),
        }
    }

    /// Encodes a summary and the planned appends into a buffer of exactly their size.
    pub(crate) fn encode<'a>(
        &mut self,
        summary: impl Iterator<Item = Record<'a>>,
        plan: Plan,
        place: &Place,
        buf: &mut [u8],
    ) -> Encoded {
        let sequence = self.last.sequence.next();
        // Only one batch is in flight, so the previous one is durable. Recovery takes `durable_through` as
        // the proof that an invalid earlier batch is damage.
        let header = BatchHeader { sequence, durable_through: self.last.sequence, before: self.last.chain };
        self.in_flight_since = self.queue.oldest();
        let bytes = buf.len() as u64;
        let mut builder = BatchBuilder::new(buf);
        let in_flight = &mut self.in_flight;
        let mut is_maintenance = false;
        self.notes.clear();
        for record in summary {
            self.notes.add(&record);
            builder.put(&record);
        }
        let cost = self.queue.take(plan, &mut builder, &mut self.notes, |taken| {
            is_maintenance |= taken.origin == Origin::Lane;
            in_flight.extend(completion(taken));
        });
        let chain = builder.finish(place, &header);
        let mark = Mark { sequence, chain };
        Encoded { mark, bytes, cost, is_seal: plan == Plan::EMPTY, is_maintenance }
    }

    /// Completes the appends of a batch that became durable at `now`; its write began at `began`.
    pub(crate) fn finish(
        &mut self,
        batch: &Encoded,
        began: Instant,
        now: Instant,
        completions: &mut Completions,
    ) {
        self.last = batch.mark;
        self.is_sealed = batch.is_seal;
        if batch.is_seal {
            self.seals_paid_at = self.seals_paid_at.max(now) + SEAL_INTERVAL;
        }
        self.written_at = now;
        let stats = &mut self.stats;
        stats.batches += 1;
        stats.last_write = now.since(began);
        stats.write.add(stats.last_write, batch.bytes);
        if let Some(first) = self.in_flight_since {
            stats.batch.add(began.since(first), 1);
        }
        self.was_grouped = self.notes.entries() >= GROUP_ENTRIES_MIN;
        // The bytes count until now, so that a slow disk causes backpressure.
        self.queue.release_cost(batch.cost);
        self.in_flight_since = None;
        self.complete_in_flight(completions);
        self.complete_empty(completions);
    }

    /// Completes the appends of the batch in flight. Only [`Self::finish`] may do so, and a planted bug.
    pub(crate) fn complete_in_flight(&mut self, completions: &mut Completions) {
        completions.append(&mut self.in_flight);
    }

    /// Completes queued appends that have nothing to write and nothing before them. No batch may be in
    /// flight.
    pub(crate) fn complete_empty(&mut self, completions: &mut Completions) {
        assert!(self.in_flight_since.is_none(), "a batch write is in flight");
        while let Some(taken) = self.queue.pop_empty() {
            self.in_flight.extend(completion(taken));
        }
        completions.append(&mut self.in_flight);
    }
}

fn completion(taken: Taken) -> Option<Completed> {
    match taken.origin {
        Origin::Shard { number } => Some(Completed { shard: taken.shard, number }),
        Origin::Lane => None,
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::{Index, LaneId, ShardId, Term};
    use distribkv_base::planted::Planted;
    use distribkv_raft::Entry;

    use super::*;
    use crate::config::OnDamage;
    use crate::format::batch::SegmentId;

    const PLACE: Place = Place { lane: LaneId(0), segment: SegmentId(1), salt: 7 };

    fn config() -> LaneConfig {
        LaneConfig {
            lane: LaneId(0),
            segment_bytes: 1 << 20,
            batch_bytes_max: 64 << 10,
            batch_delay: Duration::from_millis(2),
            queue_bytes_max: 64 << 10,
            seal_after: Duration::from_millis(50),
            damage: OnDamage::Stop,
            was_there: false,
            planted: Planted::NONE,
        }
    }

    fn at(millis: u64) -> Instant {
        Instant(0) + Duration::from_millis(millis)
    }

    fn enqueue(commit: &mut GroupCommit, number: u64, entries: u64, since: Instant) {
        let entry = |index| Entry { index: Index(index), term: Term(1), data: vec![0; 10].into() };
        let pending = Pending::of(ShardId(1), Origin::Shard { number }, since);
        commit.enqueue(Pending { entries: (1..=entries).map(entry).collect(), ..pending });
    }

    fn write(commit: &mut GroupCommit, now: Instant, completions: &mut Completions) -> Vec<u64> {
        let Step::Write(plan) = commit.next_step(now, &config(), false) else { panic!("a batch is due") };
        let mut buf = vec![0; batch_bytes(plan.bytes)];
        let batch = commit.encode(std::iter::empty(), plan, &PLACE, &mut buf);
        assert!(completions.take().is_empty(), "nothing completes before the batch is durable");
        commit.finish(&batch, now, now, completions);
        completions.take().iter().map(|completed| completed.number).collect()
    }

    #[test]
    fn only_a_batch_of_many_entries_makes_the_next_one_wait() {
        let (mut commit, mut completions) =
            (GroupCommit::new(Mark::default(), true, at(0)), Completions::default());
        assert_eq!(commit.next_step(at(0), &config(), false), Step::Wait);
        enqueue(&mut commit, 1, 2, at(0));
        assert_eq!(write(&mut commit, at(0), &mut completions), [1]);
        enqueue(&mut commit, 2, 5, at(1));
        enqueue(&mut commit, 3, 5, at(1));
        assert_eq!(write(&mut commit, at(1), &mut completions), [2, 3]);
        enqueue(&mut commit, 4, 1, at(2));
        let rest = Duration::from_millis(1);
        assert_eq!(commit.next_step(at(3), &config(), false), Step::WaitFor(rest));
        assert_eq!(write(&mut commit, at(4), &mut completions), [4]);
        assert_eq!((commit.queued_bytes(), commit.stats().batches), (0, 3));
    }

    #[test]
    fn an_idle_or_closing_lane_is_sealed() {
        let (mut commit, mut completions) =
            (GroupCommit::new(Mark::default(), true, at(0)), Completions::default());
        enqueue(&mut commit, 1, 1, at(0));
        write(&mut commit, at(0), &mut completions);
        assert_eq!(commit.next_step(at(10), &config(), false), Step::WaitFor(Duration::from_millis(40)));
        assert_eq!(commit.next_step(at(10), &config(), true), Step::Write(Plan::EMPTY));
        assert_eq!(write(&mut commit, at(50), &mut completions), Vec::<u64>::new());
        assert_eq!(commit.next_step(at(50), &config(), false), Step::Wait);
        assert_eq!(commit.next_step(at(50), &config(), true), Step::End);
    }

    #[test]
    fn a_light_load_gets_few_seals_and_its_last_batch_gets_one() {
        let (mut commit, mut completions) =
            (GroupCommit::new(Mark::default(), true, at(0)), Completions::default());
        let mut seals = Vec::new();
        for millis in 0..11_000 {
            if millis % 60 == 0 && millis < 10_000 {
                enqueue(&mut commit, millis, 1, at(millis));
            }
            let Step::Write(plan) = commit.next_step(at(millis), &config(), false) else { continue };
            write(&mut commit, at(millis), &mut completions);
            if plan == Plan::EMPTY {
                seals.push(millis);
            }
        }
        assert_eq!(seals[..3], [50, 110, 170], "the first seals are not delayed");
        assert!((40..=49).contains(&seals.len()), "{seals:?}");
        assert!((9960..=9960 + 250).contains(&seals[seals.len() - 1]), "{seals:?}");
    }
}
