//! Writes the pieces of a download, and decrypts them if the first one shows an encrypted object.

use std::io::{self, Read, Write};

use bytes::{Buf as _, Bytes};
use tokio::sync::mpsc::Receiver;

use crate::encryption::{Key, decrypt, is_encrypted};
use crate::error::ArchiveError;

/// Blocks until the sender is dropped.
pub(super) fn write_pieces(
    name: &str,
    key: Option<&Key>,
    mut rest: Receiver<Bytes>,
    mut to: impl Write,
) -> Result<(), ArchiveError> {
    let current = rest.blocking_recv().unwrap_or_default();
    if is_encrypted(&current) {
        return decrypt(name, key, Pieces { current, rest }, to);
    }
    for piece in [current].into_iter().chain(std::iter::from_fn(|| rest.blocking_recv())) {
        to.write_all(&piece).map_err(ArchiveError::Spool)?;
    }
    Ok(())
}

struct Pieces {
    current: Bytes,
    rest: Receiver<Bytes>,
}

impl Read for Pieces {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            self.current = self.rest.blocking_recv().unwrap_or_default();
        }
        (&mut self.current).reader().read(buffer)
    }
}
