//! Sends the leases and keys of a snapshot to the hidden group of a restore.
//!
//! Invariant: all leases are stored before the first key is sent, so batches may overtake each other.

use distribkv_archive::source::keys::Snapshot;
use distribkv_client::Error;
use distribkv_client::keyspace::Keyspaces;
use distribkv_client::wire::v1::ImportKeysRequest;
use distribkv_client::wire::v1::import_keys_request::{Key, Lease};
use distribkv_edge::keyspace::key_messages::message_of;
use distribkv_state::etcd_snapshot::SnapshotError;
use distribkv_state::mvcc::Import;

use crate::shared::failure::{Failure, UNAVAILABLE, USAGE, last_attempt};
use crate::shared::print::start_progress;
use crate::shared::uploads::Uploads;

/// Other keyspaces share the log, and wait behind these bytes. A larger key is sent alone.
const BATCH_BYTES_MAX: usize = 256 << 10;
const CALLS_MAX: usize = 4;

pub struct Upload {
    client: Keyspaces,
    /// A request without keys and leases.
    empty: ImportKeysRequest,
    calls: Uploads<Result<(), Error>>,
}

impl Upload {
    pub fn new(client: Keyspaces, name: &str, group: u32) -> Self {
        Self {
            client,
            empty: ImportKeysRequest { name: name.into(), group, ..Default::default() },
            calls: Uploads::new(CALLS_MAX),
        }
    }

    pub async fn run(mut self, snapshot: &Snapshot) -> Result<(), Failure> {
        let (contents, progress) = (&snapshot.contents, start_progress());
        let leases: Vec<_> = contents.leases.iter().map(|(id, ttl)| Lease { id: id.0, ttl: *ttl }).collect();
        for (number, batch) in leases.chunks(Import::ITEMS_MAX).enumerate() {
            progress.show(|| format!("sent {} of {} leases", number * Import::ITEMS_MAX, leases.len()));
            self.send(batch.into(), Vec::new()).await?;
        }
        self.drain().await?;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (sent, kv) in snapshot.keys().enumerate() {
            let kv = kv.map_err(not_reread)?;
            let size = kv.key.len() + kv.value.len();
            if batch.len() == Import::ITEMS_MAX || (bytes > 0 && bytes + size > BATCH_BYTES_MAX) {
                self.send(Vec::new(), std::mem::take(&mut batch)).await?;
                bytes = 0;
                progress.show(|| format!("sent {sent} of {} keys", contents.key_count()));
            }
            bytes += size;
            batch.push(message_of(kv));
        }
        self.send(Vec::new(), batch).await?;
        self.drain().await
    }

    async fn send(&mut self, leases: Vec<Lease>, keys: Vec<Key>) -> Result<(), Failure> {
        let (client, request) =
            (self.client.clone(), ImportKeysRequest { leases, keys, ..self.empty.clone() });
        let bytes = request.keys.iter().map(|it| it.key.len() + it.value.len()).sum();
        while let Some(result) = self.calls.make_room(bytes).await {
            result.map_err(not_stored)?;
        }
        self.calls.start(bytes, async move { client.import(request).await });
        Ok(())
    }

    async fn drain(&mut self) -> Result<(), Failure> {
        while let Some(result) = self.calls.next().await {
            result.map_err(not_stored)?;
        }
        Ok(())
    }
}

pub fn not_reread(error: SnapshotError) -> Failure {
    Failure::usage(format!("cannot read the verified source again: {error}"))
}

/// The group is hidden, so even a call with an unknown outcome has changed nothing.
fn not_stored(error: Error) -> Failure {
    let code = if matches!(error, Error::ChangeRequest { .. }) { USAGE } else { UNAVAILABLE };
    Failure::Exit(code, format!("cannot store the keys: {}", last_attempt(&error)))
}
