//! An HTTP/2 client that works frame by frame. It sends any bytes unchanged, and checks everything that it
//! receives against RFC 9113: windows, frame sizes, frame order and header blocks.

use std::collections::{BTreeMap, VecDeque};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes};
use distribkv_client::wire::v1;

use crate::hpack::{self, Decoder, Field};
use crate::support::TestEdge;

pub const WAIT_MAX: Duration = Duration::from_secs(10);
/// The longest duration of a test connection, even if frames keep arriving.
const CONNECTION_MAX: Duration = Duration::from_secs(60);
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The default limit for a frame's payload.
pub const FRAME_BYTES_MAX: usize = 16 << 10;
/// The default size of a window.
pub const WINDOW_BYTES: i64 = (1 << 16) - 1;
pub const WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const PRIORITY: u8 = 2;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PUSH_PROMISE: u8 = 5;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

pub const ACK: u8 = 1;
pub const END_STREAM: u8 = 1;
pub const END_HEADERS: u8 = 4;
pub const PADDED: u8 = 8;
pub const WITH_PRIORITY: u8 = 0x20;
/// The flags of a request's only HEADERS frame if a body follows.
pub const OPEN: u8 = END_HEADERS;

pub const HEADER_TABLE_SIZE: u16 = 1;
pub const ENABLE_PUSH: u16 = 2;
pub const MAX_CONCURRENT_STREAMS: u16 = 3;
pub const INITIAL_WINDOW_SIZE: u16 = 4;
pub const MAX_FRAME_SIZE: u16 = 5;
pub const MAX_HEADER_LIST_SIZE: u16 = 6;

pub const NO_ERROR: u32 = 0;
pub const PROTOCOL_ERROR: u32 = 1;
pub const FLOW_CONTROL_ERROR: u32 = 3;
pub const STREAM_CLOSED: u32 = 5;
pub const FRAME_SIZE_ERROR: u32 = 6;
pub const REFUSED_STREAM: u32 = 7;
pub const CANCEL: u32 = 8;
pub const COMPRESSION_ERROR: u32 = 9;

/// Whether a server may close with this code, or without one, if the RFC names `codes` for the error.
/// PROTOCOL_ERROR is always allowed.
pub fn is_allowed_code(code: Option<u32>, codes: &[u32]) -> bool {
    code.is_none_or(|code| codes.contains(&code) || code == PROTOCOL_ERROR)
}

pub fn frame(kind: u8, flags: u8, stream: u32, payload: impl AsRef<[u8]>) -> Vec<u8> {
    let payload = payload.as_ref();
    let mut bytes = Vec::with_capacity(9 + payload.len());
    bytes.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    bytes.extend_from_slice(&[kind, flags]);
    bytes.put_u32(stream);
    bytes.extend_from_slice(payload);
    bytes
}

pub fn settings(settings: &[(u16, u32)]) -> Vec<u8> {
    let mut payload = Vec::new();
    for (name, value) in settings {
        payload.put_u16(*name);
        payload.put_u32(*value);
    }
    frame(SETTINGS, 0, 0, payload)
}

pub fn window_update(stream: u32, bytes: u32) -> Vec<u8> {
    frame(WINDOW_UPDATE, 0, stream, bytes.to_be_bytes())
}

pub fn reset(stream: u32) -> Vec<u8> {
    frame(RST_STREAM, 0, stream, CANCEL.to_be_bytes())
}

/// A padded payload: the length of the padding, the payload and the padding.
pub fn padded(payload: impl AsRef<[u8]>, padding: u8) -> Vec<u8> {
    [&[padding], payload.as_ref(), &vec![0; usize::from(padding)]].concat()
}

/// The header block of a gRPC call, without use of the dynamic table.
pub fn post(path: &str) -> Vec<u8> {
    [
        hpack::index(3),
        hpack::index(6),
        hpack::literal(":path", path),
        hpack::literal(":authority", "edge"),
        hpack::literal("content-type", "application/grpc"),
        hpack::literal("te", "trailers"),
    ]
    .concat()
}

pub const GET_PATH: &str = "/distribkv.v1.KV/Get";
pub const PUT_PATH: &str = "/distribkv.v1.KV/Put";

