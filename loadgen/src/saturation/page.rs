//! The HTML page of a search: the result, latency by rate, all trials, and the reported run.

use std::collections::BTreeMap;

use super::{CHARTED, Findings, Trial, report};
use crate::report::Report;
use crate::report::html::{self, RateChart, RatePoint, RunView, Table};
use crate::report::{json, units, warnings};

/// Renders the page. Returns an empty page if there was no trial.
pub fn of(findings: &Findings) -> String {
    let Some(reported) = &findings.reported else { return String::new() };
    let about = html::Search {
        summary: format!("{}.", report::summary(findings)),
        chart: chart(findings),
        warnings: report::warnings(findings),
        trials: trials(findings),
        run_note: format!(
            "The rest of this page shows {}.",
            if findings.confirmed_rate.is_some() { "the trial that confirmed it" } else { "the last trial" }
        ),
    };
    let run = RunView {
        label: reported.settings.target.to_string(),
        facts: json::facts(&Report { settings: &reported.settings, measurement: &reported.measurement }),
        measurement: &reported.measurement,
        warmup_s: reported.settings.warmup.as_secs_f64(),
        rate: reported.settings.rate,
        warnings: warnings::of_run(&reported.settings, &reported.measurement.total),
    };
    let settings = &findings.settings;
    let title =
        format!("{} on {}: the highest rate with {}", settings.workload, settings.target, findings.limits);
    html::search(&title, &about, &run)
}

fn chart(findings: &Findings) -> RateChart {
    // If a rate was tried several times, the last trial decided.
    let mut last_of_rate: BTreeMap<u64, &Trial> = BTreeMap::new();
    last_of_rate.extend(findings.trials.iter().filter_map(|trial| Some((trial.rate?, trial))));
    let points = last_of_rate.into_values().filter_map(|trial| {
        Some(RatePoint {
            rate_per_s: trial.rate? as f64,
            times_ns: trial.charted_ns.to_vec(),
            text: tooltip(trial),
        })
    });
    RateChart {
        names: CHARTED.map(|(name, _)| name.to_owned()).to_vec(),
        points: points.collect(),
        limits: findings.limits.iter().map(|limit| (limit.to_string(), limit.most_ns() as f64)).collect(),
        found: findings.confirmed_rate.map(|rate| rate as f64),
    }
}

/// The tooltip of a trial.
fn tooltip(trial: &Trial) -> String {
    let rate = trial.rate.map_or(String::new(), |rate| format!("target rate {rate} op/s\n"));
    let times =
        CHARTED.iter().zip(trial.charted_ns).map(|((name, _), ns)| format!("{name} {}", units::time(ns)));
    format!("{rate}{}\n{}", times.collect::<Vec<_>>().join("\n"), report::outcome(trial))
}

fn trials(findings: &Findings) -> Table {
    let mut column_titles: Vec<String> = ["target rate", "reached"].map(str::to_owned).to_vec();
    let Some(first) = findings.trials.first() else { return Table { column_titles, rows: Vec::new() } };
    column_titles.extend(first.times_ns.iter().map(|(name, _)| name.clone()));
    column_titles.extend(["errors", "holds"].map(str::to_owned));
    let row = |trial: &Trial| {
        let target_rate = trial.rate.map_or("–".to_owned(), |rate| units::rate(rate as f64));
        let mut cells = vec![target_rate, units::rate(trial.throughput_per_s)];
        let latency = |ns: f64| if ns.is_finite() { units::time(ns) } else { "failed".to_owned() };
        cells.extend(trial.times_ns.iter().map(|(_, ns)| latency(*ns)));
        cells.push(format!("{:.3} %", trial.errors_percent));
        cells.push(report::outcome(trial));
        (trial.kind.name().to_owned(), cells)
    };
    Table { column_titles, rows: report::by_rate(findings).into_iter().map(row).collect() }
}
