//! The protocol state of one connection: requests are turned into bytes, and received bytes into events.
//!
//! ```text
//!  new ──SETTINGS──► open ──GOAWAY, ids used up──► draining ──last stream ends──► finished
//! ```
//! Invariants:
//! - Every stream ends with exactly one `End`, `Reset` or `Lost` event, or without one by
//!   [`Session::cancel`]. No event follows the end.
//! - A DATA frame never exceeds the server's flow-control windows and its maximum frame size. The remaining
//!   data is queued, at most `PENDING_BYTES_MAX` plus one body for each stream that was opened
//!   with [`Session::open_call`] meanwhile.
//! - Every block of header fields is decoded, even if its stream was cancelled, because it changes the
//!   dynamic table.

use std::collections::VecDeque;
use std::rc::Rc;

use distribkv_base::http2::error::ProtocolError;
use distribkv_base::http2::frame::{
    self, Code, Head, Kind, TABLE_BYTES_FIRST, WINDOW_BYTES_FIRST, WINDOW_BYTES_MAX,
};
use distribkv_base::http2::hpack::decoder::Decoder;
use distribkv_base::http2::reader::{Data, Frame, FrameReader, HeaderBlock, Settings};

use crate::protocol::http2::request_headers::{HeaderEncoder, RequestHeaders, StreamKind};
use crate::protocol::http2::response_fields::Fields;
use crate::protocol::http2::streams::{Stream, Streams};

/// Limit of the output. Above it, no stream is opened and no pending data is added.
const OUT_BYTES_MAX: usize = 256 << 10;
/// Limit of the pending data. Above it, no stream is opened.
const PENDING_BYTES_MAX: usize = 4 << 20;
/// Maximum length of a block of header fields.
const BLOCK_BYTES_MAX: usize = 64 << 10;
/// The flow-control window of each stream: larger than the largest answer.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// The flow-control window of the connection.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

#[derive(Debug)]
pub struct Event<'a> {
    /// The token of the stream's [`Request`].
    pub token: u32,
    pub kind: EventKind<'a>,
}

#[derive(Debug)]
pub enum EventKind<'a> {
    /// The headers of the answer, or its trailers.
    Fields(&'a Fields),
    /// A part of the body.
    Data(&'a [u8]),
    /// The server has ended the stream.
    End,
    /// The server has reset the stream with this error code.
    Reset(u32),
    /// The connection is lost, or the server will not process the stream.
    Lost,
}

#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// Identifies the request in events.
    pub token: u32,
    /// Index in the paths of [`RequestHeaders`].
    pub path: usize,
}

/// A body, or the rest of one, that the flow-control windows do not allow to be sent yet.
#[derive(Debug)]
struct PendingBody {
    stream: u32,
    body: Vec<u8>,
    sent: usize,
    then: Then,
}

/// What follows a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Then {
    End,
    /// Possibly more data.
    More,
}

/// One connection. The owner of the socket calls [`Session::fill`] and then writes the output to it.
#[derive(Debug)]
pub struct Session {
    reader: FrameReader,
    /// No streams are opened, because the server has sent GOAWAY or the connection is lost.
    is_draining: bool,
    headers: HeaderEncoder,
    decoder: Decoder<Fields>,
    streams: Streams,
    /// Bytes to write to the socket.
    out: Vec<u8>,
    pending: VecDeque<PendingBody>,
    pending_bytes: usize,
    /// The server's limits: connection window, initial stream window, frame payload, concurrent streams.
    send_window: i64,
    stream_window: i64,
    payload_max: usize,
    streams_max: usize,
    /// Received bytes since the last update of the connection's window.
    received: u32,
}

impl Session {
    /// Creates a session. The output holds the client's connection preface.
    pub fn new(headers: Rc<RequestHeaders>) -> Self {
        let mut out = frame::PREFACE.to_vec();
        let settings = [(frame::SETTING_PUSH, 0), (frame::SETTING_WINDOW, STREAM_WINDOW_BYTES)];
        frame::write_settings(&settings, &mut out);
        frame::write_window_update(0, CONNECTION_WINDOW_BYTES - WINDOW_BYTES_FIRST, &mut out);
        Self {
            reader: FrameReader::new(frame::PAYLOAD_BYTES_MAX, BLOCK_BYTES_MAX),
            is_draining: false,
            headers: HeaderEncoder::new(headers),
            decoder: Decoder::new(TABLE_BYTES_FIRST),
            streams: Streams::default(),
            out,
            pending: VecDeque::new(),
            pending_bytes: 0,
            send_window: i64::from(WINDOW_BYTES_FIRST),
            stream_window: i64::from(WINDOW_BYTES_FIRST),
            payload_max: frame::PAYLOAD_BYTES_MAX,
            streams_max: usize::MAX,
            received: 0,
        }
    }

