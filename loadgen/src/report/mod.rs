//! The results of a run: the submodules record them (see [`record`]) and write them in each format.
//!
//! This file has the human-readable output: a progress line per second, and the table at the end. See
//! [`header`] for the part before the run.
//!
//! Invariant: standard output holds only the result, as a table or as one JSON object. Everything else goes
//! to standard error, with JSON output also the notes such as loadgen's CPU usage.

pub mod activity_results;
pub mod header;
pub mod hgrm;
pub mod host;
pub mod html;
pub mod interval_log;
pub mod json;
pub mod live;
pub mod monitor;
pub mod outcome_counts;
pub mod record;
pub mod series;
pub mod units;
pub mod usage;
pub mod warnings;

use std::fmt::Write as _;

use hdrhistogram::Histogram;

use crate::args::{Kind, Settings, Target, Workload};
use crate::report::record::{Interval, Measurement, quantile_ns, stat_ns};
use crate::report::units::time_ms;
use crate::report::usage::{busiest, cpu_us_per_operation};

/// The reported quantiles with their names.
pub const QUANTILES: [(&str, f64); 5] =
    [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99_9", 0.999), ("p99_99", 0.9999)];

/// The note on every closed-loop result.
pub const CLOSED: &str = "closed loop: latency hides stalls of the server (coordinated omission); use --rate";

/// A run's settings with its result.
#[derive(Clone, Copy, Debug)]
pub struct Report<'a> {
    pub settings: &'a Settings,
    pub measurement: &'a Measurement,
}

/// The progress line of an interval that lasted `interval_s` and ended `elapsed_s` after the start.
pub fn progress(elapsed_s: f64, interval_s: f64, interval: &Interval) -> String {
    let throughput = interval.latency_ns.len() as f64 / interval_s;
    let at = |quantile| time_ms(quantile_ns(&interval.latency_ns, quantile));
    let (p50, p99, errors) = (at(0.5), at(0.99), interval.errors);
    format!("{elapsed_s:6.0} s {throughput:10.0} op/s  errors {errors:6}  p50 {p50:>12}  p99 {p99:>12}")
}

