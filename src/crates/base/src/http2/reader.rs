//! Splits received bytes into frames, and checks what does not depend on the state of a stream.
//!
//! Invariants:
//! - The first frame is SETTINGS.
//! - A header block is returned as a whole, even if it arrived in several frames. No other frame comes
//!   between them, and their number and size are limited.
//! - Only clients open streams, so every stream has an odd id.
//! - Payloads are not copied, except for header blocks in several frames.

use std::borrow::Cow;

use super::error::ProtocolError;
use super::frame::{
    ACK, END_HEADERS, END_STREAM, HEAD_BYTES, Head, Kind, PADDED, PAYLOAD_BYTES_MAX, PRIORITY,
    SETTING_PAYLOAD_MAX, SETTING_PUSH, SETTING_WINDOW, WINDOW_BYTES_MAX,
};

/// The most frames of a header block. More are treated as a flood, whatever their size.
const BLOCK_PARTS_MAX: usize = 64;

/// A received frame.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame<'a> {
    /// A part of a body.
    Data(Data<'a>),
    /// A complete header block.
    Headers(HeaderBlock<'a>),
    /// The other side has ended a stream early.
    Reset {
        stream: u32,
        /// The error code.
        code: u32,
    },
    /// New settings, which have to be acknowledged.
    Settings(Settings<'a>),
    /// The acknowledgement of this side's settings.
    SettingsAck,
    /// A ping, which has to be answered with this payload.
    Ping([u8; 8]),
    /// The answer to a ping.
    PingAck([u8; 8]),
    /// The other side processes no further streams.
    GoAway {
        /// The last stream that it processes.
        last_stream: u32,
    },
    /// An increase of a flow control window, possibly by 0, which is an error.
    WindowUpdate {
        /// The stream; 0: the connection.
        stream: u32,
        /// The increment in bytes.
        more: u32,
    },
    /// A frame without effect: a priority, an unknown type, or the beginning of a header block.
    Ignored,
}

/// A part of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Data<'a> {
    pub stream: u32,
    /// The data, without padding.
    pub bytes: &'a [u8],
    /// The number of bytes that count for flow control. Padding is included.
    pub flow_bytes: u32,
    /// The body is complete.
    pub ends_stream: bool,
}

/// A complete header block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderBlock<'a> {
    pub stream: u32,
    /// The encoded fields.
    pub bytes: Cow<'a, [u8]>,
    /// No data follows.
    pub ends_stream: bool,
}

/// The settings of one frame, in order. Their values are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings<'a>(&'a [[u8; 6]]);

impl Settings<'_> {
    /// The number and the value of each setting.
    pub fn iter(&self) -> impl Iterator<Item = (u16, u32)> {
        self.0.iter().map(|[name_1, name_0, value @ ..]| {
            (u16::from_be_bytes([*name_1, *name_0]), u32::from_be_bytes(*value))
        })
    }
}

/// Reads the frames of one connection.
#[derive(Debug)]
pub struct FrameReader {
    payload_bytes_max: usize,
    block_bytes_max: usize,
    has_settings: bool,
    /// A header block whose end has not arrived, and the number of its frames.
    incomplete: Option<(HeaderBlock<'static>, usize)>,
}

impl FrameReader {
    /// Creates a reader with limits for the payload of a frame, and for header blocks in several frames.
    #[must_use]
    pub fn new(payload_bytes_max: usize, block_bytes_max: usize) -> Self {
        Self { payload_bytes_max, block_bytes_max, has_settings: false, incomplete: None }
    }

    /// Whether the first SETTINGS have arrived.
    #[must_use]
    pub fn has_settings(&self) -> bool {
        self.has_settings
    }

