//! Encodes readings in the text format of Prometheus, version 0.0.4.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::catalog::{Kind, Metric};
use super::histogram::Histogram;
use super::readings::Readings;

/// The media type of the text.
pub const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;

/// The answer to a scrape. A metric without a series has only its help text and type.
#[must_use]
pub fn encode(readings: Arc<Readings>) -> String {
    let (mut registry, mut text) = (Registry::default(), String::new());
    registry.register_collector(Box::new(Scrape(readings)));
    prometheus_text::encode(&mut text, &registry).expect("writing to a String succeeds");
    for name in Metric::ALL.iter().filter(|it| it.kind() != encoded_kind(**it)).map(|it| it.name()) {
        let line = format!("# TYPE {name} gauge");
        if let Some(start) = text.find(&line) {
            text.replace_range(start..start + line.len(), &format!("# TYPE {name} counter"));
        }
    }
    text
}

/// The encoder appends `_total` to every counter. A few of etcd's lack that suffix, so they pass as gauges.
fn encoded_kind(metric: Metric) -> Kind {
    match metric.kind() {
        Kind::Counter if !metric.name().ends_with("_total") => Kind::Gauge,
        kind => kind,
    }
}

#[derive(Debug)]
struct Scrape(Arc<Readings>);

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for &metric in Metric::ALL {
            let (kind, name) = match encoded_kind(metric) {
                Kind::Counter => (MetricType::Counter, metric.name().trim_end_matches("_total")),
                Kind::Gauge | Kind::Max | Kind::Min => (MetricType::Gauge, metric.name()),
                Kind::Histogram { .. } => (MetricType::Histogram, metric.name()),
            };
            let mut family = encoder.encode_descriptor(name, metric.help(), None, kind)?;
            for (values, number) in self.0.numbers(metric) {
                encode_number(metric, *number, family.encode_family(&labels(metric, values))?)?;
            }
            for (values, histogram) in self.0.histograms(metric) {
                encode_histogram(metric, histogram, family.encode_family(&labels(metric, values))?)?;
            }
        }
        Ok(())
    }
}

fn labels(metric: Metric, values: &[String]) -> Vec<(&'static str, &String)> {
    metric.labels().iter().copied().zip(values).collect()
}

fn encode_number(metric: Metric, number: u64, mut series: MetricEncoder<'_>) -> fmt::Result {
    match (encoded_kind(metric), metric.is_time()) {
        (Kind::Counter, true) => series.encode_counter::<NoLabelSet, _, u64>(&seconds(number), None),
        (Kind::Counter, false) => series.encode_counter::<NoLabelSet, _, u64>(&number, None),
        (_, true) => series.encode_gauge(&seconds(number)),
        (_, false) => series.encode_gauge(&number),
    }
}

fn encode_histogram(metric: Metric, histogram: &Histogram, mut series: MetricEncoder<'_>) -> fmt::Result {
    let Kind::Histogram { first, last } = metric.kind() else { panic!("{metric:?} is no histogram") };
    let scaled = |number: u64| if metric.is_time() { seconds(number) } else { number as f64 };
    let counts = histogram.buckets();
    let mut buckets = vec![(scaled(1 << first), counts[..=first].iter().sum())];
    buckets.extend((first + 1..=last).map(|bucket| (scaled(1 << bucket), counts[bucket])));
    buckets.push((f64::INFINITY, counts[last + 1..].iter().sum()));
    series.encode_histogram::<NoLabelSet>(scaled(histogram.sum_us()), histogram.count(), &buckets, None)
}

fn seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn times_are_in_seconds_and_buckets_are_cumulative() {
        let (mut readings, mut histogram) = (Readings::default(), Histogram::default());
        for micros in [0, 31, 32, 10_000_000] {
            histogram.record(Duration::from_micros(micros), 2);
        }
        readings.add_histogram(Metric::CommitSeconds, &[], &histogram);
        readings.add_time(Metric::CpuSeconds, &[], Duration::from_millis(1500));
        readings.add(Metric::Keys, &["hashed"], 7);
        readings.add(Metric::OpenFilesLimit, &[], u64::MAX);
        let text = encode(Arc::new(readings));
        assert_eq!(text.matches("_bucket{").count(), 18, "2^5 to 2^21 µs, and +Inf");
        for expected in [
            "# TYPE process_cpu_seconds_total counter",
            "process_cpu_seconds_total 1.5",
            "distribkv_store_keys{group=\"hashed\"} 7",
            "distribkv_server_commit_duration_seconds_bucket{le=\"3.2e-05\"} 4",
            "distribkv_server_commit_duration_seconds_bucket{le=\"6.4e-05\"} 6",
            "distribkv_server_commit_duration_seconds_bucket{le=\"2.097152\"} 6",
            "distribkv_server_commit_duration_seconds_bucket{le=\"+Inf\"} 8",
            "distribkv_server_commit_duration_seconds_sum 20.000126",
            "distribkv_server_commit_duration_seconds_count 8",
        ] {
            assert!(text.lines().any(|line| line == expected), "{expected} is missing in\n{text}");
        }
    }
}
