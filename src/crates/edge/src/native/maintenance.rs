//! `Maintenance/Snapshot` and `Maintenance/Backup`: writing tables on request, and streaming them as one
//! file.
//!
//! Invariants:
//! - A Backup is complete only if it ends with OK. With any other status, the chunks received so far are
//!   useless.
//! - A Backup is sent at the client's pace: at most one chunk is buffered.

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_client::wire::v1;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::place::additional_groups;

use super::{Scope, Service, encode};
use crate::access::{Caller, Freshness};
use crate::call::messages::{Messages, ReadError};
use crate::call::reply::{Reply, SendError};
use crate::grpc::guard::{Guarded, guard};
use crate::grpc::message::RawMessage;
use crate::grpc::method::Method;
use crate::grpc::status::Status;
use crate::grpc::table_status::status_of;
use crate::keyspace::Store;
use crate::keyspace::store::BackupSource;
use crate::limits::budget::Budget;
use crate::scope::freshness::wait_for_policy;

pub(crate) async fn snapshot<E: Env, S: Store>(
    edge: &Scope<E, S>,
    message: RawMessage,
    deadline: Instant,
) -> Result<Bytes, Status> {
    let (v1::SnapshotRequest { shards }, _reserved) = message.decode()?;
    let count = edge.store().identity().shards;
    let requested: BTreeSet<u32> = shards.into_iter().collect();
    if let Some(unknown) = requested.last().filter(|last| **last >= count) {
        return Err(Status::invalid(format!("there is no shard {unknown}: the last one is {}", count - 1)));
    }
    let requested = if requested.is_empty() {
        let catalog = edge.store().catalog();
        let created = catalog.keyspaces().all().iter().filter_map(|keyspace| keyspace.served_group());
        (0..count).map(ShardId).chain(additional_groups(count)).chain(created).collect()
    } else {
        requested.into_iter().map(ShardId).collect()
    };
    edge.store().snapshot(requested, deadline).await.map_err(|failure| status_of(&failure, count))?;
    encode(edge, &v1::SnapshotResponse {})
}

pub(crate) async fn backup<E: Env, S: Store>(
    edge: &Scope<E, S>,
    service: &Service,
    budget: &Budget,
    caller: &Caller,
    method: Method,
    mut messages: Messages,
    mut reply: Reply,
    deadline: Option<Instant>,
) {
    let requested = async {
        let message = messages.single().await?;
        let (v1::BackupRequest {}, _reserved) = message.decode().map_err(ReadError::Status)?;
        Ok(())
    };
    let due = edge.deadline(deadline);
    match guard(edge.env(), Some(due), |context| reply.poll_gone(context), requested).await {
        Guarded::Done(Ok(())) => {}
        Guarded::Done(Err(ReadError::Status(status))) => return reply.fail(edge, &status),
        Guarded::TimedOut => return reply.fail(edge, &Status::deadline_exceeded()),
        Guarded::Done(Err(ReadError::Gone)) | Guarded::Gone => return,
    }
    let has_room = Rc::strong_count(&service.backups) <= edge.limits().backups_max;
    let Some(_slot) = has_room.then(|| Rc::clone(&service.backups)) else {
        let text = format!(
            "{} backups are running on this core, the maximum; try again later",
            edge.limits().backups_max
        );
        return reply.fail(edge, &Status::overloaded(text));
    };
    let Ok(mut answers) = reply.start(edge, deadline) else { return };
    let mut backup = edge.store().backup();
    if method == Method::BackupShards {
        backup.omit_groups();
    }
    let outcome = loop {
        let next = backup.next();
        let chunk = match guard(edge.env(), deadline, |context| answers.poll_gone(context), next).await {
            Guarded::Done(Ok(Some(chunk))) => chunk,
            Guarded::Done(Ok(None)) => break Ok(()),
            Guarded::Done(Err(failure)) => break Err(status_of(&failure, edge.store().identity().shards)),
            Guarded::TimedOut => break Err(Status::deadline_exceeded()),
            Guarded::Gone => return,
        };
        // The chunk may hold changes that are newer than the request.
        let confirmed = wait_for_policy(edge, Freshness::Confirmed, edge.deadline(deadline)).await;
        if let Err(error) = confirmed.and_then(|()| edge.access().check(caller, |rights| rights.root())) {
            break Err(error.into());
        }
        let frame = match encode(edge, &v1::BackupResponse { chunk }) {
            Ok(frame) => frame,
            Err(status) => break Err(status),
        };
        let reserved = budget.force_reserve(frame.len());
        match answers.send(frame).await {
            Ok(()) => drop(reserved),
            Err(SendError::Failed(status)) => break Err(status),
            Err(SendError::Gone) => return,
        }
    };
    answers.finish(outcome);
}
