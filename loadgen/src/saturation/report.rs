//! The report of a search, as text and as JSON.
//!
//! The JSON object has exactly these fields; times are in microseconds:
//! ```text
//! find_max.limit          as on the command line
//! find_max.rate_per_s     the highest confirmed rate; null if there is none
//! find_max.ceiling_per_s  throughput of the closed loop
//! find_max.trials         in the order in which they ran: [ { kind ("closed loop", "probe", "confirm"),
//!                         rate_per_s (null in the closed loop), throughput_per_s,
//!                         latency_us { p50 and the limited latencies; null: unbounded by failed calls },
//!                         errors_percent, holds (null in the closed loop), why_not,
//!                         warning (a shortage in loadgen itself) } ]
//! find_max.warnings       [ reasons to distrust the result ]
//! run                     the confirmed trial, or else the last one, in the format of a single run
//! ```

use std::fmt::Write as _;

use serde_json::{Map, Value};

use super::{Findings, Kind, Trial};
use crate::report::Report;
use crate::report::json;
use crate::report::units;
use crate::report::warnings::of_no_effect;

/// Column widths of a rate and of a latency.
const RATE_CHARS: usize = 11;
const TIME_CHARS: usize = 16;

/// The column titles of the trials.
pub fn column_titles() -> String {
    format!("{:>RATE_CHARS$} {:>RATE_CHARS$}   latency", "target rate", "reached")
}

/// The line of a trial.
pub fn trial_line(trial: &Trial) -> String {
    let target_rate = trial.rate.map_or("-".to_owned(), |rate| units::rate(rate as f64));
    let mut text =
        format!("{target_rate:>RATE_CHARS$} {:>RATE_CHARS$}  ", units::rate(trial.throughput_per_s));
    for (name, ns) in &trial.times_ns {
        let latency = if ns.is_finite() { units::time(*ns) } else { "failed".to_owned() };
        // Writing to a string cannot fail.
        let _ = write!(text, " {:<TIME_CHARS$}", format!("{name} {latency}"));
    }
    text.push_str(&outcome(trial));
    text
}

/// The result of a trial in words.
pub fn outcome(trial: &Trial) -> String {
    match (&trial.verdict, trial.kind) {
        (_, Kind::Ceiling) => "maximum throughput".to_owned(),
        (Ok(()), Kind::Probe) => "holds".to_owned(),
        (Ok(()), Kind::Confirm) => "holds at twice the duration".to_owned(),
        (Err(why), _) if trial.warning.is_some() => format!("no: {why} (*)"),
        (Err(why), _) => format!("no: {why}"),
    }
}

/// Reasons to distrust the result: an interruption, failed trials with a shortage in loadgen itself, and
/// calls without an effect.
pub fn warnings(findings: &Findings) -> Vec<String> {
    let failed = findings.trials.iter().filter(|trial| trial.verdict.is_err());
    let lacking: Vec<&str> = failed.filter_map(|trial| trial.warning.as_deref()).collect();
    let (count, all) = (lacking.len(), findings.trials.len());
    let shortage = lacking.first().map(|first| {
        format!(
            "{count} of {all} trials (*) failed, possibly because of loadgen and not of the server: {first}"
        )
    });
    let interruption = findings.is_interrupted.then(|| "the search was interrupted".to_owned());
    let no_effect = findings.reported.iter().flat_map(|run| of_no_effect(&run.measurement.total));
    interruption.into_iter().chain(shortage).chain(no_effect).collect()
}

/// The result in one sentence.
pub fn summary(findings: &Findings) -> String {
    let limits = &findings.limits;
    let lowest = findings.trials.iter().filter(|trial| trial.verdict.is_err()).filter_map(|trial| trial.rate);
    let failed_rate = lowest.filter(|rate| findings.confirmed_rate.is_none_or(|found| *rate > found)).min();
    let failed_rate = failed_rate.map_or(String::new(), |rate| format!("; {rate} op/s does not"));
    match findings.confirmed_rate {
        Some(rate) => format!("{rate} op/s holds {limits}{failed_rate}"),
        None if findings.trials.iter().any(|trial| trial.rate.is_some() && trial.verdict.is_ok()) => {
            format!("some rates held {limits}, but none of them in a longer trial{failed_rate}")
        }
        None => format!("no rate was found that holds {limits}{failed_rate}"),
    }
}

/// The result as text.
pub fn table(findings: &Findings) -> String {
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = writeln!(text, "{}", summary(findings));
    for why in warnings(findings) {
        let _ = writeln!(text, "warning: {why}");
    }
    text.push('\n');
    let _ = writeln!(text, "{:<12} {}", "trial", column_titles());
    for trial in by_rate(findings) {
        let _ = writeln!(text, "{:<12} {}", trial.kind.name(), trial_line(trial));
    }
    if let Some(reported) = &findings.reported {
        let report = Report { settings: &reported.settings, measurement: &reported.measurement };
        let which = if findings.confirmed_rate.is_some() { "the confirmed trial" } else { "the last trial" };
        let _ = write!(text, "\n{which}\n{}", report.table());
    }
    text
}

/// The trials in ascending order of their rate, then the closed loop.
pub fn by_rate(findings: &Findings) -> Vec<&Trial> {
    let mut trials: Vec<&Trial> = findings.trials.iter().collect();
    trials.sort_by_key(|trial| trial.rate.unwrap_or(u64::MAX));
    trials
}

/// The result as JSON.
pub fn json(findings: &Findings) -> Value {
    let ceiling = findings.trials.iter().find(|trial| trial.kind == Kind::Ceiling);
    serde_json::json!({
        "find_max": {
            "limit": findings.limits.to_string(),
            "rate_per_s": findings.confirmed_rate,
            "ceiling_per_s": ceiling.map(|trial| json::rounded(trial.throughput_per_s, 1)),
            "trials": findings.trials.iter().map(trial).collect::<Vec<_>>(),
            "warnings": warnings(findings),
        },
        "run": findings.reported.as_ref().map(|reported| {
            json::of(&Report { settings: &reported.settings, measurement: &reported.measurement })
        }),
    })
}

fn trial(trial: &Trial) -> Value {
    let us = |ns: &f64| if ns.is_finite() { json::rounded(ns / 1e3, 1).into() } else { Value::Null };
    let times: Map<String, Value> =
        trial.times_ns.iter().map(|(name, ns)| (name.replace('.', "_"), us(ns))).collect();
    let is_judged = trial.kind != Kind::Ceiling;
    serde_json::json!({
        "kind": trial.kind.name(),
        "rate_per_s": trial.rate,
        "throughput_per_s": json::rounded(trial.throughput_per_s, 1),
        "latency_us": times,
        "errors_percent": json::rounded(trial.errors_percent, 3),
        "holds": is_judged.then_some(trial.verdict.is_ok()),
        "why_not": trial.verdict.as_ref().err(),
        "warning": trial.warning,
    })
}
