//! The JSON report of a comparison.
//!
//! It has exactly these fields; names and units are those of a single run (see `report::json`):
//! ```text
//! compare.a            the side of --target: label, server, settings, errors_percent (of its calls), runs
//! compare.b            the side of --compare, in the same format
//! compare.a.runs       [ each run, by round, like a single run but without server, host and settings ]
//! compare.rounds       completed rounds
//! compare.rounds_wanted
//! compare.pause_s      pause between two runs
//! compare.host         the host that ran loadgen
//! compare.ratios       { throughput_per_s, latency_us: { mean, p50, p90, p99, p99_9 },
//!                      service_us: { p99 } }, each { a, b, median, min, max, interval }, or null if no round
//!                      has a ratio. a and b are the medians of the sides, in the unit of the field's name;
//!                      median, min and max are those of the rounds' ratios a / b; interval is the confidence
//!                      interval { low, high, level_percent } of the median, null below 6 rounds
//! warnings             [ reasons to distrust the comparison ]
//! ```

use serde_json::{Map, Value, json};

use crate::args::CompareSettings;
use crate::compare::side::{Comparison, METRICS, Side, THROUGHPUT};
use crate::report::json;

/// Fields that are the same for all runs of a side.
const OF_THE_SIDE: [&str; 3] = ["server", "host", "settings"];
/// Decimals of a ratio.
const DECIMALS: i32 = 5;

pub fn of(comparison: &Comparison, compare_settings: &CompareSettings) -> Value {
    let [a, b] = &comparison.sides;
    json!({
        "compare": {
            "a": side(a),
            "b": side(b),
            "rounds": comparison.rounds(),
            "rounds_wanted": comparison.rounds_wanted,
            "pause_s": compare_settings.pause.as_secs_f64(),
            "host": json::host(&a.sum.host),
            "ratios": ratios(comparison),
        },
        "warnings": comparison.warnings(),
    })
}

fn side(side: &Side) -> Value {
    let runs = side.runs.iter().filter_map(|run| run.json.clone()).map(|mut run| {
        if let Value::Object(fields) = &mut run {
            fields.retain(|name, _| !OF_THE_SIDE.contains(&name.as_str()));
        }
        run
    });
    json!({
        "label": side.label,
        "server": side.sum.server_info.as_ref().map(json::server),
        "settings": json::named(json::settings(&side.settings)),
        "errors_percent": json::rounded(side.sum.total.errors_percent(), 3),
        "runs": runs.collect::<Vec<_>>(),
    })
}

fn ratios(comparison: &Comparison) -> Map<String, Value> {
    let mut ratios = Map::new();
    for (i, metric) in METRICS.iter().enumerate() {
        let (field, within) = metric.path;
        match within {
            None => ratios.insert(field.to_owned(), ratio(comparison, i)),
            Some(name) => {
                let group = ratios.entry(field).or_insert_with(|| Value::Object(Map::new()));
                group.as_object_mut().and_then(|group| group.insert(name.to_owned(), ratio(comparison, i)))
            }
        };
    }
    ratios
}

fn ratio(comparison: &Comparison, metric: usize) -> Value {
    let Some(spread) = comparison.ratios(metric) else { return Value::Null };
    // Latencies are in nanoseconds here and in microseconds in the report.
    let scale = if metric == THROUGHPUT { 1.0 } else { 1e3 };
    let [a, b] = comparison.medians(metric).map(|value| json::rounded(value / scale, 1));
    let rounded = |value| json::rounded(value, DECIMALS);
    let interval = spread.interval.map(|interval| {
        let level = json::rounded(100.0 * interval.level, 2);
        json!({ "low": rounded(interval.low), "high": rounded(interval.high), "level_percent": level })
    });
    json!({
        "a": a,
        "b": b,
        "median": rounded(spread.median),
        "min": rounded(spread.min),
        "max": rounded(spread.max),
        "interval": interval,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::side::tests::comparison;

    fn of_rates(rates: &[[u64; 2]]) -> Value {
        let comparison = comparison("--rounds 6 --output json", rates);
        let compare_settings = comparison.sides[0].settings.compare.clone().expect("--compare was given");
        of(&comparison, &compare_settings)
    }

    fn keys(value: &Value) -> Vec<&str> {
        let mut keys: Vec<&str> = value.as_object().expect("an object").keys().map(String::as_str).collect();
        keys.sort_unstable();
        keys
    }

    #[test]
    fn the_fields_match_the_documentation() {
        let json = of_rates(&[[800, 100]; 6]);
        assert_eq!(keys(&json), ["compare", "warnings"]);
        let compare = &json["compare"];
        assert_eq!(keys(compare), ["a", "b", "host", "pause_s", "ratios", "rounds", "rounds_wanted"]);
        for side in ["a", "b"] {
            assert_eq!(keys(&compare[side]), ["errors_percent", "label", "runs", "server", "settings"]);
        }
        let ratios = &compare["ratios"];
        assert_eq!(keys(ratios), ["latency_us", "service_us", "throughput_per_s"]);
        assert_eq!(keys(&ratios["latency_us"]), ["mean", "p50", "p90", "p99", "p99_9"]);
        assert_eq!(keys(&ratios["service_us"]), ["p99"]);
        let fields = ["a", "b", "interval", "max", "median", "min"];
        for ratio in [&ratios["throughput_per_s"], &ratios["latency_us"]["p99"], &ratios["service_us"]["p99"]]
        {
            assert_eq!(keys(ratio), fields);
            assert_eq!(keys(&ratio["interval"]), ["high", "level_percent", "low"]);
        }
    }

    #[test]
    fn the_fields_hold_the_results() {
        let json = of_rates(&[[800, 100], [900, 100], [700, 100]]);
        let (compare, rate) = (&json["compare"], &json["compare"]["ratios"]["throughput_per_s"]);
        assert_eq!((&rate["a"], &rate["b"], &rate["median"]), (&800.0.into(), &100.0.into(), &8.0.into()));
        assert_eq!((&rate["min"], &rate["max"], &rate["interval"]), (&7.0.into(), &9.0.into(), &Value::Null));
        let p50 = compare["ratios"]["latency_us"]["p50"]["a"].as_f64().expect("a number");
        assert!((p50 / 40_000.0 - 1.0).abs() < 0.01, "{p50}");
        assert_eq!((&compare["a"]["label"], &compare["b"]["label"]), (&"kv".into(), &"etcd".into()));
        assert_eq!((&compare["rounds"], &compare["rounds_wanted"]), (&3.into(), &6.into()));
        assert_eq!(compare["b"]["settings"]["endpoints"], "b:2");
        let runs = compare["a"]["runs"].as_array().expect("a list");
        let rates: Vec<_> = runs.iter().map(|run| run["throughput_per_s"].clone()).collect();
        assert_eq!(rates, [800.0, 900.0, 700.0]);
        assert!(
            OF_THE_SIDE.iter().all(|name| runs[0].get(name).is_none()) && runs[0]["latency_us"].is_object()
        );
        assert_eq!(json["warnings"], json!(["it ended early: 3 of 6 rounds were made"]));
    }

    #[test]
    fn without_a_round_there_is_no_ratio() {
        let json = of_rates(&[]);
        assert_eq!(json["compare"]["ratios"]["throughput_per_s"], Value::Null);
        assert_eq!(json["compare"]["a"]["runs"], json!([]));
    }
}
