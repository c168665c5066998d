//! What an operator should know about the redundancy of a cluster, in words. Pure.

use std::collections::{BTreeMap, BTreeSet};

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::MemberState;
use distribkv_cluster::members::placement::{Obstacle, Placement, Plan, Purpose, Verdict, Verdicts};

use super::placement_view::PlacementView;

/// The most shards that a line names.
const SHARDS_NAMED_MAX: usize = 8;

impl PlacementView<'_> {
    pub(super) fn warnings(&self, verdicts: &Verdicts<'_>) -> Vec<String> {
        let cut = verdicts.links.cut().map(|(one, other)| Obstacle::Cut(one, other).to_string());
        let mut warnings: Vec<_> = cut.chain(self.lost_votes(verdicts, |it| !it.makes_progress())).collect();
        let (Some(placement), Some(plan)) = (self.catalog.placement(), self.plan) else { return warnings };
        for id in self.catalog.full_members() {
            let remove = format!("or run `kvctl member remove {id}`");
            warnings.extend(match (placement.is_dead(id), placement.lists(id)) {
                (true, true) => {
                    Some(format!("member {id} is dead, and not all of its replicas are replaced yet"))
                }
                (true, false) => Some(format!("member {id} is dead and replaced; start it, {remove}")),
                _ if !verdicts.is_lost(id) => None,
                _ => Some(format!("member {id} does not work, and is replaced; repair it, {remove}")),
            });
        }
        let is_blocked = |obstacle: &Option<Obstacle>| obstacle.is_some_and(|it| !it.is_transient());
        let drains = plan.moves.iter().filter(|(step, it)| step.purpose == Purpose::Drain && is_blocked(it));
        let leaving: BTreeSet<_> = drains.flat_map(|(step, _)| &step.from).collect();
        for member in self.catalog.listed().filter(|it| leaving.contains(&it.id) && !placement.is_paused) {
            let is_replaced = self.catalog.listed().any(|new| new.replaces == Some(member.id.0));
            if member.state == MemberState::Leaving && !is_replaced && !self.is_down(member.id) {
                let id = member.id;
                warnings
                    .push(format!("member {id} cannot leave; `kvctl member cancel-removal {id}` keeps it"));
            }
        }
        warnings.extend(self.missing_spares(placement, plan, verdicts));
        warnings
    }

    /// One line for each member that runs, and each chosen reason for which its votes do not count.
    pub(super) fn lost_votes(
        &self,
        verdicts: &Verdicts<'_>,
        is_chosen: impl Fn(Verdict) -> bool,
    ) -> Vec<String> {
        let mut lost = BTreeMap::<(NodeId, Verdict), Vec<u32>>::new();
        for group in (0..=self.catalog.founding.shards).map(ShardId) {
            for found in verdicts.lost_votes(group, &self.catalog.row(group)) {
                lost.entry(found).or_default().push(group.0);
            }
        }
        // The state of a new member already says that it catches up.
        let is_voter = |node| self.catalog.member(node).is_some_and(|it| it.state == MemberState::Voter);
        lost.retain(|(node, it), _| {
            is_chosen(*it) && *it != Verdict::Down && (is_voter(*node) || !it.makes_progress())
        });
        let line = |((node, verdict), groups): ((NodeId, Verdict), Vec<u32>)| {
            format!("member {node} {verdict}, so it does not count in {}", self.names_of(&groups))
        };
        lost.into_iter().map(line).collect()
    }

    fn names_of(&self, rows: &[u32]) -> String {
        let (shards, shared): (Vec<u32>, Vec<u32>) =
            rows.iter().partition(|it| **it < self.catalog.founding.shards);
        let numbers: Vec<_> = shards.iter().map(ToString::to_string).collect();
        let shards = match numbers.len() {
            0 => None,
            1 => Some(format!("shard {}", numbers[0])),
            count if count > SHARDS_NAMED_MAX => Some(format!("{count} shards")),
            _ => Some(format!("shards {}", numbers.join(","))),
        };
        Vec::from_iter(shards.into_iter().chain(shared.first().map(|_| "the shared groups".into())))
            .join(" and ")
    }

    /// The members whose replicas no other one could take over.
    fn missing_spares(&self, placement: &Placement, plan: &Plan, verdicts: &Verdicts<'_>) -> Vec<String> {
        let (mut warnings, mut named) = (Vec::new(), BTreeSet::new());
        let alive = || self.catalog.full_members().filter(|it| !placement.is_dead(*it));
        // A node without a leader of the system group may itself be cut off.
        let replicas = placement.replicas.count().filter(|_| self.leader(None).is_some());
        for id in alive().filter(|it| replicas.is_some() && self.is_down(*it)) {
            if !placement.is_in_lost_zone(id, self.catalog, verdicts) {
                if plan.irreplaceable.contains(&id) || Some(alive().count()) <= replicas {
                    warnings.push(format!("member {id} is down, and no other can take over its replicas"));
                }
            } else if named.insert(self.zone(id)) {
                warnings.push(format!(
                    "zone {} is down, so the replicas of its members are not replaced; start them, or see \
                     tuning/recovery/lost-zone.md",
                    self.zone(id)
                ));
            }
        }
        for id in plan.irreplaceable.iter().filter(|it| !self.is_down(**it)) {
            let zone = self.zone(*id);
            if named.insert(zone) {
                let others = if zone.is_empty() { "the others".to_owned() } else { format!("zone {zone}") };
                let neighbours = self.catalog.full_members().filter(|it| self.zone(*it) == zone && it != id);
                let remedy = |it| match self.is_down(it) {
                    true => Some(format!("start member {it}, or ")),
                    false => (!verdicts.is_working(it)).then(|| format!("repair member {it}, or ")),
                };
                let start = neighbours.filter_map(remedy).next().unwrap_or_default();
                let advice = format!("{start}add a member or disk space");
                warnings.push(format!("{others} could not take over the replicas of member {id}; {advice}"));
            }
        }
        warnings
    }
}