impl Report<'_> {
    /// The table printed at the end.
    pub fn table(&self) -> String {
        let Self { settings, measurement } = *self;
        let mut text = String::new();
        row(&mut text, "target", &settings.target.to_string());
        row(&mut text, "workload", &settings.workload.to_string());
        match settings.rate {
            None => row(&mut text, "pace", CLOSED),
            Some(rate) => row(&mut text, "pace", &format!("open loop, target rate {rate} op/s")),
        }
        row(&mut text, "duration", &format!("{:.3} s", measurement.duration_s));
        row(&mut text, "operations", &measurement.total.operations().to_string());
        row(&mut text, "throughput", &format!("{:.1} op/s", measurement.throughput_per_s()));
        text.push_str(&self.notes());
        self.write_times(&mut text);
        self.write_operations(&mut text);
        text
    }

    /// Appends the statistics of latency and service time, side by side.
    fn write_times(&self, text: &mut String) {
        let latency_ns = self.measurement.total.latency_ns();
        let service_ns = self.measurement.total.service_ns();
        line(text, &format!("{:<12} {:>12}    {:>12}", "", "latency", "service time"));
        let mut add_row = |name: &str, of: &dyn Fn(&Histogram<u64>) -> f64| {
            let (latency, service) = (stat_ns(&latency_ns, of), stat_ns(&service_ns, of));
            line(text, &format!("  {name:<10} {:>15} {:>15}", time_ms(latency), time_ms(service)));
        };
        add_row("min", &|times| times.min() as f64);
        add_row("mean", &|times| times.mean());
        for (name, quantile) in QUANTILES {
            add_row(&name.replace('_', "."), &|times| times.value_at_quantile(quantile) as f64);
        }
        add_row("max", &|times| times.max() as f64);
    }

    /// Appends a row for each operation type, if there are several.
    fn write_operations(&self, text: &mut String) {
        let total = &self.measurement.total;
        if total.by_operation().count() < 2 {
            return;
        }
        let heads = ["operations", "p50 ms", "p99 ms", "p99.9 ms", "max ms", "service p99"];
        let heads = heads.map(|head| format!("{head:>12}")).concat();
        line(text, &format!("{:<12} {heads}", "operation"));
        for (name, kind) in total.by_operation() {
            let at = |quantile| kind.latency_ns.value_at_quantile(quantile) as f64;
            let service = kind.service_ns.value_at_quantile(0.99) as f64;
            let times = [at(0.5), at(0.99), at(0.999), kind.latency_ns.max() as f64, service];
            let times = times.map(|ns| format!("{:12.3}", ns / 1e6)).concat();
            line(text, &format!("  {name:<10} {:12}{times}", kind.latency_ns.len()));
        }
    }

    /// Everything but the main numbers: errors by kind, missing keys, late calls, loadgen's CPU usage and
    /// warnings. Part of the table; with JSON output it goes to standard error.
    pub fn notes(&self) -> String {
        let (settings, total) = (self.settings, &self.measurement.total);
        let mut text = String::new();
        match settings.target {
            Target::Kv | Target::Pipeline | Target::Batch | Target::Clerk | Target::Etcd => {
                row(&mut text, "not found", &total.not_found.to_string());
            }
            Target::Health => {}
        }
        if settings.workload.has(Kind::Cas) {
            row(&mut text, "conflicts", &total.outcomes.conflicts.to_string());
        }
        if settings.workload.has(Kind::Scan) {
            row(&mut text, "rows", &format!("{} scanned", total.outcomes.rows));
        }
        if settings.rate.is_some() {
            let percent = total.late_percent();
            let late = format!("{} ({percent:.3} %) sent more than 1 ms late", total.late);
            row(&mut text, "late", &late);
        }
        let (failures, percent) = (total.failures(), total.errors_percent());
        row(
            &mut text,
            "errors",
            &format!("{failures} ({percent:.3} %), {} of them timeouts", total.timeouts()),
        );
        for (kind, count) in &total.errors {
            line(&mut text, &format!("  {count:>10} {kind}"));
        }
        for (name, times) in [("  failed after", &total.error_ns), ("  timed out after", &total.timeout_ns)] {
            if !times.is_empty() {
                let (p50, max) = (times.value_at_quantile(0.5) as f64 / 1e6, times.max() as f64 / 1e6);
                line(&mut text, &format!("{name:<17} p50 {p50:.3} ms, max {max:.3} ms"));
            }
        }
        for (name, value) in total.activity.rows() {
            row(&mut text, name, &value);
        }
        let busiest = busiest(&total.usage);
        let (busy, waited) = (busiest.busy_percent(), busiest.waited_percent());
        let cost = cpu_us_per_operation(&total.usage);
        let own = format!("{cost:.2} us/op; busiest thread ran {busy:.0} %, waited {waited:.0} %");
        row(&mut text, "own CPU", &own);
        for why in warnings::of_report(settings, total) {
            row(&mut text, "warning", &why);
        }
        if let Some(audit) = &total.audit {
            text.push_str(&audit.text());
        }
        text
    }

    /// Returns an error with the reason if the run counts as failed.
    pub fn verdict(&self) -> Result<(), String> {
        let operations = self.measurement.total.operations();
        if operations == 0 {
            return Err("no measured operation succeeded".into());
        }
        if let Some(audit) = &self.measurement.total.audit {
            audit.verdict()?;
        }
        if self.settings.workload == Workload::Load {
            let missing = self.settings.keys - operations.min(self.settings.keys);
            return if missing == 0 { Ok(()) } else { Err(format!("{missing} keys could not be written")) };
        }
        let percent = self.measurement.total.errors_percent();
        let percent_max = self.settings.errors_max_percent;
        if percent > percent_max {
            return Err(format!("{percent:.3} % of the measured calls failed, more than {percent_max} %"));
        }
        Ok(())
    }
}

/// Appends a name and its value.
fn row(text: &mut String, name: &str, value: &str) {
    line(text, &format!("{name:<12} {value}"));
}

/// Appends a line.
fn line(text: &mut String, line: &str) {
    // Writing to a string cannot fail.
    let _ = writeln!(text, "{line}");
}

