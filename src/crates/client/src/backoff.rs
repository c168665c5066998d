//! Retry delays: exponential backoff with jitter, so that clients do not retry in step.
//!
//! Invariant: the delay of a round lies between half of its upper bound and the bound, which doubles from
//! `first` to `most`.

use std::time::Duration;

use crate::error::FailedAttempt;
use crate::message::Target;

/// The delays between attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The upper bound of the first delay. Default 10 ms, at least 1 ms.
    pub first: Duration,
    /// The largest upper bound of later delays. Default 1 s.
    pub most: Duration,
}

impl Backoff {
    /// The delay of a round, counted from 0: the time between attempts `round` + 1 and `round` + 2.
    #[must_use]
    pub fn delay(&self, round: u32, random: u64) -> Duration {
        assert!(self.first >= Duration::from_millis(1), "the first backoff is {:?}, below 1 ms", self.first);
        assert!(self.most >= self.first, "the backoff falls from {:?} to {:?}", self.first, self.most);
        let doubled = self.first.saturating_mul(1_u32 << round.min(20));
        let half_us = u64::try_from(doubled.min(self.most).as_micros() / 2).unwrap_or(u64::MAX / 4);
        Duration::from_micros(half_us + random % (half_us + 1))
    }
}

/// A deterministic random number generator (splitmix64), seeded by the driver.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rng {
    state: u64,
}

impl Rng {
    /// Mixes a random number of the driver into the state.
    pub(crate) fn mix_in(&mut self, random: u64) {
        self.state ^= random;
    }

    /// The next random number.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// The retries so far of a call, a session or the request for the routing table.
#[derive(Clone, Debug, Default)]
pub(crate) struct RetryState {
    /// Delays since the last success.
    pub(crate) rounds: u32,
    /// Leader hints followed without a delay since the last delay.
    pub(crate) redirects: u32,
    /// Attempts that ended without an answer.
    pub(crate) lost: u32,
    /// The target of the last failed attempt.
    pub(crate) avoid: Option<Target>,
    /// The last failure.
    pub(crate) last: Option<FailedAttempt>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_and_stay_within_their_bounds() {
        let backoff = Backoff { first: Duration::from_millis(10), most: Duration::from_millis(100) };
        let mut rng = Rng::default();
        for round in 0..40 {
            let bound = Duration::from_millis((10_u64 << round.min(20)).min(100));
            for _ in 0..50 {
                let delay = backoff.delay(round, rng.next_u64());
                assert!(delay >= bound / 2 && delay <= bound, "round {round}: {delay:?}, bound {bound:?}");
            }
        }
    }

    #[test]
    fn equal_seeds_give_equal_numbers() {
        let (mut one, mut other) = (Rng::default(), Rng::default());
        one.mix_in(7);
        other.mix_in(7);
        assert_eq!([one.next_u64(), one.next_u64()], [other.next_u64(), other.next_u64()]);
        other.mix_in(8);
        assert_ne!(one.next_u64(), other.next_u64());
    }
}
