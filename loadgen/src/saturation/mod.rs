//! Searches for the saturation point: the highest rate at which the latency stays within a limit
//! (`--find-max`).
//!
//! ```text
//! closed loop: maximum throughput ─► trials in an open loop, each at a fixed rate ─► highest rate that holds
//! ```
//! A latency is only meaningful at a known rate, and in a closed loop each call waits for the previous one,
//! so a slow server lowers the rate. The trials therefore run in an open loop, where the latency of a call
//! counts from its scheduled start. [`Search`] chooses the rate of each trial.
//!
//! A trial holds if its latencies are within the limits, its errors are within `--errors-max-percent`, and
//! its rate was reached. If the rate was not reached, a backlog was growing, and the trial was too short for
//! it to exceed the limit. A shortage in loadgen itself, such as too little CPU, can only increase the
//! measured latencies. Such a trial can still hold; if it fails, the report says that loadgen may be the
//! cause.
//!
//! Invariants:
//! - Every trial is reported, as a line while the search runs and in the result, with the reason if it
//!   failed.
//! - The resulting rate has held in a trial of twice the duration.
//!
//! The search runs on the supervisor's thread, like a single run (see [`mod@run`]).

pub mod page;
pub mod report;
mod search;

use std::process::ExitCode;
use std::sync::Arc;

use tokio::sync::watch;

use crate::args::{FindMax, Limits, Output, Settings};
use crate::multi_run::{self, Stop};
use crate::output;
use crate::protocol::control::ServerInfo;
use crate::report::header::{self, header};
use crate::report::host::Host;
use crate::report::record::{Measurement, quantile_ns, stat_ns};
use crate::report::{units, warnings};
use crate::run::{self, EXIT_FAILED, Reached, RunError};
use search::{Next, Search};

/// A trial must reach this share of its target rate.
const THROUGHPUT_SHARE_MIN: f64 = 0.98;
/// Factor by which a confirmation is longer than a probe.
const CONFIRM_DURATION_FACTOR: u32 = 2;

/// Runs the search and prints its result. Returns the exit status.
pub fn run(settings: Settings, find_max: &FindMax) -> ExitCode {
    output::write_stderr(header(&settings, &Host::here()));
    output::write_stderr(header::row("limit", &find_max.limits.to_string()));
    let settings = Arc::new(settings);
    let runtime = match run::runtime() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::log(error);
            return ExitCode::from(EXIT_FAILED);
        }
    };
    let (findings, ended) = runtime.block_on(async {
        let stopped = multi_run::stop_signal();
        find(&settings, find_max, stopped, &mut print_progress).await
    });
    finish(&findings, &ended)
}

/// Progress of a search.
#[derive(Clone, Copy, Debug)]
pub enum Progress<'a> {
    /// The cluster answered; the server's version, if it reports one.
    Reached(Option<&'a ServerInfo>),
    /// The keys are loaded, if `--preload` was given, and the first trial starts.
    Started,
    /// A trial has finished.
    TrialDone(&'a Trial),
}

fn print_progress(step: Progress<'_>) {
    match step {
        Progress::Reached(server_info) => {
            output::write_stderr(header::row("server", &header::server(server_info)))
        }
        Progress::Started => output::write_stderr(header::row("trial", &report::column_titles())),
        Progress::TrialDone(trial) => {
            output::write_stderr(header::row(trial.kind.name(), &report::trial_line(trial)))
        }
    }
}

/// The purpose of a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Measures the maximum throughput, in a closed loop and without a limit.
    Ceiling,
    /// Tests whether a rate holds.
    Probe,
    /// Tests whether a rate also holds in a longer trial.
    Confirm,
}

impl Kind {
    /// The name in reports and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ceiling => "closed loop",
            Self::Probe => "probe",
            Self::Confirm => "confirm",
        }
    }
}

/// The result of a trial.
#[derive(Clone, Debug)]
pub struct Trial {
    pub kind: Kind,
    /// The target rate in calls per second; `None` in the closed loop.
    pub rate: Option<u64>,
    /// Successful calls per second.
    pub throughput_per_s: f64,
    /// The median and the limited latencies, by name, in nanoseconds.
    pub times_ns: Vec<(String, f64)>,
    /// Latencies at the percentiles of [`CHARTED`], in nanoseconds.
    pub charted_ns: [f64; CHARTED.len()],
    /// Failed calls in percent of all calls.
    pub errors_percent: f64,
    /// Whether the trial held; the error says why not. The closed loop always holds.
    pub verdict: Result<(), String>,
    /// A shortage in loadgen itself that may have increased the latencies.
    pub warning: Option<String>,
}