    /// The bytes to write to the socket.
    pub fn output(&self) -> &[u8] {
        &self.out
    }

    /// Clears the output after all of it was written.
    pub fn output_written(&mut self) {
        self.out.clear();
    }

    /// Whether the server has sent its SETTINGS.
    pub fn has_settings(&self) -> bool {
        self.reader.has_settings() || self.is_draining
    }

    /// Whether streams can still be opened on this connection, now or later.
    pub fn is_open(&self) -> bool {
        self.reader.has_settings() && !self.is_draining && !self.streams.is_exhausted()
    }

    /// Whether the connection is draining and its last stream has ended.
    pub fn is_finished(&self) -> bool {
        !self.is_open() && self.has_settings() && self.streams.open() == 0
    }

    /// Whether a request can be sent now.
    pub fn has_room(&self) -> bool {
        self.is_open()
            && self.out.len() < OUT_BYTES_MAX
            && self.pending_bytes < PENDING_BYTES_MAX
            && self.streams.open() < self.streams_max
            && self.streams.has_room()
    }

    /// Sends a request and returns its stream. `write` appends the body, which must have `len` bytes:
    /// directly to the output if the windows allow it, else to the pending data. Requires
    /// [`Session::has_room`].
    pub fn send(&mut self, request: Request, len: usize, write: impl FnOnce(&mut Vec<u8>)) -> u32 {
        let fits = self.send_window.min(self.stream_window).min(self.payload_max as i64);
        if self.pending.is_empty() && len as i64 <= fits {
            let stream = self.open(request, StreamKind::Call, Then::End);
            Head { len, kind: Kind::Data, flags: frame::END_STREAM, stream }.write(&mut self.out);
            let begin = self.out.len();
            write(&mut self.out);
            assert_eq!(self.out.len() - begin, len, "a body does not have its announced length");
            self.send_window -= len as i64;
            stream
        } else {
            let stream = self.open_call(request);
            let mut body = Vec::with_capacity(len);
            write(&mut body);
            self.send_body(stream, body);
            stream
        }
    }

    /// Opens the stream of a call whose body follows with [`Session::send_body`]. Requires
    /// [`Session::has_room`].
    pub fn open_call(&mut self, request: Request) -> u32 {
        self.open(request, StreamKind::Call, Then::More)
    }

    /// Queues the whole body of an open stream. [`Session::fill`] sends it.
    pub fn send_body(&mut self, stream: u32, body: Vec<u8>) {
        self.pending_bytes += body.len();
        self.pending.push_back(PendingBody { stream, body, sent: 0, then: Then::End });
    }

    /// Sends a request without credentials. Its events have the token 0. Requires [`Session::has_room`].
    pub fn send_anonymous(&mut self, path: &str, body: Vec<u8>) {
        let send_window = self.stream_window;
        let stream = self.streams.insert(Stream { token: 0, received: 0, send_window, is_sent: false });
        frame::write_headers(stream, 0, &mut self.out, |out| self.headers.write_anonymous(path, out));
        self.send_body(stream, body);
    }

    /// Opens a stream to which [`Session::write`] can append data, and returns its id. Requires
    /// [`Session::has_room`].
    pub fn open_streaming(&mut self, request: Request) -> u32 {
        self.open(request, StreamKind::LongLived, Then::More)
    }

    /// Appends data to a stream of [`Session::open_streaming`]. [`Session::fill`] sends it.
    pub fn write(&mut self, stream: u32, write: impl FnOnce(&mut Vec<u8>)) {
        let at = self.pending.iter().position(|pending| pending.stream == stream).unwrap_or_else(|| {
            self.pending.push_back(PendingBody { stream, body: Vec::new(), sent: 0, then: Then::More });
            self.pending.len() - 1
        });
        let pending = &mut self.pending[at];
        if pending.sent > pending.body.len() / 2 {
            pending.body.drain(..pending.sent);
            pending.sent = 0;
        }
        let begin = pending.body.len();
        write(&mut pending.body);
        self.pending_bytes += pending.body.len() - begin;
    }

