//! The input of `kvserver restore`: a file, or a stream that is spooled to a temporary file.
//!
//! A backup is read twice: all of it is verified before the first file of the node is written. A pipe can be
//! read only once, so it is copied to a temporary file on the volume of the data directory first.
//!
//! Why every exit removes the temporary file, a `kill -9` and a power failure included: it has no name. On
//! file systems without `O_TMPFILE` it loses its name right after its creation. If the process dies between
//! these two calls, an empty [`SPOOL_FILE`] stays, which the next restore ignores and reuses.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal as _, Read as _, Seek as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use distribkv::host::exit::Exit;
use distribkv::host::restore::RestoreError;
use distribkv_edge::etcd_snapshot::{MAGIC_END, is_snapshot};
use distribkv_state::engine::backup::BackupReader;

/// The name that the temporary file has for a moment.
pub const SPOOL_FILE: &str = "restore.tmp";

/// The number of bytes that are copied at a time.
const PIECE_BYTES: usize = 1 << 20;

/// An open backup.
pub struct Input {
    file: File,
    /// Its name in messages.
    name: PathBuf,
}

impl Input {
    /// Opens a backup, `-` for standard input. Reads nothing.
    pub fn open(from: &Path) -> Result<Self, Exit> {
        let failed = |source| Exit::Io { what: format!("--from {}", from.display()), source };
        if from != Path::new("-") {
            return Ok(Self { file: File::open(from).map_err(failed)?, name: from.to_owned() });
        }
        let stdin = io::stdin();
        if stdin.is_terminal() {
            return Err(Exit::Usage("--from -: standard input is a terminal, pipe a backup into it".into()));
        }
        let file = stdin.as_fd().try_clone_to_owned().map_err(failed)?.into();
        Ok(Self { file, name: "standard input".into() })
    }

    /// The name of the backup in messages.
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// Returns a file that can be read more than once: the backup itself, or a temporary copy of the stream
    /// on the volume of `dir`. A backup is verified while it is copied.
    pub fn into_file(mut self, dir: &Path) -> Result<File, Exit> {
        let Self { file, name } = &mut self;
        let failed = |source| Exit::Io { what: format!("backup {}", name.display()), source };
        let is_file = file.metadata().map_err(failed)?.is_file();
        if is_file && file.stream_position().map_err(failed)? == 0 {
            return Ok(self.file);
        }
        let refused = |source| Exit::Restore {
            from: format!("backup {}", name.display()),
            dir: dir.to_owned(),
            source,
        };
        let unwritten = |source| Exit::Io {
            what: format!(
                "temporary copy of the backup in {}, which needs room for it beside the restored node",
                dir.display()
            ),
            source,
        };
        let mut spool = create_unnamed(dir).map_err(unwritten)?;
        let (mut start, mut piece) = (Vec::new(), vec![0; PIECE_BYTES]);
        file.take(MAGIC_END as u64)
            .read_to_end(&mut start)
            .map_err(|error| refused(RestoreError::Read(error)))?;
        let (mut reader, mut stream) =
            ((!is_snapshot(&start)).then(BackupReader::default), start.chain(file));
        loop {
            let length = match stream.read(&mut piece) {
                Ok(0) => break,
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(refused(RestoreError::Read(error))),
            };
            let fed = reader.as_mut().map(|reader| reader.feed(&piece[..length]));
            fed.transpose().map_err(|error| refused(RestoreError::Backup(error)))?;
            spool.write_all(&piece[..length]).map_err(unwritten)?;
        }
        reader.map(BackupReader::finish).transpose().map_err(|error| refused(RestoreError::Backup(error)))?;
        Ok(spool)
    }
}

/// Creates a file without a name, which only its owner can read.
pub fn create_unnamed(dir: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    if let Ok(file) = options.clone().custom_flags(libc::O_TMPFILE).open(dir) {
        return Ok(file);
    }
    let path = dir.join(SPOOL_FILE);
    let file = options.create(true).truncate(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}
