//! The sending side of a connection: the output buffer, and the capacity that its streams share.
//!
//! All streams share the connection's send window and the room in the output buffer. If this capacity is
//! insufficient, the streams take turns:
//!
//! ```text
//!  request_capacity ─► waiting by ticket ─capacity─► woken, bytes assigned ─► request_capacity ─► write_data
//!      ▲                                                                           │
//!      └───────────────────── the rest, at the end of the queue ───────────────────┘
//! ```
//!
//! Invariants:
//! - While a stream waits, all shared capacity is assigned to others. New streams cannot take it, and no
//!   more streams are woken than it can serve.
//! - At most [`ASSIGNED_BYTES_MAX`] are assigned to a stream, so that one write serves several streams.
//!   Room for the frame headers is reserved as well. The assignment ends when the stream requests capacity or
//!   is closed. Unused capacity goes to the next stream.
//! - A stream that finds less capacity than was assigned keeps its place in the queue.
//! - A DATA frame never exceeds the client's windows or the default frame size.

use std::collections::BTreeMap;

use distribkv_base::http2::frame::{self, Code, Head, Kind, WINDOW_BYTES_MAX};

use super::answers::FieldWriter;

/// The most bytes that are assigned to a waiting stream: two of the largest frames.
const ASSIGNED_BYTES_MAX: usize = 2 * frame::PAYLOAD_BYTES_MAX;
/// The memory that the buffer keeps while it is empty.
const BUFFER_BYTES_KEPT: usize = 8 << 10;

/// The sending side of one stream.
#[derive(Debug)]
pub(super) struct SendState {
    /// The flow control window. A change of the client's settings can make it negative.
    window: i64,
    /// The answer was sent completely.
    is_complete: bool,
    /// The number of bytes that the stream's task waits to send, and its place in the queue.
    requested: usize,
    ticket: Option<u64>,
    /// Bytes of the shared capacity that are assigned to the stream since it was woken.
    assigned: usize,
}

impl SendState {
    pub(super) fn new(window: i64) -> Self {
        Self { window, is_complete: false, requested: 0, ticket: None, assigned: 0 }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Whether the stream waits for shared capacity, and not for its own window.
    pub(super) fn is_queued(&self) -> bool {
        self.ticket.is_some()
    }

    /// Applies a WINDOW_UPDATE.
    pub(super) fn increase_window(&mut self, more: u32) -> Result<(), Code> {
        increase(&mut self.window, more)
    }

    /// Applies a new initial window, which differs from the last one by `more`. Fails if the window exceeds
    /// the limit of the protocol.
    pub(super) fn shift_window(&mut self, more: i64) -> Result<(), Code> {
        self.window += more;
        if self.window > WINDOW_BYTES_MAX { Err(Code::FlowControl) } else { Ok(()) }
    }
}

/// Increases a window by at least one byte, up to the limit of the protocol.
fn increase(window: &mut i64, more: u32) -> Result<(), Code> {
    *window += i64::from(more);
    match more {
        0 => Err(Code::Protocol),
        _ if *window > WINDOW_BYTES_MAX => Err(Code::FlowControl),
        _ => Ok(()),
    }
}

/// The sending side of a connection.
#[derive(Debug, Default)]
pub(super) struct Output {
    buffer: Vec<u8>,
    /// The size of the buffer above which streams wait.
    buffer_bytes_max: usize,
    fields: FieldWriter,
    window: i64,
    /// Waiting streams, in order of their tickets.
    waiting: BTreeMap<u64, u32>,
    next_ticket: u64,
    /// The bytes that are assigned to woken streams, and the bytes of the frame headers for them.
    assigned: usize,
    header_bytes: usize,
    progress_bytes: u64,
}

impl Output {
    pub(super) fn new(buffer_bytes_max: usize, window: u32) -> Self {
        Self { buffer_bytes_max, window: i64::from(window), ..Self::default() }
    }

    /// The output for the socket.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.buffer
    }

