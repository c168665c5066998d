//! One side of a comparison: its label, the metrics of each run, and the merged result of all runs.
//!
//! Invariants:
//! - Only a few numbers are kept of each run. Its histograms are merged into those of the previous runs, so
//!   memory use does not grow with the number of rounds.
//! - Both sides have the same number of runs, because a round is added as a whole.

use std::sync::Arc;

use serde_json::Value;

use crate::args::{Output, Settings};
use crate::compare::statistics::{self, Spread};
use crate::protocol::control::ServerInfo;
use crate::report::Report;
use crate::report::host::Host;
use crate::report::record::{Measurement, Total};
use crate::report::series::Series;
use crate::report::{header, json, units, warnings};

/// A metric by which the sides are compared.
#[derive(Debug)]
pub struct Metric {
    /// The name in text.
    pub name: &'static str,
    /// The path in JSON: a field, and optionally a field inside it.
    pub path: (&'static str, Option<&'static str>),
    /// Formats a value.
    pub format: fn(f64) -> String,
}

/// Number of metrics.
pub const METRICS_COUNT: usize = 7;
/// Indexes in [`METRICS`].
pub const THROUGHPUT: usize = 0;
pub const P50: usize = 2;
pub const P99: usize = 4;

/// All metrics, in the order of [`values`].
pub const METRICS: [Metric; METRICS_COUNT] = [
    Metric { name: "throughput", path: ("throughput_per_s", None), format: units::rate },
    Metric { name: "mean", path: ("latency_us", Some("mean")), format: units::time },
    Metric { name: "p50", path: ("latency_us", Some("p50")), format: units::time },
    Metric { name: "p90", path: ("latency_us", Some("p90")), format: units::time },
    Metric { name: "p99", path: ("latency_us", Some("p99")), format: units::time },
    Metric { name: "p99.9", path: ("latency_us", Some("p99_9")), format: units::time },
    Metric { name: "service p99", path: ("service_us", Some("p99")), format: units::time },
];

/// The metrics of a run: successful calls per second, and latencies in nanoseconds.
fn values(measurement: &Measurement) -> [f64; METRICS_COUNT] {
    let (latency, service) = (measurement.total.latency_ns(), measurement.total.service_ns());
    let at = |quantile| latency.value_at_quantile(quantile) as f64;
    let service_p99 = service.value_at_quantile(0.99) as f64;
    [measurement.throughput_per_s(), latency.mean(), at(0.5), at(0.9), at(0.99), at(0.999), service_p99]
}

/// The kept part of a run.
#[derive(Debug)]
pub struct Run {
    /// The metrics, in the order of [`METRICS`].
    pub values: [f64; METRICS_COUNT],
    /// Number of failed calls.
    pub errors: u64,
    /// Reasons to distrust the run.
    pub warnings: Vec<String>,
    /// The complete JSON report, if the output is JSON.
    pub json: Option<Value>,
}

/// One side of a comparison.
#[derive(Debug)]
pub struct Side {
    /// The settings from which those of each run are derived.
    pub settings: Arc<Settings>,
    /// A short name that differs from the other side's.
    pub label: String,
    /// The runs, by round.
    pub runs: Vec<Run>,
    /// All runs merged: histograms and counts are added up, and the measured seconds follow each other.
    pub sum: Measurement,
}

/// A comparison and its completed rounds.
#[derive(Debug)]
pub struct Comparison {
    /// The side of `--target` and the side of `--compare`.
    pub sides: [Side; 2],
    /// Number of requested rounds.
    pub rounds_wanted: usize,
}

impl Side {
    fn new(settings: Arc<Settings>, server_info: Option<ServerInfo>, label: String) -> Self {
        let sum = Measurement {
            total: Total::default(),
            duration_s: 0.0,
            series: Series::default(),
            log_error: None,
            server_info,
            host: Host::here(),
        };
        Self { settings, label, runs: Vec::new(), sum }
    }

    /// The target, the address and the server's version.
    pub fn full_label(&self) -> String {
        let server = header::server(self.sum.server_info.as_ref());
        format!("{} {}: {server}", self.settings.target, self.settings.endpoints[0])
    }

    /// The values of a metric, by round.
    pub fn values(&self, metric: usize) -> Vec<f64> {
        self.runs.iter().map(|run| run.values[metric]).collect()
    }

