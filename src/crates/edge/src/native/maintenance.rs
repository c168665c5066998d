//! `Maintenance/Snapshot` and `Maintenance/Backup`: writing tables on request, and streaming them as one
//! file.
//!
//! Invariants:
//! - A Backup is complete only if it ends with OK. With any other status, the chunks received so far are
//!   useless.
//! - A Backup is sent at the client's pace: at most one chunk is buffered.

use std::collections::BTreeSet;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_base::level::Level;
use distribkv_client::wire::v1;
use distribkv_cluster::place::additional_groups;
use distribkv_env::{Env, Instant};

use super::features::{has_level, level_unknown};
use super::{Scope, Service, UnaryCall, encode};
use crate::access::{Caller, Freshness};
use crate::call::{Messages, Reply};
use crate::grpc::table_status::status_of;
use crate::grpc::{CallError, Method, RawMessage, Status, guard};
use crate::keyspace::{BackupSource, Store};
use crate::limits::budget::Budget;
use crate::scope::authorize;

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn snapshot(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::SnapshotRequest { shards }, _reserved) = message.decode()?;
        let count = self.scope.store().identity().shards;
        let requested: BTreeSet<u32> = shards.into_iter().collect();
        if let Some(unknown) = requested.last().filter(|last| **last >= count) {
            let last = count - 1;
            return Err(Status::invalid(format!("there is no shard {unknown}: the last one is {last}")));
        }
        let requested = if requested.is_empty() {
            let catalog = self.scope.store().catalog();
            let created = catalog.keyspaces().all().iter().filter_map(|keyspace| keyspace.served_group());
            (0..count).map(ShardId).chain(additional_groups(count)).chain(created).collect()
        } else {
            requested.into_iter().map(ShardId).collect()
        };
        let written = self.scope.store().snapshot(requested, self.deadline).await;
        written.map_err(|failure| status_of(&failure, count))?;
        self.encode(&v1::SnapshotResponse {})
    }
}

pub(crate) async fn backup<E: Env, S: Store>(
    scope: &Scope<E, S>,
    service: &Service,
    budget: &Budget,
    caller: &Caller,
    method: Method,
    (mut messages, mut reply): (Messages, Reply),
    deadline: Option<Instant>,
) {
    let requested = async {
        let message = messages.single().await?;
        let (v1::BackupRequest {}, _reserved) = message.decode()?;
        Ok::<_, CallError>(())
    };
    let due = scope.deadline(deadline);
    let requested = guard(scope.env(), Some(due), |context| reply.poll_gone(context), requested).await;
    if let Err(error) = requested.flatten() {
        return reply.abort(scope, error);
    }
    let Some(_place) = service.backups.try_acquire(scope.limits().backups_max) else {
        let text = format!(
            "{} backups are running on this core, the maximum; try again later",
            scope.limits().backups_max
        );
        return reply.fail(scope, &Status::overloaded(text));
    };
    // A node that has missed the finalization would send a backup that the logs may not continue.
    if method == Method::BackupShards && has_level(scope, Level::LOG_ARCHIVE, due).await.is_none() {
        return reply.fail(scope, &level_unknown());
    }
    let Ok(mut answers) = reply.start(scope, deadline) else { return };
    let mut backup = scope.store().backup();
    if method == Method::BackupShards {
        backup.omit_groups();
    }
    let sending = async {
        loop {
            let next =
                async { backup.next().await.map_err(|it| status_of(&it, scope.store().identity().shards)) };
            let next = guard(scope.env(), deadline, |context| answers.poll_gone(context), next).await;
            let Some(chunk) = next.flatten()? else { return Ok(()) };
            // The chunk may hold changes that are newer than the request.
            let due = scope.deadline(deadline);
            authorize(scope, caller, Freshness::Confirmed, due, |rights| rights.root()).await?;
            let frame = encode(scope, &v1::BackupResponse { chunk })?;
            let _reserved = budget.force_reserve(frame.len());
            answers.send(frame).await?;
        }
    };
    let outcome = sending.await;
    answers.end(outcome);
}
