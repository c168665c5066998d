//! Objects as files below a directory.
//!
//! Invariants:
//! - A file is written as `NAME#N`, and gets its name when it is durable.
//! - A listing is complete, or fails.
//! - The root is never created again. While it is missing or replaced, every operation fails.

use std::fs::{self, DirBuilder, DirEntry, File, Metadata, ReadDir};
use std::io::{self, ErrorKind, Write as _};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tempfile::TempPath;

use crate::backend::{Fault, Listed, Page, blocking};
use crate::name::{Name, TimelineId};
use crate::time::Time;

/// Every archive has this folder. It identifies one whose file system was mounted again.
const ARCHIVE_FOLDER: &str = "_archive";
/// An unfinished file that has not grown for this time has no writer.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);
const PAGE_ENTRIES: usize = 1000;
const PRIVATE: u32 = 0o700;

#[derive(Clone)]
pub(crate) struct Directory(Arc<Root>);

struct Root {
    path: PathBuf,
    id: FileId,
    /// Held until a new folder is durable, so that no other write relies on it earlier.
    creating: Mutex<()>,
}

/// The device, the inode and the time of creation, because inodes are reused.
type FileId = (u64, u64, Option<SystemTime>);

/// A file without its final name. Dropping it removes the file.
pub(crate) struct Unfinished {
    file: Arc<File>,
    path: TempPath,
}