/// The percentiles that the chart shows.
pub const CHARTED: [(&str, f64); 3] = [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999)];

/// A search: its trials and its result.
#[derive(Debug)]
pub struct Findings {
    /// The settings of the whole search.
    pub settings: Arc<Settings>,
    pub limits: Limits,
    /// The trials, in the order in which they ran.
    pub trials: Vec<Trial>,
    /// The highest confirmed rate.
    pub confirmed_rate: Option<u64>,
    /// The run that the report shows in full: the confirmed trial, or else the last one.
    pub reported: Option<ReportedRun>,
    /// Whether a signal ended the search early.
    pub is_interrupted: bool,
}

/// A run and its settings.
#[derive(Debug)]
pub struct ReportedRun {
    pub settings: Arc<Settings>,
    pub measurement: Measurement,
}

/// How a search ended.
#[derive(Debug)]
pub enum Ended {
    /// It ran to its end.
    Completed,
    /// It was interrupted.
    Interrupted,
    Failed(RunError),
}

impl From<Stop> for Ended {
    fn from(stop: Stop) -> Self {
        match stop {
            Stop::Interrupted => Self::Interrupted,
            Stop::Failed(error) => Self::Failed(error),
        }
    }
}

/// Searches for the highest rate. `stopped` interrupts the search, and `progress` is called after each step.
pub async fn find(
    settings: &Arc<Settings>,
    find_max: &FindMax,
    mut stopped: watch::Receiver<bool>,
    progress: &mut dyn FnMut(Progress<'_>),
) -> (Findings, Ended) {
    let (settings, limits) = (Arc::clone(settings), find_max.limits.clone());
    let mut findings = Findings {
        settings,
        limits,
        trials: Vec::new(),
        confirmed_rate: None,
        reported: None,
        is_interrupted: false,
    };
    let ended = match run_search(&mut findings, find_max, &mut stopped, progress).await {
        Ok(()) => Ended::Completed,
        Err(stop) => stop.into(),
    };
    findings.is_interrupted = matches!(ended, Ended::Interrupted);
    (findings, ended)
}

async fn run_search(
    findings: &mut Findings,
    find_max: &FindMax,
    stopped: &mut watch::Receiver<bool>,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<(), Stop> {
    let Reached { routing, server_info, .. } = multi_run::reach(&findings.settings, stopped).await?;
    progress(Progress::Reached(server_info.as_ref()));
    if findings.settings.preload {
        run::preload(&findings.settings, routing).await?;
    }
    progress(Progress::Started);
    let (ceiling_per_s, _) = run_trial(findings, Kind::Ceiling, None, stopped, progress).await?;
    let mut search = Search::new(ceiling_per_s);
    loop {
        let (kind, rate) = match search.next() {
            Next::Probe { rate, .. } => (Kind::Probe, Some(rate)),
            Next::Confirm { rate } => (Kind::Confirm, Some(rate)),
            Next::End(confirmed_rate) => {
                findings.confirmed_rate = confirmed_rate;
                return Ok(());
            }
        };
        multi_run::pause(find_max.pause, stopped).await?;
        let (_, holds) = run_trial(findings, kind, rate, stopped, progress).await?;
        search.record(holds);
    }
}

/// Runs a trial and adds it to the findings. Returns its throughput and whether it held.
async fn run_trial(
    findings: &mut Findings,
    kind: Kind,
    rate: Option<u64>,
    stopped: &mut watch::Receiver<bool>,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<(f64, bool), Stop> {
    let settings = Arc::new(trial_settings(&findings.settings, kind, rate).for_run(findings.trials.len()));
    let measurement = multi_run::measure(&settings, stopped).await?;
    let trial = evaluate(&findings.limits, kind, rate, &settings, &measurement);
    let outcome = (trial.throughput_per_s, trial.verdict.is_ok());
    progress(Progress::TrialDone(&trial));
    findings.trials.push(trial);
    findings.reported = Some(ReportedRun { settings, measurement });
    Ok(outcome)
}

/// The settings of a trial.
fn trial_settings(all: &Settings, kind: Kind, rate: Option<u64>) -> Settings {
    let times = if kind == Kind::Confirm { CONFIRM_DURATION_FACTOR } else { 1 };
    let of_trials = all.find_max.as_ref().map(|find_max| find_max.in_flight);
    Settings {
        rate,
        in_flight: rate.and(of_trials).unwrap_or(all.in_flight),
        duration: all.duration * times,
        preload: false,
        quiet: true,
        find_max: None,
        ..all.without_files()
    }
}

/// Evaluates a finished run.
fn evaluate(
    limits: &Limits,
    kind: Kind,
    rate: Option<u64>,
    settings: &Settings,
    measurement: &Measurement,
) -> Trial {
    let (latency_ns, failures) = (measurement.total.latency_ns(), measurement.total.failures());
    let mut times_ns = vec![("p50".to_owned(), quantile_ns(&latency_ns, 0.5))];
    for limit in limits.iter().filter(|limit| limit.name() != "p50") {
        times_ns.push((limit.name(), stat_ns(&latency_ns, |times| limit.of(times, failures))));
    }
    let verdict = rate.map_or(Ok(()), |rate| verdict(limits, rate, settings, measurement));
    Trial {
        kind,
        rate,
        throughput_per_s: measurement.throughput_per_s(),
        times_ns,
        charted_ns: CHARTED.map(|(_, quantile)| quantile_ns(&latency_ns, quantile)),
        errors_percent: measurement.total.errors_percent(),
        verdict,
        warning: warnings::of_run(settings, &measurement.total).into_iter().next(),
    }
}

/// Checks whether a rate held; the error says why not.
fn verdict(limits: &Limits, rate: u64, settings: &Settings, measurement: &Measurement) -> Result<(), String> {
    let (total, latency_ns) = (&measurement.total, measurement.total.latency_ns());
    let percent = total.errors_percent();
    if percent > settings.errors_max_percent {
        return Err(format!("{percent:.1} % of the calls failed"));
    }
    if total.operations() == 0 {
        return Err("no call was answered".to_owned());
    }
    let exceeded = limits.iter().find_map(|limit| {
        let ns = limit.of(&latency_ns, total.failures());
        let latency = if ns.is_finite() { units::time(ns) } else { "unbounded (calls failed)".to_owned() };
        (!limit.allows(ns)).then(|| format!("{} is {latency}", limit.name()))
    });
    if let Some(why) = exceeded {
        return Err(why);
    }
    // Random arrivals can be fewer than the rate requires.
    let due = (rate as f64).min((total.operations() + total.failures()) as f64 / measurement.duration_s);
    let reached = measurement.throughput_per_s();
    if reached < due * THROUGHPUT_SHARE_MIN {
        return Err(format!("only {} of {} reached", units::rate(reached), units::rate(due)));
    }
    Ok(())
}

/// Writes the report. Returns the exit status.
fn finish(findings: &Findings, ended: &Ended) -> ExitCode {
    let mut code = match ended {
        Ended::Failed(error) => error.exit_code(),
        Ended::Completed if findings.confirmed_rate.is_some() => 0,
        Ended::Completed | Ended::Interrupted => EXIT_FAILED,
    };
    if !findings.trials.is_empty() {
        let page = output::write_page(findings.settings.html.as_ref(), || page::of(findings));
        let printed = match findings.settings.output {
            Output::Table => output::write_stdout(&report::table(findings)),
            Output::Json => output::write_stdout(&format!("{}\n", report::json(findings))),
        };
        for why in [page, printed].into_iter().filter_map(Result::err) {
            output::log(why);
            code = EXIT_FAILED;
        }
    }
    match ended {
        Ended::Completed if findings.confirmed_rate.is_some() => {}
        Ended::Completed => output::log(format!("no rate was confirmed to hold {}", findings.limits)),
        Ended::Interrupted => output::log("interrupted before the search finished"),
        Ended::Failed(error) => output::log(error.message(&findings.settings)),
    }
    ExitCode::from(code)
}
