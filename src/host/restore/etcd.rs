//! Creates the data directory of a node from a verified snapshot of etcd.

use std::io;

use distribkv_archive::source::BackupFile;
use distribkv_base::ids::ClusterId;
use distribkv_cluster::config::Settings;
use distribkv_env::Env;
use distribkv_state::etcd_snapshot::{Contents, ReadAt};

use super::error::RestoreError;
use super::plan::Plan;
use super::progress::WorkCounter;

/// A verified snapshot.
pub struct EtcdSnapshot<'a> {
    pub contents: &'a Contents,
    /// Reads its file.
    pub read: ReadAt<'a>,
    /// Receives the number of keys that are stored so far.
    pub on_progress: &'a dyn Fn(u64),
}

/// Creates the data directory of a node, and returns the id of its cluster. The directory must be empty, and
/// no other process may use it.
///
/// # Errors
/// See [`RestoreError`]. A node does not start with an incomplete directory.
pub async fn restore_etcd<E: Env>(
    env: &E,
    settings: &Settings,
    cores: u32,
    from: &EtcdSnapshot<'_>,
    attempt: u64,
) -> Result<ClusterId, RestoreError> {
    let plan = Plan::of_snapshot(from.contents, from, settings, attempt)?;
    plan.write(env, cores, from.on_progress, &WorkCounter::new(&drop)).await.map(|()| plan.cluster())
}

impl BackupFile for EtcdSnapshot<'_> {
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        (self.read)(offset, length)
    }
}
