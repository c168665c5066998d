//! Starts and stops replicas while the node runs. Only the adopted catalog does so, never a message.

use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_log::Identity;
use distribkv_raft as raft;

use super::Runner;
use super::core::LOG_TARGET;
use super::shards::phase_of;
use crate::fair_queue::Account;
use crate::replica::Replica;
use crate::replica::start::{ReplicaStart, StartTable, initial_standing};
use crate::route::groups::Groups;

impl<E: Env> Runner<E> {
    /// Sets the data directory. A runner needs it before a catalog adds a replica.
    #[doc(hidden)]
    pub fn set_identity(&self, identity: Identity) {
        self.core.borrow_mut().identity = Some(identity);
    }

    /// The account of a keyspace on this core.
    #[doc(hidden)]
    #[must_use]
    pub fn account(&self, group: ShardId) -> Account {
        let account = self.core.borrow().shards.fair_queue.account(group);
        let catalog = self.members();
        let listed = catalog.keyspaces().groups().find(|(_, listed)| listed.id() == group);
        account.set_weight(listed.and_then(|(keyspace, _)| keyspace.settings.weight));
        account
    }

    /// Shortens the slices of the core, so that a simulated load makes keyspaces wait.
    #[doc(hidden)]
    pub fn set_short_slice(&self, slice: Duration) {
        self.core.borrow().shards.fair_queue.set_short_slice(slice);
    }

    /// Gives this core the replicas that the adopted catalog lists.
    pub(super) fn follow_catalog(&self) {
        let (config, catalog, now) = (self.config(), self.members(), self.env.now());
        let is_fixed = !catalog.keyspaces().are_enabled() && catalog.placement().is_none();
        if is_fixed || self.has_stopped() {
            return;
        }
        self.follow_moves(&catalog);
        let groups = Groups::held_by(config.node(), &config.layout, &catalog);
        let resources = self.storage.resources();
        let mut core = self.core.borrow_mut();
        for (shard, group) in resources.lanes.keys().flat_map(|lane| groups.in_lane(*lane)) {
            if let Some(replica) = core.shards.get_mut(shard) {
                if replica.service.follow(group, &config, now) {
                    core.disturb(shard);
                }
                continue;
            }
            if core.shards.slots.is_marking(shard) {
                continue;
            }
            let identity = core.identity.as_ref().expect("a node sets it when it opens a core");
            let standing = initial_standing(group, identity, config.planted, || self.env.random());
            let recovered = raft::Recovered { standing, ..raft::Recovered::default() };
            let start = ReplicaStart { shard, recovered, table: StartTable::None };
            let replica = Replica::new(&config, start, group, &resources, now, self.env.random());
            let mut replica = replica.expect("an empty log contradicts nothing");
            if core.is_entitled {
                replica.align(phase_of(core.clock.ticks(), &config));
            }
            if core.is_draining {
                replica.drain();
            }
            core.shards.add(shard, replica);
            let of = if group.created.is_some() { "keyspace" } else { "shard" };
            tracing::info!(target: LOG_TARGET, %shard, group = %group.name, "replica of a {of} created");
        }
        let deleted = match config.planted.is(PlantedBug::OutdatedCatalogDeletes) {
            true => core.shards.delete(|shard| groups.get(shard).is_err()),
            false => core.shards.delete(catalog.deleted_groups()),
        };
        core.shards.follow_weights(&catalog);
        drop(core);
        for shard in deleted {
            self.storage.delete(shard);
        }
    }
}
