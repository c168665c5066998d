//! One simulator run: a cluster under fault injection, then healed, then checked.
//!
//! ```text
//! boot ─► workload and faults ─► heal ─► converge ─► check the history ─► rest ─► check the directories
//! ```

use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use distribkv::inspect::{Finding, Severity};
use distribkv_base::planted::Planted;
use distribkv_shard::CoreStatus;

use crate::access::AccessWorkload;
use crate::archive::ArchiveWorkload;
use crate::cluster::heads::HeadRoom;
use crate::cluster::{Cluster, ClusterConfig};
use crate::disk::{Crash, DiskConfig};
use crate::edges::{Edges, Follows};
use crate::executor::{Stop, World, WorldConfig, WorldTime};
use crate::expiry::ExpiryWorkload;
use crate::history::{Answer, History, Outcome};
use crate::inspect;
use crate::keyspace::KeyspaceWorkload;
use crate::lane_image::BatchImage;
use crate::linear::{self, STATES_MAX, Verdict};
use crate::marks::{Mark, MarkCounts, Marks};
use crate::nemesis::Nemesis;
use crate::network::{LinkConfig, NetworkConfig};
use crate::observer::InvariantViolation;
use crate::operator::{Operator, SPARES};
use crate::outage::lanes;
use crate::placement::{self, Placing};
use crate::random::{Chance, Random};
use crate::strays::{Past, Strays};
use crate::tenants::TenantWorkload;
use crate::trace::Text;
use crate::waits::WaitWorkload;
use crate::workload::{STREAM_BURST, Workload, WorkloadConfig, is_stream_key};

/// Options of a run, besides its seed.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The planted bug, in the nodes or in the Clerk.
    pub planted: Planted,
    /// Whether full disks are injected as well.
    pub disks_fill: bool,
    /// Whether many streams write concurrently, so that log batches wait for more records.
    pub is_crowded: bool,
    /// Whether some clients have concurrent calls, and combine them.
    pub has_batches: bool,
    /// Whether the Clerks with concurrent calls use `KV.Exchange`.
    pub has_streams: bool,
    /// Whether some clients use keys that expire, and a counter.
    pub has_expiry: bool,
    /// Whether some clients wait for changes of keys.
    pub has_waits: bool,
    /// Whether archivers follow the logs of the shards.
    pub has_archive: bool,
    /// Whether the shards are so many, and the memory so small, that they have to flush for each other.
    pub has_many_shards: bool,
    /// Whether each node has another room for heads. Otherwise none has any.
    pub has_heads: bool,
    /// Whether the pressure on the heap of each node changes. Otherwise there is none.
    pub has_pressure: bool,
    /// Whether most clients use the etcd keyspace, with watches and leases.
    pub uses_keyspace: bool,
    /// Whether operators create, restore and delete keyspaces while clients use them.
    pub has_tenants: bool,
    /// Whether the etcd keyspace has a mirror, and operators switch between the two.
    pub has_mirrors: bool,
    /// Whether an administrator changes the access policy while a user calls every node.
    pub changes_policy: bool,
    /// Whether an operator changes the members.
    pub changes_members: bool,
    /// Whether shards are placed on some of the members, and move.
    pub has_placement: bool,
    /// Whether stray nodes appear, versions are mixed, and the operator also changes addresses and copies
    /// directories.
    pub has_mistakes: bool,
    /// Whether the text of the trace is kept or printed.
    pub text: Text,
}

impl Options {
    fn creates_keyspaces(&self) -> bool {
        self.has_tenants || self.has_mirrors
    }
}

/// The result of a run without failures.
#[derive(Clone, Debug)]
pub struct Report {
    /// The hash of all events.
    pub trace_hash: u64,
    /// Number of client operations.
    pub operations: usize,
    /// The situations that the run has reached.
    pub marks: MarkCounts,
    /// Simulated duration.
    pub elapsed: Duration,
    /// Executor steps.
    pub steps: u64,
    /// The last lines of the trace, if [`Options::text`] keeps them.
    pub lines: Vec<String>,
}