/// A message in its gRPC frame.
pub fn message(message: &impl prost::Message) -> Vec<u8> {
    let encoded = message.encode_to_vec();
    let mut bytes = vec![0];
    bytes.put_u32(encoded.len() as u32);
    bytes.extend_from_slice(&encoded);
    bytes
}

pub fn get_message(key: &str) -> Vec<u8> {
    message(&v1::GetRequest { key: Bytes::copy_from_slice(key.as_bytes()), consistency: 0 })
}

pub fn put_message(key: &str, value: Vec<u8>) -> Vec<u8> {
    let key = Bytes::copy_from_slice(key.as_bytes());
    message(&v1::PutRequest { key, value: value.into(), ..Default::default() })
}

/// The frames of a complete Get.
pub fn get(stream: u32, key: &str) -> Vec<u8> {
    let head = frame(HEADERS, OPEN, stream, post(GET_PATH));
    [head, frame(DATA, END_STREAM, stream, get_message(key))].concat()
}

/// The frames received on one stream.
#[derive(Debug, Default)]
pub struct Answer {
    /// The decoded header blocks; the first one is the response header.
    pub blocks: Vec<Vec<Field>>,
    pub data: Vec<u8>,
    pub is_ended: bool,
    pub reset: Option<u32>,
}

impl Answer {
    pub fn field(&self, name: &str) -> Option<&str> {
        let found = self.blocks.iter().flatten().find(|field| field.0 == name.as_bytes())?;
        Some(std::str::from_utf8(&found.1).expect("the edge sends ASCII"))
    }

    /// The only message of a successful call.
    pub fn message<M: prost::Message + Default>(&self) -> M {
        assert_eq!((self.field(":status"), self.field("grpc-status")), (Some("200"), Some("0")), "{self:?}");
        assert!(self.is_ended && self.blocks.len() == 2, "expected headers, data and trailers: {self:?}");
        M::decode(&self.data[5..]).expect("the message can be decoded")
    }

    /// Whether the call was refused with this status in a single header block.
    pub fn is_trailers_only(&self, status: &str) -> bool {
        let is_alone = self.blocks.len() == 1 && self.data.is_empty() && self.is_ended;
        is_alone && self.field("grpc-status") == Some(status)
    }
}

/// How a stream ended.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// With a response with this HTTP status.
    Answered(u16),
    /// With a reset with this code.
    Reset(u32),
    /// With the end of the connection, and its error code if one arrived.
    Closed(Option<u32>),
}

/// A connection and everything received on it.
pub struct Conn {
    pub socket: TcpStream,
    started: Instant,
    /// The server's settings.
    pub settings: BTreeMap<u16, u32>,
    pub answers: BTreeMap<u32, Answer>,
    pub pongs: Vec<Vec<u8>>,
    /// The number of acknowledged SETTINGS frames.
    pub settings_acks: usize,
    /// The last stream id and the error code.
    pub goaway: Option<(u32, u32)>,
    /// The server's window for the connection, and for each stream the difference to the initial window.
    pub window: i64,
    pub extra_windows: BTreeMap<u32, i64>,
    initial_window: i64,
    unacknowledged: VecDeque<Vec<(u16, u32)>>,
    /// The same for this client's own data.
    send_window: i64,
    extra_send_windows: BTreeMap<u32, i64>,
    decoder: Decoder,
    /// An incomplete header block: its stream, the flags of its first frame, and the bytes so far.
    block: Option<(u32, u8, Vec<u8>)>,
}

impl Conn {
    /// Opens a TCP connection and sends nothing.
    pub fn connect(edge: &TestEdge) -> Self {
        let socket = TcpStream::connect(edge.address).expect("the edge listens");
        socket.set_nodelay(true).expect("the socket is a TCP socket");
        socket.set_read_timeout(Some(WAIT_MAX)).expect("the timeout is not zero");
        socket.set_write_timeout(Some(WAIT_MAX)).expect("the timeout is not zero");
        Self {
            socket,
            started: Instant::now(),
            settings: BTreeMap::new(),
            answers: BTreeMap::new(),
            pongs: Vec::new(),
            settings_acks: 0,
            goaway: None,
            window: WINDOW_BYTES,
            extra_windows: BTreeMap::new(),
            initial_window: WINDOW_BYTES,
            unacknowledged: VecDeque::new(),
            send_window: WINDOW_BYTES,
            extra_send_windows: BTreeMap::new(),
            decoder: Decoder::default(),
            block: None,
        }
    }

