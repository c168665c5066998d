//! The text report of a comparison: a line per round, the table of ratios, a summary and warnings.

use std::fmt::Write as _;

use crate::args::{CompareSettings, Settings};
use crate::compare::side::{Comparison, METRICS, Metric, NO_EFFECT, P50, P99, Side, THROUGHPUT};
use crate::compare::statistics::Spread;
use crate::report::CLOSED;
use crate::report::header;
use crate::report::host::Host;
use crate::report::units;

/// Rows of the header that apply only to a single run.
const SINGLE_RUN_ROWS: [&str; 3] = ["hgrm", "interval log", "audit"];
/// Column widths of the table: name, value of a side, ratio, range, interval. Together 80 characters.
const NAME_CHARS: usize = 12;
const CELL_CHARS: usize = 12;
const RATIO_CHARS: usize = 9;
const RANGE_CHARS: usize = 17;
const INTERVAL_CHARS: usize = 16;
/// Width of a side's part in the line of a round.
const SIDE_CHARS: usize = 24;

/// The settings of both sides, as one value or, if they differ, as `one | other`.
pub fn header(settings: &Settings, compare_settings: &CompareSettings) -> String {
    let mut text = format!("loadgen {}\n", env!("CARGO_PKG_VERSION"));
    let host = Host::here();
    let others = header::rows(&compare_settings.other, &host);
    for ((name, one), (_, other)) in header::rows(settings, &host).into_iter().zip(others) {
        if !SINGLE_RUN_ROWS.contains(&name) {
            let value = if one == other { one } else { format!("{one} | {other}") };
            text.push_str(&header::row(name, &value));
        }
    }
    let run = settings.warmup + settings.duration + compare_settings.pause;
    let rounds = compare_settings.rounds;
    let all_s = 2.0 * run.as_secs_f64() * rounds as f64;
    let all = if all_s < 120.0 { format!("{all_s:.0} s") } else { format!("{:.0} minutes", all_s / 60.0) };
    text.push_str(&header::row(
        "rounds",
        &format!("{rounds}, one run of each side per round: about {all} in total"),
    ));
    text
}

/// The server of each side.
pub fn servers(comparison: &Comparison) -> String {
    let [one, other] = [0, 1].map(|side| header::server(comparison.sides[side].sum.server_info.as_ref()));
    header::row("server", &format!("{one} | {other}"))
}

/// The column titles of the rounds.
pub fn column_titles(comparison: &Comparison) -> String {
    let [one, other] = comparison.labels().map(|label| format!("{label:>SIDE_CHARS$}"));
    let columns = cells_of_a_side(["rate", "p50", "p99"]);
    let labels = header::row("", &format!("{one}   {other}      ratio"));
    labels + &header::row("round", &format!("{columns}   {columns}   of rates"))
}

/// The line of the last round.
pub fn round_line(comparison: &Comparison) -> String {
    let (round, wanted) = (comparison.rounds(), comparison.rounds_wanted);
    let text_of = |side: &Side| {
        let Some(run) = side.runs.last() else { return String::new() };
        let [rate, p50, p99] = [THROUGHPUT, P50, P99].map(|i| (METRICS[i].format)(run.values[i]));
        cells_of_a_side([&rate, &p50, &p99])
    };
    let rates = [0, 1].map(|side| comparison.sides[side].runs.last().map(|run| run.values[THROUGHPUT]));
    let ratio = match rates {
        [Some(one), Some(other)] if other > 0.0 => ratio(one / other),
        _ => "-".to_owned(),
    };
    let [one, other] = [0, 1].map(|side| text_of(&comparison.sides[side]));
    let line = format!("{one:>SIDE_CHARS$}   {other:>SIDE_CHARS$}   {ratio:>6} x");
    header::row(&format!("{round} of {wanted}"), &line)
}

/// The part of one side in such a line.
fn cells_of_a_side([rate, p50, p99]: [&str; 3]) -> String {
    format!("{rate:>8} {p50:>7} {p99:>7}")
}

