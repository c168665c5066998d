//! Starts and stops the replicas of created keyspaces. Only the adopted catalog does so, never a message.

use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_log::Identity;
use distribkv_raft as raft;

use super::Runner;
use super::core::LOG_TARGET;
use super::shards::phase_of;
use crate::replica::Replica;
use crate::replica::start::{ReplicaStart, StartTable, initial_standing};
use crate::route::groups::Groups;

impl<E: Env> Runner<E> {
    /// Sets the data directory. A runner needs it before a catalog adds a keyspace.
    #[doc(hidden)]
    pub fn set_identity(&self, identity: Identity) {
        self.core.borrow_mut().identity = Some(identity);
    }

    /// Gives this core the replicas that the adopted catalog lists.
    pub(super) fn follow_keyspaces(&self) {
        let (config, catalog, now) = (self.config(), self.members(), self.env.now());
        if !catalog.keyspaces().are_enabled() || self.has_stopped() {
            return;
        }
        let (groups, resources) = (Groups::of_catalog(&config.layout, &catalog), self.storage.resources());
        let mut core = self.core.borrow_mut();
        for (shard, group) in resources.lanes.keys().flat_map(|lane| groups.in_lane(*lane)) {
            if let Some(replica) = core.shards.get_mut(shard) {
                if replica.service.follow(group, &config, now) {
                    core.disturb(shard);
                }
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
            tracing::info!(target: LOG_TARGET, %shard, group = %group.name, "replica of a keyspace created");
        }
        let deleted = match config.planted.is(PlantedBug::OutdatedCatalogDeletes) {
            true => core.shards.delete(|shard| groups.get(shard).is_err()),
            false => core.shards.delete(catalog.deleted_groups()),
        };
        drop(core);
        for shard in deleted {
            self.storage.delete(shard);
        }
    }
}
