//! The error of unusable files and of refused handshakes.

use std::path::Path;
use std::{fmt, io};

/// A TLS failure that a retry does not fix. The text names the reason and the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("TLS: {text}")]
pub struct TlsError {
    text: String,
    /// Whether the other side does not use TLS.
    pub(super) is_plain_text: bool,
}

impl TlsError {
    #[doc(hidden)]
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), is_plain_text: false }
    }

    pub(super) fn of_file(path: &Path, reason: impl fmt::Display) -> Self {
        Self::new(format!("{}: {reason}", path.display()))
    }

    /// The TLS failure in the error of a connection. `None`: the network failed.
    #[must_use]
    pub fn of_io(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}
