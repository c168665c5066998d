//! Reads a segment from front to back through one window, and searches for evidence after an invalid
//! position.
//!
//! If a read of the window fails, the window is read block by block, so that a bad sector costs only its
//! own block and the batch in it. A scan does not retry a block that it found unreadable, because each
//! retry may take the disk seconds.
//!
//! Invariants:
//! - Memory is bounded by the window or the longest batch of the format, plus an entry for each bad block
//!   of the segment.
//! - No data is used before its checksum is verified.
//! - A scan never writes.
//! - An unreadable block is reported differently from a block without a batch.
//!
//! The scan makes no decisions: `recovery::pass` tells a torn tail from damage. Recovery, scrubs and the
//! inspection of a stopped node use the same scan; a [`SegmentSource`] reads the file.

use std::collections::BTreeMap;

use distribkv_env::BLOCK_BYTES;

use crate::format::batch::{BATCH_BYTES_LIMIT, Batch, BatchSequence, NotABatch, Place, peek_bytes};
use crate::read::bad_sectors::{BadBlock, BadSectorError};

/// Bytes read at once.
const WINDOW_BYTES: usize = 1 << 20;

const BLOCK: u64 = BLOCK_BYTES as u64;

const _: () = assert!(WINDOW_BYTES.is_multiple_of(BLOCK_BYTES) && WINDOW_BYTES <= BATCH_BYTES_LIMIT);

/// A batch and its encoded bytes.
pub type Found<'a> = (Batch<'a>, &'a [u8]);

/// Reads the file of a segment.
#[allow(async_fn_in_trait, reason = "one thread a core: no future is ever sent to another")]
pub trait SegmentSource {
    /// Why a part of the file cannot be read.
    type Unreadable: Clone;
    /// An error that does not concern the stored data. It ends the scan.
    type Failure;

    /// Reads `len` bytes at offset `at`; fewer only at the end of the file.
    async fn read(&self, at: u64, len: usize) -> Result<ReadBytes<Self::Unreadable>, Self::Failure>;
}

/// The bytes of a range, unless it is unreadable.
pub type ReadBytes<E> = Result<Vec<u8>, E>;

/// Why there is no batch at a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoBatch<E = BadSectorError> {
    /// The data is not a valid batch.
    Invalid(NotABatch),
    /// An unreadable block that belongs to the batch or may belong to one.
    Unreadable(BadBlock<E>),
}

/// Evidence after a position without the expected batch.
#[derive(Clone, Copy, Debug)]
pub struct Evidence<E = BadSectorError> {
    /// The first batch that knew the expected one to be durable.
    pub covered_by: Option<BatchSequence>,
    /// The first unreadable block before it, which may have held such a batch.
    pub bad: Option<BadBlock<E>>,
}

/// A segment that is being read.
pub struct SegmentScan<S: SegmentSource> {
    source: S,
    place: Place,
    bytes: u64,
    window: Vec<u8>,
    window_at: u64,
    /// The unreadable blocks found so far. The window holds zeros in their place.
    bad: BTreeMap<u64, S::Unreadable>,
}

impl<S: SegmentSource> SegmentScan<S> {
    /// Reads the first `bytes` bytes of a segment whose batches belong to `place`.
    pub fn new(source: S, place: Place, bytes: u64) -> Self {
        Self { source, place, bytes, window: Vec::new(), window_at: 0, bad: BTreeMap::new() }
    }

    /// The segment's file.
    pub fn source(&self) -> &S {
        &self.source
    }

    /// Ends the scan and returns the segment's file.
    pub fn into_source(self) -> S {
        self.source
    }

    /// The first block, which holds the segment's header. It is shorter only if the file is.
    pub async fn header(&mut self) -> Result<Result<&[u8], BadBlock<S::Unreadable>>, S::Failure> {
        self.slice(0, BLOCK_BYTES).await
    }

