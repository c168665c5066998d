//! The result of all phases, as text and as one JSON object.
//!
//! Times are in microseconds if a name ends in `_us`, and null if there were no calls:
//! ```text
//! target, workload, interrupted, server, host, settings      as for the other workloads
//! failures                [ reasons for the exit status 1 ]
//! phases                  [ one object for each phase, with the following fields ]
//!   name                  create, update, get, list-PAGE_SIZE or keys
//!   duration_s            until the end of the phase's last call
//!   objects, rate_per_s   written or read by the successful calls
//!   calls                 the phase's own calls: operations (successful), rate_per_s, errors,
//!                         errors_by_kind, latency_us (successful calls), longest_us (all calls)
//!   updates, compactions  the same for the updates during a list, and for the compactions
//!   errors                the failed calls of all three types
//!   conflicts, not_found  writes whose comparison failed; gets of a missing object
//!   uncompacted_revisions after the run's last compaction, at the end of the phase
//!   watch                 events, events_due, restarts, lag_us
//!   own_cpu_us_per_op     CPU time of loadgen per call of any type, including the watchers
//!   own_cpu_percent       the same as a share of one core
//!   series                [ { to_s, rate_per_s, p99_us, longest_us, errors, watch_lag_p99_us } ]
//! ```

use serde_json::{Map, Value, json};

use crate::args::{KubernetesSettings, Settings};
use crate::kubernetes::statistics::{CallCounts, Interval, PhaseResult, WatchCounts};
use crate::protocol::control::ServerInfo;
use crate::report::header::row;
use crate::report::host::Host;
use crate::report::json::{self, distribution, rounded, us};
use crate::report::record::quantile_ns;
use crate::report::units::{count, digits, rate, time};
use crate::report::usage::cpu_us_per_operation;

#[derive(Debug)]
pub struct Report {
    pub phases: Vec<PhaseResult>,
    pub server_info: Option<ServerInfo>,
    pub is_interrupted: bool,
}

impl Report {
    /// The reasons why the run failed.
    pub fn failures(&self, settings: &Settings) -> Vec<String> {
        let mut failures = Vec::new();
        for (index, phase) in self.phases.iter().enumerate() {
            let is_cut_short = self.is_interrupted && index + 1 == self.phases.len();
            let reasons = failures_of(phase, settings.errors_max_percent, is_cut_short);
            failures.extend(reasons.map(|reason| format!("{}: {reason}", phase.name)));
        }
        failures
    }

    pub fn table(&self) -> String {
        let mut text: String = self.phases.iter().map(phase_text).collect();
        if self.is_interrupted {
            text.push_str("\nwarning: the run was interrupted\n");
        }
        text
    }

    pub fn json(&self, settings: &Settings, options: &KubernetesSettings) -> Value {
        json!({
            "target": settings.target.to_string(),
            "workload": settings.workload.to_string(),
            "interrupted": self.is_interrupted,
            "failures": self.failures(settings),
            "phases": self.phases.iter().map(phase_json).collect::<Vec<_>>(),
            "server": self.server_info.as_ref().map(json::server),
            "host": json::host(&Host::here()),
            "settings": json::named(named_settings(settings, options)),
        })
    }
}

fn failures_of(phase: &PhaseResult, percent_max: f64, is_cut_short: bool) -> impl Iterator<Item = String> {
    let failed = phase.total(CallCounts::failed);
    let percent = 100.0 * failed as f64 / (failed + phase.total(CallCounts::succeeded)).max(1) as f64;
    let WatchCounts { expected, delivered, restarts, .. } = phase.watch;
    let missing = if is_cut_short { 0 } else { expected - delivered };
    let reasons = [
        phase.failure.clone(),
        (phase.calls.succeeded() == 0).then(|| "no call succeeded".to_owned()),
        (percent > percent_max)
            .then(|| format!("{percent:.3} % of the calls failed, more than {percent_max} %")),
        (phase.not_found > 0).then(|| format!("{} gets found no object", phase.not_found)),
        (restarts > 0).then(|| format!("a watcher ended {restarts} time(s)")),
        (missing > 0).then(|| format!("{missing} watch events were not delivered")),
    ];
    reasons.into_iter().flatten()
}

fn named_settings(settings: &Settings, options: &KubernetesSettings) -> Vec<(&'static str, Value)> {
    vec![
        ("endpoints", settings.endpoints.join(",").into()),
        ("keys", settings.keys.into()),
        ("value_size", settings.value_sizes.to_string().into()),
        ("incompressible_percent", options.incompressible_percent.into()),
        ("in_flight", settings.in_flight.into()),
        ("connections", settings.connections.into()),
        ("rate", settings.rate.into()),
        ("duration_s", settings.duration.as_secs_f64().into()),
        ("updates_per_key", options.updates_per_key.into()),
        ("lists", options.lists.into()),
        ("list_update_rate", options.list_update_rate.into()),
        ("compact_interval_s", options.compact_interval.as_secs_f64().into()),
        ("timeout_s", settings.timeout.as_secs_f64().into()),
        ("seed", settings.seed.into()),
        ("errors_max_percent", settings.errors_max_percent.into()),
    ]
}

