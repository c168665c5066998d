//! `--workload kubernetes`: the requests of a Kubernetes API server, in phases.
//!
//! ```text
//!  phase ── next call ──► driver ──► links ──► server
//!    ▲                      │  ▲
//!    └── ended calls ───────┘  └── watchers, compactor
//! ```
//! One thread runs the calls, one watcher on each endpoint and the compactions. The reported CPU time covers
//! all of them. Responses are parsed as they arrive, and values are skipped without a copy.
//!
//! Invariants:
//! - At most one write of a key is in flight, so a comparison fails only after a failed call or a write of
//!   another client.
//! - Every failed call is counted. Creates and pages are retried, because the phase needs their result.
//! - A phase that cannot be completed ends the run. The result covers the phases up to it.
//!
//! Standard error gets the lines `PHASE: started` and `PHASE: finished`, and `PHASE: TIME, ...` for each
//! interval. `benches/workloads` samples the servers when a phase starts.

mod calls;
mod compactor;
mod driver;
mod link;
mod list;
pub mod objects;
mod phase;
pub mod report;
mod statistics;
mod watcher;

use std::future::poll_fn;
use std::process::ExitCode;
use std::time::Duration;

use tokio::task::unconstrained;
use tokio::time::timeout;

use crate::args::{KubernetesSettings, Output, Settings};
use crate::kubernetes::driver::Driver;
use crate::kubernetes::phase::Step;
use crate::kubernetes::report::Report;
use crate::kubernetes::statistics::PhaseResult;
use crate::report::header;
use crate::run::{self, EXIT_FAILED, RunError};
use crate::{interrupt, output};

/// Time for the outstanding calls and events after a signal.
const INTERRUPT_WAIT_MAX: Duration = Duration::from_secs(1);

/// Runs the phases and writes the result.
pub fn run(settings: &Settings, options: &KubernetesSettings) -> ExitCode {
    output::write_stderr(report::header(settings, options));
    let runtime = run::runtime().map_err(RunError::Io);
    let report = match runtime.and_then(|runtime| runtime.block_on(measure(settings, options))) {
        Ok(report) => report,
        Err(error) => {
            output::log(error.message(settings));
            return ExitCode::from(error.exit_code());
        }
    };
    let text = match settings.output {
        Output::Table => report.table(),
        Output::Json => format!("{}\n", report.json(settings, options)),
    };
    let mut failures = report.failures(settings);
    failures.extend(output::write_stdout(&text).err());
    for failure in failures.iter() {
        output::log(failure);
    }
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_FAILED) }
}

/// Connects to the endpoints and runs the phases.
pub async fn measure(settings: &Settings, options: &KubernetesSettings) -> Result<Report, RunError> {
    let server_info = run::unless_interrupted(run::reach(settings)).await?.server_info;
    output::write_stderr(header::row("server", &header::server(server_info.as_ref())));
    let mut driver = Driver::new(settings, options).map_err(RunError::Io)?;
    run::unless_interrupted(unconstrained(poll_fn(|context| driver.poll_connect(context)))).await?;
    let phases = tokio::select! {
        phases = run_phases(&mut driver, options) => phases?,
        () = settings.login.renew(|| settings.endpoints.clone(), &settings.security) => Vec::new(),
    };
    Ok(Report { phases, server_info, is_interrupted: interrupt::has_arrived() })
}

async fn run_phases(
    driver: &mut Driver<'_>,
    options: &KubernetesSettings,
) -> Result<Vec<PhaseResult>, RunError> {
    let mut results = Vec::new();
    for step in Step::all(options) {
        output::write_stderr(format!("{step}: started\n"));
        let result = run_phase(driver, step).await?;
        output::write_stderr(format!("{step}: finished\n"));
        let is_last = result.failure.is_some() || interrupt::has_arrived();
        match (step, &result.failure) {
            (Step::Learn { .. }, _) if interrupt::has_arrived() => return Err(RunError::Interrupted),
            (Step::Learn { .. }, Some(failure)) => return Err(RunError::Activity(failure.clone())),
            (Step::Learn { .. }, None) => {}
            _ => results.push(result),
        }
        if is_last {
            break;
        }
    }
    Ok(results)
}

async fn run_phase(driver: &mut Driver<'_>, step: Step) -> Result<PhaseResult, RunError> {
    let mut phase = driver.begin(step);
    // The driver polls its sockets until they are empty, so tokio's task budget would only make it spin.
    tokio::select! {
        ended = unconstrained(poll_fn(|context| driver.poll_phase(&mut phase, context))) => {
            ended.map_err(RunError::Io)?;
        }
        () = interrupt::nth(1) => {
            phase.stop();
            let outstanding = unconstrained(poll_fn(|context| driver.poll_phase(&mut phase, context)));
            timeout(INTERRUPT_WAIT_MAX, outstanding).await.unwrap_or(Ok(())).map_err(RunError::Io)?;
        }
    }
    Ok(driver.finish(phase))
}
