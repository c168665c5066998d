//! The protocol state of one connection: it takes received bytes and returns new streams. The tasks of the
//! streams read the bodies and write the answers.
//!
//! ```text
//!  Preface ─► Open: SETTINGS first ──GOAWAY of either side──► last stream ends ──► finished
//! ```
//!
//! Invariants:
//! - The client's windows are those in `limits`, minus the unread bytes. The window of the connection is
//!   extended while paused streams use most of it ([`receive_window`](super::receive_window)).
//! - A stream gets its full window once its task waits for more than a reduced initial one. Reductions are
//!   not enforced: the connection's window and the bytes in flight limit a client that ignores them.
//! - Every header block is decoded, even for a rejected stream, because it may change the HPACK table.
//! - Frames of a stream that the server has reset are ignored for a while. After a normal end of a stream,
//!   further frames are an error.
//! - Nothing is sent on a stream after its end or after a reset.
//! - If a stream's task ends before both sides have completed the stream, the stream is reset, unless the
//!   task has parked it.

mod paused;

use std::collections::BTreeSet;
use std::task::{Context, Poll};

use bytes::Bytes;
use distribkv_base::http2::frame::{self, Code, PREFACE, WINDOW_BYTES_FIRST};
use distribkv_base::http2::hpack::decoder::Decoder;
use distribkv_base::http2::reader::{Data, Frame, FrameReader, HeaderBlock, Settings};

use super::answers::FieldWriter;
use super::fields::{Library, RequestFields};
use super::output::{Output, SendState};
use super::receive_window::ReceiveWindow;
use super::request_body::RequestBody;
use super::resets::Resets;
use super::stream_limit::StreamLimit;
use super::streams::{Gone, Stream, Streams};
use crate::limits::EdgeLimits;
use crate::limits::budget::Budget;
pub(crate) use paused::PausedSession;

/// The size limit of a header block, as a multiple of `header_list_bytes_max`. A client that exceeds only
/// the latter gets a gRPC status, not a closed connection.
const BLOCKS_PER_LIST_MAX: usize = 4;
/// SETTINGS frames per turn that change the windows of all streams, because each one iterates over all
/// streams.
const WINDOW_CHANGES_PER_TURN_MAX: usize = 64;
/// The initial window of streams while requests wait for memory.
const THROTTLED_WINDOW_BYTES: u32 = 2 << 10;
/// Parked streams of a connection. Beyond this number, the oldest one ends with the status OK.
const PARKED_MAX: usize = 4096;
/// The stream id in a GOAWAY that excludes no stream.
const STREAM_ID_MAX: u32 = 0x7fff_ffff;
/// A private setting that gRPC's C library sends, which grpcio and the C++ client use.
const SETTING_TRUE_BINARY_METADATA: u16 = 0xfe03;
const KEEPALIVE_PING: [u8; 8] = *b"are you?";
/// The payload of the ping that follows the first GOAWAY. Its answer confirms that the client has received
/// the GOAWAY.
const SHUTDOWN_PING: [u8; 8] = *b"going...";

/// A stream that the client has opened.
#[derive(Debug)]
pub struct NewStream {
    pub id: u32,
    /// The headers of its request.
    pub fields: RequestFields,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Preface,
    Open,
    /// After a protocol error or a timeout. No more input is read.
    Closed,
}

/// The state of a shutdown by the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shutdown {
    No,
    /// The first GOAWAY and a ping were sent. The client's answer to the ping is pending.
    Announced,
    /// The client has confirmed the GOAWAY, or had enough time to do so. New streams above `last_stream`
    /// are ignored.
    Final {
        last_stream: u32,
    },
}

