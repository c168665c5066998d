//! The verified keys of one keyspace. Their values stay in a file.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};

use distribkv_client::wire::mvccpb;
use distribkv_state::etcd_snapshot::{Contents, HashCheck, SnapshotError};
use distribkv_state::mvcc::KeyValue;
use prost::Message as _;

use super::backup_file::{BackupFile as _, PIECE_BYTES};
use crate::error::ArchiveError;
use crate::store::OnProgress;

/// A keyspace at one revision, and the file that `contents` refers to.
pub struct Snapshot {
    pub file: File,
    pub contents: Contents,
}

impl Snapshot {
    /// Reads a whole file in etcd's format.
    pub fn verify(file: File, check: HashCheck, on_progress: OnProgress<'_>) -> Result<Self, SnapshotError> {
        let length = file.metadata().map_err(SnapshotError::Read)?.len();
        let read = |offset, length| file.read_at(offset, length);
        let contents = Contents::read(&read, length, check, |step| on_progress(&|| step.describe(length)))?;
        Ok(Self { file, contents })
    }

    pub fn reader(&self) -> impl Fn(u64, usize) -> io::Result<Vec<u8>> {
        |offset, length| self.file.read_at(offset, length)
    }

    /// Reads the live keys in order.
    pub fn keys(&self) -> impl Iterator<Item = Result<KeyValue, SnapshotError>> {
        self.contents.keys_of(self.reader())
    }

    /// Keeps only the keys with a prefix and their leases, and no users.
    pub fn retain_prefix(&mut self, prefix: &[u8]) -> Result<(), SnapshotError> {
        self.contents.retain_prefix(prefix, &|offset, length| self.file.read_at(offset, length))
    }
}

/// Keys in a temporary file, each as a length u64 and an `mvccpb.KeyValue`. Many keyspaces can share the
/// file, and their keys need no memory until they are used.
#[derive(Clone, Copy)]
pub(super) struct Packed {
    offset: u64,
    pub(super) count: u64,
}

impl Packed {
    pub(super) fn append<E: From<ArchiveError>>(
        mut file: &File,
        keys: impl Iterator<Item = Result<KeyValue, E>>,
        on_progress: OnProgress<'_>,
    ) -> Result<Self, E> {
        let offset = file.seek(SeekFrom::End(0)).map_err(ArchiveError::Spool)?;
        let (mut out, mut count) = (BufWriter::with_capacity(PIECE_BYTES, file), 0);
        for kv in keys {
            let message = message_of(kv?).encode_to_vec();
            for part in [&(message.len() as u64).to_le_bytes()[..], &message] {
                out.write_all(part).map_err(ArchiveError::Spool)?;
            }
            count += 1;
            on_progress(&|| format!("read {count} keys"));
        }
        out.flush().map_err(ArchiveError::Spool)?;
        Ok(Self { offset, count })
    }

    pub(super) fn add_to(self, contents: &mut Contents, file: &File) -> io::Result<()> {
        let mut reader = BufReader::new(file);
        let mut offset = reader.seek(SeekFrom::Start(self.offset))?;
        for _ in 0..self.count {
            let (mut length, mut message) = ([0; 8], Vec::new());
            reader.read_exact(&mut length)?;
            let start = offset + length.len() as u64;
            offset =
                start + reader.by_ref().take(u64::from_le_bytes(length)).read_to_end(&mut message)? as u64;
            contents.put(message.into(), start).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

fn message_of(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: kv.create_revision.0.cast_signed(),
        mod_revision: kv.mod_revision.0.cast_signed(),
        version: kv.version.cast_signed(),
        lease: kv.lease.0,
    }
}
