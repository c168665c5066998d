//! Copies a snapshot from a node to an object, without a temporary file.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::size::Size;
use distribkv_client::keyspace::{Keyspace, Snapshot};
use tokio::time::{Instant, sleep_until};

use crate::fault::Fault;
use crate::progress::Progress;
use crate::store::Store;
use crate::upload::{TrailingHash, Upload};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// A snapshot whose first part has arrived.
pub struct SnapshotUpload {
    pub cluster_id: u64,
    pub revision: u64,
    pub bytes: u64,
    first: Bytes,
    rest: Snapshot,
}

impl SnapshotUpload {
    pub async fn start(keyspace: &Keyspace, data_timeout: Duration) -> Result<Self, Fault> {
        let mut rest = keyspace.snapshot(data_timeout).await.map_err(Fault::BackupCall)?;
        let first = rest.next().await.map_err(Fault::BackupCall)?.ok_or(Fault::BadSnapshot("is empty"))?;
        let header = first.header.filter(|it| it.revision > 0).ok_or(Fault::NoSnapshotRevision)?;
        let bytes = first.remaining_bytes.saturating_add(first.blob.len() as u64);
        Ok(Self {
            cluster_id: header.cluster_id,
            revision: header.revision.cast_unsigned(),
            bytes,
            first: first.blob,
            rest,
        })
    }

    /// Takes at least the time `spread`, and verifies the hash. The caller finishes the upload.
    pub async fn copy_to(
        mut self,
        store: &Store,
        path: &str,
        spread: Duration,
        on_progress: impl Fn(String),
    ) -> Result<Upload, Fault> {
        let mut upload = Upload::with_length(store, path, self.bytes);
        let mut hash = TrailingHash::default();
        let started = Instant::now();
        let progress = Progress::every(PROGRESS_INTERVAL, on_progress);
        let (mut next, mut copied) = (Some(self.first), 0);
        while let Some(blob) = next {
            hash.feed(&blob);
            upload.write(&blob).await?;
            copied = self.bytes.min(copied + blob.len() as u64);
            progress.show(|| format!("copied {:#} of {:#} of the snapshot", Size(copied), Size(self.bytes)));
            if !spread.is_zero() {
                sleep_until(started + spread.mul_f64(copied as f64 / self.bytes.max(1) as f64)).await;
            }
            next = self.rest.next().await.map_err(Fault::BackupCall)?.map(|part| part.blob);
        }
        if hash.matches() { Ok(upload) } else { Err(Fault::BadSnapshot("does not match its SHA-256")) }
    }
}
