//! `KV/ShardBatch`: reads or writes of one shard, as one call to that shard.
//!
//! Invariant: a call reaches its shard whole, or is refused whole. A retry must have the hash of the first
//! attempt, whatever permissions and free space it meets.

use bytes::Bytes;
use distribkv_client::wire::batch::{SHARD_BYTES_MAX, SHARD_OPERATIONS_MAX};
use distribkv_client::wire::v1;
use distribkv_client::wire::v1::shard_operation::Operation;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Answered, Body, Failure, FailureKind, Request};
use distribkv_state::kv::{BATCH_OPERATIONS_MAX, Command, Query, QueryAnswer};
use prost::encoding::{self, WireType};

use super::batch::OPERATION_BYTES;
use super::convert::request::{self, Bounds, ShardRequest};
use super::convert::{answer, expiry};
use super::features::require_shard_batches;
use super::{Answer, call_checked, has_room, read_when_free};
use crate::access::Caller;
use crate::call::long_calls::SHORT_CALL_BYTES;
use crate::grpc::{Code, RawMessage, Status, frame};
use crate::keyspace::Store;
use crate::limits::budget::{Budget, Reservation};
use crate::scope::Scope;
use crate::scope::counters::{Begun, CounterIndex};

/// The room for the tags and numbers of an outcome.
const OUTCOME_BYTES: usize = 16;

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
        Some(Operation::ExpiringPut(message)) => expiry::put(message, bounds),
        Some(Operation::ExpiringTxn(message)) => expiry::txn(message, bounds),
        Some(Operation::Increment(message)) => expiry::increment(message, bounds),
        Some(Operation::SetTtl(message)) => expiry::set_ttl(message, bounds),
        Some(Operation::GetTtl(message)) => expiry::get_ttl(message, bounds),
        None => Err(Status::invalid("an empty or unknown operation in a ShardBatch")),
    }
}

/// Serves a unary call.
pub(super) async fn answer<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    caller: &Caller,
    message: RawMessage,
    deadline: Instant,
) -> Result<Bytes, Status> {
    match run(scope, budget, caller, message, deadline, usize::MAX).await? {
        Answer::Frame(frame) => Ok(frame),
        Answer::NoRoom(_) => unreachable!("its reads have no limit"),
    }
}

