//! The checks of what the groups can do, given the faults.

use std::collections::BTreeSet;

use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_cluster::members::Catalog;
use distribkv_cluster::members::placement::Replicas;
use distribkv_cluster::place::{etcd_group, system_group};
use distribkv_edge::members::StopCheck;
use distribkv_env::Env;
use distribkv_env::signal::answer;
use distribkv_shard::route::call::Request;
use distribkv_state::kv::{Command, Previous, Write};

use super::{ELECTION, Run};
use crate::disk::Crash;
use crate::marks::Mark;
use crate::scenario::LONG;
use crate::storage::Checked;

/// The election timeouts after which the members know of a cut link.
const CUT_KNOWN_AFTER: u32 = 5;

/// Whether one of these voters reaches a quorum of all `count`.
fn have_quorum(voters: &[NodeId], count: usize, are_linked: impl Fn(NodeId, NodeId) -> bool) -> bool {
    voters.iter().any(|leader| 2 * voters.iter().filter(|it| are_linked(*leader, **it)).count() > count)
}

impl Run {
    /// The groups that take the calls of these checks.
    fn groups(&self) -> Vec<ShardId> {
        let shards = self.story.cluster.config().shards;
        self.story.cluster.groups().into_iter().filter(|it| *it != etcd_group(shards)).collect()
    }

    /// Whether a change at a node succeeds.
    fn writes(&self, node: NodeId, group: ShardId) -> bool {
        let key = if group.0 < self.story.cluster.config().shards {
            self.story.key_of(group, "")
        } else {
            "-".into()
        };
        let write = Write::Delete { key, if_mod_revision: None, return_previous: Previous::Omit };
        let request = Request::Command(Command::Write { id: None, write });
        matches!(
            self.story.finish(self.story.cluster.call(node.into(), group, request, ELECTION), LONG),
            Some(Ok(_))
        )
    }

    /// Whether the voters without a fault of their own have a quorum.
    fn must_serve(&self, group: ShardId) -> bool {
        let mut voters = self.story.cluster.newest_voters(group);
        let count = voters.len();
        // A wiped member regains its vote only from a leader.
        let is_whole =
            |node| self.story.replica_of(group, node).is_some_and(|it| it.is_whole && !it.is_learner);
        voters.retain(|it| self.faults.is_sound(*it) && is_whole(*it));
        have_quorum(&voters, count, |one, other| self.faults.are_linked(one, other))
    }

    /// Beside one cut link, every member has to reach every leader.
    pub(super) fn check_calls(&self) -> Checked {
        for group in self.groups().into_iter().filter(|it| self.must_serve(*it)) {
            let mut nodes = self.story.cluster.nodes().into_iter().filter(|it| self.faults.is_sound(*it));
            if let Some(node) = nodes.find(|it| !self.writes(*it, group)) {
                return Err(format!("member {node} cannot write to group {group}\n{}", self.describe()));
            }
        }
        Ok(())
    }

    /// The voters that store a new entry. `None`: the group takes none.
    fn storing_voters(&self, group: ShardId) -> Option<Vec<NodeId>> {
        let leader = self.story.leader_of(group).filter(|it| self.writes(*it, group))?;
        let replica = self.story.replica_of(group, leader)?;
        self.story.pass(ELECTION / 2);
        let end = |node| self.story.replica_of(group, node).map_or(Index(0), |it| it.durable_index);
        let voters = replica.configuration.voters().map(|it| it.node);
        Some(
            voters
                .filter(|it| end(*it) >= replica.commit_index && self.faults.are_linked(leader, *it))
                .collect(),
        )
    }

    pub(super) fn check_groups(&self) -> Checked {
        let catalog = self.story.catalog();
        let has_controller = self.must_serve(system_group(catalog.founding.shards));
        for group in self.groups().into_iter().filter(|it| self.must_serve(*it)) {
            let fails = |what: String| Err(format!("group {group} {what}\n{}", self.describe()));
            let Some(storing) = self.storing_voters(group) else { return fails("takes no write".into()) };
            let lacking = catalog.target_of(group).voters.into_iter().filter(|it| !storing.contains(it));
            for node in lacking.filter(|_| has_controller) {
                if let Some(spare) = self.spare_for(&catalog, group, node, &storing) {
                    return fails(format!("lacks the vote of {node}, which member {spare} could replace"));
                } else if self.faults.is_sound(node) && self.faults.is_one_link() {
                    return fails(format!("has a leader without a link to {node}"));
                }
            }
        }
        if self.faults.cut_links() <= 1 { self.check_calls() } else { Ok(()) }
    }

