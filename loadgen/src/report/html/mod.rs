//! A report as one self-contained HTML page: it loads nothing over the network and is readable without
//! scripts.
//!
//! The charts are static SVG. A script replaces the browser's tooltips by its own, and CSS alone switches
//! between logarithmic and linear scales.
//!
//! The page of one run shows all its percentiles in one chart. The page of several runs has one chart per
//! percentile with a curve per run, and for two runs also their ratios.
//!
//! Invariant: all text from outside this module is escaped (see [`escape`]).

mod axis;
mod chart;
mod plots;
mod tables;

use crate::report::record::Measurement;
pub use plots::{RateChart, RatePoint};

const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");

/// A run on the page.
#[derive(Debug)]
pub struct RunView<'a> {
    /// The run's name if the page shows several.
    pub label: String,
    /// The settings and the host, by name.
    pub facts: Vec<(String, String)>,
    pub measurement: &'a Measurement,
    /// Length of the warm-up.
    pub warmup_s: f64,
    /// The target rate in calls per second; `None` in a closed loop.
    pub rate: Option<u64>,
    /// Reasons to distrust the result.
    pub warnings: Vec<String>,
}

/// The part of the page that compares two runs.
#[derive(Debug)]
pub struct Comparison {
    /// The result, in sentences.
    pub summary: Vec<String>,
    /// Reasons to distrust the result.
    pub warnings: Vec<String>,
    pub ratios: Table,
    /// How to read the ratios.
    pub explanation: String,
    pub rounds: Table,
    /// Describes how the runs on the page were merged from the rounds.
    pub merge_note: String,
}

#[derive(Debug)]
pub struct Table {
    /// The title of each column except the first.
    pub column_titles: Vec<String>,
    /// A name and one cell per title.
    pub rows: Vec<(String, Vec<String>)>,
}

/// Renders the page of one or more runs.
pub fn page(title: &str, runs: &[RunView<'_>]) -> String {
    assert!(!runs.is_empty(), "a page needs at least one run");
    render_page(title, &(summary(runs) + &warnings(runs)), runs)
}

/// Renders the page of a comparison.
pub fn comparison(title: &str, about: &Comparison, runs: &[RunView<'_>; 2]) -> String {
    let summary: String = about.summary.iter().map(|sentence| format!("{} ", escape(sentence))).collect();
    let head = [
        format!("<p class=\"lead\">{}</p>\n", summary.trim_end()),
        about.warnings.iter().map(|why| warning(why)).collect(),
        tables::render(&about.ratios, Some(RATIO_COLUMN)),
        format!("<p class=\"soft\">{}</p>\n", escape(&about.explanation)),
        section("Rounds", "Each side ran once per round; the order alternated.", ""),
        tables::render(&about.rounds, None),
        format!("<p class=\"note\">{}</p>\n", escape(&about.merge_note)),
        warnings(runs),
    ];
    render_page(title, &head.concat(), runs)
}

/// The part of the page that shows a search for the highest rate.
#[derive(Debug)]
pub struct Search {
    /// The result in one sentence.
    pub summary: String,
    /// Reasons to distrust the result.
    pub warnings: Vec<String>,
    /// Latency by rate.
    pub chart: RateChart,
    pub trials: Table,
    /// States which run the rest of the page shows.
    pub run_note: String,
}

/// Renders the page of a search.
pub fn search(title: &str, about: &Search, run: &RunView<'_>) -> String {
    let runs = std::slice::from_ref(run);
    let trials = "Each trial ran at a fixed rate. Latency counts from the scheduled start of a call.";
    let head = [
        format!("<p class=\"lead\">{}</p>\n", escape(&about.summary)),
        about.warnings.iter().map(|why| warning(why)).collect(),
        section("Latency by rate", trials, &plots::latency_by_rate(&about.chart)),
        tables::render(&about.trials, None),
        format!("<p class=\"note\">{}</p>\n", escape(&about.run_note)),
        summary(runs),
        warnings(runs),
    ];
    render_page(title, &head.concat(), runs)
}

/// The highlighted column of a comparison.
const RATIO_COLUMN: usize = 2;

/// Renders the page with this content at the top.
fn render_page(title: &str, head: &str, runs: &[RunView<'_>]) -> String {
    let title = escape(title);
    let sections = [
        head.to_owned(),
        latency(runs),
        section("Throughput over time", "Successful and failed calls per second.", &plots::throughput(runs)),
        spectrum(runs),
        tables::times(runs),
        tables::operations(runs),
        tables::errors(runs),
        tables::facts(runs),
    ];
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <meta name=\"color-scheme\" content=\"light dark\">\n\
         <title>{title}</title>\n<style>\n{STYLE}</style>\n</head>\n<body>\n<main>\n\
         <header><h1>{title}</h1><p>distribKV load report</p></header>\n\
         {}<footer>Made by loadgen {}.</footer>\n</main>\n\
         <div id=\"tip\" role=\"status\" hidden></div>\n<script>\n{SCRIPT}</script>\n</body>\n</html>\n",
        sections.concat(),
        env!("CARGO_PKG_VERSION"),
    )
}

/// Escapes a text for use in HTML content and attributes.
pub fn escape(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => safe.push_str("&amp;"),
            '<' => safe.push_str("&lt;"),
            '>' => safe.push_str("&gt;"),
            '"' => safe.push_str("&quot;"),
            '\'' => safe.push_str("&#39;"),
            other => safe.push(other),
        }
    }
    safe
}

