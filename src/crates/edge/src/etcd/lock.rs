//! `v3lockpb.Lock`: the first key in the queue of a name holds the lock.

use bytes::Bytes;
use distribkv_client::wire::v3lockpb as pb;
use distribkv_env::Env;
use distribkv_state::mvcc::LeaseId;

use super::call::{Call, Response};
use super::lock_queue as queue;
use super::lock_waiter::{Claim, Granted, Waiter};
use crate::call::{Messages, Reply, long_calls};
use crate::grpc::{LockCall, RawMessage, Status};
use crate::keyspace::Store;

pub(super) async fn serve<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    method: LockCall,
    messages: Messages,
    mut reply: Reply,
) {
    match method {
        LockCall::Lock => {
            let mut waiter = Waiter::new(call, reply.timer_stop());
            call.unary(messages, reply, |message| lock(call, &mut waiter, message)).await;
            waiter.finish().await;
        }
        LockCall::Unlock => call.unary(messages, reply, |message| unlock(call, message)).await,
    }
}

async fn lock<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    waiter: &mut Waiter<'_, E, S>,
    message: RawMessage,
) -> Result<Response, Status> {
    let (pb::LockRequest { name, lease }, reserved) = queue::decode(call, message)?;
    let _memory = long_calls::keep_request(call.scope, &call.caller, reserved)?;
    let claim = Claim { name, lease: LeaseId(lease), value: Bytes::new() };
    let Granted { header, key, .. } = waiter.acquire(claim).await?;
    Response::of(&pb::LockResponse { header, key })
}

async fn unlock<E: Env, S: Store>(call: &Call<'_, E, S>, message: RawMessage) -> Result<Response, Status> {
    let (pb::UnlockRequest { key }, _reserved) = queue::decode(call, message)?;
    let served = queue::change(call, queue::only_if(Vec::new(), queue::delete(key))).await?;
    Response::of(&pb::UnlockResponse { header: call.header(&served) })
}