    /// Returns the batch at a block offset and its encoded bytes, padding included.
    pub async fn batch_at(
        &mut self,
        offset: u64,
    ) -> Result<Result<Found<'_>, NoBatch<S::Unreadable>>, S::Failure> {
        if offset + BLOCK > self.bytes {
            return Ok(Err(NoBatch::Invalid(NotABatch::Magic)));
        }
        let place = self.place;
        let len = match self.slice(offset, BLOCK_BYTES).await? {
            Ok(first) => peek_bytes(first, &place),
            Err(bad) => return Ok(Err(NoBatch::Unreadable(bad))),
        };
        let len = match len {
            Ok(len) if offset + len as u64 > self.bytes => {
                return Ok(Err(NoBatch::Invalid(NotABatch::Length)));
            }
            Ok(len) => len,
            Err(error) => return Ok(Err(NoBatch::Invalid(error))),
        };
        Ok(match self.slice(offset, len).await? {
            Ok(whole) => Batch::decode(whole, &place).map(|batch| (batch, whole)).map_err(NoBatch::Invalid),
            Err(bad) => Err(NoBatch::Unreadable(bad)),
        })
    }

    /// From here on, accepts batches of the segment named by the batch at this offset: a planted bug.
    pub async fn claim(&mut self, offset: u64) -> Result<(), S::Failure> {
        let place = self.place;
        if offset + BLOCK <= self.bytes
            && let Ok(block) = self.slice(offset, BLOCK_BYTES).await?
        {
            self.place = place.as_claimed(block);
        }
        Ok(())
    }

    /// Whether a block still holds the zeros of preallocation. Blocks past the end count as blank.
    pub async fn is_blank(&mut self, offset: u64) -> Result<bool, S::Failure> {
        if offset + BLOCK > self.bytes {
            return Ok(true);
        }
        let block = self.slice(offset, BLOCK_BYTES).await?;
        Ok(block.is_ok_and(|block| block.iter().all(|byte| *byte == 0)))
    }

    /// Searches the rest of the segment for evidence that batch `sequence` was durable.
    pub async fn evidence(
        &mut self,
        from: u64,
        sequence: BatchSequence,
    ) -> Result<Evidence<S::Unreadable>, S::Failure> {
        let mut evidence = Evidence { covered_by: None, bad: None };
        for offset in (from..self.bytes).step_by(BLOCK_BYTES) {
            match self.batch_at(offset).await? {
                Ok((batch, _)) if batch.header.durable_through >= sequence => {
                    evidence.covered_by = Some(batch.header.sequence);
                    break;
                }
                Err(NoBatch::Unreadable(bad)) => {
                    evidence.bad.get_or_insert(bad);
                }
                Ok(_) | Err(NoBatch::Invalid(_)) => {}
            }
        }
        Ok(evidence)
    }

    /// Finds the first batch at or after `from` with a higher sequence than `sequence`, and returns its
    /// offset.
    pub async fn next_batch_after(
        &mut self,
        from: u64,
        sequence: BatchSequence,
    ) -> Result<Option<u64>, S::Failure> {
        for offset in (from..self.bytes).step_by(BLOCK_BYTES) {
            if let Ok((batch, _)) = self.batch_at(offset).await?
                && batch.header.sequence > sequence
            {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    /// Returns whole blocks, or the first of them that is unreadable. The range is shorter only if the file
    /// ends in it.
    async fn slice(
        &mut self,
        at: u64,
        len: usize,
    ) -> Result<Result<&[u8], BadBlock<S::Unreadable>>, S::Failure> {
        let window_end = self.window_at + self.window.len() as u64;
        if at < self.window_at || at + len as u64 > window_end {
            let rest = usize::try_from(self.bytes.saturating_sub(at)).unwrap_or(usize::MAX);
            self.window = self.read(at, len.max(WINDOW_BYTES).min(rest)).await?;
            self.window_at = at;
        }
        if let Some((&offset, error)) = self.bad.range(at..at + len as u64).next() {
            return Ok(Err(BadBlock { offset, error: error.clone() }));
        }
        let start = usize::try_from(at - self.window_at).unwrap_or(usize::MAX);
        let end = start.saturating_add(len).min(self.window.len());
        Ok(Ok(self.window.get(start..end).unwrap_or_default()))
    }

    /// Reads a range at once, or block by block if that fails. Unreadable blocks are recorded in `bad`.
    async fn read(&mut self, at: u64, len: usize) -> Result<Vec<u8>, S::Failure> {
        let end = at + len as u64;
        if self.bad.range(at..end).next().is_none()
            && let Ok(bytes) = self.source.read(at, len).await?
        {
            return Ok(bytes);
        }
        let mut bytes = Vec::with_capacity(len);
        for offset in (at..end).step_by(BLOCK_BYTES) {
            let block = match self.bad.get(&offset) {
                Some(error) => Err(error.clone()),
                None => self.source.read(offset, BLOCK_BYTES).await?,
            };
            match block {
                Ok(block) if block.len() < BLOCK_BYTES => break,
                Ok(block) => bytes.extend_from_slice(&block),
                Err(error) => {
                    self.bad.insert(offset, error);
                    bytes.resize(bytes.len() + BLOCK_BYTES, 0);
                }
            }
        }
        Ok(bytes)
    }
}