/// Why a run failed.
#[derive(Clone, Debug)]
pub enum Failure {
    /// An invariant across nodes does not hold.
    Invariant(InvariantViolation),
    /// The client history is not linearizable, or a stream's operations are out of order.
    History(String),
    /// A key with a time to live, or a counter, had a wrong answer.
    Expiry(String),
    /// A wait for a key had a wrong answer, or none.
    Wait(String),
    /// The archive lacks entries, or gives a wrong state.
    Archive(String),
    /// A node did not obey the access policy.
    Access(String),
    /// A change of members had a wrong answer.
    Members(String),
    /// An invariant of placement does not hold.
    Placement(String),
    /// A created keyspace had a wrong answer.
    Tenants(String),
    /// A cluster was affected by the nodes of another.
    Strays(String),
    /// The cluster did not converge after all faults were healed.
    Stuck(String),
    /// The linearizability checker reached its state limit.
    Undecided(String),
    /// A data directory is damaged although no corruption was injected into its disk.
    Damaged(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invariant(violation) => write!(f, "invariant violated: {violation}"),
            Self::History(explanation) => write!(f, "the client history is not linearizable:\n{explanation}"),
            Self::Expiry(what) => write!(f, "an expiring key or a counter is wrong: {what}"),
            Self::Wait(what) => write!(f, "a wait for a key is wrong: {what}"),
            Self::Archive(what) => write!(f, "the archive is wrong: {what}"),
            Self::Access(what) => write!(f, "the access policy is violated: {what}"),
            Self::Members(what) => write!(f, "a change of members is wrong: {what}"),
            Self::Placement(what) => write!(f, "the placement is wrong: {what}"),
            Self::Tenants(what) => write!(f, "a created keyspace is wrong: {what}"),
            Self::Strays(what) => write!(f, "two clusters were mixed up: {what}"),
            Self::Stuck(what) => write!(f, "the cluster did not converge after healing: {what}"),
            Self::Undecided(what) => write!(f, "the linearizability check is undecided: {what}"),
            Self::Damaged(what) => {
                write!(f, "a data directory is damaged without injected corruption: {what}")
            }
        }
    }
}

/// Simulated time between two checks of the invariants across nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The longest time of fault injection. Runs with created keyspaces or placement get a quarter.
const FAULTS_TIME_MAX: Duration = Duration::from_secs(30);
/// Time within which a healed cluster must serve every shard and finish every client.
const CONVERGENCE_TIME_MAX: Duration = Duration::from_secs(60);
/// Election timeouts within which an idle cluster must notice the loss of a node.
const REST_TIMEOUTS_MAX: u32 = 5;
/// As in the product: after a batch with this many entries, a lane waits for more records.
const GROUP_ENTRIES_MIN: usize = 8;

/// Runs one seed.
///
/// # Errors
/// The first failure found. The same seed and options reproduce it.
pub fn run(seed: u64, options: &Options) -> Result<Report, Failure> {
    let mut config = WorldConfig::seeded(seed);
    config.text = options.text;
    let world = World::new(config);
    let mut random = world.random(0x7275_6e00);

    let options = &placement::draw_options(&world, options);
    let cluster = new_cluster(&world, &mut random, options);
    let mut of_cores = world.random(0x736c_6963_6500);
    if of_cores.index(2) == 0 {
        cluster.set_short_slice(Duration::from_micros(of_cores.between(1, 8)));
    }
    let workload_config = draw_workload(&mut random, options);
    let mut run = Run::new(world, cluster, options);
    run.boot(&mut random);
    let workload = Workload::start(&run.world, &run.cluster, &workload_config);
    run.keyspace = start_keyspace(&run, options);
    let follows = Follows { policy: options.changes_policy, keyspaces: options.has_tenants };
    let has_sessions = options.has_expiry && options.changes_policy;
    let edges = Rc::new(Edges::new(&run.world, &run.cluster, follows).with_sessions(has_sessions));
    run.tenants = options.has_tenants.then(|| TenantWorkload::start(&run.world, &run.cluster, &edges));
    run.access = options.changes_policy.then(|| AccessWorkload::start(&run.world, &run.cluster, &edges));
    run.expiry =
        options.has_expiry.then(|| ExpiryWorkload::start(&run.world, &run.cluster, &edges, &workload_config));
    let start_waits =
        || WaitWorkload::start(&run.world, &run.cluster, &edges, run.access.clone(), &workload_config);
    run.waits = options.has_waits.then(start_waits);
    run.archive = options.has_archive.then(|| ArchiveWorkload::start(&run.world, &run.cluster));
    run.inject_faults(&workload, options)?;
    run.nemesis.heal();
    if options.is_crowded {
        // A stream waits for a silently lost parcel until its deadline, which is too slow for so many calls.
        run.cluster.end_losses();
    }
    run.is_healed = true;
    run.stop_workloads();
    run.converge(&workload)?;
    check_history(&workload, run.cluster.marks())?;
    run.archive.iter().try_for_each(ArchiveWorkload::check_restores).map_err(Failure::Archive)?;
    if let Some(keyspace) = &run.keyspace {
        keyspace.check(!run.nemesis.has_clock_jumped()).map_err(Failure::History)?;
    }
    if let Some(tenants) = &run.tenants {
        tenants.check(!run.nemesis.has_clock_jumped()).map_err(Failure::Tenants)?;
    }
    let report = Report {
        trace_hash: run.world.trace().hash(),
        operations: count_operations(&run, &workload),
        marks: MarkCounts::default(),
        elapsed: Duration::from_micros(run.world.time().0),
        steps: run.world.steps(),
        lines: run.world.trace().lines(),
    };
    if of_cores.index(4) == 0 {
        run.fail_at_rest(&mut of_cores)?;
    }
    run.verify_data_dirs()?;
    Ok(Report { marks: run.cluster.marks().counts(), ..report })
}

