//! The logs of the hashed shards, for archivers: their positions, their entries, and the holds that keep
//! entries until they are archived.
//!
//! ```text
//! archivers/<cluster>/log   in the system group. JSON: for each archive, the stored index of each shard
//! ```
//!
//! Invariant: a hold ends an hour after its last report. Each node measures that time by itself, so no
//! wall clock matters.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_base::level::Level;
use distribkv_env::{Env, Instant};
use distribkv_shard::LogHolds;
use distribkv_shard::route::call::{Answered, Body, Consistency, Failure, FailureKind, Request};
use distribkv_shard::route::log::{LogAnswer, LogPosition, LogRange, LogRequest};
use distribkv_state::kv::{Query, QueryAnswer};
use serde::{Deserialize, Serialize};

use super::archivers::{ReportStore, decode, holds_key};
use crate::grpc::Status;
use crate::keyspace::Store;

/// The pause between two reads of the local system group. Peers usually send a new catalog before that.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The archives with a hold. A further one replaces the oldest.
const HOLDS_MAX: usize = 8;
const SILENCE_MAX: Duration = Duration::from_secs(3600);
/// The time after which the next holder is asked for entries.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Serialize, Deserialize)]
struct Hold {
    url: String,
    /// It differs with each report.
    serial: u64,
    stored: Vec<u64>,
}

/// The calls of an archiver. The cluster must have [`Level::LOG_ARCHIVE`].
pub struct LogArchive<'a, E, S> {
    pub env: &'a E,
    pub store: &'a S,
    pub deadline: Instant,
}

impl<E: Env, S: Store> LogArchive<'_, E, S> {
    /// Reads all shards at once, linearizably. Those without an answer are left out.
    pub async fn positions(&self) -> Vec<(ShardId, LogPosition)> {
        let ask = |shard| self.store.call(ShardId(shard), Request::Log(LogRequest::Position), self.deadline);
        let mut positions = Vec::new();
        for answering in Vec::from_iter((0..self.store.identity().shards).map(ask)) {
            if let Ok(Answered { shard, body: Body::Log(LogAnswer::Position(it)), .. }) = answering.await {
                positions.push((shard, it));
            }
        }
        positions
    }

    /// A chunk of entries from any holder. `None`: none of those that answer has the first one, and a
    /// majority has released it.
    pub async fn entries(&self, shard: ShardId, range: LogRange) -> Result<Option<Bytes>, Failure> {
        let (holders, mut released) = (self.holders(shard), 0);
        for holder in &holders {
            let deadline = self.deadline.min(self.env.now() + HOLDER_TIMEOUT);
            let request = Request::Log(LogRequest::Entries(*holder, range));
            match self.store.call(shard, request, deadline).await.map(|answered| answered.body) {
                Ok(Body::Log(LogAnswer::Entries(chunk))) => return Ok(Some(chunk)),
                Ok(Body::Log(LogAnswer::Released)) => released += 1,
                _ => {}
            }
        }
        let is_gone = released > holders.len() / 2 && self.env.now() < self.deadline;
        if is_gone { Ok(None) } else { Err(Failure::of(FailureKind::NoLeader)) }
    }

    /// This node first, because that needs no link, and then the leader, which has all entries.
    fn holders(&self, shard: ShardId) -> Vec<NodeId> {
        let (catalog, own, leader) =
            (self.store.catalog(), self.store.identity().node, self.store.leader(shard));
        let mut holders: Vec<_> =
            catalog.listed().map(|it| it.id).filter(|it| catalog.holds(shard, *it)).collect();
        holders.extend(leader.leader.filter(|it| !holders.contains(it)));
        holders.sort_by_key(|it| (*it != own, Some(*it) != leader.leader));
        holders
    }

    /// Records that an archive has the entries of each shard up to an index, and needs the later ones.
    /// Returns the time until the nodes know that this archive has a hold.
    pub async fn hold(&self, url: &str, stored: &[u64]) -> Result<Duration, Status> {
        let (serial, is_new) = (self.env.random(), Cell::new(false));
        let change = |holds: &mut Vec<Hold>| {
            let mut new = Hold { url: url.into(), serial, stored: stored.to_vec() };
            is_new.set(holds.iter().all(|it| it.url != url));
            // Another process may have stored more in the same archive.
            for old in holds.extract_if(.., |it| it.url == url) {
                for (index, old) in new.stored.iter_mut().zip(old.stored) {
                    *index = old.max(*index);
                }
            }
            holds.push(new);
            holds.drain(..holds.len().saturating_sub(HOLDS_MAX));
            true
        };
        self.edit(change).await?;
        Ok(if is_new.get() { POLL_INTERVAL * 3 / 2 } else { Duration::ZERO })
    }

    /// Ends the hold of an archive. Returns whether it had one.
    pub(crate) async fn release(&self, url: &str) -> Result<bool, Status> {
        self.edit(|holds| holds.extract_if(.., |it| it.url == url).count() > 0).await
    }

    async fn edit(&self, change: impl Fn(&mut Vec<Hold>) -> bool) -> Result<bool, Status> {
        let Self { env, store, deadline } = *self;
        ReportStore { env, store, tenant: None, deadline }.edit_list(holds_key(store), change).await
    }
}

/// Passes the holds from the local replica of the system group to the node's lanes.
#[derive(Default)]
pub(super) struct HoldReader {
    /// When this node first saw each report.
    seen: BTreeMap<u64, Instant>,
}

impl HoldReader {
    pub(super) async fn poll<E: Env, S: Store>(&mut self, env: &E, store: &S, deadline: Instant) {
        let Some(before) = store.log_holds() else { return };
        if store.level() < Level::LOG_ARCHIVE {
            if before != LogHolds::None {
                store.hold_logs(LogHolds::None);
            }
            return;
        }
        let query = Query::Get { key: holds_key(store) };
        let request = Request::Query { query, consistency: Consistency::Stale };
        let read = store.call(store.identity().system_group(), request, deadline).await;
        let Ok(Body::Query(QueryAnswer::Get(found))) = read.map(|answered| answered.body) else { return };
        let holds: Vec<Hold> = found.map(|it| decode(&it.value)).unwrap_or_default();
        let since = |hold: &Hold| (hold.serial, self.seen.get(&hold.serial).copied().unwrap_or(env.now()));
        self.seen = holds.iter().map(since).collect();
        let is_silent =
            |hold: &Hold| self.seen.get(&hold.serial).is_some_and(|it| env.now().since(*it) > SILENCE_MAX);
        let now = lowest(holds.iter().filter(|it| !is_silent(it)));
        if now != before {
            store.hold_logs(now);
        }
        // Otherwise each start would keep the log for another hour. The next poll repeats a failed attempt.
        if holds.iter().any(is_silent) {
            let remove = |holds: &mut Vec<Hold>| holds.extract_if(.., |it| is_silent(it)).count() > 0;
            _ = LogArchive { env, store, deadline }.edit(remove).await;
        }
    }
}

fn lowest<'a>(holds: impl Iterator<Item = &'a Hold>) -> LogHolds {
    let lower = |all: Vec<u64>, other: Vec<u64>| all.into_iter().zip(other).map(|(a, b)| a.min(b)).collect();
    let stored = holds.map(|it| it.stored.clone()).reduce(lower);
    stored.map_or(LogHolds::None, |it| LogHolds::After(it.into_iter().map(Index).collect()))
}
