//! Reads the segments of a stopped node, with the scan that recovery uses too.

use std::io;
use std::rc::Rc;

use distribkv_log::format::batch::Place;
use distribkv_log::recovery::scan::{Found, NoBatch, ReadBytes, SegmentScan, SegmentSource};
use futures_lite::future::block_on;

use super::files::Files;

/// The file of a segment. Its reads complete at once, and every error makes a part of it unreadable.
struct SegmentFile<'a, F: Files> {
    files: &'a F,
    file: &'a str,
}

impl<F: Files> SegmentSource for SegmentFile<'_, F> {
    type Unreadable = Rc<io::Error>;
    type Failure = !;

    async fn read(&self, at: u64, len: usize) -> Result<ReadBytes<Rc<io::Error>>, !> {
        Ok(self.files.read(self.file, at, len).map_err(Rc::new))
    }
}

/// A segment that is being read.
pub(super) struct SegmentReader<'a, F: Files> {
    scan: SegmentScan<SegmentFile<'a, F>>,
}

impl<'a, F: Files> SegmentReader<'a, F> {
    /// Reads this many bytes of a segment whose batches belong to `place`.
    pub(super) fn new(files: &'a F, file: &'a str, place: Place, bytes: u64) -> Self {
        Self { scan: SegmentScan::new(SegmentFile { files, file }, place, bytes) }
    }

    /// The block with the header. It is shorter only if the file is.
    pub(super) fn header(&mut self) -> Result<&[u8], Rc<io::Error>> {
        let Ok(header) = block_on(self.scan.header());
        header.map_err(|bad| bad.error)
    }

    /// The batch at an offset, if there is one, and its bytes, including the padding.
    pub(super) fn batch_at(&mut self, offset: u64) -> Result<Found<'_>, NoBatch<Rc<io::Error>>> {
        let Ok(found) = block_on(self.scan.batch_at(offset));
        found
    }

    /// Whether nothing was ever written to the block at an offset, or the file ends before it.
    pub(super) fn is_blank(&mut self, offset: u64) -> bool {
        let Ok(is_blank) = block_on(self.scan.is_blank(offset));
        is_blank
    }
}
