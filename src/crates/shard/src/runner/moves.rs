//! Deletes the replicas of the shards that leave this core, and prepares the lanes for those that arrive.
//!
//! ```text
//! another `since`, or none ─► the replica stops ─► its tasks end ─► the mark is durable ─► the next starts
//! ```
//!
//! The catalog is stored before, so a start after a crash takes the same steps: see
//! [`shard_marks`](distribkv_log::metadata::shard_marks).
//!
//! Invariants:
//! - A replica stops in the call that adopts the catalog. Only an unlisted one that still owes answers
//!   *lingers*. Its core announces no catalog meanwhile, so no move lists the node again.
//! - A shard has one mark under way.

use std::collections::BTreeMap;

use distribkv_base::ids::{LaneId, ShardId};
use distribkv_cluster::members::Catalog;
use distribkv_env::Env;

use super::Runner;
use crate::route::groups::holdings;
use crate::runner_config::Config;

/// The state of each native shard that belongs on this core if the node holds it.
pub(super) struct Slots(BTreeMap<ShardId, Slot>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Slot {
    /// The lane is prepared for this result of [`Catalog::held_since`].
    Ready(Option<u64>),
    Marking,
}

impl Slots {
    /// The state after recovery, which has followed the catalog.
    pub(super) fn new(config: &Config, lanes: impl Iterator<Item = LaneId>) -> Self {
        let catalog = config.members.get();
        let shards = lanes.flat_map(|lane| holdings(config.node(), lane, &config.layout, &catalog).since);
        Self(shards.map(|(shard, since)| (shard, Slot::Ready(since))).collect())
    }

    pub(super) fn is_marking(&self, shard: ShardId) -> bool {
        self.0.get(&shard) == Some(&Slot::Marking)
    }

    pub(super) fn is_any_marking(&self) -> bool {
        self.0.values().any(|slot| *slot == Slot::Marking)
    }

    /// Begins to mark the shards that have come or gone, and returns them with their new `since`.
    fn follow(
        &mut self,
        lingering: &[ShardId],
        held_since: impl Fn(ShardId) -> Option<u64>,
    ) -> BTreeMap<ShardId, Option<u64>> {
        let mut moved = BTreeMap::new();
        for (shard, slot) in &mut self.0 {
            let since = held_since(*shard);
            if matches!(*slot, Slot::Ready(before) if before != since) && !lingering.contains(shard) {
                *slot = Slot::Marking;
                moved.insert(*shard, since);
            }
        }
        moved
    }
}

impl<E: Env> Runner<E> {
    /// Stops the replicas that a catalog does not list, and marks the shards that have come or gone.
    pub(super) fn follow_moves(&self, catalog: &Catalog) {
        let node = self.node();
        let mut core = self.core.borrow_mut();
        let unlisted = core.shards.slots.0.keys().copied().filter(|shard| !catalog.holds(*shard, node));
        let lingering: Vec<_> = unlisted.filter(|shard| core.owes_answers(*shard)).collect();
        let moved = core.shards.slots.follow(&lingering, |shard| catalog.held_since(shard, node));
        core.lingering = lingering;
        for shard in moved.keys() {
            if core.shards.get(*shard).is_some() {
                core.dismiss(*shard);
            }
        }
        core.shards.delete(|shard| moved.contains_key(&shard));
        drop(core);
        for (shard, since) in moved {
            let marked = self.storage.mark(shard, since.unwrap_or(catalog.revision));
            let runner = self.clone();
            self.env.spawn(async move {
                if marked.await.is_some() {
                    runner.core.borrow_mut().shards.slots.0.insert(shard, Slot::Ready(since));
                    runner.follow_catalog();
                    runner.storage.expect_work();
                }
            });
        }
    }
}
