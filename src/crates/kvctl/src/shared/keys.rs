//! The calls and the texts that the commands on keys share.

use bytes::Bytes;
use distribkv_client::keyspace::Keyspace;
use distribkv_client::wire::{etcdserverpb as pb, v1};
use distribkv_client::{Clerk, Error};

use super::escape::escape;
use super::failure::Failure;
use super::json::native_kv;
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;

/// The result in the types of the native API, so that all keyspaces have the same output and exit status.
pub struct Changed {
    pub header: Option<v1::ResponseHeader>,
    pub succeeded: bool,
    pub previous_version: Option<u64>,
    /// Only on request, or if the comparison has failed.
    pub previous: Option<v1::KeyValue>,
}

/// Reads a key and, if it has the expected mod revision, changes it, in one transaction.
pub async fn change_etcd(
    keyspace: &Keyspace,
    key: Bytes,
    expected: Option<u64>,
    return_previous: bool,
    change: Request,
) -> Result<Changed, Error> {
    let compare = expected.map(|revision| pb::Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision.cast_signed())),
        ..Default::default()
    });
    let read = pb::RequestOp {
        request: Some(Request::RequestRange(pb::RangeRequest { key, ..Default::default() })),
    };
    let success = vec![read.clone(), pb::RequestOp { request: Some(change) }];
    let response = keyspace
        .txn(pb::TxnRequest { compare: Vec::from_iter(compare), success, failure: vec![read] })
        .await?;
    let previous = match response.responses.first().and_then(|first| first.response.as_ref()) {
        Some(Response::ResponseRange(range)) => range.kvs.first().map(native_kv),
        _ => None,
    };
    let previous_version = previous.as_ref().map(|kv| kv.version);
    let previous = if return_previous || !response.succeeded { previous } else { None };
    let revision = response.header.unwrap_or_default().revision.unsigned_abs();
    let header = Some(v1::ResponseHeader { revision, ..Default::default() });
    Ok(Changed { header, succeeded: response.succeeded, previous_version, previous })
}

/// Writes different keys atomically, and returns the revision.
pub async fn write_etcd(etcd: &Keyspace, puts: Vec<pb::PutRequest>) -> Result<i64, Error> {
    // The largest value fits into a Put, but not into a transaction.
    if let [put] = &puts[..] {
        return Ok(etcd.put_with(put.clone()).await?.header.unwrap_or_default().revision);
    }
    let operation = |put| pb::RequestOp { request: Some(Request::RequestPut(put)) };
    let txn = pb::TxnRequest { success: puts.into_iter().map(operation).collect(), ..Default::default() };
    Ok(etcd.txn(txn).await?.header.unwrap_or_default().revision)
}

/// Applies a transaction. Only one with a time to live needs a finalized cluster.
pub async fn apply_txn(clerk: &Clerk, request: v1::ExpiringTxnRequest) -> Result<v1::TxnResponse, Error> {
    if request.then_ttl_ms.iter().chain(&request.otherwise_ttl_ms).any(|ttl_ms| *ttl_ms > 0) {
        return clerk.expiring_txn(request).await;
    }
    clerk.txn(request.txn.unwrap_or_default()).await
}

pub fn consistency_of(stale: bool) -> v1::Consistency {
    if stale { v1::Consistency::Stale } else { v1::Consistency::Linearizable }
}

/// The line with the previous value of a written or deleted key, after a newline.
pub fn previous_line(is_requested: bool, previous: Option<&v1::KeyValue>) -> String {
    match previous {
        _ if !is_requested => String::new(),
        Some(kv) => format!("\nprevious={}", escape(&kv.value)),
        None => "\nno previous value".into(),
    }
}

pub fn not_found(key: &[u8]) -> Failure {
    Failure::negative(format!("no such key: {}", escape(key)))
}

/// `mod_revision` is the current one, if it is known.
pub fn comparison_failed(key: &[u8], mod_revision: Option<u64>) -> Failure {
    let state = match mod_revision {
        Some(0) => format!("{} does not exist", escape(key)),
        Some(revision) => format!("{} is at mod revision {revision}", escape(key)),
        None => format!("read {} for its mod revision", escape(key)),
    };
    Failure::negative(format!("comparison failed, nothing was changed: {state}"))
}
