//! Statistics over the rounds: median, range and a confidence interval of the median. Pure.
//!
//! The interval is that of the sign test. It assumes independent rounds, but no particular distribution. The
//! true median is below the k-th smallest of n values only if fewer than k of them fell below it, and each
//! value does so with probability 1/2, like a coin toss. The interval from the k-th smallest to the k-th
//! largest value therefore misses the median with the probability that n tosses show fewer than k heads or
//! fewer than k tails.

use crate::args::ROUNDS_MAX;

/// Minimum confidence level of an interval.
const LEVEL_MIN: f64 = 0.95;

/// Median, range and confidence interval of several values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    /// The median; for an even number of values the mean of the middle two.
    pub median: f64,
    pub min: f64,
    pub max: f64,
    /// The confidence interval of the median, if there are enough values for one.
    pub interval: Option<Interval>,
}

/// A confidence interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Interval {
    pub low: f64,
    pub high: f64,
    /// The probability that the interval contains the true median, 0.95 or more.
    pub level: f64,
}

impl Spread {
    /// Computes the statistics; `None` if there are no values or one is not finite.
    pub fn of(values: &[f64]) -> Option<Self> {
        let mut sorted = values.to_vec();
        sorted.sort_unstable_by(f64::total_cmp);
        let min = *sorted.first()?;
        let max = *sorted.last()?;
        if !sorted.iter().all(|value| value.is_finite()) {
            return None;
        }
        let interval = rank_and_level(sorted.len()).map(|(rank, level)| Interval {
            low: sorted[rank - 1],
            high: sorted[sorted.len() - rank],
            level,
        });
        Some(Self { median: middle(&sorted), min, max, interval })
    }

    /// The range divided by the median; 0 if the median is 0.
    pub fn width(&self) -> f64 {
        if self.median == 0.0 { 0.0 } else { (self.max - self.min) / self.median }
    }

    /// Whether the true median may be this value: whether the interval contains it, or the range if there is
    /// no interval.
    pub fn may_be(&self, value: f64) -> bool {
        let (low, high) =
            self.interval.map_or((self.min, self.max), |interval| (interval.low, interval.high));
        (low..=high).contains(&value)
    }
}

/// The ratio of each round. Rounds whose second value is 0 are left out.
pub fn ratios(ones: &[f64], others: &[f64]) -> Vec<f64> {
    assert_eq!(ones.len(), others.len(), "the sides have different numbers of rounds");
    let ratio = |(one, other): (&f64, &f64)| (*other > 0.0).then(|| one / other);
    ones.iter().zip(others).filter_map(ratio).collect()
}

/// The median; 0 if there are no values.
pub fn median(values: &[f64]) -> f64 {
    Spread::of(values).map_or(0.0, |spread| spread.median)
}

fn middle(sorted: &[f64]) -> f64 {
    let half = sorted.len() / 2;
    if sorted.len() % 2 == 1 { sorted[half] } else { (sorted[half - 1] + sorted[half]) / 2.0 }
}

/// The largest k for which the interval from the k-th smallest to the k-th largest of `count` values has a
/// confidence level of at least [`LEVEL_MIN`], and that level.
fn rank_and_level(count: usize) -> Option<(usize, f64)> {
    // 0.5 to this power is still a normal number, with full precision.
    assert!(count <= ROUNDS_MAX, "{count} rounds");
    let mut exactly = 0.5f64.powi(count as i32);
    let mut found = None;
    let mut fewer = 0.0;
    for rank in 1..=count / 2 {
        // Adds the probability of exactly `rank` - 1 heads.
        fewer += exactly;
        let level = 1.0 - 2.0 * fewer;
        if level < LEVEL_MIN {
            break;
        }
        found = Some((rank, level));
        exactly *= (count + 1 - rank) as f64 / rank as f64;
    }
    found
}

/// 0.5 to the power of `ROUNDS_MAX` is a normal number, with full precision.
const _: () = assert!(ROUNDS_MAX as i32 <= -(f64::MIN_EXP - 1));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_and_ranges() {
        assert_eq!(Spread::of(&[]), None);
        assert_eq!(Spread::of(&[1.0, f64::NAN]), None);
        assert_eq!(Spread::of(&[1.0, f64::INFINITY]), None);
        let one = Spread { median: 3.0, min: 3.0, max: 3.0, interval: None };
        assert_eq!(Spread::of(&[3.0]), Some(one));
        let spread = Spread::of(&[8.0, 7.5, 9.0, 8.2, 7.0]).expect("five values");
        assert_eq!((spread.median, spread.min, spread.max, spread.interval), (8.0, 7.0, 9.0, None));
        assert_eq!((median(&[4.0, 1.0, 2.0, 3.0]), median(&[])), (2.5, 0.0));
        assert_eq!(spread.width(), 0.25);
        assert!(spread.may_be(7.0) && spread.may_be(9.0) && !spread.may_be(1.0));
    }

    #[test]
    fn ratios_are_taken_round_by_round() {
        // The median of the ratios differs from the ratio of the medians.
        let (ones, others) = ([10.0, 30.0, 20.0], [1.0, 10.0, 10.0]);
        assert_eq!(ratios(&ones, &others), [10.0, 3.0, 2.0]);
        assert_eq!(median(&ratios(&ones, &others)), 3.0);
        assert_eq!(median(&ones) / median(&others), 2.0);
        assert_eq!(ratios(&ones, &[0.0, 10.0, 0.0]), [3.0]);
    }

    /// Ranks and levels from tables of the sign test.
    #[test]
    fn intervals_are_those_of_the_sign_test() {
        for count in 0..6 {
            assert_eq!(rank_and_level(count), None, "{count}");
        }
        let known = [(6, 1, 0.96875), (8, 1, 0.9921875), (9, 2, 0.9609375), (10, 2, 0.978515625)];
        for (count, rank, level) in known {
            assert_eq!(rank_and_level(count), Some((rank, level)), "{count}");
        }
        let (rank, level) = rank_and_level(20).expect("20 values have an interval");
        assert!(rank == 6 && (level - 0.958_610_5).abs() < 1e-6, "{rank} {level}");
        let (rank, level) = rank_and_level(100).expect("100 values have an interval");
        assert!(rank == 40 && (level - 0.964_799_8).abs() < 1e-6, "{rank} {level}");
        let (rank, level) = rank_and_level(ROUNDS_MAX).expect("`ROUNDS_MAX` values have an interval");
        assert!((469..=470).contains(&rank) && (0.95..0.96).contains(&level), "{rank} {level}");
    }

    #[test]
    fn the_bounds_of_the_interval_are_the_values_at_its_ranks() {
        let values: Vec<f64> = (1..=10).rev().map(f64::from).collect();
        let spread = Spread::of(&values).expect("ten values");
        assert_eq!((spread.median, spread.min, spread.max), (5.5, 1.0, 10.0));
        assert_eq!(spread.interval, Some(Interval { low: 2.0, high: 9.0, level: 0.978515625 }));
        assert!(spread.may_be(2.0) && !spread.may_be(1.0));
    }
}
