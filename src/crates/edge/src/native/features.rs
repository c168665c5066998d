//! `Cluster/Features` and `Maintenance/Finalize`: the end of an upgrade.
//!
//! Invariants:
//! - The record is written only after each member has answered. From then on, the call is not refused.
//! - A node denies that its cluster has a level only after a linearizable read of the records.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::NodeId;
use distribkv_base::level::Level;
use distribkv_client::wire::v1;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Body, Consistency, Request};
use distribkv_shard::{Finalization, MemberVersion, RecordEffect};
use distribkv_state::kv::{Command, Previous, Query, QueryAnswer, Write};

use super::UnaryCall;
use crate::grpc::{Code, RawMessage, Status};
use crate::keyspace::Store;
use crate::scope::Scope;

const LEVEL_UNKNOWN: &str = "this node cannot learn whether the cluster is finalized; try another node";
/// The longest wait for a new cluster, for a record, or for the members.
const WAIT_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

type Members = Vec<(NodeId, MemberVersion)>;

fn end_of_wait(now: Instant, deadline: Instant) -> Instant {
    now + WAIT_MAX.min(deadline.since(now) / 3)
}

fn members(store: &impl Store, level: Level) -> Members {
    store.finalization().members(&store.catalog(), store.identity().node, level)
}

fn obstacles(members: &Members) -> Vec<String> {
    members.iter().filter_map(|(node, it)| Some(format!("member {node} {}", it.obstacle()?))).collect()
}

/// Whether the record of a level is in effect. `None`: it cannot be read.
async fn is_due(store: &impl Store, level: Level, deadline: Instant) -> Option<bool> {
    let query = Query::Get { key: Finalization::key(store.identity().cluster, level).into() };
    let request = Request::Query { query, consistency: Consistency::Linearizable };
    let read = store.call(store.identity().system_group(), request, deadline).await.ok()?;
    let Body::Query(QueryAnswer::Get(record)) = read.body else { return None };
    Some(record.is_some_and(|it| RecordEffect::of(&it.value, &members(store, level)) == RecordEffect::Due))
}

/// Whether the cluster has a level. `None`: this node may have missed the finalization.
pub(super) async fn has_level<E: Env, S: Store>(
    scope: &Scope<E, S>,
    wanted: Level,
    deadline: Instant,
) -> Option<bool> {
    let (env, store) = (scope.env(), scope.store());
    let (finalization, until) = (store.finalization(), end_of_wait(env.now(), deadline));
    if finalization.reaches(wanted, env, until).await {
        return Some(true);
    }
    store.leader(store.identity().system_group()).leader?;
    for level in store.level().pending().rev() {
        if is_due(store, level, until).await? {
            finalization.request(level);
        }
    }
    let is_reached = finalization.reaches(wanted, env, until).await;
    (is_reached || !finalization.is_pending()).then_some(is_reached)
}

/// Admits a ShardBatch. A *probe* is one without operations.
pub(super) async fn require_shard_batches<E: Env, S: Store>(
    scope: &Scope<E, S>,
    is_probe: bool,
    deadline: Instant,
) -> Result<(), Status> {
    if scope.store().is_finalized() {
        return Ok(());
    }
    match Box::pin(has_level(scope, Level::SHARD_BATCHES, deadline)).await {
        Some(true) => Ok(()),
        Some(false) => Err(Status::unimplemented("ShardBatch needs a finalized cluster: see `kvctl status`")),
        // A Clerk repeats a refused probe. After this status it sends single calls, so its stale reads work.
        None if is_probe => Err(Status::new(Code::Unknown, v1::Reason::OutcomeUnknown, LEVEL_UNKNOWN)),
        None => Err(level_unknown()),
    }
}

/// The refusal of a call for which [`has_level`] has no answer.
pub(super) fn level_unknown() -> Status {
    Status::new(Code::Unavailable, v1::Reason::NoLeader, LEVEL_UNKNOWN)
}

