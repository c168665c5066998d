//! The objects below a URL: `s3://BUCKET/PREFIX`, or a directory.
//!
//! Invariants:
//! - An object appears whole and durable, or not at all.
//! - In a directory, only the owner can enter the folder of a keyspace.
//! - With a key, every new object is encrypted. Objects without encryption stay readable.

mod requests;
mod sink;
mod url;

use std::collections::VecDeque;
use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::size::Size;
use futures_lite::future;
use tokio::sync::{OwnedRwLockReadGuard, RwLock, mpsc};
use tokio::task::{JoinHandle, JoinSet};

use self::requests::Requests;
use self::url::{is_local, parse_url};
pub use self::url::{is_url, looks_remote};
pub use crate::backend::Listed;
use crate::backend::{Fault, Page, blocking};
use crate::directory::Directory;
use crate::encryption::{Encryptor, Key, decrypt, is_encrypted};
use crate::error::{ArchiveError, Damage};
#[doc(hidden)]
pub use crate::s3::listing::without_foreign_keys;
use crate::s3::variables::Variables;
use crate::s3::{Body, Bucket};

/// The bytes of one request of a download, and the number of concurrent ones.
const PIECE_BYTES: u64 = 8 << 20;
const PIECES_MAX: usize = 4;
const DELETES_MAX: usize = 16;
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE: &[u8] = b"distribKV checks that it can read what it writes. This object may be deleted.\n";
const PROBE_ATTEMPTS_MAX: usize = 3;

/// Paths are relative to the URL. The empty one is the URL itself.
#[derive(Clone)]
pub struct Store {
    backend: Backend,
    requests: Requests,
    key: Option<Key>,
    has_final_slash: bool,
    /// Each unfinished upload holds it for reading.
    uploads: Arc<RwLock<()>>,
}

#[derive(Clone)]
pub(crate) enum Backend {
    Directory(Directory),
    S3(Arc<Bucket>),
}

/// A part of an object as it is stored.
struct Piece {
    bytes: Bytes,
    object_bytes: u64,
    /// The following bytes, if the server has sent more than the range.
    rest: Option<Body>,
}

impl Store {
    /// Sends no request.
    ///
    /// # Errors
    /// The URL or a variable is invalid, or the directory is missing.
    pub fn open(url: &Path) -> Result<Self, ArchiveError> {
        Self::open_with(url, std::env::vars_os())
    }

    /// Like [`Self::open`], with these variables instead of the environment.
    pub fn open_with(
        url: &Path,
        variables: impl IntoIterator<Item = (impl AsRef<std::ffi::OsStr>, impl AsRef<std::ffi::OsStr>)>,
    ) -> Result<Self, ArchiveError> {
        let name = url.to_string_lossy().trim_end_matches('/').to_owned();
        let backend = if is_local(url) {
            Directory::open(url).map(Backend::Directory).map_err(|it| format!("cannot open {name}: {it}"))
        } else {
            let (bucket, prefix) = parse_url(&name).map_err(|rule| ArchiveError::Settings(rule.into()))?;
            let bucket = Bucket::connect(bucket, prefix, Variables::new(variables));
            bucket.map(|it| Backend::S3(it.into())).map_err(|it| format!("{name}: {it}"))
        };
        let backend = backend.map_err(ArchiveError::Settings)?;
        let has_final_slash = url.to_string_lossy().ends_with('/');
        Ok(Self {
            backend,
            requests: Requests::new(&name),
            key: None,
            has_final_slash,
            uploads: Arc::default(),
        })
    }

    /// Like [`Self::open`], but creates a missing directory.
    pub fn create(url: &Path) -> Result<Self, ArchiveError> {
        if is_local(url) {
            Directory::create(url).map_err(|error| {
                ArchiveError::Settings(format!("cannot create {}: {error}", url.display()))
            })?;
        }
        Self::open(url)
    }

    /// A handle that encrypts and decrypts with this key.
    #[must_use]
    pub fn with_key(&self, key: Option<Key>) -> Self {
        Self { key, ..self.clone() }
    }

    /// A handle that repeats each request to a bucket for minutes instead of seconds, and reports that.
    #[must_use]
    pub fn with_retries(&self, on_retry: impl Fn(String) + Send + Sync + 'static) -> Self {
        Self { requests: self.requests.with_retries(on_retry), ..self.clone() }
    }

    #[must_use]
    pub fn key(&self) -> Option<&Key> {
        self.key.as_ref()
    }

    #[must_use]
    pub fn is_directory(&self) -> bool {
        matches!(self.backend, Backend::Directory(_))
    }

