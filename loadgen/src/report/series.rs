//! The time series of a run: points of equal length, in bounded number.
//!
//! Invariants:
//! - There are at most `points_max` points. When the series is full, neighbouring points are merged in pairs,
//!   and from then on each point covers twice the time.
//! - The percentiles of a merged point are exact: each point keeps its histogram, because percentiles cannot
//!   be merged.

use hdrhistogram::Histogram;

use crate::report::record::{Interval, histogram, quantile_ns};
use crate::report::usage::Usage;

/// Maximum number of points.
pub const POINTS_MAX: usize = 600;
/// The last point is merged into the previous one if it is shorter than this share of it, because a rate over
/// a few milliseconds is meaningless.
const TAIL_SHARE_MIN: f64 = 0.5;

/// Percentiles of the times in an interval, in nanoseconds; NaN if no call succeeded.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Percentiles {
    pub p50: f64,
    /// 90th percentile.
    pub p90: f64,
    /// 99th percentile.
    pub p99: f64,
    /// 99.9th percentile.
    pub p99_9: f64,
    /// Maximum.
    pub max: f64,
}

/// The buckets of a histogram that are not empty: time in nanoseconds, and number of calls.
type Counts = Box<[(u64, u64)]>;

/// The calls that ended in one interval.
#[derive(Clone, Debug)]
pub struct Point {
    /// Begin, in seconds since the start of the run.
    pub from_s: f64,
    /// End.
    pub to_s: f64,
    /// Whether the interval began during the warm-up.
    pub is_warmup: bool,
    /// Successful calls.
    pub operations: u64,
    /// Failed calls.
    pub errors: u64,
    /// Those of them that timed out.
    pub timeouts: u64,
    /// Open-loop calls that were sent late.
    pub late: u64,
    /// Latencies.
    pub latency: Percentiles,
    /// Service times.
    pub service: Percentiles,
    /// CPU usage of the busiest thread.
    pub usage: Usage,
    latency_counts_ns: Counts,
    service_counts_ns: Counts,
    /// Number of original points that were merged into this one.
    parts: u32,
}

/// The time series of a run.
#[derive(Clone, Debug)]
pub struct Series {
    points: Vec<Point>,
    points_max: usize,
    /// Number of original points per point.
    parts: u32,
}

impl Percentiles {
    fn of(times: &Histogram<u64>) -> Self {
        let at = |quantile| quantile_ns(times, quantile);
        Self { p50: at(0.5), p90: at(0.9), p99: at(0.99), p99_9: at(0.999), max: at(1.0) }
    }
}

impl Point {
    /// The point for an interval of the run.
    pub fn of(interval: &Interval, from_s: f64, to_s: f64, is_warmup: bool) -> Self {
        Self {
            from_s,
            to_s,
            is_warmup,
            operations: interval.latency_ns.len(),
            errors: interval.errors,
            timeouts: interval.timeouts,
            late: interval.late,
            latency: Percentiles::of(&interval.latency_ns),
            service: Percentiles::of(&interval.service_ns),
            usage: interval.usage,
            latency_counts_ns: counts_of(&interval.latency_ns),
            service_counts_ns: counts_of(&interval.service_ns),
            parts: 1,
        }
    }

    /// Length of the interval.
    pub fn span_s(&self) -> f64 {
        self.to_s - self.from_s
    }

    /// Successful calls per second.
    pub fn rate_per_s(&self) -> f64 {
        if self.span_s() > 0.0 { self.operations as f64 / self.span_s() } else { 0.0 }
    }

    /// Failed calls per second.
    pub fn errors_per_s(&self) -> f64 {
        if self.span_s() > 0.0 { self.errors as f64 / self.span_s() } else { 0.0 }
    }

    /// Number of calls by latency in nanoseconds, ascending.
    pub fn latency_counts(&self) -> &[(u64, u64)] {
        &self.latency_counts_ns
    }

    /// Merges this point with the next one.
    fn joined(&self, next: &Self) -> Self {
        let interval = Interval {
            latency_ns: histogram_of([&self.latency_counts_ns, &next.latency_counts_ns]),
            service_ns: histogram_of([&self.service_counts_ns, &next.service_counts_ns]),
            errors: self.errors + next.errors,
            timeouts: self.timeouts + next.timeouts,
            late: self.late + next.late,
            usage: crate::report::usage::busiest(&[self.usage, next.usage]),
        };
        let joined = Self::of(&interval, self.from_s, next.to_s, self.is_warmup);
        Self { parts: self.parts + next.parts, ..joined }
    }
}

