//! The steps of a random run that change the members, among all the faults of [`super::chaos`].
//!
//! Targets reach the nodes late, out of order or never, so a leader may follow an outdated one, and some
//! nodes are activated long after others. Disks may lose data beyond what a group can survive, because safety
//! must hold even then. Progress is expected only if a quorum is left.

use distribkv_base::ids::NodeId;
use distribkv_raft::{Configuration, Member, Raft, Standing, Target};

use super::chaos::Chaos;

/// The number of founders and joining nodes.
const NODES: u32 = 6;

impl Chaos {
    pub(super) fn begin_changes(&mut self) {
        for id in (self.cluster.nodes.len() as u32 + 1..=NODES).map(NodeId) {
            self.cluster.join(id);
            self.cluster.node_mut(id).is_manual = true;
        }
        self.add_target();
    }

    /// Sometimes takes a step of its own. Returns whether it did.
    pub(super) fn change_members(&mut self) -> bool {
        match self.chance.below(200) {
            0 => self.add_target(),
            1..12 => {
                let id = if self.chance.below(2) == 0 { self.likely_leader() } else { self.any_node() };
                let age = self.chance.below(self.targets.len()) * usize::from(self.chance.below(4) == 0);
                let target = self.targets[self.targets.len() - 1 - age].clone();
                self.cluster.act(id, |raft| raft.set_target(target));
            }
            12..22 => self.hurry(),
            22 => {
                self.cluster.cut.clear();
                let down = self.cluster.nodes.values().filter(|node| node.raft.is_none()).map(|node| node.id);
                down.collect::<Vec<_>>().into_iter().for_each(|id| self.cluster.start(id));
            }
            _ => return false,
        }
        true
    }

    fn add_target(&mut self) {
        let mut nodes = self.cluster.ids();
        let mut take =
            |count| (0..count).map(|_| nodes.swap_remove(self.chance.below(nodes.len()))).collect();
        let (count, learners) =
            [(3, 0), (1, 0), (3, 1), (2, 1), (5, 0), (4, 0), (3, 2)][self.targets.len() % 7];
        let revision = self.targets.len() as u64 + 1;
        self.targets.push(Target { revision, voters: take(count), learners: take(learners) });
    }

    /// Runs a few round trips at once, because a change needs many. One node may stay behind.
    fn hurry(&mut self) {
        let slow = NodeId(self.chance.below(2 * NODES as usize) as u32);
        for _ in 0..=self.chance.below(6) {
            self.tick_all();
            for message in std::mem::take(&mut self.cluster.wire) {
                self.cluster.arrive(message);
            }
            for id in self.cluster.ids().into_iter().filter(|id| *id != slow) {
                while self.cluster.complete_write(id) {}
                self.cluster.install(id);
            }
        }
    }

    /// A replica without peers cannot start after a loss. Most runs also keep a quorum, to go on changing.
    pub(super) fn member_may_lose(&mut self, id: NodeId) -> bool {
        let (checks, nodes) = (&self.cluster.checks, &self.cluster.nodes);
        let is_alone = checks.configuration_of(&nodes[&id].disk).members.iter().all(|it| it.node == id);
        let is_spare = self.has_quorum(checks.newest_configuration(nodes), Some(id));
        !is_alone && self.cluster.config.voters != [id] && (is_spare || self.chance.below(30) == 0)
    }

    /// Whether a quorum of the voters is whole, not counting one node.
    fn has_quorum(&self, configuration: &Configuration, without: Option<NodeId>) -> bool {
        let is_whole = |voter: &Member| {
            let disk = &self.cluster.node(voter.node).disk;
            Some(voter.node) != without && disk.is_of(voter) && disk.standing == Standing::Whole
        };
        configuration.voters().filter(is_whole).count() >= configuration.quorum()
    }

    /// Gives all nodes the last target. Returns the nodes that must have every entry in the end.
    pub(super) fn end_changes(&mut self) -> Vec<NodeId> {
        let Some(target) = self.targets.last().cloned() else { return self.cluster.ids() };
        for id in self.cluster.ids() {
            self.cluster.act(id, |raft| raft.set_target(target.clone()));
        }
        // Messages in flight may still complete a change that counts on a lost replica.
        self.cluster.stabilize();
        let (checks, nodes) = (&self.cluster.checks, &self.cluster.nodes);
        let voters = nodes.values().map(|node| (node, checks.configuration_of(&node.disk)));
        let voters = voters.filter(|(node, known)| known.has_voter(node.id, node.disk.replica()));
        let of_voter = voters.map(|(_, known)| known).max_by_key(|known| known.stamp);
        let mut newest = of_voter.into_iter().chain([checks.newest_configuration(nodes)]);
        let has_quorum = of_voter.is_some() && newest.all(|known| self.has_quorum(known, None));
        if has_quorum { [target.voters, target.learners].concat() } else { Vec::new() }
    }

    /// If progress is expected, a leader must report that the last target has settled.
    pub(super) fn check_target_is_met(&mut self, expected: &[NodeId]) {
        let Some(target) = self.targets.last().filter(|_| !expected.is_empty()) else { return };
        if self.settled_revision() != Some(target.revision) {
            let newest =
                super::describe::configuration(self.cluster.checks.newest_configuration(&self.cluster.nodes));
            self.cluster.checks.violation(format!("no progress without faults: {newest} is not {target:?}"));
        }
    }

    /// The latest target that a leader reports as settled.
    pub fn settled_revision(&self) -> Option<u64> {
        self.cluster
            .nodes
            .values()
            .filter_map(|node| node.raft.as_ref().and_then(Raft::settled_revision))
            .max()
    }
}
