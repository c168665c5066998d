//! The stages of a request in a node, and the time spent in each: work of the core, or waiting.
//!
//! ```text
//!  frames ─► decode ─► route ─► queue ─► turn ─┬─► batch ─► write ─┐
//!                                              └─► replicate ──────┴─► apply ─► encode ─► send
//! ```
//!
//! Work on a batch (a read, a turn, a write) is measured as a whole, so that one clock reading serves many
//! requests. Work on a single request is measured for one of [`SAMPLED`] requests, and counts for all of
//! them. The clock has a resolution of 1 µs. For shorter work, the sum is correct on average, but the
//! distribution is not.
//!
//! `kvctl stages` shows the difference between two readings.
//!
//! Invariant: counters only grow. A rate is the difference between two readings.
//!
//! The counters stay on their core, and are shared by its tasks.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// One of this many requests is measured, if each is handled on its own. If kinds of requests alternate
/// with a period that divides this number, only some of the kinds are measured.
pub const SAMPLED: u64 = 16;

/// Durations are grouped by powers of two. Bucket `n` has the durations below 2^n µs that are in no earlier
/// bucket. The last one has all longer ones (2 s and more).
pub const BUCKETS: usize = 23;

/// A stage that a request passes in a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Work: decoding the frames and header fields that a connection received. Items: new streams.
    Frames,
    /// Work: decoding the message of a call to one shard, checking its limits, and finding its slot and
    /// shard. Items: unary calls; sampled.
    Decode,
    /// Work: registering a call, and sending it to the core or node of its shard. Items: calls, including
    /// those of Pipelines and Scans; sampled.
    Route,
    /// Wait: from the arrival of the first event until the turn that handles it. Items: events.
    Queue,
    /// Work: a turn of a core's replicas (proposals, messages, applied entries). Items: events.
    Turn,
    /// Wait: from the first append of a batch until its write begins. Items: batches, except those that
    /// only seal.
    Batch,
    /// Wait: for the disk, until a batch is durable. Items: bytes.
    Write,
    /// Wait: from the turn that proposes an entry until the turn that finds it committed. Only one entry of
    /// a shard is measured at a time. Items: all entries that a leader commits.
    Replicate,
    /// Work: applying entries, a part of a turn. Items: entries.
    Apply,
    /// Work: encoding the answer of a shard. Items: unary calls with an answer; sampled.
    Encode,
    /// Work: writing the output of a connection's streams to its socket. Items: written bytes.
    Send,
}

impl Stage {
    /// The number of stages.
    pub const COUNT: usize = 11;
    /// All stages, in the order in which a put passes them.
    pub const ALL: [Self; Self::COUNT] = [
        Self::Frames,
        Self::Decode,
        Self::Route,
        Self::Queue,
        Self::Turn,
        Self::Batch,
        Self::Write,
        Self::Replicate,
        Self::Apply,
        Self::Encode,
        Self::Send,
    ];

    /// The name in the gRPC API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Frames => "frames",
            Self::Decode => "decode",
            Self::Route => "route",
            Self::Queue => "queue",
            Self::Turn => "turn",
            Self::Batch => "batch",
            Self::Write => "write",
            Self::Replicate => "replicate",
            Self::Apply => "apply",
            Self::Encode => "encode",
            Self::Send => "send",
        }
    }

    /// Whether the core works in this stage. Otherwise the request waits.
    #[must_use]
    pub fn is_work(self) -> bool {
        match self {
            Self::Frames
            | Self::Decode
            | Self::Route
            | Self::Turn
            | Self::Apply
            | Self::Encode
            | Self::Send => true,
            Self::Queue | Self::Batch | Self::Write | Self::Replicate => false,
        }
    }
}

/// The totals of a stage since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The number of measurements.
    pub times: u64,
    /// The number of items.
    pub items: u64,
    pub total: Duration,
    /// The number of measurements by duration; see [`BUCKETS`].
    pub buckets: [u64; BUCKETS],
}

