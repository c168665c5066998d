//! The counters and histograms of one phase.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;

use crate::protocol::status::ErrorKind;
use crate::report::record::{histogram, quantile_ns};
use crate::report::usage::Usage;

/// Later intervals of a phase are printed, but are not part of the result.
const INTERVALS_MAX: usize = 100_000;

/// The calls of one type.
#[derive(Debug)]
pub struct CallCounts {
    /// The successful calls.
    pub latency_ns: Histogram<u64>,
    /// The longest call, successful or not.
    pub longest_ns: Option<u64>,
    pub errors: BTreeMap<ErrorKind, u64>,
}

impl Default for CallCounts {
    fn default() -> Self {
        Self { latency_ns: histogram(), longest_ns: None, errors: BTreeMap::new() }
    }
}

impl CallCounts {
    pub fn record(&mut self, latency_ns: u64, error: Option<ErrorKind>) {
        self.longest_ns = self.longest_ns.max(Some(latency_ns));
        match error {
            None => self.latency_ns.saturating_record(latency_ns),
            Some(kind) => *self.errors.entry(kind).or_default() += 1,
        }
    }

    pub fn succeeded(&self) -> u64 {
        self.latency_ns.len()
    }

    pub fn failed(&self) -> u64 {
        self.errors.values().sum()
    }

    /// The longest call, or NaN if there is none.
    pub fn longest(&self) -> f64 {
        self.longest_ns.map_or(f64::NAN, |ns| ns as f64)
    }
}

/// The events of all watchers.
#[derive(Debug)]
pub struct WatchCounts {
    /// Acknowledged writes times watchers.
    pub expected: u64,
    /// The expected events that arrived.
    pub delivered: u64,
    /// How often a watcher ended.
    pub restarts: u64,
    pub lag_ns: Histogram<u64>,
    interval_lag_ns: Histogram<u64>,
}

impl Default for WatchCounts {
    fn default() -> Self {
        Self { expected: 0, delivered: 0, restarts: 0, lag_ns: histogram(), interval_lag_ns: histogram() }
    }
}

impl WatchCounts {
    pub fn deliver(&mut self, lag_ns: u64) {
        self.delivered += 1;
        self.record_lag(lag_ns);
    }

    pub fn record_lag(&mut self, lag_ns: u64) {
        self.lag_ns.saturating_record(lag_ns);
        self.interval_lag_ns.saturating_record(lag_ns);
    }
}

/// The phase's own calls that ended in one interval. A time is NaN if there was no call.
#[derive(Clone, Copy, Debug)]
pub struct Interval {
    /// The end of the interval, from the start of the phase.
    pub to_s: f64,
    /// Objects per second.
    pub rate_per_s: f64,
    pub p99_ns: f64,
    pub longest_ns: f64,
    pub errors: u64,
    pub lag_p99_ns: f64,
}

#[derive(Debug, Default)]
pub struct PhaseResult {
    pub name: String,
    /// From the start to the end of the last of the phase's own calls.
    pub duration_ns: u64,
    /// The objects that the successful calls wrote or read: one per call, or the rows of a page.
    pub objects: u64,
    /// The phase's own calls.
    pub calls: CallCounts,
    /// The updates during a list.
    pub updates: CallCounts,
    pub compactions: CallCounts,
    /// Writes whose comparison failed. They count as successful calls.
    pub conflicts: u64,
    /// Gets of an object that does not exist.
    pub not_found: u64,
    /// The revisions after the run's last compaction, at the end of the phase.
    pub uncompacted_revisions: u64,
    pub watch: WatchCounts,
    pub usage: Usage,
    pub intervals: Vec<Interval>,
    /// Why the phase could not be completed.
    pub failure: Option<String>,
    interval: OpenInterval,
}

#[derive(Debug, Default)]
struct OpenInterval {
    from_ns: u64,
    objects: u64,
    calls: CallCounts,
}

impl PhaseResult {
    pub fn new(name: String) -> Self {
        Self { name, ..Self::default() }
    }

    /// Records one of the phase's own calls: its number of objects, or its error.
    pub fn record(&mut self, latency_ns: u64, outcome: Result<u64, ErrorKind>) {
        self.calls.record(latency_ns, outcome.err());
        self.interval.calls.record(latency_ns, outcome.err());
        self.objects += outcome.unwrap_or(0);
        self.interval.objects += outcome.unwrap_or(0);
    }

    /// Ends the current interval, this long after the start of the phase.
    pub fn end_interval(&mut self, to_ns: u64) -> Interval {
        let next = OpenInterval { from_ns: to_ns, ..OpenInterval::default() };
        let OpenInterval { from_ns, objects, calls } = std::mem::replace(&mut self.interval, next);
        let interval = Interval {
            to_s: to_ns as f64 / 1e9,
            rate_per_s: objects as f64 * 1e9 / (to_ns - from_ns).max(1) as f64,
            p99_ns: quantile_ns(&calls.latency_ns, 0.99),
            longest_ns: calls.longest(),
            errors: calls.failed(),
            lag_p99_ns: quantile_ns(&self.watch.interval_lag_ns, 0.99),
        };
        self.watch.interval_lag_ns.reset();
        if self.intervals.len() < INTERVALS_MAX {
            self.intervals.push(interval);
        }
        interval
    }

    /// A count of this phase per second.
    pub fn per_second(&self, count: u64) -> f64 {
        count as f64 * 1e9 / self.duration_ns.max(1) as f64
    }

    /// The sum of a count over the calls of all types.
    pub fn total(&self, count: fn(&CallCounts) -> u64) -> u64 {
        count(&self.calls) + count(&self.updates) + count(&self.compactions)
    }
}
