//! Lets the product choose among the replicas of some nodes, as a restore from their directories would. Each
//! node is lost, survives as it is, or has stopped earlier. The history of the run then shows whether:
//! - each shard is chosen or named as lacking;
//! - no chosen replica was unlisted, removed or declared dead by a catalog that these nodes know;
//! - a chosen replica has the entries from before its arrival;
//! - no voter that is still listed has committed more.
//!
//! It only reads reports, so it does not change the run.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use distribkv_base::ids::{Index, NodeId, ShardId, Term};
use distribkv_cluster::members::Catalog;
use distribkv_cluster::members::placement::{CopyRole, CopyRules, ReplicaCopy};
use distribkv_shard::{CoreStatus, ReplicaStatus};

use crate::cluster::Cluster;
use crate::random::Random;

/// The steps between two restores.
const INTERVAL: u64 = 4;
/// The kept states of a node.
const STATES_MAX: usize = 32;

pub(super) struct Survivors {
    cluster: Cluster,
    random: Random,
    steps: u64,
    /// The last state of each node under each of its catalogs.
    states: BTreeMap<NodeId, Vec<Rc<Stopped>>>,
    /// By shard, node and `since`.
    tenures: BTreeMap<(ShardId, NodeId, u64), Tenure>,
    /// The last committed entry of each shard, and one of an earlier term.
    committed: BTreeMap<ShardId, [(Term, Index); 2]>,
    revision: u64,
}

/// A node, if it had stopped at some time.
struct Stopped {
    catalog: Arc<Catalog>,
    copies: BTreeMap<ShardId, ReplicaCopy>,
    /// The last index of each log, unless the disk had faults.
    last_indexes: BTreeMap<ShardId, Index>,
}

/// The time for which one replica was listed.
struct Tenure {
    /// An entry of an earlier term than that of its arrival. No leader promotes it without this entry.
    inherited: Index,
    /// The first seen revision of the catalog without it.
    ended: Option<u64>,
}

impl Survivors {
    pub(super) fn new(cluster: &Cluster) -> Self {
        let (states, tenures, committed) = Default::default();
        Self {
            cluster: cluster.clone(),
            random: Random::new(0),
            steps: 0,
            states,
            tenures,
            committed,
            revision: 0,
        }
    }

