//! Builds the charts of the page from runs.

use super::axis::{Axis, share_name};
use super::chart::{Chart, Curve, Tooltip};
use super::{RunView, escape};
use crate::report::series::{Percentiles, Point};
use crate::report::units;

/// Sizes of a full-width chart and of one of two charts in a row.
const WIDE: (f64, f64) = (1024.0, 330.0);
const HALF: (f64, f64) = (560.0, 260.0);
/// Points of the percentile chart per factor of ten in 1 / (1 - share).
const STEPS_PER_TEN: i32 = 24;
/// Number of colours in the style sheet.
const COLORS: usize = 5;

/// A percentile of an interval, with its name.
#[derive(Clone, Copy)]
struct Percentile {
    name: &'static str,
    of: fn(&Percentiles) -> f64,
}

const PERCENTILES: [Percentile; 4] = [
    Percentile { name: "p50", of: |times| times.p50 },
    Percentile { name: "p99", of: |times| times.p99 },
    Percentile { name: "p99.9", of: |times| times.p99_9 },
    Percentile { name: "max", of: |times| times.max },
];

/// The scale of the vertical axis. The page contains both versions and shows one.
#[derive(Clone, Copy)]
enum Scale {
    Log,
    Linear,
}

impl Scale {
    /// A time axis that covers these values.
    fn axis(self, values: impl Iterator<Item = f64> + Clone) -> Axis {
        let high = values.clone().fold(0.0, f64::max);
        match self {
            Self::Linear => Axis::linear(high, units::time),
            Self::Log => Axis::log(values.filter(|ns| *ns > 0.0).fold(high, f64::min), high, units::time),
        }
    }
}

/// Renders a chart in both scales.
fn in_both_scales(caption: &str, chart: impl Fn(Scale) -> Chart) -> String {
    let caption = if caption.is_empty() {
        String::new()
    } else {
        format!("<figcaption>{}</figcaption>\n", escape(caption))
    };
    let (log, linear) = (chart(Scale::Log).svg(), chart(Scale::Linear).svg());
    format!(
        "<figure>\n{caption}<div class=\"log\">\n{log}</div>\n\
         <div class=\"linear\">\n{linear}</div>\n</figure>\n"
    )
}

