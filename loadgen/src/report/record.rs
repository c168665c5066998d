//! Records the results of calls in histograms and counters: one record per thread, merged at the end.
//!
//! A successful call has two times. Its *latency* counts from the scheduled start time, its *service time*
//! from the moment when it was handed to a connection. The difference is time that a real client would have
//! spent waiting, and which a closed loop does not see. Both are in nanoseconds with three significant
//! digits.
//!
//! Latencies include every call that started in the measured window, even if it ended later; otherwise a
//! stall at the end of the window would not show. Throughput counts the calls that ended in the window,
//! whenever they started, because later responses are not work done in the window.
//!
//! Invariants:
//! - Failed calls are in neither distribution, because their duration is that of giving up. They are counted
//!   by kind, and their durations are in a histogram of errors or in one of timeouts.
//! - Recording does not allocate: all histograms exist before the run.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hdrhistogram::Histogram;

use crate::audit::Verdict;
use crate::protocol::control::ServerInfo;
use crate::protocol::method::{Method, Row};
use crate::protocol::status::ErrorKind;
use crate::report::activity_results::ActivityResults;
use crate::report::host::Host;
use crate::report::outcome_counts::OutcomeCounts;
use crate::report::series::Series;
use crate::report::usage::{Usage, busiest};

/// Longest recorded latency, ten minutes; longer ones count as this.
const LATENCY_NS_MAX: u64 = 600 * 1_000_000_000;
/// Significant digits of the histograms.
const DIGITS: u8 = 3;

/// The record that a thread shares with the supervisor. The engine locks it once per batch of calls.
pub type SharedRecord = Arc<Mutex<Record>>;

/// All results of one thread.
#[derive(Debug, Default)]
pub struct Record {
    /// Calls that ended since the last interval.
    pub interval: Interval,
    /// The successful ones of them that started in the warm-up.
    pub warmup: Interval,
    /// Calls that started in the measured window.
    pub total: Total,
}

/// The result of a run.
#[derive(Debug)]
pub struct Measurement {
    /// Calls that started in the measured window.
    pub total: Total,
    /// Length of the measured window.
    pub duration_s: f64,
    /// The run as a time series, including the warm-up.
    pub series: Series,
    /// Why the interval log is incomplete, if writing it failed.
    pub log_error: Option<io::Error>,
    /// What the server reported about itself.
    pub server_info: Option<ServerInfo>,
    /// The machine that generated the load.
    pub host: Host,
}

/// Calls that ended in one interval of the run, measured or not.
#[derive(Debug)]
pub struct Interval {
    /// Latencies of the successful calls.
    pub latency_ns: Histogram<u64>,
    /// Service times of the successful calls.
    pub service_ns: Histogram<u64>,
    /// Failed calls.
    pub errors: u64,
    /// Those of them that timed out.
    pub timeouts: u64,
    /// Open-loop calls that were sent late.
    pub late: u64,
    /// Recent CPU usage of the busiest thread.
    pub usage: Usage,
}

/// Calls that started in the measured window.
#[derive(Debug)]
pub struct Total {
    /// Successful operations by [`Row`].
    pub kinds: Vec<OperationTimes>,
    /// Successful operations that ended in the measured window, whenever they started.
    pub finished: u64,
    /// Successful gets and deletes of a key that does not exist.
    pub not_found: u64,
    /// Counts of conflicts and scanned rows.
    pub outcomes: OutcomeCounts,
    /// Open-loop calls that were sent late.
    pub late: u64,
    /// Those of them that were due while all `--in-flight` calls were outstanding. The server is behind, not
    /// the load generator.
    pub late_no_place: u64,
    /// Those of the others for which no connection had a free stream.
    pub late_no_stream: u64,
    /// Connections that could not be established before the run; the maximum over several runs.
    pub unconnected: u64,
    /// Connections that were lost and stayed down for a second or until the end of the run.
    pub lost: u64,
    /// Failed operations by kind.
    pub errors: BTreeMap<ErrorKind, u64>,
    /// Durations of failures other than timeouts, from the scheduled start time.
    pub error_ns: Histogram<u64>,
    /// Durations of timeouts. For calls that were never sent, how long they had waited at least.
    pub timeout_ns: Histogram<u64>,
    /// CPU usage of each thread.
    pub usage: Vec<Usage>,
    /// Result of the audit, which runs after all threads have ended.
    pub audit: Option<Verdict>,
    /// Results of the watchers and the compaction.
    pub activity: ActivityResults,
    /// Whether a signal ended the run early.
    pub is_interrupted: bool,
}

/// The successful operations of one row.
#[derive(Clone, Debug)]
pub struct OperationTimes {
    /// Name of the row, once it has an operation.
    pub name: Option<&'static str>,
    /// Latencies; their number is the number of operations.
    pub latency_ns: Histogram<u64>,
    /// Service times.
    pub service_ns: Histogram<u64>,
}