    /// Opens a stream and writes its headers. `then` is `End` if the complete body follows immediately.
    fn open(&mut self, request: Request, span: StreamKind, then: Then) -> u32 {
        assert!(self.has_room(), "no room for a request: {} streams are open", self.streams.open());
        let (token, send_window, is_sent) = (request.token, self.stream_window, then == Then::End);
        let id = self.streams.insert(Stream { token, received: 0, send_window, is_sent });
        frame::write_headers(id, 0, &mut self.out, |out| self.headers.write(request.path, span, out));
        id
    }

    /// Cancels a stream if it is open. This causes no event.
    pub fn cancel(&mut self, stream: u32) {
        if self.streams.remove(stream).is_some() {
            self.drop_pending(stream);
            frame::write_reset(stream, Code::Cancel, &mut self.out);
        }
    }

    /// Moves pending data to the output, as far as the windows and `OUT_BYTES_MAX` allow.
    pub fn fill(&mut self) {
        for _ in 0..self.pending.len() {
            let Some(mut pending) = self.pending.pop_front() else { return };
            if self.fill_from(&mut pending) {
                continue;
            }
            self.pending.push_back(pending);
            if self.out.len() >= OUT_BYTES_MAX || self.send_window <= 0 {
                // The queue rotates, so that every stream gets its turn.
                return;
            }
        }
    }

    /// Moves one body to the output, as far as possible. Returns whether it is complete or its stream has
    /// ended.
    fn fill_from(&mut self, pending: &mut PendingBody) -> bool {
        let Some(stream) = self.streams.get_mut(pending.stream) else { return true };
        loop {
            let left = pending.body.len() - pending.sent;
            if left == 0 {
                return true;
            }
            let fits = self.send_window.min(stream.send_window).min(self.payload_max as i64);
            if fits <= 0 || self.out.len() >= OUT_BYTES_MAX {
                return false;
            }
            let len = left.min(fits as usize);
            stream.is_sent = len == left && pending.then == Then::End;
            let flags = if stream.is_sent { frame::END_STREAM } else { 0 };
            Head { len, kind: Kind::Data, flags, stream: pending.stream }.write(&mut self.out);
            self.out.extend_from_slice(&pending.body[pending.sent..pending.sent + len]);
            pending.sent += len;
            self.pending_bytes -= len;
            self.send_window -= len as i64;
            stream.send_window -= len as i64;
        }
    }

    /// Drops the pending data of an ended stream.
    fn drop_pending(&mut self, stream: u32) {
        if self.pending.is_empty() {
            return;
        }
        self.pending.retain(|pending| pending.stream != stream);
        self.pending_bytes = self.pending.iter().map(|pending| pending.body.len() - pending.sent).sum();
    }

