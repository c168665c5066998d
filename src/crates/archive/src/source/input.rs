//! A local file or a pipe.
//!
//! A source is read twice, because all of it is verified first. So a pipe is copied to a temporary file, as
//! is the plain text of an encrypted file.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Seek as _, Write as _};
use std::os::fd::AsFd as _;
use std::path::Path;

use super::NewShards;
use super::backup_file::PIECE_BYTES;
use super::error::SourceError;
use super::filter::{PartFilter, PlainFile, copy_error};
use crate::encryption::{Key, decrypt, is_encrypted};
use crate::error::ArchiveError;

/// The bytes that tell the kind of a file.
const START_BYTES: u64 = 64;

pub(super) struct Input {
    file: File,
    name: String,
    /// Whether it can be read at any offset, and begins at 0.
    is_regular: bool,
}

impl Input {
    pub(super) fn open(from: &Path) -> Result<Self, SourceError> {
        let (name, file) = if from != Path::new("-") {
            (from.display().to_string(), File::open(from))
        } else if io::stdin().is_terminal() {
            let text = "-: standard input is a terminal, pipe a backup into it";
            return Err(ArchiveError::Settings(text.into()).into());
        } else {
            ("standard input".into(), io::stdin().as_fd().try_clone_to_owned().map(File::from))
        };
        let unread = |error| SourceError::Read(name.clone(), error);
        let mut file = file.map_err(unread)?;
        let is_regular =
            file.metadata().map_err(unread)?.is_file() && file.stream_position().map_err(unread)? == 0;
        Ok(Self { file, name, is_regular })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn regular(&self) -> Option<&File> {
        self.is_regular.then_some(&self.file)
    }

    /// Returns a regular file with the plain text. A copy of a backup has only the tables that `shards` need.
    pub(super) fn plain(
        &self,
        key: Option<&Key>,
        spool_dir: Option<&Path>,
        shards: &NewShards,
    ) -> Result<PlainFile, SourceError> {
        let unread = |error| SourceError::Read(self.name.clone(), error);
        let (mut file, mut start) = (&self.file, Vec::new());
        file.take(START_BYTES).read_to_end(&mut start).map_err(unread)?;
        if self.is_regular && !is_encrypted(&start) {
            return file.rewind().and_then(|()| file.try_clone()).map(PlainFile::whole).map_err(unread);
        }
        let stream = start.chain(file);
        let mut filter = PartFilter::new(spool_dir, shards)?;
        if is_encrypted(&start) {
            decrypt(&self.name, key, stream, &mut filter).map_err(|error| copy_error(&self.name, error))?;
        } else {
            self.copy(stream, &mut filter)?;
        }
        filter.finish(&self.name)
    }

    fn copy(&self, mut stream: impl Read, to: &mut PartFilter) -> Result<(), SourceError> {
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            let length = match stream.read(&mut piece) {
                Ok(0) => return Ok(()),
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(SourceError::Read(self.name.clone(), error)),
            };
            to.write_all(&piece[..length]).map_err(|it| copy_error(&self.name, ArchiveError::Spool(it)))?;
        }
    }
}
