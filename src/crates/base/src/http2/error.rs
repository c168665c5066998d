//! Violations of the protocol by the other side.

use std::fmt;

use super::frame::Code;

/// A violation of the protocol by the other side. It ends the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProtocolError {
    /// A frame exceeds the size limit.
    LargeFrame,
    /// The length of a frame does not fit its type.
    FrameSize,
    /// The padding is longer than the frame.
    Padding,
    /// A frame for a stream that was never opened, or with a wrong stream id 0.
    Stream,
    /// A header block that cannot be decoded.
    Fields,
    /// A header block that is too long.
    LongBlock,
    /// A header block that other frames interrupt, or a CONTINUATION without HEADERS.
    Block,
    /// The first frame is not SETTINGS.
    NotHttp2,
    /// A setting has an invalid value.
    Setting,
    /// A window exceeds its maximum, or a window update of 0.
    Window,
    /// PUSH_PROMISE although pushes are disabled.
    Push,
}

impl From<ProtocolError> for Code {
    fn from(error: ProtocolError) -> Self {
        match error {
            ProtocolError::LargeFrame | ProtocolError::FrameSize => Self::FrameSize,
            ProtocolError::Fields => Self::Compression,
            ProtocolError::LongBlock => Self::Calm,
            ProtocolError::Window => Self::FlowControl,
            ProtocolError::Padding
            | ProtocolError::Stream
            | ProtocolError::Block
            | ProtocolError::NotHttp2
            | ProtocolError::Setting
            | ProtocolError::Push => Self::Protocol,
        }
    }
}

/// For the users of a client. A server sends a [`Code`].
impl fmt::Display for ProtocolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LargeFrame | Self::FrameSize | Self::Padding => "frame with an invalid length",
            Self::Stream => "frame for an unknown stream",
            Self::Fields | Self::LongBlock => "invalid header fields",
            Self::Block => "interrupted block of header fields",
            Self::NotHttp2 => "not an HTTP/2 server",
            Self::Setting => "invalid value of a setting",
            Self::Window => "invalid flow-control window",
            Self::Push => "unexpected push",
        })
    }
}

impl std::error::Error for ProtocolError {}
