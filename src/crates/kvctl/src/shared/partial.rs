//! The file of a backup or an export while it is written.
//!
//! Invariants:
//! - A file gets its name only when it is complete, verified and durable. Until then it is `NAME.partial`,
//!   and an older file of that name is untouched.
//! - An error and a signal remove the `.partial` file. A `kill -9` leaves it, and the next
//!   backup overwrites it.
//! - A `.partial` file has one writer, which holds its lock.
//! - Only the owner can read the file: it holds every key of the cluster.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Seek as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use distribkv_env::os::signal;

use super::failure::Failure;
use super::print::note;

/// The permissions of a backup, regardless of the umask.
const MODE: u32 = 0o600;

/// The file of a backup that is not complete. It is removed when this is dropped and when a signal ends the
/// process.
pub struct Partial {
    out: File,
    pub path: PathBuf,
    /// The file to remove at a signal. Held while the file is created or renamed, so that a signal sees
    /// either the `.partial` file or the complete one.
    removal: Arc<Mutex<Option<PathBuf>>>,
}

impl Partial {
    /// Creates `FILE.partial`, or opens one that a killed process left.
    pub fn create(file: &Path) -> Result<Self, Failure> {
        let mut path = file.to_owned();
        path.as_mut_os_string().push(".partial");
        let failed = |error| Failure::Create(path.clone(), error);
        let removal = Arc::new(Mutex::new(None::<PathBuf>));
        let at_signal = Arc::clone(&removal);
        let watched = signal::watch(move |signal| {
            // Stays locked: the process ends, and must not create or rename the file any more.
            let file = at_signal.lock().unwrap_or_else(PoisonError::into_inner);
            // A file that cannot be removed is recognized by its name.
            if let Some(file) = file.as_ref() {
                _ = fs::remove_file(file);
            }
            signal::end_by(signal);
        });
        watched.map_err(failed)?;
        let mut created = removal.lock().unwrap_or_else(PoisonError::into_inner);
        let out = create_alone(&path).map_err(failed)?;
        // The umask may be stricter, and an old file may have other permissions.
        out.set_permissions(Permissions::from_mode(MODE)).map_err(failed)?;
        *created = Some(path.clone());
        drop(created);
        Ok(Self { out, path, removal })
    }

    /// Discards the content. Each attempt starts with this.
    pub fn clear(&self) -> Result<(), Failure> {
        self.out.set_len(0).and_then(|()| (&self.out).rewind()).map_err(|error| self.failure(error))
    }

    pub fn write(&self, bytes: &[u8]) -> Result<(), Failure> {
        (&self.out).write_all(bytes).map_err(|error| self.failure(error))
    }

    /// Makes the file durable and gives it its name.
    pub fn rename_to(self, file: &Path) -> Result<(), Failure> {
        let failed = |error| Failure::Save(file.to_owned(), error);
        self.out.sync_all().map_err(failed)?;
        let mut created = self.removal.lock().unwrap_or_else(PoisonError::into_inner);
        fs::rename(&self.path, file).map_err(failed)?;
        *created = None;
        drop(created);
        let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)
    }

    pub fn failure(&self, error: io::Error) -> Failure {
        Failure::Save(self.path.clone(), error)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if let Some(file) = self.removal.lock().unwrap_or_else(PoisonError::into_inner).take() {
            // The failure of the backup is reported; a file that stays is recognized by its name.
            let _ = fs::remove_file(file);
        }
    }
}

/// Opens the file and locks it for this process. Its old content stays until the first byte arrives.
fn create_alone(partial: &Path) -> io::Result<File> {
    loop {
        let out = File::options().write(true).create(true).truncate(false).mode(MODE).open(partial)?;
        match out.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other("another export or another backup is written there"));
            }
            // Some network file systems have no locks.
            Err(TryLockError::Error(error)) => {
                note(format_args!(
                    "cannot lock {} ({error}): make sure that no other backup is written there",
                    partial.display()
                ));
                return Ok(out);
            }
        }
        // The previous owner of the lock may have renamed or removed the file since it was opened.
        let locked = out.metadata()?;
        if fs::metadata(partial).is_ok_and(|file| (file.dev(), file.ino()) == (locked.dev(), locked.ino())) {
            return Ok(out);
        }
    }
}