/// Latency over time: one chart with all percentiles of a single run, or one chart per percentile for several
/// runs.
pub fn latency(runs: &[RunView<'_>]) -> String {
    if let [run] = runs {
        return in_both_scales("", |scale| latency_of_one(run, scale));
    }
    let each = PERCENTILES.map(|of| in_both_scales(of.name, |scale| latency_of_all(runs, of, scale)));
    format!("<div class=\"grid-2\">\n{}</div>\n", each.concat())
}

fn latency_of_one(run: &RunView<'_>, scale: Scale) -> Chart {
    let points = run.measurement.series.points();
    let classes = ["c0", "c1", "c3", "c4 dotted"];
    let curves: Vec<Curve> = PERCENTILES
        .iter()
        .zip(classes)
        .map(|(Percentile { name, of }, look)| curve(name, look, points, |point| of(&point.latency)))
        .rev()
        .collect();
    Chart {
        about: "Latency over time: p50, p99, p99.9 and maximum".into(),
        size: WIDE,
        x: Axis::seconds(end_of(run)),
        y: scale.axis(values_of(&curves)),
        warmup: run.warmup_s,
        curves,
        tooltips: points.iter().map(|point| tooltip(point, latency_text(point))).collect(),
    }
}

fn latency_of_all(runs: &[RunView<'_>], percentile: Percentile, scale: Scale) -> Chart {
    let Percentile { name, of } = percentile;
    let text_of =
        |run: &RunView<'_>, point: &Point| format!("{} {}", run.label, units::time(of(&point.latency)));
    one_curve_per_run(
        runs,
        &format!("Latency over time: {name}"),
        |point| of(&point.latency),
        &text_of,
        |values| scale.axis(values.into_iter()),
    )
}

/// A chart with one curve per run.
fn one_curve_per_run(
    runs: &[RunView<'_>],
    about: &str,
    of: impl Fn(&Point) -> f64,
    text_of: &dyn Fn(&RunView<'_>, &Point) -> String,
    axis: impl FnOnce(Vec<f64>) -> Axis,
) -> Chart {
    let curves: Vec<Curve> = runs
        .iter()
        .enumerate()
        .map(|(i, run)| curve(&run.label, &color(i), run.measurement.series.points(), &of))
        .collect();
    let longest = runs.iter().max_by(|a, b| end_of(a).total_cmp(&end_of(b)));
    let tooltips = longest.map_or(&[][..], |run| run.measurement.series.points());
    let tooltips = tooltips.iter().map(|at| {
        let middle_s = (at.from_s + at.to_s) / 2.0;
        let lines = runs.iter().filter_map(|run| Some(text_of(run, point_at(run, middle_s)?)));
        tooltip(at, lines.collect::<Vec<_>>().join("\n"))
    });
    Chart {
        about: about.to_owned(),
        size: HALF,
        x: Axis::seconds(longest.map_or(0.0, end_of)),
        y: axis(values_of(&curves).collect()),
        warmup: runs.iter().map(|run| run.warmup_s).fold(0.0, f64::max),
        tooltips: tooltips.collect(),
        curves,
    }
}

/// Throughput over time, and the errors if there were any.
pub fn throughput(runs: &[RunView<'_>]) -> String {
    let axis = |values: Vec<f64>| Axis::linear(values.into_iter().fold(0.0, f64::max), units::rate);
    let chart = match runs {
        [run] => throughput_of_one(run),
        several => Chart {
            size: WIDE,
            ..one_curve_per_run(
                several,
                "Throughput over time",
                Point::rate_per_s,
                &throughput_text_of_run,
                axis,
            )
        },
    };
    format!("<figure>\n{}</figure>\n", chart.svg())
}

fn throughput_of_one(run: &RunView<'_>) -> Chart {
    let points = run.measurement.series.points();
    let mut curves = Vec::new();
    if points.iter().any(|point| point.errors > 0) {
        curves.push(curve("errors", "alarm area", points, Point::errors_per_s));
    }
    if let Some(rate) = run.rate {
        let ends = vec![(0.0, rate as f64), (end_of(run), rate as f64)];
        curves.push(Curve { name: "target rate".into(), class: "c4 dashed".into(), points: ends });
    }
    curves.push(curve("calls", "c0 area", points, Point::rate_per_s));
    let high = values_of(&curves).fold(0.0, f64::max);
    Chart {
        about: "Throughput over time".into(),
        size: (WIDE.0, 240.0),
        x: Axis::seconds(end_of(run)),
        y: Axis::linear(high, units::rate),
        warmup: run.warmup_s,
        curves,
        tooltips: points.iter().map(|point| tooltip(point, throughput_text(point))).collect(),
    }
}

/// A trial of a search for the highest rate.
#[derive(Clone, Debug)]
pub struct RatePoint {
    /// The target rate in calls per second.
    pub rate_per_s: f64,
    /// One latency per curve, in nanoseconds. A value that is not finite leaves a gap.
    pub times_ns: Vec<f64>,
    /// The tooltip.
    pub text: String,
}

/// Latency by rate.
#[derive(Clone, Debug)]
pub struct RateChart {
    /// The labels of the curves.
    pub names: Vec<String>,
    /// The trials, in ascending order of their rate.
    pub points: Vec<RatePoint>,
    /// The limits by name, in nanoseconds.
    pub limits: Vec<(String, f64)>,
    /// The rate that the search found.
    pub found: Option<f64>,
}

/// Renders latency by rate, in both scales.
pub fn latency_by_rate(chart: &RateChart) -> String {
    in_both_scales("", |scale| latency_by_rate_in(chart, scale))
}

fn latency_by_rate_in(of: &RateChart, scale: Scale) -> Chart {
    let classes = ["c0", "c1", "c3", "c2", "c4"];
    let rate_max = of.points.iter().map(|point| point.rate_per_s).fold(0.0, f64::max);
    let x = Axis::linear(rate_max, units::rate);
    let curve_of = |(i, name): (usize, &String)| Curve {
        name: name.clone(),
        class: classes[i % classes.len()].to_owned(),
        points: of.points.iter().map(|point| (point.rate_per_s, point.times_ns[i])).collect(),
    };
    let mut curves: Vec<Curve> = of.names.iter().enumerate().map(curve_of).rev().collect();
    let limits = of.limits.iter().map(|(name, ns)| Curve {
        name: name.clone(),
        class: "alarm dashed".into(),
        points: vec![(0.0, *ns), (x.high(), *ns)],
    });
    curves.splice(0..0, limits);
    let (low, high) =
        values_of(&curves).fold((f64::MAX, 0.0_f64), |(low, high), y| (low.min(y), high.max(y)));
    if let Some(found) = of.found
        && high > 0.0
    {
        let points = vec![(found, low), (found, high)];
        curves.insert(0, Curve { name: "found".into(), class: "c4 dotted".into(), points });
    }
    Chart {
        about: "Latency by the rate of each trial".into(),
        size: WIDE,
        y: scale.axis(values_of(&curves)),
        warmup: 0.0,
        tooltips: rate_tooltips(&of.points, x.high()),
        x,
        curves,
    }
}

/// One tooltip per trial; its column reaches halfway to the neighbouring trials.
fn rate_tooltips(points: &[RatePoint], high: f64) -> Vec<Tooltip> {
    let rate = |i: usize| points[i].rate_per_s;
    let halfway = |i: usize| (rate(i) + rate(i + 1)) / 2.0;
    let tooltip = |i: usize| {
        let from = if i == 0 { 0.0 } else { halfway(i - 1) };
        let to = if i + 1 == points.len() { high } else { halfway(i) };
        Tooltip { span: (from, to), text: points[i].text.clone() }
    };
    (0..points.len()).map(tooltip).collect()
}

/// Latency and service time by percentile.
pub fn spectrum(runs: &[RunView<'_>]) -> String {
    in_both_scales("", |scale| spectrum_in(runs, scale))
}

fn spectrum_in(runs: &[RunView<'_>], scale: Scale) -> Chart {
    let count = runs.iter().map(|run| run.measurement.total.operations()).max().unwrap_or(0);
    let x = Axis::shares(count);
    let mut curves = Vec::new();
    for (i, run) in runs.iter().enumerate() {
        let total = &run.measurement.total;
        let prefix = if runs.len() > 1 { format!("{} ", run.label) } else { String::new() };
        // For a single run, latency and service time have different colours. For several runs, each run has
        // one colour, and its service time is dashed.
        let service = if runs.len() > 1 { color(i) } else { "c2".to_owned() };
        let kinds = [
            (format!("{prefix}service"), format!("{service} dashed"), total.service_ns()),
            (format!("{prefix}latency").replace(" latency", ""), color(i), total.latency_ns()),
        ];
        for (name, class, times) in kinds {
            let at = |at: f64| (at, times.value_at_quantile(1.0 - 1.0 / at) as f64);
            let own = total.operations() as f64;
            let mut points: Vec<_> = shares(own).map(at).collect();
            points.push((own, times.max() as f64));
            points.retain(|_| own > 0.0);
            curves.push(Curve { name, class, points });
        }
    }
    let tooltips = shares(x.high()).map(|at| {
        let half = 10f64.powf(0.5 / f64::from(STEPS_PER_TEN));
        let lines = curves.iter().rev().filter_map(|curve| {
            let (_, ns) = curve.points.iter().rev().find(|(share, _)| *share <= at * 1.001)?;
            Some(format!("{} {}", curve.name, units::time(*ns)))
        });
        let text = format!("{}\n{}", percent(at), lines.collect::<Vec<_>>().join("\n"));
        Tooltip { span: ((at / half).max(1.0), at * half), text }
    });
    Chart {
        about: "Latency and service time by percentile".into(),
        size: WIDE,
        y: scale.axis(values_of(&curves)),
        tooltips: tooltips.collect(),
        x,
        warmup: 0.0,
        curves,
    }
}

/// The values of 1 / (1 - share) on the percentile axis, up to the largest one that `count` samples can
/// resolve.
fn shares(count: f64) -> impl Iterator<Item = f64> {
    (0..)
        .map(|step| 10f64.powf(f64::from(step) / f64::from(STEPS_PER_TEN)))
        .take_while(move |at| *at <= count)
}

/// Formats a share in percent, with enough decimals to tell it from its neighbours.
fn percent(at: f64) -> String {
    if (at.log10() - at.log10().round()).abs() < 1e-6 {
        return share_name(at);
    }
    let decimals = at.log10().ceil() as usize;
    format!("{:.decimals$} %", 100.0 * (1.0 - 1.0 / at))
}

fn color(number: usize) -> String {
    format!("c{}", number % COLORS)
}

fn end_of(run: &RunView<'_>) -> f64 {
    run.measurement.series.points().last().map_or(0.0, |point| point.to_s)
}

fn curve(name: &str, class: &str, points: &[Point], of: impl Fn(&Point) -> f64) -> Curve {
    let positions = points.iter().map(|point| ((point.from_s + point.to_s) / 2.0, of(point)));
    Curve { name: name.to_owned(), class: class.to_owned(), points: positions.collect() }
}

fn values_of(curves: &[Curve]) -> impl Iterator<Item = f64> + Clone {
    curves.iter().flat_map(|curve| curve.points.iter().map(|(_, y)| *y)).filter(|y| y.is_finite())
}

fn point_at<'a>(run: &RunView<'a>, at_s: f64) -> Option<&'a Point> {
    run.measurement.series.points().iter().find(|point| (point.from_s..point.to_s).contains(&at_s))
}

fn tooltip(point: &Point, text: String) -> Tooltip {
    let (from, to) = (point.from_s, point.to_s);
    let when = if point.is_warmup { ", warm-up" } else { "" };
    Tooltip { span: (from, to), text: format!("{from:.1} to {to:.1} s{when}\n{text}") }
}

fn latency_text(point: &Point) -> String {
    let lines = PERCENTILES.iter().rev().map(|Percentile { name, of }| {
        let latency = units::time(of(&point.latency));
        format!("{name} {latency} (service {})", units::time(of(&point.service)))
    });
    lines.collect::<Vec<_>>().join("\n")
}

fn throughput_text(point: &Point) -> String {
    let (rate, errors) = (units::rate(point.rate_per_s()), units::count(point.errors));
    format!(
        "{rate}\nerrors {errors}, timeouts {}\nsent late {}",
        units::count(point.timeouts),
        units::count(point.late)
    )
}

fn throughput_text_of_run(run: &RunView<'_>, point: &Point) -> String {
    format!("{} {}, errors {}", run.label, units::rate(point.rate_per_s()), units::count(point.errors))
}
