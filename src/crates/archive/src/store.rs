//! The objects below a URL: `s3://BUCKET/PREFIX`, or a directory.
//!
//! Invariants:
//! - An object appears whole and durable, or not at all.
//! - In a directory, only the owner can enter the folder of a keyspace.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::{StreamExt as _, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::{MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt as _};
use tokio::sync::{OwnedRwLockReadGuard, RwLock};
use tokio::task::JoinHandle;

use crate::error::{ArchiveError, Damage};
use crate::s3::{self, Variables};
use crate::time::Time;

/// The bytes of one request of a download, and the number of concurrent ones.
const PIECE_BYTES: u64 = 8 << 20;
const PIECES_MAX: usize = 4;
/// An unfinished file that has not grown for this time has no writer.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether an argument is meant as a URL. A mistyped one must not become a directory on this host.
#[must_use]
pub fn is_url(argument: &Path) -> bool {
    let text = argument.to_string_lossy().trim_start().to_ascii_lowercase();
    // The first part of its path ends with a colon.
    text.split_once('/')
        .is_some_and(|(scheme, rest)| scheme == "s3:" || (scheme.ends_with(':') && rest.starts_with('/')))
}

/// rclone writes `s3:BUCKET`. Only the file of a backup may have such a name.
fn is_directory(archive: &Path) -> bool {
    !is_url(archive) && !archive.to_string_lossy().starts_with("s3:")
}

/// An object in a listing.
pub struct Listed {
    /// The last part of its path.
    pub name: String,
    pub bytes: u64,
    pub written: Time,
}

/// Paths are relative to the URL. The empty one is the URL itself.
#[derive(Clone)]
pub struct Store(Arc<Inner>);

struct Inner {
    objects: Box<dyn ObjectStore>,
    prefix: ObjectPath,
    /// The URL in messages.
    name: String,
    kind: Kind,
    /// Each unfinished upload holds it for reading.
    uploads: Arc<RwLock<()>>,
}

enum Kind {
    Directory(PathBuf),
    S3(Variables),
}

impl Store {
    /// Sends no request.
    ///
    /// # Errors
    /// The URL or a variable is invalid, or the directory is missing.
    pub fn open(url: &Path) -> Result<Self, ArchiveError> {
        let name = url.to_string_lossy().trim_end_matches('/').to_owned();
        let (objects, prefix, kind): (Box<dyn ObjectStore>, _, _) = if !is_directory(url) {
            let (bucket, prefix) = parse_url(&name).map_err(|rule| ArchiveError::Settings(rule.into()))?;
            let variables = Variables::read();
            let client =
                variables.connect(bucket).map_err(|it| ArchiveError::Settings(format!("{name}: {it}")))?;
            (Box::new(client), prefix, Kind::S3(variables))
        } else {
            let refused = |cause: String| ArchiveError::Settings(format!("cannot open {name}: {cause}"));
            fs::read_dir(url).map_err(|error| refused(error.to_string()))?;
            let files = LocalFileSystem::new_with_prefix(url).map_err(|error| refused(error.to_string()))?;
            (Box::new(files.with_fsync(true)), ObjectPath::default(), Kind::Directory(url.into()))
        };
        Ok(Self(Arc::new(Inner { objects, prefix, name, kind, uploads: Arc::default() })))
    }

    /// Like [`Self::open`], but creates a missing directory.
    pub fn create(url: &Path) -> Result<Self, ArchiveError> {
        if is_directory(url) {
            create_private(url)?;
        }
        Self::open(url)
    }

    /// The URL of a path, for messages.
    #[must_use]
    pub fn url_of(&self, path: &str) -> String {
        if path.is_empty() { self.0.name.clone() } else { format!("{}/{path}", self.0.name) }
    }

    #[must_use]
    pub fn damaged(&self, path: &str, damage: impl Into<Damage>) -> ArchiveError {
        ArchiveError::Object { object: self.url_of(path), damage: damage.into() }
    }

