//! The progress lines of a long restore.

use std::cell::Cell;
use std::time::{Duration, Instant};

use crate::event::Event;
use crate::output;

const INTERVAL: Duration = Duration::from_secs(2);

/// Prints at most one line in each interval, and none for a short restore.
pub struct Progress(Cell<Instant>);

impl Progress {
    pub fn start() -> Self {
        Self(Cell::new(Instant::now()))
    }

    pub fn report(&self, text: impl FnOnce() -> String) {
        if self.0.get().elapsed() >= INTERVAL {
            self.0.set(Instant::now());
            output::stderr().last_line(Event::info("progress", &format!("kvserver restore: {}", text())));
        }
    }
}
