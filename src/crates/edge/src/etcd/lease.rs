//! The unary methods of `etcdserverpb.Lease`.

use distribkv_client::wire::etcdserverpb as pb;
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::auth::Action;
use distribkv_state::mvcc::{Answer, Command, LeaseId, Query, Refusal};
use prost::Message;
use tokio::sync::MutexGuard;

use super::call::{Call, Response, encode};
use super::convert::signed;
use super::{auth_leases, large_reads, lock_queue};
use crate::grpc::{Code, LeaseCall, RawMessage, Status, etcd_error as error};
use crate::keyspace::{Served, Store};
use crate::limits::budget::Reservation;
use crate::scope::options::TTL_MAX;

/// Longer lists of leases or keys are encoded on another thread.
const INLINE_ENCODE_BYTES_MAX: usize = 256 << 10;

pub(super) async fn answer<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    method: LeaseCall,
    message: RawMessage,
) -> Result<Response, Status> {
    match method {
        LeaseCall::Grant => Response::of(&grant(call, message.decode()?.0).await?),
        LeaseCall::Revoke => {
            let (pb::LeaseRevokeRequest { id }, _) = message.decode()?;
            let command = Command::Revoke { lease: LeaseId(id) };
            command.check().map_err(error::of_refusal)?;
            Response::of(&pb::LeaseRevokeResponse { header: call.header(&call.change(command).await?) })
        }
        LeaseCall::TimeToLive => {
            let (request, _) = message.decode::<pb::LeaseTimeToLiveRequest>()?;
            let _turn = if request.keys { list_turn(call).await? } else { None };
            let (response, reserved) = time_to_live(call, request).await?;
            list_response(call, response, reserved).await
        }
        LeaseCall::Leases => {
            let (pb::LeaseLeasesRequest {}, _) = message.decode()?;
            let _turn = list_turn(call).await?;
            let served = leases(call).await?;
            let leases = served.value.iter().map(|lease| pb::LeaseStatus { id: lease.0 }).collect();
            list_response(call, pb::LeaseLeasesResponse { header: call.header(&served), leases }, None).await
        }
    }
}

/// Waits until a created keyspace builds no other list on this core.
async fn list_turn<'a, E: Env, S: Store>(
    call: &Call<'a, E, S>,
) -> Result<Option<MutexGuard<'a, ()>>, Status> {
    if call.scope.tenant().is_none() {
        return Ok(None);
    }
    let turn = call.service.list_turn.lock();
    Box::pin(lock_queue::interruptible(call, async { Ok(Some(turn.await)) })).await
}

/// Lists the leases in the order of their expiry.
async fn leases<E: Env, S: Store>(call: &Call<'_, E, S>) -> Result<Served<Vec<LeaseId>>, Status> {
    let _memory = large_reads::reserve_for_list(call).await?;
    let query = auth_leases::permitted(call, Action::Read)?.map_or(Query::Leases, Query::LeasesWithin);
    let Served { revision, term, value } = call.read(query, Consistency::Linearizable).await?;
    let Answer::Leases(by_id) = value else { return Err(error::mismatch()) };
    let keyspace = call.scope.keyspace();
    if by_id.len() < 2 {
        return Ok(Served { revision, term, value: by_id });
    }
    let mut value =
        keyspace.leases_by_expiry(call.due()).await.map_err(|error| call.status_of(&error))?.value;
    // The keys of a newer lease were not checked.
    let checked = move || {
        value.retain(|lease| by_id.binary_search(lease).is_ok());
        value
    };
    Ok(Served { revision, term, value: call.scope.env().offload(checked).await })
}

/// Encodes a list that may be long, or refuses the call if it has no memory yet and too many answers are
/// unread.
async fn list_response<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    list: impl Message + 'static,
    reserved: Option<Reservation>,
) -> Result<Response, Status> {
    let bytes = list.encoded_len();
    let reserved = reserved.or_else(|| large_reads::try_reserve(call, bytes));
    let reserved = reserved.ok_or_else(error::too_many_requests)?;
    let (frame, mut reserved) = match bytes <= INLINE_ENCODE_BYTES_MAX {
        true => (encode(&list)?, reserved),
        false => large_reads::offload(call, reserved, move || encode(&list)).await?,
    };
    reserved.shrink_to(bytes);
    Ok(Response { frame, reserved: Some(reserved) })
}

pub(super) async fn grant<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    request: pb::LeaseGrantRequest,
) -> Result<pb::LeaseGrantResponse, Status> {
    if request.ttl > TTL_MAX {
        return Err(error::etcd(Code::OutOfRange, "too large lease TTL"));
    }
    let ttl = u64::try_from(request.ttl).unwrap_or(0).max(call.options().ttl_min());
    let id = match request.id {
        0 => signed(call.scope.env().random() >> 1).max(1),
        id => id,
    };
    let served = call.change(Command::Grant { lease: LeaseId(id), ttl }).await?;
    Ok(pb::LeaseGrantResponse { header: call.header(&served), id, ttl: signed(ttl), error: String::new() })
}

async fn time_to_live<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<(pb::LeaseTimeToLiveResponse, Option<Reservation>), Status> {
    let (keyspace, lease, due) = (call.scope.keyspace(), LeaseId(request.id), call.due());
    let served = keyspace.time_to_live(lease, due).await.map_err(|error| call.lease_status_of(&error))?;
    let header = call.header(&served);
    let missing = pb::LeaseTimeToLiveResponse { header, id: lease.0, ttl: -1, ..Default::default() };
    let Some(time) = served.value else { return Ok((missing, None)) };
    let (mut keys, mut reserved) = (Vec::new(), None);
    if request.keys {
        // A caller without the permission must not cause a list. Later keys are checked in the list.
        auth_leases::check(call, Action::Read, &[lease]).await?;
        let query = Query::LimitedLeaseKeys { lease, bytes_max: 0 };
        (keys, reserved) = match Box::pin(large_reads::read(call, &query, Consistency::Linearizable)).await {
            Ok((Served { value: Answer::LeaseKeys(keys), .. }, reserved)) => (keys, reserved),
            Ok(_) => return Err(error::mismatch()),
            // The lease ended between the two requests.
            Err(status) if status == error::of_refusal(Refusal::LeaseNotFound) => return Ok((missing, None)),
            Err(status) => return Err(status),
        };
    }
    auth_leases::check_listed(call, &keys).await?;
    let (ttl, granted_ttl) = (signed(time.remaining), signed(time.granted));
    Ok((pb::LeaseTimeToLiveResponse { ttl, granted_ttl, keys, ..missing }, reserved))
}
