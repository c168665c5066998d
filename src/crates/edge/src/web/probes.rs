//! `/health`, `/livez` and `/readyz`, with the parameters, checks and answers that etcd's operators know.
//!
//! Invariant: liveness depends on neither a quorum, disk space, intact data nor a replica that keeps up. A
//! restart mends none of them.
//!
//! The probes of a created keyspace look only at its replica. They see neither other groups nor other cores.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_cluster::members::placement::Vote;
use distribkv_env::Env;
use distribkv_env::metrics::{Problem, Readings};
use distribkv_shard::route::call::{self, Consistency, FailureKind};
use distribkv_state::kv::Query;
use distribkv_state::mvcc::{self, Answer};
use futures_lite::future::zip;
use serde_json::json;

use super::probe_counters::ProbeCounters;
use super::request::Request;
use super::response::{Code, Response};
use crate::grpc::Status;
use crate::keyspace::{KeyspaceError, Served, Serving, Store};
use crate::scope::Scope;

/// The most shards that one check reads.
const SHARDS_READ_MAX: usize = 16;
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const STALLED: &str = "the disk is stalled";

/// The metrics of all cores, or the reason why one did not answer.
type NodeState = Result<Arc<Readings>, String>;

/// A check of `/livez` or `/readyz`.
#[derive(Clone, Copy)]
pub(super) enum Check {
    /// The `serializable_read` of `/livez`, which passes if replicas refuse.
    Alive,
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    /// etcd has no such check, so it is listed only while a port is not bound.
    KeyspacePorts,
    /// Listed only while the disk is stalled.
    DiskWrites,
}

impl Check {
    const LIVE: &[Self] = &[Self::Alive];
    const READY: &[Self] = &[
        Self::DataCorruption,
        Self::SerializableRead,
        Self::LinearizableRead,
        Self::NonLearner,
        Self::KeyspacePorts,
        Self::DiskWrites,
    ];

    /// All checks of a probe, or the one that the rest of the path names.
    pub(super) fn of_path(path: &str) -> Option<&'static [Self]> {
        let (checks, rest) = match path.strip_prefix("/livez") {
            Some(rest) => (Self::LIVE, rest),
            None => (Self::READY, path.strip_prefix("/readyz")?),
        };
        let named = checks.iter().find(|check| rest.strip_prefix('/') == Some(check.name()));
        if rest.is_empty() { Some(checks) } else { named.map(std::slice::from_ref) }
    }

    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::Alive | Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
            Self::KeyspacePorts => "keyspace_ports",
            Self::DiskWrites => "disk_writes",
        }
    }

    /// For a check that must not take all nodes out of service: its problem, and why a failure is ignored.
    fn common_problem(self) -> Option<(Problem, &'static str)> {
        match self {
            Self::KeyspacePorts => Some((Problem::Unavailable, "no other node serves all keyspaces")),
            Self::DiskWrites => Some((Problem::DiskStalled, "no other node is ready and writes")),
            _ => None,
        }
    }

    async fn run<E: Env, S: Store>(self, scope: &Scope<E, S>, node: &NodeState) -> Result<(), String> {
        let readings = node.as_ref()?;
        match self {
            Self::Alive => read_shards(scope, Consistency::Stale).await,
            Self::DataCorruption => expect_none(readings, Problem::Damaged, "damaged"),
            Self::NonLearner => expect_complete(readings),
            Self::KeyspacePorts => match unbound_ports(readings) {
                0 => Ok(()),
                count => Err(format!("ports that are not bound: {count}; see `kvctl keyspace list`")),
            },
            Self::DiskWrites if readings.problem_count(Problem::DiskStalled) > 0 => Err(STALLED.to_owned()),
            Self::DiskWrites => Ok(()),
            Self::SerializableRead => read(scope, Consistency::Stale).await.map(drop),
            Self::LinearizableRead if is_serving(scope) => {
                read(scope, Consistency::Linearizable).await.map(drop)
            }
            Self::LinearizableRead => {
                expect_none(readings, Problem::NoLeader, "leaderless")?;
                expect_no_lag(scope)?;
                Err("the node is starting or shutting down".to_owned())
            }
        }
    }
}

fn unbound_ports(readings: &Readings) -> usize {
    readings.keyspaces.values().filter(|keyspace| keyspace.port_error.is_some()).count()
}

/// Whether another voter is ready and does not have a problem, so that it can take the clients of this node.
async fn has_substitute<E: Env, S: Store>(scope: &Scope<E, S>, own_problem: Problem) -> bool {
    let is_obstacle = |problem: &&Problem| problem.prevents_readiness() || **problem == own_problem;
    let own = scope.store().identity().node.0;
    let others = scope.gatherer().nodes().await.into_iter().filter(|it| it.id != own && it.state == "voter");
    others
        .filter_map(|node| node.summary)
        .any(|summary| Problem::ALL.iter().filter(is_obstacle).all(|it| it.count_in(&summary.totals) == 0))
}

