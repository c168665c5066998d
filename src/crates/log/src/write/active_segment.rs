//! A segment file that is open for batches.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use distribkv_env::{BLOCK_BYTES, Env, File, OpenMode};

use crate::error::{LogFailure, LogOperation};
use crate::format::batch::Place;
use crate::format::segment::{encode_segment_header, segment_name};

/// The current segment or the spare.
pub(crate) struct ActiveSegment<E: Env> {
    place: Place,
    bytes: u64,
    path: PathBuf,
    file: E::File,
}

impl<E: Env> ActiveSegment<E> {
    /// Opens a preallocated file of this size.
    pub(crate) async fn open(env: &E, dir: &Path, place: Place, bytes: u64) -> std::io::Result<Self> {
        let path = dir.join(segment_name(place.segment));
        let file = env.open(&path, OpenMode::Durable).await?;
        Ok(Self { place, bytes, path, file })
    }

    /// The place that the segment's batches belong to.
    pub(crate) fn place(&self) -> &Place {
        &self.place
    }

    /// Size of the file in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes the header of a file that was another segment before.
    pub(crate) async fn write_header(&self, env: &E) -> std::io::Result<()> {
        let mut header = env.buf(BLOCK_BYTES);
        encode_segment_header(header.as_mut(), &self.place, self.bytes);
        self.file.write_at(Rc::new(header), 0).await
    }

    /// Writes whole blocks. They are durable when this returns.
    pub(crate) async fn write(&self, buf: Rc<E::Buf>, offset: u64) -> Result<(), LogFailure> {
        let written = self.file.write_at(buf, offset).await;
        written.map_err(|source| LogFailure::at(LogOperation::WriteBatch, &self.path, offset, source))
    }
}