fn new_cluster(world: &World, random: &mut Random, options: &Options) -> Cluster {
    // Only a cluster with a spare has a controller.
    let needs_controller = options.creates_keyspaces() || options.has_archive;
    let spares = if options.changes_members { SPARES } else { needs_controller.into() };
    let mut config = draw_cluster(random, options);
    if options.has_placement {
        placement::enlarge(&mut config, random);
    }
    let cluster = Cluster::with_spares(world, config, spares);
    cluster.set_earlier_layouts(draw_earlier_layouts(world, options));
    cluster.set_head_room(if options.has_heads { HeadRoom::Varying } else { HeadRoom::Nothing });
    cluster.set_varying_pressure(options.has_pressure);
    if options.has_archive {
        cluster.expect_archivers();
    }
    if options.has_expiry || options.has_waits || options.has_placement || options.has_archive {
        cluster.finalize_at_founding();
    } else if options.has_batches || options.changes_policy {
        cluster.draw_finalization(world.random(0x6669_6e61_6c00));
    }
    cluster
}

fn start_keyspace(run: &Run, options: &Options) -> Option<KeyspaceWorkload> {
    if options.has_mirrors {
        return Some(KeyspaceWorkload::with_mirror(&run.world, &run.cluster));
    }
    options.uses_keyspace.then(|| KeyspaceWorkload::start(&run.world, &run.cluster))
}

fn count_operations(run: &Run, workload: &Workload) -> usize {
    workload.with_history(|history| history.operations().len())
        + run.keyspace.as_ref().map_or(0, KeyspaceWorkload::operations)
        + run.tenants.as_ref().map_or(0, TenantWorkload::operations)
        + run.operator.as_ref().map_or(0, |operator| operator.revision() as usize)
        + run.expiry.as_ref().map_or(0, ExpiryWorkload::operations)
        + run.waits.as_ref().map_or(0, WaitWorkload::operations)
        + run.access.as_ref().map_or(0, AccessWorkload::operations)
}

fn draw_cluster(random: &mut Random, options: &Options) -> ClusterConfig {
    let nodes = [1, 3, 3, 3, 5][random.index(5)];
    let lossy = random.index(4) > 0;
    let chance = |per_mille| if lossy { Chance::per_mille(per_mille) } else { Chance::NEVER };
    let mut network = NetworkConfig::reliable(100, 800);
    network.link = LinkConfig {
        late: chance(20),
        late_us_max: 40_000,
        loss: chance(10),
        duplicate: chance(10),
        duplicate_us_max: 20_000,
        ..network.link
    };
    ClusterConfig {
        nodes,
        cores: 1 + u32::from(random.index(2) == 1),
        shards: [1, 2, 4][random.index(3)] * if options.has_many_shards { 3 } else { 1 },
        memory_bytes: if options.has_many_shards { 8000 } else { 0 },
        disk: DiskConfig::default(),
        network,
        election: Duration::from_millis(200),
        lease_reads: random.index(4) == 0,
        segment_bytes: 128 << 10,
        batch_delay_us: if lossy && !options.is_crowded { 0 } else { 5000 },
        snapshot_bytes_max: [400, 2000, if options.has_heads { 4000 } else { 1 << 20 }][random.index(3)],
        snapshot_keep_entries: [0, 5, 1000][random.index(3)],
        block_cache_bytes: [1, 64 << 10][random.index(2)],
        snapshots_at_once_max: 4,
        fetches_at_once_max: 1,
        scrub_bytes_per_s: 4 << 20,
        scrub_interval_s: 3600,
        planted: options.planted,
    }
}

