//! Compares two targets in alternating runs: `--compare`.
//!
//! ```text
//! connect to both ─► load both (--preload) ─► round 1: A, B ─► round 2: B, A ─► round 3: A, B ─► ...
//! ```
//! The speed of a machine drifts: it warms up, a disk fills, other processes start. The runs of the two sides
//! therefore alternate, and so does the side that starts a round, so that a steady drift affects both
//! equally. Each round gives one ratio, from two adjacent runs, and the result is the median of these ratios.
//!
//! Invariants:
//! - A round counts only if both of its runs succeeded.
//! - The first failed run ends the comparison. The remaining rounds would hide the failure.
//! - Nothing is printed during a run except one progress line on a terminal.
//!
//! The comparison runs on the supervisor's thread, like a single run (see [`mod@run`]).

pub mod json;
pub mod page;
mod report;
mod side;
mod statistics;

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::sync::Arc;

use tokio::sync::watch;

use crate::args::{CompareSettings, Output, Settings};
use crate::multi_run::{self, Stop};
use crate::output;
use crate::report::Report;
use crate::report::record::Measurement;
use crate::run::{self, EXIT_FAILED, Reached, RunError};
pub use side::Comparison;

/// Runs the comparison and prints its result. Returns the exit status.
pub fn run(settings: Settings, compare_settings: CompareSettings) -> ExitCode {
    output::write_stderr(report::header(&settings, &compare_settings));
    let settings = Arc::new(settings);
    let sides = [Arc::clone(&settings), Arc::clone(&compare_settings.other)];
    let runtime = match run::runtime() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::log(error);
            return ExitCode::from(EXIT_FAILED);
        }
    };
    let (comparison, ended) = runtime.block_on(async {
        let stopped = multi_run::stop_signal();
        compare(sides, &compare_settings, stopped, &mut print_progress).await
    });
    finish(&comparison, &compare_settings, &ended)
}

/// Progress of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    Reached,
    /// Both are loaded, if `--preload` was given, and the first round starts.
    Started,
    /// A side starts its run of a round.
    Running {
        /// Index of the side.
        side: usize,
        /// Number of the round, from 1.
        round: usize,
    },
    /// A round has finished.
    RoundDone,
}

fn print_progress(comparison: &Comparison, step: Progress) {
    let is_terminal = std::io::stderr().is_terminal();
    match step {
        Progress::Reached => output::write_stderr(report::servers(comparison)),
        Progress::Started => output::write_stderr(report::column_titles(comparison)),
        Progress::Running { side, round } if is_terminal => {
            // The next line overwrites this one.
            let (wanted, label) = (comparison.rounds_wanted, &comparison.sides[side].label);
            output::write_stderr(format!(
                "\x1b[2K  {:<12} {label} running\r",
                format!("{round} of {wanted}")
            ));
        }
        Progress::Running { .. } => {}
        Progress::RoundDone if is_terminal => {
            output::write_stderr(format!("\x1b[2K{}", report::round_line(comparison)))
        }
        Progress::RoundDone => output::write_stderr(report::round_line(comparison)),
    }
}

/// How a comparison ended.
#[derive(Debug)]
pub enum Ended {
    /// It completed all rounds.
    Completed,
    /// It was interrupted.
    Interrupted,
    Failed(Failed),
}

#[derive(Debug)]
pub struct Failed {
    /// Index of the side.
    pub side: usize,
    /// Number of the round, from 1; `None`: before the first.
    pub round: Option<usize>,
    pub cause: Cause,
}

/// The cause of a failure.
#[derive(Debug)]
pub enum Cause {
    /// The run ended without a result.
    NoResult(RunError),
    /// The run has a result but counts as failed, for this reason.
    Rejected(String, Box<Measurement>),
}

/// Runs the comparison. `stopped` interrupts it, and `progress` is called after each step. Returns the
/// completed rounds.
pub async fn compare(
    sides: [Arc<Settings>; 2],
    compare_settings: &CompareSettings,
    mut stopped: watch::Receiver<bool>,
    progress: &mut dyn FnMut(&Comparison, Progress),
) -> (Comparison, Ended) {
    let quiet = sides.clone().map(|settings| Arc::new(Settings { quiet: true, ..(*settings).clone() }));
    let mut comparison = Comparison::new(quiet.clone(), [None, None], compare_settings.rounds);
    let mut server_infos = [None, None];
    let mut routings = Vec::new();
    for side in 0..2 {
        match multi_run::reach(&sides[side], &mut stopped).await {
            Ok(Reached { routing, server_info, .. }) => {
                server_infos[side] = server_info;
                routings.push(routing);
            }
            Err(stop) => return (comparison, ended_by(stop, side, None)),
        }
    }
    comparison = Comparison::new(quiet, server_infos, compare_settings.rounds);
    progress(&comparison, Progress::Reached);
    for (side, routing) in routings.into_iter().enumerate() {
        if sides[side].preload
            && let Err(error) = run::preload(&sides[side], routing).await
        {
            return (comparison, ended_by(error.into(), side, None));
        }
    }
    progress(&comparison, Progress::Started);
    let how = rounds(&mut comparison, compare_settings, stopped, progress).await;
    (comparison, how)
}