    /// Takes the next frame from `bytes`. Returns `None` if it is not complete yet.
    ///
    /// # Errors
    /// The frame violates the protocol, or exceeds a limit.
    pub fn next<'a>(&mut self, bytes: &mut &'a [u8]) -> Result<Option<Frame<'a>>, ProtocolError> {
        let Some((head, rest)) = bytes.split_first_chunk::<HEAD_BYTES>() else { return Ok(None) };
        let head = Head::read(head);
        if head.len > self.payload_bytes_max {
            return Err(ProtocolError::LargeFrame);
        }
        let Some((payload, rest)) = rest.split_at_checked(head.len) else { return Ok(None) };
        *bytes = rest;
        if !self.has_settings && (head.kind != Kind::Settings || head.has(ACK)) {
            return Err(ProtocolError::NotHttp2);
        }
        if self.incomplete.is_some() != (head.kind == Kind::Continuation) {
            return Err(ProtocolError::Block);
        }
        self.decode(head, payload).map(Some)
    }

    fn decode<'a>(&mut self, head: Head, payload: &'a [u8]) -> Result<Frame<'a>, ProtocolError> {
        let Head { stream, .. } = head;
        match head.kind {
            Kind::Data | Kind::Headers | Kind::Reset if stream.is_multiple_of(2) => {
                Err(ProtocolError::Stream)
            }
            Kind::Settings | Kind::Ping | Kind::GoAway if stream != 0 => Err(ProtocolError::Stream),
            Kind::Data => {
                let (bytes, flow_bytes) = (unpadded(head, payload)?, head.len as u32);
                Ok(Frame::Data(Data { stream, bytes, flow_bytes, ends_stream: head.has(END_STREAM) }))
            }
            Kind::Headers => self.begin_block(head, payload),
            Kind::Continuation => self.continue_block(head, payload),
            Kind::Reset => Ok(Frame::Reset { stream, code: u32::from_be_bytes(fixed_size(payload)?) }),
            Kind::Settings => self.decode_settings(head, payload),
            Kind::Ping if head.has(ACK) => Ok(Frame::PingAck(fixed_size(payload)?)),
            Kind::Ping => Ok(Frame::Ping(fixed_size(payload)?)),
            Kind::GoAway => {
                let [last_stream @ .., _, _, _, _] =
                    payload.first_chunk::<8>().ok_or(ProtocolError::FrameSize)?;
                Ok(Frame::GoAway { last_stream: u32::from_be_bytes(*last_stream) & 0x7fff_ffff })
            }
            Kind::WindowUpdate => {
                let more = u32::from_be_bytes(fixed_size(payload)?) & 0x7fff_ffff;
                Ok(Frame::WindowUpdate { stream, more })
            }
            Kind::PushPromise => Err(ProtocolError::Push),
            Kind::Priority if stream == 0 => Err(ProtocolError::Stream),
            Kind::Priority if payload.len() != 5 => Err(ProtocolError::FrameSize),
            Kind::Priority | Kind::Unknown => Ok(Frame::Ignored),
        }
    }

    /// HEADERS: a header block, or the beginning of one.
    fn begin_block<'a>(&mut self, head: Head, payload: &'a [u8]) -> Result<Frame<'a>, ProtocolError> {
        let mut fields = unpadded(head, payload)?;
        if head.has(PRIORITY) {
            fields = fields.get(5..).ok_or(ProtocolError::FrameSize)?;
        }
        let (stream, ends_stream) = (head.stream, head.has(END_STREAM));
        if head.has(END_HEADERS) {
            return Ok(Frame::Headers(HeaderBlock { stream, bytes: Cow::Borrowed(fields), ends_stream }));
        }
        self.incomplete = Some((HeaderBlock { stream, bytes: Cow::Owned(fields.to_vec()), ends_stream }, 1));
        Ok(Frame::Ignored)
    }

    /// CONTINUATION: more of a header block.
    fn continue_block(&mut self, head: Head, payload: &[u8]) -> Result<Frame<'static>, ProtocolError> {
        let (mut block, parts) = self.incomplete.take().ok_or(ProtocolError::Block)?;
        if block.stream != head.stream {
            return Err(ProtocolError::Block);
        }
        if parts >= BLOCK_PARTS_MAX || block.bytes.len() + payload.len() > self.block_bytes_max {
            return Err(ProtocolError::LongBlock);
        }
        block.bytes.to_mut().extend_from_slice(payload);
        if head.has(END_HEADERS) {
            return Ok(Frame::Headers(block));
        }
        self.incomplete = Some((block, parts + 1));
        Ok(Frame::Ignored)
    }

    fn decode_settings<'a>(&mut self, head: Head, payload: &'a [u8]) -> Result<Frame<'a>, ProtocolError> {
        if head.has(ACK) {
            return if payload.is_empty() { Ok(Frame::SettingsAck) } else { Err(ProtocolError::FrameSize) };
        }
        let (settings, []) = payload.as_chunks() else { return Err(ProtocolError::FrameSize) };
        let settings = Settings(settings);
        for (name, value) in settings.iter() {
            match name {
                SETTING_WINDOW if i64::from(value) > WINDOW_BYTES_MAX => return Err(ProtocolError::Window),
                SETTING_PUSH if value > 1 => return Err(ProtocolError::Setting),
                SETTING_PAYLOAD_MAX if value < PAYLOAD_BYTES_MAX as u32 || value >= 1 << 24 => {
                    return Err(ProtocolError::Setting);
                }
                _ => {}
            }
        }
        self.has_settings = true;
        Ok(Frame::Settings(settings))
    }
}

