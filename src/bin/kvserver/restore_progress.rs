//! The progress lines of a long restore.

use std::cell::Cell;
use std::time::{Duration, Instant};

use distribkv::host::restore::progress::Work;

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

    pub fn report_work(&self, Work { verified_bytes, entries, copied_bytes }: Work) {
        self.report(|| {
            let (verified, copied) = (verified_bytes >> 20, copied_bytes >> 20);
            if verified_bytes == 0 && entries == 0 {
                format!("copied {copied} MiB")
            } else {
                format!("verified {verified} MiB, applied {entries} log entries, copied {copied} MiB")
            }
        });
    }
}
