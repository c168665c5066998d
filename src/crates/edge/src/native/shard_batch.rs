//! `KV/ShardBatch`: reads or writes of one shard, as one call to that shard.
//!
//! Invariant: a call reaches its shard whole, or is refused whole. A retry must have the hash of the first
//! attempt, whatever permissions and free space it meets.

use bytes::Bytes;
use distribkv_client::wire::batch::{SHARD_BYTES_MAX, SHARD_OPERATIONS_MAX};
use distribkv_client::wire::v1;
use distribkv_client::wire::v1::shard_operation::Operation;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Answered, Request};
use distribkv_state::kv::{BATCH_OPERATIONS_MAX, Query};

use super::batch::OPERATION_BYTES;
use super::convert::answer;
use super::convert::request::{self, Bounds, ShardRequest};
use super::features::is_finalized;
use super::{call_checked, has_room, read_when_free};
use crate::access::Caller;
use crate::grpc::{Code, RawMessage, Status, frame};
use crate::keyspace::Store;
use crate::limits::budget::{Budget, Reservation};
use crate::scope::Scope;
use crate::scope::counters::{Begun, Row};

const _: () = assert!(SHARD_OPERATIONS_MAX == BATCH_OPERATIONS_MAX);

/// Decodes and validates the message of a call with operations.
pub(crate) fn decode(
    message: RawMessage,
    bounds: &Bounds<'_>,
) -> Result<(ShardRequest, Reservation), Status> {
    let bytes = message.bytes.len();
    let (v1::ShardBatchRequest { operations, id }, reserved) = message.decode()?;
    let count = operations.len();
    if count > SHARD_OPERATIONS_MAX {
        return Err(Status::limit("a ShardBatch", format_args!("{count} operations"), SHARD_OPERATIONS_MAX));
    }
    if count > 1 && bytes > SHARD_BYTES_MAX {
        return Err(Status::limit("a ShardBatch", format_args!("{bytes} bytes"), SHARD_BYTES_MAX));
    }
    let mut common = None;
    let requests = operations.into_iter().map(|operation| {
        let ShardRequest { shard, request } = convert(operation, bounds)?;
        let first = *common.get_or_insert(shard);
        if shard != first {
            let text = format!("a ShardBatch is for one shard, but has keys of {first} and {shard}");
            return Err(Status::new(Code::InvalidArgument, v1::Reason::CrossShard, text));
        }
        Ok(request)
    });
    let request = request::joined(requests, id.map(request::request_id))?;
    if let Request::Command(command) = &request {
        command.check(bounds.limits).map_err(|refusal| Status::of_refusal(&refusal))?;
    }
    let shard = common.ok_or_else(|| Status::invalid("a ShardBatch without operations must be empty"))?;
    Ok((ShardRequest { shard, request }, reserved))
}

fn convert(operation: v1::ShardOperation, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    match operation.operation {
        Some(Operation::Get(message)) => request::get(message, bounds),
        Some(Operation::Put(message)) => request::put(message, bounds),
        Some(Operation::Append(message)) => request::append(message, bounds),
        Some(Operation::Delete(message)) => request::delete(message, bounds),
        Some(Operation::Txn(message)) => request::txn(message, bounds),

        None => Err(Status::invalid("an empty or unknown operation in a ShardBatch")),
    }
}

/// Serves a call.
pub(super) async fn answer<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    caller: &Caller,
    message: RawMessage,
    deadline: Instant,
) -> Result<Bytes, Status> {
    if !is_finalized(scope, deadline).await {
        return Err(Status::unimplemented("ShardBatch needs a finalized cluster: see `kvctl status`"));
    }
    if message.bytes.is_empty() {
        return super::encode(scope, &v1::ShardBatchResponse::default());
    }
    let bounds = Bounds { limits: scope.kv_limits(), shards: scope.store().identity().shards };
    let (batch, mut reserved) = decode(message, &bounds)?;
    if !reserved.try_grow(batch.request.operations() * OPERATION_BYTES) {
        return Err(Status::too_many_bytes_in_flight());
    }
    let at = scope.env().now();
    let mut begun = rows_of(&batch.request).into_iter().map(|row| Begun { row, at });
    let answering = async {
        let answered = call_checked(scope, budget, caller, batch.clone(), deadline).await?;
        if has_room(scope, budget, &answered)? {
            return encode(scope, answered, &mut begun);
        }
        let bytes = answered.weight();
        // Calls that wait for room keep only that of their decoded requests.
        drop(answered);
        reserved.shrink_to(reserved.bytes() - batch.request.operations() * OPERATION_BYTES * 3 / 4);
        let (answered, _reserved) = read_when_free(scope, budget, batch, bytes, deadline).await?;
        encode(scope, answered, &mut begun)
    };
    let frame = answering.await;
    if let Err(status) = &frame {
        for begun in begun {
            scope.counters().fail(begun, status.code());
        }
    }
    scope.counters().settle_now();
    frame
}

fn rows_of(request: &Request) -> Vec<Row> {
    match request {
        Request::Command(command) => command.writes().iter().map(Row::of_write).collect(),
        Request::Query { query: Query::Batch(reads), .. } => reads.0.iter().map(Row::of_query).collect(),
        _ => unreachable!("`decode` returns a batch"),
    }
}

/// Encodes the answer, and counts the operations that have run.
fn encode<E: Env, S: Store>(
    scope: &Scope<E, S>,
    answered: Answered,
    begun: &mut impl ExactSizeIterator<Item = Begun>,
) -> Result<Bytes, Status> {
    let header = Some(answer::header(scope.store().identity().cluster, &answered));
    let mut outcomes = Vec::with_capacity(begun.len());
    answer::split(answered, |outcome| {
        let Some(begun) = begun.next() else { return };
        match outcome.map_err(|refusal| Status::of_refusal(&refusal)).and_then(answer::shard_outcome) {
            Ok(outcome) => {
                scope.counters().succeed(begun);
                outcomes.push(outcome);
            }
            Err(status) => {
                scope.counters().fail(begun, status.code());
                let outcome = Some(v1::shard_outcome::Outcome::Error(status.into_error()));
                outcomes.push(v1::ShardOutcome { outcome, revision: 0 });
            }
        }
    })?;
    // The shard enforces the limit. An error at this point would deny the writes.
    frame::encode(&v1::ShardBatchResponse { outcomes, header }, usize::MAX)
}
