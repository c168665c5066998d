//! Parts of several files that read like one.

use std::fs::File;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::backup_file::BackupFile;

pub struct JoinedFile {
    /// Each with its end in the whole.
    parts: Vec<(u64, Extent)>,
}

#[derive(Clone)]
pub(super) enum Extent {
    /// A file from this offset on.
    File(Arc<File>, u64),
    Bytes(Bytes),
}

impl JoinedFile {
    pub(super) fn new(first: Arc<File>) -> io::Result<Self> {
        Ok(Self { parts: vec![(first.metadata()?.len(), Extent::File(first, 0))] })
    }

    pub(super) fn length(&self) -> u64 {
        self.parts.last().map_or(0, |(end, _)| *end)
    }

    pub(super) fn append(&mut self, extent: Extent, length: u64) {
        self.parts.push((self.length() + length, extent));
    }
}

impl Extent {
    pub(super) fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        match self {
            Self::File(file, start) => file.read_at(start + offset, length),
            Self::Bytes(bytes) => Ok(bytes[offset as usize..][..length].to_vec()),
        }
    }
}

impl BackupFile for JoinedFile {
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let at = self.parts.partition_point(|(end, _)| *end <= offset);
        let Some((end, extent)) = self.parts.get(at) else { return Ok(Vec::new()) };
        let start = at.checked_sub(1).map_or(0, |before| self.parts[before].0);
        let own = (length as u64).min(end - offset) as usize;
        let mut bytes = extent.read_at(offset - start, own)?;
        if bytes.len() == own && own < length {
            bytes.extend(self.read_at(*end, length - own)?);
        }
        Ok(bytes)
    }
}