/// In every second run, most directories are spread. The others have only the earlier layout, as have
/// the regression seeds and the runs with a planted bug, whose seeds were found with it.
fn draw_earlier_layouts(world: &World, options: &Options) -> u64 {
    let mut random = world.random(0x6c61_6e65_490f);
    if random.index(2) == 0 && options.planted == Planted::NONE {
        random.draw() & random.draw()
    } else {
        u64::MAX
    }
}

fn draw_workload(random: &mut Random, options: &Options) -> WorkloadConfig {
    let drawn = WorkloadConfig {
        clients: 3 + u32::try_from(random.below(3)).expect("small"),
        streams: 1,
        combining: 0,
        uses_exchange: options.has_streams,
        keys: if options.has_heads { 6 } else { 2 } + u32::try_from(random.below(3)).expect("small"),
        operations: 40 + random.below(60),
        loss: Chance::per_mille(if random.index(2) == 0 { 0 } else { 30 }),
        pause_us_max: random.between(1000, 300_000),
        planted: options.planted,
    };
    if options.has_placement && !options.has_batches {
        return WorkloadConfig { clients: 2, operations: 24, pause_us_max: 300_000, ..drawn };
    }
    if options.has_batches {
        return WorkloadConfig { clients: 1, streams: 0, combining: 2, keys: 2 * drawn.keys, ..drawn };
    }
    if options.creates_keyspaces() {
        // This client sets the length of the run, in which each second costs as much as several others.
        let operations = drawn.operations / if options.has_tenants { 4 } else { 2 };
        return WorkloadConfig { clients: 1, streams: 0, operations, pause_us_max: 300_000, ..drawn };
    }
    if options.has_expiry || options.has_waits {
        // This client sets the length of the run.
        return WorkloadConfig {
            clients: 1,
            streams: 0,
            operations: drawn.operations / if options.changes_policy { 2 } else { 3 },
            pause_us_max: 400_000,
            ..drawn
        };
    }
    if options.changes_policy {
        return WorkloadConfig { clients: 1, streams: 0, pause_us_max: 200_000, ..drawn };
    }
    if options.changes_members && !options.uses_keyspace && !options.is_crowded {
        return WorkloadConfig { clients: 3, pause_us_max: 100_000 + drawn.pause_us_max, ..drawn };
    }
    if options.uses_keyspace {
        return WorkloadConfig { clients: 1, streams: 0, ..drawn };
    }
    if !options.is_crowded {
        return drawn;
    }
    WorkloadConfig { clients: 1, streams: 8, operations: 8 * drawn.operations, pause_us_max: 4000, ..drawn }
}

struct Run {
    world: World,
    cluster: Cluster,
    nemesis: Nemesis,
    keyspace: Option<KeyspaceWorkload>,
    tenants: Option<TenantWorkload>,
    access: Option<AccessWorkload>,
    expiry: Option<ExpiryWorkload>,
    waits: Option<WaitWorkload>,
    archive: Option<ArchiveWorkload>,
    operator: Option<Operator>,
    placing: Option<Placing>,
    strays: Option<Strays>,
    is_healed: bool,
}