fn counts_of(times: &Histogram<u64>) -> Counts {
    times.iter_recorded().map(|cell| (cell.value_iterated_to(), cell.count_at_value())).collect()
}

fn histogram_of(parts: [&Counts; 2]) -> Histogram<u64> {
    let mut sum = histogram();
    for (value, count) in parts.into_iter().flatten() {
        sum.saturating_record_n(*value, *count);
    }
    sum
}

impl Default for Series {
    fn default() -> Self {
        Self::new(POINTS_MAX)
    }
}

impl Series {
    /// An empty series with a limit on its points.
    pub fn new(points_max: usize) -> Self {
        assert!(points_max >= 2, "a limit of {points_max} points does not allow merging");
        Self { points: Vec::new(), points_max, parts: 1 }
    }

    /// The points in order.
    pub fn points(&self) -> &[Point] {
        &self.points
    }

    /// Appends a point.
    pub fn push(&mut self, point: Point) {
        match self.points.last_mut() {
            Some(last) if last.parts < self.parts => *last = last.joined(&point),
            Some(_) | None => {
                if self.points.len() == self.points_max {
                    self.join_pairs();
                }
                self.points.push(point);
            }
        }
    }

    /// Appends the last point, which may be shorter than the others.
    pub fn end(&mut self, point: Point) {
        match self.points.last_mut() {
            Some(last) if point.span_s() < TAIL_SHARE_MIN * last.span_s() => *last = last.joined(&point),
            Some(_) | None => self.push(point),
        }
    }

    fn join_pairs(&mut self) {
        let pairs = self.points.chunks(2).map(|pair| match pair {
            [one, other] => one.joined(other),
            rest => rest[0].clone(),
        });
        self.points = pairs.collect();
        self.parts *= 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A point of one second with a single call of this latency.
    fn second(number: u64, ms: u64) -> Point {
        let mut interval = Interval::default();
        interval.succeed(ms * 1_000_000, 1_000_000);
        interval.errors = 1;
        Point::of(&interval, number as f64, number as f64 + 1.0, number < 2)
    }

    #[test]
    fn a_long_run_has_few_points_and_keeps_all_calls() {
        let mut series = Series::new(8);
        for number in 0..1000 {
            series.push(second(number, number + 1));
            assert!(series.points().len() <= 8, "{} points", series.points().len());
        }
        let points = series.points();
        assert!(points.len() > 4, "{} points", points.len());
        assert_eq!(points.iter().map(|point| point.operations).sum::<u64>(), 1000);
        assert_eq!(points.iter().map(|point| point.errors).sum::<u64>(), 1000);
        assert_eq!((points[0].from_s, points[points.len() - 1].to_s), (0.0, 1000.0));
        for pair in points.windows(2) {
            assert_eq!(pair[0].to_s, pair[1].from_s);
            assert!((pair[0].rate_per_s() - 1.0).abs() < 1e-9 && !pair[1].is_warmup);
        }
        assert!(points[0].is_warmup);
    }

    #[test]
    fn merged_points_have_exact_percentiles() {
        let (mut all, mut series) = (Interval::default(), Series::new(2));
        for number in 0..200 {
            all.succeed((number * number + 1) * 1_000_000, 1_000_000);
            series.push(second(number, number * number + 1));
        }
        let [one, other] = series.points() else { panic!("two points") };
        let joined = one.joined(other);
        assert_eq!(
            (joined.latency, joined.service),
            (Percentiles::of(&all.latency_ns), Percentiles::of(&all.service_ns))
        );
        assert!(joined.latency.p50 < joined.latency.p99, "{joined:?}");
    }

    #[test]
    fn a_short_last_point_is_merged() {
        let mut series = Series::default();
        series.push(second(0, 1));
        series.end(Point { to_s: 1.2, from_s: 1.0, ..second(1, 1) });
        assert_eq!((series.points().len(), series.points()[0].to_s), (1, 1.2));
        series.end(Point { to_s: 2.0, from_s: 1.2, ..second(1, 1) });
        assert_eq!(series.points().len(), 2);
    }
}
