//! The result for programs: one JSON object.
//!
//! It has exactly these fields. Times are in microseconds if a name ends in `_us`, in seconds if it ends in
//! `_s`, and null if there were no calls:
//! ```text
//! target, workload     as on the command line
//! loop                 "open" or "closed"; a closed loop hides stalls of the server (coordinated omission)
//! operations, errors   started in the measured window, and succeeded or failed
//! timeouts             errors that are timeouts
//! errors_by_kind       { kind: errors }
//! not_found            operations: gets and deletes of a key that does not exist
//! conflicts            operations: compare-and-swaps whose comparison failed
//! rows                 returned by scans
//! duration_s           length of the measured window
//! interrupted          whether Ctrl-C or SIGTERM ended the run early
//! warmup_s             length of the warm-up before it
//! throughput_per_s     operations that ended in the measured window, whenever they started / duration_s
//! latency_us           min, mean, p50, p90, p99, p99_9, p99_99, max of the operations, from the scheduled
//!                      start time
//! service_us           the same from the actual sending
//! error_us, timeout_us the same for errors other than timeouts, and for timeouts
//! by_operation         { kind: { operations, latency_us, service_us } }
//! late                 calls (sent more than 1 ms late in an open loop), percent, and of these calls:
//!                      no_place (all --in-flight calls were outstanding at the scheduled time),
//!                      no_stream (no connection had a free stream)
//! connections_down     connections that could not be established before the run
//! connections_lost     connections that were lost and stayed down for a second or until the end
//! own_cpu_us_per_op    CPU time of loadgen
//! busiest_thread       of loadgen: ran_percent, waited_percent (for a core)
//! warnings             [ reasons to doubt the result ]
//! audit                with --audit, else null: passed, operations, keys, violations, and more (see Verdict)
//! watchers             with --watchers, else null: events (read in the measured window), events_due
//!                      (its revisions times the watchers), lag_us (like latency_us)
//! compaction_s         with --compact, else null: time until the server reported the end of the compaction
//! server               name, version, profile; null if the server does not report them
//! host                 machine that generated the load: name, kernel, cpu, cpus, cpus_usable, memory_bytes
//! settings             all settings by name; clients is null without --clients, and with it, connections
//!                      counts those of one client
//! series               [ { from_s, to_s, warmup, operations, errors, timeouts, late,
//!                          latency_us: { p50, p90, p99, p99_9, max }, service_us: the same } ]
//! ```

use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use crate::args::{Arrivals, Settings};
use crate::audit::Verdict;
use crate::output::ReportFile;
use crate::protocol::control::ServerInfo;
use crate::report::activity_results::Watched;
use crate::report::header;
use crate::report::host::Host;
use crate::report::record::{Total, quantile_ns, stat_ns};
use crate::report::series::{Percentiles, Point};
use crate::report::usage::{busiest, cpu_us_per_operation};
use crate::report::{QUANTILES, Report};
use crate::report::{units, warnings};

/// The complete result.
pub fn of(report: &Report<'_>) -> Value {
    let Report { settings, measurement } = *report;
    let total = &measurement.total;
    let busiest = busiest(&total.usage);
    json!({
        "target": settings.target.to_string(),
        "workload": settings.workload.to_string(),
        "loop": if settings.rate.is_some() { "open" } else { "closed" },
        "operations": total.operations(),
        "errors": total.failures(),
        "timeouts": total.timeouts(),
        "errors_by_kind": errors_by_kind(total),
        "not_found": total.not_found,
        "conflicts": total.outcomes.conflicts,
        "rows": total.outcomes.rows,
        "duration_s": rounded(measurement.duration_s, 3),
        "interrupted": total.is_interrupted,
        "warmup_s": settings.warmup.as_secs_f64(),
        "throughput_per_s": rounded(measurement.throughput_per_s(), 1),
        "latency_us": distribution(&total.latency_ns()),
        "service_us": distribution(&total.service_ns()),
        "error_us": distribution(&total.error_ns),
        "timeout_us": distribution(&total.timeout_ns),
        "by_operation": by_operation(total),
        "late": {
            "calls": total.late,
            "percent": rounded(total.late_percent(), 3),
            "no_place": total.late_no_place,
            "no_stream": total.late_no_stream,
        },
        "connections_down": total.unconnected,
        "connections_lost": total.lost,
        "own_cpu_us_per_op": rounded(cpu_us_per_operation(&total.usage), 3),
        "busiest_thread": {
            "ran_percent": rounded(busiest.busy_percent(), 1),
            "waited_percent": rounded(busiest.waited_percent(), 1),
        },
        "warnings": warnings::of_report(settings, total),
        "audit": total.audit.as_ref().map(Verdict::json),
        "watchers": total.activity.watched.as_ref().map(watchers),
        "compaction_s": total.activity.compaction.map(|took| rounded(took.as_secs_f64(), 3)),
        "server": measurement.server_info.as_ref().map(server),
        "host": host(&measurement.host),
        "settings": named(self::settings(settings)),
        "series": measurement.series.points().iter().map(point).collect::<Vec<_>>(),
    })
}