impl Run {
    fn new(world: World, cluster: Cluster, options: &Options) -> Self {
        let mut run = Self {
            nemesis: Nemesis::new(&world, &cluster).with_full_disks(options.disks_fill),
            operator: options.changes_members.then(|| Operator::new(&world, &cluster)),
            placing: None,
            world,
            cluster,
            keyspace: None,
            tenants: None,
            access: None,
            expiry: None,
            waits: None,
            archive: None,
            strays: None,
            is_healed: false,
        };
        if options.has_mistakes {
            run.prepare_mistakes();
        }
        if options.has_placement {
            run.placing = Some(Placing::start(&run.world, &run.cluster));
            run.operator.iter_mut().for_each(Operator::expect_placement);
        }
        run
    }

    fn prepare_mistakes(&mut self) {
        let mut random = self.world.random(0x7061_7374);
        let past = Past {
            has_other_name: random.index(4) == 0,
            has_recovered: random.index(2) == 0,
            is_activated: random.index(2) == 0,
            lacks_instance: random.index(2) == 0,
        };
        self.strays = Some(Strays::found(&self.world, &self.cluster, past));
        if let Some(operator) = &mut self.operator {
            // Strays are hardest to recognize before the first change of members.
            operator.make_mistakes(Duration::from_secs([0, 4][random.index(2)]));
        }
    }

    /// Starts each node after a random delay of up to 300 ms.
    fn boot(&self, random: &mut Random) {
        for node in self.cluster.nodes() {
            let cluster = self.cluster.clone();
            self.world.after(Duration::from_millis(random.below(300)), move || {
                if !cluster.is_running(node) {
                    cluster.boot(node);
                }
            });
        }
    }

    fn inject_faults(&mut self, workload: &Workload, options: &Options) -> Result<(), Failure> {
        let is_short = options.creates_keyspaces() || options.has_placement;
        let mut left = if is_short { FAULTS_TIME_MAX / 4 } else { FAULTS_TIME_MAX };
        while (!workload.is_done() || self.operator.iter().any(Operator::is_busy)) && !left.is_zero() {
            // Moves get further faults of their own, and need time without any.
            let factor = if options.has_placement && !self.nemesis.has_outage() { 2 } else { 1 };
            let pause = (self.nemesis.pause() * factor).min(left);
            self.run_checked(pause)?;
            left -= pause;
            // This copies the logs, which would slow the other modes.
            if options.is_crowded && self.cluster.marks().count(Mark::BatchDelayed) == 0 {
                self.cluster.marks().set_if(Mark::BatchDelayed, self.has_delayed_batch());
            }
            self.nemesis.inject_fault();
            if left.as_millis().is_multiple_of(5) {
                self.nemesis.restart_ended();
            }
        }
        Ok(())
    }

    fn has_delayed_batch(&self) -> bool {
        let mut lanes = self.cluster.nodes().into_iter().flat_map(|node| lanes(&self.cluster, node));
        let is_delayed = |pair: &[BatchImage]| pair[0].entries.len() >= GROUP_ENTRIES_MIN && !pair[1].is_seal;
        self.cluster.config().batch_delay_us > 0
            && lanes.any(|lane| lane.batches().windows(2).any(is_delayed))
    }

    fn stop_workloads(&mut self) {
        self.keyspace.iter().for_each(KeyspaceWorkload::stop_writing);
        self.tenants.iter().for_each(TenantWorkload::stop);
        self.access.iter().for_each(AccessWorkload::stop);
        self.expiry.iter().for_each(ExpiryWorkload::stop);
        self.waits.iter().for_each(WaitWorkload::stop);
        self.archive.iter().for_each(ArchiveWorkload::stop);
        self.operator.iter_mut().for_each(Operator::finish);
        self.placing.iter_mut().for_each(Placing::finish);
    }

    /// Waits until every client has finished and all replicas are whole and equal.
    fn converge(&mut self, workload: &Workload) -> Result<(), Failure> {
        let mut left = CONVERGENCE_TIME_MAX;
        let step = Duration::from_millis(250);
        while !(workload.is_done()
            && self.access.iter().all(AccessWorkload::is_done)
            && self.expiry.iter().all(|expiry| expiry.unfinished().is_none())
            && self.waits.iter().all(WaitWorkload::is_done)
            && self.archive.iter().all(ArchiveWorkload::is_done)
            && self.replicas_agree()
            && self.operator.iter().all(|operator| operator.unfinished().is_none())
            && self.placing.iter().all(|placing| placing.unfinished().is_none())
            && self.unfinished_keyspace().is_none())
        {
            if left.is_zero() {
                return Err(Failure::Stuck(self.describe(workload)));
            }
            self.run_checked(step)?;
            left -= step;
            if left == CONVERGENCE_TIME_MAX / 2 {
                self.nemesis.restart_second_victim();
            }
            self.nemesis.restart_ended();
        }
        Ok(())
    }

