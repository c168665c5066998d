//! The streams that the server has reset, and the errors of the client.
//!
//! Frames that were already under way when their stream was reset are no error. Every other error counts, and
//! too many close the connection.

use std::collections::VecDeque;

use distribkv_base::http2::frame::Code;

use crate::limits::EdgeLimits;

/// The reset streams and the errors of one connection.
#[derive(Debug)]
pub(super) struct Resets {
    /// The latest ones, the oldest first.
    streams: VecDeque<u32>,
    streams_max: usize,
    /// Stream errors of the client, minus its successful calls since.
    errors: usize,
    errors_max: usize,
}

impl Resets {
    pub(super) fn new(limits: &EdgeLimits) -> Self {
        let (streams_max, errors_max) = (limits.reset_streams_max, limits.error_resets_max);
        Self { streams: VecDeque::new(), streams_max, errors: 0, errors_max }
    }

    /// Whether the server has reset this stream recently.
    pub(super) fn contains(&self, stream: u32) -> bool {
        self.streams.contains(&stream)
    }

    /// Records a stream that the server resets.
    pub(super) fn insert(&mut self, stream: u32) {
        if self.streams.len() >= self.streams_max {
            self.streams.pop_front();
        }
        self.streams.push_back(stream);
    }

    /// Counts an error of the client. Fails if there were too many.
    pub(super) fn count_error(&mut self) -> Result<(), Code> {
        self.errors += 1;
        if self.errors > self.errors_max { Err(Code::Calm) } else { Ok(()) }
    }

    /// Counts a successful call. It compensates for an error, because a connection may last for years.
    pub(super) fn count_success(&mut self) {
        self.errors = self.errors.saturating_sub(1);
    }
}
