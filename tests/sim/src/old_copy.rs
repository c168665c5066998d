//! The fault "old copy": a data directory is copied, and the copy replaces it later.
//!
//! The nemesis puts a copy back only if every peer has recorded a later start. Otherwise no node may be able
//! to detect it: see [`distribkv::admission::descent`].

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_log::metadata::starts::Starts;
use distribkv_log::metadata::two_copy_file::{self, TwoCopyKind};

use crate::cluster::Cluster;
use crate::disk::Crash;
use crate::executor::WorldHandle;
use crate::random::Random;

/// A copy of the data directory of a node.
pub struct OldCopy {
    node: NodeId,
    /// Names and contents of the files in each of [`Cluster::data_dirs`].
    dirs: Vec<Vec<(String, Vec<u8>)>>,
    starts: Option<Starts>,
}

impl OldCopy {
    /// Copies the directory atomically, like a snapshot of the file system. The node may be running.
    #[must_use]
    pub fn of(cluster: &Cluster, node: NodeId) -> Self {
        let dirs =
            cluster.data_dirs(node).iter().map(|dir| cluster.machine(node).disk().files(dir)).collect();
        Self { node, dirs, starts: stored_starts(cluster, node) }
    }

    /// Copies the directory of a running node, or stops the node for it, and schedules up to five restarts.
    pub fn with_restarts(world: &WorldHandle, cluster: &Cluster, node: NodeId, random: &mut Random) -> Self {
        let is_stopped = random.index(2) == 0;
        if is_stopped {
            cluster.crash(node, Crash::Power);
        }
        for _ in 0..random.between(u64::from(is_stopped), 5) {
            let cluster = cluster.clone();
            world.after(Duration::from_millis(random.between(1, 200)), move || restart(&cluster, node));
        }
        Self::of(cluster, node)
    }

    /// The node whose directory was copied.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Whether every peer has durably recorded a start of this directory that is later than the copy.
    #[must_use]
    pub fn is_detectable(&self, cluster: &Cluster) -> bool {
        let Some(copied) = &self.starts else { return false };
        cluster.nodes().into_iter().filter(|peer| *peer != self.node).all(|peer| {
            let recorded = stored_starts(cluster, peer).and_then(|starts| starts.peer(self.node));
            recorded.is_some_and(|it| {
                it.of.directory == copied.directory && Some(&it.start) > copied.history.last()
            })
        })
    }

    /// Kills the node, and replaces its directory by the copy.
    pub fn put_back(&self, cluster: &Cluster) {
        self.put_on(cluster, self.node);
    }

    /// Like [`Self::put_back`], for any node.
    pub fn put_on(&self, cluster: &Cluster, node: NodeId) {
        cluster.crash(node, Crash::Process);
        cluster.replace_data_dir(node);
        let disk = cluster.machine(node).disk();
        for (dir, files) in cluster.data_dirs(node).iter().zip(&self.dirs) {
            disk.prepare_dir(dir);
            files.iter().for_each(|(name, bytes)| disk.prepare_file(&dir.join(name), bytes));
        }
    }

    /// Starts the node from the copy, which all peers must refuse. Some of them restart first.
    pub fn inject(&self, cluster: &Cluster, random: &mut Random) {
        self.put_back(cluster);
        cluster.expect_refusal_of_old_copy(self.node);
        for node in cluster.nodes().into_iter().filter(|node| *node == self.node || random.index(2) == 0) {
            restart(cluster, node);
        }
    }
}

fn restart(cluster: &Cluster, node: NodeId) {
    cluster.crash(node, Crash::Process);
    cluster.boot(node);
}

/// The starts on the disk of a node. They are read from the second copy, so the first one holds them durably.
#[must_use]
pub fn stored_starts(cluster: &Cluster, node: NodeId) -> Option<Starts> {
    let path = cluster.data_dir(node).join(TwoCopyKind::Starts.names()[1]);
    let bytes = cluster.machine(node).disk().contents(&path)?;
    Starts::decode(two_copy_file::decode(&bytes, TwoCopyKind::Starts)?.payload)
}
