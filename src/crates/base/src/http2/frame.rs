//! Frames: their headers, and their encoding. [`reader`](super::reader) decodes them.
//!
//! ```text
//!  0        3    4     5          9
//!  | length | kind | flags | stream | payload ...        all big-endian; the top bit of `stream` is unused
//! ```

/// The length of a frame header.
pub const HEAD_BYTES: usize = 9;
/// The position of the flags in a frame header.
const FLAGS_AT: usize = 4;
/// The largest payload that each side accepts by default.
pub const PAYLOAD_BYTES_MAX: usize = 16_384;
/// The first bytes that a client sends.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// This is the last frame of the stream from this side (DATA, HEADERS).
pub const END_STREAM: u8 = 0x1;
/// This acknowledges a frame of the other side (SETTINGS, PING).
pub const ACK: u8 = 0x1;
/// The header block is complete (HEADERS, CONTINUATION).
pub const END_HEADERS: u8 = 0x4;
/// The payload begins with the length of its padding (DATA, HEADERS).
pub const PADDED: u8 = 0x8;
/// The payload begins with five bytes of priority (HEADERS).
pub const PRIORITY: u8 = 0x20;

/// The size limit of the dynamic table. This and the following are the numbers of settings.
pub const SETTING_TABLE_BYTES: u16 = 1;
/// Whether the server may push streams.
pub const SETTING_PUSH: u16 = 2;
/// The most open streams.
pub const SETTING_STREAMS_MAX: u16 = 3;
/// The initial flow control window of a stream.
pub const SETTING_WINDOW: u16 = 4;
/// The largest frame payload.
pub const SETTING_PAYLOAD_MAX: u16 = 5;
/// The largest total size of the header fields of a message.
pub const SETTING_FIELDS_BYTES_MAX: u16 = 6;

/// The default flow control window of streams and connections.
pub const WINDOW_BYTES_FIRST: u32 = 65_535;
/// The largest window.
pub const WINDOW_BYTES_MAX: i64 = 0x7fff_ffff;
/// The default size limit of the dynamic table.
pub const TABLE_BYTES_FIRST: usize = 4096;

/// The reason for the end of a stream or a connection (RFC 9113, section 7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Code {
    /// No error.
    NoError = 0,
    /// The peer has violated the protocol.
    Protocol = 1,
    /// The peer has exceeded the flow control window, or increased one beyond its limit.
    FlowControl = 3,
    /// The peer has sent a frame on a stream that it had ended.
    StreamClosed = 5,
    /// The frame has an invalid size.
    FrameSize = 6,
    /// The stream was not processed, so its request may be retried.
    Refused = 7,
    /// The stream is no longer wanted.
    Cancel = 8,
    /// A header block could not be decoded. The dynamic table is no longer valid.
    Compression = 9,
    /// The peer causes excessive load.
    Calm = 11,
}

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A part of a message body.
    Data,
    /// Header fields, or the first part of them.
    Headers,
    /// The priority of a stream, which is ignored.
    Priority,
    /// RST_STREAM: the abrupt end of a stream.
    Reset,
    /// Settings of the other side.
    Settings,
    /// A pushed stream. Pushes are disabled by a setting.
    PushPromise,
    /// A ping, which has to be answered.
    Ping,
    /// No new streams are accepted.
    GoAway,
    /// An increase of the flow control window.
    WindowUpdate,
    /// Further header fields.
    Continuation,
    /// A frame of an unknown extension, which is ignored.
    Unknown,
}

impl Kind {
    /// The types by their numbers, in the order of the enum.
    const ALL: [Self; 10] = [
        Self::Data,
        Self::Headers,
        Self::Priority,
        Self::Reset,
        Self::Settings,
        Self::PushPromise,
        Self::Ping,
        Self::GoAway,
        Self::WindowUpdate,
        Self::Continuation,
    ];
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The length of the payload.
    pub len: usize,
    /// The type.
    pub kind: Kind,
    /// The flags, whose meaning depends on the type.
    pub flags: u8,
    /// The stream; 0: the connection.
    pub stream: u32,
}

impl Head {
    /// Decodes a frame header.
    #[must_use]
    pub fn read(bytes: &[u8; HEAD_BYTES]) -> Self {
        let [len_2, len_1, len_0, kind, flags, stream @ ..] = *bytes;
        Self {
            len: u32::from_be_bytes([0, len_2, len_1, len_0]) as usize,
            kind: Kind::ALL.get(usize::from(kind)).copied().unwrap_or(Kind::Unknown),
            flags,
            stream: u32::from_be_bytes(stream) & 0x7fff_ffff,
        }
    }

