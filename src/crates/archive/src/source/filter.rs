//! Copies a backup or a snapshot of etcd from a stream to a temporary file.
//!
//! Invariants:
//! - Every byte of a backup passes its checksums and its hash, also those that are not copied.
//! - The table of a native shard is copied only if it shares a slot with a shard that the node will hold.
//! - Any other stream ends with its first piece, so that it cannot fill the disk.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use distribkv_base::ids::ShardId;
use distribkv_base::slot::{shard_of, slots_of};
use distribkv_state::engine::backup::{BackupError, BackupReader};
use distribkv_state::etcd_snapshot::{MAGIC_END, is_snapshot};

use super::backup::{Backup, skipped_bytes};
use super::backup_file::BackupFile as _;
use super::error::{BackupFault, SourceError};
use super::{NewShards, spool};
use crate::error::ArchiveError;
use crate::store::{OnProgress, Store};

/// A backup or a snapshot in plain text.
pub(super) struct PlainFile {
    pub(super) file: File,
    /// Set if it is the copy of a backup, whose checksums are verified.
    copied: Option<Backup>,
}

impl PlainFile {
    pub(super) fn whole(file: File) -> Self {
        Self { file, copied: None }
    }

    /// Verifies the checksums of a backup, but decodes no table.
    pub(super) fn backup(self, on_progress: OnProgress<'_>) -> Result<(File, Backup), BackupFault> {
        let backup = self.copied.map_or_else(|| Backup::read(&self.file, on_progress), Ok)?;
        Ok((self.file, backup))
    }

    /// Also verifies the tables.
    pub(super) fn verified_backup(self, on_progress: OnProgress<'_>) -> Result<(File, Backup), BackupFault> {
        let (file, backup) = self.backup(on_progress)?;
        let backup = backup.verify_tables(&file, on_progress)?;
        Ok((file, backup))
    }
}

/// The writer of a copy. [`copy_error`] explains its errors.
pub(super) struct PartFilter {
    file: File,
    /// `None`: the stream is a snapshot of etcd.
    reader: Option<BackupReader>,
    /// The length of the stream so far.
    position: u64,
    shards: NewShards,
    /// The shards of the backup that are not copied, once its header is known.
    skipped: Option<BTreeSet<ShardId>>,
}

impl PartFilter {
    pub(super) fn new(spool_dir: Option<&Path>, shards: &NewShards) -> Result<Self, ArchiveError> {
        let (file, reader) = (spool::create(spool_dir)?, Some(BackupReader::default()));
        Ok(Self { file, reader, position: 0, shards: shards.clone(), skipped: None })
    }

    /// Copies an object with this stored length.
    pub(super) async fn download(
        self,
        store: &Store,
        path: &str,
        length: u64,
        on_progress: OnProgress<'_>,
    ) -> Result<PlainFile, SourceError> {
        let name = store.url_of(path);
        let filled = store.download_to(path, length, self, on_progress).await;
        filled.map_err(|error| copy_error(&name, error))?.finish(&name)
    }

    /// Ends the stream with this name.
    pub(super) fn finish(self, name: &str) -> Result<PlainFile, SourceError> {
        match self.reader {
            Some(reader) if !has_snapshot(&self.file) => {
                let backup = Backup::of_reader(reader, self.skipped.unwrap_or_default());
                Ok(PlainFile { file: self.file, copied: Some(backup.map_err(|fault| fault.of(name))?) })
            }
            _ => Ok(PlainFile::whole(self.file)),
        }
    }

    /// Appends the next piece, which the reader has seen, without the skipped tables.
    fn append(&mut self, piece: &[u8]) -> io::Result<()> {
        let start = self.position;
        self.position += piece.len() as u64;
        let in_piece = |offset: u64| offset.saturating_sub(start).min(piece.len() as u64) as usize;
        let mut kept_from = 0;
        if let Some(reader) = &self.reader
            && let Some((header, _)) = reader.first_part()
        {
            let skipped = self.skipped.get_or_insert_with(|| unneeded(&self.shards, header.shards));
            let ended = reader.parts().partition_point(|(part, at)| at.saturating_add(part.length) <= start);
            for (part, at) in reader.parts()[ended..].iter().filter(|(it, _)| skipped.contains(&it.shard)) {
                self.file.write_all(&piece[kept_from..in_piece(at + (part.length - skipped_bytes(part)))])?;
                kept_from = in_piece(at.saturating_add(part.length));
            }
        }
        self.file.write_all(&piece[kept_from..])
    }
}

impl Write for PartFilter {
    fn write(&mut self, piece: &[u8]) -> io::Result<usize> {
        let fed = self.reader.as_mut().map_or(Ok(()), |reader| reader.feed(piece));
        self.append(piece)?;
        match fed {
            Ok(()) => {}
            Err(_) if has_snapshot(&self.file) => self.reader = None,
            Err(error) => return Err(io::Error::other(error)),
        }
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The shards of a backup that have no key for this node.
fn unneeded(new: &NewShards, old_shards: u32) -> BTreeSet<ShardId> {
    let mut unneeded: BTreeSet<_> = (0..old_shards).map(ShardId).collect();
    for slots in new.held.iter().map(|shard| slots_of(*shard, new.count)) {
        for old in shard_of(*slots.start(), old_shards).0..=shard_of(*slots.end(), old_shards).0 {
            unneeded.remove(&ShardId(old));
        }
    }
    unneeded
}

/// The error of a copy from the source with this name. A failed write may stand for an invalid backup.
pub(super) fn copy_error(name: &str, error: ArchiveError) -> SourceError {
    let ArchiveError::Spool(error) = error else { return error.into() };
    match error.downcast::<BackupError>() {
        Ok(invalid) => BackupFault::Format(invalid).of(name),
        Err(error) => ArchiveError::Spool(error).into(),
    }
}

pub(super) fn has_snapshot(file: &File) -> bool {
    file.read_at(0, MAGIC_END).is_ok_and(|start| is_snapshot(&start))
}
