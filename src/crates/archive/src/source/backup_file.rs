//! Reads of a backup at any offset.

use std::fs::File;
use std::io;

/// The bytes that are read at a time.
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// A backup file. It is read twice: first to verify it, then to restore it.
pub trait BackupFile {
    /// Reads `length` bytes at `offset`, or fewer if the file ends before.
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>>;
}

impl BackupFile for File {
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        let mut filled = 0;
        while filled < length {
            match std::os::unix::fs::FileExt::read_at(self, &mut bytes[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        bytes.truncate(filled);
        Ok(bytes)
    }
}
