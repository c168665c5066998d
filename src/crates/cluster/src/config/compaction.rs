//! The settings of automatic compaction, in etcd's notation.

use std::time::Duration;

use distribkv_base::input::duration;
use serde::{Deserialize, Serialize};

/// The unit of `auto_compaction_retention`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CompactionMode {
    /// A duration. A number without a unit counts hours.
    Periodic,
    /// A number of revisions.
    Revision,
}

/// The history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// The revisions of this period.
    Period(Duration),
    /// This number of revisions.
    Revisions(u64),
}

impl CompactionMode {
    /// Parses a retention. `None`: automatic compaction is off.
    pub fn retention(self, text: &str) -> Result<Option<Retention>, String> {
        let period = match (self, text.trim().parse::<u64>()) {
            (_, Ok(0)) => return Ok(None),
            (Self::Revision, Ok(revisions)) => return Ok(Some(Retention::Revisions(revisions))),
            (Self::Revision, Err(_)) => return Err(format!("is {text:?}: the mode revision needs a number")),
            (Self::Periodic, Ok(hours)) => Duration::from_secs(hours.saturating_mul(3600)),
            (Self::Periodic, Err(_)) => duration::parse_with_unit(text)?,
        };
        if !period.is_zero() && period < Duration::from_secs(1) {
            return Err(format!("is {text}: use at least 1s, or 0 to keep the whole history"));
        }
        Ok((!period.is_zero()).then_some(Retention::Period(period)))
    }
}
