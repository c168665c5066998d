//! The invariant of healing: no holder is replaced while it makes progress, and none before `dead_after`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_cluster::members::placement::Row;
use distribkv_shard::CoreStatus;

use super::CHECK_INTERVAL;
use super::faults::Faults;
use crate::executor::WorldTime;
use crate::marks::Mark;
use crate::scenario::Scenario;
use crate::storage::Checked;

/// What a replica has stored.
struct Stored {
    /// Its log, and the bytes of its copy.
    end: (Index, u64),
    at: WorldTime,
    /// The longest time without a change before that.
    pause: Duration,
}

pub(super) struct Replacements {
    pub(super) dead_after: Duration,
    stored: BTreeMap<(ShardId, NodeId), Stored>,
    /// The holders whose replacement is checked.
    condemned: BTreeSet<(ShardId, NodeId)>,
}

fn between(earlier: WorldTime, later: WorldTime) -> Duration {
    Duration::from_micros(later.0.saturating_sub(earlier.0))
}

impl Replacements {
    pub(super) fn new(dead_after: Duration) -> Self {
        Self { dead_after, stored: BTreeMap::new(), condemned: BTreeSet::new() }
    }

    pub(super) fn check(
        &mut self,
        story: &Scenario,
        faults: &Faults,
        reports: &[(NodeId, CoreStatus)],
    ) -> Checked {
        let now = story.world.time();
        for (node, core) in reports {
            for replica in &core.replicas {
                let end = (replica.durable_index, replica.fetch.map_or(0, |it| it.bytes_done));
                let new = Stored { end, at: now, pause: Duration::ZERO };
                let stored = self.stored.entry((replica.shard, *node)).or_insert(new);
                if end > stored.end {
                    (stored.pause, stored.at) = (stored.pause.max(between(stored.at, now)), now);
                }
                stored.end = end;
            }
        }
        let catalog = story.catalog();
        let Some(placement) = catalog.placement() else { return Ok(()) };
        for (group, row) in placement.rows() {
            for node in row.listed().map(|holder| holder.node) {
                let has_failed = placement.has_failed(group, node);
                if (has_failed || placement.is_dead(node)) && self.condemned.insert((group, node)) {
                    story.cluster.marks().set_if(Mark::RunningHolderReplaced, story.cluster.is_up(node));
                    self.check_holder(group, row, node, faults, now).map_err(|reason| {
                        format!("member {node} is replaced in {row:?} of group {group}, {reason}: {faults:?}")
                    })?;
                }
            }
        }
        Ok(())
    }

    fn check_holder(
        &self,
        group: ShardId,
        row: &Row,
        node: NodeId,
        faults: &Faults,
        now: WorldTime,
    ) -> Checked {
        let settled = row.wanted.iter().map(|it| it.node).filter(|it| row.arriving().all(|new| new != *it));
        let others = settled.filter(|it| *it != node && faults.is_sound(*it));
        let cuts: Option<Vec<_>> = others.map(|other| faults.cut_since(node, other)).collect();
        let cut_off_since = cuts.and_then(|cuts| cuts.into_iter().min());
        let since =
            cut_off_since.into_iter().chain(faults.broken_since(node)).min().ok_or("although it works")?;
        // Its last sign of life may be a little older than the fault.
        if between(since, now) + CHECK_INTERVAL < self.dead_after {
            return Err("too early".into());
        }
        let pause = self.stored.get(&(group, node)).map(|it| it.pause.max(between(it.at, now)));
        if cut_off_since.is_none() && pause.is_some_and(|it| it + 2 * CHECK_INTERVAL < self.dead_after) {
            return Err("although it stores entries".into());
        }
        Ok(())
    }
}