#[cfg(test)]
pub mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::Args;
    use crate::protocol::method::Method;
    use crate::protocol::status::ErrorKind;
    use crate::report::host::Host;
    use crate::report::outcome_counts::OutcomeCounts;
    use crate::report::record::Total;
    use crate::report::series::Series;
    use crate::report::usage::Usage;

    /// Parses a command line.
    pub fn parsed(line: &str) -> Settings {
        let words = ["loadgen", "--endpoints", "a:1"].into_iter().chain(line.split_whitespace());
        Settings::check(Args::parse_from(words)).expect("good settings")
    }

    /// Puts with latencies of 0.1 ms, 0.2 ms and so on; half of each is service time.
    pub fn measurement(operations: u64, duration_s: f64) -> Measurement {
        let mut total = Total { finished: operations, ..Total::default() };
        for i in 1..=operations {
            total.succeed(Method::Put.row(), i * 100_000, i * 50_000);
        }
        Measurement {
            total,
            duration_s,
            series: Series::default(),
            log_error: None,
            server_info: None,
            host: Host::default(),
        }
    }

    #[test]
    fn a_run_without_calls_is_reported() {
        let (settings, measurement) = (parsed(""), measurement(0, 0.0));
        let report = Report { settings: &settings, measurement: &measurement };
        let json = crate::report::json::of(&report);
        assert_eq!(json["throughput_per_s"], 0.0);
        assert!(
            ["min", "mean", "p50", "max"].iter().all(|name| json["latency_us"][name].is_null()),
            "{json}"
        );
        assert!(
            report.table().contains("  p99.99                   -               -\n"),
            "{}",
            report.table()
        );
        assert!(report.verdict().is_err());
    }

    #[test]
    fn verdicts() {
        let verdict = |line: &str, operations, errors| {
            let (settings, mut measurement) = (parsed(line), measurement(operations, 1.0));
            measurement.total.fail(ErrorKind::ConnectionLost, errors, 1);
            Report { settings: &settings, measurement: &measurement }.verdict()
        };
        assert!(verdict("", 1000, 10).is_ok());
        assert!(verdict("", 1000, 11).is_err());
        assert!(verdict("--errors-max-percent 50", 1000, 999).is_ok());
        assert!(verdict("--load --keys 100", 100, 500).is_ok());
        assert!(verdict("--load --keys 100", 99, 0).is_err());
    }

    #[test]
    fn cpu_usage_is_reported_with_a_warning_if_it_is_high() {
        let notes_for = |cpu_ns, waited_ns| {
            let (settings, mut measurement) = (parsed(""), measurement(10, 1.0));
            measurement.total.usage.push(Usage { cpu_ns, waited_ns, wall_ns: 1_000_000, operations: 100 });
            let report = Report { settings: &settings, measurement: &measurement };
            assert!(report.table().contains(&report.notes()));
            report.notes()
        };
        let notes = notes_for(250_000, 0);
        assert!(
            notes.contains("2.50 us/op; busiest thread ran 25 %") && !notes.contains("warning"),
            "{notes}"
        );
        assert!(notes_for(950_000, 0).contains("warning      loadgen is the bottleneck"));
        assert!(notes_for(500_000, 450_000).contains("too few cores"));
    }

    #[test]
    fn the_table_has_both_times_and_a_row_per_operation() {
        let (settings, mut measurement) = (parsed("--workload mixed:50"), measurement(1000, 1.0));
        let report = |measurement: &Measurement| Report { settings: &settings, measurement }.table();
        let text = report(&measurement);
        assert!(text.contains("  p50              50.004 ms       25.002 ms\n"), "{text}");
        assert!(text.contains(CLOSED) && !text.contains("\noperation "), "{text}");
        measurement.total.succeed(Method::Get.row(), 7_000_000, 7_000_000);
        measurement.total.fail(ErrorKind::Timeout, 2, 5_000_000_000);
        let text = report(&measurement);
        assert!(text.contains("\n  get                   1       7.000"), "{text}");
        assert!(text.contains("2 of them timeouts") && text.contains("timed out after p50 50"), "{text}");
    }

    #[test]
    fn conflicts_and_rows_are_reported() {
        let notes = |line: &str| {
            let (settings, mut measurement) = (parsed(line), measurement(10, 1.0));
            measurement.total.outcomes = OutcomeCounts { conflicts: 3, rows: 50, empty_scans: 0 };
            Report { settings: &settings, measurement: &measurement }.notes()
        };
        assert!(notes("--workload cas").contains("conflicts    3\n"));
        assert!(notes("--workload ycsb-e").contains("rows         50 scanned\n"));
        let put = notes("");
        assert!(!put.contains("conflicts") && !put.contains("rows"), "{put}");
    }

    #[test]
    fn a_progress_line() {
        let latency_ns = measurement(2000, 1.0).total.latency_ns();
        let interval = Interval { latency_ns, errors: 1, ..Interval::default() };
        let text = progress(3.0, 1.0, &interval);
        assert_eq!(text, "     3 s       2000 op/s  errors      1  p50   100.008 ms  p99   198.050 ms");
        let text = progress(4.0, 1.0, &Interval::default());
        assert_eq!(text, "     4 s          0 op/s  errors      0  p50            -  p99            -");
    }
}
