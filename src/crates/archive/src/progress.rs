//! The progress lines of a long copy, restore or scan.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Prints at most one line in each interval, so a short step prints none.
pub struct Progress<P = fn(String)> {
    interval: Duration,
    print: P,
    printed_at: Cell<Instant>,
}

impl<P: Fn(String)> Progress<P> {
    pub fn every(interval: Duration, print: P) -> Self {
        Self { interval, print, printed_at: Cell::new(Instant::now()) }
    }

    pub fn show(&self, line: impl FnOnce() -> String) {
        if self.printed_at.get().elapsed() >= self.interval {
            self.printed_at.set(Instant::now());
            (self.print)(line());
        }
    }
}