    fn add(&mut self, measurement: &Measurement) {
        let (settings, total) = (&*self.settings, &measurement.total);
        let report = Report { settings, measurement };
        self.runs.push(Run {
            values: values(measurement),
            errors: total.failures(),
            warnings: [warnings::of_run(settings, total), warnings::of_no_effect(total)].concat(),
            json: (self.settings.output == Output::Json).then(|| json::of(&report)),
        });
        self.sum.total.merge(total);
        append_measured(&mut self.sum.series, self.sum.duration_s, &measurement.series);
        self.sum.duration_s += measurement.duration_s;
    }
}

/// Appends the measured intervals of a run to `series`, the first one at `at_s`.
fn append_measured(series: &mut Series, at_s: f64, run: &Series) {
    let measured = run.points().iter().filter(|point| !point.is_warmup);
    let Some(first_s) = measured.clone().next().map(|point| point.from_s) else { return };
    // The last interval of a run may end after the measured time. The next one must not start before it ends.
    let at_s = series.points().last().map_or(at_s, |last| last.to_s.max(at_s));
    for point in measured {
        let mut point = point.clone();
        point.from_s += at_s - first_s;
        point.to_s += at_s - first_s;
        series.push(point);
    }
}

impl Comparison {
    /// A comparison without rounds.
    pub fn new(
        settings: [Arc<Settings>; 2],
        server_infos: [Option<ServerInfo>; 2],
        rounds_wanted: usize,
    ) -> Self {
        let labels = labels([0, 1].map(|side| (&*settings[side], server_infos[side].as_ref())));
        let ([one, other], [info_one, info_other], [label_one, label_other]) =
            (settings, server_infos, labels);
        let sides = [Side::new(one, info_one, label_one), Side::new(other, info_other, label_other)];
        Self { sides, rounds_wanted }
    }

    /// The settings of a side's run in the next round. The sides draw different keys too, because they may
    /// be the same cluster.
    pub fn next_settings(&self, side: usize) -> Settings {
        let Side { settings, runs, .. } = &self.sides[side];
        settings.for_run(2 * runs.len() + side)
    }

    /// Adds a round.
    pub fn add(&mut self, round: &[Measurement; 2]) {
        for (side, measurement) in self.sides.iter_mut().zip(round) {
            side.add(measurement);
        }
    }

    /// Number of completed rounds.
    pub fn rounds(&self) -> usize {
        self.sides[0].runs.len()
    }

    /// The labels of both sides.
    pub fn labels(&self) -> [&str; 2] {
        [&self.sides[0].label, &self.sides[1].label]
    }

    /// Statistics of the rounds' ratios, first side to second side. `None` if no round has a ratio.
    pub fn ratios(&self, metric: usize) -> Option<Spread> {
        let [one, other] = [0, 1].map(|side| self.sides[side].values(metric));
        Spread::of(&statistics::ratios(&one, &other))
    }

    /// The median of each side.
    pub fn medians(&self, metric: usize) -> [f64; 2] {
        [0, 1].map(|side| statistics::median(&self.sides[side].values(metric)))
    }

    /// Reasons to distrust the comparison.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let (rounds, wanted) = (self.rounds(), self.rounds_wanted);
        if rounds < wanted {
            warnings.push(format!("it ended early: {rounds} of {wanted} rounds were made"));
        }
        let spread = self.ratios(THROUGHPUT).filter(|spread| spread.width() > RATIO_SPREAD_MAX);
        warnings.extend(spread.map(|spread| {
            format!(
                "the throughput ratio varies by {:.0} % between the rounds; use a quieter machine or a \
                 longer --duration",
                100.0 * spread.width()
            )
        }));
        for (at, what) in NO_EFFECT.into_iter().enumerate() {
            let [one, other] = [0, 1].map(|side| self.sides[side].sum.total.no_effect_percent()[at]);
            if (one - other).abs() > NO_EFFECT_DIFFERENCE_MAX {
                warnings.push(format!(
                    "the sides did different work: {what} in {one:.1} % of {}'s calls, {other:.1} % of {}'s",
                    self.sides[0].label, self.sides[1].label
                ));
            }
        }
        for side in &self.sides {
            warnings.extend(side.warnings());
        }
        warnings
    }
}

/// Results of calls that did no work, in the order of `Total::no_effect_percent`.
pub const NO_EFFECT: [&str; 2] = ["not found", "conflicts"];

