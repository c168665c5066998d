//! The status and the metrics of a core's replicas, lanes and stages.

use std::collections::BTreeMap;

use distribkv_base::ids::ShardId;
use distribkv_cluster::members::placement::{Duty, Vote};
use distribkv_cluster::place::GroupKind;
use distribkv_env::Env;
use distribkv_env::metrics::keyspaces::KEYSPACES;
use distribkv_env::metrics::summary::{ReplicaSummary, SHARDS_LISTED};
use distribkv_env::metrics::{Metric, Problem, Readings, Totals};
use distribkv_env::stages::{Stage, Stages};
use distribkv_log::Lane;

use crate::runner::core::Core;
use crate::runner::peers::duties;
use crate::status::{CoreStages, CoreStatus, LaneStatus, ReplicaStatus, Role};
use crate::storage::Storage;

pub(super) fn status<E: Env>(core: &Core<E>, storage: &Storage<E>, stages: &Stages) -> CoreStatus {
    let mut tallies = Box::new(stages.tallies());
    for (batch, write) in core.shards.lanes().map(Lane::tallies) {
        tallies[Stage::Batch as usize].merge(&batch);
        tallies[Stage::Write as usize].merge(&write);
    }
    CoreStatus {
        replicas: core.shards.replica_reports(|shard| storage.fetch_progress(shard)),
        lanes: core.shards.lane_reports(storage.space()),
        stages: CoreStages { core: core.config.core(), tallies },
    }
}

/// It is empty if this core has no replica of the group.
pub(super) fn group_status<E: Env>(core: &Core<E>, storage: &Storage<E>, group: ShardId) -> CoreStatus {
    let Some(replica) = core.shards.get(group) else { return CoreStatus::default() };
    let lane = LaneStatus::of(
        core.shards.lane_of(group),
        replica.lane,
        core.config.core(),
        storage.space(),
        replica.damages(),
    );
    CoreStatus {
        replicas: vec![replica.report(storage.fetch_progress(group))],
        lanes: vec![lane],
        ..CoreStatus::default()
    }
}

pub(super) fn measure<E: Env>(
    core: &Core<E>,
    status: &CoreStatus,
    readings: &mut Readings,
) -> Vec<ReplicaSummary> {
    measure_lanes(status, readings);
    measure_stages(status, readings);
    measure_problems(core, status, readings);
    readings.add_problem(Problem::DiskStalled, "lanes", core.stalled_lanes as u64);
    measure_keyspaces(core, readings);
    measure_remote_shards(core, readings);
    measure_replicas(core, status, readings)
}

fn measure_keyspaces<E: Env>(core: &Core<E>, readings: &mut Readings) {
    for keyspace in core.config.members.get().keyspaces().all() {
        let Some(group) = keyspace.groups().next() else { continue };
        if let Some((work, waited)) = core.shards.fair_queue.totals(group.id()) {
            let own = readings.keyspaces.entry(keyspace.name.clone()).or_default();
            (own.core_micros, own.core_wait_micros) = (work.as_micros() as u64, waited.as_micros() as u64);
        }
        let Some(replica) = core.shards.get(group.id()) else { continue };
        let known = core.routes.directory().known(group.id());
        let leader = if known.is_serving { known.leader } else { None };
        let own = readings.keyspaces.entry(keyspace.name.clone()).or_default();
        (own.core, own.leader) = (core.config.core().0, leader.map(|node| node.0));
        own.is_leader = leader == Some(core.config.node());
        replica.service.measure_keyspace(own);
        let is_unavailable = leader.is_none() || own.port_error.is_some();
        readings.add_problem(Problem::Unavailable, KEYSPACES, is_unavailable.into());
        readings.add_problem(Problem::Alarm, KEYSPACES, (replica.service.has_alarm() == Some(true)).into());
    }
}

