//! The receiving side of a connection's flow control: its window, and temporary extensions.
//!
//! ```text
//!                       receive            consume
//!  available (client) ──────────► unread ───────────► consumed ──┬─► available again: WINDOW_UPDATE
//!    ▲                                                           └─► an extension ends
//!    └── extended in steps, if unread bytes leave the client almost no window
//! ```
//!
//! Streams that are not read for a while, such as a Pipeline at its limit, can use up the connection's
//! window. All other calls would then be blocked. Therefore the window is extended.
//!
//! Invariants:
//! - `available + unread + consumed` equals the window plus its extensions.
//! - The unread bytes and the available window together never exceed `connection_unread_bytes_max`.
//!   Extensions count as bytes in flight of the connection and the core. They use at most half of that
//!   limit, so that requests have the rest.
//! - Extensions end before more than the regular window becomes available again.

use distribkv_base::http2::frame::Code;

use crate::limits::budget::{Budget, Reservation};

/// The size of an extension is the window divided by this number. The window is extended if less than that
/// is available.
const EXTENSIONS_PER_WINDOW: u32 = 4;

/// The receiving side of a connection's flow control.
#[derive(Debug)]
pub(super) struct ReceiveWindow {
    window: u32,
    extension_bytes: u32,
    extensions_max: usize,
    /// Bytes that the client may send.
    available: u32,
    /// Received bytes that are not read yet.
    unread: u32,
    /// Bytes that were read, but not returned to the client's window yet.
    consumed: u32,
    /// The extensions, each with its bytes in flight.
    extensions: Vec<Reservation>,
    budget: Budget,
}

impl ReceiveWindow {
    /// Creates a window that can be extended as long as at most `unread_bytes_max` are unread.
    pub(super) fn new(window: u32, unread_bytes_max: u32, budget: Budget) -> Self {
        let extension_bytes = window / EXTENSIONS_PER_WINDOW;
        let extensions_max = (unread_bytes_max.saturating_sub(window) / extension_bytes) as usize;
        Self {
            window,
            extension_bytes,
            extensions_max,
            available: window,
            unread: 0,
            consumed: 0,
            extensions: Vec::new(),
            budget,
        }
    }

    pub(super) fn receive(&mut self, bytes: u32) -> Result<(), Code> {
        self.available = self.available.checked_sub(bytes).ok_or(Code::FlowControl)?;
        self.unread += bytes;
        Ok(())
    }

    pub(super) fn unread(&self) -> u32 {
        self.unread
    }

    /// Counts bytes that were read.
    pub(super) fn consume(&mut self, bytes: u32) {
        assert!(bytes <= self.unread, "{bytes} bytes were read, but only {} are unread", self.unread);
        self.unread -= bytes;
        self.consumed += bytes;
    }

    /// Returns the increment for a WINDOW_UPDATE, if one is due. Consumed bytes are returned once they are
    /// at least as many as the available ones. Otherwise the window may be extended.
    pub(super) fn next_increment(&mut self) -> Option<u32> {
        self.drop_unused_extensions();
        let extended = self.extensions.len() as u32 * self.extension_bytes;
        // Only a debug build stops here: a client must not be able to end a node.
        debug_assert!(
            self.available + self.unread + self.consumed == self.window + extended,
            "bytes of a receive window are lost: {self:?}"
        );
        let returned = self.consumed.min(self.window - self.available);
        if returned > 0 && returned >= self.available {
            self.consumed -= returned;
            self.available += returned;
            return Some(returned);
        }
        if self.available >= self.extension_bytes || self.extensions.len() >= self.extensions_max {
            return None;
        }
        self.extensions.push(self.budget.try_reserve_spare(self.extension_bytes as usize)?);
        self.available += self.extension_bytes;
        Some(self.extension_bytes)
    }

    /// Ends extensions that the unread bytes no longer need.
    fn drop_unused_extensions(&mut self) {
        while let Some(rest) = self.extensions.len().checked_sub(1)
            && self.unread as usize <= rest * self.extension_bytes as usize
        {
            assert!(
                self.consumed >= self.extension_bytes,
                "consumed bytes must cover an extension: {self:?}"
            );
            self.consumed -= self.extension_bytes;
            self.extensions.pop();
        }
    }

    /// The bytes that the client may send.
    pub(super) fn available(&self) -> u32 {
        self.available
    }

    /// Continues a window of the same size that was at rest with these available bytes.
    pub(super) fn resume(&mut self, available: u32) {
        assert!(self.is_at_rest() && available <= self.window, "{available} bytes do not fit {self:?}");
        (self.available, self.consumed) = (available, self.window - available);
    }

    /// Whether no byte is unread and no extension is active.
    pub(super) fn is_at_rest(&self) -> bool {
        self.unread == 0 && self.extensions.is_empty() && self.available + self.consumed == self.window
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::budget::CoreBudget;

    fn receive_window(budget: Budget) -> ReceiveWindow {
        ReceiveWindow::new(100_000, 150_000, budget)
    }

    fn core() -> CoreBudget {
        CoreBudget::new(120_000)
    }

    /// Receives data until the window is used up, and returns the number of bytes.
    fn fill(receive_window: &mut ReceiveWindow) -> u32 {
        let mut bytes = 0;
        while receive_window.receive(1000).is_ok() {
            bytes += 1000;
            receive_window.next_increment();
        }
        bytes
    }

    #[test]
    fn extensions_are_limited_and_end() {
        let core = core();
        let mut receive_window = receive_window(core.connection(120_000));
        assert_eq!(fill(&mut receive_window), 150_000);
        assert!(
            core.connection(120_000).try_reserve(70_001).is_none(),
            "extensions count as bytes in flight"
        );
        receive_window.consume(50_000);
        assert_eq!(
            receive_window.next_increment(),
            Some(50_000),
            "other streams can use the window while the rest is unread"
        );
        assert_eq!(fill(&mut receive_window), 50_000);
        receive_window.consume(100_000);
        assert_eq!(receive_window.next_increment(), Some(100_000));
        receive_window.consume(50_000);
        assert_eq!(
            receive_window.next_increment(),
            None,
            "the full window is available, and the extensions have ended"
        );
        assert!(
            receive_window.is_at_rest() && core.connection(120_000).try_reserve(120_000).is_some(),
            "{receive_window:?}"
        );
    }

    #[test]
    fn extensions_need_free_bytes_in_flight() {
        let core = core();
        let budget = core.connection(120_000);
        let in_flight = budget.try_reserve(30_000);
        let mut receive_window = receive_window(budget);
        assert_eq!(fill(&mut receive_window), 125_000);
        drop(in_flight);
        receive_window.consume(1000);
        assert_eq!(receive_window.next_increment(), Some(1000));
        assert_eq!(fill(&mut receive_window), 26_000, "the released bytes allow an extension");
    }

    #[test]
    fn bytes_that_are_read_immediately_need_no_extension() {
        let mut receive_window = receive_window(core().connection(0));
        let mut grown = 0;
        for _ in 0..1000 {
            receive_window.receive(16_000).expect("the window was updated");
            grown += u32::from(receive_window.next_increment().is_some());
            receive_window.consume(16_000);
            grown += u32::from(receive_window.next_increment().is_some());
        }
        assert_eq!(grown, 333, "one update for every half of the window");
    }
}
