//! The fault "older catalog": a node restarts with the file `members` from before the arrival of a shard.
//!
//! The node must refuse to start. It then gets its current file back.

use std::collections::BTreeMap;
use std::path::PathBuf;

use distribkv_base::ids::NodeId;
use distribkv_cluster::members::Catalog;
use distribkv_log::metadata::two_copy_file::TwoCopyKind;

use super::ambush::{Event, Step};
use super::replica_checks::stored_catalog;
use crate::cluster::{Cluster, Ending};
use crate::disk::Crash;
use crate::executor::WorldHandle;
use crate::marks::Mark;
use crate::random::Random;

type Files = Vec<(PathBuf, Vec<u8>)>;

pub(super) struct OlderCatalog {
    cluster: Cluster,
    random: Random,
    /// What some nodes had stored after a deletion.
    copies: BTreeMap<NodeId, (Catalog, Files)>,
    /// The node that starts with such a copy, and its own files.
    victim: Option<(NodeId, Files)>,
}

impl OlderCatalog {
    pub(super) fn new(world: &WorldHandle, cluster: &Cluster) -> Self {
        Self {
            cluster: cluster.clone(),
            random: world.random(0x6f6c_6465_7200),
            copies: BTreeMap::new(),
            victim: None,
        }
    }

    pub(super) fn check(&mut self) -> Result<(), String> {
        if let Some((node, files)) = self.victim.take_if(|(node, _)| !self.cluster.is_running(*node)) {
            self.cluster.marks().set_if(Mark::OlderCatalogRefused, self.cluster.ending(node) != Ending::None);
            self.restart_with(node, &files);
        }
        match self.victim {
            Some((node, _)) if self.cluster.is_up(node) => {
                Err(format!("node {node} runs with a catalog from before its mark"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn step(&mut self, events: &[Event]) {
        for &Event { step, shard, node } in events {
            if self.victim.is_some() || !self.cluster.has_intact_disk(node) {
                continue;
            }
            if step == Step::Deleted && self.random.index(6) == 0 {
                self.copies
                    .extend(stored_catalog(&self.cluster, node).map(|it| (node, (it, self.files(node)))));
            } else if step == Step::Started
                && let Some((old, files)) = self.copies.remove(&node)
                && let Some(new) = self.cluster.catalog_of(node)
                // A start with other members would rewrite the identity.
                && new.members == old.members
                && new.held_since(shard, node) > Some(old.revision)
            {
                self.cluster.crash(node, Crash::Power);
                self.victim = Some((node, self.files(node)));
                self.restart_with(node, &files);
            }
        }
    }

    fn files(&self, node: NodeId) -> Files {
        let paths = TwoCopyKind::Members.names().map(|name| self.cluster.data_dir(node).join(name));
        let read =
            |path: PathBuf| self.cluster.machine(node).disk().contents(&path).map(|bytes| (path, bytes));
        paths.into_iter().filter_map(read).collect()
    }

    fn restart_with(&self, node: NodeId, files: &Files) {
        self.cluster.crash(node, Crash::Power);
        for (path, bytes) in files {
            self.cluster.machine(node).disk().lose_file(path);
            self.cluster.machine(node).disk().prepare_file(path, bytes);
        }
        self.cluster.boot(node);
    }
}
