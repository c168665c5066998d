//! The placement in the metrics and on the status page.

use std::sync::Arc;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_client::wire::v1;
use distribkv_client::wire::v1::placement_move::State;
use distribkv_cluster::members::placement::{Obstacle, Placement, Verdicts};
use distribkv_env::Env;
use distribkv_env::metrics::summary::SHARDS_LISTED;
use distribkv_env::metrics::{Metric, Readings};
use serde_json::{Value, json};

use crate::keyspace::{Identity, Store};
use crate::scope::Scope;
use crate::scope::placement_view::PlacementView;
use crate::scope::recent_plan::LazyPlan;

/// What this node knows about a placed cluster. Using it may compute the plan, so that must be offloaded.
pub(super) struct Placed {
    identity: Identity,
    recent: Arc<LazyPlan>,
    /// The serving leader of each group, up to the system group.
    leaders: Vec<Option<NodeId>>,
}

impl Placed {
    /// `None` without placement.
    pub(super) fn read<E: Env, S: Store>(scope: &Scope<E, S>) -> Option<Self> {
        let (recent, identity) = (scope.recent_plan()?, scope.store().identity());
        let known = (0..=identity.system_group().0).map(|group| scope.store().leader(ShardId(group)));
        let leaders = known.map(|it| if it.is_serving { it.leader } else { None }).collect();
        Some(Self { identity, recent, leaders })
    }

    /// The field `placement` of `/status.json`.
    pub(super) fn to_json(&self) -> Value {
        let described = self.describe();
        let row = |(group, row): (u32, &v1::PlacementRow)| {
            let arriving: Vec<_> =
                self.recent.catalog.row(ShardId(group)).arriving().map(|it| it.0).collect();
            let leader = (row.leader != 0).then_some(row.leader);
            json!({ "holders": row.holders, "arriving": arriving, "leaving": row.leaving, "leader": leader })
        };
        let step = |it: &v1::PlacementMove| {
            json!({
                "shard": it.shard, "from": it.sources, "to": it.destinations,
                "state": state_name(it), "reason": it.reason,
            })
        };
        let zones = described.members.iter().map(|it| (it.node_id.to_string(), it.zone.as_str()));
        json!({
            "replicas": self.replicas(),
            "is_paused": described.paused,
            "zones": zones.collect::<Value>(),
            "shards_listed": SHARDS_LISTED,
            "shards": (0..).zip(&described.shards).map(row).collect::<Value>(),
            "shared": described.shared.as_ref().map(|it| row((self.identity.shards, it))),
            "moves": described.moves.iter().map(step).collect::<Value>(),
        })
    }

    fn placement(&self) -> &Placement {
        self.recent.catalog.placement().expect("only a placed cluster has a plan")
    }

    fn replicas(&self) -> usize {
        self.placement().replicas.count().unwrap_or(self.recent.catalog.full_members().count())
    }

    fn leader_of(&self, group: ShardId) -> Option<NodeId> {
        self.leaders[group.0 as usize]
    }

    fn describe(&self) -> v1::PlacementResponse {
        let view = PlacementView {
            catalog: &self.recent.catalog,
            plan: self.recent.plan(),
            announced: &self.recent.announced,
            leader_of: &|group| self.leader_of(group),
            nodes: &[],
            added: None,
        };
        view.describe(self.identity.node)
    }

    fn degraded_shards(&self) -> usize {
        let verdicts = self.verdicts();
        self.placement().shards().filter(|(shard, row)| verdicts.is_degraded(*shard, row)).count()
    }

    fn dead_members(&self) -> usize {
        let verdicts = self.verdicts();
        self.recent.catalog.full_members().filter(|it| verdicts.is_lost(*it)).count()
    }

    fn verdicts(&self) -> Verdicts<'_> {
        Verdicts::new(&self.recent.catalog, &self.recent.announced)
    }
}

/// Adds the metrics of the placement, which are all 0 without one.
pub(super) fn measure(placed: Option<&Placed>, readings: &mut Readings) {
    let placement = placed.map(Placed::placement);
    let rows = placement.into_iter().flat_map(|it| it.shards().map(|(_, row)| row).chain([it.shared()]));
    readings.add(Metric::PlacementRevision, &[], rows.map(|row| row.revision).max().unwrap_or(0));
    readings.add(Metric::PlacementReplicas, &[], placed.map_or(0, Placed::replicas) as u64);
    readings.add(Metric::PlacementPaused, &[], placement.is_some_and(|it| it.is_paused).into());
    // Only the controller's view counts. A node that is cut off takes all others for down.
    let controller = placed.filter(|it| it.leader_of(it.identity.system_group()) == Some(it.identity.node));
    readings.add(Metric::ShardsDegraded, &[], controller.map_or(0, Placed::degraded_shards) as u64);
    let irreplaceable = controller.and_then(|it| it.recent.plan()).map_or(0, |plan| plan.irreplaceable.len());
    readings.add(Metric::MembersIrreplaceable, &[], irreplaceable as u64);
    readings.add(Metric::MembersDead, &[], controller.map_or(0, Placed::dead_members) as u64);
    let moves = controller.map(|it| it.describe().moves).unwrap_or_default();
    let count = |state| moves.iter().filter(|it| state_name(it) == state).count() as u64;
    readings.add(Metric::PlacementMoves, &["running"], count("running"));
    readings.add(Metric::PlacementMoves, &["waiting"], count("waiting"));
    readings.add(Metric::PlacementMoves, &["blocked"], count("blocked") + count("stuck"));
}

fn state_name(step: &v1::PlacementMove) -> &'static str {
    match step.state() {
        State::Running => "running",
        State::Stuck => "stuck",
        // An operator's pause is no fault.
        State::Blocked if step.reason != Obstacle::Paused.to_string() => "blocked",
        State::Blocked | State::Planned => "waiting",
    }
}
