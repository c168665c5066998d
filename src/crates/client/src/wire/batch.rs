//! The limits of `KV.Batch`, which nodes and clients share.

use std::time::Duration;

/// The most operations of a Batch.
pub const OPERATIONS_MAX: usize = 1024;

const MARGIN_MAX: Duration = Duration::from_millis(200);

/// How long before the end of its timeout a Batch is answered, so that the client still gets the outcomes.
#[must_use]
pub fn answer_margin(timeout: Duration) -> Duration {
    (timeout / 10).min(MARGIN_MAX)
}
