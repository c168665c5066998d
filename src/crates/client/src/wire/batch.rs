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

/// The timeout of a Batch whose operations get the time `wait`.
pub(crate) fn timeout_for(wait: Duration) -> Duration {
    wait + (wait / 9).min(MARGIN_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longer_timeout_makes_up_for_the_margin() {
        for wait in [0, 9, 900, 1800, 1801, 60_000].map(Duration::from_millis) {
            let timeout = timeout_for(wait);
            assert_eq!(timeout - answer_margin(timeout), wait);
        }
    }
}
