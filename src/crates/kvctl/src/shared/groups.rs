//! The state of the etcd keyspaces and the system group, as the nodes report it.

use std::collections::BTreeMap;

use distribkv_base::ids::NodeId;
use distribkv_client::wire::v1;
use distribkv_client::{Clerk, NodeStatus};

/// The name of the etcd keyspace's group.
const ETCD: &str = "etcd";

/// The keys of a node in each keyspace. Users and roles are not counted.
#[derive(Clone, Copy)]
pub struct KeyCounts {
    pub native: u64,
    pub etcd: u64,
}

impl KeyCounts {
    pub fn of(status: &v1::StatusResponse, groups: &[v1::GroupStatus]) -> Self {
        let native = status.replicas.iter().map(|replica| replica.keys).fold(0, u64::saturating_add);
        Self { native, etcd: etcd_replica(groups).map_or(0, |replica| replica.keys) }
    }
}

/// Adds up a value of the native shards in the cluster of the first node that has answered. Each shard counts
/// once, with its newest replica.
pub fn sum_over_shards(nodes: &[NodeStatus], value: fn(&v1::ReplicaStatus) -> u64) -> u64 {
    let answered = || nodes.iter().flat_map(|node| &node.status);
    let cluster = answered().next().map(|status| status.cluster_id);
    let mut newest = BTreeMap::new();
    for replica in answered().filter(|it| Some(it.cluster_id) == cluster).flat_map(|it| &it.replicas) {
        let known = newest.entry(replica.shard).or_insert(replica);
        if known.applied_index < replica.applied_index {
            *known = replica;
        }
    }
    newest.into_values().map(value).fold(0, u64::saturating_add)
}

fn etcd_replica(groups: &[v1::GroupStatus]) -> Option<&v1::ReplicaStatus> {
    groups.iter().find(|group| group.name == ETCD)?.replica.as_ref()
}

/// The groups besides the native shards, by node id.
#[derive(Default)]
pub struct Groups {
    /// The replicas of the additional groups. `None`: the node did not report them.
    replicas: BTreeMap<u32, Option<Vec<v1::GroupStatus>>>,
    created_keys: BTreeMap<u32, u64>,
}

impl Groups {
    /// Asks the nodes that have reported their status.
    pub async fn read(clerk: &Clerk, nodes: &[NodeStatus]) -> Self {
        let mut groups = Self::default();
        for node in nodes {
            let Ok(status) = &node.status else { continue };
            groups.replicas.insert(status.node_id, clerk.groups(&node.address).await.ok());
            let request = v1::ListKeyspacesRequest { replicas: true, ..Default::default() };
            if let Ok(listed) = clerk.keyspaces().list_at(&node.address, request).await {
                let keys = listed.keyspaces.into_iter().filter_map(|it| Some(it.replica?.keys));
                groups.created_keys.insert(status.node_id, keys.fold(0, u64::saturating_add));
            }
        }
        groups
    }

    /// The number of a node's keys in the created keyspaces. Only operators get it.
    pub fn created_keys(&self, node: u32) -> Option<u64> {
        self.created_keys.get(&node).copied()
    }

    /// The replicas of a node, each with the name of its group.
    pub fn of(&self, node: u32) -> impl Iterator<Item = (&str, &v1::ReplicaStatus)> {
        let groups = self.replicas.get(&node).into_iter().flatten().flatten();
        groups.filter_map(|group| Some((group.name.as_str(), group.replica.as_ref()?)))
    }

    /// The number of a node's keys in the keyspaces `native` and `etcd`.
    pub fn built_in_keys(&self, status: &v1::StatusResponse) -> u64 {
        let groups = self.replicas.get(&status.node_id).and_then(Option::as_deref).unwrap_or_default();
        let KeyCounts { native, etcd } = KeyCounts::of(status, groups);
        native.saturating_add(etcd)
    }

    /// The follower of the etcd keyspace with the highest commit index.
    pub fn best_etcd_follower(&self) -> Option<NodeId> {
        let replicas =
            self.replicas.iter().filter_map(|(node, groups)| Some((node, etcd_replica(groups.as_ref()?)?)));
        let followers = replicas.filter(|(_, replica)| replica.role() == v1::replica_status::Role::Follower);
        followers.max_by_key(|(_, replica)| replica.commit_index).map(|(node, _)| NodeId(*node))
    }

    /// Whether any replica has ever had a key.
    pub fn are_used(&self) -> bool {
        self.replicas.keys().flat_map(|node| self.of(*node)).any(|(_, replica)| replica.revision > 1)
    }

    /// The problems of a node's replicas. A group before its first term has none: it waits for a rolling
    /// upgrade, which continues only if every node is reported as ok.
    pub fn problems(&self, node: u32) -> Vec<String> {
        if self.replicas.get(&node) == Some(&None) {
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
