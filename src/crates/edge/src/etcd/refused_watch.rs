//! A Watch stream that starts without a valid login. Like etcd, the node accepts it and cancels each new
//! watcher with the reason. Only after that answer does jetcd log in again.
//!
//! Invariants:
//! - The stream never reaches the keyspace. Its responses have no revision, and no request is decoded.
//! - It counts as a short call, and ends at the default deadline.

use distribkv_client::wire::etcdserverpb::{ResponseHeader, WatchResponse};
use distribkv_env::Env;
use futures_lite::future::{or, yield_now};

use super::call::encode;
use crate::access::etcd_error::{login_needed, of_access};
use crate::access::{AccessError, Caller};
use crate::call::{Answers, Messages, Reply};
use crate::grpc::{CallError, EtcdMethod, Method, Status, etcd_error as error};
use crate::http2::Library;
use crate::keyspace::Store;
use crate::limits::budget::Budget;
use crate::members::client_id;
use crate::scope::Scope;
use crate::watch::WatchId;

const WATCH: Method = Method::Etcd(EtcdMethod::Watch);
/// The memory of the stream's task.
const TASK_BYTES: usize = 4 << 10;
/// The first byte of a request with the field `create_request`.
const CREATE_TAG: u8 = 0x0a;
/// An empty request of that kind, with its prefix. It stands for the body that the gateway discards.
pub(crate) const ANY_CREATE: &[u8] = &[0, 0, 0, 0, 2, CREATE_TAG, 0];

/// Whether a refusal is sent in responses. This project's released clients log in again only after a status.
pub(crate) fn applies(method: Method, error: &AccessError, library: Library) -> bool {
    let lacks_login = matches!(
        error,
        AccessError::NoCredentials | AccessError::InvalidToken | AccessError::UnknownCommonName(_)
    );
    method == WATCH && lacks_login && library != Library::Tonic
}

pub(crate) async fn serve<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    caller: &Caller,
    messages: Messages,
    reply: Reply,
) {
    let Some(_task) = budget.try_reserve(TASK_BYTES) else { return reply.fail(scope, &login_needed()) };
    let Ok(mut answers) = reply.start(scope, None) else { return };
    let expired = async {
        scope.env().sleep(scope.limits().deadline_default).await;
        Ok(login_needed())
    };
    let stopped = async {
        scope.closing().begun().await;
        Ok(error::stopped())
    };
    match or(or(expired, stopped), cancel_all(scope, caller, messages, &mut answers)).await {
        Ok(status) | Err(CallError::Failed(status)) => answers.finish(Err(status)),
        Err(CallError::Gone) => {}
    }
}

/// Answers the requests. Returns the status for the end of the stream.
async fn cancel_all<E: Env, S: Store>(
    scope: &Scope<E, S>,
    caller: &Caller,
    mut messages: Messages,
    answers: &mut Answers<E>,
) -> Result<Status, CallError> {
    messages.count_backlog();
    // If the caller has become acceptable, its next stream is served.
    let refusal = || scope.access().admit(caller, WATCH).err().map(of_access).ok_or_else(login_needed);
    loop {
        let is_create = match messages.next().await {
            Ok(Some(message)) => message.bytes.first() == Some(&CREATE_TAG),
            Ok(None) => break,
            Err(CallError::Failed(status)) => return Ok(status),
            Err(CallError::Gone) => return Err(CallError::Gone),
        };
        if is_create {
            answers.send(encode(&cancellation(scope, &refusal()?))?).await?;
        }
        yield_now().await;
    }
    answers.hide_end_from_jetcd();
    Ok(refusal()?)
}

fn cancellation<E: Env, S: Store>(scope: &Scope<E, S>, refusal: &Status) -> WatchResponse {
    let header = ResponseHeader {
        cluster_id: client_id(scope.store(), scope.keyspace().group()).unwrap_or_default(),
        member_id: scope.store().identity().node.0.into(),
        ..ResponseHeader::default()
    };
    WatchResponse {
        header: Some(header),
        watch_id: WatchId::NONE.0,
        created: true,
        canceled: true,
        cancel_reason: format!("rpc error: code = {:?} desc = {}", refusal.code(), refusal.error().message),
        ..WatchResponse::default()
    }
}