    /// Opens a connection and completes the HTTP/2 handshake.
    pub fn open(edge: &TestEdge) -> Self {
        Self::open_with(edge, &[])
    }

    pub fn open_with(edge: &TestEdge, ours: &[(u16, u32)]) -> Self {
        let mut conn = Self::connect(edge);
        conn.send(PREFACE);
        conn.set(ours);
        let first = conn.step().expect("the server sends its settings");
        assert_eq!(first, SETTINGS, "the server's first frame must be SETTINGS");
        conn.send(frame(SETTINGS, ACK, 0, []));
        conn.until("the client's settings are acknowledged", |conn| conn.settings_acks == 1);
        conn
    }

    /// Sends bytes unchanged. Errors are ignored: a closed connection is noticed when its responses are read.
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.socket.write_all(bytes.as_ref()).ok();
    }

    /// Expects acknowledgements for this many empty SETTINGS frames that the test sent itself.
    pub fn expect_acks(&mut self, count: usize) {
        self.unacknowledged.extend(vec![Vec::new(); count]);
    }

    /// Sends settings. They bind the server once it has acknowledged them.
    pub fn set(&mut self, ours: &[(u16, u32)]) {
        self.unacknowledged.push_back(ours.to_vec());
        self.send(settings(ours));
    }

    /// Enlarges the server's window for a stream, or for the connection if `stream` is 0.
    pub fn enlarge_window(&mut self, stream: u32, bytes: u32) {
        match stream {
            0 => self.window += i64::from(bytes),
            stream => *self.extra_windows.entry(stream).or_default() += i64::from(bytes),
        }
        self.send(window_update(stream, bytes));
    }

    /// Sends the data of a stream within the server's windows.
    pub fn send_data(&mut self, stream: u32, data: &[u8]) {
        let mut rest = data;
        while !rest.is_empty() {
            let window = self.send_window.min(self.stream_send_window(stream));
            if window <= 0 {
                self.step().expect("the server sends window updates");
                continue;
            }
            let length = rest.len().min(FRAME_BYTES_MAX).min(window as usize);
            let (piece, after) = rest.split_at(length);
            self.send_counted(stream, if after.is_empty() { END_STREAM } else { 0 }, piece);
            rest = after;
        }
    }

    /// Sends one DATA frame and subtracts it from the windows without checking them.
    pub fn send_counted(&mut self, stream: u32, flags: u8, payload: &[u8]) {
        self.send_window -= payload.len() as i64;
        *self.extra_send_windows.entry(stream).or_default() -= payload.len() as i64;
        self.send(frame(DATA, flags, stream, payload));
    }

    /// The number of bytes that the client may send on a stream.
    pub fn stream_send_window(&self, stream: u32) -> i64 {
        let initial = self.settings.get(&INITIAL_WINDOW_SIZE).map_or(WINDOW_BYTES, |size| i64::from(*size));
        initial + self.extra_send_windows.get(&stream).unwrap_or(&0)
    }

    /// The number of bytes that the client may send on the connection.
    pub fn send_window(&self) -> i64 {
        self.send_window
    }

    /// Reads and checks one frame and returns its type, or `None` if the server has closed the connection.
    pub fn step(&mut self) -> Option<u8> {
        assert!(self.started.elapsed() < CONNECTION_MAX, "frames keep arriving, but not the expected one");
        let mut head = [0; 9];
        self.read(&mut head)?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        let (kind, flags) = (head[3], head[4]);
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        assert!(length <= FRAME_BYTES_MAX, "a frame of {length} bytes");
        let mut payload = vec![0; length];
        self.read(&mut payload)?;
        self.take(kind, flags, stream, payload);
        Some(kind)
    }

    fn read(&mut self, bytes: &mut [u8]) -> Option<()> {
        match self.socket.read_exact(bytes) {
            Ok(()) => Some(()),
            Err(error) if error.kind() == ErrorKind::WouldBlock => panic!("no frame arrives"),
            // A server may also close with a TCP reset.
            Err(_) => None,
        }
    }

    fn take(&mut self, kind: u8, flags: u8, stream: u32, payload: Vec<u8>) {
        assert_eq!(
            self.block.is_some(),
            kind == CONTINUATION,
            "a header block must be contiguous, but frame type {kind} follows"
        );
        let is_of_stream = [DATA, HEADERS, RST_STREAM, CONTINUATION].contains(&kind);
        assert_eq!(
            is_of_stream,
            stream != 0 && kind != WINDOW_UPDATE,
            "frame type {kind} on stream {stream}"
        );
        match kind {
            DATA => self.take_data(flags, stream, unpad(flags, &payload), payload.len()),
            HEADERS => {
                let skipped = if flags & WITH_PRIORITY == 0 { 0 } else { 5 };
                self.block = Some((stream, flags, unpad(flags, &payload)[skipped..].to_vec()));
                self.take_block(flags);
            }
            CONTINUATION => {
                let block = self.block.as_mut().expect("the block was checked above");
                assert_eq!(block.0, stream, "a CONTINUATION must be on the stream of its HEADERS");
                block.2.extend(payload);
                self.take_block(flags);
            }
            RST_STREAM => {
                self.answers.entry(stream).or_default().reset = Some(number(&payload));
            }
            SETTINGS if flags & ACK == 0 => self.take_settings(&payload),
            SETTINGS => self.take_settings_ack(&payload),
            PING if flags & ACK == 0 => self.send(frame(PING, ACK, 0, payload)),
            PING => self.pongs.push(payload),
            GOAWAY => self.goaway = Some((number(&payload[..4]), number(&payload[4..8]))),
            WINDOW_UPDATE => self.take_window(stream, i64::from(number(&payload))),
            other => panic!("a server must not send frame type {other}"),
        }
    }

    fn take_data(&mut self, flags: u8, stream: u32, data: &[u8], counted: usize) {
        self.window -= counted as i64;
        *self.extra_windows.entry(stream).or_default() -= counted as i64;
        // An unacknowledged change of the initial window may already be in effect.
        let pending = self.unacknowledged.iter().flatten().filter(|(name, _)| *name == INITIAL_WINDOW_SIZE);
        let initial = pending.map(|(_, size)| i64::from(*size)).max().unwrap_or(0).max(self.initial_window);
        // Empty frames are allowed at any time.
        let is_free = self.window >= 0 && initial + self.extra_windows[&stream] >= 0;
        assert!(is_free || counted == 0, "{counted} bytes on stream {stream} exceed a window");
        let answer = self.answers.get_mut(&stream).expect("headers precede data");
        assert!(!answer.is_ended && answer.reset.is_none(), "data after the end of stream {stream}");
        answer.data.extend(data);
        answer.is_ended = flags & END_STREAM != 0;
    }

    /// Decodes a header block once its last frame has arrived.
    fn take_block(&mut self, flags: u8) {
        if flags & END_HEADERS == 0 {
            return;
        }
        let (stream, first_flags, block) = self.block.take().expect("a block was started");
        let fields = self.decoder.decode(&block);
        let answer = self.answers.entry(stream).or_default();
        assert!(!answer.is_ended && answer.reset.is_none(), "headers after the end of stream {stream}");
        let pseudo = fields.iter().filter(|field| field.0.starts_with(b":")).count();
        assert_eq!(
            pseudo,
            usize::from(answer.blocks.is_empty()),
            "only the response header must have a status: {fields:?}"
        );
        assert!(pseudo == 0 || fields[0].0 == b":status", "the status must be the first field: {fields:?}");
        assert!(!fields.iter().any(|field| field.0.iter().any(u8::is_ascii_uppercase)), "{fields:?}");
        answer.blocks.push(fields);
        answer.is_ended = first_flags & END_STREAM != 0;
    }

    fn take_settings(&mut self, payload: &[u8]) {
        assert_eq!(payload.len() % 6, 0, "a setting must have six bytes");
        for setting in payload.chunks(6) {
            let name = u16::from_be_bytes([setting[0], setting[1]]);
            self.settings.insert(name, number(&setting[2..]));
        }
    }

    fn take_settings_ack(&mut self, payload: &[u8]) {
        assert!(payload.is_empty(), "an acknowledgement must be empty");
        self.settings_acks += 1;
        let ours = self.unacknowledged.pop_front().expect("the server acknowledges only sent settings");
        for (name, value) in ours {
            match name {
                HEADER_TABLE_SIZE => self.decoder.allow(value as usize),
                INITIAL_WINDOW_SIZE => self.initial_window = i64::from(value),
                _ => {}
            }
        }
    }

    fn take_window(&mut self, stream: u32, bytes: i64) {
        assert!(bytes > 0, "a window update must not be 0");
        if stream == 0 {
            self.send_window += bytes;
            assert!(self.send_window <= i64::from(WINDOW_BYTES_MAX), "the connection's window overflows");
        } else {
            *self.extra_send_windows.entry(stream).or_default() += bytes;
            let window = self.stream_send_window(stream);
            assert!(window <= i64::from(WINDOW_BYTES_MAX), "the window of stream {stream} overflows");
        }
    }

    /// Reads frames until a condition holds.
    pub fn until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        while !holds(self) {
            assert!(self.step().is_some(), "closed before {what}: {:?}", self.goaway);
        }
    }

    /// Reads frames until the response on a stream is complete.
    pub fn answer(&mut self, stream: u32) -> Answer {
        let is_whole = |conn: &Self| conn.answers.get(&stream).is_some_and(|answer| answer.is_ended);
        self.until(&format!("stream {stream} is answered"), |conn| {
            let reset = conn.answers.get(&stream).and_then(|answer| answer.reset);
            assert!(reset.is_none() || is_whole(conn), "stream {stream} is reset: {reset:?}");
            is_whole(conn)
        });
        self.answers.remove(&stream).expect("the response is complete")
    }

    /// Waits until the server has processed everything that was sent before.
    pub fn sync(&mut self) {
        let pongs = self.pongs.len();
        self.send(frame(PING, 0, 0, (pongs as u64).to_be_bytes()));
        self.until("a ping is answered", |conn| conn.pongs.len() > pongs);
        assert_eq!(self.pongs[pongs], (pongs as u64).to_be_bytes());
    }

    /// Reads until the server closes the connection. Returns its error code, if one arrived.
    pub fn close_code(&mut self) -> Option<u32> {
        while self.step().is_some() {}
        self.goaway.map(|(_, code)| code).filter(|code| *code != NO_ERROR)
    }

    /// Reads until the server closes the connection, and returns its error code if one arrived. Returns
    /// `None` if the connection stays open, that is, if the server answers a ping or a call.
    pub fn end(&mut self) -> Option<Option<u32>> {
        let pongs = self.pongs.len();
        while self.step().is_some() {
            if self.pongs.len() > pongs || self.answers.values().any(|answer| answer.is_ended) {
                return None;
            }
        }
        Some(self.close_code())
    }

    /// Reads frames until a stream has ended, and returns how.
    pub fn outcome(&mut self, stream: u32) -> Outcome {
        loop {
            let is_failed = self.goaway.is_some_and(|(_, code)| code != NO_ERROR);
            match self.answers.get(&stream) {
                Some(Answer { reset: Some(code), is_ended: false, .. }) => return Outcome::Reset(*code),
                Some(answer) if answer.is_ended && !is_failed => {
                    let status = answer.field(":status").expect("the response header has a status");
                    return Outcome::Answered(status.parse().expect("the status is a number"));
                }
                _ => {}
            }
            if self.step().is_none() {
                return Outcome::Closed(self.close_code());
            }
        }
    }

    /// Asserts that a Get succeeds.
    pub fn assert_serves(&mut self, stream: u32) {
        self.send(get(stream, "any"));
        self.answer(stream).message::<v1::GetResponse>();
    }
}

fn number(payload: &[u8]) -> u32 {
    u32::from_be_bytes(payload.try_into().expect("the payload has four bytes"))
}

/// Removes the padding of a payload.
fn unpad(flags: u8, payload: &[u8]) -> &[u8] {
    if flags & PADDED == 0 {
        return payload;
    }
    let end = payload.len().checked_sub(usize::from(payload[0])).expect("the padding fits its frame");
    &payload[1..end]
}

/// Asserts that the edge serves a new client.
pub fn assert_serves(edge: &TestEdge) {
    Conn::open(edge).assert_serves(1);
}
