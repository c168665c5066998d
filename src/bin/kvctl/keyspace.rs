//! `--keyspace etcd`: get, put and delete in the etcd keyspace.
//!
//! Changes take the requests of the native API and return its responses, so that both keyspaces have the same
//! output and exit status.

use bytes::Bytes;
use distribkv_client::Error;
use distribkv_client::keyspace::{KeyRange, Keyspace};
use distribkv_client::wire::{etcdserverpb as pb, mvccpb, v1};
use distribkv_state::mvcc::LeaseId;
use serde_json::Value;

use crate::args::Format;
use crate::failure::Failure;
use crate::output::{self, print_json};
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;

/// Prints a key as it was at a revision; 0: the current one.
pub async fn get(
    keyspace: &Keyspace,
    request: v1::GetRequest,
    revision: i64,
    format: Format,
) -> Result<(), Failure> {
    let serializable = request.consistency() == v1::Consistency::Stale;
    let range = pb::RangeRequest { key: request.key.clone(), revision, serializable, ..Default::default() };
    match (keyspace.range(range).await?.kvs.first(), format) {
        (Some(kv), Format::Text) => output::print_value(&kv.value),
        (Some(kv), Format::Json) => print_json(&json_of_kv(kv, output::json_of_kv)),
        (None, _) => Err(Failure::NotFound(request.key.to_vec())),
    }
}

pub async fn put(keyspace: &Keyspace, request: v1::PutRequest) -> Result<v1::PutResponse, Error> {
    let put = pb::PutRequest { key: request.key.clone(), value: request.value, ..Default::default() };
    let Changed { header, succeeded, previous } =
        change(keyspace, request.key, request.if_mod_revision, Request::RequestPut(put)).await?;
    let version = previous.as_ref().map_or(0, |kv| kv.version) + u64::from(succeeded);
    let previous = if request.return_previous || !succeeded { previous } else { None };
    Ok(v1::PutResponse { header, succeeded, version, previous })
}

pub async fn delete(keyspace: &Keyspace, request: v1::DeleteRequest) -> Result<v1::DeleteResponse, Error> {
    let delete = pb::DeleteRangeRequest { key: request.key.clone(), ..Default::default() };
    let Changed { header, succeeded, previous } =
        change(keyspace, request.key, request.if_mod_revision, Request::RequestDeleteRange(delete)).await?;
    let existed = previous.is_some();
    let previous = if request.return_previous || !succeeded { previous } else { None };
    Ok(v1::DeleteResponse { header, succeeded, existed, previous })
}

/// Deletes the keys with a prefix in one revision, and returns their number.
pub async fn delete_prefix(keyspace: &Keyspace, prefix: &[u8]) -> Result<u64, Error> {
    let KeyRange { key, range_end } = KeyRange::of_prefix(prefix);
    let response = keyspace.delete_with(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await?;
    Ok(response.deleted.unsigned_abs())
}

struct Changed {
    header: Option<v1::ResponseHeader>,
    succeeded: bool,
    previous: Option<v1::KeyValue>,
}

/// Reads a key and, if it has the expected mod revision, changes it, in one transaction.
async fn change(
    keyspace: &Keyspace,
    key: Bytes,
    expected: Option<u64>,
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
    let revision = response.header.unwrap_or_default().revision.unsigned_abs();
    let header = Some(v1::ResponseHeader { revision, ..Default::default() });
    Ok(Changed { header, succeeded: response.succeeded, previous })
}

fn native_kv(kv: &mvccpb::KeyValue) -> v1::KeyValue {
    v1::KeyValue {
        key: kv.key.clone(),
        value: kv.value.clone(),
        create_revision: kv.create_revision.unsigned_abs(),
        mod_revision: kv.mod_revision.unsigned_abs(),
        version: kv.version.unsigned_abs(),
    }
}

/// The object of a native key, with the lease in hexadecimal, as etcdctl accepts it. Many JSON parsers would
/// round a number of 64 bits.
pub fn json_of_kv(kv: &mvccpb::KeyValue, json_of_native: fn(&v1::KeyValue) -> Value) -> Value {
    let mut object = json_of_native(&native_kv(kv));
    object["lease"] = (kv.lease != 0).then(|| format!("{:x}", LeaseId(kv.lease))).into();
    object
}
