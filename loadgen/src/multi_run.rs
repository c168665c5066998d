//! Shared by measurements that consist of several runs (`--compare`, `--find-max`): the stop signal and the
//! pause between runs.
//!
//! Invariant: an interrupted run has no result; it ends in [`Stop::Interrupted`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::args::Settings;
use crate::interrupt;
use crate::report::record::Measurement;
use crate::run::{self, Reached, RunError};

/// Why a run has no result.
#[derive(Debug)]
pub enum Stop {
    /// Interrupted by a signal.
    Interrupted,
    Failed(RunError),
}

impl From<RunError> for Stop {
    fn from(error: RunError) -> Self {
        if matches!(error, RunError::Interrupted) { Self::Interrupted } else { Self::Failed(error) }
    }
}

/// Becomes true at the first signal. Must be called on the supervisor's runtime.
pub fn stop_signal() -> watch::Receiver<bool> {
    let (stop, stopped) = watch::channel(false);
    tokio::spawn(async move {
        interrupt::nth(1).await;
        stop.send_replace(true);
        // If the sender were dropped, the receivers would return an error.
        std::future::pending::<()>().await;
    });
    stopped
}

/// Connects to the cluster, unless interrupted.
pub async fn reach(settings: &Settings, stopped: &mut watch::Receiver<bool>) -> Result<Reached, Stop> {
    tokio::select! {
        biased;
        Ok(_) = stopped.wait_for(|is_stopped| *is_stopped) => Err(Stop::Interrupted),
        reached = run::reach(settings) => reached.map_err(Stop::Failed),
    }
}

/// Makes one run.
pub async fn measure(
    settings: &Arc<Settings>,
    stopped: &mut watch::Receiver<bool>,
) -> Result<Measurement, Stop> {
    let reached = reach(settings, stopped).await?;
    let measurement = run::measure(settings, reached, false).await;
    // An interrupted run can neither be compared with a complete one nor counts as a failure.
    if *stopped.borrow() || interrupt::has_arrived() {
        return Err(Stop::Interrupted);
    }
    measurement.map_err(Stop::Failed)
}

/// Waits for `span`, unless interrupted.
pub async fn pause(span: Duration, stopped: &mut watch::Receiver<bool>) -> Result<(), Stop> {
    tokio::select! {
        Ok(_) = stopped.wait_for(|is_stopped| *is_stopped) => Err(Stop::Interrupted),
        () = sleep(span) => Ok(()),
    }
}
