//! The placement as an operator sees it: holders, moves, and what each move waits for. Pure.

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_client::wire::v1;
use distribkv_client::wire::v1::placement_move::State;
use distribkv_cluster::members::placement::{
    Announcements, Holder, Move, Obstacle, Plan, Row, Verdict, Verdicts, shard_bytes,
};
use distribkv_cluster::members::{Catalog, Member, MemberState};
use distribkv_cluster::place::system_group;
use distribkv_env::metrics::Metric;

use crate::scope::source::NodeView;

/// No move begins or ends in this state.
const NO_CONTROLLER: &str = "the system group has no leader";

/// What one node knows about the placement.
pub(crate) struct PlacementView<'a> {
    pub(crate) catalog: &'a Catalog,
    /// `None` without placement.
    pub(crate) plan: Option<&'a Plan>,
    pub(crate) announced: &'a Announcements,
    /// The leader of a group, if it serves.
    pub(crate) leader_of: &'a dyn Fn(ShardId) -> Option<NodeId>,
    /// The reports of the nodes. Without them, the moves show no progress.
    pub(crate) nodes: &'a [NodeView],
    /// The member that a dry run adds, and its zone.
    pub(crate) added: Option<(NodeId, &'a str)>,
}

fn ids(holders: &[Holder]) -> Vec<u32> {
    holders.iter().map(|holder| holder.node.0).collect()
}

