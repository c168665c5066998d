//! Converts the operations that only a ShardBatch has: those with a time to live, and Increment.
//!
//! A write becomes a batch of one, which [`request::joined`] adds to the others. The caller checks the limits
//! of the whole batch.

use distribkv_base::ids::{Revision, ShardId};
use distribkv_client::wire::v1;
use distribkv_shard::route::call::Request;
use distribkv_state::kv::{Change, Command, Query, RequestId, ScanKeys, TTL_MS_MAX, Writes};

use super::request::{self, Bounds, ShardRequest};
use crate::grpc::{Code, Status};

pub(crate) fn put(message: v1::ExpiringPutRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let ttl_ms = vec![ttl(Some(message.ttl_ms))?];
    Ok(expiring(request::put(message.put.unwrap_or_default(), bounds)?, ttl_ms))
}

pub(crate) fn txn(message: v1::ExpiringTxnRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let txn = message.txn.unwrap_or_default();
    let mut ttl_ms = of_branch(&txn.then, message.then_ttl_ms)?;
    ttl_ms.extend(of_branch(&txn.otherwise, message.otherwise_ttl_ms)?);
    Ok(expiring(request::txn(txn, bounds)?, ttl_ms))
}

pub(crate) fn increment(message: v1::IncrementRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let v1::IncrementRequest { key, amount, ttl_ms } = message;
    Ok(batch_of(bounds.shard_of(&key), None, Change::Increment { key, amount, ttl_ms: ttl(ttl_ms)? }))
}

pub(crate) fn set_ttl(message: v1::SetTtlRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let key = message.key;
    let ttl_ms = ttl(message.ttl_ms)?;
    let if_mod_revision = message.if_mod_revision.map(Revision);
    Ok(batch_of(bounds.shard_of(&key), None, Change::SetTtl { key, ttl_ms, if_mod_revision }))
}

pub(crate) fn get_ttl(message: v1::GetTtlRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let v1::GetTtlRequest { key, consistency, with_value } = message;
    let part = if with_value { ScanKeys::Whole } else { ScanKeys::KeysOnly };
    bounds.checked_query(bounds.shard_of(&key), Query::Ttl { key, part }, request::consistency(consistency)?)
}

/// Adds times to a write. A Txn that only reads has none.
fn expiring(plain: ShardRequest, ttl_ms: Vec<u64>) -> ShardRequest {
    let Request::Command(Command::Write { id, write }) = plain.request else { return plain };
    batch_of(plain.shard, id, Change::Expiring { write, ttl_ms })
}

fn batch_of(shard: ShardId, id: Option<RequestId>, change: Change) -> ShardRequest {
    ShardRequest { shard, request: Request::Command(Command::Batch { id, writes: Writes([change].into()) }) }
}

/// Validates the times of a branch, and returns one for each of its operations.
fn of_branch(branch: &[v1::Operation], mut ttl_ms: Vec<u64>) -> Result<Vec<u64>, Status> {
    if ttl_ms.len() > branch.len() {
        return Err(Status::invalid("a branch of a Txn has more times to live than operations"));
    }
    for (operation, ms) in branch.iter().zip(&ttl_ms).filter(|(_, ms)| **ms > 0) {
        if !matches!(operation.operation, Some(v1::operation::Operation::Put(_))) {
            return Err(Status::invalid("only a put of a Txn can have a time to live"));
        }
        ttl(Some(*ms))?;
    }
    ttl_ms.resize(branch.len(), 0);
    Ok(ttl_ms)
}

/// Validates a time to live. Returns 0 for none.
fn ttl(ms: Option<u64>) -> Result<u64, Status> {
    match ms {
        None => Ok(0),
        Some(ms @ 1..=TTL_MS_MAX) => Ok(ms),
        Some(_) => Err(Status::new(
            Code::InvalidArgument,
            v1::Reason::Limit,
            "a time to live must be 1 ms to 100 years",
        )),
    }
}
