//! The file of a segment as a running node reads it: read errors of the disk are retried.

use std::io;
use std::path::{Path, PathBuf};

use distribkv_env::{BLOCK_BYTES, Env, File, OpenMode};

use super::bad_sectors::{BadSectorError, RetryBudget, read_with_retries};
use crate::error::{Damage, DamageKind, LogFailure, LogOperation};
use crate::format::batch::Place;
use crate::format::segment::is_segment_header;
use crate::metadata::manifest::SegmentMeta;
use crate::recovery::scan::{ReadBytes, SegmentScan, SegmentSource};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// A scan of a segment's file.
pub type FileScan<E> = SegmentScan<SegmentFile<E>>;

/// A segment, unless it cannot be opened, and damage of its file, length or header.
pub struct Opened<E: Env> {
    /// The segment. `None` if the file is missing or unreadable.
    pub scan: Option<FileScan<E>>,
    /// The damage. It does not prevent the scan from reading batches.
    pub damage: Option<Damage>,
}

/// An open segment file.
pub struct SegmentFile<E: Env> {
    env: E,
    path: PathBuf,
    file: E::File,
    retries: RetryBudget,
}

impl<E: Env> SegmentFile<E> {
    /// Opens a segment for a scan, and checks its length and header.
    pub async fn scan(
        env: &E,
        path: &Path,
        place: Place,
        meta: &SegmentMeta,
    ) -> Result<Opened<E>, LogFailure> {
        let damage = |kind| Some(Damage { file: path.to_path_buf(), offset: 0, kind });
        let failed = |source| LogFailure::new(LogOperation::Read, path, source);
        let retries = RetryBudget::default();
        let open = async || env.open(path, OpenMode::Read).await;
        let file = match read_with_retries(env, &retries, open).await {
            Ok(Ok(file)) => file,
            Ok(Err(error)) => return Ok(Opened { scan: None, damage: damage(DamageKind::BadFile(error)) }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Opened { scan: None, damage: damage(DamageKind::SegmentMissing) });
            }
            Err(error) => return Err(failed(error)),
        };
        let len = async || file.len().await;
        let found = match read_with_retries(env, &retries, len).await.map_err(failed)? {
            Ok(found) => found,
            Err(error) => return Ok(Opened { scan: None, damage: damage(DamageKind::BadFile(error)) }),
        };
        let source = Self { env: env.clone(), path: path.to_path_buf(), file, retries };
        let mut scan = SegmentScan::new(source, place, meta.bytes.min(found / BLOCK * BLOCK));
        if found < meta.bytes {
            let kind = DamageKind::SegmentLength { expected: meta.bytes, found };
            return Ok(Opened { scan: Some(scan), damage: damage(kind) });
        }
        let damage = match scan.header().await? {
            Ok(header) if is_segment_header(header, &place, meta.bytes) => None,
            Ok(_) => damage(DamageKind::SegmentHeader),
            Err(bad) => damage(DamageKind::BadBlock(bad.error)),
        };
        Ok(Opened { scan: Some(scan), damage })
    }

    /// The path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Makes the data that was read durable.
    pub async fn sync(&self) -> Result<(), LogFailure> {
        self.file.sync().await.map_err(|source| LogFailure::new(LogOperation::Sync, &self.path, source))
    }

    /// Closes the file.
    pub async fn close(self) -> Result<(), LogFailure> {
        let path = self.path;
        self.file.close().await.map_err(|source| LogFailure::new(LogOperation::Read, &path, source))
    }
}

impl<E: Env> SegmentSource for SegmentFile<E> {
    type Unreadable = BadSectorError;
    type Failure = LogFailure;

    async fn read(&self, at: u64, len: usize) -> Result<ReadBytes<BadSectorError>, LogFailure> {
        let read = async || self.file.read_at(at, len).await;
        let read = read_with_retries(&self.env, &self.retries, read).await;
        read.map_err(|source| LogFailure::at(LogOperation::Read, &self.path, at, source))
    }
}