    /// The length of the object that the URL itself names. `None`: it is a prefix or a directory.
    pub async fn length_as_object(&self) -> Result<Option<u64>, ArchiveError> {
        if self.0.prefix.as_ref().is_empty() {
            return Ok(None);
        }
        match self.0.objects.head(&self.0.prefix).await {
            // Some servers show a folder as an empty object.
            Ok(object) => Ok((object.size > 0).then_some(object.size)),
            // The answer to HEAD has no body, so the listing that follows reports the cause.
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) if s3::is_refusal(&error) => Ok(None),
            Err(error) => Err(self.failed("read", "", &error)),
        }
    }

    /// The names of the folders in a folder, and its objects.
    pub async fn children(&self, folder: &str) -> Result<(Vec<String>, Vec<Listed>), ArchiveError> {
        let listed = self.0.objects.list_with_delimiter(Some(&self.full(folder))).await;
        let listed = listed.map_err(|error| self.failed("list", folder, &error))?;
        let folders = listed.common_prefixes.iter().filter_map(|it| it.filename().map(str::to_owned));
        Ok((folders.collect(), listed.objects.iter().map(listed_of).collect()))
    }

    /// Passes the objects of a folder in any order, without holding them all.
    pub async fn list(&self, folder: &str, mut visit: impl FnMut(Listed)) -> Result<(), ArchiveError> {
        let full = self.full(folder);
        let mut objects = self.0.objects.list(Some(&full));
        while let Some(object) = objects.next().await {
            let object = object.map_err(|error| self.failed("list", folder, &error))?;
            if object.location.parts().count() == full.parts().count() + 1 {
                visit(listed_of(&object));
            }
        }
        Ok(())
    }

    /// Starts to read a part of an object.
    #[must_use]
    pub fn read(&self, path: &str, range: std::ops::Range<u64>) -> Reading {
        let (store, path) = (self.clone(), path.to_owned());
        Reading(tokio::spawn(async move {
            if range.is_empty() {
                return Ok(Bytes::new());
            }
            let read = store.0.objects.get_range(&store.full(&path), range).await;
            read.map_err(|error| store.failed("read", &path, &error))
        }))
    }

    /// Appends an object of this length to a file.
    pub async fn download(
        &self,
        path: &str,
        length: u64,
        mut file: &File,
        on_progress: OnProgress<'_>,
    ) -> Result<(), ArchiveError> {
        let starts = (0..length).step_by(PIECE_BYTES as usize);
        let mut pieces = starts.map(|start| (start, self.read(path, start..length.min(start + PIECE_BYTES))));
        let mut pending: std::collections::VecDeque<_> = pieces.by_ref().take(PIECES_MAX).collect();
        while let Some((start, piece)) = pending.pop_front() {
            on_progress(&|| format!("downloaded {} of {} MiB", start >> 20, length >> 20));
            file.write_all(&piece.finish().await?).map_err(ArchiveError::Spool)?;
            pending.extend(pieces.next());
        }
        Ok(())
    }

    pub async fn put(&self, path: &str, bytes: Bytes) -> Result<(), ArchiveError> {
        self.protect(path)?;
        let put = self.0.objects.put(&self.full(path), bytes.into()).await;
        put.map(drop).map_err(|error| self.failed("write", path, &error))
    }

    pub(crate) async fn begin_upload(
        &self,
        path: &str,
    ) -> Result<(Box<dyn MultipartUpload>, OwnedRwLockReadGuard<()>), ArchiveError> {
        self.protect(path)?;
        let guard = Arc::clone(&self.0.uploads).read_owned().await;
        let upload = self.0.objects.put_multipart(&self.full(path)).await;
        Ok((upload.map_err(|error| self.failed("write", path, &error))?, guard))
    }

    /// Gives dropped uploads some time to remove their parts.
    pub async fn close(&self) {
        let _ = tokio::time::timeout(ABORT_TIMEOUT, self.0.uploads.write()).await;
    }

    /// Deletes objects in any order. Missing ones count as deleted.
    pub async fn delete(&self, paths: &[String]) -> Result<(), ArchiveError> {
        let full: Vec<_> = paths.iter().map(|path| Ok(self.full(path))).collect();
        let mut results = self.0.objects.delete_stream(stream::iter(full).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed("delete from", "", &error)),
            }
        }
        Ok(())
    }

    /// Removes the files that killed writers have left in a folder. A bucket needs a lifecycle rule for that.
    pub async fn remove_abandoned(&self, folder: &str) {
        let Kind::Directory(root) = &self.0.kind else { return };
        let dir = root.join(folder);
        let removing = tokio::task::spawn_blocking(move || {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                let name = entry.file_name();
                let unfinished = name.to_str().and_then(|name| name.split_once('#'));
                let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
                if unfinished.is_some_and(|(name, _)| crate::name::Name::parse(name).is_some())
                    && age() > Some(ABANDONED_AFTER)
                {
                    // The next round tries again.
                    let _ = fs::remove_file(entry.path());
                }
            }
        });
        let _ = removing.await;
    }

    fn protect(&self, path: &str) -> Result<(), ArchiveError> {
        match (&self.0.kind, path.split_once('/')) {
            (Kind::Directory(root), Some((keyspace, _))) => create_private(&root.join(keyspace)),
            _ => Ok(()),
        }
    }

    fn full(&self, path: &str) -> ObjectPath {
        let path = ObjectPath::parse(path).unwrap_or_else(|_| path.into());
        self.0.prefix.parts().chain(path.parts()).collect()
    }

    pub(crate) fn failed(&self, verb: &str, path: &str, error: &object_store::Error) -> ArchiveError {
        let (cause, is_refusal) = match &self.0.kind {
            Kind::S3(variables) => (variables.cause_of(error), s3::is_refusal(error)),
            Kind::Directory(_) => {
                let root = s3::root_of(error);
                let kind = root.downcast_ref().map(io::Error::kind);
                let is_refusal =
                    matches!(kind, Some(io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem));
                (root.to_string(), is_refusal)
            }
        };
        let text = format!("cannot {verb} {}: {cause}", self.url_of(path));
        match error {
            _ if is_refusal => ArchiveError::Settings(text),
            object_store::Error::NotFound { .. } if verb == "read" => {
                ArchiveError::NotFound(self.url_of(path))
            }
            _ => ArchiveError::Store(text),
        }
    }
}

