//! The task that exchanges the renewed tokens of a node with the system group. See `tokens`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_env::Env;
use distribkv_env::os::time::unix_time_ms;
use distribkv_shard::route::call::Consistency::{self, Linearizable, Stale};
use distribkv_state::kv::{self, ReadTxn};
use futures_lite::future::or;

use super::error::AccessError;
use super::node::NodeAccess;
use super::store::PolicyStore;
use crate::keyspace::Store;

const RENEWALS_KEY: Bytes = Bytes::from_static(b"auth/renewals");
/// The time limit of one call to the system group.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause after a write, and its addition for each byte. A node writes at most 250 KB a second.
const WRITE_PAUSE: Duration = Duration::from_millis(50);
const WRITE_PAUSE_PER_BYTE: Duration = Duration::from_micros(4);
/// The pause after a failed call.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Exchanges the renewals of a node with the system group. It runs on one core, as long as the node.
pub async fn share_renewals<E: Env, S: Store>(env: E, store: S, node: Arc<NodeAccess>) {
    let exchange = Exchange { env, store, node };
    or(exchange.read_on_request(), exchange.write_renewals()).await;
}

struct Exchange<E, S> {
    env: E,
    store: S,
    node: Arc<NodeAccess>,
}

impl<E: Env, S: Store> Exchange<E, S> {
    async fn read_on_request(&self) {
        let (tokens, mut merged) = (self.node.tokens(), Revision(0));
        loop {
            tokens.read_wanted.notified().await;
            let requested = tokens.reads_requested.load(Ordering::SeqCst);
            let read = match self.merge_newer(merged, Linearizable).await {
                Err(_) => self.merge_newer(merged, Stale).await,
                read => read,
            };
            merged = read.unwrap_or(merged);
            tokens.reads_done.send_replace(requested);
        }
    }

    async fn write_renewals(&self) {
        loop {
            self.node.tokens().renewed.notified().await;
            let (is_written, pause) = self.write().await.unwrap_or((false, RETRY_PAUSE));
            if !is_written {
                self.node.tokens().renewed.notify_one();
            }
            self.env.sleep(pause).await;
        }
    }

    /// Returns whether no other node wrote first, and the pause before the next write.
    async fn write(&self) -> Result<(bool, Duration), AccessError> {
        let merged = self.merge_newer(Revision(0), Linearizable).await?;
        let node = Arc::clone(&self.node);
        let encoded = self.env.offload(move || node.tokens().table().encode()).await;
        let pause = WRITE_PAUSE + WRITE_PAUSE_PER_BYTE * u32::try_from(encoded.len()).unwrap_or(u32::MAX);
        Ok((self.group().put(RENEWALS_KEY, encoded, Some(merged)).await?, pause))
    }

    /// Merges the stored table if it was written after a revision. Returns the later of the two revisions.
    async fn merge_newer(&self, than: Revision, consistency: Consistency) -> Result<Revision, AccessError> {
        let (comparison, target) = (kv::Comparison::Greater, kv::Target::ModRevision(than));
        let conditions = vec![kv::Condition { key: RENEWALS_KEY, comparison, target }];
        let txn = ReadTxn { conditions, then: vec![RENEWALS_KEY], otherwise: Vec::new() };
        let Some(stored) = self.group().query(txn, consistency).await?.pop().flatten() else {
            return Ok(than);
        };
        let node = Arc::clone(&self.node);
        self.env.offload(move || node.tokens().table().merge(&stored.value, unix_time_ms())).await;
        Ok(stored.mod_revision)
    }

    fn group(&self) -> PolicyStore<'_, E, S> {
        PolicyStore::new(&self.env, &self.store, &self.node, self.env.now() + CALL_TIMEOUT)
    }
}
