//! Reasons to doubt a result, such as a load generator that was short of CPU or sent calls late.
//!
//! They appear in every report, and in the live view as they happen, so that it is visible when loadgen
//! itself is the bottleneck.

use crate::args::{Settings, Target};
use crate::report::record::Total;
use crate::report::series::Point;
use crate::report::usage::{BUSY_PERCENT_MAX, Usage, busiest};

/// Percentage of late calls above which a warning appears.
const LATE_PERCENT_MAX: f64 = 1.0;

/// Percentage of calls without an effect above which a warning appears.
const NO_EFFECT_PERCENT_MAX: f64 = 10.0;

/// Reported percentiles, with the percentage of calls above each.
const QUANTILES: [(&str, f64); 4] = [("p50", 50.0), ("p90", 10.0), ("p99", 1.0), ("p99.9", 0.1)];

/// The first percentile that is lower than what clients experienced, given the percentage of failed calls.
/// Above it there are more failed calls than successful ones.
pub fn first_understated_percentile(errors_percent: f64) -> Option<&'static str> {
    QUANTILES.into_iter().find(|(_, above)| errors_percent > *above).map(|(name, _)| name)
}

/// All warnings for the report of a run.
pub fn of_report(settings: &Settings, total: &Total) -> Vec<String> {
    let mut warnings = of_run(settings, total);
    if total.is_interrupted {
        warnings.insert(0, "the run was interrupted: the result covers only the time until then".to_owned());
    }
    let percent = total.errors_percent();
    if let Some(name) = first_understated_percentile(percent) {
        warnings.push(format!(
            "{percent:.2} % of the calls failed and are missing from the latencies: percentiles from {name} \
             up are too low"
        ));
    }
    warnings.extend(of_no_effect(total));
    warnings.extend(of_missing_batch(settings, total).map(str::to_owned));
    warnings
}

/// The cause of the failures, if a server lacks the call of `--target batch`.
pub fn of_missing_batch(settings: &Settings, total: &Total) -> Option<&'static str> {
    let is_missing = settings.target == Target::Batch && total.errors.keys().any(|it| it.is_unimplemented());
    is_missing.then_some(
        "a server does not implement Batch: --target batch needs distribKV 0.4.0 or later; use --target \
         pipeline with earlier nodes",
    )
}

/// Warnings for calls that succeeded with less work than the workload intends.
pub fn of_no_effect(total: &Total) -> Vec<String> {
    let mut warnings = Vec::new();
    let [not_found, conflicts] = total.no_effect_percent();
    if not_found > NO_EFFECT_PERCENT_MAX {
        warnings.push(format!("{not_found:.0} % of the calls found no key, which is less work (--preload)"));
    }
    if conflicts > NO_EFFECT_PERCENT_MAX {
        warnings.push(format!("{conflicts:.0} % of the calls failed their comparison and wrote nothing"));
    }
    warnings
}

/// Warnings for a run that concern loadgen, its machine and the connections, but not the server's responses.
pub fn of_run(settings: &Settings, total: &Total) -> Vec<String> {
    let mut warnings: Vec<String> = of_usage(&busiest(&total.usage)).into_iter().collect();
    if total.unconnected > 0 {
        warnings.push(format!(
            "{} connections could not be made: the result lacks the throughput of their nodes",
            total.unconnected
        ));
    }
    if total.lost > 0 {
        warnings.push(format!(
            "{} connections were lost and stayed down for a second or until the end: the result lacks the \
             throughput of their nodes",
            total.lost
        ));
    }
    let calls = (total.operations() + total.failures()).max(1) as f64;
    let percent = |late: u64| 100.0 * late as f64 / calls;
    let (no_place, no_stream) = (percent(total.late_no_place), percent(total.late_no_stream));
    let own = percent(total.late - total.late_no_place - total.late_no_stream);
    if own > LATE_PERCENT_MAX {
        warnings.push(format!(
            "loadgen sent {own:.1} % of the calls more than 1 ms late, although connections had capacity: it \
             may lack CPU time"
        ));
    }
    if no_place > LATE_PERCENT_MAX {
        let calls = match settings.clients {
            Some(_) => "all calls of a client's share".to_owned(),
            None => format!("all {} calls", settings.in_flight),
        };
        warnings.push(format!(
            "the target rate was not reached: {no_place:.1} % of the calls were sent more than 1 ms late \
             because {calls} of --in-flight were outstanding; their latency includes the wait"
        ));
    }
    if no_stream > LATE_PERCENT_MAX {
        warnings.push(format!(
            "the target rate was not reached: {no_stream:.1} % of the calls were sent more than 1 ms late \
             because no connection had a free stream (--connections); their latency includes the wait"
        ));
    }
    warnings
}

