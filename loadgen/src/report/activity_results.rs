//! The results of `--watchers` and `--compact`.

use std::time::Duration;

use hdrhistogram::Histogram;

use crate::report::units;

/// What happened besides the load, in one run or in several.
#[derive(Debug, Default)]
pub struct ActivityResults {
    pub watched: Option<Watched>,
    /// The duration of the compaction; the longest one of several runs.
    pub compaction: Option<Duration>,
}

/// What all watchers read in the measured window.
#[derive(Clone, Debug)]
pub struct Watched {
    pub events: u64,
    /// The revisions of the window times the number of watchers.
    pub events_due: u64,
    /// For each event, the age of the oldest revision in its response. Includes the events that were
    /// still missing at the end, with their age.
    pub lag_ns: Histogram<u64>,
}

impl ActivityResults {
    pub fn merge(&mut self, other: &Self) {
        self.compaction = self.compaction.max(other.compaction);
        match (&mut self.watched, &other.watched) {
            (Some(sum), Some(other)) => {
                sum.events += other.events;
                sum.events_due += other.events_due;
                sum.lag_ns += &other.lag_ns;
            }
            (None, other) => self.watched.clone_from(other),
            (Some(_), None) => {}
        }
    }

    /// Names and values for a report.
    pub fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = Vec::new();
        if let Some(Watched { events, events_due, lag_ns }) = &self.watched {
            let percent = 100.0 * *events as f64 / (*events_due).max(1) as f64;
            rows.push(("watch events", format!("{events} read of {events_due} due ({percent:.1} %)")));
            let [p50, p99, max] = [0.5, 0.99, 1.0].map(|at| lag_ns.value_at_quantile(at) / 1_000_000);
            rows.extend(
                (!lag_ns.is_empty())
                    .then(|| ("watch lag", format!("p50 {p50} ms, p99 {p99} ms, max {max} ms"))),
            );
        }
        rows.extend(self.compaction.map(|took| ("compaction", units::time(took.as_nanos() as f64))));
        rows
    }
}
