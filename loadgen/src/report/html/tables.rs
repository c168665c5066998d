//! The figures, tables and settings of the page.

use hdrhistogram::Histogram;

use super::{RunView, Table, escape, section};
use crate::report::QUANTILES;
use crate::report::record::{OperationTimes, quantile_ns, stat_ns};
use crate::report::units;
use crate::report::usage::{busiest, cpu_us_per_operation};

/// A figure by which runs are compared.
struct Figure {
    name: &'static str,
    of: fn(&RunView<'_>) -> f64,
    format: fn(f64) -> String,
    is_more_better: bool,
}

const FIGURES: [Figure; 7] = [
    Figure {
        name: "Throughput",
        of: |run| run.measurement.throughput_per_s(),
        format: units::rate,
        is_more_better: true,
    },
    Figure {
        name: "Mean",
        of: |run| stat_ns(&run.measurement.total.latency_ns(), Histogram::mean),
        format: units::time,
        is_more_better: false,
    },
    Figure { name: "p50", of: |run| latency(run, 0.5), format: units::time, is_more_better: false },
    Figure { name: "p99", of: |run| latency(run, 0.99), format: units::time, is_more_better: false },
    Figure { name: "p99.9", of: |run| latency(run, 0.999), format: units::time, is_more_better: false },
    Figure { name: "Maximum", of: |run| latency(run, 1.0), format: units::time, is_more_better: false },
    Figure { name: "Own CPU a call", of: |run| own_cpu_ns(run), format: units::time, is_more_better: false },
];

fn latency(run: &RunView<'_>, quantile: f64) -> f64 {
    quantile_ns(&run.measurement.total.latency_ns(), quantile)
}

fn own_cpu_ns(run: &RunView<'_>) -> f64 {
    cpu_us_per_operation(&run.measurement.total.usage) * 1e3
}

/// The main figures of one run.
pub fn tiles(run: &RunView<'_>) -> String {
    let total = &run.measurement.total;
    let time = |quantile| units::time(latency(run, quantile));
    let busiest = busiest(&total.usage);
    let errors_class = if total.failures() > 0 { " class=\"bad\"" } else { "" };
    let tiles = [
        (
            "",
            "Throughput",
            units::rate(run.measurement.throughput_per_s()),
            format!("{} calls", units::count(total.operations())),
        ),
        ("", "p50", time(0.5), "latency".to_owned()),
        ("", "p99", time(0.99), "latency".to_owned()),
        ("", "p99.9", time(0.999), "latency".to_owned()),
        ("", "Maximum", time(1.0), "latency".to_owned()),
        (
            errors_class,
            "Errors",
            units::count(total.failures()),
            format!("{:.2} % of calls", total.errors_percent()),
        ),
        (
            "",
            "Own CPU a call",
            units::time(own_cpu_ns(run)),
            format!("thread {:.0} % busy", busiest.busy_percent()),
        ),
    ];
    let tile = |(class, name, value, more): (&str, &str, String, String)| {
        format!(
            "<div{class}><dt>{name}</dt><dd>{}<small>{}</small></dd></div>\n",
            escape(&value),
            escape(&more)
        )
    };
    format!("<dl class=\"tiles\">\n{}</dl>\n", tiles.map(tile).concat())
}

/// A table of several runs. For two runs it has a column of ratios.
pub fn ratios(runs: &[RunView<'_>]) -> String {
    let mut column_titles: Vec<String> = runs.iter().map(|run| run.label.clone()).collect();
    if let [one, other] = runs {
        column_titles.push(format!("{} / {}", one.label, other.label));
    }
    let rows = FIGURES.iter().map(|figure| {
        let values: Vec<f64> = runs.iter().map(figure.of).collect();
        let mut cells: Vec<String> = values.iter().map(|value| (figure.format)(*value)).collect();
        if let [one, other] = values[..] {
            cells.push(ratio(one, other));
        }
        let best = best_of(&values, figure.is_more_better);
        row(figure.name, &cells, best)
    });
    let body: String = rows.collect();
    let mut errors: Vec<String> =
        runs.iter().map(|run| units::count(run.measurement.total.failures())).collect();
    errors.resize(column_titles.len(), String::new());
    table("", &column_titles, &(body + &row("Errors", &errors, None)))
}

fn ratio(one: f64, other: f64) -> String {
    if other > 0.0 { format!("{} ×", units::digits(one / other)) } else { "–".to_owned() }
}

/// The index of the best value; `None` if several are equally good.
fn best_of(values: &[f64], is_more_better: bool) -> Option<usize> {
    let better = |a: f64, b: f64| if is_more_better { a > b } else { a < b };
    (0..values.len()).find(|i| (0..values.len()).all(|j| j == *i || better(values[*i], values[j])))
}

/// Renders a table. `highlighted` is the index of a column.
pub fn render(of: &Table, highlighted: Option<usize>) -> String {
    let body: String = of.rows.iter().map(|(name, cells)| row(name, cells, highlighted)).collect();
    table("", &of.column_titles, &body)
}

/// The table of latencies and service times.
pub fn times(runs: &[RunView<'_>]) -> String {
    let mut column_titles = Vec::new();
    let mut all = Vec::new();
    for run in runs {
        let prefix = if runs.len() > 1 { format!("{} ", run.label) } else { String::new() };
        column_titles.extend([format!("{prefix}latency"), format!("{prefix}service time")]);
        all.extend([run.measurement.total.latency_ns(), run.measurement.total.service_ns()]);
    }
    let mut body = String::new();
    let mut add = |name: &str, of: &dyn Fn(&Histogram<u64>) -> f64| {
        let cells: Vec<String> = (0..all.len()).map(|i| units::time(stat_ns(&all[i], of))).collect();
        body.push_str(&row(name, &cells, None));
    };
    add("min", &|times| times.min() as f64);
    add("mean", &|times| times.mean());
    for (name, quantile) in QUANTILES {
        add(&name.replace('_', "."), &|times| times.value_at_quantile(quantile) as f64);
    }
    add("max", &|times| times.max() as f64);
    let about = "Latency counts from the scheduled start of a call, service time from its sending.";
    let class = if runs.len() > 1 { "" } else { "narrow" };
    section("Latency and service time", about, &table(class, &column_titles, &body))
}

/// The table of operations.
pub fn operations(runs: &[RunView<'_>]) -> String {
    let column_titles =
        ["calls", "p50", "p99", "p99.9", "max", "service p50", "service p99"].map(str::to_owned);
    let mut body = String::new();
    for run in runs {
        for (name, kind) in run.measurement.total.by_operation() {
            let prefix = if runs.len() > 1 { format!("{}: ", run.label) } else { String::new() };
            body.push_str(&row(&format!("{prefix}{name}"), &cells_of(kind), None));
        }
    }
    section("By operation", "Successful calls and their latency.", &table("", &column_titles, &body))
}

fn cells_of(kind: &OperationTimes) -> Vec<String> {
    let latency = |quantile| units::time(kind.latency_ns.value_at_quantile(quantile) as f64);
    let service = |quantile| units::time(kind.service_ns.value_at_quantile(quantile) as f64);
    let count = units::count(kind.latency_ns.len());
    let p50 = latency(0.5);
    let p99 = latency(0.99);
    let p99_9 = latency(0.999);
    let max = latency(1.0);
    vec![count, p50, p99, p99_9, max, service(0.5), service(0.99)]
}

/// The table of errors, empty if there were none.
pub fn errors(runs: &[RunView<'_>]) -> String {
    let mut body = String::new();
    for run in runs {
        let total = &run.measurement.total;
        let prefix = if runs.len() > 1 { format!("{}: ", run.label) } else { String::new() };
        for (kind, count) in &total.errors {
            body.push_str(&row(
                &format!("{prefix}{kind}"),
                &[units::count(*count), String::new(), String::new()],
                None,
            ));
        }
        for (name, times) in
            [("all errors but timeouts", &total.error_ns), ("all timeouts", &total.timeout_ns)]
        {
            if !times.is_empty() {
                let at = |quantile| units::time(times.value_at_quantile(quantile) as f64);
                let cells = [units::count(times.len()), at(0.5), at(1.0)];
                body.push_str(&row(&format!("{prefix}{name}"), &cells, None));
            }
        }
    }
    if body.is_empty() {
        return String::new();
    }
    let column_titles = ["calls", "p50 until it failed", "longest"].map(str::to_owned);
    section("Errors", "The latencies above do not include failed calls.", &table("", &column_titles, &body))
}

/// The table of settings.
pub fn facts(runs: &[RunView<'_>]) -> String {
    let mut names: Vec<&str> = Vec::new();
    for (name, _) in runs.iter().flat_map(|run| &run.facts) {
        if !names.contains(&name.as_str()) {
            names.push(name);
        }
    }
    let value_of = |run: &RunView<'_>, name: &str| {
        let found = run.facts.iter().find(|(of, _)| of == name);
        found.map(|(_, value)| value.clone()).unwrap_or_default()
    };
    let rows = names.iter().map(|name| {
        let cells: Vec<String> = runs.iter().map(|run| value_of(run, name)).collect();
        row(name, &cells, None)
    });
    let body: String = rows.collect();
    let column_titles: Vec<String> =
        if runs.len() > 1 { runs.iter().map(|run| run.label.clone()).collect() } else { Vec::new() };
    section("Settings", "The settings of the run and its host.", &table("facts", &column_titles, &body))
}

/// Renders a row. The cell at index `best` is highlighted.
fn row(name: &str, cells: &[String], best: Option<usize>) -> String {
    let cell = |(i, cell): (usize, &String)| {
        let class = if best == Some(i) { " class=\"better\"" } else { "" };
        format!("<td{class}>{}</td>", escape(cell))
    };
    let cells: String = cells.iter().enumerate().map(cell).collect();
    format!("<tr><th scope=\"row\">{}</th>{cells}</tr>\n", escape(name))
}

fn table(class: &str, column_titles: &[String], body: &str) -> String {
    let head: String =
        column_titles.iter().map(|head| format!("<th scope=\"col\">{}</th>", escape(head))).collect();
    let head =
        if head.is_empty() { String::new() } else { format!("<thead><tr><th></th>{head}</tr></thead>\n") };
    format!(
        "<div class=\"scroll\"><table class=\"{class}\">\n{head}<tbody>\n{body}</tbody>\n</table></div>\n"
    )
}
