//! The task that releases the files, the log and the memory of a deleted replica.
//!
//! The stored catalog has dropped the replica before. So after a crash at any point, the next start ignores
//! its records and removes its files.

use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_log::table_of_name;

use crate::storage::shared::{DeadValues, LOG_TARGET, Shared};
use crate::storage::snapshot_requests::WriteFault;
use crate::storage::transfer::receiver::remove_parts_where;

/// The polling interval while the jobs, the reads and the fetch of the group end.
const JOBS_WAIT: Duration = Duration::from_millis(20);

/// Deletes the replica of a keyspace, which never returns.
pub(super) async fn delete_keyspace<E: Env>(shared: Rc<Shared<E>>, shard: ShardId) {
    if end_tasks(&shared, shard, "its keyspace was deleted or replaced").await.is_none() {
        return;
    }
    let group = shared.name(shard);
    if !shared.config.planted.is(PlantedBug::DeletedFilesKept) {
        // Nothing depends on the write of the manifest.
        drop(shared.with(shard, |group| group.storage.lane.delete_shard(shard)));
    }
    release(&shared, shard).await;
    tracing::info!(target: LOG_TARGET, %shard, %group, "replica of a keyspace deleted");
}

/// Deletes the stopped replica of a shard, if there is one, and writes the mark. `None`: the node stops.
pub(super) async fn mark_shard<E: Env>(shared: Rc<Shared<E>>, shard: ShardId, revision: u64) -> Option<()> {
    if shared.try_with(shard, |_| ()).is_some() {
        end_tasks(&shared, shard, "the shard has moved to another node").await?;
        release(&shared, shard).await;
        tracing::info!(target: LOG_TARGET, %shard, "replica of a shard deleted");
    }
    let lane = &shared.lanes[&shared.config.layout.lane_of(shard)];
    lane.mark_shard(shard, revision).await?;
    if let Err(source) = remove_tables(&shared.env, lane.dir(), shard).await {
        tracing::warn!(target: LOG_TARGET, %source, "cannot remove a table, retrying at the next start");
    }
    Some(())
}

/// Removes all tables of a shard that the manifest has dropped. The lane knows only those that it named, and
/// a start may have kept others.
async fn remove_tables<E: Env>(env: &E, dir: &Path, shard: ShardId) -> io::Result<()> {
    for name in env.list(dir).await? {
        if table_of_name(&name).is_some_and(|(of, _)| of == shard)
            && !env.is_being_copied()
            && let Err(error) = env.remove(&dir.join(name)).await
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Waits until no task uses the replica, and fails the requests for its tables. `None`: the node stops.
async fn end_tasks<E: Env>(shared: &Shared<E>, shard: ShardId, reason: &str) -> Option<()> {
    let fault = WriteFault { is_disk_full: false, reason: reason.into() };
    loop {
        let replies = shared.with(shard, |group| group.storage.requests.fail(&fault));
        shared.replicas.borrow_mut().answer(replies);
        if shared.replicas.borrow().has_stopped() {
            return None;
        }
        let is_unused = shared.with(shard, |it| it.storage.merges.cancel() && !it.storage.guard.is_held());
        if is_unused && shared.fetching.get() != Some(shard) {
            return Some(());
        }
        shared.env.sleep(JOBS_WAIT).await;
    }
}

/// Drops the replica, with its part files and its memory.
async fn release<E: Env>(shared: &Rc<Shared<E>>, shard: ShardId) {
    let files: Vec<_> =
        shared.with(shard, |group| group.storage.files.iter().map(|file| file.salt()).collect());
    let retired = shared.replicas.borrow_mut().drop_deleted(shard);
    remove_parts(Rc::clone(shared), move |other| other == shard).await;
    shared.free(shard, retired, &files, DeadValues::All).await;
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
