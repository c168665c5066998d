//! The invariants of each node's replicas:
//! - Only a stored catalog starts or deletes a replica, and an arrival starts after its mark is on disk.
//! - A node is listed again only after it has adopted the row that lacks it.
//! - A returning replica uses nothing of an earlier one.
//! - The term of a remote shard's known leader never decreases.

use std::collections::BTreeMap;

use distribkv_base::ids::{NodeId, ShardId, Term};
use distribkv_cluster::members::Catalog;
use distribkv_log::metadata::two_copy_file::{self, TwoCopyKind};
use distribkv_shard::{CoreStatus, ReplicaStatus, ShardLeader};

use super::ambush::{Event, Step};
use crate::cluster::Cluster;
use crate::executor::Process;
use crate::lane_image::stored_manifest;
use crate::marks::Mark;

pub(super) struct ReplicaChecks {
    cluster: Cluster,
    cores: BTreeMap<(NodeId, u32), Seen>,
}

/// A core at the last check.
struct Seen {
    process: Process,
    adopted: u64,
    replicas: BTreeMap<ShardId, SeenReplica>,
    remote_terms: BTreeMap<ShardId, Term>,
}

#[derive(Clone, Copy, Default)]
struct SeenReplica {
    since: u64,
    is_fetching: bool,
}

/// The newest catalog in the files of a node.
pub(super) fn stored_catalog(cluster: &Cluster, node: NodeId) -> Option<Catalog> {
    let read = |name| {
        let bytes = cluster.machine(node).disk().contents(&cluster.data_dir(node).join(name))?;
        Catalog::decode(two_copy_file::decode(&bytes, TwoCopyKind::Members)?.payload)
    };
    TwoCopyKind::Members.names().into_iter().filter_map(read).max_by_key(|catalog| catalog.revision)
}

impl ReplicaChecks {
    pub(super) fn new(cluster: &Cluster) -> Self {
        Self { cluster: cluster.clone(), cores: BTreeMap::new() }
    }

    /// Returns the steps of moves since the last check.
    pub(super) fn check(
        &mut self,
        reports: &[(NodeId, CoreStatus)],
        newest: &Catalog,
    ) -> Result<Vec<Event>, String> {
        let mut events = Vec::new();
        for (node, core) in reports {
            self.check_core(*node, core, newest, &mut events)
                .map_err(|text| format!("node {node} {text}"))?;
        }
        Ok(events)
    }

    fn check_core(
        &mut self,
        node: NodeId,
        status: &CoreStatus,
        newest: &Catalog,
        events: &mut Vec<Event>,
    ) -> Result<(), String> {
        let (cluster, core) = (&self.cluster, status.stages.core.0);
        let Some((runner, _, process)) = cluster.runner_at(node, core as usize) else { return Ok(()) };
        let adopted = runner.members();
        let mut seen =
            self.cores.remove(&(node, core)).filter(|seen| seen.process == process).unwrap_or(Seen {
                process,
                adopted: adopted.revision,
                replicas: BTreeMap::new(),
                remote_terms: BTreeMap::new(),
            });
        cluster.marks().set_if(
            Mark::CatalogsMissed,
            adopted.placement().is_some() && adopted.revision > seen.adopted + 3,
        );
        for shard in (0..cluster.config().shards).map(ShardId) {
            let replica = status.replicas.iter().find(|it| it.shard == shard);
            let (held, before) = (adopted.held_since(shard, node), seen.replicas.remove(&shard));
            if before.map(|it| it.since) != replica.and(held)
                && cluster.has_intact_disk(node)
                && stored_catalog(cluster, node).map_or(0, |it| it.revision) < adopted.revision
            {
                return Err(format!("follows catalog {} before it has stored it", adopted.revision));
            }
            let is_listed_again = newest.held_since(shard, node).is_some_and(|since| held != Some(since));
            if replica.is_some() && is_listed_again && cluster.has_intact_disk(node) {
                return Err(format!("is listed for shard {shard} again, and still has its old replica"));
            }
            match (replica, held) {
                (Some(replica), Some(since)) => {
                    let is_fetching = replica.fetch.is_some();
                    if since > 0 && before.is_none_or(|it| it.since != since) {
                        check_start(cluster, node, replica, since)?;
                        events.push(Event { step: Step::Started, shard, node });
                    } else if since > 0 && is_fetching && before.is_some_and(|it| !it.is_fetching) {
                        events.push(Event { step: Step::Copying, shard, node });
                    }
                    seen.replicas.insert(shard, SeenReplica { since, is_fetching });
                }
                // It may linger while it owes answers.
                (Some(_), None) if before.is_none() && seen.adopted == adopted.revision => {
                    return Err(format!("has started shard {shard}, which its catalog does not list"));
                }
                (Some(_), None) => {
                    seen.replicas.insert(shard, before.unwrap_or_default());
                }
                (None, Some(since)) if before.is_some_and(|it| it.since == since) => {
                    return Err(format!("has deleted shard {shard}, which its catalog lists"));
                }
                (None, _) => events.extend(before.map(|_| Event { step: Step::Deleted, shard, node })),
            }
        }
        // A replica on the other core may have reported a later term than any announcement.
        let other = cluster.runner_at(node, core as usize + 1).map(|it| it.0.members().revision);
        let is_steady = adopted.revision == seen.adopted && other == Some(adopted.revision);
        seen.check_terms(runner.directory(), |shard| is_steady && !adopted.holds(shard, node))?;
        self.cores.insert((node, core), Seen { adopted: adopted.revision, ..seen });
        Ok(())
    }
}

impl Seen {
    fn check_terms(
        &mut self,
        directory: Vec<(ShardId, ShardLeader)>,
        is_remote: impl Fn(ShardId) -> bool,
    ) -> Result<(), String> {
        for (shard, known) in directory {
            if !is_remote(shard) {
                self.remote_terms.remove(&shard);
            } else if self.remote_terms.insert(shard, known.term) > Some(known.term) {
                return Err(format!("returns to an earlier term of shard {shard}: {known:?}"));
            }
        }
        Ok(())
    }
}

/// Checks the first report of an arrived replica in a process.
fn check_start(cluster: &Cluster, node: NodeId, replica: &ReplicaStatus, since: u64) -> Result<(), String> {
    let dir = &cluster.data_dirs(node)[1 + replica.lane.0 as usize];
    let marked = stored_manifest(cluster.machine(node).disk(), dir).map(|it| it.1.revision_of(replica.shard));
    if marked != Some(since) && cluster.has_intact_disk(node) {
        return Err(format!("has started shard {} before its mark {since} is on disk", replica.shard));
    }
    // An empty replica reports the founders as voters, but is none of them.
    let is_empty = replica.configuration.stamp.version == 0 && replica.is_learner;
    // A lagging peer may send a configuration that lacks it, or lists its predecessor.
    let is_unlisted = replica.last_index.0 == 0 && replica.is_learner;
    if !is_empty && !is_unlisted && replica.configuration.revision < since {
        return Err(format!("has a configuration from before its arrival in {since}: {replica:?}"));
    }
    Ok(())
}
