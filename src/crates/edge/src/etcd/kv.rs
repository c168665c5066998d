//! Range, Put, DeleteRange and Txn. A short call starts no timer: the keyspace enforces the deadline.

use bytes::Bytes;
use distribkv_client::wire::etcdserverpb::{ResponseHeader, response_op};
use distribkv_env::Env;
use distribkv_env::stages::Stage;
use distribkv_shard::route::call::Consistency;
use distribkv_state::mvcc::{Answer, Command, Query, Refusal, Sort};

use super::call::{Call, Response, encode};
use super::lists::{self, KvResponse};
use super::request::{self, KvRequest};
use super::{convert, large_reads};
use crate::grpc::{KvCall, RawMessage, Status, etcd_error as error};
use crate::keyspace::{KeyspaceError, Served, Store};
use crate::limits::budget::Reservation;
use crate::scope::read_with_check;

/// Larger answers are encoded on another thread, because they would block the executor for milliseconds.
const INLINE_ENCODE_BYTES_MAX: usize = 2 << 20;

pub(super) async fn answer<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    method: KvCall,
    message: RawMessage,
) -> Result<KvResponse, Status> {
    let (env, stages) = (call.scope.env(), call.scope.store().stages());
    let (request, _reserved) =
        stages.sample(Stage::Decode, || env.now(), || request::decode(method, message, call.options()))?;
    match request {
        KvRequest::Change(command) => change(call, command).await,
        KvRequest::Read(query, consistency) => {
            let (access, check) = (call.scope.access(), call.authorize_query(&query, consistency));
            let has_wait = !access.is_off() || call.scope.depends_on_catalog();
            if has_wait && access.may_read_early(&call.caller, consistency, |rights| rights.query(&query)) {
                let hold = |answer: &KvResponse| call.budget.try_reserve_spare(answer.unreserved_bytes());
                return Box::pin(read_with_check(check, || read(call, &query, consistency), hold)).await;
            }
            check.await?;
            read(call, &query, consistency).await
        }
    }
}

async fn change<E: Env, S: Store>(call: &Call<'_, E, S>, command: Command) -> Result<KvResponse, Status> {
    let deleted = if let Command::DeleteRange(it) = &command { Some(it.keys.clone()) } else { None };
    let served = match (call.try_change(command).await?, deleted) {
        (Err(KeyspaceError::Refused(Refusal::AnswerTooLarge { .. })), Some(keys)) => {
            return Box::pin(lists::delete(call, keys)).await;
        }
        (outcome, _) => outcome.map_err(|error| call.status_of(&error))?,
    };
    // The change is applied. Only now is the size of its answer known, which `prev_kv` can make large.
    let reserved = large_reads::reserve_for_change(call, served.value.weight())?;
    respond(call, served, reserved).await
}

async fn read<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    query: &Query,
    consistency: Consistency,
) -> Result<KvResponse, Status> {
    if let Query::Range { range, .. } = query
        && !range.keys.end.is_empty()
        && range.sort == Sort::default()
    {
        return Box::pin(lists::range(call, range.clone(), consistency)).await;
    }
    let (served, reserved) = large_reads::read(call, query, consistency).await?;
    respond(call, served, reserved).await
}

async fn respond<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    served: Served<Answer>,
    reserved: Option<Reservation>,
) -> Result<KvResponse, Status> {
    let (env, stages) = (call.scope.env(), call.scope.store().stages());
    let (header, weight) = (call.header(&served), served.value.weight());
    let encoding = move || encode_answer(served.value, header);
    let (frame, mut reserved) = match reserved {
        Some(reserved) if weight > INLINE_ENCODE_BYTES_MAX => {
            let (frame, reserved) = Box::pin(large_reads::offload(call, reserved, encoding)).await?;
            (frame, Some(reserved))
        }
        reserved => (stages.sample(Stage::Encode, || env.now(), encoding)?, reserved),
    };
    if let Some(reserved) = &mut reserved {
        reserved.shrink_to(frame.len());
    }
    Ok(KvResponse::Whole(Response { frame, reserved }))
}

fn encode_answer(answer: Answer, header: Option<ResponseHeader>) -> Result<Bytes, Status> {
    let Answer::Op(result) = answer else { return Err(error::mismatch()) };
    match convert::response(result, header) {
        response_op::Response::ResponseRange(message) => encode(&message),
        response_op::Response::ResponsePut(message) => encode(&message),
        response_op::Response::ResponseDeleteRange(message) => encode(&message),
        response_op::Response::ResponseTxn(message) => encode(&message),
    }
}
