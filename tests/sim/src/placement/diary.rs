//! Writes the changes of the catalog and of the replicas into the trace, to explain a failed seed.

use std::collections::BTreeMap;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::Catalog;
use distribkv_cluster::members::placement::{Holder, Row};
use distribkv_raft::Stamp;
use distribkv_shard::CoreStatus;
use distribkv_shard::Role;

use crate::executor::WorldHandle;

#[derive(Default)]
pub(super) struct Diary {
    revision: u64,
    replicas: BTreeMap<(NodeId, ShardId), (Role, Stamp)>,
}

impl Diary {
    pub(super) fn write(&mut self, world: &WorldHandle, catalog: &Catalog, reports: &[(NodeId, CoreStatus)]) {
        if std::mem::replace(&mut self.revision, catalog.revision) != catalog.revision {
            let members: Vec<_> = catalog.members.iter().map(|it| (it.id.0, it.state)).collect();
            let rows: Vec<_> =
                (0..=catalog.founding.shards).map(|it| describe(&catalog.row(ShardId(it)))).collect();
            world.record(&format!("catalog {} {members:?} {}", catalog.revision, rows.join(" | ")), &[]);
        }
        for (node, core) in reports {
            for replica in &core.replicas {
                let (shard, role, configuration) = (replica.shard, replica.role, &replica.configuration);
                if self.replicas.insert((*node, shard), (role, configuration.stamp))
                    != Some((role, configuration.stamp))
                {
                    let voters: Vec<_> = configuration.voters().map(|it| it.node.0).collect();
                    let numbers = [replica.term.0, configuration.stamp.version, replica.last_index.0];
                    world.record(&format!("replica {shard} on {node} {role:?} {voters:?}"), &numbers);
                }
            }
        }
    }
}

fn describe(row: &Row) -> String {
    let ids = |holders: &[Holder]| holders.iter().map(|it| it.node.0).collect::<Vec<_>>();
    format!("{:?} - {:?}", ids(&row.wanted), ids(&row.leaving))
}