/// The table of ratios, followed by the notes.
pub fn table(comparison: &Comparison) -> String {
    let mut text = String::new();
    let [one, other] = &comparison.sides;
    let name_chars = one.label.chars().count().max(other.label.chars().count()).max(NAME_CHARS - 1) + 1;
    for side in [one, other] {
        line(&mut text, &format!("{:<name_chars$}{}", side.label, side.full_label()));
    }
    text.push('\n');
    let chars = [one, other].map(|side| (side.label.chars().count() + 1).max(CELL_CHARS));
    let row = |text: &mut String, name: &str, [one, other, ratio, range, interval]: [&str; 5]| {
        let sides = format!("{one:>first$}{other:>second$}", first = chars[0], second = chars[1]);
        let spread = format!("{ratio:>RATIO_CHARS$} {range:>RANGE_CHARS$} {interval:>INTERVAL_CHARS$}");
        line(text, format!("{name:<NAME_CHARS$}{sides}{spread}").trim_end());
    };
    let level = comparison.ratios(THROUGHPUT).and_then(|spread| spread.interval);
    let level = level.map_or(String::new(), |interval| format!("{:.1} % CI", 100.0 * interval.level));
    row(&mut text, "median of", [&one.label, &other.label, "ratio", "min .. max", &level]);
    for RatioRow { name, sides, ratio, range, interval } in &rows(comparison) {
        row(&mut text, name, [&sides[0], &sides[1], ratio, range, interval]);
    }
    let errors = [one, other].map(|side| format!("{:.3} %", side.sum.total.errors_percent()));
    row(&mut text, "errors", [&errors[0], &errors[1], "", "", ""]);
    let no_effect = [one, other].map(|side| side.sum.total.no_effect_percent());
    for (at, name) in NO_EFFECT.into_iter().enumerate() {
        let shares = no_effect.map(|shares| shares[at]);
        if shares.iter().any(|share| *share > 0.0) {
            let [one, other] = shares.map(|share| format!("{share:.3} %"));
            row(&mut text, name, [&one, &other, "", "", ""]);
        }
    }
    text.push('\n');
    text.push_str(&notes(comparison));
    text
}

/// A formatted row of the table.
#[derive(Debug)]
pub struct RatioRow {
    /// The name of the metric.
    pub name: &'static str,
    /// The median of each side.
    pub sides: [String; 2],
    /// The median of the rounds' ratios.
    pub ratio: String,
    /// The range of these ratios.
    pub range: String,
    /// The confidence interval; empty if there is none.
    pub interval: String,
}

/// One row per metric.
pub fn rows(comparison: &Comparison) -> Vec<RatioRow> {
    let row = |(i, metric): (usize, &Metric)| {
        let spread = comparison.ratios(i);
        let text_of =
            |of: &dyn Fn(&Spread) -> Option<String>| spread.as_ref().and_then(of).unwrap_or_default();
        RatioRow {
            name: metric.name,
            sides: comparison.medians(i).map(metric.format),
            ratio: text_of(&|spread| Some(format!("{} x", ratio(spread.median)))),
            range: text_of(&|spread| Some(range(spread.min, spread.max, ".."))),
            interval: text_of(&|spread| {
                spread.interval.map(|interval| range(interval.low, interval.high, ".."))
            }),
        }
    };
    METRICS.iter().enumerate().map(row).collect()
}

/// The summary, the explanation of the ratios, and the warnings. With JSON output they go to standard error.
pub fn notes(comparison: &Comparison) -> String {
    let mut text = String::new();
    for sentence in summary(comparison).into_iter().chain([explanation(comparison)]) {
        line(&mut text, &sentence);
    }
    if comparison.sides[0].settings.rate.is_none() {
        line(&mut text, CLOSED);
    }
    for side in &comparison.sides {
        for (name, value) in side.sum.total.activity.rows() {
            line(&mut text, &format!("{}: {name}: {value}", side.label));
        }
    }
    for why in comparison.warnings() {
        line(&mut text, &format!("warning: {why}"));
    }
    text
}

/// The result in sentences.
pub fn summary(comparison: &Comparison) -> Vec<String> {
    let [one, other] = comparison.labels();
    let (Some(rate), Some(p50), Some(p99)) =
        (comparison.ratios(THROUGHPUT), comparison.ratios(P50), comparison.ratios(P99))
    else {
        return Vec::new();
    };
    let times = |spread: &Spread| format!("{} x", ratio(spread.median));
    let of_other = |spread: &Spread| format!("{} {other}'s ({})", times(spread), format_spread(spread));
    let (mut sentences, decisive) = match comparison.sides[0].settings.rate {
        None => {
            let first = format!("{one} is {} as fast as {other} ({}).", times(&rate), format_spread(&rate));
            let second = format!("Its p50 is {}, its p99 {}.", of_other(&p50), of_other(&p99));
            (vec![first, second], rate)
        }
        Some(wanted) => {
            let first = format!("At {wanted} calls a second each, {one}'s p99 is {}.", of_other(&p99));
            let second = format!("Its p50 is {}, its throughput {}.", of_other(&p50), of_other(&rate));
            (vec![first, second], p99)
        }
    };
    let rounds = comparison.rounds();
    if decisive.may_be(1.0) {
        sentences.push("No clear difference: the range of ratios includes 1.".to_owned());
    } else if decisive.interval.is_none() && rounds > 1 {
        let percent = 100.0 * 0.5f64.powi(rounds as i32 - 1);
        sentences.push(format!(
            "With no real difference, {rounds} rounds would still agree by chance in {percent:.0} % of cases."
        ));
    }
    sentences
}