fn expect_none(readings: &Readings, problem: Problem, adjective: &str) -> Result<(), String> {
    match readings.problem_count(problem) {
        0 => Ok(()),
        count => Err(format!("{adjective} replicas: {count}")),
    }
}

/// Fails for the problems that prevent readiness and have no check of their own.
fn expect_complete(readings: &Readings) -> Result<(), String> {
    let is_other = |problem: Problem| {
        problem.prevents_readiness() && !matches!(problem, Problem::NoLeader | Problem::Damaged)
    };
    let texts: Vec<_> =
        readings.problems().filter(|(problem, _)| is_other(*problem)).map(|(_, text)| text).collect();
    if texts.is_empty() { Ok(()) } else { Err(texts.join(", ")) }
}

fn expect_no_lag<E: Env, S: Store>(scope: &Scope<E, S>) -> Result<(), String> {
    let count = if scope.tenant().is_some() {
        usize::from(!is_serving(scope))
    } else {
        scope.store().lagging_replicas()
    };
    match count {
        0 => Ok(()),
        count => Err(format!("lagging replicas: {count}")),
    }
}

/// Answers `/livez`, `/readyz` and the paths below them. A failure always lists the checks.
pub(super) async fn run<E: Env, S: Store>(
    scope: &Scope<E, S>,
    counters: &ProbeCounters,
    checks: &[Check],
    request: &Request,
) -> Response {
    let node = node_state(scope).await;
    let (mut lines, mut has_failed) = (String::new(), false);
    for check in checks.iter().filter(|check| !is_excluded(request, check.name())) {
        let outcome = check.run(scope, &node).await;
        if let Some((problem, excuse)) = check.common_problem().filter(|_| checks.len() > 1) {
            let (Ok(_), Err(reason)) = (&node, &outcome) else { continue };
            if !has_substitute(scope, problem).await {
                lines += &format!("[!]{} ignored, {excuse}: {reason}\n", check.name());
                continue;
            }
        }
        has_failed |= outcome.is_err();
        if scope.tenant().is_none() {
            let probe = if matches!(check, Check::Alive) { "livez" } else { "readyz" };
            counters.count_check([check.name(), probe], outcome.is_ok(), scope.env().now());
        }
        lines += &match outcome {
            Ok(()) => format!("[+]{} ok\n", check.name()),
            Err(reason) => format!("[-]{} failed: {reason}\n", check.name()),
        };
    }
    match request.parameter("verbose").next() {
        _ if has_failed => Response::text(Code::Unavailable, lines.trim_end()),
        Some(_) => Response::text(Code::Ok, lines + "ok"),
        None => Response::text(Code::Ok, "ok"),
    }
}

/// Answers `/health`.
pub(super) async fn health<E: Env, S: Store>(
    scope: &Scope<E, S>,
    counters: &ProbeCounters,
    request: &Request,
) -> Response {
    let outcome = check_health(scope, request).await;
    if scope.tenant().is_none() {
        counters.count_health(outcome.is_ok());
    }
    match outcome {
        Ok(()) => Response::json(Code::Ok, &json!({ "health": "true", "reason": "" })),
        Err(reason) => Response::json(Code::Unavailable, &json!({ "health": "false", "reason": reason })),
    }
}

async fn check_health<E: Env, S: Store>(scope: &Scope<E, S>, request: &Request) -> Result<(), String> {
    let read_error = |reason| format!("RANGE ERROR:{reason}");
    let readings = node_state(scope).await.map_err(read_error)?;
    for (alarm, problem) in [("NOSPACE", Problem::DiskFull), ("CORRUPT", Problem::Damaged)] {
        if readings.problem_count(problem) > 0 && !is_excluded(request, alarm) {
            return Err(format!("ALARM {alarm}"));
        }
    }
    let consistency = match request.parameter("serializable").next() {
        Some("true") => Consistency::Stale,
        _ if readings.problem_count(Problem::DiskStalled) > 0
            && has_substitute(scope, Problem::DiskStalled).await =>
        {
            return Err(read_error(STALLED.to_owned()));
        }
        _ if is_serving(scope) => {
            expect_complete(&readings).map(|()| Consistency::Linearizable).map_err(read_error)?
        }
        _ => {
            if readings.problem_count(Problem::NoLeader) == 0 {
                expect_no_lag(scope).map_err(read_error)?;
            }
            return Err("RAFT NO LEADER".to_owned());
        }
    };
    let has_alarm = read(scope, consistency).await.map_err(read_error)?;
    if has_alarm && !is_excluded(request, "NOSPACE") { Err("ALARM NOSPACE".to_owned()) } else { Ok(()) }
}