impl Tally {
    /// Adds a measurement.
    #[inline]
    pub fn add(&mut self, took: Duration, items: u64) {
        self.add_weighted(took, items, 1);
    }

    fn add_weighted(&mut self, took: Duration, items: u64, weight: u64) {
        self.times += weight;
        self.items += items;
        self.total += took * u32::try_from(weight).expect("the weight is 1 or SAMPLED");
        self.buckets[bucket_of(took)] += weight;
    }

    /// Adds the totals of another tally.
    pub fn merge(&mut self, other: &Self) {
        self.times += other.times;
        self.items += other.items;
        self.total += other.total;
        for (own, others) in self.buckets.iter_mut().zip(other.buckets) {
            *own += others;
        }
    }
}

fn bucket_of(took: Duration) -> usize {
    let bits = u128::BITS - took.as_micros().leading_zeros();
    (bits as usize).min(BUCKETS - 1)
}

/// The totals of all stages, in the order of [`Stage::ALL`].
pub type Tallies = [Tally; Stage::COUNT];

/// The stages of one core. This is a handle, which is cheap to clone.
#[derive(Clone, Default)]
pub struct Stages {
    inner: Rc<RefCell<Inner>>,
}

#[derive(Default)]
struct Inner {
    tallies: Tallies,
    /// The requests of each stage since the last measured one.
    unmeasured: [u64; Stage::COUNT],
}

impl Stages {
    /// Adds a measurement of a stage.
    #[inline]
    pub fn add(&self, stage: Stage, took: Duration, items: u64) {
        self.inner.borrow_mut().tallies[stage as usize].add(took, items);
    }

    /// Counts items of a stage without a measurement.
    pub fn count(&self, stage: Stage, items: u64) {
        self.inner.borrow_mut().tallies[stage as usize].items += items;
    }

    /// Runs the work on a single request, and measures one of [`SAMPLED`] with this clock.
    pub fn sample<T>(&self, stage: Stage, now: impl Fn() -> crate::Instant, work: impl FnOnce() -> T) -> T {
        let unmeasured = {
            let unmeasured = &mut self.inner.borrow_mut().unmeasured[stage as usize];
            *unmeasured += 1;
            *unmeasured
        };
        if unmeasured < SAMPLED {
            return work();
        }
        let began = now();
        let outcome = work();
        let mut inner = self.inner.borrow_mut();
        inner.unmeasured[stage as usize] = 0;
        inner.tallies[stage as usize].add_weighted(now().since(began), SAMPLED, SAMPLED);
        outcome
    }

    /// Returns the totals.
    #[must_use]
    pub fn tallies(&self) -> Tallies {
        self.inner.borrow().tallies
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::Instant;

    #[test]
    fn durations_fall_into_powers_of_two() {
        for (micros, bucket) in
            [(0, 0), (1, 1), (2, 2), (3, 2), (4, 3), (1000, 10), (1 << 21, 22), (1 << 40, 22)]
        {
            assert_eq!(bucket_of(Duration::from_micros(micros)), bucket, "{micros} us");
        }
    }

    #[test]
    fn one_of_sixteen_is_measured_and_counts_for_all() {
        let (stages, clock) = (Stages::default(), Cell::new(0));
        let now = || Instant(clock.replace(clock.get() + 5));
        for done in 1..=40 {
            assert_eq!(stages.sample(Stage::Route, now, || done), done);
        }
        let tally = stages.tallies()[Stage::Route as usize];
        assert_eq!((tally.times, tally.items, tally.total), (32, 32, Duration::from_micros(32 * 5)));
        assert_eq!(tally.buckets[3], 32);
    }

    #[test]
    fn stages_are_in_order_and_have_distinct_names() {
        let names: std::collections::BTreeSet<&str> = Stage::ALL.iter().map(|stage| stage.name()).collect();
        assert_eq!(names.len(), Stage::COUNT);
        assert!(Stage::ALL.iter().enumerate().all(|(at, stage)| *stage as usize == at));
    }
}