/// Warn if the sides' shares of such calls differ by more than this, in percent of their calls.
const NO_EFFECT_DIFFERENCE_MAX: f64 = 1.0;

/// Warn if the range of the ratios exceeds this share of their median.
const RATIO_SPREAD_MAX: f64 = 0.3;

impl Side {
    /// Warnings about failed calls, and the warnings of the runs, each kind once.
    fn warnings(&self) -> Vec<String> {
        let (label, rounds) = (&self.label, self.runs.len());
        let mut warnings = Vec::new();
        let with_errors = self.runs.iter().filter(|run| run.errors > 0).count();
        if with_errors > 0 {
            let percent = self.sum.total.errors_percent();
            let failed = self.sum.total.failures();
            let mut text = format!(
                "{label}: {failed} calls failed ({percent:.3} %), in {with_errors} of {rounds} rounds"
            );
            if let Some(name) = warnings::first_understated_percentile(percent) {
                text +=
                    &format!("; its latencies from {name} on are too low, because they exclude failed calls");
            }
            warnings.push(text);
        }
        let mut kinds: Vec<(String, &str, usize)> = Vec::new();
        for why in self.runs.iter().flat_map(|run| &run.warnings) {
            let kind = kind_of(why);
            match kinds.iter_mut().find(|(known, _, _)| *known == kind) {
                Some((_, _, count)) => *count += 1,
                None => kinds.push((kind, why, 1)),
            }
        }
        let text = kinds.iter().map(|(_, why, count)| format!("{label}, {count} of {rounds} rounds: {why}"));
        warnings.extend(text);
        warnings
    }
}

/// A warning without its numbers, which differ between runs.
fn kind_of(warning: &str) -> String {
    warning.chars().filter(|c| !c.is_ascii_digit() && *c != '.').collect()
}