/// All settings by name, in the order of the report.
pub fn settings(settings: &Settings) -> Vec<(&'static str, Value)> {
    let file = |file: &Option<ReportFile>| file.as_ref().map(|file| file.path.display().to_string());
    vec![
        ("loadgen", env!("CARGO_PKG_VERSION").into()),
        ("endpoints", settings.endpoints.join(",").into()),
        ("target", settings.target.to_string().into()),
        ("workload", settings.workload.to_string().into()),
        ("trace", settings.trace.as_ref().map(|trace| trace.path.display().to_string()).into()),
        ("trace_once", settings.trace.as_ref().map(|trace| trace.once).into()),
        ("preload", settings.preload.into()),
        ("rate", settings.rate.into()),
        ("arrivals", settings.rate.map(|_| arrivals(settings.arrivals)).into()),
        ("gather_us", settings.rate.map(|_| settings.gather.as_secs_f64() * 1e6).into()),
        ("in_flight", settings.in_flight.into()),
        ("clients", settings.clients.into()),
        ("connections", settings.connections.into()),
        ("batch_size", settings.has_batches().then_some(settings.batch_size).into()),
        ("threads", settings.threads.into()),
        ("duration_s", settings.duration.as_secs_f64().into()),
        ("warmup_s", settings.warmup.as_secs_f64().into()),
        ("timeout_s", settings.timeout.as_secs_f64().into()),
        ("keys", settings.keys.into()),
        ("key_distribution", settings.key_distribution.to_string().into()),
        ("value_size", settings.value_sizes.to_string().into()),
        ("scan_length", settings.scan_length.into()),
        ("ttl_s", settings.ttl.map(|ttl| ttl.as_secs_f64()).into()),
        ("seed", settings.seed.into()),
        ("route", settings.route.to_string().into()),
        ("audit", settings.audit.into()),
        ("watchers", settings.watchers.into()),
        ("compact", settings.compact.into()),
        ("errors_max_percent", settings.errors_max_percent.into()),
        ("hgrm", file(&settings.hgrm).into()),
        ("interval_log", file(&settings.interval_log).into()),
        ("html", file(&settings.html).into()),
    ]
}

fn arrivals(arrivals: Arrivals) -> &'static str {
    match arrivals {
        Arrivals::Constant => "constant",
        Arrivals::Poisson => "poisson",
    }
}

/// What the server reported about itself.
pub fn server(server_info: &ServerInfo) -> Value {
    json!({ "name": server_info.name, "version": server_info.version, "profile": server_info.profile })
}

/// The machine that generated the load.
pub fn host(host: &Host) -> Value {
    json!({
        "name": host.name,
        "kernel": host.kernel,
        "cpu": host.cpu,
        "cpus": host.cpus,
        "cpus_usable": host.cpus_usable,
        "memory_bytes": host.memory_bytes,
    })
}

/// Everything that a result depends on, in readable form: the server, the machine and all settings.
pub fn facts(report: &Report<'_>) -> Vec<(String, String)> {
    let Report { settings, measurement } = *report;
    let known = |name: &Option<String>| name.clone().unwrap_or_else(|| "unknown".to_owned());
    let host = &measurement.host;
    let mut facts = vec![
        ("server".to_owned(), header::server(measurement.server_info.as_ref())),
        ("host".to_owned(), known(&host.name)),
        ("kernel".to_owned(), known(&host.kernel)),
        ("hardware".to_owned(), host.hardware()),
    ];
    facts.extend(self::settings(settings).into_iter().map(|(name, value)| plain(name, &value)));
    facts.extend(measurement.total.activity.rows().into_iter().map(|(name, value)| (name.to_owned(), value)));
    // A failed audit is shown among the warnings.
    let audit = measurement.total.audit.as_ref().filter(|audit| audit.verdict().is_ok());
    facts.extend(audit.map(|audit| ("audited".to_owned(), words(&audit.text()))));
    facts
}

