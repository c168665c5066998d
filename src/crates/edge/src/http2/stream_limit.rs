//! The limit of concurrent streams, which long-lived streams raise.
//!
//! At the announced limit a client queues its calls, which is the right backpressure for short ones. But it
//! counts all streams alike. So the server announces a new limit whenever the number of long-lived streams
//! has changed by an eighth of the regular limit.
//!
//! Invariants:
//! - The announced limit differs from the regular one plus the long-lived streams by at most that eighth.
//! - A lower limit is enforced only after the client has acknowledged it.

/// The limit changes in steps of the regular limit divided by this number.
const STEPS_PER_LIMIT: usize = 8;

#[derive(Debug)]
pub(super) struct StreamLimit {
    regular: usize,
    /// The announced streams beyond the regular limit.
    extension: usize,
    /// The highest limit that the client may still rely on.
    enforced: usize,
    /// The server's SETTINGS frames without an acknowledgement.
    unacknowledged: u64,
}

impl StreamLimit {
    /// The limit after the first SETTINGS frame.
    pub(super) fn new(regular: u32) -> Self {
        let regular = regular as usize;
        Self { regular, extension: 0, enforced: regular, unacknowledged: 1 }
    }

    pub(super) fn enforced(&self) -> usize {
        self.enforced
    }

    /// Returns the limit for a SETTINGS frame, if one is due with this number of long-lived streams.
    pub(super) fn follow(&mut self, long_lived: usize) -> Option<u32> {
        let step = self.regular.div_ceil(STEPS_PER_LIMIT);
        if long_lived < self.extension + step && self.extension <= long_lived + step {
            return None;
        }
        self.extension = long_lived.next_multiple_of(step);
        self.unacknowledged += 1;
        self.enforced = self.enforced.max(self.regular + self.extension);
        Some(u32::try_from(self.regular + self.extension).unwrap_or(u32::MAX))
    }

    /// Counts a SETTINGS frame with another setting.
    pub(super) fn expect_acknowledgement(&mut self) {
        self.unacknowledged += 1;
    }

    pub(super) fn acknowledge(&mut self) {
        self.unacknowledged = self.unacknowledged.saturating_sub(1);
        if self.unacknowledged == 0 {
            self.enforced = self.regular + self.extension;
        }
    }
}
