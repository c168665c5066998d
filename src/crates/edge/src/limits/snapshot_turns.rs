//! The turns of a node's etcd snapshots. Their number limits the memory and the scratch files of all.
//!
//! ```text
//! a tenant's snapshot ─► its keyspace's only turn ─► turns of tenants
//! an operator's, or one of `etcd` ─────────────────► turns of operators
//! ```
//!
//! Each queue is served in order of arrival. So the backlog of one tenant delays no other snapshot.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::per_keyspace::PerKeyspace;

/// The running snapshots of all tenants, and again those of operators.
const RUNNING_MAX: usize = 3;

struct Queue {
    turns: Arc<Semaphore>,
    turns_max: usize,
    /// Running and waiting snapshots. Each belongs to an open call.
    places: AtomicUsize,
}

impl Queue {
    fn new(turns_max: usize) -> Self {
        Self { turns: Arc::new(Semaphore::new(turns_max)), turns_max, places: AtomicUsize::new(0) }
    }
}

/// The queue of one keyspace.
impl Default for Queue {
    fn default() -> Self {
        Self::new(1)
    }
}

struct Place {
    queue: Arc<Queue>,
    permit: Option<OwnedSemaphorePermit>,
}

impl Place {
    fn is_wanted(&self) -> bool {
        self.queue.places.load(Ordering::Relaxed) > self.queue.turns_max
    }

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

/// The right to run a snapshot. Its first place is in the queue that keyspaces share.
pub(crate) struct Turn(Vec<Place>);

impl Turn {
    /// Whether another snapshot waits for it.
    pub(crate) fn is_wanted(&self) -> bool {
        self.0.iter().any(Place::is_wanted)
    }

    /// Whether a snapshot of another keyspace waits for it.
    pub(crate) fn is_wanted_by_others(&self) -> bool {
        self.0.first().is_some_and(Place::is_wanted)
    }
}

pub(crate) struct SnapshotTurns {
    operators: Arc<Queue>,
    tenants: Arc<Queue>,
    keyspaces: PerKeyspace<Queue>,
}

impl Default for SnapshotTurns {
    fn default() -> Self {
        let [operators, tenants] = [RUNNING_MAX; 2].map(Queue::new).map(Arc::new);
        Self { operators, tenants, keyspaces: PerKeyspace::default() }
    }
}

impl SnapshotTurns {
    /// Waits for a turn of the tenant with this keyspace id, or else of an operator.
    pub(crate) async fn wait(&self, tenant: Option<u64>) -> Turn {
        let Some(id) = tenant else { return Turn(vec![Place::wait_in(Arc::clone(&self.operators)).await]) };
        let own = Place::wait_in(self.keyspaces.of(id)).await;
        Turn(vec![Place::wait_in(Arc::clone(&self.tenants)).await, own])
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn a_second_snapshot_of_a_keyspace_is_not_that_of_another_one() {
        let turns = SnapshotTurns::default();
        let running = [1, 2, 3].map(|id| block_on(turns.wait(Some(id))));
        let (mut own, mut other) = (pin!(turns.wait(Some(1))), pin!(turns.wait(Some(4))));
        assert!(block_on(poll_once(&mut own)).is_none());
        assert!(running[0].is_wanted() && !running[0].is_wanted_by_others());
        assert!(block_on(poll_once(&mut other)).is_none());
        assert!(running[0].is_wanted_by_others());
    }
}
