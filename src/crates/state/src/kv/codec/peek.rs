//! Reads the key of an encoded command without decoding it, so that a replica can prefetch the key.
//!
//! Invariants:
//! - The result matches that of [`Command::decode`](crate::kv::Command::decode). A property test compares
//!   them.
//! - The value is returned only for a complete, plain Put. For other commands only the key is returned,
//!   without validating the rest. It may only be used as a hint for prefetching.

use super::FORMAT;

/// The parts of an encoded command that are available without decoding it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peek<'a> {
    /// The changed key.
    pub key: &'a [u8],
    /// The new value if the command is a plain Put: one without identity and condition that does not return
    /// the previous entry.
    pub put: Option<&'a [u8]>,
}

impl<'a> Peek<'a> {
    /// Reads an encoded command. Returns `None` if it does not change exactly one key, or is invalid.
    #[must_use]
    pub fn of(command: &'a [u8]) -> Option<Self> {
        if let Some(put) = command.strip_prefix(&[FORMAT, 1, 1, 0, 0]) {
            let (key, rest) = blob(put)?;
            let (value, rest) = blob(rest)?;
            return rest.is_empty().then_some(Self { key, put: Some(value) });
        }
        let write = match command {
            [FORMAT, 1, write @ ..] => write,
            [FORMAT, 2, identified @ ..] => identified.get(24..)?,
            _ => return None,
        };
        let conditional = match write {
            [1 | 3, _, rest @ ..] | [2, rest @ ..] => rest,
            _ => return None,
        };
        let key = match conditional {
            [0, key @ ..] => key,
            [1, revision @ ..] => revision.get(8..)?,
            _ => return None,
        };
        Some(Self { key: blob(key)?.0, put: None })
    }
}

/// Splits off a blob from the front. Returns it and the rest.
fn blob(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}
