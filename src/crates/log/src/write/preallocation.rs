//! Preallocation of a segment file: its space is allocated and filled with zeros, one piece at a time.
//!
//! ```text
//!   begin: file, space, header ──► write_piece ──► … ──► finish: synced, opened for batches
//! ```
//!
//! Durable writes are about 1.5 times as fast on blocks that were written before. Filling a whole segment
//! at once would starve the log, though: while three nodes on one disk wrote 256 MiB each, they served a
//! fifth of their puts for two seconds. Callers that are not in a hurry therefore pause between pieces.
//!
//! If the disk is full, the incomplete file is removed. The pace is decided by `segment_maintenance`.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use distribkv_env::{BLOCK_BYTES, Env, File, OpenMode};

use super::active_segment::ActiveSegment;
use crate::error::{LogFailure, LogOperation};
use crate::format::batch::Place;
use crate::format::segment::{SEGMENT_DATA_AT, encode_segment_header, segment_name};

/// Usual size of a piece. It limits how long a concurrent batch write is delayed.
const PIECE_BYTES: u64 = 256 << 10;

/// Maximum size of a piece, used if the log fills up faster than that. A busy disk divides its time by the
/// amount of requested data.
const PIECE_BYTES_MAX: u64 = 4 << 20;

/// A segment file that is not completely filled yet.
pub(crate) struct Preallocation<E: Env> {
    env: E,
    place: Place,
    bytes: u64,
    path: PathBuf,
    file: E::File,
    zeros: Rc<E::Buf>,
    /// Offset of the next piece.
    at: u64,
}

impl<E: Env> Preallocation<E> {
    /// Creates the file, allocates its space and writes its header.
    pub async fn begin(env: &E, dir: &Path, place: Place, bytes: u64) -> Result<Self, LogFailure> {
        let path = dir.join(segment_name(place.segment));
        match create(env, &path, place, bytes).await {
            Ok(file) => Ok(Self {
                env: env.clone(),
                place,
                bytes,
                path,
                file,
                zeros: Rc::new(env.buf(BLOCK_BYTES)),
                at: SEGMENT_DATA_AT,
            }),
            Err(source) => Err(failed(env, &path, source).await),
        }
    }

    /// Number of bytes filled so far.
    pub fn position(&self) -> u64 {
        self.at
    }

    /// Whether the whole file is filled.
    pub fn is_complete(&self) -> bool {
        self.at >= self.bytes
    }

    /// Fills the next piece. Its size grows with `missing`, the number of bytes behind schedule.
    pub async fn write_piece(&mut self, missing: u64) -> Result<(), LogFailure> {
        assert!(!self.is_complete(), "{} is already complete: {} bytes", self.path.display(), self.at);
        let wanted = missing.clamp(PIECE_BYTES, PIECE_BYTES_MAX) / PIECE_BYTES * PIECE_BYTES;
        let piece = wanted.min(self.bytes - self.at);
        if (*self.zeros).as_ref().len() as u64 != piece {
            self.zeros = Rc::new(self.env.buf(usize::try_from(piece).unwrap_or(usize::MAX)));
        }
        if let Err(source) = self.file.write_at(Rc::clone(&self.zeros), self.at).await {
            return Err(failed(&self.env, &self.path, source).await);
        }
        self.at += piece;
        Ok(())
    }

    /// Makes the file and its name durable, and opens it for batches.
    pub async fn finish(self, dir: &Path) -> Result<ActiveSegment<E>, LogFailure> {
        assert!(
            self.is_complete(),
            "{} is incomplete: {} of {} bytes",
            self.path.display(),
            self.at,
            self.bytes
        );
        let Self { env, place, bytes, path, file, .. } = self;
        let reopened = async {
            file.sync().await?;
            file.close().await?;
            env.sync_dir(dir).await?;
            ActiveSegment::open(&env, dir, place, bytes).await
        };
        match reopened.await {
            Ok(segment) => Ok(segment),
            Err(source) => Err(failed(&env, &path, source).await),
        }
    }

    /// Removes the incomplete file.
    pub async fn abandon(self) {
        // If this fails, the next start removes the file, because no manifest names it.
        let _ = self.env.remove(&self.path).await;
    }
}

/// Preallocates a new segment without pauses.
pub(crate) async fn make_segment<E: Env>(
    env: &E,
    dir: &Path,
    place: Place,
    bytes: u64,
) -> Result<ActiveSegment<E>, LogFailure> {
    let mut preallocation = Preallocation::begin(env, dir, place, bytes).await?;
    while !preallocation.is_complete() {
        // The heap keeps the buffer of a piece, so a small segment gets small pieces.
        preallocation.write_piece(bytes / 16).await?;
    }
    preallocation.finish(dir).await
}

async fn create<E: Env>(env: &E, path: &Path, place: Place, bytes: u64) -> std::io::Result<E::File> {
    let file = env.open(path, OpenMode::Create).await?;
    file.allocate(bytes).await?;
    let mut header = env.buf(BLOCK_BYTES);
    encode_segment_header(header.as_mut(), &place, bytes);
    file.write_at(Rc::new(header), 0).await?;
    Ok(file)
}

/// Returns the failure. The file is removed if preallocation will be retried.
async fn failed<E: Env>(env: &E, path: &Path, source: std::io::Error) -> LogFailure {
    let failure = LogFailure::new(LogOperation::PrepareSegment, path, source);
    if failure.is_retried() {
        // The file may not exist. The original failure is reported, not this one.
        let _ = env.remove(path).await;
    }
    failure
}