/// The shortest distinct names of two sides: their targets or servers, or else the target with the profile,
/// the version, the address, or `(A)` and `(B)`.
fn labels(sides: [(&Settings, Option<&ServerInfo>); 2]) -> [String; 2] {
    let target = |side: usize| sides[side].0.target;
    let profile = |side: usize| sides[side].1.and_then(|info| info.profile.clone());
    let version = |side: usize| sides[side].1.map(|info| info.version.clone());
    let endpoint = |side: usize| Some(sides[side].0.endpoints[0].clone());
    let ways: [&dyn Fn(usize) -> Option<String>; 3] = [&profile, &version, &endpoint];
    if target(0) != target(1) {
        return [0, 1].map(|side| target(side).to_string());
    }
    if let (Some(one), Some(other)) = (sides[0].1, sides[1].1)
        && one.name != other.name
    {
        return [one.name.to_owned(), other.name.to_owned()];
    }
    for way in ways {
        if let (Some(one), Some(other)) = (way(0), way(1))
            && one != other
        {
            return [format!("{} {one}", target(0)), format!("{} {other}", target(1))];
        }
    }
    [format!("{} (A)", target(0)), format!("{} (B)", target(1))]
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::protocol::status::ErrorKind;
    use crate::report::record::Interval;
    use crate::report::series::Point;
    use crate::report::tests::{measurement, parsed};
    use crate::report::usage::Usage;

    /// A comparison of kv and etcd. `rates` holds each round's operations per second.
    pub fn comparison(line: &str, rates: &[[u64; 2]]) -> Comparison {
        let settings = parsed(&format!("--compare etcd@b:2 {line}"));
        let compare_settings = settings.compare.clone().expect("--compare was given");
        let server_info = |name: &'static str, profile: Option<&str>| {
            Some(ServerInfo { name, version: "1.2".into(), profile: profile.map(str::to_owned) })
        };
        let server_infos = [server_info("distribKV", Some("dev")), server_info("etcd", None)];
        let mut comparison = Comparison::new(
            [Arc::new(settings), compare_settings.other],
            server_infos,
            compare_settings.rounds,
        );
        for rates in rates {
            comparison.add(&rates.map(|rate| measurement(rate, 1.0)));
        }
        comparison
    }

    fn server_info(version: &str, profile: Option<&str>) -> ServerInfo {
        ServerInfo { name: "distribKV", version: version.into(), profile: profile.map(str::to_owned) }
    }

    #[test]
    fn labels_name_the_difference() {
        let labels_of = |lines: [&str; 2], server_infos: [&ServerInfo; 2]| {
            let [one, other] = lines.map(parsed);
            labels([(&one, Some(server_infos[0])), (&other, Some(server_infos[1]))])
        };
        let (dev, fast, old) =
            (server_info("2", Some("dev")), server_info("2", Some("fast")), server_info("1", Some("dev")));
        assert_eq!(labels_of(["", "--target etcd"], [&dev, &fast]), ["kv", "etcd"]);
        assert_eq!(labels_of(["", ""], [&dev, &fast]), ["kv dev", "kv fast"]);
        assert_eq!(labels_of(["", ""], [&dev, &old]), ["kv 2", "kv 1"]);
        assert_eq!(labels_of(["", "--seed 2"], [&dev, &dev]), ["kv (A)", "kv (B)"]);
        let (one, mut other) = (parsed(""), parsed(""));
        other.endpoints = vec!["b:2".into()];
        assert_eq!(labels([(&one, None), (&other, Some(&dev))]), ["kv a:1", "kv b:2"]);
    }

    #[test]
    fn rounds_add_up() {
        let comparison = comparison("", &[[800, 100], [900, 100], [700, 100]]);
        let [one, other] = &comparison.sides;
        assert_eq!(
            (one.values(THROUGHPUT), other.values(THROUGHPUT)),
            (vec![800.0, 900.0, 700.0], vec![100.0; 3])
        );
        assert_eq!((one.sum.total.operations(), one.sum.duration_s), (2400, 3.0));
        assert_eq!(comparison.medians(THROUGHPUT), [800.0, 100.0]);
        let spread = comparison.ratios(THROUGHPUT).expect("three rounds");
        assert_eq!((spread.median, spread.min, spread.max), (8.0, 7.0, 9.0));
        // The latencies in the test data range from 0.1 ms to 0.1 ms per operation.
        let p99 = comparison.ratios(P99).expect("three rounds").median;
        assert!((p99 - 8.0).abs() < 0.1, "{p99}");
        assert_eq!(one.full_label(), "kv a:1: distribKV 1.2, profile dev");
        assert!(one.runs[0].json.is_none());
    }

    #[test]
    fn an_empty_comparison_has_no_ratio() {
        let comparison = comparison("", &[]);
        assert_eq!((comparison.ratios(THROUGHPUT), comparison.medians(P50)), (None, [0.0, 0.0]));
    }

    #[test]
    fn warnings_are_shown_once_with_their_side() {
        let mut comparison = comparison("--rounds 4", &[[800, 100], [1200, 100]]);
        for cpu_ns in [950, 970] {
            let mut round = [measurement(800, 1.0), measurement(100, 1.0)];
            round[0].total.usage.push(Usage { cpu_ns, waited_ns: 0, wall_ns: 1000, operations: 1 });
            round[1].total.fail(ErrorKind::Timeout, 2, 5);
            comparison.add(&round);
        }
        let warnings = comparison.warnings();
        let [apart, own, errors] = &warnings[..] else { panic!("{warnings:#?}") };
        assert!(apart.contains("varies by 50 % between the rounds"), "{apart}");
        assert!(
            own.starts_with("kv, 2 of 4 rounds: loadgen is the bottleneck: one of its threads ran 95 %"),
            "{own}"
        );
        assert!(errors.starts_with("etcd: 4 calls failed (0.990 %), in 2 of 4 rounds"), "{errors}");
        let early = super::tests::comparison("--rounds 4", &[[8, 1]]).warnings();
        assert_eq!(early, ["it ended early: 1 of 4 rounds were made"]);
        assert_eq!(super::tests::comparison("--rounds 2", &[[8, 1], [9, 1]]).warnings(), [""; 0]);
    }

    #[test]
    fn measured_seconds_follow_each_other() {
        let mut run = Series::default();
        for second in 0..4 {
            let mut interval = Interval::default();
            interval.succeed(1000, 1000);
            run.push(Point::of(&interval, f64::from(second), f64::from(second) + 1.0, second < 2));
        }
        let mut series = Series::default();
        append_measured(&mut series, 0.0, &run);
        append_measured(&mut series, 2.0, &run);
        append_measured(&mut series, 4.0, &Series::default());
        let spans: Vec<_> = series.points().iter().map(|point| (point.from_s, point.to_s)).collect();
        assert_eq!(spans, [(0.0, 1.0), (1.0, 2.0), (2.0, 3.0), (3.0, 4.0)]);
        assert!(series.points().iter().all(|point| !point.is_warmup));
    }
}