/// Receives a function that describes the progress of a long step, and calls it if a line is due.
pub type OnProgress<'a> = &'a mut dyn FnMut(&dyn Fn() -> String);

/// A read that proceeds in the background.
pub struct Reading(JoinHandle<Result<Bytes, ArchiveError>>);

impl Reading {
    pub async fn finish(self) -> Result<Bytes, ArchiveError> {
        self.0.await.expect("a read does not panic")
    }
}

fn listed_of(object: &ObjectMeta) -> Listed {
    let name = object.location.filename().unwrap_or_default().into();
    Listed { name, bytes: object.size, written: Time::of(object.last_modified) }
}

/// An invalid URL is not quoted, because it may contain credentials.
const URL_RULE: &str = "a URL must be s3://BUCKET/PREFIX, or a path without a scheme. The server goes into \
                        AWS_ENDPOINT_URL, and credentials into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

fn parse_url(url: &str) -> Result<(&str, ObjectPath), &'static str> {
    if url != url.trim() || url.contains('?') {
        return Err("the URL begins or ends with a space, or contains a question mark");
    }
    let rest = url.strip_prefix("s3://").ok_or(URL_RULE)?;
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    let is_name = bucket.bytes().all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it));
    if !is_name || !bucket.starts_with(char::is_alphanumeric) {
        return Err(URL_RULE);
    }
    let prefix = ObjectPath::parse(prefix);
    Ok((bucket, prefix.map_err(|_| "the prefix of the URL has an empty part, a dot or a control character")?))
}

/// Creates a directory and its parents durably, for the owner only.
fn create_private(dir: &Path) -> Result<(), ArchiveError> {
    let create = || {
        let dir = std::path::absolute(dir)?;
        let missing: Vec<_> = dir.ancestors().take_while(|it| !it.exists()).collect();
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        missing.iter().filter_map(|it| it.parent()).try_for_each(|parent| File::open(parent)?.sync_all())
    };
    create().map_err(|error| ArchiveError::Settings(format!("cannot create {}: {error}", dir.display())))
}
