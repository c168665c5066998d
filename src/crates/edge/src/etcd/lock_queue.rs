//! What Lock and Election share: the queue of keys `name/lease`, ordered by their create revisions.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use distribkv_client::wire::v1::Reason;
use distribkv_env::Env;
use distribkv_shard::route::call::{Consistency, FailureKind};
use distribkv_state::mvcc::{
    Answer, Command, Compare, DeleteRange, KeyRange, KeyValue, LeaseId, Op, OpResult, Operand, Put, Query,
    Range, Refusal, Relation, Sort, SortTarget, Txn,
};
use futures_lite::future::or;
use prost::Message;

use super::auth_leases;
use super::call::Call;
use crate::access::Freshness;
use crate::grpc::{Code, RawMessage, Status, etcd_error as error};
use crate::keyspace::{Keyspace, KeyspaceError, Served, Store};
use crate::limits::budget::Reservation;
use crate::watch::{Body, DecodedEvents, WatchStream};

/// The limit of the answer to a read, which has at most one value.
pub(super) const READ_BYTES_MAX: usize = 15 << 20;
/// The pause before a failed request to the keyspace is repeated.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The keys of a queue.
pub(super) fn keys_of(name: &[u8]) -> KeyRange {
    KeyRange { key: [name, b"/"].concat().into(), end: [name, b"0"].concat().into() }
}

/// The key of a lease in a queue.
pub(super) fn key_of(name: &[u8], lease: LeaseId) -> Bytes {
    let sign = if lease.0 < 0 { "-" } else { "" };
    [name, format!("/{sign}{:x}", lease.0.unsigned_abs()).as_bytes()].concat().into()
}

/// Reads the first key of a queue.
pub(super) fn first_of(keys: KeyRange) -> Range {
    Range {
        keys,
        limit: 1,
        sort: Sort { target: SortTarget::Create, is_descending: false },
        ..Range::default()
    }
}

pub(super) fn equals(key: &Bytes, operand: Operand) -> Compare {
    Compare { keys: KeyRange::single(key.clone()), relation: Relation::Equal, operand }
}

pub(super) fn put(key: Bytes, value: Bytes, lease: LeaseId) -> Op {
    Op::Put(Put { key, value: Some(value), lease: Some(lease), wants_previous: false })
}

pub(super) fn delete(key: Bytes) -> Op {
    Op::DeleteRange(DeleteRange { keys: KeyRange::single(key), wants_previous: false })
}

/// A Txn that runs one operation if all conditions hold.
pub(super) fn only_if(compares: Vec<Compare>, op: Op) -> Command {
    Command::Txn(Txn { compares, then: vec![op], otherwise: Vec::new() })
}

pub(super) fn has_succeeded(answer: &Answer) -> bool {
    matches!(answer, Answer::Op(OpResult::Txn(txn)) if txn.succeeded)
}

/// The first key in the result of a Range, or of the operation with this index in a Txn.
pub(super) fn found(answer: &Answer, index: usize) -> Option<&KeyValue> {
    let result = match answer {
        Answer::Op(OpResult::Txn(txn)) => txn.results.get(index)?,
        Answer::Op(result) => result,
        _ => return None,
    };
    if let OpResult::Range(ranged) = result { ranged.kvs.first() } else { None }
}

/// An error with the code that etcd uses in these services.
pub(super) fn unknown(text: &str) -> Status {
    Status::new(Code::Unknown, Reason::Unspecified, text)
}

pub(super) fn status_of<E: Env, S: Store>(call: &Call<'_, E, S>, error: &KeyspaceError) -> Status {
    match error {
        KeyspaceError::Refused(Refusal::NotPermitted) | KeyspaceError::Failed(_) => call.status_of(error),
        KeyspaceError::Refused(_) => unknown(&call.status_of(error).error().message),
    }
}

/// Decodes a request that changes a key.
pub(super) fn decode<M: Message + Default + 'static>(
    call: &Call<'_, impl Env, impl Store>,
    message: RawMessage,
) -> Result<(M, Reservation), Status> {
    if !call.options().admits_change(message.bytes.len()) {
        return Err(error::request_too_large());
    }
    message.decode()
}

/// Checks and runs a command.
pub(super) async fn change<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    command: Command,
) -> Result<Served<Answer>, Status> {
    command.check().map_err(|refusal| status_of(call, &KeyspaceError::Refused(refusal)))?;
    let writable = auth_leases::authorize(call, &command)?;
    call.check_quota(&command).await?;
    let outcome = call.scope.keyspace().change_within(command, writable, call.due()).await;
    outcome.map_err(|error| status_of(call, &error))
}

/// Runs a linearizable query, and repeats it until there is a leader. It belongs inside [`interruptible`].
///
/// The call may be much older than the result, so the policy is confirmed for [`Call::while_permitted`].
pub(super) async fn read_with_retries<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    query: Query,
) -> Result<Served<Answer>, Status> {
    query.check().map_err(error::of_refusal)?;
    loop {
        match call.scope.keyspace().read(query.clone(), Consistency::Linearizable, call.due()).await {
            Err(KeyspaceError::Failed(failure)) if failure.kind != FailureKind::Damaged => {
                call.scope.env().sleep(RETRY_DELAY).await;
            }
            Ok(_) if call.wait_for_policy(Freshness::Confirmed).await.is_err() => {
                call.scope.env().sleep(RETRY_DELAY).await;
            }
            outcome => return outcome.map_err(|error| status_of(call, &error)),
        }
    }
}

/// Waits for the next events of any watcher. `None`: events were compacted.
pub(super) async fn next_events<E: Env, S: Store>(
    watches: &mut WatchStream<E, Keyspace<E, S>>,
) -> Result<Option<DecodedEvents>, Status> {
    loop {
        match watches.next().await.map_err(|failure| error::of_failure(&failure))?.body {
            Body::Events(events) | Body::Fragment(events) => return Ok(Some(events.into())),
            Body::Compacted(_) | Body::Canceled => return Ok(None),
            Body::Rejected(reason) => return Err(Status::overloaded(format!("etcdserver: {reason}"))),
            Body::Created | Body::Progress => {}
        }
    }
}

/// Runs work without a default deadline, until the call is interrupted or the client's deadline passes.
pub(super) async fn interruptible<T>(
    call: &Call<'_, impl Env, impl Store>,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let late = async {
        let Some(deadline) = call.deadline else { return pending().await };
        call.scope.env().sleep(deadline.since(call.scope.env().now())).await;
        error::deadline_exceeded()
    };
    or(async { Err(or(late, call.interrupted()).await) }, work).await
}