    /// The buffer, for frames that need no capacity.
    pub(super) fn frames(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// Whether the buffer has room for the answers to further input.
    pub(super) fn has_room_for_answers(&self) -> bool {
        self.buffer.len() < 2 * self.buffer_bytes_max
    }

    /// A progress counter in bytes: data that was sent on all streams, and output that was written to the
    /// socket while the window was open. If it does not change, no stream makes progress.
    pub(super) fn progress_bytes(&self) -> u64 {
        self.progress_bytes
    }

    /// Records that bytes were written to the socket. While the window is empty, this does not count as
    /// progress, because pings and their answers are still written.
    pub(super) fn record_written(&mut self, bytes: usize) {
        if self.window > 0 {
            self.progress_bytes += bytes as u64;
        }
    }

    /// Clears the buffer after all of it was written.
    pub(super) fn clear(&mut self) {
        self.buffer.clear();
        // Release the memory of an unusually large burst of answers.
        self.buffer.shrink_to(2 * self.buffer_bytes_max);
    }

    /// Releases the memory of the buffer if it is empty.
    pub(super) fn release_memory(&mut self) {
        if self.buffer.is_empty() {
            self.buffer.shrink_to(BUFFER_BYTES_KEPT);
        }
    }

    /// Applies the client's limit for its HPACK table, in bytes.
    pub(super) fn limit_table(&mut self, bytes_max: usize) {
        self.fields.limit_table(bytes_max);
    }

    /// Applies a WINDOW_UPDATE.
    pub(super) fn increase_window(&mut self, more: u32) -> Result<(), Code> {
        increase(&mut self.window, more)
    }

    /// The bytes that can be sent on a stream now.
    pub(super) fn capacity(&self, stream: &SendState) -> usize {
        usize::try_from(stream.window).unwrap_or(0).min(self.shared_capacity(stream.assigned))
    }

    /// The shared capacity that is not assigned to other streams. `own` bytes are assigned to the stream
    /// that asks.
    fn shared_capacity(&self, own: usize) -> usize {
        let assigned = self.assigned - own;
        let header_bytes = self.header_bytes - frame_header_bytes(own);
        let room = self.buffer_bytes_max.saturating_sub(self.buffer.len());
        let window = usize::try_from(self.window).unwrap_or(0);
        window.saturating_sub(assigned).min(data_bytes_within(room.saturating_sub(assigned + header_bytes)))
    }

    /// Returns the bytes that can be sent on a stream, at least one. They have to be sent immediately,
    /// because the rest is assigned to others afterwards. `None`: the stream has to wait until it is woken.
    pub(super) fn request_capacity(
        &mut self,
        id: u32,
        stream: &mut SendState,
        requested: usize,
    ) -> Option<usize> {
        assert!(requested > 0, "stream {id} waits for capacity, but has no data");
        let capacity = self.capacity(stream);
        let assigned = self.reclaim(stream);
        if capacity > 0 {
            if capacity >= assigned {
                self.dequeue(stream);
            }
            return Some(capacity);
        }
        stream.requested = requested;
        if stream.window > 0 {
            let ticket = *stream.ticket.get_or_insert(self.next_ticket);
            self.next_ticket = self.next_ticket.max(ticket + 1);
            self.waiting.insert(ticket, id);
        } else {
            self.dequeue(stream);
        }
        None
    }

    /// Takes the next waiting stream from the queue, if there is free capacity. It has to be passed to
    /// [`Self::assign`] or [`Self::leave`].
    pub(super) fn next_waiting(&mut self) -> Option<u32> {
        if self.shared_capacity(0) == 0 {
            return None;
        }
        self.waiting.pop_first().map(|(_, id)| id)
    }

    /// Assigns free capacity to a stream. Returns false if it waits for its own window.
    pub(super) fn assign(&mut self, stream: &mut SendState) -> bool {
        let window = usize::try_from(stream.window).unwrap_or(0);
        let bytes = stream.requested.min(window).min(ASSIGNED_BYTES_MAX).min(self.shared_capacity(0));
        if bytes == 0 {
            stream.ticket = None;
            return false;
        }
        stream.assigned = bytes;
        self.assigned += bytes;
        self.header_bytes += frame_header_bytes(bytes);
        true
    }

    /// Removes a stream that sends no more data.
    pub(super) fn leave(&mut self, stream: &mut SendState) {
        self.reclaim(stream);
        self.dequeue(stream);
    }

    /// Ends the assignment of a stream, and returns its size.
    fn reclaim(&mut self, stream: &mut SendState) -> usize {
        let bytes = std::mem::take(&mut stream.assigned);
        self.assigned -= bytes;
        self.header_bytes -= frame_header_bytes(bytes);
        bytes
    }

    fn dequeue(&mut self, stream: &mut SendState) {
        if let Some(ticket) = stream.ticket.take() {
            self.waiting.remove(&ticket);
        }
    }

    /// Whether no stream waits and no capacity is assigned.
    pub(super) fn is_at_rest(&self) -> bool {
        self.waiting.is_empty() && self.assigned == 0 && self.header_bytes == 0
    }

    /// Writes the headers of an answer.
    pub(super) fn write_head(&mut self, id: u32) {
        frame::write_headers(id, 0, &mut self.buffer, |out| self.fields.head(out));
    }

    /// Writes the headers of a response that is not gRPC.
    pub(super) fn write_response_head(&mut self, id: u32, fields: &[(&str, &str)]) {
        frame::write_headers(id, 0, &mut self.buffer, |out| self.fields.response(fields, out));
    }

    /// Ends a response without trailers.
    pub(super) fn write_response_end(&mut self, id: u32, stream: &mut SendState) {
        Head { len: 0, kind: Kind::Data, flags: frame::END_STREAM, stream: id }.write(&mut self.buffer);
        stream.is_complete = true;
    }

    /// Writes data of an answer, at most [`capacity`](Self::capacity) bytes.
    pub(super) fn write_data(&mut self, id: u32, stream: &mut SendState, data: &[u8]) {
        let (len, capacity) = (data.len(), self.capacity(stream));
        assert!(len <= capacity, "stream {id} sends {len} bytes, but its capacity is {capacity}");
        stream.window -= len as i64;
        self.window -= len as i64;
        self.progress_bytes += len as u64;
        for part in data.chunks(frame::PAYLOAD_BYTES_MAX) {
            Head { len: part.len(), kind: Kind::Data, flags: 0, stream: id }.write(&mut self.buffer);
            self.buffer.extend_from_slice(part);
        }
    }

    /// Writes the last header block of an answer.
    pub(super) fn write_end(
        &mut self,
        id: u32,
        stream: &mut SendState,
        encode: impl FnOnce(&mut FieldWriter, &mut Vec<u8>),
    ) {
        frame::write_headers(id, frame::END_STREAM, &mut self.buffer, |out| encode(&mut self.fields, out));
        stream.is_complete = true;
    }
}

fn frame_header_bytes(data: usize) -> usize {
    data.div_ceil(frame::PAYLOAD_BYTES_MAX) * frame::HEAD_BYTES
}

/// The amount of data in frames that take this many bytes with their headers.
fn data_bytes_within(bytes: usize) -> usize {
    const FRAME_BYTES: usize = frame::HEAD_BYTES + frame::PAYLOAD_BYTES_MAX;
    bytes / FRAME_BYTES * frame::PAYLOAD_BYTES_MAX + (bytes % FRAME_BYTES).saturating_sub(frame::HEAD_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_buffer_keeps_its_memory_for_a_while() {
        let mut output = Output::new(256 << 10, 1 << 20);
        output.write_data(1, &mut SendState::new(1 << 20), &[0; 60_000]);
        output.release_memory();
        output.clear();
        assert!(output.buffer.capacity() >= 60_000, "the memory is reused by the next burst");
        output.release_memory();
        assert!(output.buffer.capacity() <= 8 << 10, "the buffer keeps {} bytes", output.buffer.capacity());
    }
}