fn measure_problems<E: Env>(core: &Core<E>, report: &CoreStatus, readings: &mut Readings) {
    let (directory, duty_in) = (core.routes.directory(), duties(core));
    // A replica starts some time after the catalog that lists it.
    let unstarted = (0..core.config.layout.shards).map(ShardId).filter(|shard| {
        core.routes.core_of(*shard) == core.config.core()
            && core.shards.get(*shard).is_none()
            && matches!(duty_in(*shard).vote, Vote::Expected | Vote::UntilReplaced)
    });
    readings.add_problem(Problem::NoVote, GroupKind::Hashed.name(), unstarted.count() as u64);
    for (status, replica) in report.replicas.iter().zip(core.shards.iter()) {
        let (kind, duty) = (replica.service.kind(), duty_in(status.shard));
        // A planned demotion is no loss, and a keyspace may be newer than the move.
        let has_forgotten = kind != GroupKind::Etcd && !replica.was_voter();
        // A voter that has lost its data leaves two, which survive no further loss.
        let is_missed = status.is_learner && status.configuration.voters().count() < 3;
        let has_lost_vote = duty.vote == Vote::UntilReplaced && (has_forgotten || is_missed);
        if !duty.is_required && !has_lost_vote {
            continue;
        }
        let should_vote = duty.vote == Vote::Expected || has_lost_vote;
        // A created keyspace that is leaderless, overloaded or full does not take the node from the others.
        let is_created = status.shard.0 >= core.config.layout.groups();
        if is_created && !directory.known(status.shard).is_serving {
            continue;
        }
        let is_fetching = status.fetch.is_some() || replica.awaits_table();
        let is_explained = is_fetching || status.is_state_damaged || !status.is_whole;
        let is_behind = (directory.is_lagging(status.shard) && !is_created) || replica.is_filling();
        for (problem, applies) in [
            (Problem::NoLeader, !directory.known(status.shard).is_serving),
            (Problem::Damaged, status.is_state_damaged),
            (Problem::Recovering, !status.is_whole),
            (Problem::NoVote, should_vote && status.is_learner && status.is_whole),
            (Problem::Fetching, is_fetching),
            (Problem::Lagging, is_behind && !is_explained),
        ] {
            if !is_created {
                readings.add_problem(problem, kind.name(), applies.into());
            } else if applies {
                readings.add_problem(problem, KEYSPACES, 1);
            }
        }
        if let Some((_, is_full)) = replica.service.session_count() {
            readings.add_problem(Problem::SessionsFull, kind.name(), is_full.into());
        }
        if let Some(has_alarm) = replica.service.has_alarm()
            && !is_created
        {
            readings.add_problem(Problem::Alarm, kind.name(), has_alarm.into());
        }
    }
}

fn measure_replicas<E: Env>(
    core: &Core<E>,
    report: &CoreStatus,
    readings: &mut Readings,
) -> Vec<ReplicaSummary> {
    let (mut groups, mut peers) = (BTreeMap::<_, Totals>::new(), BTreeMap::<_, Totals>::new());
    let (catalog, duty_in) = (core.config.members.get(), duties(core));
    let mut listed = Vec::new();
    for (status, replica) in report.replicas.iter().zip(core.shards.iter()) {
        let kind = replica.service.kind();
        let is_created = status.shard.0 >= core.config.layout.groups();
        let totals = groups.entry(core.shards.label_of(status.shard)).or_default();
        let is_serving = core.routes.directory().known(status.shard).is_serving;
        measure_state(core, status, duty_in(status.shard), totals);
        let is_placed = catalog.placement().is_some() && kind == GroupKind::Hashed;
        let arrives = |node| is_placed && catalog.row(status.shard).arriving().any(|it| it == node);
        totals.add(Metric::ReplicasArriving, arrives(core.config.node()));
        if let Some((sessions, _)) = replica.service.session_count() {
            totals.add(Metric::Sessions, sessions as u64);
            totals.add(Metric::ShardSessions, sessions as u64);
            totals.add(Metric::SessionAnswerBytes, replica.service.state().stored_answer_bytes() as u64);
        }
        for follower in replica.measure(totals).into_iter().filter(|it| !arrives(it.id)) {
            let lag = status.commit_index.0.saturating_sub(follower.matched.0);
            peers.entry(follower.id).or_default().add(Metric::FollowerLag, lag);
        }
        if is_created {
            continue;
        }
        replica.service.measure(totals, readings);
        if let Some(has_alarm) = replica.service.has_alarm() {
            let is_full = has_alarm || report.lanes.iter().any(|lane| lane.is_disk_full);
            let member = format!("{:x}", core.config.node().0);
            readings.add(Metric::EtcdAlarms, &["NOSPACE", &member], is_full.into());
            readings.add(Metric::EtcdFetching, &[], status.fetch.is_some().into());
        }
        let is_always_listed = (status.shard.0 as usize) < SHARDS_LISTED || kind != GroupKind::Hashed;
        let has_problem = !is_serving || status.role == Role::Recovering || status.fetch.is_some();
        if is_always_listed || (has_problem && listed.len() < 2 * SHARDS_LISTED) {
            listed.push(summary_of(status, is_serving));
        }
    }
    for (group, totals) in groups.iter() {
        readings.add_totals(group, totals);
    }
    for (group, totals) in core.shards.deleted_counters() {
        readings.add_totals(group, totals);
    }
    for (peer, totals) in peers.iter() {
        readings.add_totals(&peer.to_string(), totals);
    }
    listed
}