    pub(crate) fn has_final_slash(&self) -> bool {
        self.has_final_slash
    }

    /// The URL of a path, for messages.
    #[must_use]
    pub fn url_of(&self, path: &str) -> String {
        self.requests.url_of(path)
    }

    #[must_use]
    pub fn damaged(&self, path: &str, damage: impl Into<Damage>) -> ArchiveError {
        ArchiveError::Object { object: self.url_of(path), damage: damage.into() }
    }

    /// The length of the object that the URL itself names. `None`: it is a prefix or a directory.
    pub(crate) async fn length_as_object(&self) -> Result<Option<u64>, ArchiveError> {
        if !matches!(&self.backend, Backend::S3(bucket) if bucket.has_prefix()) {
            return Ok(None);
        }
        match self.stat("").await {
            // Some servers show a folder as an empty object.
            Ok(object) => Ok((object.bytes > 0).then_some(object.bytes)),
            // The credentials may only apply below the prefix. If not, the next listing reports the refusal.
            Err(ArchiveError::NotFound(_) | ArchiveError::Settings(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Describes one object without a listing. A bucket gives its time in whole seconds.
    pub async fn stat(&self, path: &str) -> Result<Listed, ArchiveError> {
        match &self.backend {
            Backend::Directory(directory) => self.requests.run("read", path, || directory.stat(path)).await,
            Backend::S3(bucket) => self.requests.run("read", path, || bucket.stat(path)).await,
        }
    }

    /// The names of the folders in a folder, in order, and its objects.
    pub async fn children(&self, folder: &str) -> Result<(Vec<String>, Vec<Listed>), ArchiveError> {
        let (mut folders, mut objects) = (Vec::new(), Vec::new());
        let listing = self.pages(folder, "", |page| {
            folders.extend(page.folders);
            objects.extend(page.objects);
        });
        listing.await?;
        folders.sort();
        folders.dedup();
        Ok((folders, objects))
    }

    /// Passes the objects of a folder in any order, without holding them all.
    pub async fn list(&self, folder: &str, visit: impl FnMut(Listed)) -> Result<(), ArchiveError> {
        self.list_after(folder, "", visit).await
    }

    /// Like [`Self::list`], for the names above `name`.
    pub async fn list_after(
        &self,
        folder: &str,
        name: &str,
        mut visit: impl FnMut(Listed),
    ) -> Result<(), ArchiveError> {
        let listing = self.pages(folder, name, |page| {
            for object in page.objects {
                if object.name.as_str() > name {
                    visit(object);
                }
            }
        });
        listing.await
    }

    async fn pages(
        &self,
        folder: &str,
        after: &str,
        mut visit: impl FnMut(Page),
    ) -> Result<(), ArchiveError> {
        let (mut position, mut token) = (None, None);
        loop {
            let page;
            match &self.backend {
                Backend::Directory(directory) => {
                    let listed = directory.page(folder, after, position).await;
                    (page, position) = listed.map_err(|it| self.requests.failed("list", folder, &it))?;
                }
                Backend::S3(bucket) => {
                    let attempt = || bucket.page(folder, after, token.clone());
                    (page, token) = self.requests.run("list", folder, attempt).await?;
                }
            }
            visit(page);
            if position.is_none() && token.is_none() {
                return Ok(());
            }
        }
    }

    /// Reads and decrypts a whole object. Content of more than `bytes_max` counts as damage.
    pub async fn get(&self, path: &str, bytes_max: u64) -> Result<Bytes, ArchiveError> {
        let piece = self.piece(path, 0..Encryptor::output_max(bytes_max), false).await?;
        if piece.bytes.len() as u64 == piece.object_bytes {
            let content = self.content_of(path, piece).await?;
            if content.len() as u64 <= bytes_max {
                return Ok(content);
            }
        }
        Err(self.damaged(path, Damage::Invalid("it is too long")))
    }

    /// Starts to read a part of an object. It is decrypted if the range covers the whole object.
    #[must_use]
    pub fn read(&self, path: &str, range: Range<u64>) -> Reading {
        let (store, path) = (self.clone(), path.to_owned());
        Reading(Task(tokio::spawn(async move {
            if range.is_empty() {
                return Ok(Bytes::new());
            }
            let piece = store.piece(&path, range, true).await?;
            store.content_of(&path, piece).await
        })))
    }

    async fn content_of(&self, path: &str, piece: Piece) -> Result<Bytes, ArchiveError> {
        if piece.bytes.len() as u64 != piece.object_bytes || !is_encrypted(&piece.bytes) {
            return Ok(piece.bytes);
        }
        let (name, key) = (self.url_of(path), self.key.clone());
        blocking(move || {
            let mut content = Vec::with_capacity(piece.bytes.len());
            decrypt(&name, key.as_ref(), &*piece.bytes, &mut content)?;
            Ok(content.into())
        })
        .await
    }

    /// S3 refuses every range of an empty object, so `sends_range` needs a known length.
    async fn piece(&self, path: &str, range: Range<u64>, sends_range: bool) -> Result<Piece, ArchiveError> {
        let attempt = || async {
            match &self.backend {
                Backend::Directory(directory) => {
                    let (bytes, object_bytes) = directory.read(path, range.clone()).await?;
                    Ok(Piece { bytes, object_bytes, rest: None })
                }
                Backend::S3(bucket) => {
                    let body = bucket.open(path, sends_range.then(|| range.clone())).await?;
                    piece_of(bucket, body, range.clone()).await
                }
            }
        };
        self.requests.run("read", path, attempt).await
    }

    /// Appends the decrypted content of an object with this stored length to a file.
    pub async fn download(
        &self,
        path: &str,
        length: u64,
        file: &File,
        on_progress: OnProgress<'_>,
    ) -> Result<(), ArchiveError> {
        let file = file.try_clone().map_err(ArchiveError::Spool)?;
        self.download_to(path, length, file, on_progress).await.map(drop)
    }

    /// Like [`Self::download`], for a writer that may block. Returns the writer.
    pub(crate) async fn download_to<W: Write + Send + 'static>(
        &self,
        path: &str,
        length: u64,
        mut to: W,
        on_progress: OnProgress<'_>,
    ) -> Result<W, ArchiveError> {
        let (name, key) = (self.url_of(path), self.key.clone());
        let (sender, pieces) = mpsc::channel(1);
        let writing = blocking(move || sink::write_pieces(&name, key.as_ref(), pieces, &mut to).map(|()| to));
        let (fetched, written) = future::zip(self.fetch(path, length, sender, on_progress), writing).await;
        // After a failed request the object only seems truncated.
        fetched.and(written)
    }

    /// Sends the pieces of an object in order, until the receiver is dropped.
    async fn fetch(
        &self,
        path: &str,
        length: u64,
        sender: mpsc::Sender<Bytes>,
        on_progress: OnProgress<'_>,
    ) -> Result<(), ArchiveError> {
        let mut ranges = (0..length).step_by(PIECE_BYTES as usize).map(|it| it..length.min(it + PIECE_BYTES));
        let start = |range: Range<u64>, open: Option<Body>| {
            let (store, path) = (self.clone(), path.to_owned());
            Task(tokio::spawn(async move {
                if let (Backend::S3(bucket), Some(body)) = (&store.backend, open)
                    && let Ok(piece) = piece_of(bucket, body, range.clone()).await
                {
                    return Ok(piece);
                }
                store.piece(&path, range, true).await
            }))
        };
        let mut pending = VecDeque::from_iter(ranges.next().map(|range| start(range, None)));
        let mut received = 0;
        while let Some(task) = pending.pop_front() {
            on_progress(&|| format!("downloaded {:#} of {:#}", Size(received), Size(length)));
            let Piece { bytes, mut rest, .. } = task.finish().await?;
            // A server without ranges sends the whole object, so the next piece continues its answer.
            let wanted = if rest.is_some() { 1 } else { PIECES_MAX };
            for range in ranges.by_ref().take(wanted.saturating_sub(pending.len())) {
                pending.push_back(start(range, rest.take()));
            }
            received += bytes.len() as u64;
            if sender.send(bytes).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    pub async fn put(&self, path: &str, mut bytes: Bytes) -> Result<(), ArchiveError> {
        if let Some(key) = self.key.clone() {
            let encrypting = blocking(move || {
                let mut encryptor = Encryptor::new(Some(&key));
                let mut stored = encryptor.update(&bytes).into_owned();
                stored.extend(encryptor.finish());
                stored
            });
            bytes = encrypting.await.into();
        }
        self.put_stored(path, bytes).await
    }

    /// Writes the bytes as they are.
    pub(crate) async fn put_stored(&self, path: &str, bytes: Bytes) -> Result<(), ArchiveError> {
        let attempt = || async {
            match &self.backend {
                Backend::Directory(directory) => {
                    let file = directory.begin(path).await?;
                    directory.append(&file, bytes.clone()).await?;
                    directory.finish(file, path).await
                }
                Backend::S3(bucket) => bucket.put(path, bytes.clone()).await,
            }
        };
        self.requests.run("write", path, attempt).await
    }

    /// Writes a small object, reads it in each way that a restore does, and tries to delete it.
    ///
    /// # Errors
    /// `Settings` if the store accepts the object, but does not return it.
    pub async fn probe(&self, path: &str) -> Result<(), ArchiveError> {
        let mut result = Ok(());
        // Another writer may delete the object as its own.
        for _ in 0..PROBE_ATTEMPTS_MAX {
            self.put_stored(path, PROBE.into()).await?;
            result = self.with_strict_requests().read_probe(path).await;
            if !matches!(result, Err(ArchiveError::NotFound(_))) {
                break;
            }
        }
        // Object Lock or the permissions may forbid it.
        let _ = self.delete(&[path.into()]).await;
        result.map_err(|error| match error {
            ArchiveError::Store(_) => error,
            _ => ArchiveError::Settings(format!(
                "the store does not return an object that it has accepted, so no restore would work: {error}"
            )),
        })
    }

    fn with_strict_requests(&self) -> Self {
        // The errors of a directory, such as its absence, can all pass.
        Self { requests: self.requests.with_strict(!self.is_directory()), ..self.clone() }
    }

    async fn read_probe(&self, path: &str) -> Result<(), ArchiveError> {
        let length = PROBE.len() as u64;
        let is_equal = self.stat(path).await?.bytes == length
            && self.get(path, length).await? == PROBE
            && self.read(path, 0..length).finish().await? == PROBE
            && self.read(path, 10..20).finish().await? == PROBE[10..20];
        if is_equal { Ok(()) } else { Err(self.damaged(path, Damage::Invalid("it has other bytes"))) }
    }

    /// Gives dropped uploads some time to remove their parts.
    pub async fn close(&self) {
        let _ = tokio::time::timeout(ABORT_TIMEOUT, self.uploads.write()).await;
    }

    /// Deletes objects in any order. Missing ones count as deleted.
    pub async fn delete(&self, paths: &[String]) -> Result<(), ArchiveError> {
        let (mut paths, mut pending) = (paths.iter(), JoinSet::new());
        loop {
            for path in paths.by_ref().take(DELETES_MAX - pending.len()) {
                pending.spawn(self.clone().delete_one(path.clone()));
            }
            let Some(ended) = pending.join_next().await else { return Ok(()) };
            match ended.expect("a request does not panic") {
                Ok(()) | Err(ArchiveError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn delete_one(self, path: String) -> Result<(), ArchiveError> {
        // The error names no object, so that it stays the same while its cause does.
        match &self.backend {
            Backend::Directory(directory) => {
                self.requests.run("delete from", "", || directory.delete(&path)).await
            }
            Backend::S3(bucket) => self.requests.run("delete from", "", || bucket.delete(&path)).await,
        }
    }

    /// Removes the files that killed writers have left in a folder. A bucket needs a lifecycle rule for that.
    pub async fn remove_abandoned(&self, folder: &str) {
        if let Backend::Directory(directory) = &self.backend {
            // The next round tries again.
            let _ = directory.remove_abandoned(folder).await;
        }
    }

    pub(crate) fn backend(&self) -> &Backend {
        &self.backend
    }

    pub(crate) fn requests(&self) -> &Requests {
        &self.requests
    }

    /// [`Self::close`] waits until the result is dropped.
    pub(crate) async fn register_upload(&self) -> OwnedRwLockReadGuard<()> {
        Arc::clone(&self.uploads).read_owned().await
    }
}

async fn piece_of(bucket: &Bucket, mut body: Body, range: Range<u64>) -> Result<Piece, Fault> {
    let bytes = bucket.read(&mut body, range).await?;
    Ok(Piece { bytes, object_bytes: body.object_bytes, rest: (!body.range.is_empty()).then_some(body) })
}

/// Receives a function that describes the progress of a long step, and calls it if a line is due.
pub type OnProgress<'a> = &'a mut dyn FnMut(&dyn Fn() -> String);

/// A read that proceeds in the background.
pub struct Reading(Task<Bytes>);

impl Reading {
    pub async fn finish(self) -> Result<Bytes, ArchiveError> {
        self.0.finish().await
    }
}

/// Dropping it ends the task with its retries.
struct Task<T>(JoinHandle<Result<T, ArchiveError>>);

impl<T> Task<T> {
    async fn finish(mut self) -> Result<T, ArchiveError> {
        (&mut self.0).await.expect("a read does not panic")
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