    /// Processes all complete frames in `bytes` and returns their total length.
    pub fn receive(
        &mut self,
        bytes: &[u8],
        sink: &mut impl FnMut(Event<'_>),
    ) -> Result<usize, ProtocolError> {
        let mut rest = bytes;
        while let Some(frame) = self.reader.next(&mut rest).map_err(|error| self.classify(error))? {
            self.receive_frame(frame, sink)?;
        }
        Ok(bytes.len() - rest.len())
    }

    /// The first bytes of another protocol usually look like the header of a large frame.
    fn classify(&self, error: ProtocolError) -> ProtocolError {
        match error {
            ProtocolError::LargeFrame if !self.has_settings() => ProtocolError::NotHttp2,
            error => error,
        }
    }

    fn receive_frame(
        &mut self,
        frame: Frame<'_>,
        sink: &mut impl FnMut(Event<'_>),
    ) -> Result<(), ProtocolError> {
        match frame {
            Frame::Data(data) => return self.receive_data(&data, sink),
            Frame::Headers(block) => return self.receive_fields(&block, sink),
            Frame::Reset { stream, code } => {
                self.check_stream(stream)?;
                self.end(stream, EventKind::Reset(code), sink);
            }
            Frame::Settings(settings) => return self.receive_settings(settings),
            Frame::Ping(payload) => frame::write_ping(frame::ACK, payload, &mut self.out),
            Frame::GoAway { last_stream } => {
                self.is_draining = true;
                self.lose_above(last_stream, sink);
            }
            Frame::WindowUpdate { stream, more } => return self.receive_window_update(stream, more),
            Frame::SettingsAck | Frame::PingAck(_) | Frame::Ignored => {}
        }
        Ok(())
    }

    fn receive_data(
        &mut self,
        data: &Data<'_>,
        sink: &mut impl FnMut(Event<'_>),
    ) -> Result<(), ProtocolError> {
        self.check_stream(data.stream)?;
        self.received += data.flow_bytes;
        if self.received >= CONNECTION_WINDOW_BYTES / 2 {
            frame::write_window_update(0, self.received, &mut self.out);
            self.received = 0;
        }
        let Some(stream) = self.streams.get_mut(data.stream) else { return Ok(()) };
        stream.received += data.flow_bytes;
        if stream.received >= STREAM_WINDOW_BYTES / 2 && !data.ends_stream {
            frame::write_window_update(data.stream, stream.received, &mut self.out);
            stream.received = 0;
        }
        if !data.bytes.is_empty() {
            sink(Event { token: stream.token, kind: EventKind::Data(data.bytes) });
        }
        if data.ends_stream {
            self.end(data.stream, EventKind::End, sink);
        }
        Ok(())
    }

    /// Processes the headers or trailers of an answer. They are decoded even if the stream was cancelled.
    fn receive_fields(
        &mut self,
        block: &HeaderBlock<'_>,
        sink: &mut impl FnMut(Event<'_>),
    ) -> Result<(), ProtocolError> {
        self.check_stream(block.stream)?;
        let fields = self.decoder.decode(&block.bytes)?;
        let Some(stream) = self.streams.get_mut(block.stream) else { return Ok(()) };
        sink(Event { token: stream.token, kind: EventKind::Fields(&fields) });
        if block.ends_stream {
            self.end(block.stream, EventKind::End, sink);
        }
        Ok(())
    }

    fn receive_settings(&mut self, settings: Settings<'_>) -> Result<(), ProtocolError> {
        for (name, value) in settings.iter() {
            match name {
                frame::SETTING_TABLE_BYTES => self.headers.limit_table(value as usize),
                frame::SETTING_STREAMS_MAX => self.streams_max = value as usize,
                // The windows of all open streams change by the difference, possibly below zero.
                frame::SETTING_WINDOW => {
                    let more = i64::from(value) - self.stream_window;
                    self.stream_window = i64::from(value);
                    for stream in self.streams.iter_mut() {
                        stream.send_window += more;
                    }
                }
                // Larger frames would only delay the other streams.
                _ => {}
            }
        }
        frame::write_settings_ack(&mut self.out);
        Ok(())
    }

    /// Increases the window of a stream, or of the connection (0).
    fn receive_window_update(&mut self, stream: u32, more: u32) -> Result<(), ProtocolError> {
        let window = match stream {
            0 => &mut self.send_window,
            _ => {
                self.check_stream(stream)?;
                let Some(stream) = self.streams.get_mut(stream) else { return Ok(()) };
                &mut stream.send_window
            }
        };
        *window += i64::from(more);
        if more == 0 || *window > WINDOW_BYTES_MAX { Err(ProtocolError::Window) } else { Ok(()) }
    }

    /// Refuses frames for streams that were never opened.
    fn check_stream(&self, stream: u32) -> Result<(), ProtocolError> {
        if self.streams.was_opened(stream) { Ok(()) } else { Err(ProtocolError::Stream) }
    }

    /// Ends a stream if it is open. If the server ends it before this side has sent everything, it is reset,
    /// because the server ignores the rest.
    fn end(&mut self, stream: u32, kind: EventKind<'_>, sink: &mut impl FnMut(Event<'_>)) {
        let Some(ended) = self.streams.remove(stream) else { return };
        self.drop_pending(stream);
        if !ended.is_sent && matches!(kind, EventKind::End) {
            frame::write_reset(stream, Code::Cancel, &mut self.out);
        }
        sink(Event { token: ended.token, kind });
    }

    /// Ends all open streams because the connection is lost.
    pub fn lose(&mut self, sink: &mut impl FnMut(Event<'_>)) {
        self.is_draining = true;
        self.lose_above(0, sink);
    }

    /// Ends all streams above `last` as lost, the newest first.
    fn lose_above(&mut self, last: u32, sink: &mut impl FnMut(Event<'_>)) {
        while let Some(stream) = self.streams.last_above(last) {
            self.end(stream, EventKind::Lost, sink);
        }
    }
}
