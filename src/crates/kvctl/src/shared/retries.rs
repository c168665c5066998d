//! The warnings of a command that runs for long, and its pauses after failures.

use std::fmt::Display;
use std::time::{Duration, Instant};

use clap::builder::FalseyValueParser;
use distribkv_archive::time::Time;
use distribkv_client::FailedAttempt;
use distribkv_env::journal::Priority;

use super::failure::{Failure, UNAVAILABLE};
use super::print::note_with;

const DELAY_MIN: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(5);
/// After an attempt that has lasted this long, the delay starts again.
const STABLE_TIME: Duration = Duration::from_secs(2);
/// The same failure is reported again after this time.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

pub fn warn(text: impl Display) {
    note_with(Priority::Warning, format_args!("{} warning: {text}", Time::now()));
}

#[derive(Default)]
pub struct Retries {
    /// The last delay, and its end.
    waited: Option<(Duration, Instant)>,
    reported: Option<(String, Instant)>,
}

impl Retries {
    /// Reports a failure, and waits before the next attempt.
    pub async fn after(&mut self, fault: &impl Display) {
        let text = fault.to_string();
        if self.reported.as_ref().is_none_or(|(last, at)| *last != text || at.elapsed() > REPEAT_INTERVAL) {
            warn(format_args!("{text}; retrying"));
            self.reported = Some((text, Instant::now()));
        }
        let recent = self.waited.filter(|(_, at)| at.elapsed() < STABLE_TIME);
        let delay = recent.map_or(DELAY_MIN, |(delay, _)| DELAY_MAX.min(delay * 2));
        tokio::time::sleep(delay).await;
        self.waited = Some((delay, Instant::now()));
    }
}

#[derive(Debug, clap::Args)]
pub struct WaitFlag {
    /// Waits for servers that do not answer at the start, instead of exiting with 3. Wrong settings,
    /// refused credentials and a TLS mismatch with a cluster still end the command
    #[arg(long, env = "KVCTL_WAIT", hide_env_values = true, value_parser = FalseyValueParser::new())]
    wait: bool,
}

impl WaitFlag {
    /// With the flag, repeats the start of a service during an outage. The caller ends that at a signal.
    pub async fn start<T>(&self, attempt: impl AsyncFn() -> Result<T, Failure>) -> Result<T, Failure> {
        let mut retries = Retries::default();
        loop {
            match attempt().await {
                Err(failure) if self.wait && is_outage(&failure) => {
                    retries.after(&format!("waiting to start: {failure}")).await;
                }
                result => return result,
            }
        }
    }
}

fn is_outage(failure: &Failure) -> bool {
    match failure {
        Failure::Call(_, error) if error.last().is_some_and(FailedAttempt::is_tls_mismatch) => false,
        _ => failure.code() == UNAVAILABLE,
    }
}
