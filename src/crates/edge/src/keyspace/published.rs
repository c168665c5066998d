//! The names and URLs of the nodes, for clusters that have etcd's settings and no catalog yet.
//!
//! A node knows only its own client URLs from its settings. It publishes them in the system group, and polls
//! those of the others:
//!
//! ```text
//! members/<cluster>/<node>   JSON: name, peer_urls, client_urls; absent if the node has only its address
//! ```
//!
//! A restored cluster has another id, so it does not send clients to the nodes of its backup.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision};
use distribkv_cluster::members::Catalog;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Body, Consistency, Failure, Request};
use distribkv_state::kv::{self, ReadTxn};
use serde::{Deserialize, Serialize};

use super::store::Store;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failure, until the own entry is published.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A node, as etcd's clients see it. The URLs are written as in its settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    pub peer_urls: Vec<String>,
    /// Empty until the node has published them.
    pub client_urls: Vec<String>,
}

/// The members that a node knows. Cloning is cheap: it is a handle that all cores share.
#[derive(Clone, Default)]
pub struct Members(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// In the order of the node ids.
    configured: Vec<Option<Member>>,
    published: Mutex<Vec<Option<Member>>>,
    is_settled: AtomicBool,
    last_read: Mutex<Option<Stored>>,
}

/// A catalog, and the revision of its key.
#[derive(Clone)]
pub(crate) struct Stored {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) written_at: Revision,
}

impl Members {
    /// The members as far as the settings describe them, in the order of their ids.
    #[must_use]
    pub fn new(configured: Vec<Option<Member>>) -> Self {
        Self(Arc::new(Inner { configured, ..Inner::default() }))
    }

    /// A member as seen by the node `own`. `None`: it has only its address in `--peers`.
    #[must_use]
    pub fn get(&self, node: NodeId, own: NodeId) -> Option<Member> {
        let at = |all: &[Option<Member>]| all.get(node.0 as usize - 1).cloned().flatten();
        let published = if node == own { None } else { at(&self.published()) };
        published.or_else(|| at(&self.0.configured))
    }

    /// Whether the node `own` still has to publish its entry, and can expect to succeed.
    #[must_use]
    pub fn is_publishing(&self, own: NodeId) -> bool {
        !self.0.is_settled.load(Ordering::Relaxed) && self.get(own, own).is_some()
    }

    /// Keeps the own entry in the system group and the others in memory, until the catalog has them.
    pub async fn maintain(self, env: impl Env, store: impl Store) {
        while !store.catalog().is_activated() {
            let outcome = self.update(&store, env.now() + CALL_TIMEOUT).await;
            // A node with a full disk is ready without its entry.
            if outcome.err().is_none_or(|failure| failure.kind.is_disk_full()) {
                self.0.is_settled.store(true, Ordering::Relaxed);
            }
            let is_publishing = self.is_publishing(store.identity().node);
            env.sleep(if is_publishing { RETRY_INTERVAL } else { POLL_INTERVAL }).await;
        }
        self.0.is_settled.store(true, Ordering::Relaxed);
    }

    async fn update(&self, store: &impl Store, deadline: Instant) -> Result<(), Failure> {
        self.refresh(store, Consistency::Stale, deadline).await?;
        let own = store.identity().node;
        let (key, wanted) = (key_of(store, own), self.get(own, own));
        if self.published().get(own.0 as usize - 1) == Some(&wanted) {
            return Ok(());
        }
        let (if_mod_revision, return_previous) = (None, kv::Previous::Omit);
        let write = match wanted {
            Some(member) => {
                let value = serde_json::to_vec(&member).expect("all keys are strings").into();
                kv::Write::Put { key, value, if_mod_revision, return_previous }
            }
            None => kv::Write::Delete { key, if_mod_revision, return_previous },
        };
        let request = Request::Command(kv::Command::Write { id: None, write });
        store.call(store.identity().system_group(), request, deadline).await.map(drop)
    }

    /// Reads the published entries.
    pub(crate) async fn refresh(
        &self,
        store: &impl Store,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let then = (1..).map(NodeId).take(self.0.configured.len()).map(|node| key_of(store, node)).collect();
        let request =
            Request::Query { query: kv::Query::Txn(ReadTxn { then, ..ReadTxn::default() }), consistency };
        let answered = store.call(store.identity().system_group(), request, deadline).await?;
        if let Body::Query(kv::QueryAnswer::Txn { results, .. }) = answered.body {
            *self.published() =
                results.into_iter().map(|found| serde_json::from_slice(&found?.value).ok()).collect();
        }
        Ok(())
    }

    /// The catalog that the node has last read from the system group.
    pub(crate) fn last_read(&self) -> MutexGuard<'_, Option<Stored>> {
        self.0.last_read.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn published(&self) -> MutexGuard<'_, Vec<Option<Member>>> {
        self.0.published.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn key_of(store: &impl Store, node: NodeId) -> Bytes {
    format!("members/{}/{node}", store.identity().cluster).into()
}