impl Directory {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        fs::read_dir(path)?;
        let id = id_of(&fs::metadata(path)?);
        let path = fs::canonicalize(path)?;
        Ok(Self(Arc::new(Root { path, id, creating: Mutex::default() })))
    }

    /// Creates a directory and its parents durably, for the owner only.
    pub(crate) fn create(path: &Path) -> io::Result<()> {
        let path = std::path::absolute(path)?;
        let missing: Vec<_> = path.ancestors().take_while(|it| !it.exists()).collect();
        DirBuilder::new().recursive(true).mode(PRIVATE).create(&path)?;
        for created in missing {
            sync_parent(created)?;
        }
        Ok(())
    }

    pub(crate) async fn stat(&self, path: &str) -> Result<Listed, Fault> {
        let name = path.rsplit('/').next().unwrap_or_default().to_owned();
        self.run(path, |_, path| match fs::metadata(path)? {
            found if found.is_dir() => Err(ErrorKind::NotFound.into()),
            found => listed_of(name, &found),
        })
        .await
    }

    /// Returns the part of the range that exists, and the length of the file.
    pub(crate) async fn read(&self, path: &str, range: Range<u64>) -> Result<(Bytes, u64), Fault> {
        self.run(path, move |_, path| {
            let file = File::open(path)?;
            let length = file.metadata()?.len();
            let mut bytes = vec![0; range.end.min(length).saturating_sub(range.start) as usize];
            file.read_exact_at(&mut bytes, range.start)?;
            Ok((bytes.into(), length))
        })
        .await
    }

    /// Returns some entries with names above `after`, and the position of the next ones.
    pub(crate) async fn page(
        &self,
        folder: &str,
        after: &str,
        position: Option<ReadDir>,
    ) -> Result<(Page, Option<ReadDir>), Fault> {
        let after = after.to_owned();
        self.run(folder, move |_, folder| {
            let mut page = Page::default();
            let mut entries = match position.map_or_else(|| fs::read_dir(folder), Ok) {
                Err(error) if is_absent(&error) && !folder.is_symlink() => return Ok((page, None)),
                entries => entries?,
            };
            for _ in 0..PAGE_ENTRIES {
                let Some(entry) = entries.next().transpose()? else { return Ok((page, None)) };
                if let Some(name) = entry.file_name().to_str()
                    && name > after.as_str()
                    && !is_unfinished(name)
                {
                    add_entry(&mut page, name, &entry)
                        .map_err(|error| io::Error::new(error.kind(), format!("{name:?}: {error}")))?;
                }
            }
            Ok((page, Some(entries)))
        })
        .await
    }

    pub(crate) async fn begin(&self, path: &str) -> Result<Unfinished, Fault> {
        self.run(path, |root, path| {
            root.create_folders_of(path)?;
            let mut number = 0_u64;
            loop {
                number += 1;
                let mut name = path.as_os_str().to_owned();
                name.push(format!("#{number}"));
                match File::create_new(&name) {
                    Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                    file => {
                        return Ok(Unfinished { file: file?.into(), path: TempPath::try_from_path(name)? });
                    }
                }
            }
        })
        .await
    }

    pub(crate) async fn append(&self, unfinished: &Unfinished, bytes: Bytes) -> Result<(), Fault> {
        let mut file = Arc::clone(&unfinished.file);
        self.run("", move |_, _| file.write_all(&bytes)).await
    }

    pub(crate) async fn finish(&self, unfinished: Unfinished, path: &str) -> Result<(), Fault> {
        self.run(path, move |_, path| {
            unfinished.file.sync_all()?;
            // Some network file systems upload a file when it is closed.
            drop(unfinished.file);
            unfinished.path.persist(path)?;
            sync_parent(path)
        })
        .await
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<(), Fault> {
        self.run(path, |_, path| fs::remove_file(path)).await
    }

    pub(crate) async fn remove_abandoned(&self, folder: &str) -> Result<(), Fault> {
        self.run(folder, |_, folder| {
            for entry in fs::read_dir(folder)?.flatten() {
                let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
                if entry.file_name().to_str().is_some_and(is_unfinished) && age() > Some(ABANDONED_AFTER) {
                    // One file that cannot be removed must not keep the others.
                    let _ = fs::remove_file(entry.path());
                }
            }
            Ok(())
        })
        .await
    }

    /// Runs an operation on the full path. Its result counts only if the root is in place before and after.
    async fn run<T: Send + 'static>(
        &self,
        path: &str,
        operation: impl FnOnce(&Root, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Fault> {
        if path.starts_with('/') || path.split('/').any(|part| part == "..") {
            return Err(io::Error::other("the path leaves the archive").into());
        }
        let (root, path) = (Arc::clone(&self.0), self.0.path.join(path));
        blocking(move || {
            root.check()?;
            let result = operation(&root, &path);
            root.check()?;
            Ok(result?)
        })
        .await
    }
}

impl Root {
    fn check(&self) -> io::Result<()> {
        let cause = match fs::metadata(&self.path) {
            Ok(found) if id_of(&found) == self.id || self.path.join(ARCHIVE_FOLDER).is_dir() => return Ok(()),
            Ok(_) => "was replaced by one without the archive",
            Err(error) if is_absent(&error) => "is missing",
            Err(error) => return Err(error),
        };
        let path = self.path.display();
        Err(io::Error::other(format!("the directory {path} {cause}; move it back, or mount its file system")))
    }

    /// Only the owner can enter the topmost folder.
    fn create_folders_of(&self, file: &Path) -> io::Result<()> {
        let _creating = self.creating.lock().unwrap_or_else(PoisonError::into_inner);
        let folders = file.ancestors().skip(1).take_while(|it| *it != self.path && !it.exists());
        for folder in Vec::from_iter(folders).into_iter().rev() {
            let mode = if folder.parent() == Some(&self.path) { PRIVATE } else { 0o777 };
            match DirBuilder::new().mode(mode).create(folder) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                _ => sync_parent(folder)?,
            }
        }
        Ok(())
    }
}

fn add_entry(page: &mut Page, name: &str, entry: &DirEntry) -> io::Result<()> {
    let is_ours = || Name::parse(name).is_some() || TimelineId::parse(name).is_ok();
    match fs::metadata(entry.path()) {
        Ok(found) if found.is_dir() => page.folders.push(name.into()),
        Ok(found) => page.objects.push(listed_of(name.into(), &found)?),
        // It was deleted during the listing, or is a foreign link without a target.
        Err(error) if is_absent(&error) && !(is_ours() && entry.path().is_symlink()) => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn is_unfinished(name: &str) -> bool {
    name.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok())
}

fn id_of(file: &Metadata) -> FileId {
    (file.dev(), file.ino(), file.created().ok())
}

fn listed_of(name: String, file: &Metadata) -> io::Result<Listed> {
    Ok(Listed { name, bytes: file.len(), written: Time::of(file.modified()?.into()) })
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}
