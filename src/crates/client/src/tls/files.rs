//! Reads certificate files, and reads them again to detect changes. All calls but `current` block.
//!
//! Changes are found by comparing contents, not times or inodes. This covers writes in place, renames, and
//! the swapped symbolic links of a Kubernetes secret alike.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use super::error::TlsError;

/// The largest file. A bundle of all public CAs has a tenth of this size.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The PEM files of one side of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// The own certificate, followed by its intermediate CAs.
    pub cert: Option<PathBuf>,
    /// The private key of the certificate. It may be in the same file.
    pub key: Option<PathBuf>,
    /// The CAs that may sign the certificate of the other side.
    pub ca: Option<PathBuf>,
}

/// A file in memory.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct File {
    pub(super) path: PathBuf,
    pub(super) bytes: Vec<u8>,
    /// A pipe can be read only once.
    is_regular: bool,
}

impl File {
    pub(super) fn read(path: &Path) -> Result<Self, TlsError> {
        let failed = |error| TlsError::of_file(path, error);
        let file = std::fs::File::open(path).map_err(failed)?;
        let is_regular = file.metadata().map_err(failed)?.is_file();
        let mut bytes = Vec::new();
        if file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)? as u64 > FILE_BYTES_MAX {
            return Err(TlsError::of_file(path, format!("the file is longer than {FILE_BYTES_MAX} bytes")));
        }
        Ok(Self { path: path.to_owned(), bytes, is_regular })
    }

    fn read_again(&self) -> Result<Self, TlsError> {
        if self.is_regular { Self::read(&self.path) } else { Ok(self.clone()) }
    }

    /// An error in this file.
    pub(super) fn error(&self, reason: impl std::fmt::Display) -> TlsError {
        TlsError::of_file(&self.path, reason)
    }
}

/// The files that only a node has.
#[derive(Default)]
pub(super) struct NodeFiles {
    pub(super) crl: Option<PathBuf>,
    /// The certificate and the key for outgoing links.
    pub(super) client: Files,
}

/// The contents of [`Files`] and [`NodeFiles`].
#[derive(PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) cert: Option<File>,
    pub(super) key: Option<File>,
    pub(super) ca: Option<File>,
    pub(super) crl: Option<File>,
    pub(super) client_cert: Option<File>,
    pub(super) client_key: Option<File>,
}

type Build<T> = Box<dyn Fn(&Contents) -> Result<T, TlsError> + Send + Sync>;

/// A value that is built from files, and again when they change.
pub(super) struct Reloadable<T> {
    build: Build<T>,
    /// The source of `current`. Locked during a reload.
    contents: Mutex<Contents>,
    /// Locked only to copy or replace the pointer.
    current: Mutex<Arc<T>>,
}

impl<T> Reloadable<T> {
    pub(super) fn load(files: &Files, more: &NodeFiles, build: Build<T>) -> Result<Self, TlsError> {
        let read = |path: &Option<PathBuf>| path.as_deref().map(File::read).transpose();
        let contents = Contents {
            cert: read(&files.cert)?,
            key: read(&files.key)?,
            ca: read(&files.ca)?,
            crl: read(&more.crl)?,
            client_cert: read(&more.client.cert)?,
            client_key: read(&more.client.key)?,
        };
        let current = Mutex::new(Arc::new(build(&contents)?));
        Ok(Self { build, contents: Mutex::new(contents), current })
    }

    pub(super) fn current(&self) -> Arc<T> {
        Arc::clone(&self.current.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns whether the files have changed. After an error, the previous value stays in use.
    pub(super) fn reload(&self) -> Result<bool, TlsError> {
        let mut old = self.contents.lock().unwrap_or_else(PoisonError::into_inner);
        let read = |file: &Option<File>| file.as_ref().map(File::read_again).transpose();
        let new = Contents {
            cert: read(&old.cert)?,
            key: read(&old.key)?,
            ca: read(&old.ca)?,
            crl: read(&old.crl)?,
            client_cert: read(&old.client_cert)?,
            client_key: read(&old.client_key)?,
        };
        if new == *old {
            return Ok(false);
        }
        let built = Arc::new((self.build)(&new)?);
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = built;
        *old = new;
        Ok(true)
    }
}
