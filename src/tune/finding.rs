//! The findings about a host: one for each fact, with the desired value and how to reach it.

use super::assessment::Assessment;
pub use super::assessment::Assessment as State;
use super::disk::Disk;
use super::pace::Pace;

/// The assessment of one fact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The subject.
    pub what: &'static str,
    /// The assessment.
    pub state: Assessment,
    /// The value that was found.
    pub found: String,
    /// The desired value.
    pub wanted: String,
    /// How to change it; empty if no change is necessary.
    pub change: String,
    /// Whether a starting node logs it.
    pub at_start: bool,
}

impl Finding {
    /// Creates a finding that is not logged at the start.
    pub(super) fn of(what: &'static str, state: Assessment, found: String, wanted: &str) -> Self {
        Self { what, state, found, wanted: wanted.into(), change: String::new(), at_start: false }
    }

    /// Adds how to change it, unless the value is as desired.
    pub(super) fn or_change(mut self, change: &str) -> Self {
        if self.state > Assessment::Unknown {
            self.change = change.into();
        }
        self
    }

    /// Logs it at the start, unless the value is as desired.
    pub(super) fn logged_at_start(mut self) -> Self {
        self.at_start = self.state > Assessment::Unknown;
        self
    }
}

/// The measurements of a host; `None` if nothing was measured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measured {
    /// The evenness of a CPU.
    pub pace: Option<Pace>,
    /// The performance of the disk.
    pub disk: Option<Disk>,
    /// The evenness of the disk while all CPUs were busy.
    pub disk_pace: Option<Pace>,
}