impl Default for Interval {
    fn default() -> Self {
        Self {
            latency_ns: histogram(),
            service_ns: histogram(),
            errors: 0,
            timeouts: 0,
            late: 0,
            usage: Usage::default(),
        }
    }
}

impl Default for OperationTimes {
    fn default() -> Self {
        Self { name: None, latency_ns: histogram(), service_ns: histogram() }
    }
}

impl Default for Total {
    fn default() -> Self {
        Self {
            kinds: vec![OperationTimes::default(); Method::ROWS_MAX],
            finished: 0,
            not_found: 0,
            outcomes: OutcomeCounts::default(),
            late: 0,
            late_no_place: 0,
            late_no_stream: 0,
            unconnected: 0,
            lost: 0,
            errors: BTreeMap::new(),
            error_ns: histogram(),
            timeout_ns: histogram(),
            usage: Vec::new(),
            audit: None,
            activity: ActivityResults::default(),
            is_interrupted: false,
        }
    }
}

/// An empty histogram with the bounds of this module.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_NS_MAX, DIGITS)
        .expect("the bounds and digits are constants within range")
}

/// Evaluates a statistic in nanoseconds. Returns NaN if there are no calls; it is shown as `-` in text, null
/// in JSON and a gap in charts.
pub fn stat_ns(times: &Histogram<u64>, of: impl FnOnce(&Histogram<u64>) -> f64) -> f64 {
    if times.is_empty() { f64::NAN } else { of(times) }
}

/// The quantile in nanoseconds, or NaN if there are no calls.
pub fn quantile_ns(times: &Histogram<u64>, quantile: f64) -> f64 {
    stat_ns(times, |times| times.value_at_quantile(quantile) as f64)
}

/// Adds a histogram to another one; both must be from [`histogram`].
pub fn add(sum: &mut Histogram<u64>, other: &Histogram<u64>) {
    sum.add(other).expect("both histograms have the same bounds");
}

impl Interval {
    /// Counts a successful call.
    pub fn succeed(&mut self, latency_ns: u64, service_ns: u64) {
        self.latency_ns.saturating_record(latency_ns);
        self.service_ns.saturating_record(service_ns);
    }

    /// Counts failures of one kind.
    pub fn fail(&mut self, kind: ErrorKind, count: u64) {
        self.errors += count;
        if kind.is_timeout() {
            self.timeouts += count;
        }
    }

    /// Adds another interval to this one.
    pub fn merge(&mut self, other: &Self) {
        add(&mut self.latency_ns, &other.latency_ns);
        add(&mut self.service_ns, &other.service_ns);
        self.errors += other.errors;
        self.timeouts += other.timeouts;
        self.late += other.late;
        self.usage = busiest(&[self.usage, other.usage]);
    }

    /// Resets everything to zero.
    pub fn clear(&mut self) {
        self.latency_ns.reset();
        self.service_ns.reset();
        (self.errors, self.timeouts, self.late) = (0, 0, 0);
        self.usage = Usage::default();
    }
}

impl Total {
    /// Counts a successful operation.
    pub fn succeed(&mut self, row: Row, latency_ns: u64, service_ns: u64) {
        let kind = &mut self.kinds[row.index];
        kind.name = Some(row.name);
        kind.latency_ns.saturating_record(latency_ns);
        kind.service_ns.saturating_record(service_ns);
    }

    /// Counts failures of one kind that took `took_ns` each.
    pub fn fail(&mut self, kind: ErrorKind, count: u64, took_ns: u64) {
        if count == 0 {
            return;
        }
        *self.errors.entry(kind).or_default() += count;
        let times = if kind.is_timeout() { &mut self.timeout_ns } else { &mut self.error_ns };
        times.saturating_record_n(took_ns, count);
    }

    /// Adds the record of another thread or another run.
    pub fn merge(&mut self, other: &Self) {
        for (sum, other) in self.kinds.iter_mut().zip(&other.kinds) {
            sum.name = sum.name.or(other.name);
            add(&mut sum.latency_ns, &other.latency_ns);
            add(&mut sum.service_ns, &other.service_ns);
        }
        self.finished += other.finished;
        self.not_found += other.not_found;
        self.outcomes.merge(&other.outcomes);
        self.late += other.late;
        self.late_no_place += other.late_no_place;
        self.late_no_stream += other.late_no_stream;
        self.unconnected = self.unconnected.max(other.unconnected);
        self.lost += other.lost;
        self.activity.merge(&other.activity);
        for (kind, count) in &other.errors {
            *self.errors.entry(*kind).or_default() += count;
        }
        add(&mut self.error_ns, &other.error_ns);
        add(&mut self.timeout_ns, &other.timeout_ns);
        self.usage.extend_from_slice(&other.usage);
    }

    /// The rows that have operations, with their names.
    pub fn by_operation(&self) -> impl Iterator<Item = (&'static str, &OperationTimes)> {
        self.kinds.iter().filter_map(|kind| Some((kind.name?, kind)))
    }