    /// Lets the groups fall asleep, and cuts a node off without closing a link. The others have to elect new
    /// leaders without any call, and long before the groups wake by themselves.
    fn fail_at_rest(&mut self, random: &mut Random) -> Result<(), Failure> {
        let (mut others, election) = (self.cluster.nodes(), self.cluster.config().election);
        if others.len() < 3 || self.operator.is_some() {
            return Ok(());
        }
        let until_healed = self.nemesis.network_heals_at.0.saturating_sub(self.world.time().0);
        self.run_checked(Duration::from_micros(until_healed).max(3 * election))?;
        let absent = others.remove(random.index(others.len()));
        self.cluster.partition(&[absent], &others);
        self.cluster.marks().set(Mark::NodeCutOffAtRest);
        for _ in 0..REST_TIMEOUTS_MAX {
            self.run_checked(election)?;
            let reports = self.cluster.reports();
            let mut replicas = reports.iter().flat_map(|(_, core)| &core.replicas);
            if replicas.all(|replica| replica.leader != Some(absent)) {
                return Ok(());
            }
        }
        Err(Failure::Stuck(format!("node {absent} is cut off, and still the leader of an idle group")))
    }

    /// Runs the simulation for `duration` and checks the invariants every [`CHECK_INTERVAL`].
    fn run_checked(&mut self, duration: Duration) -> Result<(), Failure> {
        let until = WorldTime(self.world.time().0 + u64::try_from(duration.as_micros()).expect("short"));
        while self.world.time() < until {
            let next = (self.world.time() + CHECK_INTERVAL).min(until);
            let stop =
                self.world.run_until(next, || self.placing.as_ref().is_some_and(|it| it.ambush.is_due()));
            assert!(stop != Stop::Livelock, "livelock at {:?}: no time passes", self.world.time());
            let reports = self.cluster.reports();
            self.cluster.check_reports(&reports).map_err(Failure::Invariant)?;
            self.keyspace.iter().try_for_each(KeyspaceWorkload::check_answers).map_err(Failure::History)?;
            self.access.iter().try_for_each(AccessWorkload::check).map_err(Failure::Access)?;
            self.expiry.iter().try_for_each(ExpiryWorkload::check).map_err(Failure::Expiry)?;
            self.waits.iter().try_for_each(WaitWorkload::check).map_err(Failure::Wait)?;
            self.archive.iter().try_for_each(ArchiveWorkload::check).map_err(Failure::Archive)?;
            self.tenants.iter().try_for_each(TenantWorkload::step).map_err(Failure::Tenants)?;
            if let Some(strays) = &mut self.strays {
                strays.check().map_err(Failure::Strays)?;
                strays.step(!self.is_healed && !self.nemesis.has_outage());
            }
            let nemesis = &mut self.nemesis;
            self.operator
                .iter_mut()
                .try_for_each(|operator| operator.step(nemesis))
                .map_err(Failure::Members)?;
            if let Some(placing) = &mut self.placing {
                placing.step(&reports, nemesis).map_err(Failure::Placement)?;
            }
            if stop == Stop::Quiescent {
                break;
            }
        }
        Ok(())
    }

    fn unfinished_keyspace(&self) -> Option<String> {
        self.keyspace
            .as_ref()
            .and_then(KeyspaceWorkload::unfinished)
            .or_else(|| self.tenants.as_ref()?.unfinished())
    }

    fn replicas_agree(&self) -> bool {
        let (mut reports, nodes) = (self.cluster.reports(), self.cluster.nodes());
        reports.retain(|(node, _)| nodes.contains(node));
        let cores = nodes.len() * self.cluster.config().cores as usize;
        let replicas_of = |shard| {
            let replicas = reports.iter().flat_map(|(_, core): &(_, CoreStatus)| &core.replicas);
            replicas.filter(move |replica| replica.shard == shard)
        };
        reports.len() == cores
            && nodes.iter().all(|node| self.cluster.instance_of(*node).is_some())
            && self.cluster.nodes().into_iter().all(|node| self.cluster.is_whole(node))
            && self.cluster.groups().into_iter().all(|shard| {
                let states: Vec<_> =
                    replicas_of(shard).map(|replica| (replica.applied_index, replica.state_digest)).collect();
                let has_leader = replicas_of(shard).all(|replica| replica.leader.is_some());
                has_leader && states.windows(2).all(|pair| pair[0] == pair[1])
            })
    }

