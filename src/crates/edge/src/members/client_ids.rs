//! The cluster ids that the clients of etcd's API see: one for each keyspace.
//!
//! Invariants:
//! - A keyspace has the same id on all nodes and after an upgrade. Every restore changes it.
//! - A node sends no etcd header before it knows that id.

use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Failure, FailureKind};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::keyspace::Store;

/// The pause between two checks. Only the calls at a node's first start wait.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The id of the keyspace with this group. `None`: the node has to learn the instance first.
pub(crate) fn client_id(store: &impl Store, group: ShardId) -> Option<u64> {
    if store.awaits_instance() {
        return None;
    }
    let public = store.instance().filter(|instance| instance.is_public);
    Some(public.map_or_else(|| base_id(store, group), |instance| derive(store, group, instance.id)))
}

/// The id of the keyspace with this group, if the cluster has no public instance.
pub(crate) fn base_id(store: &impl Store, group: ShardId) -> u64 {
    derive(store, group, store.identity().cluster.0)
}

fn derive(store: &impl Store, group: ShardId, id: u64) -> u64 {
    if group == store.identity().etcd_group() { id } else { xxh3_64_with_seed(&group.0.to_le_bytes(), id) }
}

/// Waits until [`client_id`] has a result, which it then keeps.
pub(crate) async fn wait_for_client_ids(
    env: &impl Env,
    store: &impl Store,
    deadline: Instant,
) -> Result<(), Failure> {
    while store.awaits_instance() {
        if env.now() + POLL_INTERVAL >= deadline {
            return Err(Failure::of(FailureKind::NoLeader));
        }
        env.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
