//! Runs with faults that do not end: stalled and small disks, dead members, and links that stay cut.
//!
//! ```text
//! a settled cluster under writes ─► some faults ─► until it rests ─► check the groups ─► stop members
//! ```
//!
//! The faults are few, so the run knows which members work, and need not believe the product's verdicts.
//!
//! | module | content |
//! |---|---|
//! | `faults` | the faults, and what follows from them for each member and link |
//! | `replacements` | only a holder without progress is replaced, and not early |
//! | `outcome` | each group has its leader and its replicas, and `check-stop` allows no more than it may |

mod faults;
mod outcome;
mod replacements;

use std::collections::BTreeSet;
use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId, Term};
use distribkv_cluster::members::placement::{PlacementChange, Replicas};
use distribkv_shard::route::call::Request;
use distribkv_state::kv::{Command, Previous, Write};

use crate::cluster::{Cluster, ClusterConfig};
use crate::executor::{World, WorldConfig};
use crate::network::NetworkConfig;
use crate::placement::Probes;
use crate::random::Random;
use crate::run::{Options, Report};
use crate::scenario::{LONG, Scenario};
use crate::storage::Checked;
use faults::{Fault, Faults};
use replacements::Replacements;

/// The default of the product.
const ELECTION: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Longer than the trial of a member, and than the pause of a leader between two transfers for balance.
const REST: Duration = Duration::from_secs(35);
const REST_WAIT_MAX: Duration = Duration::from_secs(300);

/// The zones of the members, and their replicas. A space is no zone.
const LAYOUTS: [(&str, Option<Replicas>); 10] = [
    ("abcabc", Some(Replicas::Three)),
    ("abcabc", Some(Replicas::Three)),
    ("abcabc", Some(Replicas::Three)),
    ("abcab", Some(Replicas::Three)),
    ("abcd", Some(Replicas::Three)),
    ("     ", Some(Replicas::Three)),
    ("    ", Some(Replicas::Three)),
    ("      ", Some(Replicas::Five)),
    ("abc", None),
    ("abcab", None),
];

struct Run {
    story: Scenario,
    random: Random,
    faults: Faults,
    replacements: Replacements,
    probes: Probes,
}

/// Runs one seed. Of the options, only the planted bug and the text of the trace apply.
///
/// # Errors
/// The first failure found. The same seed and options reproduce it.
pub fn run(seed: u64, options: &Options) -> Checked<Report> {
    let mut run = Run::begin(seed, options);
    let first = run.any_node();
    if !run.may_stop(&BTreeSet::from([first]))? {
        return Err(format!("member {first} of an intact cluster may not stop"));
    }
    for fault in Fault::draw(&run.story, &mut run.random) {
        run.inject(fault)?;
        let pause = Duration::from_millis(run.random.below(4000));
        run.pass(pause)?;
        let members = run.any_members();
        run.may_stop(&members)?;
    }
    run.pass(run.replacements.dead_after + 8 * ELECTION)?;
    run.faults.end_slowness(&run.story);
    if run.random.index(2) == 0 {
        run.probes.stop();
    }
    run.wait_for_rest()?;
    run.check_groups()?;
    run.stop_members()?;
    let Scenario { world, cluster } = &run.story;
    Ok(Report {
        trace_hash: world.trace().hash(),
        operations: run.probes.appends(),
        marks: cluster.marks().counts(),
        elapsed: Duration::from_micros(world.time().0),
        steps: world.steps(),
        lines: world.trace().lines(),
    })
}

impl Run {
    fn begin(seed: u64, options: &Options) -> Self {
        let world = World::new(WorldConfig { text: options.text, ..WorldConfig::seeded(seed) });
        let mut random = world.random(0x6c61_7374);
        let (zones, replicas) = LAYOUTS[random.index(LAYOUTS.len())];
        let config = ClusterConfig {
            cores: 1 + u32::from(random.index(4) == 0),
            shards: random.between(2, 4) as u32,
            network: NetworkConfig::reliable(100, 800),
            election: ELECTION,
            snapshot_bytes_max: 64 << 10,
            snapshot_keep_entries: [0, 1000][random.index(2)],
            planted: options.planted,
            ..Scenario::config(zones.len() as u32)
        };
        let story = Scenario { cluster: Cluster::with_spares(&world, config, 1), world };
        story.found_in(&(0..zones.len()).map(|at| zones[at..=at].trim()).collect::<Vec<_>>());
        let dead_after = Duration::from_millis(random.between(2000, 6000));
        if replicas.is_some() {
            story
                .place(PlacementChange::Set { replicas, dead_after_ms: Some(dead_after.as_millis() as u64) });
            story.pass(2 * ELECTION);
            story.settle();
        }
        let probes = Probes::start(&story.world, &story.cluster, Duration::from_millis(200));
        story.pass(2 * ELECTION);
        Self { story, random, faults: Faults::default(), replacements: Replacements::new(dead_after), probes }
    }