fn describe(level: Level, obstacles: Vec<String>) -> v1::FeaturesResponse {
    let enabled = level.enabled().iter().flat_map(|release| release.features).map(ToString::to_string);
    let pending = level.pending().flat_map(Level::features).map(ToString::to_string);
    v1::FeaturesResponse { enabled: enabled.collect(), pending: pending.collect(), obstacles }
}

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn features(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::FeaturesRequest {}, _reserved) = message.decode()?;
        let level = self.scope.store().level();
        let members =
            if level < Level::LATEST { members(self.scope.store(), Level::LATEST) } else { Vec::new() };
        self.encode(&describe(level, obstacles(&members)))
    }

    pub(super) async fn finalize(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::FinalizeRequest {}, _reserved) = message.decode()?;
        self.require_operator().await?;
        let (env, store) = (self.scope.env(), self.scope.store());
        if store.level() < Level::LATEST {
            self.agree().await?;
            store.finalization().request(Level::LATEST);
        }
        // A member that misses this is finalized by its next link.
        let until = end_of_wait(env.now(), self.deadline);
        while !self.unconfirmed().is_empty() && env.now() < until {
            env.sleep(POLL_INTERVAL).await;
        }
        self.encode(&describe(Level::LATEST, self.unconfirmed()))
    }

    /// Writes the record, unless an earlier call has done so.
    async fn agree(&self) -> Result<(), Status> {
        let store = self.scope.store();
        let no_leader =
            |cause| Status::new(Code::Unavailable, v1::Reason::NoLeader, format!("cannot finalize: {cause}"));
        // If the silent member was the leader, the others elect a new one during this wait.
        let mut obstacles = self.ask_members().await;
        match is_due(store, Level::LATEST, end_of_wait(self.scope.env().now(), self.deadline)).await {
            Some(true) => return Ok(()),
            Some(false) => {}
            None => {
                obstacles.push("the system group has no leader".into());
                return Err(no_leader(obstacles.join(", ")));
            }
        }
        if obstacles.is_empty() {
            // This node may have missed a new member.
            let catalog = self.catalogs().current().await;
            let catalog = catalog.map_err(|error| no_leader(format!("cannot read the members: {error}")))?;
            self.catalogs().wait_until_adopted(&catalog).await;
            obstacles = self.ask_members().await;
        }
        if !obstacles.is_empty() {
            let causes = obstacles.join(", ");
            let text =
                format!("cannot finalize: {causes}; start each member with this version, or remove it");
            return Err(Status::new(Code::FailedPrecondition, v1::Reason::Unspecified, text));
        }
        let write = Write::Put {
            key: Finalization::key(store.identity().cluster, Level::LATEST).into(),
            value: Finalization::AGREED.into(),
            if_mod_revision: None,
            return_previous: Previous::Omit,
        };
        let request = Request::Command(Command::Write { id: None, write });
        let written = store.call(store.identity().system_group(), request, self.deadline).await;
        written.map(drop).map_err(|failure| Status::of_failure(&failure))
    }

    /// Pings the members until each has answered. Returns the obstacles that remain after the wait.
    async fn ask_members(&self) -> Vec<String> {
        let (env, store) = (self.scope.env(), self.scope.store());
        let finalization = store.finalization();
        let (ping, until) = (finalization.next_ping(), end_of_wait(env.now(), self.deadline));
        loop {
            let mut members = members(store, Level::LATEST);
            for (node, version) in &mut members {
                if *version == MemberVersion::Ready && !finalization.has_answered(*node, ping) {
                    store.ping(*node, ping);
                    *version = MemberVersion::Unreachable;
                }
            }
            if env.now() >= until || members.iter().all(|(_, it)| *it != MemberVersion::Unreachable) {
                return obstacles(&members);
            }
            env.sleep(POLL_INTERVAL).await;
        }
    }

    /// Names the members that are not known to have marked their directories.
    fn unconfirmed(&self) -> Vec<String> {
        let store = self.scope.store();
        let own = (store.level() < Level::LATEST).then_some(store.identity().node);
        let others =
            members(store, Level::LATEST).into_iter().filter(|(_, it)| *it != MemberVersion::Finalized);
        others
            .map(|(node, _)| node)
            .chain(own)
            .map(|node| format!("member {node} has not confirmed"))
            .collect()
    }
}
