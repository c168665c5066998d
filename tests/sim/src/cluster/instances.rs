//! The instance of a simulated cluster: its invariant, restores, and the last version without it.
//!
//! A node that imitates that version exchanges no introductions, and never asks the system group. Its file
//! `instance` is deleted at the upgrade. It announces the current version, so as a stray it is not refused
//! for its version alone.

use std::time::Duration;

use distribkv::host::restore::restore;
use distribkv_base::ids::{CoreId, Instance, NodeId};
use distribkv_log::metadata::two_copy_file::TwoCopyKind;

use super::Cluster;
use super::backups::InMemory;
use crate::disk::Crash;
use crate::executor::World;
use crate::observer::InvariantViolation;

/// The time limit of a restore.
const RESTORE_TIME_MAX: Duration = Duration::from_secs(20);

impl Cluster {
    /// The instance of a node that is up and knows it.
    #[must_use]
    pub fn instance_of(&self, node: NodeId) -> Option<Instance> {
        self.node(node).cores.borrow().first()?.runner.instance()
    }

    /// Checks that no node has another instance than the first one that was seen.
    pub(super) fn check_instances(&self) -> Result<(), InvariantViolation> {
        for &node in self.inner.nodes.keys() {
            let Some(found) = self.instance_of(node) else { continue };
            let first = *self.inner.instance.get_or_init(|| found);
            if found != first {
                return Err(InvariantViolation::TwoInstances { node, instances: [first, found] });
            }
        }
        Ok(())
    }

    /// Makes a node that has never run imitate the last version without instances.
    pub fn install_version_without_instance(&self, node: NodeId) {
        self.node(node).lacks_instance.set(true);
    }

    /// Upgrades a stopped node of that version. Any other node stays as it is.
    pub fn upgrade_to_instance(&self, node: NodeId) {
        if !self.node(node).lacks_instance.take() {
            return;
        }
        let disk = self.machine(node).disk();
        for path in TwoCopyKind::Instance.names().map(|name| self.data_dir(node).join(name)) {
            if disk.contents(&path).is_some() {
                disk.lose_file(&path);
            }
        }
    }

    pub(super) fn lacks_instance(&self, node: NodeId) -> bool {
        self.node(node).lacks_instance.get()
    }

    /// Restores a backup into the empty directory of a stopped node.
    pub fn restore(&self, world: &World, node: NodeId, backup: &[u8]) {
        self.machine(node).disk().prepare_dir(&self.data_dir(node));
        let process = self.machine(node).boot();
        let env = self.machine(node).env(CoreId(0));
        let (settings, cores, file) = (self.settings(node), self.config().cores, InMemory(backup.to_vec()));
        let restoring = async move { restore(&env, &settings, cores, &file, 1).await };
        world.run(process, RESTORE_TIME_MAX, restoring).expect("it ends").expect("the backup is intact");
        self.machine(node).crash(Crash::Power);
    }
}
