//! Runs in which the product's controller moves shards.
//!
//! | module | content |
//! |---|---|
//! | `orders` | sets the replicas, pauses, resumes, changes zones, and forces moves |
//! | `ambush` | faults that are aimed at the steps of a move |
//! | `older_catalog` | a start with a catalog from before an arrival |
//! | `probes` | writes without a session, and stale reads, at any node |
//! | `backups` | backups at any node, and the check of their contents |
//! | `survivors` | the copies that a restore would take from some of the nodes |
//! | `row_checks`, `replica_checks` | the invariants of the catalogs, and of each node's replicas |
//! | `verdicts` | the invariant of dead members |
//! | `diary` | their changes, for `--trace` |
//!
//! The [operator](crate::operator) adds, replaces and removes the members, as in other runs.

mod ambush;
mod diary;
mod backups;
mod older_catalog;
mod orders;
mod probes;
mod replica_checks;
mod row_checks;
mod survivors;
mod verdicts;

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_shard::CoreStatus;

use crate::cluster::{Cluster, ClusterConfig};
use crate::executor::WorldHandle;
use crate::nemesis::Nemesis;
use crate::random::Random;
use crate::run::Options;
use ambush::Ambush;
use backups::Backups;
use diary::Diary;
use older_catalog::OlderCatalog;
use orders::Orders;
pub(crate) use probes::Probes;
use replica_checks::ReplicaChecks;
use row_checks::RowChecks;
use survivors::Survivors;
use verdicts::Verdicts;

const ZONES: [&str; 4] = ["a", "b", "c", "d"];

/// The actors and checks of one run.
pub(crate) struct Placing {
    world: WorldHandle,
    cluster: Cluster,
    diary: Diary,
    orders: Orders,
    pub(crate) ambush: Ambush,
    older_catalog: OlderCatalog,
    probes: Probes,
    backups: Backups,
    rows: RowChecks,
    verdicts: Verdicts,
    replicas: ReplicaChecks,
    survivors: Survivors,
    is_finishing: bool,
}

/// Adds the other workloads of a seed. All of them in each run would cost too much time.
pub(crate) fn draw_options(world: &WorldHandle, given: &Options) -> Options {
    let (mut options, mut random) = (given.clone(), world.random(0x706c_6163_6500));
    if given.has_placement {
        options.changes_members = true;
        options.has_expiry |= random.index(8) == 0;
        options.changes_policy |= random.index(10) == 0 && !given.uses_keyspace;
        options.disks_fill |= random.index(8) == 0;
    }
    options
}

/// Gives a cluster enough founders and shards for moves.
pub(crate) fn enlarge(config: &mut ClusterConfig, random: &mut Random) {
    config.nodes = [4, 4, 4, 4, 4, 4, 4, 5, 5, 5, 6, 7][random.index(12)];
    config.shards = config.shards.max(2);
    // Otherwise each catalog would cause a flush.
    config.snapshot_bytes_max = config.snapshot_bytes_max.max(4000);
}

impl Placing {
    /// Draws the zones, and starts the clients. No node may run yet.
    pub(crate) fn start(world: &WorldHandle, cluster: &Cluster) -> Self {
        let zones = &ZONES[..[0, 0, 2, 3, 3, 3, 4][world.random(0x7a6f_6e65).index(7)]];
        for (node, zone) in cluster.machines().into_iter().zip(zones.iter().cycle()) {
            cluster.set_zone(node, zone);
        }
        let probes = Probes::start(world, cluster, Duration::from_millis(60));
        Self {
            world: world.clone(),
            cluster: cluster.clone(),
            diary: Diary::default(),
            orders: Orders::new(world, cluster),
            ambush: Ambush::new(world, cluster, probes.clone()),
            older_catalog: OlderCatalog::new(world, cluster),
            probes,
            backups: Backups::new(world, cluster),
            rows: RowChecks::new(cluster),
            verdicts: Verdicts::default(),
            replicas: ReplicaChecks::new(cluster),
            survivors: Survivors::new(cluster),
            is_finishing: false,
        }
    }

    /// Checks the cluster, and takes the steps that are due.
    pub(crate) fn step(
        &mut self,
        reports: &[(NodeId, CoreStatus)],
        nemesis: &mut Nemesis,
    ) -> Result<(), String> {
        self.probes.check()?;
        self.older_catalog.check()?;
        let Some(catalog) = self.cluster.newest_catalog() else { return Ok(()) };
        self.diary.write(&self.world, &catalog, reports);
        self.verdicts.check(&self.cluster, &catalog)?;
        let mut events = self.rows.check(&catalog)?;
        events.extend(self.replicas.check(reports, &catalog)?);
        self.survivors.check(reports, &catalog)?;
        self.backups.step(&catalog, self.is_finishing)?;
        self.orders.step(&catalog, nemesis, self.is_finishing);
        if self.is_finishing || self.orders.awaits_recovery() || nemesis.has_outage() {
            self.ambush.disarm();
        } else {
            self.ambush.step(&events, &catalog, nemesis);
            self.older_catalog.step(&events);
        }
        Ok(())
    }

    /// Ends the faults and the writes, and lets all moves run.
    pub(crate) fn finish(&mut self) {
        self.is_finishing = true;
        self.probes.stop();
    }

    /// What still differs from an even cluster at rest.
    pub(crate) fn unfinished(&self) -> Option<String> {
        (self.orders.unfinished())
            .or_else(|| self.cluster.unsettled())
            .or_else(|| self.rows.unevenness())
            .or_else(|| self.probes.unfinished())
            .or_else(|| self.backups.unfinished())
    }
}
