//! `etcdserverpb.Maintenance`, and `KV/Compact`.
//!
//! A NOSPACE alarm has two sources. One that an operator raised is replicated and stays until it is cleared.
//! A node also reports one for itself while its disk is short of space; that one ends by itself.

use std::sync::Arc;
use std::task::Poll;

use distribkv_base::ids::Revision;
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_env::{Env, signal};
use distribkv_shard::route::call::Consistency;
use distribkv_state::mvcc::{Alarm, Answer, Command, Query, Refusal};
use pb::AlarmType;
use pb::alarm_request::AlarmAction;

use super::call::{Call, Response};
use super::convert::signed;
use super::{lock_queue, request};
use crate::grpc::table_status::status_of;
use crate::grpc::{Code, Guarded, MaintenanceCall, RawMessage, Status, etcd_error as error, guard};
use crate::keyspace::{Store, store};
use crate::scope::options::{CLUSTER_VERSION, ETCD_VERSION};

pub(super) async fn answer<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    method: MaintenanceCall,
    message: RawMessage,
) -> Result<Response, Status> {
    // The request may arrive long after the check of its headers.
    call.authorize(|rights| match method {
        MaintenanceCall::Alarm | MaintenanceCall::Status => Ok(()),
        // The permission for its command is checked when that is proposed.
        MaintenanceCall::AdvanceRevision => Ok(()),
        _ => rights.root(),
    })?;
    match method {
        MaintenanceCall::Alarm => Response::of(&alarm(call, message.decode()?.0).await?),
        MaintenanceCall::Status => {
            let (pb::StatusRequest {}, _) = message.decode()?;
            Response::of(&status(call).await?)
        }
        MaintenanceCall::Defragment => {
            let (pb::DefragmentRequest {}, _) = message.decode()?;
            merge(call).await?;
            Response::of(&pb::DefragmentResponse { header: None })
        }
        MaintenanceCall::Hash => {
            let (pb::HashRequest {}, _) = message.decode()?;
            let pb::HashKvResponse { header, hash, .. } = hash(call, None).await?;
            Response::of(&pb::HashResponse { header, hash })
        }
        MaintenanceCall::HashKV => {
            let (pb::HashKvRequest { revision }, _) = message.decode()?;
            Response::of(&hash(call, request::revision(revision)).await?)
        }
        MaintenanceCall::MoveLeader => {
            move_leader(call, message.decode()?.0).await?;
            Response::of(&pb::MoveLeaderResponse { header: None })
        }
        MaintenanceCall::AdvanceRevision => Response::of(&advance(call, message.decode()?.0).await?),
    }
}

async fn advance<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    request: pb::AdvanceRevisionRequest,
) -> Result<pb::AdvanceRevisionResponse, Status> {
    // A restore of the keyspace needs room above it.
    if call.scope.tenant().is_some() && request.revision > 1 << 50 {
        return Err(error::of_refusal(Refusal::FutureRevision));
    }
    let command = Command::Advance { revision: Revision(request.revision.try_into().unwrap_or(0)) };
    command.check().map_err(error::of_refusal)?;
    Ok(pb::AdvanceRevisionResponse { header: call.header(&call.change(command).await?) })
}

pub(super) async fn compact<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    message: RawMessage,
) -> Result<Response, Status> {
    let (pb::CompactionRequest { revision, physical }, _) = message.decode()?;
    let Ok(revision) = u64::try_from(revision).map(Revision) else {
        return Err(error::of_refusal(Refusal::Compacted { compacted: Revision(0) }));
    };
    let served = call.change(Command::Compact { revision }).await?;
    if physical {
        // The answer came from the leader. The local replica has to apply the compaction before it merges.
        call.read(Query::Summary, Consistency::Linearizable).await?;
        merge(call).await?;
    }
    Response::of(&pb::CompactionResponse { header: call.header(&served) })
}

/// Waits until the local replica has merged its changes into a table.
async fn merge<E: Env, S: Store>(call: &Call<'_, E, S>) -> Result<(), Status> {
    let waiting = async { Ok(Arc::clone(&call.service.merge_turn).lock_owned().await) };
    let turn = Box::pin(lock_queue::interruptible(call, waiting)).await?;
    let (scope, due) = (call.scope.clone(), call.due_late());
    let (sender, receiver) = signal::answer();
    // The replica keeps the request of a cancelled call, so a task holds the turn.
    call.scope.env().spawn(async move {
        sender.send(scope.store().snapshot(vec![scope.keyspace().group()], due).await);
        drop(turn);
    });
    let merged = receiver.await.ok_or_else(Status::shutting_down)?;
    merged.map_err(|failure| status_of(&failure, call.scope.store().identity().shards))
}

async fn node_status<E: Env, S: Store>(call: &Call<'_, E, S>) -> Result<store::Status, Status> {
    let status = call.scope.store().group_status(call.scope.keyspace().group());
    match guard(call.scope.env(), Some(call.due()), |_| Poll::Pending, status).await {
        Guarded::Done(status) => Ok(status),
        Guarded::TimedOut | Guarded::Gone => Err(error::deadline_exceeded()),
    }
}

