//! Writes an object of any length in bounded memory, and checks a snapshot on its way there.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::Bytes;
use distribkv_client::Clerk;
use distribkv_client::wire::v1;
use object_store::multipart::PartId;
use tokio::sync::{OnceCell, OwnedRwLockReadGuard};
use tokio::task::JoinSet;

use crate::directory::{Directory, Unfinished};
use crate::encryption::Encryptor;
use crate::error::ArchiveError;
use crate::s3::{Bucket, Multipart};
use crate::store::{Backend, Store};

const PART_BYTES_MIN: u64 = 8 << 20;
const PART_BYTES_MAX: u64 = 4 << 30;
/// Some providers accept only this many parts, and others only parts of equal length.
const EXPECTED_PARTS_MAX: u64 = 1000;
/// S3 accepts 10,000 parts. If an object is far longer than expected, their length doubles regularly, which
/// allows at least 3 TiB.
const EQUAL_PARTS: usize = 5000;
const PARTS_PER_DOUBLING: usize = 600;
const PARTS_IN_FLIGHT_MAX: usize = 2;
/// A node ends a stream whose window has not opened for a minute, and a part may take longer. So an upload
/// accepts bytes at this rate while the bucket accepts none, which fills its backlog in 17 minutes.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
const BACKLOG_BYTES_MAX: usize = 64 << 20;
/// Upper estimates: the bytes of a table for each key beside its own, and the ratio of files to live data.
const KEY_OVERHEAD_BYTES: u64 = 32;
const SPACE_AMPLIFICATION: u64 = 3;

/// A generous estimate of the length of a backup, from the keys and the bytes of each of its groups.
pub fn expected_backup_bytes(sizes: impl Iterator<Item = (u64, u64)>) -> u64 {
    let live = sizes.map(|(keys, bytes)| keys.saturating_mul(KEY_OVERHEAD_BYTES).saturating_add(bytes));
    live.fold(0, u64::saturating_add).saturating_mul(SPACE_AMPLIFICATION)
}

/// The keys and the bytes of each shard, for [`expected_backup_bytes`]. With placement, the `status` of a
/// node lacks some shards, so the size of the tables that each leader announces counts too.
pub async fn shard_sizes(clerk: &Clerk, status: &v1::StatusResponse) -> Vec<(u64, u64)> {
    // An older node lacks the call, and has all shards.
    let placement = clerk.members().placement(v1::PlacementRequest::default()).await;
    sizes_of(status, &placement.unwrap_or_default())
}

fn sizes_of(status: &v1::StatusResponse, placement: &v1::PlacementResponse) -> Vec<(u64, u64)> {
    let mut sizes: BTreeMap<_, _> =
        status.replicas.iter().map(|it| (it.shard, (it.keys, it.bytes))).collect();
    if placement.placed {
        for (shard, row) in (0..).zip(&placement.shards) {
            // An arriving replica is still empty.
            let (_, bytes) = sizes.entry(shard).or_default();
            *bytes = row.bytes.max(*bytes);
        }
    }
    sizes.into_values().collect()
}

/// An unfinished object. Dropping it removes its parts; see [`Store::close`].
pub struct Upload {
    encryptor: Encryptor,
    parts: Parts,
}

impl Upload {
    /// For an object of unknown length. Up to 8,000 MiB, its parts suit every provider.
    #[must_use]
    pub fn new(store: &Store, path: &str) -> Self {
        Self::with_length(store, path, 0)
    }

    /// Writes up to `expected_bytes` in at most 1,000 equal parts, and holds three of them in memory. The
    /// object may be shorter or longer.
    #[must_use]
    pub fn with_length(store: &Store, path: &str, expected_bytes: u64) -> Self {
        let stored = if store.is_directory() { 0 } else { Encryptor::output_max(expected_bytes) };
        let part_bytes = stored.div_ceil(EXPECTED_PARTS_MAX).next_multiple_of(1 << 20);
        let parts = Parts {
            store: store.clone(),
            path: path.into(),
            part_bytes: part_bytes.clamp(PART_BYTES_MIN, PART_BYTES_MAX) as usize,
            part: Vec::new(),
            target: None,
        };
        Self { encryptor: Encryptor::new(store.key()), parts }
    }

    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), ArchiveError> {
        self.parts.write(&self.encryptor.update(bytes)).await
    }

    /// Makes the object visible.
    pub async fn finish(mut self) -> Result<(), ArchiveError> {
        self.parts.write(&self.encryptor.finish()).await?;
        self.parts.finish().await
    }
}

/// Cuts the stored bytes into parts.
struct Parts {
    store: Store,
    path: String,
    part_bytes: usize,
    part: Vec<u8>,
    /// `None` while one request can write the object.
    target: Option<Target>,
}

enum Target {
    File(Directory, Unfinished),
    Bucket(Box<BucketUpload>),
}