    /// Whether a flag is set.
    #[must_use]
    pub fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Encodes the header. A payload of `len` bytes has to follow.
    ///
    /// # Panics
    /// The payload is too large for any frame, or the type is unknown.
    #[inline]
    pub fn write(&self, out: &mut Vec<u8>) {
        assert!(self.len < 1 << 24, "a payload of {} bytes", self.len);
        assert!(self.kind != Kind::Unknown, "a frame of unknown type cannot be sent");
        let [_, len_2, len_1, len_0] = (self.len as u32).to_be_bytes();
        let [stream_3, stream_2, stream_1, stream_0] = self.stream.to_be_bytes();
        let kind = self.kind as u8;
        out.extend_from_slice(&[
            len_2, len_1, len_0, kind, self.flags, stream_3, stream_2, stream_1, stream_0,
        ]);
    }
}

/// Encodes a RST_STREAM frame.
pub fn write_reset(stream: u32, code: Code, out: &mut Vec<u8>) {
    Head { len: 4, kind: Kind::Reset, flags: 0, stream }.write(out);
    out.extend_from_slice(&(code as u32).to_be_bytes());
}

/// Encodes a WINDOW_UPDATE frame that increases the window of a stream, or of the connection (0).
pub fn write_window_update(stream: u32, more: u32, out: &mut Vec<u8>) {
    Head { len: 4, kind: Kind::WindowUpdate, flags: 0, stream }.write(out);
    out.extend_from_slice(&more.to_be_bytes());
}

/// Encodes a PING frame. `flags`: [`ACK`] in the answer to a ping.
pub fn write_ping(flags: u8, payload: [u8; 8], out: &mut Vec<u8>) {
    Head { len: 8, kind: Kind::Ping, flags, stream: 0 }.write(out);
    out.extend_from_slice(&payload);
}

/// Encodes a GOAWAY frame. `debug` is text that client libraries show to their users.
pub fn write_go_away(last: u32, code: Code, debug: &[u8], out: &mut Vec<u8>) {
    Head { len: 8 + debug.len(), kind: Kind::GoAway, flags: 0, stream: 0 }.write(out);
    out.extend_from_slice(&last.to_be_bytes());
    out.extend_from_slice(&(code as u32).to_be_bytes());
    out.extend_from_slice(debug);
}

/// Encodes a SETTINGS frame.
pub fn write_settings(settings: &[(u16, u32)], out: &mut Vec<u8>) {
    Head { len: settings.len() * 6, kind: Kind::Settings, flags: 0, stream: 0 }.write(out);
    for (name, value) in settings {
        out.extend_from_slice(&name.to_be_bytes());
        out.extend_from_slice(&value.to_be_bytes());
    }
}

/// Encodes the acknowledgement of the other side's settings.
pub fn write_settings_ack(out: &mut Vec<u8>) {
    Head { len: 0, kind: Kind::Settings, flags: ACK, stream: 0 }.write(out);
}

/// Encodes a header block in one or more frames. `flags`: [`END_STREAM`] at the end of a stream. `encode`
/// appends the block.
pub fn write_headers(stream: u32, mut flags: u8, out: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let begin = out.len();
    Head { len: 0, kind: Kind::Headers, flags, stream }.write(out);
    encode(out);
    let len = out.len() - begin - HEAD_BYTES;
    if len <= PAYLOAD_BYTES_MAX {
        out[begin..begin + 3].copy_from_slice(&(len as u32).to_be_bytes()[1..]);
        out[begin + FLAGS_AT] |= END_HEADERS;
        return;
    }
    let block = out.split_off(begin + HEAD_BYTES);
    out.truncate(begin);
    let (mut kind, count) = (Kind::Headers, block.len().div_ceil(PAYLOAD_BYTES_MAX));
    for (at, part) in block.chunks(PAYLOAD_BYTES_MAX).enumerate() {
        flags |= if at + 1 == count { END_HEADERS } else { 0 };
        Head { len: part.len(), kind, flags, stream }.write(out);
        out.extend_from_slice(part);
        (kind, flags) = (Kind::Continuation, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_decoded_as_encoded() {
        let head = Head { len: 0x01_0203, kind: Kind::Continuation, flags: 5, stream: 0x7fff_fffe };
        let mut bytes = Vec::new();
        head.write(&mut bytes);
        assert_eq!(bytes, [1, 2, 3, 9, 5, 0x7f, 0xff, 0xff, 0xfe]);
        let bytes: [u8; HEAD_BYTES] = bytes.try_into().expect("nine bytes");
        assert_eq!(Head::read(&bytes), head);
        assert!(head.has(END_STREAM) && head.has(END_HEADERS) && !head.has(PADDED));
        assert_eq!(Head::read(&[0, 0, 0, 10, 0, 0x80, 0, 0, 1]).kind, Kind::Unknown);
        assert_eq!(Head::read(&[0, 0, 0, 0, 0, 0x80, 0, 0, 1]).stream, 1);
    }
}
