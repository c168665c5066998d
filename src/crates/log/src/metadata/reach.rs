//! The reach mark: a record outside the segments of how far the log reached.
//!
//! If the last batches of a log are damaged together with their seal, the segment looks as after a torn
//! write. The mark proves that they were durable. It is written in the background, in place and in turns to
//! `reach-a` and `reach-b`. No append waits for it. This is format version 1.
//!
//! ```text
//!  0       4        8      12        20     28         36         40
//!  ├ magic ┼ format ┼ lane ┼ segment ┼ salt ┼ sequence ┼ checksum ┼ zeros to the end of the block
//! ```
//!
//! Why a crash is safe: a mark is formed after its batch is durable, so it is never ahead of the log. A torn
//! mark fails its checksum, and the other file still has the previous one. A mark counts only while its
//! segment has no recorded end. Every start records the ends of all older segments, so a delayed write of a
//! killed process cannot report a loss. A missing or damaged mark proves nothing.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use distribkv_base::codec::SliceReader;
use distribkv_base::ids::LaneId;
use distribkv_env::{BLOCK_BYTES, Env, File, OpenMode};

use super::manifest::Manifest;
use crate::error::{LogFailure, LogOperation};
use crate::format::batch::{BatchSequence, Place, SegmentId};
use crate::format::codec::{put_u32, put_u64};
use crate::read::bad_sectors::{RetryBudget, read_with_retries};

const LOG_TARGET: &str = "distribkv::log::reach";

/// The names of the two files.
pub const REACH_NAMES: [&str; 2] = ["reach-a", "reach-b"];

const MAGIC: u32 = u32::from_le_bytes(*b"dKVr");
const FORMAT: u32 = 1;
const CHECKSUM_AT: usize = 36;

/// A durable batch that is not a seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// Its segment.
    pub place: Place,
    pub sequence: BatchSequence,
}

impl Reach {
    /// Encodes the mark into a block of zeros.
    pub fn encode(&self, block: &mut [u8]) {
        put_u32(block, 0, MAGIC);
        put_u32(block, 4, FORMAT);
        put_u32(block, 8, self.place.lane.0);
        put_u64(block, 12, self.place.segment.0);
        put_u64(block, 20, self.place.salt);
        put_u64(block, 28, self.sequence.0);
        put_u32(block, CHECKSUM_AT, crc32fast::hash(&block[..CHECKSUM_AT]));
    }

    /// Decodes a mark; `None` if it is invalid.
    #[must_use]
    pub fn decode(block: &[u8]) -> Option<Self> {
        let mut fields = SliceReader::new(block);
        let is_known = (fields.u32().ok()?, fields.u32().ok()?) == (MAGIC, FORMAT);
        let place = Place {
            lane: LaneId(fields.u32().ok()?),
            segment: SegmentId(fields.u64().ok()?),
            salt: fields.u64().ok()?,
        };
        let sequence = BatchSequence(fields.u64().ok()?);
        let is_intact = fields.u32().ok()? == crc32fast::hash(&block[..CHECKSUM_AT]);
        (is_known && is_intact).then_some(Self { place, sequence })
    }

    /// Whether the mark counts: it names a segment of this manifest that has no recorded end.
    #[must_use]
    pub fn applies_to(&self, manifest: &Manifest) -> bool {
        manifest.segments.iter().any(|meta| meta.end.is_none() && manifest.place(meta) == self.place)
    }
}

/// The two files of a lane. Each is created by its first write.
pub(crate) struct ReachFiles<E: Env> {
    env: E,
    paths: [PathBuf; 2],
    files: [Option<E::File>; 2],
    /// The file that does not hold the newest mark.
    next: usize,
    newest: Option<Reach>,
}

impl<E: Env> ReachFiles<E> {
    /// Reads the marks, and changes nothing.
    pub(crate) async fn read(env: &E, dir: &Path, manifest: &Manifest) -> Result<Self, LogFailure> {
        let paths = REACH_NAMES.map(|name| dir.join(name));
        let marks = [read_mark(env, &paths[0]).await?, read_mark(env, &paths[1]).await?];
        let marks = marks.map(|mark| mark.filter(|mark| mark.applies_to(manifest)));
        let [a, b] = marks.map(|mark| mark.map(|mark| mark.sequence));
        let next = usize::from(a > b);
        Ok(Self { env: env.clone(), paths, files: [None, None], next, newest: marks[1 - next] })
    }

    /// The newest mark that counts.
    pub(crate) fn newest(&self) -> Option<Reach> {
        self.newest
    }

    /// Makes a mark durable. It is skipped if disk space or file handles are short: the log works without it.
    pub(crate) async fn write(&mut self, reach: Reach) -> Result<(), LogFailure> {
        self.add(reach).await?;
        // If one file cannot be created, the other may exist.
        if self.newest != Some(reach) {
            self.try_write(1 - self.next, reach).await?;
        }
        Ok(())
    }

    /// Like [`Self::write`], but never replaces the newest mark: for a mark that does not count yet.
    pub(crate) async fn add(&mut self, reach: Reach) -> Result<(), LogFailure> {
        self.try_write(self.next, reach).await
    }

    async fn try_write(&mut self, at: usize, reach: Reach) -> Result<(), LogFailure> {
        let written = self.write_to(at, reach).await;
        match written.map_err(|source| LogFailure::new(LogOperation::WriteCopy, &self.paths[at], source)) {
            Ok(()) => (self.next, self.newest) = (1 - at, Some(reach)),
            Err(failure) if failure.is_retried() => {
                tracing::debug!(target: LOG_TARGET, %failure, "cannot write a reach mark")
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    async fn write_to(&mut self, at: usize, reach: Reach) -> io::Result<()> {
        let file = match self.files[at].take() {
            Some(file) => file,
            None => self.open(&self.paths[at]).await?,
        };
        let mut block = self.env.buf(BLOCK_BYTES);
        reach.encode(block.as_mut());
        self.files[at].insert(file).write_at(Rc::new(block), 0).await
    }

    async fn open(&self, path: &Path) -> io::Result<E::File> {
        let file = match self.env.open(path, OpenMode::Durable).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.env.open(path, OpenMode::CreateDurable).await?
            }
            opened => return opened,
        };
        self.env.sync_dir(path.parent().unwrap_or(path)).await?;
        Ok(file)
    }
}

async fn read_mark<E: Env>(env: &E, path: &Path) -> Result<Option<Reach>, LogFailure> {
    let read = async || {
        let file = env.open(path, OpenMode::Read).await?;
        let block = file.read_at(0, BLOCK_BYTES).await?;
        file.close().await.map(|()| block)
    };
    match read_with_retries(env, &RetryBudget::default(), read).await {
        Ok(block) => Ok(block.ok().and_then(|block| Reach::decode(&block))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(LogFailure::new(LogOperation::Read, path, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_round_trips_and_every_flip_or_cut_is_rejected() {
        let place = Place { lane: LaneId(3), segment: SegmentId(7), salt: u64::MAX - 1 };
        let reach = Reach { place, sequence: BatchSequence(1 << 40) };
        let mut block = [0; CHECKSUM_AT + 4];
        reach.encode(&mut block);
        assert_eq!(Reach::decode(&block), Some(reach));
        for bit in 0..8 * block.len() {
            let mut flipped = block;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Reach::decode(&flipped), None, "bit {bit}");
            assert_eq!(Reach::decode(&block[..bit / 8]), None, "{} bytes", bit / 8);
        }
    }
}
