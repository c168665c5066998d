//! Counts durations in buckets that double in width.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::stages::Tally;

const BUCKETS: usize = 30;

/// Bucket `n` counts the durations below 2^n µs that are in no earlier bucket. The last one has no bound.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    buckets: [u64; BUCKETS],
    sum_us: u64,
}

impl Histogram {
    /// Records a duration `count` times.
    #[inline]
    pub fn record(&mut self, took: Duration, count: u64) {
        let micros = micros_of(took);
        let bits = u64::BITS - micros.leading_zeros();
        self.buckets[(bits as usize).min(BUCKETS - 1)] += count;
        self.sum_us = self.sum_us.saturating_add(micros.saturating_mul(count));
    }

    /// Records a plain number, which may equal the bound of its bucket.
    #[doc(hidden)]
    pub fn record_number(&mut self, number: u64) {
        let bits = u64::BITS - number.saturating_sub(1).leading_zeros();
        self.buckets[(bits as usize).min(BUCKETS - 1)] += 1;
        self.sum_us = self.sum_us.saturating_add(number);
    }

    /// The number of recorded durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (own, other) in self.buckets.iter_mut().zip(other.buckets) {
            *own += other;
        }
        self.sum_us = self.sum_us.saturating_add(other.sum_us);
    }

    pub(super) fn buckets(&self) -> &[u64] {
        &self.buckets
    }

    pub(super) fn sum_us(&self) -> u64 {
        self.sum_us
    }
}

impl From<&Tally> for Histogram {
    fn from(tally: &Tally) -> Self {
        let mut buckets = [0; BUCKETS];
        buckets[..tally.buckets.len()].copy_from_slice(&tally.buckets);
        Self { buckets, sum_us: micros_of(tally.total) }
    }
}

pub(super) fn micros_of(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