/// The protocol state of one connection. The owner of the socket writes the output to it.
#[derive(Debug)]
pub struct Session {
    limits: EdgeLimits,
    phase: Phase,
    shutdown: Shutdown,
    /// The client has sent GOAWAY, so it only waits for the answers of its open streams.
    client_sent_go_away: bool,
    is_c_client: bool,
    reader: FrameReader,
    decoder: Decoder<RequestFields>,
    streams: Streams,
    /// Streams that only the client still regards as open. They count as long-lived.
    parked: BTreeSet<u32>,
    stream_limit: StreamLimit,
    /// Streams that were refused at the limit, and not reported yet.
    refused: usize,
    /// The highest stream id that the client has used.
    last_stream: u32,
    output: Output,
    /// The initial send window of a new stream.
    stream_send_window: i64,
    /// The announced initial window for requests.
    initial_window: u32,
    /// Its size while the connection is not throttled.
    regular_initial_window: u32,
    receive_window: ReceiveWindow,
    resets: Resets,
    /// The client has acknowledged the server's settings.
    is_acknowledged: bool,
    /// SETTINGS frames of this turn that changed the windows of all streams.
    window_changes: usize,
}

impl Session {
    /// Creates the state of a new connection. The output contains the server's SETTINGS.
    #[must_use]
    pub fn new(limits: EdgeLimits, budget: Budget) -> Self {
        let receive_window = limits.connection_window_bytes.max(WINDOW_BYTES_FIRST);
        Self::with_windows(limits, budget, WINDOW_BYTES_FIRST, receive_window)
    }

    /// Creates a session for tests: both windows of the connection have the size in `limits`, even if it is
    /// below the protocol's initial window, so that a few frames fill them.
    #[must_use]
    pub fn with_small_windows(limits: EdgeLimits, budget: Budget) -> Self {
        Self::with_windows(limits, budget, limits.connection_window_bytes, limits.connection_window_bytes)
    }

    fn with_windows(limits: EdgeLimits, budget: Budget, send_window: u32, receive_window: u32) -> Self {
        let mut output = Output::new(limits.connection_send_bytes_max, send_window);
        let settings = [
            (frame::SETTING_TABLE_BYTES, limits.header_table_bytes_max),
            (frame::SETTING_STREAMS_MAX, limits.streams_max),
            (frame::SETTING_WINDOW, limits.stream_window_bytes),
            (frame::SETTING_PAYLOAD_MAX, limits.frame_bytes_max),
            (frame::SETTING_FIELDS_BYTES_MAX, limits.header_list_bytes_max),
        ];
        frame::write_settings(&settings, output.frames());
        let more = limits.connection_window_bytes.saturating_sub(WINDOW_BYTES_FIRST);
        if more > 0 {
            frame::write_window_update(0, more, output.frames());
        }
        let block_bytes_max = BLOCKS_PER_LIST_MAX * limits.header_list_bytes_max as usize;
        Self {
            phase: Phase::Preface,
            shutdown: Shutdown::No,
            client_sent_go_away: false,
            is_c_client: false,
            reader: FrameReader::new(limits.frame_bytes_max as usize, block_bytes_max),
            decoder: Decoder::new(limits.header_table_bytes_max as usize),
            streams: Streams::default(),
            parked: BTreeSet::new(),
            stream_limit: StreamLimit::new(limits.streams_max),
            refused: 0,
            last_stream: 0,
            output,
            stream_send_window: i64::from(WINDOW_BYTES_FIRST),
            receive_window: ReceiveWindow::new(receive_window, limits.connection_unread_bytes_max, budget),
            initial_window: limits.stream_window_bytes,
            regular_initial_window: limits.stream_window_bytes,
            resets: Resets::new(&limits),
            is_acknowledged: false,
            window_changes: 0,
            limits,
        }
    }

    /// Whether the client's preface and SETTINGS have arrived.
    pub(crate) fn has_client_settings(&self) -> bool {
        self.phase == Phase::Closed || self.reader.has_settings()
    }

    /// Whether the client uses gRPC's C library.
    pub(super) fn is_c_client(&self) -> bool {
        self.is_c_client
    }

    /// Whether more input is accepted now. The output buffer needs room for the answers. Tasks of reset
    /// streams have to end first, so that a client cannot create unlimited work by opening and resetting
    /// streams.
    pub(crate) fn is_readable(&self) -> bool {
        self.phase != Phase::Closed
            && self.output.has_room_for_answers()
            && self.streams.reset_unused() < self.limits.pending_reset_streams_max
            && self.window_changes < WINDOW_CHANGES_PER_TURN_MAX
    }

