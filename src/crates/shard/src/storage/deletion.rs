//! The task that releases the files, the log and the memory of a deleted group.
//!
//! The stored catalog has dropped the group before. So after a crash at any point, the next start ignores
//! its records and removes its files.

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;

use crate::storage::shared::{DeadValues, LOG_TARGET, Shared};
use crate::storage::snapshot_requests::WriteFault;
use crate::storage::transfer::receiver::remove_parts_where;

/// The polling interval while the jobs and the fetch of the group end.
const JOBS_WAIT: Duration = Duration::from_millis(20);

pub(super) async fn run<E: Env>(shared: Rc<Shared<E>>, shard: ShardId) {
    let fault = WriteFault { is_disk_full: false, reason: "its keyspace was deleted or replaced".into() };
    loop {
        let replies = shared.with(shard, |group| group.storage.requests.fail(&fault));
        shared.replicas.borrow_mut().answer(replies);
        if shared.replicas.borrow().has_stopped() {
            return;
        }
        if shared.with(shard, |group| group.storage.merges.cancel()) && shared.fetching.get() != Some(shard) {
            break;
        }
        shared.env.sleep(JOBS_WAIT).await;
    }
    let (group, lane) = (shared.name(shard), shared.with(shard, |group| group.storage.lane.clone()));
    let files: Vec<_> =
        shared.with(shard, |group| group.storage.files.iter().map(|file| file.salt()).collect());
    let retired = shared.replicas.borrow_mut().drop_deleted(shard);
    if !shared.config.planted.is(PlantedBug::DeletedFilesKept) {
        // Nothing depends on the write of the manifest.
        drop(lane.delete_shard(shard));
    }
    remove_parts(Rc::clone(&shared), move |other| other == shard).await;
    shared.free(shard, retired, &files, DeadValues::All).await;
    tracing::info!(target: LOG_TARGET, %shard, %group, "replica of a keyspace deleted");
}

/// Removes the files that fetches of deleted groups have left.
pub(super) async fn remove_parts<E: Env>(shared: Rc<Shared<E>>, is_deleted: impl Fn(ShardId) -> bool) {
    for lane in shared.lanes.values() {
        if let Err(source) = remove_parts_where(&shared.env, lane, &is_deleted).await {
            tracing::warn!(
                target: LOG_TARGET, %source,
                "cannot remove a part file, retrying at the next start"
            );
        }
    }
}
