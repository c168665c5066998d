//! The problems of each node, for `kvctl status`. The node decides what they are.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use distribkv_client::wire::v1::replica_status::Role;
use distribkv_client::wire::v1::{self, ReplicaStatus};
use distribkv_client::{Clerk, NodeStatus};
use distribkv_env::metrics::Problem;

use crate::shared::groups::Groups;

/// The reported problems, kernel interfaces and instances, by node id.
#[derive(Default)]
pub struct Problems {
    texts: BTreeMap<u32, Vec<String>>,
    io: BTreeMap<u32, String>,
    insecure: BTreeMap<u32, Vec<String>>,
    instances: BTreeMap<u32, u64>,
    features: BTreeMap<u32, v1::FeaturesResponse>,
    has_outage: bool,
}

impl Problems {
    /// Asks the nodes that have reported their status.
    pub async fn read(clerk: &Clerk, nodes: &[NodeStatus]) -> Self {
        let mut all = Self::default();
        for node in nodes {
            let Ok(status) = &node.status else { continue };
            if let Ok(Some(ids)) = clerk.identify(&node.address).await
                && ids.instance != 0
            {
                all.instances.entry(status.node_id).or_insert(ids.instance);
            }
            if let Ok(Some(features)) = clerk.features(&node.address).await {
                all.features.entry(status.node_id).or_insert(features);
            }
            let texts = match clerk.problems(&node.address).await {
                Ok(Some(v1::ProblemsResponse { problems, io, insecure, .. })) => {
                    all.io.entry(status.node_id).or_insert(io);
                    all.insecure.entry(status.node_id).or_insert(insecure);
                    let outages = [Problem::NoLeader, Problem::Unavailable].map(Problem::name);
                    all.has_outage |= problems.iter().any(|it| outages.contains(&it.name.as_str()));
                    problems.into_iter().map(|problem| problem.text).collect()
                }
                Ok(None) => {
                    all.has_outage |= status.replicas.iter().any(|replica| replica.leader == 0);
                    continue;
                }
                Err(_) => vec!["health unknown".to_owned()],
            };
            // A leftover of an earlier cluster may have the same id.
            all.texts.entry(status.node_id).or_insert(texts);
        }
        all
    }

    /// Whether a node lacks the leader of a group, or the port of a keyspace.
    pub fn has_outage(&self) -> bool {
        self.has_outage
    }

    /// The kernel interface of a node, if it has reported one.
    pub fn io_of(&self, node: u32) -> Option<&str> {
        self.io.get(&node).map(String::as_str).filter(|io| !io.is_empty())
    }

    /// The settings with which a node lets hosts without credentials in.
    pub fn insecure_of(&self, node: u32) -> &[String] {
        self.insecure.get(&node).map_or(&[], Vec::as_slice)
    }

    /// One line for each node with such settings.
    pub fn insecure_notes(&self) -> impl Iterator<Item = String> {
        let insecure = self.insecure.iter().filter(|(_, settings)| !settings.is_empty());
        insecure.map(|(node, settings)| format!("node {node} is insecure: it has {}", settings.join(" and ")))
    }

    /// The instance of a node, if it has reported one.
    pub fn instance_of(&self, node: u32) -> Option<String> {
        self.instances.get(&node).map(|instance| format!("{instance:016x}"))
    }

    /// One line for each instance, with its nodes.
    pub fn instance_notes(&self) -> Vec<String> {
        let mut nodes = BTreeMap::<u64, Vec<String>>::new();
        for (node, instance) in &self.instances {
            nodes.entry(*instance).or_default().push(node.to_string());
        }
        nodes.iter().map(|(id, nodes)| format!("nodes of instance {id:016x}: {}", nodes.join(", "))).collect()
    }

    /// Whether a node is finalized, if its version reports that.
    pub fn is_finalized(&self, node: u32) -> Option<bool> {
        self.features.get(&node).map(|features| features.pending.is_empty())
    }

    /// The reminder of an upgrade that no node has finalized. A cluster without an instance is still new, and
    /// a node without a leader may have missed the finalization.
    pub fn finalize_note(&self) -> Option<String> {
        // A node of an earlier version does not know all features.
        let rank = |it: &&v1::FeaturesResponse| {
            (it.enabled.len() + it.pending.len(), it.enabled.len(), Reverse(it.obstacles.len()))
        };
        let features = self.features.values().max_by_key(rank)?;
        if self.instances.is_empty() || self.has_outage || features.pending.is_empty() {
            return None;
        }
        let advice = if features.obstacles.is_empty() {
            "run `kvctl cluster finalize` once you need no way back to the previous version".to_owned()
        } else {
            format!("`kvctl cluster finalize` has to wait, because {}", features.obstacles.join(", "))
        };
        Some(format!("the upgrade is not finalized, so {} are off: {advice}", features.pending.join(", ")))
    }

    /// Names the nodes without io_uring, if there are any.
    pub fn epoll_note(&self) -> Option<String> {
        let nodes: Vec<_> =
            self.io.iter().filter(|(_, io)| *io == "epoll").map(|(id, _)| id.to_string()).collect();
        (!nodes.is_empty()).then(|| format!("nodes that use epoll instead of io_uring: {}", nodes.join(", ")))
    }

    /// The problems of a node, with the progress of its fetches.
    pub fn of(&self, status: &v1::StatusResponse, groups: &Groups) -> Vec<String> {
        let mut texts =
            self.texts.get(&status.node_id).cloned().unwrap_or_else(|| of_earlier_version(status, groups));
        let replicas = status.replicas.iter().chain(groups.of(status.node_id).map(|(_, replica)| replica));
        let fetches: Vec<_> = replicas.filter(|replica| replica.fetch_bytes_total > 0).collect();
        let sum =
            |bytes: fn(&ReplicaStatus) -> u64| fetches.iter().map(|it| u128::from(bytes(it))).sum::<u128>();
        if let Some(percent) =
            (sum(|it| it.fetch_bytes_done) * 100).checked_div(sum(|it| it.fetch_bytes_total))
        {
            texts.push(format!("{} tables fetched to {percent} %", fetches.len()));
        }
        texts
    }
}

/// Version 0.1 reports no problems, so they follow from its replicas and lanes.
fn of_earlier_version(status: &v1::StatusResponse, groups: &Groups) -> Vec<String> {
    let with_role = |role| status.replicas.iter().filter(|replica| replica.role() == role).count();
    let counts = [
        ("lanes poisoned", status.lanes.iter().filter(|lane| lane.poisoned).count()),
        ("lanes with a full disk", status.lanes.iter().filter(|lane| lane.disk_full).count()),
        ("replicas recovering", with_role(Role::Recovering)),
        ("replicas without a vote", with_role(Role::Learner)),
        ("replicas without a leader", status.replicas.iter().filter(|replica| replica.leader == 0).count()),
    ];
    let found =
        counts.into_iter().filter(|(_, count)| *count > 0).map(|(what, count)| format!("{count} {what}"));
    found.chain(groups.problems(status.node_id)).collect()
}