    pub(super) fn check(&mut self, reports: &[(NodeId, CoreStatus)], newest: &Catalog) -> Result<(), String> {
        if std::mem::replace(&mut self.revision, newest.revision) != newest.revision {
            self.record_rows(newest);
        }
        self.steps += 1;
        if !self.steps.is_multiple_of(INTERVAL) {
            return Ok(());
        }
        for cores in reports.chunk_by(|a, b| a.0 == b.0) {
            self.record_node(cores);
        }
        let mut survivors = Vec::new();
        for states in self.states.values() {
            match self.random.index(4) {
                0 => survivors.extend(states.last().cloned()),
                1 => survivors.extend(self.random.pick(states).cloned()),
                _ => {}
            }
        }
        self.restore(&survivors).map_err(|text| format!("a restore from survivors {text}"))
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.cluster.config().shards).map(ShardId)
    }

    fn record_rows(&mut self, catalog: &Catalog) {
        for ((shard, node, since), tenure) in &mut self.tenures {
            if catalog.held_since(*shard, *node) != Some(*since) {
                tenure.ended.get_or_insert(catalog.revision);
            }
        }
        for shard in self.shards() {
            for holder in catalog.row(shard).listed() {
                let committed = self.committed.get(&shard).filter(|_| holder.since > 0);
                let tenure =
                    Tenure { inherited: committed.map_or(Index(0), |[_, before]| before.1), ended: None };
                self.tenures.entry((shard, holder.node, holder.since)).or_insert(tenure);
            }
        }
    }

    fn record_node(&mut self, cores: &[(NodeId, CoreStatus)]) {
        let (node, mut stopped) = (cores[0].0, None);
        for (_, core) in cores {
            let Some((runner, ..)) = self.cluster.runner_at(node, core.stages.core.0 as usize) else {
                return;
            };
            let catalog = runner.members();
            let (copies, last_indexes) = Default::default();
            let stopped =
                stopped.get_or_insert(Stopped { catalog: Arc::clone(&catalog), copies, last_indexes });
            if stopped.catalog.revision != catalog.revision {
                return;
            }
            for replica in core.replicas.iter().filter(|it| it.shard.0 < catalog.founding.shards) {
                let Some(copy) = copy_of(node, replica, &catalog) else { continue };
                stopped.copies.insert(replica.shard, copy);
                if self.cluster.has_intact_disk(node) {
                    stopped.last_indexes.insert(replica.shard, replica.last_index);
                }
                let [last, before] = self.committed.entry(replica.shard).or_default();
                if copy.end.0 > last.0 {
                    *before = *last;
                }
                *last = copy.end.max(*last);
            }
        }
        let Some(stopped) = stopped else { return };
        let states = self.states.entry(node).or_default();
        states.pop_if(|last| last.catalog.revision == stopped.catalog.revision);
        if states.len() == STATES_MAX {
            states.remove(0);
        }
        states.push(Rc::new(stopped));
    }

    fn restore(&self, survivors: &[Rc<Stopped>]) -> Result<(), String> {
        let newest = survivors.iter().map(|it| &*it.catalog).max_by_key(|it| it.revision);
        let Some(catalog) = newest.filter(|it| it.placement().is_some()) else { return Ok(()) };
        let mut copies: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (shard, copy) in survivors.iter().flat_map(|it| &it.copies) {
            copies.entry(*shard).or_default().push(*copy);
        }
        let (shards, planted) = (catalog.founding.shards, self.cluster.config().planted);
        let rules = CopyRules {
            catalog: Some(catalog),
            shards,
            allows_outdated: false,
            allows_damaged: false,
            planted,
        };
        // The first rows may list a member that was removed just before.
        let is_gone =
            |node| catalog.member(node).is_none() || catalog.placement().is_some_and(|it| it.is_dead(node));
        let choice = rules.choose(&copies);
        for shard in self.shards() {
            let holders: Vec<_> = survivors.iter().filter(|it| it.copies.contains_key(&shard)).collect();
            let chosen = choice.ranked.get(&shard).map(|ranked| holders[ranked[0]]);
            if chosen.is_none() && !choice.lacking.values().flatten().any(|it| *it == shard) {
                return Err(format!("omits shard {shard} silently"));
            }
            let tenure_of = |copy: &ReplicaCopy| self.tenures.get(&(shard, copy.node, copy.mark?));
            let taken = chosen.map(|it| it.copies[&shard]);
            if let Some((stopped, tenure)) = chosen.zip(taken.as_ref().and_then(tenure_of)) {
                if tenure.ended.is_some_and(|ended| ended <= catalog.revision)
                    || is_gone(stopped.copies[&shard].node)
                {
                    return Err(format!("takes an outdated copy of shard {shard}: {taken:?}"));
                }
                if stopped.last_indexes.get(&shard).is_some_and(|last| *last < tenure.inherited) {
                    return Err(format!("takes a partial copy of shard {shard}: {taken:?}"));
                }
            }
            for copy in holders.iter().map(|it| &it.copies[&shard]).filter(|it| it.role == CopyRole::Voter) {
                let is_listed = tenure_of(copy).is_some_and(|it| it.ended.is_none());
                if is_listed && !is_gone(copy.node) && taken.is_none_or(|taken| taken.end.1 < copy.end.1) {
                    return Err(format!("takes {taken:?} for shard {shard}, in place of {copy:?}"));
                }
            }
        }
        Ok(())
    }
}

/// The committed part of a replica. `replica_checks` verifies that its mark is its `since`.
fn copy_of(node: NodeId, replica: &ReplicaStatus, adopted: &Catalog) -> Option<ReplicaCopy> {
    let role = match (replica.is_whole, replica.is_learner) {
        (false, _) => CopyRole::Forgetful,
        (true, true) => CopyRole::NonVoter,
        (true, false) => CopyRole::Voter,
    };
    let mark = Some(adopted.held_since(replica.shard, node)?);
    let end = (replica.commit_term?, replica.commit_index);
    Some(ReplicaCopy { node, directory: None, mark, role, is_lane_damaged: false, end })
}