/// Removes the padding of a payload.
fn unpadded(head: Head, payload: &[u8]) -> Result<&[u8], ProtocolError> {
    if !head.has(PADDED) {
        return Ok(payload);
    }
    let (padding, rest) = payload.split_first().ok_or(ProtocolError::Padding)?;
    let len = rest.len().checked_sub(usize::from(*padding)).ok_or(ProtocolError::Padding)?;
    Ok(&rest[..len])
}

fn fixed_size<const N: usize>(payload: &[u8]) -> Result<[u8; N], ProtocolError> {
    payload.try_into().map_err(|_| ProtocolError::FrameSize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http2::frame::{write_headers, write_ping, write_settings};

    fn frame(kind: Kind, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        Head { len: payload.len(), kind, flags, stream }.write(&mut bytes);
        bytes.extend_from_slice(payload);
        bytes
    }

    /// A reader that has read SETTINGS.
    fn reader() -> FrameReader {
        let mut reader = FrameReader::new(PAYLOAD_BYTES_MAX, 100_000);
        let settings = frame(Kind::Settings, 0, 0, &[]);
        let read = reader.next(&mut &settings[..]);
        assert!(matches!(read, Ok(Some(Frame::Settings(_)))) && reader.has_settings());
        reader
    }

    #[test]
    fn incomplete_frames_are_left() {
        let bytes = frame(Kind::Data, PADDED | END_STREAM, 3, b"\x02data\0\0");
        for len in 0..bytes.len() {
            let mut rest = &bytes[..len];
            assert_eq!(reader().next(&mut rest), Ok(None));
            assert_eq!(rest.len(), len);
        }
        let (mut rest, data) =
            (&bytes[..], Data { stream: 3, bytes: b"data", flow_bytes: 7, ends_stream: true });
        assert_eq!(reader().next(&mut rest), Ok(Some(Frame::Data(data))));
        assert!(rest.is_empty());
    }

    #[test]
    fn long_header_blocks_are_read_as_written() {
        let (block, mut bytes) = (vec![7; 40_000], Vec::new());
        write_headers(5, END_STREAM, &mut bytes, |out| out.extend_from_slice(&block));
        let (mut reader, mut rest) = (reader(), &bytes[..]);
        assert_eq!(reader.next(&mut rest), Ok(Some(Frame::Ignored)));
        assert_eq!(reader.next(&mut rest), Ok(Some(Frame::Ignored)));
        let whole = HeaderBlock { stream: 5, bytes: block.into(), ends_stream: true };
        assert_eq!(reader.next(&mut rest), Ok(Some(Frame::Headers(whole))));
        assert!(rest.is_empty());
    }

    #[test]
    fn settings_come_first() {
        let mut ping = Vec::new();
        write_ping(0, [1; 8], &mut ping);
        for first in [ping, frame(Kind::Settings, ACK, 0, &[])] {
            let mut reader = FrameReader::new(PAYLOAD_BYTES_MAX, 0);
            assert_eq!(reader.next(&mut &first[..]), Err(ProtocolError::NotHttp2));
        }
    }

    #[test]
    fn invalid_frames() {
        let setting = |name, value| {
            let mut bytes = Vec::new();
            write_settings(&[(name, value)], &mut bytes);
            bytes
        };
        let cases = [
            (frame(Kind::Data, 0, 1, &[0; PAYLOAD_BYTES_MAX + 1]), ProtocolError::LargeFrame),
            (frame(Kind::Data, PADDED, 1, &[5, 0]), ProtocolError::Padding),
            (frame(Kind::Data, 0, 2, &[]), ProtocolError::Stream),
            (frame(Kind::Headers, END_HEADERS | PRIORITY, 1, &[0; 4]), ProtocolError::FrameSize),
            (frame(Kind::Continuation, 0, 1, &[]), ProtocolError::Block),
            (frame(Kind::Reset, 0, 1, &[0; 5]), ProtocolError::FrameSize),
            (frame(Kind::Priority, 0, 0, &[0; 5]), ProtocolError::Stream),
            (frame(Kind::Settings, 0, 1, &[]), ProtocolError::Stream),
            (frame(Kind::Settings, 0, 0, &[0; 5]), ProtocolError::FrameSize),
            (frame(Kind::Settings, ACK, 0, &[0; 6]), ProtocolError::FrameSize),
            (setting(SETTING_WINDOW, 1 << 31), ProtocolError::Window),
            (setting(SETTING_PAYLOAD_MAX, 100), ProtocolError::Setting),
            (setting(SETTING_PUSH, 2), ProtocolError::Setting),
            (frame(Kind::Ping, 0, 0, &[0; 7]), ProtocolError::FrameSize),
            (frame(Kind::GoAway, 0, 0, &[0; 7]), ProtocolError::FrameSize),
            (frame(Kind::PushPromise, END_HEADERS, 1, &[0; 4]), ProtocolError::Push),
        ];
        for (bytes, error) in cases {
            assert_eq!(reader().next(&mut &bytes[..]), Err(error), "{:?}", &bytes[..HEAD_BYTES]);
        }
    }

    #[test]
    fn header_blocks_are_contiguous_and_limited() {
        let error_after = |frames: &[Vec<u8>]| {
            let bytes = [&[frame(Kind::Headers, 0, 1, &[])][..], frames].concat().concat();
            let (mut reader, mut rest) = (reader(), &bytes[..]);
            loop {
                match reader.next(&mut rest) {
                    Ok(frame) => assert_eq!(frame, Some(Frame::Ignored)),
                    Err(error) => return error,
                }
            }
        };
        assert_eq!(error_after(&[frame(Kind::Ping, 0, 0, &[0; 8])]), ProtocolError::Block);
        assert_eq!(error_after(&[frame(Kind::Continuation, END_HEADERS, 3, &[])]), ProtocolError::Block);
        let empty = vec![frame(Kind::Continuation, 0, 1, &[]); BLOCK_PARTS_MAX];
        assert_eq!(error_after(&empty), ProtocolError::LongBlock);
        let full = vec![frame(Kind::Continuation, 0, 1, &[0; PAYLOAD_BYTES_MAX]); 7];
        assert_eq!(error_after(&full), ProtocolError::LongBlock);
    }
}