impl Parts {
    async fn write(&mut self, mut bytes: &[u8]) -> Result<(), ArchiveError> {
        while !bytes.is_empty() {
            if self.part.len() == self.part_bytes {
                self.send_part().await?;
                self.part.reserve_exact(self.part_bytes);
            }
            let (now, later) = bytes.split_at(bytes.len().min(self.part_bytes - self.part.len()));
            self.part.extend_from_slice(now);
            bytes = later;
            if let Some(Target::Bucket(upload)) = &mut self.target {
                upload.throttle(now.len(), self.part.len()).await?;
            }
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<(), ArchiveError> {
        if self.target.is_some() {
            self.send_part().await?;
        }
        let failed = |fault| self.store.requests().failed("write", &self.path, &fault);
        match self.target {
            None => self.store.put_stored(&self.path, self.part.into()).await,
            Some(Target::File(directory, file)) => directory.finish(file, &self.path).await.map_err(failed),
            Some(Target::Bucket(upload)) => upload.finish().await,
        }
    }

    async fn send_part(&mut self) -> Result<(), ArchiveError> {
        let failed = |fault| self.store.requests().failed("write", &self.path, &fault);
        let target = match (&mut self.target, self.store.backend()) {
            (Some(begun), _) => begun,
            (none, Backend::Directory(directory)) => none
                .insert(Target::File(directory.clone(), directory.begin(&self.path).await.map_err(failed)?)),
            (none, Backend::S3(bucket)) => {
                none.insert(Target::Bucket(BucketUpload::begin(&self.store, bucket, &self.path).await.into()))
            }
        };
        let part = Bytes::from(std::mem::take(&mut self.part));
        match target {
            Target::File(directory, file) => directory.append(file, part).await.map_err(failed),
            Target::Bucket(upload) => {
                let index = upload.push(part);
                if index >= EQUAL_PARTS && (index - EQUAL_PARTS).is_multiple_of(PARTS_PER_DOUBLING) {
                    self.part_bytes = (self.part_bytes * 2).min(PART_BYTES_MAX as usize);
                }
                Ok(())
            }
        }
    }
}

/// Sends parts concurrently, and retries each alone.
struct BucketUpload {
    to: Arc<Destination>,
    queued: VecDeque<Bytes>,
    in_flight: JoinSet<Result<(usize, PartId), ArchiveError>>,
    sent: BTreeMap<usize, PartId>,
    /// `None` when the object is complete.
    registration: Option<OwnedRwLockReadGuard<()>>,
}

struct Destination {
    store: Store,
    bucket: Arc<Bucket>,
    path: String,
    upload: OnceCell<Multipart>,
}

impl Destination {
    /// The first part begins the upload.
    async fn upload(&self) -> Result<&Multipart, ArchiveError> {
        let begin = || self.store.requests().run("write", &self.path, || self.bucket.begin(&self.path));
        self.upload.get_or_try_init(begin).await
    }
}

impl BucketUpload {
    async fn begin(store: &Store, bucket: &Arc<Bucket>, path: &str) -> Self {
        let registration = Some(store.register_upload().await);
        let (upload, queued, in_flight, sent) = Default::default();
        let to = Destination { store: store.clone(), bucket: Arc::clone(bucket), path: path.into(), upload };
        Self { to: to.into(), queued, in_flight, sent, registration }
    }

    /// Queues a part, and returns its index.
    fn push(&mut self, part: Bytes) -> usize {
        self.queued.push_back(part);
        self.sent.len() + self.in_flight.len() + self.queued.len() - 1
    }

    /// Delays the writer of `new_bytes` while a part is queued. `unqueued_bytes` are those of the next part.
    async fn throttle(&mut self, new_bytes: usize, unqueued_bytes: usize) -> Result<(), ArchiveError> {
        if unqueued_bytes + self.queued.iter().skip(1).map(Bytes::len).sum::<usize>() > BACKLOG_BYTES_MAX {
            return self.start_queued().await;
        }
        let delay_max = Duration::from_millis(new_bytes as u64 * 1000 / BYTES_PER_SECOND_MIN);
        tokio::time::timeout(delay_max, self.start_queued()).await.unwrap_or(Ok(()))
    }

    /// Cancelling it loses no part.
    async fn start_queued(&mut self) -> Result<(), ArchiveError> {
        while let Some(part) = self.queued.front().cloned() {
            self.drain_to(PARTS_IN_FLIGHT_MAX - 1).await?;
            self.queued.pop_front();
            let (to, index) = (Arc::clone(&self.to), self.sent.len() + self.in_flight.len());
            self.in_flight.spawn(async move {
                let upload = to.upload().await?;
                let attempt = || to.bucket.put_part(upload, index, part.clone());
                Ok((index, to.store.requests().run("write", &to.path, attempt).await?))
            });
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<(), ArchiveError> {
        self.start_queued().await?;
        self.drain_to(0).await?;
        let upload = self.to.upload().await?;
        let attempt = || self.to.bucket.complete(upload, self.sent.values().cloned().collect());
        self.to.store.requests().run("write", &self.to.path, attempt).await?;
        self.registration = None;
        Ok(())
    }

    async fn drain_to(&mut self, parts: usize) -> Result<(), ArchiveError> {
        while self.in_flight.len() > parts
            && let Some(ended) = self.in_flight.join_next().await
        {
            let (index, id) = ended.expect("a request does not panic")?;
            self.sent.insert(index, id);
        }
        Ok(())
    }
}

impl Drop for BucketUpload {
    fn drop(&mut self) {
        if let Some(registration) = self.registration.take() {
            let to = Arc::clone(&self.to);
            tokio::spawn(async move {
                if let Some(upload) = to.upload.get() {
                    // The failure of the upload is the one to report.
                    let _ = to.store.requests().run("abort", &to.path, || to.bucket.abort(upload)).await;
                }
                drop(registration);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_of_a_placed_cluster_counts_once() {
        let replica = |(shard, keys, bytes)| v1::ReplicaStatus { shard, keys, bytes, ..Default::default() };
        let status = v1::StatusResponse {
            replicas: [(0, 2, 90), (2, 0, 0)].map(replica).into(),
            ..Default::default()
        };
        let shards = [50, 60, 70].map(|bytes| v1::PlacementRow { bytes, ..Default::default() }).into();
        let placement = v1::PlacementResponse { placed: true, shards, ..Default::default() };
        assert_eq!(sizes_of(&status, &placement), [(2, 90), (0, 60), (0, 70)]);
        assert_eq!(sizes_of(&status, &v1::PlacementResponse::default()), [(2, 90), (0, 0)]);
    }
}