fn measure_state<E: Env>(core: &Core<E>, status: &ReplicaStatus, duty: Duty, totals: &mut Totals) {
    let directory = core.routes.directory();
    let is_serving = directory.known(status.shard).is_serving;
    let leads = status.role == Role::Leader && is_serving;
    totals.add(Metric::Groups, 1u64);
    totals.add(Metric::HasLeader, is_serving);
    totals.add(Metric::GroupsLeaderless, !is_serving);
    totals.add(Metric::Keys, status.keys);
    totals.add(Metric::LiveBytes, status.bytes);
    totals.add(Metric::LedKeys, if leads { status.keys } else { 0 });
    totals.add(Metric::LedBytes, if leads { status.bytes } else { 0 });
    totals.add(Metric::FetchedBytes, status.fetch.map_or(0, |fetch| fetch.bytes_done));
    totals.add(Metric::ReplicasDamaged, status.is_state_damaged);
    // These states are no faults if placement causes them.
    let is_counted = duty.is_required && matches!(duty.vote, Vote::Expected | Vote::Withheld);
    totals.add(Metric::ReplicasLagging, duty.is_required && directory.is_lagging(status.shard));
    totals.add(Metric::ReplicasRecovering, is_counted && !status.is_whole);
    totals.add(Metric::ReplicasLearning, is_counted && status.is_learner);
}

/// A shard whose holders are all down has no replica that could report the lack of a leader.
fn measure_remote_shards<E: Env>(core: &Core<E>, readings: &mut Readings) {
    let mut totals = Totals::default();
    totals.add(Metric::Groups, 0u64);
    for shard in (0..core.config.layout.shards).map(ShardId) {
        if core.routes.core_of(shard) == core.config.core() && core.shards.get(shard).is_none() {
            let is_serving = core.routes.directory().known(shard).is_serving;
            totals.add(Metric::HasLeader, is_serving);
            totals.add(Metric::GroupsLeaderless, !is_serving);
        }
    }
    readings.add_totals(GroupKind::Hashed.name(), &totals);
    // Other nodes serve the shards whose leaders this one cannot reach.
    let (posted, own) = (core.announcer.board.lock(), core.config.node());
    let cut = posted.announced.iter().filter(|(node, _)| core.shards.links.is_cut(own, **node));
    let unreached = cut.flat_map(|(_, it)| &it.leads).filter(|led| {
        core.routes.core_of(led.shard) == core.config.core() && core.shards.get(led.shard).is_none()
    });
    readings.add_problem(Problem::NoLeader, GroupKind::Hashed.name(), unreached.count() as u64);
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

fn measure_lanes(report: &CoreStatus, readings: &mut Readings) {
    for lane in &report.lanes {
        readings.add(Metric::LogBytes, &[], lane.log_bytes);
        readings.add(Metric::LogSegments, &[], lane.segments);
        readings.add_time(Metric::LogPendingSeconds, &[], lane.oldest_pending);
        readings.add(Metric::DiskFull, &[], lane.is_disk_full.into());
        readings.add_problem(Problem::DiskFull, "lanes", lane.is_disk_full.into());
        readings.add(Metric::DamagesFound, &[], lane.damages.found);
        readings.add(Metric::DamagesRepaired, &[], lane.damages.ended);
    }
}

fn measure_stages(report: &CoreStatus, readings: &mut Readings) {
    let tally = |stage: Stage| &report.stages.tallies[stage as usize];
    for stage in Stage::ALL {
        readings.add_time(Metric::StageSeconds, &[stage.name()], tally(stage).total);
    }
    readings.add_histogram(Metric::FsyncSeconds, &[], &tally(Stage::Write).into());
    readings.add_histogram(Metric::CommitSeconds, &[], &tally(Stage::Replicate).into());
    readings.add(Metric::LogWrittenBytes, &[], tally(Stage::Write).items);
    readings.add(Metric::SentBytes, &[], tally(Stage::Send).items);
}
