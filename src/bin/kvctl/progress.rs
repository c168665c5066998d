//! The progress lines of long steps, on standard error.

use std::time::{Duration, Instant};

use crate::output::note;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Prints at most one line a second, so a short step prints none.
pub struct Progress {
    printed_at: Instant,
}

impl Progress {
    pub fn start() -> Self {
        Self { printed_at: Instant::now() }
    }

    pub fn show(&mut self, line: impl FnOnce() -> String) {
        if self.printed_at.elapsed() >= PROGRESS_INTERVAL {
            self.printed_at = Instant::now();
            note(line());
        }
    }
}