impl PlacementView<'_> {
    pub(crate) fn describe(&self, own: NodeId) -> v1::PlacementResponse {
        let (placement, sizes) = (self.catalog.placement(), shard_bytes(self.announced));
        let size = |shard: Option<ShardId>| shard.and_then(|it| sizes.get(&it)).copied().unwrap_or(0);
        let verdicts = &Verdicts::new(self.catalog, self.announced);
        let groups = (0..self.catalog.founding.shards).map(|it| Some(ShardId(it))).chain([None]);
        let outcome = self.plan.map(|plan| &plan.outcome).into_iter();
        let mut planned = outcome.flat_map(|it| it.shards().map(|(_, row)| row).chain([it.shared()]));
        let (mut shards, mut moves) = (Vec::new(), Vec::new());
        for shard in groups {
            let row = self.catalog.row(self.group(shard));
            // A derived row lists the learners as leaving.
            let is_moving = placement.is_some() && row.is_moving();
            if is_moving {
                moves.push(self.begun_move(shard, &row, size(shard), verdicts));
            }
            shards.push(v1::PlacementRow {
                holders: ids(&row.wanted),
                leaving: if is_moving { ids(&row.leaving) } else { Vec::new() },
                planned: ids(&planned.next().unwrap_or(&row).wanted),
                leader: self.leader(shard).map_or(0, |leader| leader.0),
                bytes: size(shard),
            });
        }
        let shared = shards.pop();
        for (step, obstacle) in self.plan.into_iter().flat_map(|plan| &plan.moves) {
            moves.push(self.planned_move(step, *obstacle, size(step.shard)));
        }
        let mut pending: Vec<_> = self.catalog.listed().filter_map(|it| self.pending_member(it)).collect();
        pending.extend(self.lost_votes(verdicts, |_| true));
        pending.extend(self.pending_leaders(&shards, moves.is_empty(), verdicts));
        let replicas = placement.and_then(|it| it.replicas.count()).unwrap_or(0) as u32;
        v1::PlacementResponse {
            node_id: own.0,
            revision: self.catalog.revision,
            placed: placement.is_some(),
            settings: Some(v1::PlacementSettings {
                replicas: Some(replicas),
                dead_after_ms: placement.map(|it| it.dead_after().as_millis() as u64),
            }),
            paused: placement.is_some_and(|it| it.is_paused),
            members: self.catalog.listed().map(|it| self.member(it, verdicts)).collect(),
            survival: Some(self.survival()),
            settled: moves.is_empty() && pending.is_empty(),
            shards,
            shared,
            moves,
            pending,
            warnings: self.warnings(verdicts),
        }
    }

    /// What the cluster survives after all moves.
    pub(crate) fn survival(&self) -> v1::Survival {
        if let Some(Plan { survival, .. }) = self.plan {
            return v1::Survival { members: survival.members, zone: survival.zone };
        }
        let added = self.added.and_then(|(id, _)| self.catalog.member(id)).filter(|it| !it.is_learner);
        let staying =
            self.catalog.full_members().filter(|id| added.is_none_or(|it| it.replaces != Some(id.0)));
        let zones: Vec<_> = staying.chain(added.map(|it| it.id)).map(|id| self.zone(id)).collect();
        let verdicts = Verdicts::new(self.catalog, self.announced);
        let lost_in = |group| {
            let row = self.catalog.row(ShardId(group));
            verdicts.lost_votes(ShardId(group), &row).filter(|(_, it)| *it != Verdict::Down).count()
        };
        let lost = (0..=self.catalog.founding.shards).map(lost_in).max().unwrap_or(0);
        let spare = (zones.len().saturating_sub(1) / 2).saturating_sub(lost);
        let may_fail =
            |zone: &&str| !zone.is_empty() && zones.iter().filter(|it| *it == zone).count() <= spare;
        v1::Survival { members: spare as u32, zone: zones.iter().all(may_fail) }
    }

    fn group(&self, shard: Option<ShardId>) -> ShardId {
        shard.unwrap_or(system_group(self.catalog.founding.shards))
    }

    /// `None` stands for the system group.
    pub(super) fn leader(&self, shard: Option<ShardId>) -> Option<NodeId> {
        (self.leader_of)(self.group(shard))
    }

    /// The zone of a member. Empty: none, or unknown.
    pub(crate) fn zone(&self, node: NodeId) -> &str {
        if let Some((_, zone)) = self.added.filter(|(added, _)| *added == node) {
            return zone;
        }
        let stored = self.catalog.placement().and_then(|placement| placement.site(node));
        stored.or(self.announced.get(&node).map(|it| &it.site)).map_or("", |site| &site.zone)
    }

    /// Before the finalization there are no announcements, and no member counts as down.
    pub(super) fn is_down(&self, node: NodeId) -> bool {
        !self.announced.is_empty() && !self.announced.contains_key(&node)
    }

    fn has_room(&self, node: NodeId) -> bool {
        self.announced.get(&node).is_some_and(|it| it.room_bytes > 0)
    }

    fn member(&self, member: &Member, verdicts: &Verdicts<'_>) -> v1::PlacementMember {
        v1::PlacementMember {
            node_id: member.id.0,
            name: member.name.clone(),
            zone: self.zone(member.id).into(),
            state: self.catalog.state_name(member).into(),
            down: self.catalog.has_started(member) && self.is_down(member.id),
            dead: verdicts.is_lost(member.id),
        }
    }

    fn begun_move(
        &self,
        shard: Option<ShardId>,
        row: &Row,
        bytes: u64,
        verdicts: &Verdicts<'_>,
    ) -> v1::PlacementMove {
        let copied = |node| self.copied_bytes(shard?, node, bytes);
        let bytes_done = row.arriving().filter_map(copied).fold(0, u64::saturating_add);
        let reason = self.why_stuck(shard, row, verdicts);
        v1::PlacementMove {
            shard: shard.map(|shard| shard.0),
            sources: ids(&row.leaving),
            destinations: row.arriving().map(|node| node.0).collect(),
            state: if reason.is_some() { State::Stuck } else { State::Running }.into(),
            purpose: String::new(),
            reason: reason.unwrap_or_default(),
            bytes_done,
            // A merge may shrink the leader's tables during the copy.
            bytes_total: bytes.saturating_mul(row.arriving().count() as u64).max(bytes_done),
        }
    }

    /// A member has one arrival at a time, so the bytes that it fetches are those of this shard.
    fn copied_bytes(&self, shard: ShardId, node: NodeId, bytes: u64) -> Option<u64> {
        let summary = self.nodes.iter().find(|it| it.id == node.0)?.summary.as_ref()?;
        match summary.replicas.iter().find(|replica| replica.shard == shard.0) {
            Some(replica) if replica.fetched_percent.is_none() => (replica.applied > 0).then_some(bytes),
            _ => summary.totals.get(Metric::FetchedBytes.name()).copied(),
        }
    }

    fn why_stuck(&self, shard: Option<ShardId>, row: &Row, verdicts: &Verdicts<'_>) -> Option<String> {
        if self.leader(None).is_none() {
            return Some(NO_CONTROLLER.into());
        }
        let full = row.arriving().find(|it| !self.has_room(*it) && !self.is_down(*it)).map(Obstacle::NoRoom);
        let obstacle = verdicts.obstacle_of_move(self.group(shard), row, self.leader(shard));
        let is_explained = matches!(obstacle, None | Some(Obstacle::Faulty(..)));
        Some(full.filter(|_| is_explained).or(obstacle)?.to_string())
    }

    fn planned_move(&self, step: &Move, obstacle: Option<Obstacle>, bytes: u64) -> v1::PlacementMove {
        let (state, reason) = match obstacle {
            Some(obstacle) if !obstacle.is_transient() => (State::Blocked, obstacle.to_string()),
            _ if self.leader(None).is_none() => (State::Blocked, NO_CONTROLLER.into()),
            // The member of a dry run has adopted nothing.
            Some(Obstacle::Behind(_)) if self.added.is_some() => (State::Planned, String::new()),
            _ => (State::Planned, obstacle.map(|it| it.to_string()).unwrap_or_default()),
        };
        v1::PlacementMove {
            shard: step.shard.map(|shard| shard.0),
            sources: step.from.iter().map(|node| node.0).collect(),
            destinations: step.to.iter().map(|node| node.0).collect(),
            state: state.into(),
            purpose: step.purpose.name().into(),
            reason,
            bytes_done: 0,
            bytes_total: bytes.saturating_mul(step.to.len() as u64),
        }
    }

    /// A change of a member that needs no further command, and may lead to moves.
    fn pending_member(&self, member: &Member) -> Option<String> {
        let (id, state) = (member.id, member.state.name());
        let announced = self.announced.get(&id);
        match member.state {
            MemberState::Learner | MemberState::Removed => None,
            MemberState::Joining if !self.catalog.has_started(member) && announced.is_none() => None,
            MemberState::Voter => (self.catalog.placement()?.site(id) != Some(&announced?.site))
                .then(|| format!("the zone of member {id} is not recorded yet")),
            MemberState::Joining | MemberState::Promoting if self.is_down(id) => {
                Some(format!("member {id} is {state}, but down"))
            }
            MemberState::Joining | MemberState::Promoting | MemberState::Leaving => {
                Some(format!("member {id} is {state}"))
            }
        }
    }

    fn pending_leaders(
        &self,
        shards: &[v1::PlacementRow],
        have_moves_ended: bool,
        verdicts: &Verdicts<'_>,
    ) -> Vec<String> {
        let mut pending = Vec::from_iter(self.leader(None).is_none().then(|| NO_CONTROLLER.to_owned()));
        for (shard, row) in shards.iter().enumerate() {
            if row.leader == 0 {
                pending.push(format!("shard {shard} has no leader"));
            } else if let Some(placement) = self.catalog.placement().filter(|_| have_moves_ended) {
                let preferred = if placement.is_paused { row.holders[0] } else { row.planned[0] };
                // A member that is down, stalled or full takes no leadership, nor one that lacks more links.
                let lack = |node| verdicts.links.lack(NodeId(node), &self.catalog.row(ShardId(shard as u32)));
                let is_awaited = row.leader != preferred
                    && self.has_room(NodeId(preferred))
                    && verdicts
                        .of(ShardId(shard as u32), NodeId(preferred))
                        .is_none_or(Verdict::makes_progress)
                    && lack(preferred) <= lack(row.leader);
                if is_awaited || row.holders[0] != preferred {
                    pending.push(format!("the leadership of shard {shard} passes to member {preferred}"));
                }
            }
        }
        pending
    }
}
