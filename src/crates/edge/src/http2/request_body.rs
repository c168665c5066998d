//! The request body of one stream, and its flow control window.

use distribkv_base::http2::frame::Code;
use distribkv_base::http2::reader::Data;

/// A body with at least this many unread bytes probably has many more frames.
const LARGE_BODY_BYTES: usize = 8 << 10;

#[derive(Debug, Default)]
pub(super) struct RequestBody {
    /// Received bytes that are not read yet.
    unread: Vec<u8>,
    /// The bytes that are still to come, if the request has a `content-length`.
    left: Option<u64>,
    is_complete: bool,
    /// Bytes that the client may send.
    window: u32,
    /// Bytes that were read, but not returned to the window yet.
    consumed: u32,
    /// All received bytes. It saturates.
    received: u32,
    /// Bytes that were added to the window to make up for a reduced initial one.
    granted: u32,
}

impl RequestBody {
    /// Creates the body of a new request. It `is_complete` if the headers ended the request.
    pub(super) fn new(window: u32, content_length: Option<u64>, is_complete: bool) -> Self {
        Self { left: content_length, is_complete, window, ..Self::default() }
    }

    /// Whether the client has ended the request.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub(super) fn unread_bytes(&self) -> u32 {
        u32::try_from(self.unread.len()).expect("a window is less than 4 GiB")
    }

    /// Adds received data. Returns the number of padding bytes, which are not stored. An error resets the
    /// stream, and nothing is stored.
    pub(super) fn receive(&mut self, data: &Data<'_>) -> Result<u32, Code> {
        if self.is_complete {
            return Err(Code::StreamClosed);
        }
        self.window = self.window.checked_sub(data.flow_bytes).ok_or(Code::FlowControl)?;
        self.received = self.received.saturating_add(data.flow_bytes);
        if let Some(left) = &mut self.left {
            *left = left.checked_sub(data.bytes.len() as u64).ok_or(Code::Protocol)?;
        }
        if data.ends_stream {
            self.end()?;
        }
        if self.unread.len() >= LARGE_BODY_BYTES {
            // Reserve memory for further frames, which avoids repeated copies.
            self.unread.reserve(3 * data.bytes.len());
        }
        self.unread.extend_from_slice(data.bytes);
        let padding = data.flow_bytes - data.bytes.len() as u32;
        self.consumed += padding;
        Ok(padding)
    }

    /// Ends the request. Fails if it has ended already, or if the body is shorter than `content-length`.
    pub(super) fn end(&mut self) -> Result<(), Code> {
        if self.is_complete {
            return Err(Code::StreamClosed);
        }
        if self.left.is_some_and(|left| left > 0) {
            return Err(Code::Protocol);
        }
        self.is_complete = true;
        Ok(())
    }

    /// Whether the request is unfinished, and has used half of this initial window.
    pub(super) fn outgrows(&self, initial: u32) -> bool {
        !self.is_complete && self.received >= initial / 2
    }

    /// Returns the increment that makes up for a reduced initial window, if the request needs it.
    pub(super) fn grant(&mut self, initial: u32, full: u32) -> Option<u32> {
        // The grant remains if the initial window is restored, and their sum must be a valid window.
        let more = (full - initial).min(i32::MAX as u32 - full).saturating_sub(self.granted);
        if more == 0 || !self.outgrows(initial) {
            return None;
        }
        self.granted += more;
        self.window += more;
        Some(more)
    }

    /// Takes the unread bytes.
    pub(super) fn read(&mut self) -> Vec<u8> {
        self.consumed += self.unread_bytes();
        std::mem::take(&mut self.unread)
    }

    /// Returns the increment for a WINDOW_UPDATE once half of the window was read, unless the request has
    /// ended.
    pub(super) fn next_increment(&mut self, window_bytes: u32) -> Option<u32> {
        if self.is_complete || self.consumed == 0 || self.consumed < window_bytes / 2 {
            return None;
        }
        self.window += self.consumed;
        Some(std::mem::take(&mut self.consumed))
    }
}
