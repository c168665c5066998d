//! The values of the metrics at one moment.

use std::collections::BTreeMap;
use std::time::Duration;

use super::catalog::{Kind, Metric};
use super::histogram::{Histogram, micros_of};
use super::keyspaces::KeyspaceReadings;

/// The series of each metric, by the values of their labels.
type Series<T> = BTreeMap<Metric, BTreeMap<Vec<String>, T>>;

/// The values of a core or of a node. A value that is added to an existing series is combined with it, as the
/// [`Kind`] of the metric requires.
#[derive(Clone, Debug, Default)]
pub struct Readings {
    numbers: Series<u64>,
    histograms: Series<Histogram>,
    /// The created keyspaces by name.
    #[doc(hidden)]
    pub keyspaces: BTreeMap<String, KeyspaceReadings>,
}

impl Readings {
    /// Adds a value. `labels` has one value for each of [`Metric::labels`].
    pub fn add(&mut self, metric: Metric, labels: &[&str], value: u64) {
        self.add_owned(metric, owned(metric, labels), value);
    }

    /// Adds a value of a metric in seconds.
    pub fn add_time(&mut self, metric: Metric, labels: &[&str], time: Duration) {
        assert!(metric.is_time(), "{} is not in seconds", metric.name());
        self.add(metric, labels, micros_of(time));
    }

    /// Adds a histogram.
    pub fn add_histogram(&mut self, metric: Metric, labels: &[&str], histogram: &Histogram) {
        self.histograms.entry(metric).or_default().entry(owned(metric, labels)).or_default().merge(histogram);
    }

    /// Adds totals. Their metrics get this label, unless they have none.
    pub fn add_totals(&mut self, label: &str, totals: &Totals) {
        for (metric, value) in Metric::ALL.iter().zip(totals.0) {
            if let Some(value) = value {
                self.add(*metric, &[label][..metric.labels().len()], value);
            }
        }
    }

    /// Adds the values of another core.
    pub fn merge(&mut self, other: Self) {
        for (name, keyspace) in other.keyspaces {
            self.keyspaces.entry(name).or_default().merge(keyspace);
        }
        for (metric, series) in other.numbers {
            for (labels, value) in series {
                self.add_owned(metric, labels, value);
            }
        }
        for (metric, series) in other.histograms {
            let own = self.histograms.entry(metric).or_default();
            for (labels, other) in series {
                own.entry(labels).or_default().merge(&other);
            }
        }
    }

    /// The value of one series.
    #[must_use]
    pub fn get(&self, metric: Metric, labels: &[&str]) -> Option<u64> {
        self.numbers.get(&metric)?.get(&owned(metric, labels)).copied()
    }

    /// The combined value of all series of a metric.
    #[must_use]
    pub fn total(&self, metric: Metric) -> Option<u64> {
        self.numbers(metric).map(|(_, value)| *value).reduce(|one, other| metric.combine(one, other))
    }

    pub(super) fn numbers(&self, metric: Metric) -> impl Iterator<Item = (&Vec<String>, &u64)> {
        self.numbers.get(&metric).into_iter().flatten()
    }

    pub(super) fn values_mut(&mut self, metric: Metric) -> impl Iterator<Item = &mut u64> {
        self.numbers.get_mut(&metric).into_iter().flat_map(BTreeMap::values_mut)
    }

    pub(super) fn histograms(&self, metric: Metric) -> impl Iterator<Item = (&Vec<String>, &Histogram)> {
        self.histograms.get(&metric).into_iter().flatten()
    }

    fn add_owned(&mut self, metric: Metric, labels: Vec<String>, value: u64) {
        let series = self.numbers.entry(metric).or_default().entry(labels);
        series.and_modify(|own| *own = metric.combine(*own, value)).or_insert(value);
    }
}

fn owned(metric: Metric, labels: &[&str]) -> Vec<String> {
    assert_eq!(labels.len(), metric.labels().len(), "the labels of {}", metric.name());
    labels.iter().map(ToString::to_string).collect()
}

/// Combines the values of many replicas without lookups or allocations.
pub struct Totals([Option<u64>; Metric::ALL.len()]);

impl Default for Totals {
    fn default() -> Self {
        Self([None; Metric::ALL.len()])
    }
}

impl Totals {
    /// Adds a value of a metric with at most one label.
    pub fn add(&mut self, metric: Metric, value: impl Into<u64>) {
        let (own, value) = (&mut self.0[metric as usize], value.into());
        *own = Some(own.map_or(value, |own| metric.combine(own, value)));
    }

    /// Drops all values but those of counters.
    #[doc(hidden)]
    pub fn retain_counters(&mut self) {
        for metric in Metric::ALL.iter().filter(|metric| metric.kind() != Kind::Counter) {
            self.0[*metric as usize] = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_and_cores_are_combined_by_the_kind_of_the_metric() {
        let metrics = [Metric::Keys, Metric::ApplyLag, Metric::HasLeader];
        let mut node = Readings::default();
        for replicas in [&[3u64, 1][..], &[], &[5]] {
            let (mut core, mut totals) = (Readings::default(), Totals::default());
            for value in replicas {
                metrics.iter().for_each(|metric| totals.add(*metric, *value));
            }
            core.add_totals("hashed", &totals);
            node.merge(core);
        }
        assert_eq!(metrics.map(|metric| node.get(metric, &["hashed"])), [Some(9), Some(5), Some(1)]);
        assert_eq!(node.total(Metric::Leases), None);
    }
}