/// Serves a unary call or an item of a stream. An answer to reads is dropped above `read_bytes_max`.
pub(super) async fn run<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    caller: &Caller,
    message: RawMessage,
    deadline: Instant,
    read_bytes_max: usize,
) -> Result<Answer, Status> {
    require_shard_batches(scope, message.bytes.is_empty(), deadline).await?;
    if message.bytes.is_empty() {
        return super::encode(scope, &v1::ShardBatchResponse::default()).map(Answer::Frame);
    }
    let bounds = Bounds { limits: scope.kv_limits(), shards: scope.store().identity().shards };
    let (batch, mut reserved) = decode(message, &bounds)?;
    let bytes = batch.request.operations() * OPERATION_BYTES;
    let renews = matches!(&batch.request, Request::Command(command) if command.renews());
    let is_admitted = if renews { reserved.try_grow(bytes) } else { reserved.try_grow_bulk(bytes) };
    if !is_admitted {
        return Err(Status::too_many_bytes_in_flight());
    }
    let at = scope.env().now();
    let mut begun = counters_of(&batch.request).into_iter().map(|counter| Begun { counter, at });
    let answering = async {
        let answered = call_checked(scope, budget, caller, batch.clone(), deadline).await?;
        let bytes = answered.weight();
        if bytes > read_bytes_max && matches!(answered.body, Body::Query(_)) {
            return Ok(Answer::NoRoom(bytes));
        }
        // The items of a stream are admitted together, so even their short answers can add up to too much.
        let lacks_memory = bytes > SHORT_CALL_BYTES + reserved.bytes() && budget.is_exhausted();
        if lacks_memory && batch.request.is_change() {
            scope.log_dropped_answer();
            return Err(Status::of_failure(&Failure::of(FailureKind::OutcomeUnknown)));
        }
        if !lacks_memory && has_room(scope, budget, &answered)? {
            return encode(scope, answered, &mut begun).map(Answer::Frame);
        }
        // Calls that wait for room keep only that of their decoded requests.
        drop(answered);
        reserved.shrink_to(reserved.bytes() - batch.request.operations() * OPERATION_BYTES * 3 / 4);
        let (answered, _reserved) = Box::pin(read_when_free(scope, budget, batch, bytes, deadline)).await?;
        encode(scope, answered, &mut begun).map(Answer::Frame)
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

fn counters_of(request: &Request) -> Vec<CounterIndex> {
    match request {
        Request::Command(Command::Batch { writes, .. }) => {
            writes.0.iter().map(CounterIndex::of_change).collect()
        }
        Request::Query { query: Query::Batch(reads), .. } => {
            reads.0.iter().map(CounterIndex::of_query).collect()
        }
        _ => unreachable!("`decode` returns a batch"),
    }
}

/// Encodes the answer, and counts the operations that have run.
fn encode<E: Env, S: Store>(
    scope: &Scope<E, S>,
    answered: Answered,
    begun: &mut impl ExactSizeIterator<Item = Begun>,
) -> Result<Bytes, Status> {
    let header = answer::header(scope.store().identity().cluster, &answered);
    let mut out = Vec::with_capacity(answered.weight() + OUTCOME_BYTES * (begun.len() + 2));
    out.resize(frame::PREFIX_BYTES, 0);
    answer::split(answered, |outcome| {
        let Some(begun) = begun.next() else { return };
        let outcome = outcome.map_err(|refusal| Status::of_refusal(&refusal));
        match outcome.and_then(|answered| put_outcome(answered, &mut out)) {
            Ok(()) => scope.counters().succeed(begun),
            Err(status) => {
                scope.counters().fail(begun, status.code());
                let outcome = Some(v1::shard_outcome::Outcome::Error(status.into_error()));
                encoding::message::encode(1, &v1::ShardOutcome { outcome, revision: 0 }, &mut out);
            }
        }
    })?;
    encoding::message::encode(2, &header, &mut out);
    // The shard enforces the limit. An error at this point would deny the writes.
    let length = (out.len() - frame::PREFIX_BYTES) as u32;
    out[1..frame::PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    Ok(out.into())
}

/// Appends an element of `outcomes`. For a found key, the generated code would compute each length four
/// times.
fn put_outcome(answered: Answered, out: &mut Vec<u8>) -> Result<(), Status> {
    let Body::Query(QueryAnswer::Get(Some(kv))) = &answered.body else {
        return answer::shard_outcome(answered).map(|outcome| encoding::message::encode(1, &outcome, out));
    };
    let field_bytes = |length: usize| 1 + prost::length_delimiter_len(length) + length;
    let numbers =
        [(3, kv.create_revision.0), (4, kv.mod_revision.0), (5, kv.version), (7, answered.revision.0)];
    let [create, modified, version, revision] =
        numbers.map(|(tag, it)| encoding::uint64::encoded_len(tag, &it));
    let of_kv = field_bytes(kv.key.len()) + field_bytes(kv.value.len()) + create + modified + version;
    let of_get = field_bytes(of_kv);
    let mut begin = |tag, length: usize, content: &[u8]| {
        encoding::encode_key(tag, WireType::LengthDelimited, out);
        encoding::encode_varint(length as u64, out);
        out.extend_from_slice(content);
    };
    begin(1, field_bytes(of_get) + revision, &[]);
    begin(1, of_get, &[]);
    begin(2, of_kv, &[]);
    begin(1, kv.key.len(), &kv.key);
    begin(2, kv.value.len(), &kv.value);
    for (tag, number) in numbers {
        encoding::uint64::encode(tag, &number, out);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::Revision;
    use distribkv_state::kv::KeyValue;
    use prost::Message as _;

    use super::*;

    #[test]
    fn a_found_key_is_encoded_like_the_generated_type() {
        for length in (0..300).chain(16_300..16_400) {
            let [create_revision, mod_revision, revision] = [1, 2, 3].map(|it| Revision(it << (length % 62)));
            let (key, value) = ("key".into(), vec![7; length].into());
            let kv = KeyValue { key, value, create_revision, mod_revision, version: length as u64 };
            let (node, shard, term, mut out) = Default::default();
            let answered =
                Answered { node, shard, term, revision, body: Body::Query(QueryAnswer::Get(Some(kv))) };
            put_outcome(answered.clone(), &mut out).expect("it is a Get");
            let decoded = v1::ShardBatchResponse::decode(&out[..]).expect("it is valid");
            assert_eq!(decoded.outcomes, [answer::shard_outcome(answered).expect("it is a Get")]);
        }
    }
}
