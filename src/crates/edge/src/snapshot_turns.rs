//! The turns of a node's etcd snapshots. Their number limits the memory and the scratch files of all.
//!
//! ```text
//! a tenant's snapshot ─► its keyspace's only turn ─► turns of tenants
//! an operator's, or one of `etcd` ─────────────────► turns of operators
//! ```
//!
//! Each queue is served in order of arrival. So the backlog of one tenant delays no other snapshot.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The running snapshots of all tenants, and again those of operators.
const RUNNING_MAX: usize = 3;

struct Queue {
    turns: Arc<Semaphore>,
    turns_max: usize,
    /// Running and waiting snapshots. Each belongs to an open call.
    places: AtomicUsize,
}

impl Queue {
    fn new(turns_max: usize) -> Arc<Self> {
        Arc::new(Self { turns: Arc::new(Semaphore::new(turns_max)), turns_max, places: AtomicUsize::new(0) })
    }
}

struct Place {
    queue: Arc<Queue>,
    permit: Option<OwnedSemaphorePermit>,
}

impl Place {
    async fn wait_in(queue: Arc<Queue>) -> Self {
        queue.places.fetch_add(1, Ordering::Relaxed);
        let mut place = Self { queue, permit: None };
        place.permit = Arc::clone(&place.queue.turns).acquire_owned().await.ok();
        place
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.queue.places.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The right to run a snapshot.
pub(crate) struct Turn(Vec<Place>);

impl Turn {
    /// Whether another snapshot waits for it.
    pub(crate) fn is_wanted(&self) -> bool {
        self.0.iter().any(|place| place.queue.places.load(Ordering::Relaxed) > place.queue.turns_max)
    }
}

pub(crate) struct SnapshotTurns {
    operators: Arc<Queue>,
    tenants: Arc<Queue>,
    keyspaces: Mutex<BTreeMap<u64, Weak<Queue>>>,
}

impl Default for SnapshotTurns {
    fn default() -> Self {
        let [operators, tenants] = [RUNNING_MAX; 2].map(Queue::new);
        Self { operators, tenants, keyspaces: Mutex::default() }
    }
}

impl SnapshotTurns {
    /// Waits for a turn of the tenant with this keyspace id, or else of an operator.
    pub(crate) async fn wait(&self, tenant: Option<u64>) -> Turn {
        let Some(id) = tenant else { return Turn(vec![Place::wait_in(Arc::clone(&self.operators)).await]) };
        let own = Place::wait_in(self.queue_of(id)).await;
        Turn(vec![Place::wait_in(Arc::clone(&self.tenants)).await, own])
    }

    fn queue_of(&self, keyspace: u64) -> Arc<Queue> {
        let mut keyspaces = self.keyspaces.lock().unwrap_or_else(PoisonError::into_inner);
        keyspaces.retain(|_, queue| queue.strong_count() > 0);
        let queue = keyspaces.get(&keyspace).and_then(Weak::upgrade).unwrap_or_else(|| Queue::new(1));
        keyspaces.insert(keyspace, Arc::downgrade(&queue));
        queue
    }
}