/// Explains how the ratios were computed.
pub fn explanation(comparison: &Comparison) -> String {
    let rounds = comparison.rounds();
    if rounds == 1 {
        return "One round has no spread: the difference may be chance.".to_owned();
    }
    let ratios = format!("Each ratio is the median of {rounds} rounds' ratios");
    match comparison.ratios(THROUGHPUT).and_then(|spread| spread.interval) {
        Some(interval) => format!(
            "{ratios}; the last column is its {:.1} % confidence interval (sign test, assumes independent \
             rounds).",
            100.0 * interval.level
        ),
        None => {
            format!("{ratios}, shown with their range (with 6 or more rounds also a confidence interval).")
        }
    }
}

/// The confidence interval, or the range if there is none.
fn format_spread(spread: &Spread) -> String {
    let (low, high) = spread.interval.map_or((spread.min, spread.max), |of| (of.low, of.high));
    range(low, high, "to")
}

fn range(low: f64, high: f64, between: &str) -> String {
    format!("{} {between} {}", ratio(low), ratio(high))
}

/// Formats a ratio with three significant digits and at most four decimals.
pub fn ratio(value: f64) -> String {
    if value >= 0.9995 {
        units::digits(value)
    } else if value >= 0.09995 {
        format!("{value:.3}")
    } else {
        format!("{value:.4}")
    }
}

fn line(text: &mut String, line: &str) {
    // Writing to a string cannot fail.
    let _ = writeln!(text, "{line}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::side::tests::comparison;
    use crate::report::tests::parsed;

    #[test]
    fn ratios_have_three_digits() {
        let formatted = [123.4, 8.123, 1.0, 0.99949, 0.1312, 0.0131, 0.0].map(ratio);
        assert_eq!(formatted, ["123", "8.12", "1.00", "0.999", "0.131", "0.0131", "0.0000"]);
    }

    #[test]
    fn the_header_shows_both_values_if_they_differ() {
        let settings = parsed("--compare etcd@b:2 --rounds 3 --duration 5s --warmup 1s --preload");
        let text = header(&settings, &settings.compare.clone().expect("--compare was given"));
        for part in
            ["endpoints    a:1 | b:2\n", "target       kv | etcd\n", "workload     put\n", "about 42 s"]
        {
            assert!(text.contains(part), "{part} is not in\n{text}");
        }
        assert!(!text.contains("hgrm") && !text.contains("interval log"), "{text}");
    }

    #[test]
    fn a_round_is_a_line() {
        let text = round_line(&comparison("", &[[800, 100], [850, 100]]));
        assert!(text.lines().count() == 1 && text.trim_end().chars().count() <= 80, "{text}");
        assert!(text.contains("2 of 5") && text.contains("850 /s") && text.contains("8.50 x"), "{text}");
    }

    #[test]
    fn a_comparison_in_words() {
        let text = table(&comparison("--rounds 3", &[[800, 100], [900, 100], [700, 100]]));
        for part in [
            "kv is 8.00 x as fast as etcd (7.00 to 9.00).",
            "Its p50 is 8.00 x etcd's",
            "7.00 .. 9.00",
            "median of 3 rounds",
            "closed loop",
            "errors           0.000 %     0.000 %",
        ] {
            assert!(text.contains(part), "{part} is not in\n{text}");
        }
        assert!(!text.contains("% CI") && !text.contains("No clear difference"), "{text}");
        assert!(text.lines().all(|line| line.trim_end() == line), "{text}");
    }

    #[test]
    fn six_rounds_have_an_interval() {
        let text = table(&comparison("--rounds 6", &[[800, 1000]; 6]));
        let table = text.lines().skip(3).take(9);
        assert!(table.clone().count() == 9 && table.clone().all(|line| line.chars().count() <= 80), "{text}");
        assert!(text.contains("96.9 % CI") && text.contains("96.9 % confidence interval"), "{text}");
        assert!(text.contains("kv is 0.800 x as fast as etcd (0.800 to 0.800)."), "{text}");
    }

    #[test]
    fn a_range_that_includes_1_is_no_difference() {
        let text = notes(&comparison("--rounds 2", &[[100, 101], [101, 100]]));
        assert!(text.contains("No clear difference"), "{text}");
        let one = notes(&comparison("--rounds 1", &[[100, 50]]));
        assert!(one.contains("One round has no spread"), "{one}");
        let open = notes(&comparison("--rounds 2 --rate 500", &[[100, 50], [100, 50]]));
        assert!(
            open.contains("At 500 calls a second each, kv's p99 is 1.98 x etcd's (1.98 to 1.98)."),
            "{open}"
        );
        assert!(!open.contains("closed loop") && !open.contains("No clear difference"), "{open}");
    }
}