/// Renders a section with its heading and an introduction.
fn section(heading: &str, about: &str, inside: &str) -> String {
    format!(
        "<section>\n<h2>{}</h2>\n<p class=\"soft\">{}</p>\n{inside}</section>\n",
        escape(heading),
        escape(about)
    )
}

/// The main figures.
fn summary(runs: &[RunView<'_>]) -> String {
    match runs {
        [run] => tables::tiles(run),
        several => tables::ratios(several),
    }
}

fn warnings(runs: &[RunView<'_>]) -> String {
    let mut text = String::new();
    for run in runs {
        for why in &run.warnings {
            let prefix = if runs.len() > 1 { format!("{}: ", run.label) } else { String::new() };
            text.push_str(&warning(&format!("{prefix}{why}")));
        }
    }
    if runs.iter().any(|run| run.rate.is_none()) {
        text.push_str(
            "<p class=\"note\">Closed loop: a new call starts only when a previous one has ended, so a \
             stalled server gets fewer calls and the stall hardly shows in the latencies (coordinated \
             omission). To measure the latency at a given load, use <code>--rate</code>.</p>\n",
        );
    }
    text
}

fn warning(why: &str) -> String {
    format!("<p class=\"warning\" role=\"alert\"><b>Warning</b> {}.</p>\n", escape(why))
}

fn latency(runs: &[RunView<'_>]) -> String {
    let about = "Measured from the scheduled start of a call, and shown at the time at which it ended.";
    let switch = "<fieldset class=\"scale\"><legend>Latency scale</legend>\
        <label><input type=\"radio\" name=\"scale\" id=\"scale-log\" checked> logarithmic</label>\
        <label><input type=\"radio\" name=\"scale\" id=\"scale-linear\"> linear</label></fieldset>\n";
    section("Latency over time", about, &format!("{switch}{}", plots::latency(runs)))
}

fn spectrum(runs: &[RunView<'_>]) -> String {
    let about = "The share of calls that took at most this long. Service time counts from the sending of \
                 a call; if it is lower than the latency, calls had to wait before they were sent.";
    section("Percentiles", about, &plots::spectrum(runs))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::status::ErrorKind;
    use crate::report::record::Interval;
    use crate::report::series::Point;
    use crate::report::tests::measurement;

    fn run(label: &str, measurement: &Measurement) -> String {
        page(label, &[view(label, measurement)])
    }

    fn view<'a>(label: &str, measurement: &'a Measurement) -> RunView<'a> {
        RunView {
            label: label.to_owned(),
            facts: vec![("endpoints".into(), "<a>:1".into())],
            measurement,
            warmup_s: 1.0,
            rate: None,
            warnings: vec!["a < b".into()],
        }
    }

    fn with_series(operations: u64, seconds: u64) -> Measurement {
        let mut measurement = measurement(operations, 1.0);
        for second in 0..seconds {
            let mut interval = Interval::default();
            (1..100).for_each(|i| interval.succeed(i * 10_000 * (second + 1), i * 9_000));
            interval.errors = second % 2;
            measurement.series.push(Point::of(&interval, second as f64, second as f64 + 1.0, second == 0));
        }
        measurement
    }

    #[test]
    fn text_is_escaped() {
        assert_eq!(escape("<a href='x'>\"&\"</a>"), "&lt;a href=&#39;x&#39;&gt;&quot;&amp;&quot;&lt;/a&gt;");
        let mut measurement = with_series(10, 3);
        measurement.total.fail(ErrorKind::NoConnection, 1, 5);
        let page = run("<script>alert(1)</script>", &measurement);
        assert!(!page.contains("<script>alert") && page.contains("&lt;script&gt;alert(1)"), "{page}");
        assert!(page.contains("&lt;a&gt;:1") && page.contains("a &lt; b."), "{page}");
    }

    #[test]
    fn a_page_loads_nothing() {
        let page = run("put on kv", &with_series(1000, 12));
        for outside in ["http:", "https:", "src=", "@import", "url("] {
            assert!(!page.contains(outside), "the page refers to {outside}");
        }
        for part in ["Latency over time", "Throughput over time", "Percentiles", "Settings", "Closed loop"] {
            assert!(page.contains(part), "{part} is missing");
        }
        assert!(
            !page.contains("NaN") && !page.contains("inf"),
            "the page contains a number that is not finite"
        );
    }

    #[test]
    fn two_runs_have_ratios() {
        let (one, other) = (with_series(1000, 3), with_series(500, 5));
        let page = page("kv and etcd", &[view("kv", &one), view("etcd", &other)]);
        assert!(page.contains("kv / etcd") && page.contains("2.00 ×"), "{page}");
        assert!(page.contains("kv: a &lt; b."), "{page}");
    }

    #[test]
    fn an_empty_run_has_a_page() {
        let page = run("nothing", &measurement(0, 0.0));
        assert!(page.contains("<svg") && !page.contains("NaN") && !page.contains("inf"), "{page}");
    }
}