    /// Latencies of all rows.
    pub fn latency_ns(&self) -> Histogram<u64> {
        self.sum(|kind| &kind.latency_ns)
    }

    /// Service times of all rows.
    pub fn service_ns(&self) -> Histogram<u64> {
        self.sum(|kind| &kind.service_ns)
    }

    fn sum(&self, of: impl Fn(&OperationTimes) -> &Histogram<u64>) -> Histogram<u64> {
        let mut sum = histogram();
        for kind in &self.kinds {
            add(&mut sum, of(kind));
        }
        sum
    }

    /// Number of successful operations.
    pub fn operations(&self) -> u64 {
        self.kinds.iter().map(|kind| kind.latency_ns.len()).sum()
    }

    /// Number of failed operations.
    pub fn failures(&self) -> u64 {
        self.errors.values().sum()
    }

    /// Number of operations that timed out.
    pub fn timeouts(&self) -> u64 {
        self.errors.iter().filter(|(kind, _)| kind.is_timeout()).map(|(_, count)| count).sum()
    }

    /// Share of the operations that failed, in percent.
    pub fn errors_percent(&self) -> f64 {
        percent(self.failures(), self.failures() + self.operations())
    }

    /// Shares of the successful operations that found no key, and whose comparison failed, in percent.
    pub fn no_effect_percent(&self) -> [f64; 2] {
        let without_keys = self.not_found + self.outcomes.empty_scans;
        [without_keys, self.outcomes.conflicts].map(|count| percent(count, self.operations()))
    }

    /// Share of the operations that were sent late, in percent.
    pub fn late_percent(&self) -> f64 {
        percent(self.late, self.failures() + self.operations())
    }
}

impl Measurement {
    /// Successful operations per second in the measured window.
    pub fn throughput_per_s(&self) -> f64 {
        if self.duration_s > 0.0 { self.total.finished as f64 / self.duration_s } else { 0.0 }
    }
}

fn percent(part: u64, whole: u64) -> f64 {
    if whole > 0 { 100.0 * part as f64 / whole as f64 } else { 0.0 }
}

/// Locks a record. If another thread panicked while holding the lock, the process ends anyway.
pub fn lock(record: &Mutex<Record>) -> MutexGuard<'_, Record> {
    record.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_merge() {
        let (mut sum, mut other) = (Total::default(), Total::default());
        sum.succeed(Method::Put.row(), 1_000, 500);
        sum.fail(ErrorKind::Timeout, 2, 5_000_000);
        other.succeed(Method::Put.row(), u64::MAX, 700);
        other.succeed(Method::Get.row(), 2_000, 2_000);
        other.fail(ErrorKind::Timeout, 1, 5_000_000);
        other.fail(ErrorKind::ConnectionLost, 1, 3_000);
        other.fail(ErrorKind::Dropped, 0, 1);
        (other.not_found, other.late, other.late_no_place, other.late_no_stream) = (4, 3, 2, 1);
        sum.merge(&other);
        assert_eq!((sum.operations(), sum.failures(), sum.not_found), (3, 4, 4));
        assert_eq!((sum.timeouts(), sum.timeout_ns.len(), sum.error_ns.len()), (3, 3, 1));
        assert_eq!((sum.late, sum.late_no_place, sum.late_no_stream), (3, 2, 1));
        assert_eq!(sum.errors.len(), 2);
        assert!(sum.latency_ns().max() >= LATENCY_NS_MAX);
        assert!(sum.service_ns().max() < 2_002 && sum.error_ns.max() < 3_002);
        let kinds: Vec<_> = sum.by_operation().map(|(name, kind)| (name, kind.latency_ns.len())).collect();
        assert_eq!(kinds, [("get", 1), ("put", 2)]);
        assert!((sum.errors_percent() - 100.0 * 4.0 / 7.0).abs() < 1e-9);
    }

    #[test]
    fn intervals_are_merged_and_cleared() {
        let (mut sum, mut other) = (Interval::default(), Interval::default());
        other.succeed(5_000, 4_000);
        other.fail(ErrorKind::Timeout, 2);
        other.fail(ErrorKind::NotServing, 1);
        other.usage = Usage { cpu_ns: 50, waited_ns: 0, wall_ns: 100, operations: 1 };
        sum.merge(&other);
        assert_eq!((sum.latency_ns.len(), sum.service_ns.len(), sum.errors, sum.timeouts), (1, 1, 3, 2));
        assert_eq!(sum.usage.busy_percent(), 50.0);
        sum.clear();
        assert_eq!((sum.latency_ns.len(), sum.errors, sum.usage), (0, 0, Usage::default()));
    }

    #[test]
    fn times_have_three_significant_digits() {
        let mut histogram = histogram();
        histogram.saturating_record(123_456_789);
        let found = histogram.value_at_quantile(0.5);
        assert!(found.abs_diff(123_456_789) < 123_456, "{found}");
    }
}