    /// A member that the layout, and the links, allow in the place of a holder that does not work.
    fn spare_for(
        &self,
        catalog: &Catalog,
        group: ShardId,
        node: NodeId,
        storing: &[NodeId],
    ) -> Option<NodeId> {
        let (cluster, row) = (&self.story.cluster, catalog.row(group));
        let is_reached = |it: NodeId| storing.iter().any(|holder| self.faults.are_linked(*holder, it));
        // Of five holders, each may lack a link to another one.
        if catalog.placement()?.replicas == Replicas::Five && self.faults.is_sound(node) && is_reached(node) {
            return None;
        }
        let in_zone = |zone: String| {
            row.wanted
                .iter()
                .filter(|it| it.node != node && !zone.is_empty() && cluster.zone(it.node) == zone)
                .count()
        };
        let zones: BTreeSet<_> = cluster.nodes().into_iter().map(|it| cluster.zone(it)).collect();
        let is_alone =
            cluster.nodes().into_iter().all(|it| it == node || cluster.zone(it) != cluster.zone(node));
        cluster.nodes().into_iter().filter(|_| !is_alone || zones.len() > 3).find(|it| {
            self.faults.is_sound(*it) && !row.wants(*it) && in_zone(cluster.zone(*it)) == 0 && is_reached(*it)
        })
    }

    /// Asks a random member, and checks a permission against the faults.
    pub(super) fn may_stop(&mut self, members: &BTreeSet<NodeId>) -> Checked<bool> {
        let (at, (sender, receiver), asked) = (self.any_node(), answer(), members.clone());
        let (cluster, world) = (&self.story.cluster, &self.story.world);
        let (Some((env, store)), Some(process)) = (cluster.store(at.into()), world.process_of(at)) else {
            return Ok(false);
        };
        world.spawn(process, async move {
            let check = StopCheck {
                env: &env,
                store: &store,
                election: ELECTION,
                deadline: env.now() + 4 * ELECTION,
            };
            sender.send(check.run(&asked).await.is_ok_and(|(risks, _)| risks.is_empty()));
        });
        let began = world.time();
        let is_allowed = self.story.finish(receiver, LONG) == Some(true);
        cluster.marks().set(if is_allowed { Mark::StopAllowed } else { Mark::StopRefused });
        let may_seem_linked = |one, other| {
            self.faults.cut_since(one, other).is_none_or(|at| began < at + ELECTION * CUT_KNOWN_AFTER)
        };
        cluster.check_invariants().map_err(|violation| violation.to_string())?;
        for group in cluster.groups().into_iter().filter(|_| is_allowed) {
            let voters = cluster.newest_voters(group);
            let counts = |node: &NodeId| {
                let replica = self.story.replica_of(group, *node);
                !self.faults.is_lost(*node)
                    && replica.is_some_and(|it| it.is_whole && it.durable_index > Index(0))
            };
            let staying: Vec<_> =
                voters.iter().copied().filter(|it| counts(it) && !members.contains(it)).collect();
            if voters.iter().any(|it| members.contains(it))
                && !have_quorum(&staying, voters.len(), may_seem_linked)
            {
                return Err(format!(
                    "{members:?} may stop, but group {group} needs them\n{}",
                    self.describe()
                ));
            }
        }
        Ok(is_allowed)
    }

    /// Stops some members if that is allowed. Each group that has served has to continue.
    pub(super) fn stop_members(&mut self) -> Checked {
        let serving: Vec<_> =
            self.groups().into_iter().filter(|it| self.storing_voters(*it).is_some()).collect();
        let members = self.any_members();
        if !self.may_stop(&members)? {
            return Ok(());
        }
        for node in members.iter().filter(|it| self.story.cluster.is_running(**it)) {
            self.story.cluster.crash(*node, Crash::Process);
        }
        for group in serving {
            let serves = |_| {
                self.story.leader_of(group).is_some_and(|leader| self.writes(leader, group)) || {
                    self.story.pass(ELECTION);
                    false
                }
            };
            if !(0..10).any(serves) {
                return Err(format!("group {group} ends with the stop of {members:?}\n{}", self.describe()));
            }
        }
        Ok(())
    }
}
