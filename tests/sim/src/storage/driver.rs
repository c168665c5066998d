//! Advances a cluster, makes calls to it, and checks it at short intervals.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use distribkv::inspect::Severity;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_env::metrics::{Metric, Readings};
use distribkv_shard::ReplicaStatus;
use distribkv_shard::route::call::{Answered, Failure, FailureKind, Request};

use super::faults::Faults;
use super::files::NodeFiles;
use super::{Checked, ETCD};
use crate::cluster::{Cluster, Ending};
use crate::disk::Crash;
use crate::executor::{Stop, WorldTime};
use crate::inspect;
use crate::random::Random;
use crate::scenario::{LONG, Outcome, SHARD, Scenario};

/// Simulated time between two checks, and between two chances of a fault.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_AFTER: Duration = Duration::from_millis(20);
/// The most attempts of one call.
pub(super) const ATTEMPTS_MAX: usize = 500;

/// A running cluster. Every method that lets time pass fails if a node exits, reports damage, or violates an
/// invariant.
pub struct Driver {
    pub scenario: Scenario,
    /// The node whose files the test has corrupted.
    pub corrupted: Option<NodeId>,
    pub(super) faults: Option<Faults>,
    pub(super) calls: usize,
    random: Random,
    next_check: WorldTime,
    files: BTreeMap<NodeId, NodeFiles>,
}

