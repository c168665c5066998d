//! The HTML page of a comparison: the result, the ratios, all rounds, and the charts of both sides.

use crate::args::Workload;
use crate::compare::report;
use crate::compare::side::{Comparison, METRICS, P50, P99, Side, THROUGHPUT};
use crate::report::Report;
use crate::report::html::{self, RunView, Table};
use crate::report::json;
use crate::report::monitor::pace;

/// Renders the page.
pub fn of(comparison: &Comparison) -> String {
    let runs = [0, 1].map(|side| view_of(&comparison.sides[side]));
    let about = html::Comparison {
        summary: report::summary(comparison).iter().map(|sentence| sentence.replace(" x ", " × ")).collect(),
        warnings: comparison.warnings(),
        ratios: ratios(comparison),
        explanation: report::explanation(comparison),
        rounds: rounds(comparison),
        merge_note: format!(
            "The rest of this page merges all {} rounds of each side: histograms and counts are added up, \
             and the measured seconds of the runs follow each other, without their warm-up.",
            comparison.rounds()
        ),
    };
    html::comparison(&title(comparison), &about, &runs)
}

fn title(comparison: &Comparison) -> String {
    let [one, other] = &comparison.sides;
    let workload = match one.settings.workload {
        Workload::Check => other.settings.workload,
        workload => workload,
    };
    format!("{workload}: {} and {}, {}", one.label, other.label, pace(&one.settings))
}

/// The merged runs of a side, as one run of the page.
fn view_of(side: &Side) -> RunView<'_> {
    let report = Report { settings: &side.settings, measurement: &side.sum };
    RunView {
        label: side.label.clone(),
        facts: json::facts(&report),
        measurement: &side.sum,
        warmup_s: 0.0,
        rate: side.settings.rate,
        // The page shows the warnings of both sides together.
        warnings: Vec::new(),
    }
}

fn ratios(comparison: &Comparison) -> Table {
    let [one, other] = comparison.labels();
    let interval = comparison.ratios(THROUGHPUT).and_then(|spread| spread.interval);
    let mut column_titles = vec![one.to_owned(), other.to_owned(), format!("{one} / {other}")];
    column_titles.push("min .. max".to_owned());
    column_titles.extend(interval.map(|interval| format!("{:.1} % CI", 100.0 * interval.level)));
    let rows = report::rows(comparison).into_iter().map(|row| {
        let [one, other] = row.sides;
        let mut cells = vec![one, other, row.ratio.replace('x', "×"), row.range];
        cells.extend(interval.map(|_| row.interval));
        (row.name.to_owned(), cells)
    });
    let mut rows: Vec<(String, Vec<String>)> = rows.collect();
    let errors = |side: &Side| format!("{:.3} %", side.sum.total.errors_percent());
    let mut cells: Vec<String> = comparison.sides.iter().map(errors).collect();
    cells.resize(column_titles.len(), String::new());
    rows.push(("errors".to_owned(), cells));
    Table { column_titles, rows }
}

/// The table of rounds.
fn rounds(comparison: &Comparison) -> Table {
    let metrics = [THROUGHPUT, P50, P99];
    let mut column_titles = Vec::new();
    for side in &comparison.sides {
        column_titles.extend(["rate", "p50", "p99"].map(|name| format!("{} {name}", side.label)));
    }
    column_titles.push("ratio of rates".to_owned());
    let row = |round: usize| {
        let runs = [0, 1].map(|side| &comparison.sides[side].runs[round]);
        let mut cells: Vec<String> = runs
            .iter()
            .flat_map(|run| metrics.map(|metric| (METRICS[metric].format)(run.values[metric])))
            .collect();
        let [one, other] = runs.map(|run| run.values[THROUGHPUT]);
        cells.push(if other > 0.0 { format!("{} ×", report::ratio(one / other)) } else { "–".to_owned() });
        ((round + 1).to_string(), cells)
    };
    Table { column_titles, rows: (0..comparison.rounds()).map(row).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::side::tests::comparison;

    #[test]
    fn the_page_has_the_ratios_and_both_sides() {
        let page = of(&comparison("--rounds 4", &[[800, 100], [900, 100], [700, 100]]));
        for part in [
            "put: kv and etcd, closed loop, 64 in flight",
            "kv is 8.00 × as fast as etcd",
            "<td class=\"better\">8.00 ×</td><td>7.00 .. 9.00</td>",
            "it ended early: 3 of 4 rounds",
            "all 3 rounds of each side",
            "<th scope=\"row\">3</th><td>700 /s</td>",
            "etcd service",
        ] {
            assert!(page.contains(part), "{part} is missing");
        }
        assert!(!page.contains("CI</th>") && !page.contains("NaN") && !page.contains("inf"));
        let page = of(&comparison("--rounds 6", &[[800, 100]; 6]));
        assert!(page.contains("96.9 % CI</th>"), "the interval is missing");
        let page = of(&comparison("--clients 16", &[[800, 100]]));
        assert!(page.contains("64 in flight, 16 client(s)"), "the clients are missing");
    }
}
