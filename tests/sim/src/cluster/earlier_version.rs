//! Creates directories of the version without the additional groups, for upgrades of stopped clusters.
//!
//! All nodes of such a cluster exchange no parcels of these groups, so their replicas never enter a term.
//! A directory is set to version 1 just before its upgrade.
//!
//! Any node can also create its directory with the layout of earlier versions.

use std::time::Duration;

use distribkv_base::ids::{CoreId, NodeId};
use distribkv_log::metadata::two_copy_file::{Copies, TwoCopyFile, TwoCopyKind};

use super::Cluster;
use crate::disk::Crash;
use crate::executor::World;

impl Cluster {
    /// Makes a stopped node with an empty directory run the earlier version.
    pub fn install_earlier_version(&self, node: NodeId) {
        self.node(node).is_earlier_version.set(true);
        self.install_version_without_instance(node);
    }

    /// Kills a node of the earlier version. Its next start is the first one of the current version.
    pub fn install_current_version(&self, world: &World, node: NodeId) {
        assert!(self.node(node).is_earlier_version.take(), "node {node} is already upgraded");
        self.crash(node, Crash::Power);
        self.upgrade_to_instance(node);
        let process = self.machine(node).boot();
        let (env, dir) = (self.machine(node).env(CoreId(0)), self.data_dir(node));
        let ended = world.run(process, Duration::from_secs(5), async move {
            let opened = TwoCopyFile::open(env, &dir, TwoCopyKind::Identity, Copies::Both).await;
            let (mut file, payload, _) = opened.expect("the identity is intact");
            let mut payload = payload.expect("the node has run");
            // The format, and the flag `upgraded` of each peer.
            payload[0] = 1;
            payload[80..].chunks_mut(24).for_each(|peer| peer[4] = 0);
            file.write(&payload, Copies::Both).await.expect("the disk works");
        });
        assert!(ended.is_ok(), "{ended:?}");
        self.machine(node).crash(Crash::Power);
    }

    /// Whether a node runs, and all its cores know a leader of every group that its health depends on.
    #[must_use]
    pub fn is_healthy(&self, node: NodeId) -> bool {
        let cores = self.node(node).cores.borrow();
        let mut runners = cores.iter().map(|core| &core.runner);
        self.is_up(node) && runners.all(|it| it.required_groups().all(|group| it.known(group).is_serving))
    }

    /// Gives some new directories the layout of earlier versions. Each bit stands for one disk of one node.
    pub fn set_earlier_layouts(&self, bits: u64) {
        self.inner.earlier_layouts.set(bits);
    }

    /// Whether a directory that the node creates on its current disk is spread.
    pub(super) fn spreads_groups(&self, node: NodeId) -> bool {
        let bit = (16 * self.node(node).disk.get() + u64::from(node.0)) % 64;
        !self.is_earlier_version(node) && (self.inner.earlier_layouts.get() >> bit) & 1 == 0
    }

    pub(super) fn is_earlier_version(&self, node: NodeId) -> bool {
        self.node(node).is_earlier_version.get()
    }
}