/// Joins the lines of a table row, without the row's name.
fn words(text: &str) -> String {
    text.split_whitespace().skip(1).collect::<Vec<_>>().join(" ")
}

/// A setting in readable form: its name without the unit, and its value with the unit.
pub fn plain(name: &str, value: &Value) -> (String, String) {
    let units = [("_s", " s"), ("_us", " µs")];
    let named = units.iter().find_map(|(end, unit)| Some((name.strip_suffix(end)?, *unit)));
    let (name, unit) = named.unwrap_or((name, ""));
    let value = match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        Value::Number(number) => match number.as_u64() {
            Some(number) => units::count(number),
            None => number.to_string().trim_end_matches(".0").to_owned(),
        },
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::Array(_) | Value::Object(_) => value.to_string(),
    };
    (name.replace('_', " "), value + unit)
}

/// Collects named values into an object.
pub fn named(values: impl IntoIterator<Item = (&'static str, Value)>) -> Map<String, Value> {
    values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn watchers(watched: &Watched) -> Value {
    let Watched { events, events_due, lag_ns } = watched;
    json!({"events": events, "events_due": events_due, "lag_us": distribution(lag_ns)})
}

fn errors_by_kind(total: &Total) -> Map<String, Value> {
    total.errors.iter().map(|(kind, count)| (kind.to_string(), (*count).into())).collect()
}

fn by_operation(total: &Total) -> Map<String, Value> {
    let kinds = total.by_operation().map(|(name, kind)| {
        let statistics = json!({
            "operations": kind.latency_ns.len(),
            "latency_us": distribution(&kind.latency_ns),
            "service_us": distribution(&kind.service_ns),
        });
        (name.to_owned(), statistics)
    });
    kinds.collect()
}

/// The statistics of a histogram, in microseconds.
pub fn distribution(times_ns: &Histogram<u64>) -> Map<String, Value> {
    let mut fields = Map::new();
    fields.insert("min".into(), us(stat_ns(times_ns, |times| times.min() as f64)));
    fields.insert("mean".into(), us(stat_ns(times_ns, Histogram::mean)));
    for (name, quantile) in QUANTILES {
        fields.insert(name.into(), us(quantile_ns(times_ns, quantile)));
    }
    fields.insert("max".into(), us(quantile_ns(times_ns, 1.0)));
    fields
}

fn point(point: &Point) -> Value {
    json!({
        "from_s": rounded(point.from_s, 3),
        "to_s": rounded(point.to_s, 3),
        "warmup": point.is_warmup,
        "operations": point.operations,
        "errors": point.errors,
        "timeouts": point.timeouts,
        "late": point.late,
        "latency_us": times(&point.latency),
        "service_us": times(&point.service),
    })
}

fn times(of: &Percentiles) -> Value {
    let named = [("p50", of.p50), ("p90", of.p90), ("p99", of.p99), ("p99_9", of.p99_9), ("max", of.max)];
    self::named(named.map(|(name, ns)| (name, us(ns)))).into()
}

/// Converts nanoseconds to microseconds with one decimal; NaN becomes null.
pub fn us(ns: f64) -> Value {
    rounded(ns / 1e3, 1).into()
}

/// Rounds a value to this number of decimals.
pub fn rounded(value: f64, decimals: i32) -> f64 {
    let scale = 10f64.powi(decimals);
    (value * scale).round() / scale
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::method::Method;
    use crate::protocol::status::ErrorKind;
    use crate::report::record::Interval;
    use crate::report::tests::{measurement, parsed};

    /// The field names in the documentation above, which stand in its first column.
    fn documented() -> Vec<String> {
        let text = include_str!("json.rs");
        let table = text.split("```text\n").nth(1).and_then(|rest| rest.split("//! ```").next());
        let mut names = Vec::new();
        for line in table.expect("the table is there").lines() {
            let line = line.trim_start_matches("//! ");
            let column: String = line.chars().take(21).collect();
            let words = column.split([',', ' ']).filter(|word| !word.is_empty());
            names.extend(words.map(str::to_owned));
        }
        names.sort_unstable();
        names
    }

    fn keys(value: &Value) -> Vec<&str> {
        let mut keys: Vec<&str> = value.as_object().expect("an object").keys().map(String::as_str).collect();
        keys.sort_unstable();
        keys
    }

    #[test]
    fn all_fields_are_documented() {
        let (settings, mut measurement) = (parsed("--workload mixed:50 --rate 100"), measurement(1000, 10.0));
        measurement.total.fail(ErrorKind::Timeout, 3, 5_000_000);
        measurement.total.succeed(Method::Get.row(), 1000, 1000);
        measurement.series.push(Point::of(&Interval::default(), 0.0, 1.0, true));
        let json = of(&Report { settings: &settings, measurement: &measurement });
        assert_eq!(keys(&json), documented());
        let whole = ["max", "mean", "min", "p50", "p90", "p99", "p99_9", "p99_99"];
        for name in ["latency_us", "service_us", "error_us", "timeout_us"] {
            assert_eq!(keys(&json[name]), whole, "{name}");
        }
        assert_eq!(keys(&json["by_operation"]), ["get", "put"]);
        assert_eq!(keys(&json["by_operation"]["put"]), ["latency_us", "operations", "service_us"]);
        assert_eq!(keys(&json["late"]), ["calls", "no_place", "no_stream", "percent"]);
        assert_eq!(keys(&json["busiest_thread"]), ["ran_percent", "waited_percent"]);
        let point = &json["series"][0];
        let want = ["errors", "from_s", "late", "latency_us", "operations", "service_us", "timeouts", "to_s"];
        assert_eq!(keys(point), [&want[..], &["warmup"]].concat());
        assert_eq!(keys(&point["latency_us"]), ["max", "p50", "p90", "p99", "p99_9"]);
        assert!(point["latency_us"]["p50"].is_null(), "nothing succeeded in it: {point}");
        assert_eq!(json["settings"].as_object().expect("an object").len(), super::settings(&settings).len());
    }

    #[test]
    fn settings_in_readable_form() {
        let shown = |name, value: Value| {
            let (name, value) = plain(name, &value);
            format!("{name}: {value}")
        };
        assert_eq!(shown("warmup_s", 2.0.into()), "warmup: 2 s");
        assert_eq!(shown("timeout_s", 0.25.into()), "timeout: 0.25 s");
        assert_eq!(shown("gather_us", 100.0.into()), "gather: 100 µs");
        assert_eq!(shown("keys", 100_000.into()), "keys: 100,000");
        assert_eq!(shown("key_distribution", "uniform".into()), "key distribution: uniform");
        assert_eq!(shown("rate", Value::Null), "rate: none");
    }

    #[test]
    fn values_of_the_fields() {
        let (settings, mut measurement) = (parsed("--workload put"), measurement(1000, 10.0));
        measurement.total.fail(ErrorKind::Timeout, 3, 5_000_000);
        measurement.total.fail(ErrorKind::ConnectionLost, 1, 1_000_000);
        let json = of(&Report { settings: &settings, measurement: &measurement });
        assert_eq!(
            (&json["target"], &json["workload"], &json["loop"]),
            (&"kv".into(), &"put".into(), &"closed".into())
        );
        assert_eq!(
            (&json["operations"], &json["errors"], &json["timeouts"]),
            (&1000.into(), &4.into(), &3.into())
        );
        assert_eq!((&json["throughput_per_s"], &json["duration_s"]), (&100.0.into(), &10.0.into()));
        assert_eq!(json["errors_by_kind"], json!({ "timeout": 3, "connection lost": 1 }));
        assert_eq!((&json["settings"]["rate"], &json["settings"]["in_flight"]), (&Value::Null, &64.into()));
        let at = |field: &str| json[field]["p50"].as_f64().expect("a number");
        assert!((at("latency_us") / 50_000.0 - 1.0).abs() < 0.001, "{}", at("latency_us"));
        assert!((at("service_us") / 25_000.0 - 1.0).abs() < 0.001, "{}", at("service_us"));
        assert!((at("timeout_us") / 5_000.0 - 1.0).abs() < 0.001, "{}", at("timeout_us"));
    }
}
