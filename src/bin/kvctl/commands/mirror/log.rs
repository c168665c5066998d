//! The lines of a command that runs for long, and its pauses after failures.

use std::fmt::Display;
use std::time::{Duration, Instant};

use distribkv_archive::time::Time;
use distribkv_env::journal::Priority;

use crate::shared::print::note_with;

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
