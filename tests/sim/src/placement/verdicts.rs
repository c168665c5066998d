//! The invariant of healing: no member is dead that a controller, or a leader of its shards, always heard.

use std::collections::BTreeSet;

use distribkv_base::ids::NodeId;
use distribkv_cluster::members::Catalog;
use distribkv_cluster::place::system_group;
use distribkv_edge::Store as _;

use crate::cluster::Cluster;
use crate::marks::Mark;

#[derive(Default)]
pub(super) struct Verdicts {
    /// The members for which a controller had no witness at some time.
    suspects: BTreeSet<NodeId>,
    /// The dead members that no row has listed any more.
    replaced: BTreeSet<NodeId>,
}

/// The running nodes that take themselves for the leader of the system group.
pub(super) fn controllers(cluster: &Cluster) -> impl Iterator<Item = NodeId> {
    cluster.machines().into_iter().filter(|node| {
        let store = cluster.store((*node).into());
        store.is_some_and(|(_, store)| {
            store.leader(system_group(cluster.config().shards)).leader == Some(*node)
        })
    })
}

impl Verdicts {
    pub(super) fn check(&mut self, cluster: &Cluster, newest: &Catalog) -> Result<(), String> {
        let Some(placement) = newest.placement() else { return Ok(()) };
        for (_, store) in controllers(cluster).filter_map(|node| cluster.store(node.into())) {
            let (catalog, announced) = (store.catalog(), store.announced());
            for node in catalog.listed().map(|it| it.id).filter(|it| !announced.contains_key(it)) {
                let witnesses = announced.values().filter(|it| !it.unheard.contains(&node));
                if !witnesses.flat_map(|it| &it.leads).any(|led| catalog.holds(led.shard, node)) {
                    self.suspects.insert(node);
                }
            }
        }
        for node in newest.full_members() {
            if placement.is_dead(node) && !self.suspects.contains(&node) {
                return Err(format!("member {node} is dead, although the leader of a shard has heard it"));
            }
            if placement.is_dead(node) && !placement.lists(node) {
                self.replaced.insert(node);
                cluster.marks().set(Mark::DeadHolderReplaced);
            }
            cluster
                .marks()
                .set_if(Mark::DeadHolderReturned, self.replaced.contains(&node) && placement.lists(node));
            cluster.marks().set_if(Mark::DestinationStalled, placement.has_stalled(node));
        }
        Ok(())
    }
}