    /// Cuts the power of every node and verifies its data directory. Nodes with injected damage are
    /// skipped.
    fn verify_data_dirs(&self) -> Result<(), Failure> {
        for node in self.cluster.nodes().into_iter().filter(|node| !self.nemesis.has_damaged(*node)) {
            self.cluster.crash(node, Crash::Power);
            let report = inspect::check(&self.cluster, node);
            let report = report.map_err(|error| Failure::Damaged(format!("node {node}: {error}")))?;
            let is_damage = |finding: &&Finding| finding.severity > Severity::Note;
            if let Some(damage) = report.findings.iter().find(is_damage) {
                return Err(Failure::Damaged(format!("node {node}: {damage}")));
            }
        }
        Ok(())
    }

    fn describe(&self, workload: &Workload) -> String {
        let mut text = format!("clients done: {}\n", workload.is_done());
        text.extend(self.unfinished_keyspace().map(|what| format!("keyspace: {what}\n")));
        text.extend(self.access.iter().map(|access| format!("administrator done: {}\n", access.is_done())));
        text.extend(self.waits.iter().map(|waits| format!("waiters done: {}\n", waits.is_done())));
        text.extend(self.archive.iter().map(|it| format!("archivers done: {}\n", it.is_done())));
        text.extend(self.expiry.iter().filter_map(|it| Some(format!("expiry: {}\n", it.unfinished()?))));
        text.extend(self.operator.iter().filter_map(|it| Some(format!("members: {}\n", it.unfinished()?))));
        text.extend(self.placing.iter().filter_map(|it| Some(format!("placement: {}\n", it.unfinished()?))));
        for node in self.cluster.nodes() {
            text +=
                &format!("node {node}: up {} {:?}\n", self.cluster.is_up(node), self.cluster.ending(node));
        }
        for (node, core) in self.cluster.reports() {
            for replica in core.replicas {
                text += &format!("node {node}: {replica:?}\n");
            }
        }
        text
    }
}

fn check_history(workload: &Workload, marks: &Marks) -> Result<(), Failure> {
    if let Some(fault) = workload.with_history(stream_violation) {
        return Err(Failure::History(fault));
    }
    workload.with_history(|history| match linear::check(history, STATES_MAX) {
        Verdict::Linearizable { .. } => Ok(()),
        Verdict::Violation(violation) => Err(Failure::History(violation.explanation)),
        // The linear-time append check decides a stream's key without a search.
        Verdict::Undecided { key, .. } if is_stream_key(&key) => {
            marks.set(Mark::StreamCheckedWithoutSearch);
            linear::check_appends(history).map(drop).map_err(|fault| Failure::History(format!("{fault:?}")))
        }
        Verdict::Undecided { key, states } => {
            Err(Failure::Undecided(format!("key {} after {states} states", key.escape_ascii())))
        }
    })
}

/// Finds a read that contains an operation twice, or operations of one ordered stream in another order than
/// submitted. Each burst of a client is its own stream.
fn stream_violation(history: &History) -> Option<String> {
    history.operations().iter().filter(|operation| is_stream_key(&operation.key)).find_map(|operation| {
        let Outcome::Answered(Answer::Got(Some(observed))) = &operation.outcome else { return None };
        let numbers: Vec<u64> = String::from_utf8_lossy(&observed.value)
            .split_terminator(';')
            .filter_map(|token| token.split_once('.')?.1.parse().ok())
            .collect();
        let is_ordered = numbers.iter().enumerate().all(|(at, later)| {
            let earlier = &numbers[..at];
            earlier.iter().all(|number| number / STREAM_BURST != later / STREAM_BURST || number < later)
        });
        (!is_ordered).then(|| format!("operations of a stream are out of order or duplicated: {operation}"))
    })
}