/// Runs all rounds.
async fn rounds(
    comparison: &mut Comparison,
    compare_settings: &CompareSettings,
    mut stopped: watch::Receiver<bool>,
    progress: &mut dyn FnMut(&Comparison, Progress),
) -> Ended {
    // A preload is followed by a pause, like a run.
    let mut is_first = !comparison.sides.iter().any(|side| side.settings.preload);
    for round in 1..=compare_settings.rounds {
        let mut measurements = [None, None];
        for side in order(round) {
            if !is_first && let Err(stop) = multi_run::pause(compare_settings.pause, &mut stopped).await {
                return ended_by(stop, side, Some(round));
            }
            is_first = false;
            progress(comparison, Progress::Running { side, round });
            match one_run(&Arc::new(comparison.next_settings(side)), side, round, &mut stopped).await {
                Ok(run) => measurements[side] = Some(run),
                Err(ended) => return ended,
            }
        }
        if let [Some(one), Some(other)] = measurements {
            comparison.add(&[one, other]);
            progress(comparison, Progress::RoundDone);
        }
    }
    Ended::Completed
}

/// The order of the sides in a round.
fn order(round: usize) -> [usize; 2] {
    if round.is_multiple_of(2) { [1, 0] } else { [0, 1] }
}

/// Converts the reason why a run has no result.
fn ended_by(stop: Stop, side: usize, round: Option<usize>) -> Ended {
    match stop {
        Stop::Interrupted => Ended::Interrupted,
        Stop::Failed(error) => Ended::Failed(Failed { side, round, cause: Cause::NoResult(error) }),
    }
}

/// Runs one side once. Returns an error if the run counts as failed.
async fn one_run(
    settings: &Arc<Settings>,
    side: usize,
    round: usize,
    stopped: &mut watch::Receiver<bool>,
) -> Result<Measurement, Ended> {
    let measurement = multi_run::measure(settings, stopped).await;
    let measurement = measurement.map_err(|stop| ended_by(stop, side, Some(round)))?;
    match (Report { settings, measurement: &measurement }).verdict() {
        Ok(()) => Ok(measurement),
        Err(why) => {
            let cause = Cause::Rejected(why, Box::new(measurement));
            Err(Ended::Failed(Failed { side, round: Some(round), cause }))
        }
    }
}

/// Writes the report of the completed rounds. Returns the exit status.
fn finish(comparison: &Comparison, compare_settings: &CompareSettings, ended: &Ended) -> ExitCode {
    let settings = &comparison.sides[0].settings;
    let mut code = match ended {
        Ended::Completed => 0,
        Ended::Interrupted if comparison.rounds() > 0 => 0,
        Ended::Interrupted => EXIT_FAILED,
        Ended::Failed(failed) => failed.exit_code(),
    };
    if matches!(ended, Ended::Interrupted) {
        let (rounds, wanted) = (comparison.rounds(), comparison.rounds_wanted);
        output::log(format!("interrupted after {rounds} of {wanted} rounds"));
    }
    if comparison.rounds() > 0 {
        let page = output::write_page(settings.html.as_ref(), || page::of(comparison));
        let printed = match settings.output {
            Output::Table => {
                // On a terminal, the lines of the rounds are directly above the table.
                output::write_stderr("\n");
                output::write_stdout(&report::table(comparison))
            }
            Output::Json => {
                output::write_stderr(report::notes(comparison));
                output::write_stdout(&format!("{}\n", json::of(comparison, compare_settings)))
            }
        };
        for why in [page, printed].into_iter().filter_map(Result::err) {
            output::log(why);
            code = EXIT_FAILED;
        }
    }
    if let Ended::Failed(failed) = ended {
        output::write_stderr(failed.description(comparison));
    }
    ExitCode::from(code)
}

impl Failed {
    /// The exit status of the process.
    pub fn exit_code(&self) -> u8 {
        match &self.cause {
            Cause::NoResult(error) => error.exit_code(),
            Cause::Rejected(..) => EXIT_FAILED,
        }
    }

    /// Describes the failure, with the side and the round.
    pub fn description(&self, comparison: &Comparison) -> String {
        let side = &comparison.sides[self.side];
        let when = self.round.map(|round| format!(", round {round}")).unwrap_or_default();
        let prefix = format!("loadgen: {}{when}", side.label);
        match &self.cause {
            Cause::NoResult(error) => format!("{prefix}: {}\n", error.message(&side.settings)),
            Cause::Rejected(why, measurement) => {
                let report = Report { settings: &side.settings, measurement };
                format!("{prefix}: {why}\n{}", report.notes())
            }
        }
    }
}