/// The machine and the settings, one per line.
pub fn header(settings: &Settings, options: &KubernetesSettings) -> String {
    let mut text = format!("loadgen {}\n", env!("CARGO_PKG_VERSION"));
    text += &row("hardware", &Host::here().hardware());
    text += &row("workload", &settings.workload.to_string());
    for (name, value) in named_settings(settings, options) {
        let (name, value) = json::plain(name, &value);
        text += &row(&name, &value);
    }
    text
}

pub fn interval_line(phase: &str, interval: &Interval) -> String {
    format!(
        "{phase}: {:.1} s, {}, p99 {}, longest {}, {} failed, watch lag p99 {}\n",
        interval.to_s,
        rate(interval.rate_per_s),
        time(interval.p99_ns),
        time(interval.longest_ns),
        interval.errors,
        time(interval.lag_p99_ns),
    )
}

fn phase_text(phase: &PhaseResult) -> String {
    let (objects, duration) = (count(phase.objects), time(phase.duration_ns as f64));
    let mut text = format!("\n{}\n", phase.name);
    text +=
        &row("rate", &format!("{}: {objects} objects in {duration}", rate(phase.per_second(phase.objects))));
    for (name, calls) in
        [("calls", &phase.calls), ("updates", &phase.updates), ("compactions", &phase.compactions)]
    {
        if calls.longest_ns.is_none() {
            continue;
        }
        let [p50, p99] = [0.5, 0.99].map(|quantile| time(quantile_ns(&calls.latency_ns, quantile)));
        let succeeded = count(calls.succeeded());
        let failed = count(calls.failed());
        let longest = time(calls.longest());
        text +=
            &row(name, &format!("{succeeded} ok, {failed} failed; p50 {p50}, p99 {p99}, longest {longest}"));
        text.extend(calls.errors.iter().map(|(kind, errors)| row("", &format!("{} {kind}", count(*errors)))));
    }
    if phase.conflicts > 0 {
        text += &row("conflicts", &count(phase.conflicts));
    }
    let WatchCounts { expected, delivered, lag_ns, .. } = &phase.watch;
    if *expected > 0 {
        let [p99, max] = [0.99, 1.0].map(|quantile| time(quantile_ns(lag_ns, quantile)));
        text += &row("watch events", &format!("{} read of {} due", count(*delivered), count(*expected)));
        text += &row("watch lag", &format!("p99 {p99}, max {max}"));
    }
    let cpu = time(cpu_us_per_operation(&[phase.usage]) * 1e3);
    let percent = digits(phase.usage.busy_percent());
    text + &row("own CPU", &format!("{cpu} per call, {percent} % of a core"))
}

fn phase_json(phase: &PhaseResult) -> Value {
    let calls = |calls: &CallCounts| {
        let errors: Map<_, _> =
            calls.errors.iter().map(|(kind, errors)| (kind.to_string(), json!(errors))).collect();
        json!({
            "operations": calls.succeeded(),
            "rate_per_s": rounded(phase.per_second(calls.succeeded()), 1),
            "errors": calls.failed(),
            "errors_by_kind": errors,
            "latency_us": distribution(&calls.latency_ns),
            "longest_us": us(calls.longest()),
        })
    };
    json!({
        "name": phase.name,
        "duration_s": rounded(phase.duration_ns as f64 / 1e9, 3),
        "objects": phase.objects,
        "rate_per_s": rounded(phase.per_second(phase.objects), 1),
        "calls": calls(&phase.calls),
        "updates": calls(&phase.updates),
        "compactions": calls(&phase.compactions),
        "errors": phase.total(CallCounts::failed),
        "conflicts": phase.conflicts,
        "not_found": phase.not_found,
        "uncompacted_revisions": phase.uncompacted_revisions,
        "watch": {
            "events": phase.watch.delivered,
            "events_due": phase.watch.expected,
            "restarts": phase.watch.restarts,
            "lag_us": distribution(&phase.watch.lag_ns),
        },
        "own_cpu_us_per_op": rounded(cpu_us_per_operation(&[phase.usage]), 3),
        "own_cpu_percent": rounded(phase.usage.busy_percent(), 1),
        "series": phase.intervals.iter().map(interval_json).collect::<Vec<_>>(),
    })
}

fn interval_json(interval: &Interval) -> Value {
    json!({
        "to_s": rounded(interval.to_s, 3),
        "rate_per_s": rounded(interval.rate_per_s, 1),
        "p99_us": us(interval.p99_ns),
        "longest_us": us(interval.longest_ns),
        "errors": interval.errors,
        "watch_lag_p99_us": us(interval.lag_p99_ns),
    })
}
