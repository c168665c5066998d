//! Reads the metrics of a core's replicas, lanes and stages for a scrape, and sends the monitor's reports.

use std::collections::BTreeMap;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_env::Env;
use distribkv_env::metrics::summary::{ReplicaSummary, SHARDS_LISTED};
use distribkv_env::metrics::{Metric, Problem, Readings, Totals};
use distribkv_env::stages::Stage;

use super::{Inner, Runner};
use crate::members::State;
use crate::route::parcel::{Parcel, Report};
use crate::route::place::GroupKind;
use crate::status::{CoreStatus, ReplicaStatus, Role};

impl<E: Env> Runner<E> {
    /// Queues a report for another node, or drops it if the queue is full.
    pub fn send_report(&self, to: NodeId, report: Report) {
        self.inner.borrow_mut().routes.try_link(to, Parcel::Report(report));
        self.outgoing.raise();
    }

    /// Whether clients depend on the local replica of a group, and it is too far behind to serve them.
    pub fn is_lagging(&self, group: ShardId) -> bool {
        self.inner.borrow().routes.directory().is_lagging(group)
    }

    /// Adds the metrics of this core to a scrape. Returns the replicas that the status page lists.
    pub fn measure(&self, readings: &mut Readings) -> Vec<ReplicaSummary> {
        self.with_tables(|tables| tables.counters().measure(readings));
        let (status, inner) = (self.report(), self.inner.borrow());
        measure_lanes(&status, readings);
        measure_stages(&status, readings);
        measure_problems(&inner, &status, readings);
        readings.add(Metric::DiskWatermarkBytes, &[], inner.gauge.space().watermark);
        let (debt, waited) = inner.tables.pace().totals();
        readings.add(Metric::MergeDebtBytes, &[], debt);
        readings.add_time(Metric::MergeWaitSeconds, &[], waited);
        // The replicas of a core share one cache.
        inner.shards.iter().next().inspect(|replica| replica.machine().cache().borrow().measure(readings));
        measure_replicas(&inner, &status, readings)
    }
}

fn measure_problems<E: Env>(inner: &Inner<E>, core: &CoreStatus, readings: &mut Readings) {
    let (directory, catalog) = (inner.routes.directory(), inner.config.members.get());
    let should_vote =
        catalog.member(inner.config.node()).is_some_and(|own| !own.is_learner && own.state != State::Leaving);
    for (status, replica) in core.replicas.iter().zip(inner.shards.iter()) {
        // A rolling upgrade continues only if its first node is healthy without the additional groups.
        let is_required = replica.group == GroupKind::Hashed || !directory.peers().is_upgrading();
        let is_fetching = status.fetch.is_some() || replica.awaits_table();
        let is_explained = is_fetching || status.is_state_damaged || !status.is_whole;
        let is_behind = directory.is_lagging(status.shard) || replica.is_filling();
        for (problem, applies) in [
            (Problem::NoLeader, is_required && !directory.known(status.shard).is_serving),
            (Problem::Damaged, status.is_state_damaged),
            (Problem::Recovering, !status.is_whole),
            (Problem::NoVote, should_vote && status.is_learner && status.is_whole),
            (Problem::Fetching, is_fetching),
            (Problem::Lagging, is_required && is_behind && !is_explained),
        ] {
            readings.add_problem(problem, replica.group.name(), applies.into());
        }
        if replica.group == GroupKind::Etcd {
            readings.add_problem(
                Problem::Alarm,
                replica.group.name(),
                replica.machine().mvcc().has_alarm().into(),
            );
        }
    }
    for lane in &core.lanes {
        readings.add_problem(Problem::DiskFull, "lanes", lane.is_disk_full.into());
    }
}