/// Adds this node's own alarm if its disk is short of space.
fn with_disk_alarm(mut alarms: Vec<Alarm>, identity: store::Identity, node: &store::Status) -> Vec<Alarm> {
    let own = Alarm { member: identity.node.0.into() };
    if node.lanes.iter().any(|lane| lane.is_disk_full) && !alarms.contains(&own) {
        alarms.push(own);
    }
    alarms
}

async fn status<E: Env, S: Store>(call: &Call<'_, E, S>) -> Result<pb::StatusResponse, Status> {
    let served = call.read(Query::Summary, Consistency::Stale).await?;
    let header = call.header(&served);
    let Answer::Summary { bytes, stored_bytes, alarms, .. } = served.value else {
        return Err(error::mismatch());
    };
    let node = node_status(call).await?;
    let identity = call.scope.store().identity();
    let replica = node.groups.iter().find(|replica| replica.shard == call.scope.keyspace().group());
    let replica = replica.ok_or_else(error::too_many_requests)?;
    let leaderless = replica.leader.is_none().then(|| error::no_leader().into_error().message);
    let alarms = with_disk_alarm(alarms, identity, &node).into_iter().map(|alarm| match alarm.member {
        0 => "alarm:NOSPACE".to_owned(),
        member => format!("memberID:{member} alarm:NOSPACE"),
    });
    // Never 0, because monitors divide by it.
    let db_size = stored_bytes.max(bytes).max(1);
    let quota = match call.scope.quota_bytes() {
        Some(quota) => quota,
        // The room on the disk is no business of a tenant.
        None if call.scope.tenant().is_some() => 0,
        None => call.service.usage.disk_quota(call.scope).await,
    };
    Ok(pb::StatusResponse {
        header,
        version: ETCD_VERSION.to_owned(),
        db_size: signed(db_size),
        leader: replica.leader.map_or(0, |node| node.0.into()),
        raft_index: replica.commit_index.0,
        raft_term: replica.term.0,
        raft_applied_index: replica.applied_index.0,
        errors: leaderless.into_iter().chain(alarms).collect(),
        db_size_in_use: signed(bytes.max(1)),
        is_learner: call.scope.store().catalog().member(identity.node).is_some_and(|own| own.is_learner),
        storage_version: CLUSTER_VERSION.to_owned(),
        db_size_quota: signed(quota),
        downgrade_info: Some(pb::DowngradeInfo::default()),
    })
}

async fn alarm<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    request: pb::AlarmRequest,
) -> Result<pb::AlarmResponse, Status> {
    let (Ok(action), Ok(kind)) = (AlarmAction::try_from(request.action), AlarmType::try_from(request.alarm))
    else {
        return Err(error::etcd(Code::InvalidArgument, "invalid alarm action or type"));
    };
    let served = match (action, kind) {
        (AlarmAction::Activate, AlarmType::Corrupt) => {
            let text = "distribKV has no CORRUPT alarm: it repairs damaged replicas, see `kvctl status`";
            return Err(Status::unimplemented(text));
        }
        (AlarmAction::Activate | AlarmAction::Deactivate, AlarmType::Nospace) => {
            let alarm = Alarm { member: request.member_id };
            call.change(Command::Alarm { alarm, is_raised: action == AlarmAction::Activate }).await?
        }
        _ => call.read(Query::Summary, Consistency::Linearizable).await?,
    };
    let header = call.header(&served);
    let alarms = match served.value {
        Answer::Alarm(changed) => changed.into_iter().collect(),
        Answer::Summary { alarms, .. } if action == AlarmAction::Get && kind != AlarmType::Corrupt => {
            with_disk_alarm(alarms, call.scope.store().identity(), &node_status(call).await?)
        }
        Answer::Summary { .. } => Vec::new(),
        _ => return Err(error::mismatch()),
    };
    let member = |alarm: Alarm| pb::AlarmMember { member_id: alarm.member, alarm: AlarmType::Nospace.into() };
    Ok(pb::AlarmResponse { header, alarms: alarms.into_iter().map(member).collect() })
}

async fn hash<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    revision: Option<Revision>,
) -> Result<pb::HashKvResponse, Status> {
    // A follower first catches up, so that idle nodes agree. Without a leader it still answers.
    let consistency = if call.has_leader() { Consistency::Linearizable } else { Consistency::Stale };
    let served = call.read(Query::Hash(revision), consistency).await?;
    let Answer::Hash { hash, compacted } = served.value else { return Err(error::mismatch()) };
    let compact_revision = if compacted.0 == 0 { -1 } else { signed(compacted.0) };
    let hash_revision = signed(revision.unwrap_or(served.revision).0);
    Ok(pb::HashKvResponse { header: call.header(&served), hash, compact_revision, hash_revision })
}

async fn move_leader<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    request: pb::MoveLeaderRequest,
) -> Result<(), Status> {
    let (keyspace, own) = (call.scope.keyspace(), call.scope.store().identity().node);
    let is_leader = keyspace.leader().leader == Some(own);
    if !is_leader && !call.requires.forwarding {
        return Err(error::etcd(Code::FailedPrecondition, "not leader"));
    }
    let Some(target) =
        call.scope.store().catalog().voters().find(|node| u64::from(node.0) == request.target_id)
    else {
        return Err(error::etcd(Code::FailedPrecondition, "bad leader transferee"));
    };
    if !is_leader || target != own {
        keyspace.transfer(target, call.due()).await.map_err(|error| call.status_of(&error))?;
    }
    Ok(())
}