async fn node_state<E: Env, S: Store>(scope: &Scope<E, S>) -> NodeState {
    if scope.tenant().is_none() {
        return scope.gatherer().source()?.readings().await;
    }
    let status = scope.store().group_status(scope.keyspace().group()).await;
    let replica = status.groups.first().ok_or("the keyspace is gone")?;
    let needs_vote = matches!(scope.store().duty(replica.shard).vote, Vote::Expected | Vote::Withheld);
    let mut readings = Readings::default();
    for (problem, applies) in [
        (Problem::NoLeader, !scope.keyspace().leader().is_serving),
        (Problem::DiskFull, status.lanes.iter().any(|lane| lane.is_disk_full)),
        (Problem::Damaged, replica.is_state_damaged),
        (Problem::Recovering, !replica.is_whole),
        (Problem::NoVote, replica.is_learner && needs_vote),
        (Problem::Fetching, replica.fetch.is_some()),
    ] {
        readings.add_problem(problem, "keyspaces", applies.into());
    }
    Ok(Arc::new(readings))
}

fn is_excluded(request: &Request, name: &str) -> bool {
    request.parameter("exclude").any(|excluded| excluded == name)
}

fn is_serving<E: Env, S: Store>(scope: &Scope<E, S>) -> bool {
    let serves = match scope.tenant() {
        Some(_) => scope.store().serves(scope.keyspace().group()),
        None => scope.store().health("") == Some(Serving::Yes),
    };
    serves && !scope.access().node().awaits_root()
}

/// Reads from every kind of group. Returns whether the keyspace has a NOSPACE alarm.
async fn read<E: Env, S: Store>(scope: &Scope<E, S>, consistency: Consistency) -> Result<bool, String> {
    let (shards, keyspace) = zip(read_shards(scope, consistency), read_keyspace(scope, consistency)).await;
    shards.and(keyspace)
}

/// Reads the local replica of the etcd keyspace, as a Range does. Returns whether it has a NOSPACE alarm.
async fn read_keyspace<E: Env, S: Store>(
    scope: &Scope<E, S>,
    consistency: Consistency,
) -> Result<bool, String> {
    // The health of the node already reports a missing leader.
    let leader = scope.keyspace().leader();
    if leader.term.0 == 0 || (consistency == Consistency::Linearizable && !leader.is_serving) {
        return Ok(false);
    }
    match scope.keyspace().read(mvcc::Query::Summary, consistency, scope.env().now() + READ_TIMEOUT).await {
        Ok(Served { value: Answer::Summary { alarms, .. }, .. }) => Ok(!alarms.is_empty()),
        Err(KeyspaceError::Failed(failure)) if failure.kind != FailureKind::Overloaded => {
            Err(format!("etcd keyspace: {}", Status::of_failure(&failure).error().message))
        }
        _ => Ok(false),
    }
}

/// Reads a key from the shards of this node, beginning with a random one, and from the system group.
async fn read_shards<E: Env, S: Store>(scope: &Scope<E, S>, consistency: Consistency) -> Result<(), String> {
    if scope.tenant().is_some() {
        return Ok(());
    }
    let (shards, deadline) = (scope.store().identity().shards, scope.env().now() + READ_TIMEOUT);
    let first = scope.env().random() as u32 % shards;
    let hashed = (0..shards).map(|offset| ShardId((first + offset) % shards));
    let hashed = hashed.filter(|shard| scope.store().duty(*shard).is_required).take(SHARDS_READ_MAX);
    let system = scope.store().identity().system_group();
    let system = scope.store().leader(system).is_serving.then_some(system);
    // A refused stale read of a placed shard goes to other nodes, on which liveness must not depend.
    let asks_term = consistency == Consistency::Stale && scope.store().catalog().placement().is_some();
    let start = |shard: ShardId| {
        let query = Query::Get { key: Bytes::from_static(b"health") };
        let request = match asks_term && shard.0 < shards {
            true => call::Request::Witnessed(call::Witnessed::Term),
            false => call::Request::Query { query, consistency },
        };
        (shard, scope.store().call(shard, request, deadline))
    };
    let reads: Vec<_> = hashed.chain(system).map(start).collect();
    for (shard, answer) in reads {
        let Err(failure) = answer.await else { continue };
        let has_failed = match consistency {
            // A replica that refuses is alive.
            Consistency::Stale => failure.kind == FailureKind::DeadlineExceeded,
            // Taking a busy node out of service would overload the others.
            Consistency::Linearizable => failure.kind != FailureKind::Overloaded,
        };
        if has_failed {
            let name = if Some(shard) == system { "system group".into() } else { format!("shard {shard}") };
            return Err(format!("{name}: {}", Status::of_failure(&failure).error().message));
        }
    }
    Ok(())
}