    fn inject(&mut self, fault: Fault) -> Checked {
        self.story.world.record(&format!("lasting fault {fault:?}"), &[]);
        if let Fault::SmallDisk(_) | Fault::SlowRecovery(_) = fault {
            self.fill_shards();
        }
        self.faults.inject(fault, &self.story, &mut self.random);
        match fault {
            Fault::AllDisksStalled => {
                self.pass(self.replacements.dead_after + 6 * ELECTION)?;
                self.faults.end_stalls(&self.story, &mut self.random);
                self.pass(ELECTION)
            }
            Fault::Cut { .. } if self.faults.is_one_link() && self.random.index(2) == 0 => {
                self.pass(5 * ELECTION)?;
                self.check_calls()
            }
            _ => Ok(()),
        }
    }

    /// Gives each shard tables that take some time to copy, and may not fit a small disk.
    fn fill_shards(&mut self) {
        for shard in (0..self.story.cluster.config().shards).map(ShardId) {
            for number in 0..self.random.between(1, 24) {
                let key = self.story.key_of(shard, &format!("filled-{number}"));
                let value = (0..2048).flat_map(|_| self.random.draw().to_le_bytes()).collect();
                let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
                let request = Request::Command(Command::Write { id: None, write });
                self.story.finish(self.story.cluster.call(NodeId(1).into(), shard, request, ELECTION), LONG);
            }
        }
    }

    /// Lets time pass, and checks the invariants.
    fn pass(&mut self, time: Duration) -> Checked {
        let until = self.story.world.time() + time;
        while self.story.world.time() < until {
            self.story.pass(CHECK_INTERVAL);
            let (cluster, reports) = (&self.story.cluster, self.story.cluster.reports());
            cluster.check_reports(&reports).map_err(|violation| violation.to_string())?;
            self.probes.check()?;
            self.replacements.check(&self.story, &self.faults, &reports)?;
        }
        Ok(())
    }

    /// Waits until neither the catalog nor any term has changed for some time.
    fn wait_for_rest(&mut self) -> Checked {
        let (until, mut last) = (self.story.world.time() + REST_WAIT_MAX, (0, Vec::new()));
        let mut rests_at = until;
        while self.story.world.time() < rests_at {
            let current = (self.story.catalog().revision, self.terms());
            if current != last {
                rests_at = self.story.world.time() + REST;
                if rests_at > until {
                    return Err(format!("no rest: {last:?} has become {current:?}\n{}", self.describe()));
                }
            }
            last = current;
            self.pass(ELECTION)?;
        }
        Ok(())
    }

    /// The terms of the leaders.
    fn terms(&self) -> Vec<Option<Term>> {
        let term = |group| Some(self.story.replica_of(group, self.story.leader_of(group)?)?.term);
        self.story.cluster.groups().into_iter().map(term).collect()
    }

    fn any_node(&mut self) -> NodeId {
        *self.random.pick(&self.story.cluster.nodes()).expect("a cluster has a member")
    }

    /// One or two members, or a zone.
    fn any_members(&mut self) -> BTreeSet<NodeId> {
        let (one, other) = (self.any_node(), self.any_node());
        let cluster = &self.story.cluster;
        match self.random.index(4) {
            0 => [one, other].into(),
            1 if !cluster.zone(one).is_empty() => {
                cluster.nodes().into_iter().filter(|it| cluster.zone(*it) == cluster.zone(one)).collect()
            }
            _ => [one].into(),
        }
    }

    fn describe(&self) -> String {
        let mut text = format!("{:?}\n{:?}\n", self.faults, self.story.catalog().placement());
        for (node, core) in self.story.cluster.reports() {
            for it in core.replicas {
                let voters: Vec<_> = it.configuration.voters().map(|voter| voter.node.0).collect();
                let (group, role, term, durable) = (it.shard, it.role, it.term, it.durable_index);
                text +=
                    &format!("node {node} group {group}: {role:?} in {term} at {durable} of {voters:?}\n");
            }
        }
        text
    }
}
