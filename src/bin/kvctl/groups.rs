//! The state of the etcd keyspace and the system group, for `kvctl status` and `kvctl backup`.

use std::collections::BTreeMap;

use distribkv_client::wire::v1;
use distribkv_client::{Clerk, NodeStatus};

/// The replicas of the additional groups, by node id. `None`: the node did not report them.
#[derive(Default)]
pub struct Groups(BTreeMap<u32, Option<Vec<v1::GroupStatus>>>);

impl Groups {
    /// Asks the nodes that have reported their status.
    pub async fn read(clerk: &Clerk, nodes: &[NodeStatus]) -> Self {
        let mut groups = BTreeMap::new();
        for node in nodes {
            if let Ok(status) = &node.status {
                groups.insert(status.node_id, clerk.groups(&node.address).await.ok());
            }
        }
        Self(groups)
    }

    /// The replicas of a node, each with the name of its group.
    pub fn of(&self, node: u32) -> impl Iterator<Item = (&str, &v1::ReplicaStatus)> {
        let groups = self.0.get(&node).into_iter().flatten().flatten();
        groups.filter_map(|group| Some((group.name.as_str(), group.replica.as_ref()?)))
    }

    /// Whether any replica has ever had a key.
    pub fn are_used(&self) -> bool {
        self.0.keys().flat_map(|node| self.of(*node)).any(|(_, replica)| replica.revision > 1)
    }

    /// The problems of a node's replicas. A group before its first term has none: it waits for a rolling
    /// upgrade, which continues only if every node is reported as ok.
    pub fn problems(&self, node: u32) -> Vec<String> {
        if self.0.get(&node) == Some(&None) {
            return vec!["status of the groups unknown".to_owned()];
        }
        let problems = self.of(node).filter_map(|(name, replica)| {
            if replica.role() == v1::replica_status::Role::Recovering {
                return Some(format!("{name} group recovering"));
            }
            if replica.role() == v1::replica_status::Role::Learner {
                return Some(format!("{name} group without a vote"));
            }
            (replica.leader == 0 && replica.term > 0).then(|| format!("{name} group without a leader"))
        });
        problems.collect()
    }
}
