//! Questions and progress on standard error.

use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use super::fault::KeyspaceFault;
use crate::output::{note, print_to_stderr};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Describes the loss of data, and asks for the name of the keyspace.
pub fn confirm(name: &str, loss: String) -> Result<(), KeyspaceFault> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(KeyspaceFault::NoTerminal(loss));
    }
    print_to_stderr(&format!("kvctl: {loss}. Type its name to continue: "));
    let mut answer = String::new();
    let is_confirmed = io::stdin().read_line(&mut answer).is_ok() && answer.trim() == name;
    if is_confirmed { Ok(()) } else { Err(KeyspaceFault::NotConfirmed) }
}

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