fn measure_replicas<E: Env>(
    inner: &Inner<E>,
    core: &CoreStatus,
    readings: &mut Readings,
) -> Vec<ReplicaSummary> {
    let (mut groups, mut peers) = (BTreeMap::<_, Totals>::new(), BTreeMap::<_, Totals>::new());
    let mut listed = Vec::new();
    for (status, replica) in core.replicas.iter().zip(inner.shards.iter()) {
        // Existing queries select the etcd keyspace by this value. The encoder adds its name.
        let group = if replica.group == GroupKind::Etcd { "ordered" } else { replica.group.name() };
        let totals = groups.entry(group).or_default();
        let is_serving = inner.routes.directory().known(status.shard).is_serving;
        totals.add(Metric::Groups, 1u64);
        totals.add(Metric::HasLeader, is_serving);
        totals.add(Metric::GroupsLeaderless, !is_serving);
        totals.add(Metric::ReplicasLagging, inner.routes.directory().is_lagging(status.shard));
        totals.add(Metric::Keys, status.keys);
        totals.add(Metric::LiveBytes, status.bytes);
        totals.add(Metric::ReplicasDamaged, status.is_state_damaged);
        totals.add(Metric::ReplicasRecovering, !status.is_whole);
        totals.add(Metric::ReplicasLearning, status.is_learner);
        totals.add(Metric::FetchedBytes, status.fetch.map_or(0, |fetch| fetch.bytes_done));
        totals.add(Metric::TableBytes, replica.machine().table_bytes());
        let sizes = replica.merges().sizes(replica.machine());
        totals.add(Metric::Runs, replica.machine().state().runs().len() as u64);
        totals.add(Metric::ValueFiles, replica.machine().files().values().len() as u64);
        totals.add(Metric::DeadBytes, sizes.obsolete() + sizes.dead);
        totals.add(Metric::PinnedBytes, replica.machine().pinned_bytes());
        totals.add(Metric::MemtableBytes, replica.machine().unmerged_bytes());
        if replica.group == GroupKind::Etcd {
            let state = replica.machine().mvcc();
            totals.add(Metric::Revision, state.revision().0);
            totals.add(Metric::CompactedRevision, state.compacted().0);
            totals.add(Metric::EtcdSizeBytes, state.stored_bytes().max(state.bytes()).max(1));
            totals.add(Metric::Leases, state.leases().len() as u64);
            let operations = state.operations();
            totals.add(Metric::EtcdPuts, operations.puts);
            totals.add(Metric::EtcdDeletes, operations.deletes);
            totals.add(Metric::EtcdTxns, operations.txns);
            totals.add(Metric::EtcdRanges, operations.ranges);
        }
        for follower in replica.measure(totals) {
            let lag = status.commit_index.0.saturating_sub(follower.matched.0);
            peers.entry(follower.id).or_default().add(Metric::FollowerLag, lag);
        }
        let is_always_listed =
            (status.shard.0 as usize) < SHARDS_LISTED || replica.group != GroupKind::Hashed;
        let has_problem = !is_serving || status.role == Role::Recovering || status.fetch.is_some();
        if is_always_listed || (has_problem && listed.len() < 2 * SHARDS_LISTED) {
            listed.push(summary_of(status, is_serving));
        }
    }
    groups.iter().for_each(|(group, totals)| readings.add_totals(group, totals));
    peers.iter().for_each(|(peer, totals)| readings.add_totals(&peer.to_string(), totals));
    listed
}

fn summary_of(status: &ReplicaStatus, is_serving: bool) -> ReplicaSummary {
    let role = match status.role {
        _ if status.is_state_damaged => "damaged",
        Role::Follower if status.is_learner => "learner",
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Recovering => "recovering",
    };
    ReplicaSummary {
        shard: status.shard.0,
        role: role.to_owned(),
        is_serving,
        leader: status.leader.map(|leader| leader.0),
        term: status.term.0,
        applied: status.applied_index.0,
        keys: status.keys,
        bytes: status.bytes,
        fetched_percent: status.fetch.map(|fetch| fetch.bytes_done * 100 / fetch.bytes_total.max(1)),
    }
}

fn measure_lanes(core: &CoreStatus, readings: &mut Readings) {
    for lane in &core.lanes {
        readings.add(Metric::LogBytes, &[], lane.log_bytes);
        readings.add(Metric::LogSegments, &[], lane.segments);
        readings.add_time(Metric::LogPendingSeconds, &[], lane.oldest_pending);
        readings.add(Metric::DiskFull, &[], lane.is_disk_full.into());
        readings.add(Metric::DamagesFound, &[], lane.damages.found);
        readings.add(Metric::DamagesRepaired, &[], lane.damages.ended);
    }
}

fn measure_stages(core: &CoreStatus, readings: &mut Readings) {
    let tally = |stage: Stage| &core.stages.tallies[stage as usize];
    for stage in Stage::ALL {
        readings.add_time(Metric::StageSeconds, &[stage.name()], tally(stage).total);
    }
    readings.add_histogram(Metric::FsyncSeconds, &[], &tally(Stage::Write).into());
    readings.add_histogram(Metric::CommitSeconds, &[], &tally(Stage::Replicate).into());
    readings.add(Metric::LogWrittenBytes, &[], tally(Stage::Write).items);
    readings.add(Metric::SentBytes, &[], tally(Stage::Send).items);
}