/// Warnings for an interval while a run is in progress.
pub fn of_point(point: &Point) -> Vec<String> {
    let mut warnings: Vec<String> = of_usage(&point.usage).into_iter().collect();
    // A call that was sent late may end in a later interval.
    let calls = (point.operations + point.errors).max(point.late).max(1) as f64;
    let percent = 100.0 * point.late as f64 / calls;
    if percent > LATE_PERCENT_MAX {
        warnings.push(format!("{percent:.0} % of the calls were sent more than 1 ms late"));
    }
    warnings
}

/// The warning for a thread that was short of CPU.
fn of_usage(usage: &Usage) -> Option<String> {
    let (busy, waited) = (usage.busy_percent(), usage.waited_percent());
    if busy > BUSY_PERCENT_MAX {
        Some(format!("loadgen is the bottleneck: one of its threads ran {busy:.0} % of the time (--threads)"))
    } else if busy + waited > BUSY_PERCENT_MAX {
        let spent = busy + waited;
        Some(format!(
            "loadgen had too few cores: one of its threads ran or waited for a core {spent:.0} % of the time"
        ))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::Args;
    use crate::protocol::method::Method;
    use crate::protocol::status::ErrorKind;
    use crate::report::record::Interval;

    fn settings() -> Settings {
        let words = ["loadgen", "--endpoints", "a:1", "--rate", "100", "--in-flight", "7"];
        Settings::check(Args::parse_from(words)).expect("good settings")
    }

    fn total(calls: u64, late: u64, late_no_place: u64, late_no_stream: u64) -> Total {
        let mut total = Total { late, late_no_place, late_no_stream, ..Total::default() };
        (0..calls).for_each(|_| total.succeed(Method::Put.row(), 1000, 1000));
        total
    }

    #[test]
    fn late_calls_are_reported_by_cause() {
        assert!(of_run(&settings(), &total(1000, 10, 0, 0)).is_empty());
        let own = of_run(&settings(), &total(1000, 31, 20, 0));
        assert!(own.len() == 2 && own[0].contains("1.1 %") && own[1].contains("2.0 %"), "{own:?}");
        let behind = of_run(&settings(), &total(1000, 500, 500, 0));
        assert!(behind.len() == 1 && behind[0].contains("all 7 calls"), "{behind:?}");
        let crowded = of_run(&settings(), &total(1000, 500, 0, 495));
        assert!(crowded.len() == 1 && crowded[0].contains("49.5 %"), "{crowded:?}");
        assert!(crowded[0].contains("--connections"), "{crowded:?}");
    }

    #[test]
    fn failed_calls_and_calls_without_an_effect_are_reported() {
        let of = |change: fn(&mut Total)| {
            let mut total = total(1000, 0, 0, 0);
            change(&mut total);
            assert!(of_run(&settings(), &total).is_empty(), "the server's responses cause no such warning");
            of_report(&settings(), &total)
        };
        assert!(of(|_| {}).is_empty());
        let failed = of(|total| *total.errors.entry(ErrorKind::Timeout).or_default() += 5);
        assert!(
            failed.len() == 1 && failed[0].contains("0.50 %") && failed[0].contains("p99.9"),
            "{failed:?}"
        );
        let missing = of(|total| total.not_found = 900);
        assert!(missing.len() == 1 && missing[0].contains("90 %"), "{missing:?}");
        let refused = of(|total| total.outcomes.conflicts = 700);
        assert!(refused.len() == 1 && refused[0].contains("70 %"), "{refused:?}");
    }

    #[test]
    fn missing_connections_are_reported() {
        let warnings = of_run(&settings(), &Total { unconnected: 2, ..Total::default() });
        assert!(
            warnings.len() == 1 && warnings[0].starts_with("2 connections could not be made"),
            "{warnings:?}"
        );
        let warnings = of_run(&settings(), &Total { lost: 3, ..Total::default() });
        assert!(warnings.len() == 1 && warnings[0].starts_with("3 connections were lost"), "{warnings:?}");
    }

    #[test]
    fn a_thread_short_of_cpu_is_reported() {
        let warning = |cpu_ns, waited_ns| {
            let mut total = total(10, 0, 0, 0);
            total.usage.push(Usage { cpu_ns, waited_ns, wall_ns: 1000, operations: 10 });
            of_run(&settings(), &total).concat()
        };
        assert!(warning(950, 0).contains("is the bottleneck: one of its threads ran 95 %"));
        assert!(warning(500, 450).contains("too few cores"));
        assert_eq!(warning(500, 100), "");
    }

    #[test]
    fn warnings_appear_during_the_run() {
        let usage = Usage { cpu_ns: 95, waited_ns: 0, wall_ns: 100, operations: 1 };
        let interval = Interval { late: 1, usage, ..Interval::default() };
        let point = Point::of(&interval, 0.0, 1.0, false);
        assert_eq!(of_point(&point).len(), 2);
        assert_eq!(of_point(&Point::of(&Interval::default(), 0.0, 1.0, false)), Vec::<String>::new());
    }
}