impl Driver {
    /// Starts all nodes of a cluster with one core and one shard, and waits until the shard has a leader.
    pub fn start(scenario: Scenario) -> Checked<Self> {
        scenario.cluster.nodes().into_iter().for_each(|node| scenario.cluster.boot(node));
        let random = scenario.world.random(0x6472_6976);
        let (corrupted, faults, calls, next_check, files) = Default::default();
        let mut driver = Self { scenario, corrupted, faults, calls, random, next_check, files };
        driver.wait("the first election", LONG, |driver| driver.scenario.leader().is_some())?;
        Ok(driver)
    }

    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.scenario.cluster
    }

    /// The uncompressed size of the values in a running node's value files, at the last check.
    #[must_use]
    pub fn value_bytes(&self, node: NodeId) -> u64 {
        let listed = self.metric(node, Metric::ValueFiles) as usize;
        self.files.get(&node).map_or(0, |files| files.value_bytes(listed))
    }

    /// The total of a metric since a node's start; 0 if the node is down.
    #[must_use]
    pub fn metric(&self, node: NodeId, metric: Metric) -> u64 {
        let mut readings = Readings::default();
        if let Some((runner, ..)) = self.cluster().runner_at(node, 0) {
            runner.measure(&mut readings);
        }
        readings.total(metric).unwrap_or(0)
    }

    /// The status of a node's replica, unless the node is down.
    #[must_use]
    pub fn replica(&self, node: NodeId, group: ShardId) -> Option<ReplicaStatus> {
        let (runner, ..) = self.cluster().runner_at(node, 0)?;
        runner.report().replicas.into_iter().find(|replica| replica.shard == group)
    }

    /// Runs the simulation for this time.
    pub fn pass(&mut self, time: Duration) -> Checked {
        self.run_until(time, || false)
    }

    /// Runs the simulation until a condition holds. Fails after `at_most`.
    pub fn wait(&mut self, what: &str, at_most: Duration, holds: impl Fn(&Self) -> bool) -> Checked {
        let until = self.scenario.world.time() + at_most;
        while !holds(self) {
            if self.scenario.world.time() >= until {
                return Err(format!("{what} takes more than {at_most:?}\n{}", self.describe()));
            }
            self.pass(5 * CHECK_INTERVAL)?;
        }
        Ok(())
    }

    /// Waits until all nodes run, and their replicas of a group have applied the whole log to equal states.
    pub fn converge_group(&mut self, group: ShardId) -> Checked {
        self.wait("the convergence", LONG, |driver| {
            let state = |node| {
                let replica = driver.replica(node, group)?;
                let is_current = replica.applied_index == replica.last_index && !replica.is_state_damaged;
                is_current.then_some((replica.leader?, replica.applied_index, replica.state_digest))
            };
            let states: Vec<_> = driver.cluster().nodes().into_iter().map(state).collect();
            states.iter().all(|state| state.is_some() && *state == states[0])
        })
    }

    /// Waits until the native shard and the etcd group have converged.
    pub fn converge(&mut self) -> Checked {
        [SHARD, ETCD].into_iter().try_for_each(|group| self.converge_group(group))
    }

    /// Cuts the power of every node, and verifies its data directory.
    pub fn verify_data_dirs(&self) -> Checked {
        for node in self.cluster().nodes() {
            self.cluster().crash(node, Crash::Power);
            let report = inspect::check(self.cluster(), node).map_err(|error| error.to_string())?;
            if let Some(damage) = report.findings.iter().find(|found| found.severity > Severity::Note) {
                return Err(format!("the data directory of node {node} is damaged: {damage}"));
            }
        }
        Ok(())
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self) {
        if let Some(mut faults) = self.faults.take() {
            faults.heal(self.cluster());
        }
    }

    /// A random node that runs and is not isolated, or else the first.
    pub(super) fn any_node(&mut self) -> NodeId {
        let isolated = self.faults.as_ref().and_then(Faults::isolated);
        let mut nodes = self.cluster().nodes();
        nodes.retain(|node| self.cluster().is_up(*node) && Some(*node) != isolated);
        self.random.pick(&nodes).copied().unwrap_or(NodeId(1))
    }

    /// Makes one attempt of a call.
    pub fn call(&mut self, node: NodeId, group: ShardId, request: Request) -> Checked<Outcome> {
        self.calls += 1;
        let mut answer = self.cluster().call(node.into(), group, request, CALL_TIMEOUT);
        let mut outcome = Poll::Pending;
        self.run_until(2 * CALL_TIMEOUT, || {
            outcome = Pin::new(&mut answer).poll(&mut Context::from_waker(Waker::noop()));
            outcome.is_ready()
        })?;
        Ok(if let Poll::Ready(outcome) = outcome { outcome } else { None })
    }

    /// Repeats a call that changes nothing until it succeeds.
    pub(super) fn insist(&mut self, group: ShardId, request: &Request) -> Checked<Answered> {
        for _ in 0..ATTEMPTS_MAX {
            if let Some(answered) = self.submit(group, request)? {
                return Ok(answered);
            }
        }
        Err(format!("no answer to {request:?}\n{}", self.describe()))
    }

    /// Repeats a call while it is certainly not executed. `None`: its outcome is unknown, and it is no longer
    /// in the network.
    pub(super) fn submit(&mut self, group: ShardId, request: &Request) -> Checked<Option<Answered>> {
        for _ in 0..ATTEMPTS_MAX {
            let node = self.any_node();
            let is_up = self.cluster().is_up(node);
            let is_refused = match self.call(node, group, request.clone())? {
                Some(Ok(answered)) => return Ok(Some(answered)),
                Some(Err(Failure { kind, .. })) => {
                    matches!(kind, FailureKind::Overloaded | FailureKind::NoLeader)
                }
                None => !is_up,
            };
            self.pass(RETRY_AFTER)?;
            if !is_refused {
                return Ok(None);
            }
        }
        Err(format!("{request:?} is always refused\n{}", self.describe()))
    }

    fn run_until(&mut self, at_most: Duration, mut holds: impl FnMut() -> bool) -> Checked {
        let until = self.scenario.world.time() + at_most;
        while self.scenario.world.time() < until {
            let (world, next) = (&self.scenario.world, self.next_check.min(until));
            match world.run_until(next, &mut holds) {
                Stop::Reached => break,
                Stop::Livelock => return Err(format!("livelock at {:?}: no time passes", world.time())),
                Stop::Quiescent => {
                    world.run_for(CHECK_INTERVAL);
                }
                _ => {}
            }
            if world.time() >= self.next_check {
                self.next_check = world.time() + CHECK_INTERVAL;
                self.check()?;
            }
        }
        Ok(())
    }

    fn check(&mut self) -> Checked {
        let Scenario { world, cluster } = &self.scenario;
        cluster.check_invariants().map_err(|violation| format!("invariant violated: {violation}"))?;
        let reports = cluster.reports();
        for (node, core) in reports.iter().filter(|(node, _)| Some(*node) != self.corrupted) {
            let is_damaged = |replica: &&ReplicaStatus| replica.is_state_damaged || replica.damages.found > 0;
            if let Some(replica) = core.replicas.iter().find(is_damaged) {
                return Err(format!("node {node} reports damage at {:?}: {replica:?}", world.time()));
            }
        }
        for node in cluster.nodes() {
            if let Ending::Exit { code, text } = cluster.ending(node) {
                return Err(format!("node {node} exited with code {code}: {text}"));
            }
            self.files.entry(node).or_default().update(cluster, node);
        }
        if let Some(faults) = &mut self.faults {
            faults.advance(&self.scenario, &reports);
        }
        Ok(())
    }

    fn describe(&self) -> String {
        let mut text = String::new();
        for (node, core) in self.cluster().reports() {
            text += &format!("node {node}: {} bytes in value files", self.value_bytes(node));
            for metric in [Metric::Runs, Metric::ValueFiles, Metric::DeadBytes, Metric::MemtableBytes] {
                text += &format!(", {} {}", metric.name(), self.metric(node, metric));
            }
            text.extend(core.replicas.iter().map(|replica| format!("\n  {replica:?}")));
            text.push('\n');
        }
        text
    }
}
