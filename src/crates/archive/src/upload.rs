//! Writes an object of any length in bounded memory, and checks a snapshot on its way there.

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::Bytes;
use object_store::MultipartUpload;
use tokio::sync::OwnedRwLockReadGuard;
use tokio::task::JoinSet;

use crate::error::ArchiveError;
use crate::store::Store;

/// Some servers need parts of equal length, and S3 accepts only 10,000. So the length stays for 39 GiB, and
/// then doubles regularly, which allows 3 TiB.
const PART_BYTES: usize = 8 << 20;
const EQUAL_PARTS: usize = 5000;
const PARTS_PER_DOUBLING: usize = 600;
const PARTS_IN_FLIGHT_MAX: usize = 2;

/// An unfinished object. Dropping it removes its parts; see [`Store::close`].
pub struct Upload {
    store: Store,
    path: String,
    part: Vec<u8>,
    parts: usize,
    in_flight: JoinSet<object_store::Result<()>>,
    /// `None` while one request can write the object.
    multipart: Option<(Box<dyn MultipartUpload>, OwnedRwLockReadGuard<()>)>,
}

impl Upload {
    #[must_use]
    pub fn new(store: &Store, path: &str) -> Self {
        let (store, path) = (store.clone(), path.into());
        Self { store, path, part: Vec::new(), parts: 0, in_flight: JoinSet::new(), multipart: None }
    }

    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), ArchiveError> {
        while !bytes.is_empty() {
            let part_bytes =
                PART_BYTES << self.parts.saturating_sub(EQUAL_PARTS).div_ceil(PARTS_PER_DOUBLING);
            if self.part.len() == part_bytes {
                self.send_part().await?;
                self.part.reserve_exact(part_bytes);
                continue;
            }
            let (now, later) = bytes.split_at(bytes.len().min(part_bytes - self.part.len()));
            self.part.extend_from_slice(now);
            bytes = later;
        }
        Ok(())
    }

    /// Makes the object visible.
    pub async fn finish(mut self) -> Result<(), ArchiveError> {
        if self.multipart.is_none() {
            return self.store.put(&self.path, std::mem::take(&mut self.part).into()).await;
        }
        self.send_part().await?;
        self.drain_to(0).await?;
        if let Some((upload, _)) = &mut self.multipart {
            upload.complete().await.map_err(|error| self.store.failed("write", &self.path, &error))?;
        }
        self.multipart = None;
        Ok(())
    }

    async fn send_part(&mut self) -> Result<(), ArchiveError> {
        self.drain_to(PARTS_IN_FLIGHT_MAX - 1).await?;
        let (upload, _) = match &mut self.multipart {
            Some(begun) => begun,
            none => none.insert(self.store.begin_upload(&self.path).await?),
        };
        self.in_flight.spawn(upload.put_part(Bytes::from(std::mem::take(&mut self.part)).into()));
        self.parts += 1;
        Ok(())
    }

    async fn drain_to(&mut self, parts: usize) -> Result<(), ArchiveError> {
        while self.in_flight.len() > parts
            && let Some(ended) = self.in_flight.join_next().await
        {
            ended
                .expect("a request does not panic")
                .map_err(|it| self.store.failed("write", &self.path, &it))?;
        }
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some((mut upload, guard)) = self.multipart.take() {
            tokio::spawn(async move {
                // The failure of the upload is the one to report.
                let _ = upload.abort().await;
                drop(guard);
            });
        }
    }
}

/// Checks that a stream ends with the SHA-256 of its other bytes.
pub struct TrailingHash {
    hash: Context,
    /// The last bytes, which are not hashed yet.
    tail: Vec<u8>,
}

impl Default for TrailingHash {
    fn default() -> Self {
        Self { hash: Context::new(&SHA256), tail: Vec::new() }
    }
}

impl TrailingHash {
    pub fn feed(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        let hashed = self.tail.len().saturating_sub(SHA256_OUTPUT_LEN);
        self.hash.update(self.tail.drain(..hashed).as_slice());
    }

    #[must_use]
    pub fn matches(self) -> bool {
        self.hash.finish().as_ref() == self.tail
    }
}
