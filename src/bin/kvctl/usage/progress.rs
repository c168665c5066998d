//! The progress of a count: one line on standard error, if that is a terminal.

use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use distribkv::tune::page::bytes_text;

use super::sizes::Size;
use crate::output::print_to_stderr;

const INTERVAL: Duration = Duration::from_millis(250);

/// Erases its line when it is dropped.
pub struct Progress {
    shown_at: Instant,
    /// The length of the longest line so far.
    width: usize,
}

impl Progress {
    pub fn start() -> Self {
        Self { shown_at: Instant::now(), width: 0 }
    }

    pub fn show(&mut self, read: Size) {
        if self.shown_at.elapsed() < INTERVAL || !io::stderr().is_terminal() {
            return;
        }
        let line = format!("kvctl: read {} keys, {}", read.keys, bytes_text(read.bytes));
        self.shown_at = Instant::now();
        self.width = self.width.max(line.len());
        print_to_stderr(&format!("\r{line:0$}", self.width));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.width > 0 {
            print_to_stderr(&format!("\r{}\r", " ".repeat(self.width)));
        }
    }
}