    /// Whether the client may open no further stream.
    pub(crate) fn is_at_stream_limit(&self) -> bool {
        self.streams.open() + self.parked.len() >= self.stream_limit.enforced()
    }

    /// The number of streams that were refused at the limit since the last call.
    pub(crate) fn take_refused(&mut self) -> usize {
        std::mem::take(&mut self.refused)
    }

    /// The received bytes that no stream has read yet.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.receive_window.unread() as usize
    }

    /// Exempts a stream from the limit of concurrent streams.
    pub(super) fn mark_long_lived(&mut self, id: u32) {
        self.streams.mark_long_lived(id);
        self.announce_stream_limit();
    }

    fn announce_stream_limit(&mut self) {
        if self.phase == Phase::Open
            && let Some(limit) = self.stream_limit.follow(self.streams.long_lived() + self.parked.len())
        {
            frame::write_settings(&[(frame::SETTING_STREAMS_MAX, limit)], self.output.frames());
        }
    }

    /// Lowers the regular initial window of streams to the protocol's default.
    pub(crate) fn reduce_initial_window(&mut self) {
        self.regular_initial_window = self.regular_initial_window.min(WINDOW_BYTES_FIRST);
        self.set_throttled(false);
    }

    /// Announces a tiny initial window for streams, or the regular one. It applies to open streams too.
    pub(super) fn set_throttled(&mut self, is_throttled: bool) {
        let regular = self.regular_initial_window;
        let window = if is_throttled { regular.min(THROTTLED_WINDOW_BYTES) } else { regular };
        if window == self.initial_window || self.phase == Phase::Closed {
            return;
        }
        self.initial_window = window;
        frame::write_settings(&[(frame::SETTING_WINDOW, window)], self.output.frames());
        self.stream_limit.expect_acknowledgement();
        self.streams.wake_readers(window);
    }

    /// Enlarges the window of a stream that needs more than a reduced initial one.
    pub(super) fn grant_full_window(&mut self, id: u32) {
        let Some(stream) = self.streams.open_mut(id) else { return };
        if let Some(more) = stream.body.grant(self.initial_window, self.limits.stream_window_bytes) {
            frame::write_window_update(id, more, self.output.frames());
        }
    }

    /// Starts a turn of the connection's task.
    pub fn begin_turn(&mut self) {
        self.window_changes = 0;
    }

    /// Whether the connection can be closed after the output is written.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        let is_shutdown = matches!(self.shutdown, Shutdown::Final { .. });
        self.phase == Phase::Closed || (is_shutdown && self.streams.is_empty())
    }

    /// Sends a keepalive ping.
    pub fn send_keepalive_ping(&mut self) {
        frame::write_ping(0, KEEPALIVE_PING, self.output.frames());
    }

    /// Sends the first GOAWAY. Streams that the client opens before it receives the GOAWAY are served.
    pub(crate) fn start_shutdown(&mut self) {
        if self.shutdown == Shutdown::No && self.phase != Phase::Closed {
            self.shutdown = Shutdown::Announced;
            self.write_go_away(STREAM_ID_MAX, Code::NoError);
            frame::write_ping(0, SHUTDOWN_PING, self.output.frames());
        }
    }

    /// Whether a GOAWAY was sent.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutdown != Shutdown::No
    }

    /// Sends the final GOAWAY, after the client has confirmed the first one or had enough time to do so.
    /// New streams are ignored from now on.
    pub(crate) fn finish_shutdown(&mut self) {
        if self.shutdown == Shutdown::Announced && self.phase != Phase::Closed {
            self.shutdown = Shutdown::Final { last_stream: self.last_stream };
            self.write_go_away(self.last_stream, Code::NoError);
        }
    }

    /// If the client has sent GOAWAY and has all its answers, sends a GOAWAY with the last processed stream
    /// (RFC 9113, section 6.8), because the client may have opened others.
    fn answer_client_go_away(&mut self) {
        let is_done = self.phase == Phase::Closed || matches!(self.shutdown, Shutdown::Final { .. });
        if self.client_sent_go_away && self.streams.is_empty() && !is_done {
            self.shutdown = Shutdown::Final { last_stream: self.last_stream };
            self.write_go_away(self.last_stream, Code::NoError);
        }
    }

    /// Closes the connection immediately, with a GOAWAY. All streams are reset.
    pub(crate) fn terminate(&mut self, code: Code) {
        if self.phase != Phase::Closed {
            self.phase = Phase::Closed;
            let last_stream = match self.shutdown {
                Shutdown::Final { last_stream } => last_stream,
                Shutdown::No | Shutdown::Announced => self.last_stream,
            };
            self.write_go_away(last_stream, code);
        }
        self.disconnect();
    }

    /// Marks the connection and all its streams as lost.
    pub fn disconnect(&mut self) {
        self.phase = Phase::Closed;
        self.streams.disconnect();
    }

    /// The output for the socket.
    #[must_use]
    pub fn output(&self) -> &[u8] {
        self.output.bytes()
    }

    /// Records that bytes of the output were written to the socket.
    pub(crate) fn record_written(&mut self, bytes: usize) {
        self.output.record_written(bytes);
    }

    /// Clears the output after all of it was written, and assigns the new room to waiting streams.
    pub fn output_written(&mut self) {
        self.output.clear();
        self.assign_capacity();
    }

    /// Releases the memory of the output buffer. Call this rarely, because the next burst of answers has to
    /// allocate it again.
    pub(crate) fn release_memory(&mut self) {
        self.output.release_memory();
    }

    /// Processes all complete frames in `bytes`, and returns their length. New streams are added to
    /// `new_streams`.
    pub fn receive(&mut self, bytes: &[u8], new_streams: &mut Vec<NewStream>) -> usize {
        let mut rest = bytes;
        match self.receive_frames(&mut rest, new_streams) {
            Ok(()) => bytes.len() - rest.len(),
            Err(code) => {
                self.terminate(code);
                bytes.len()
            }
        }
    }

    fn receive_frames(&mut self, rest: &mut &[u8], new_streams: &mut Vec<NewStream>) -> Result<(), Code> {
        if self.phase == Phase::Preface {
            let Some(frames) = rest.strip_prefix(PREFACE) else {
                return if PREFACE.starts_with(rest) { Ok(()) } else { Err(Code::Protocol) };
            };
            *rest = frames;
            self.phase = Phase::Open;
        }
        while self.is_readable()
            && let Some(frame) = self.reader.next(rest)?
        {
            self.receive_frame(frame, new_streams)?;
        }
        Ok(())
    }

    fn receive_frame(&mut self, frame: Frame<'_>, new_streams: &mut Vec<NewStream>) -> Result<(), Code> {
        match frame {
            Frame::Data(data) => self.receive_data(&data),
            Frame::Headers(block) => self.receive_headers(&block, new_streams),
            Frame::Reset { stream, .. } => {
                self.check_was_opened(stream)?;
                self.streams.mark_gone(stream);
                if self.parked.remove(&stream) {
                    self.announce_stream_limit();
                }
                Ok(())
            }
            Frame::Settings(settings) => self.receive_settings(settings),
            Frame::SettingsAck => {
                self.is_acknowledged = true;
                self.decoder.acknowledge();
                self.stream_limit.acknowledge();
                Ok(())
            }
            Frame::Ping(payload) => {
                frame::write_ping(frame::ACK, payload, self.output.frames());
                Ok(())
            }
            Frame::PingAck(SHUTDOWN_PING) => {
                self.finish_shutdown();
                Ok(())
            }
            Frame::GoAway { .. } => {
                self.client_sent_go_away = true;
                self.answer_client_go_away();
                Ok(())
            }
            Frame::WindowUpdate { stream, more } => self.receive_window_update(stream, more),
            Frame::PingAck(_) | Frame::Ignored => Ok(()),
        }
    }

    fn receive_data(&mut self, data: &Data<'_>) -> Result<(), Code> {
        self.check_was_opened(data.stream)?;
        self.receive_window.receive(data.flow_bytes)?;
        let received = match self.streams.open_mut(data.stream) {
            Some(stream) => {
                stream.wake();
                stream.body.receive(data)
            }
            None => {
                let is_ignored = self.is_ignored(data.stream);
                if is_ignored { Ok(data.flow_bytes) } else { Err(Code::StreamClosed) }
            }
        };
        // Bytes that were not stored are released immediately.
        self.release(received.unwrap_or(data.flow_bytes));
        match received {
            Ok(_) => self.release_stream(data.stream),
            Err(code) => return self.reset_stream(data.stream, code),
        }
        Ok(())
    }

    /// Processes the headers or the trailers of a request. The block is always decoded, because it may change
    /// the HPACK table.
    fn receive_headers(
        &mut self,
        block: &HeaderBlock<'_>,
        new_streams: &mut Vec<NewStream>,
    ) -> Result<(), Code> {
        let fields = self.decoder.decode(&block.bytes)?;
        let id = block.stream;
        if id <= self.last_stream {
            return self.receive_trailers(id, &fields, block.ends_stream);
        }
        self.last_stream = id;
        if self.is_after_shutdown(id) {
            return Ok(());
        }
        if self.is_at_stream_limit() {
            self.refused += 1;
            return self.reset_stream(id, Code::Refused);
        }
        let is_truncated = block.ends_stream && fields.content_length.is_some_and(|length| length > 0);
        if !fields.is_request() || is_truncated {
            return self.reset_stream(id, Code::Protocol);
        }
        // Until the client has acknowledged the settings, it may use the protocol's initial window.
        let least = if self.is_acknowledged { 0 } else { WINDOW_BYTES_FIRST };
        let window = self.limits.stream_window_bytes.max(least);
        let body = RequestBody::new(window, fields.content_length, block.ends_stream);
        self.streams.insert(id, Stream::new(body, SendState::new(self.stream_send_window), fields.library));
        new_streams.push(NewStream { id, fields });
        Ok(())
    }

    /// Processes the trailers of a request. gRPC does not use them, so only the end of the stream matters.
    fn receive_trailers(&mut self, id: u32, fields: &RequestFields, ends_stream: bool) -> Result<(), Code> {
        let Some(stream) = self.streams.open_mut(id) else {
            return if self.is_ignored(id) { Ok(()) } else { Err(Code::StreamClosed) };
        };
        match stream.body.end() {
            Ok(()) if ends_stream && fields.are_trailers() => stream.wake(),
            Ok(()) => return self.reset_stream(id, Code::Protocol),
            Err(code) => return self.reset_stream(id, code),
        }
        Ok(())
    }

    fn receive_settings(&mut self, settings: Settings<'_>) -> Result<(), Code> {
        let mut window = self.stream_send_window;
        for (name, value) in settings.iter() {
            match name {
                frame::SETTING_TABLE_BYTES => self.output.limit_table(value as usize),
                // If it is repeated, the last value counts.
                frame::SETTING_WINDOW => window = i64::from(value),
                SETTING_TRUE_BINARY_METADATA => self.is_c_client = true,
                // A larger frame size is not used, because larger frames would delay other streams.
                _ => {}
            }
        }
        // Open streams change by the difference, possibly to a negative window.
        let more = window - self.stream_send_window;
        self.stream_send_window = window;
        if more != 0 && !self.streams.is_empty() {
            self.window_changes += 1;
            self.streams.add_to_send_windows(more)?;
        }
        frame::write_settings_ack(self.output.frames());
        Ok(())
    }

    /// Increases the send window of a stream, or of the connection (0).
    fn receive_window_update(&mut self, id: u32, more: u32) -> Result<(), Code> {
        if id == 0 {
            self.output.increase_window(more)?;
            self.assign_capacity();
            return Ok(());
        }
        self.check_was_opened(id)?;
        let Some(stream) = self.streams.open_mut(id) else { return Ok(()) };
        match stream.sending.increase_window(more) {
            Ok(()) => stream.wake(),
            Err(code) => return self.reset_stream(id, code),
        }
        Ok(())
    }

    fn check_was_opened(&self, stream: u32) -> Result<(), Code> {
        let was_opened = stream % 2 == 1 && stream <= self.last_stream;
        if was_opened { Ok(()) } else { Err(Code::Protocol) }
    }

    /// Whether a stream was opened after the final GOAWAY.
    fn is_after_shutdown(&self, id: u32) -> bool {
        matches!(self.shutdown, Shutdown::Final { last_stream } if id > last_stream)
    }

    /// Whether the frames of a stream that does not exist are ignored.
    fn is_ignored(&self, id: u32) -> bool {
        self.is_after_shutdown(id) || self.resets.contains(id)
    }

    /// Resets a stream because of an error. If the client has caused too many errors, returns an error that
    /// closes the connection.
    fn reset_stream(&mut self, id: u32, code: Code) -> Result<(), Code> {
        self.resets.count_error()?;
        self.streams.mark_gone(id);
        self.write_reset(id, code);
        Ok(())
    }

    fn write_reset(&mut self, id: u32, code: Code) {
        frame::write_reset(id, code, self.output.frames());
        self.resets.insert(id);
    }

    fn write_go_away(&mut self, last_stream: u32, code: Code) {
        frame::write_go_away(last_stream, code, b"", self.output.frames());
    }

    /// Releases bytes that were read. Sends a WINDOW_UPDATE for the connection when it is due.
    fn release(&mut self, bytes: u32) {
        self.receive_window.consume(bytes);
        if let Some(more) = self.receive_window.next_increment() {
            frame::write_window_update(0, more, self.output.frames());
        }
    }

    /// Sends a WINDOW_UPDATE for a stream when it is due.
    fn release_stream(&mut self, id: u32) {
        let Some(stream) = self.streams.open_mut(id) else { return };
        if let Some(more) = stream.body.next_increment(self.limits.stream_window_bytes) {
            frame::write_window_update(id, more, self.output.frames());
        }
    }

    /// Assigns free capacity to waiting streams, and wakes them.
    fn assign_capacity(&mut self) {
        while let Some(id) = self.output.next_waiting() {
            let stream = self.streams.get_mut(id).expect("a waiting stream is in the table");
            if stream.is_gone() {
                self.output.leave(&mut stream.sending);
            } else if self.output.assign(&mut stream.sending) {
                stream.wake();
            }
        }
    }

    // ---- for the tasks of the streams ----

    /// Returns the received bytes of the body, or `None` at its end.
    pub(super) fn poll_body(
        &mut self,
        id: u32,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Gone>>> {
        let stream = self.streams.for_task(id)?;
        let body = stream.body.read();
        if !body.is_empty() {
            self.release_stream(id);
            self.release(u32::try_from(body.len()).expect("a window is less than 4 GiB"));
            return Poll::Ready(Some(Ok(Bytes::from(body))));
        }
        if stream.body.is_complete() {
            return Poll::Ready(None);
        }
        stream.set_waker(context.waker());
        Poll::Pending
    }

    /// Whether a stream was reset and its task has not ended yet.
    pub(crate) fn has_gone(&self) -> bool {
        self.streams.has_gone()
    }

    /// Whether the stream was reset.
    pub(super) fn is_gone(&mut self, id: u32) -> bool {
        self.streams.for_task(id).is_err()
    }

    /// Ready when the stream is reset.
    pub(super) fn poll_gone(&mut self, id: u32, context: &mut Context<'_>) -> Poll<Gone> {
        let Ok(stream) = self.streams.for_task(id) else { return Poll::Ready(Gone) };
        stream.set_waker(context.waker());
        Poll::Pending
    }

    /// Waits until data can be sent on a stream, and returns the number of bytes, at least one.
    pub(super) fn poll_capacity(
        &mut self,
        id: u32,
        requested: usize,
        context: &mut Context<'_>,
    ) -> Poll<Result<usize, Gone>> {
        let stream = self.streams.for_task(id)?;
        if let Some(capacity) = self.output.request_capacity(id, &mut stream.sending, requested) {
            return Poll::Ready(Ok(capacity));
        }
        stream.set_waker(context.waker());
        self.assign_capacity();
        Poll::Pending
    }

    /// Whether a stream waits for shared capacity, and not for its own window.
    pub(super) fn is_queued(&self, id: u32) -> bool {
        self.streams.get(id).is_some_and(|stream| stream.sending.is_queued())
    }

    /// See [`Output::progress_bytes`].
    pub(super) fn progress_bytes(&self) -> u64 {
        self.output.progress_bytes()
    }

    /// Sends a complete answer of one message if it fits into the windows. Otherwise sends only its headers
    /// and returns false.
    pub(super) fn send_answer(&mut self, id: u32, data: &[u8]) -> Result<bool, Gone> {
        let stream = self.streams.unanswered(id)?;
        self.output.write_head(id);
        if data.len() > self.output.capacity(&stream.sending) {
            return Ok(false);
        }
        self.output.write_data(id, &mut stream.sending, data);
        self.output.write_end(id, &mut stream.sending, FieldWriter::ok);
        self.assign_capacity();
        Ok(true)
    }

    /// Sends the headers of an answer.
    pub(super) fn send_head(&mut self, id: u32) -> Result<(), Gone> {
        self.streams.unanswered(id)?;
        self.output.write_head(id);
        Ok(())
    }

    /// Sends the headers of a response that is not gRPC.
    pub(super) fn send_response_head(&mut self, id: u32, fields: &[(&str, &str)]) -> Result<(), Gone> {
        self.streams.unanswered(id)?;
        self.output.write_response_head(id, fields);
        Ok(())
    }

    /// Ends a response without trailers.
    pub(super) fn send_response_end(&mut self, id: u32) -> Result<(), Gone> {
        let stream = self.streams.unanswered(id)?;
        self.output.write_response_end(id, &mut stream.sending);
        Ok(())
    }

    /// Sends data of an answer, at most the capacity that [`Self::poll_capacity`] returned.
    pub(super) fn send_data(&mut self, id: u32, data: &[u8]) -> Result<(), Gone> {
        let stream = self.streams.unanswered(id)?;
        self.output.write_data(id, &mut stream.sending, data);
        self.assign_capacity();
        Ok(())
    }

    /// Sends the last header block of an answer, unless the client is gone.
    pub(super) fn send_end(&mut self, id: u32, encode: impl FnOnce(&mut FieldWriter, &mut Vec<u8>)) {
        if let Ok(stream) = self.streams.unanswered(id) {
            self.output.write_end(id, &mut stream.sending, encode);
        }
    }

    pub(super) fn library(&self, id: u32) -> Library {
        self.streams.get(id).map_or(Library::Other, |stream| stream.library)
    }

    /// Lets the task of a stream with a complete request end without a further frame.
    pub(super) fn park(&mut self, id: u32) {
        if !self.streams.unanswered(id).is_ok_and(|stream| stream.body.is_complete()) {
            return;
        }
        self.streams.mark_gone(id);
        self.parked.insert(id);
        if self.parked.len() > PARKED_MAX
            && let Some(oldest) = self.parked.pop_first()
        {
            self.output.write_end(oldest, &mut SendState::new(0), FieldWriter::ok);
        }
    }

    /// Removes a stream whose task has ended. The rest of its request is discarded.
    pub(super) fn close(&mut self, id: u32) {
        let Some(mut stream) = self.streams.remove(id) else { return };
        self.output.leave(&mut stream.sending);
        self.release(stream.body.unread_bytes());
        if !stream.is_gone() {
            match (stream.body.is_complete(), stream.sending.is_complete()) {
                (true, true) => self.resets.count_success(),
                (false, true) => self.write_reset(id, Code::NoError),
                (_, false) => self.write_reset(id, Code::Cancel),
            }
        }
        self.assign_capacity();
        self.announce_stream_limit();
        self.answer_client_go_away();
        // Only a debug build stops here: a client must not be able to end a node, and a leak only slows down
        // this connection.
        debug_assert!(
            !self.streams.is_empty() || (self.output.is_at_rest() && self.receive_window.is_at_rest()),
            "closed streams hold capacity: {:?}, {:?}",
            self.output,
            self.receive_window
        );
    }
}
