//! Converts the answers of shards to gRPC messages.
//!
//! If an answer does not match the request, the store is faulty, not the client. The request may have been
//! executed, so the client gets an unknown outcome.

use distribkv_base::ids::{ClusterId, CoreId};
use distribkv_base::sentences::NOT_AN_INTEGER;
use distribkv_base::slot;
use distribkv_client::wire::v1;
use distribkv_env::stages::{Stage, Tallies};
use distribkv_shard::route::call::{Answered, Body};
use distribkv_shard::{self as shard, LaneStatus, ReplicaStatus};
use distribkv_state::kv::{Answer, Incremented, KeyValue, OperationResult, QueryAnswer, Refusal};

use crate::grpc::{Code, Status};
use crate::keyspace::ShardRoute;

/// The header with the node, shard and revision that served the request.
pub(crate) fn header(cluster: ClusterId, answered: &Answered) -> v1::ResponseHeader {
    v1::ResponseHeader {
        cluster_id: cluster.0,
        node_id: answered.node.0,
        shard: answered.shard.0,
        revision: answered.revision.0,
        term: answered.term.0,
    }
}

pub(crate) fn key_value(kv: KeyValue) -> v1::KeyValue {
    v1::KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: kv.create_revision.0,
        mod_revision: kv.mod_revision.0,
        version: kv.version,
    }
}

pub(crate) fn get(cluster: ClusterId, answered: Answered) -> Result<v1::GetResponse, Status> {
    let header = Some(header(cluster, &answered));
    let Body::Query(QueryAnswer::Get(kv)) = answered.body else { return Err(unexpected_answer("Get")) };
    Ok(v1::GetResponse { header, kv: kv.map(key_value) })
}

pub(crate) fn put(cluster: ClusterId, answered: Answered) -> Result<v1::PutResponse, Status> {
    let header = Some(header(cluster, &answered));
    let Body::Command(Answer::Put { succeeded, previous, version }) = answered.body else {
        return Err(unexpected_answer("Put"));
    };
    Ok(v1::PutResponse { header, succeeded, previous: previous.map(key_value), version })
}

pub(crate) fn append(cluster: ClusterId, answered: Answered) -> Result<v1::AppendResponse, Status> {
    let header = Some(header(cluster, &answered));
    let Body::Command(Answer::Append { succeeded, length, version }) = answered.body else {
        return Err(unexpected_answer("Append"));
    };
    Ok(v1::AppendResponse { header, succeeded, length, version })
}

pub(crate) fn delete(cluster: ClusterId, answered: Answered) -> Result<v1::DeleteResponse, Status> {
    let header = Some(header(cluster, &answered));
    let Body::Command(Answer::Delete { succeeded, existed, previous }) = answered.body else {
        return Err(unexpected_answer("Delete"));
    };
    Ok(v1::DeleteResponse { header, succeeded, existed, previous: previous.map(key_value) })
}

pub(crate) fn txn(cluster: ClusterId, answered: Answered) -> Result<v1::TxnResponse, Status> {
    let header = Some(header(cluster, &answered));
    let (succeeded, results) = match answered.body {
        Body::Command(Answer::Txn { succeeded, results }) => {
            (succeeded, results.into_iter().map(txn_result).collect())
        }
        Body::Query(QueryAnswer::Txn { succeeded, results }) => {
            (succeeded, results.into_iter().map(|kv| txn_result(OperationResult::Get(kv))).collect())
        }
        Body::Command(_)
        | Body::Query(_)
        | Body::Transferred { .. }
        | Body::Ordered(_)
        | Body::Members(_)
        | Body::Log(_) => {
            return Err(unexpected_answer("Txn"));
        }
    };
    Ok(v1::TxnResponse { header, succeeded, results })
}

/// Whether the answer is that of a write, which may have changed keys.
pub(crate) fn is_of_write(answered: &Answered) -> bool {
    matches!(answered.body, Body::Command(_))
}

/// The result of an operation in a Pipeline or a Batch. Its type follows from the answer, because the store's
/// answers match their requests.
pub(crate) fn operation(cluster: ClusterId, answered: Answered) -> Result<v1::OperationResult, Status> {
    use v1::operation_result::Result as Of;
    let result = match &answered.body {
        Body::Query(QueryAnswer::Get(_)) => Of::Get(get(cluster, answered)?),
        Body::Query(QueryAnswer::Txn { .. }) | Body::Command(Answer::Txn { .. }) => {
            Of::Txn(txn(cluster, answered)?)
        }
        Body::Command(Answer::Put { .. }) => Of::Put(put(cluster, answered)?),
        Body::Command(Answer::Append { .. }) => Of::Append(append(cluster, answered)?),
        Body::Command(Answer::Delete { .. }) => Of::Delete(delete(cluster, answered)?),
        Body::Query(QueryAnswer::Scan { .. } | QueryAnswer::Batch(_) | QueryAnswer::Ttl { .. })
        | Body::Command(_)
        | Body::Transferred { .. }
        | Body::Members(_)
        | Body::Log(_)
        | Body::Ordered(_) => {
            return Err(unexpected_answer("an operation"));
        }
    };
    Ok(v1::OperationResult { result: Some(result) })
}

/// Passes on the answer of each operation of a batch that has run.
pub(crate) fn split(batch: Answered, mut take: impl FnMut(Result<Answered, Refusal>)) -> Result<(), Status> {
    let Answered { node, shard, term, revision, body } = batch;
    let answered = |revision, body| Answered { node, shard, term, revision, body };
    match body {
        Body::Query(QueryAnswer::Batch(outcomes)) => {
            let take =
                |outcome: Result<_, _>| take(outcome.map(|answer| answered(revision, Body::Query(answer))));
            outcomes.visit(take).map_err(|_| unexpected_answer("a batch"))?;
        }
        Body::Command(Answer::Batch(outcomes)) => {
            for outcome in outcomes.decode().map_err(|_| unexpected_answer("a batch"))? {
                take(outcome.map(|applied| answered(applied.revision, Body::Command(applied.answer))));
            }
        }
        _ => return Err(unexpected_answer("a batch")),
    }
    Ok(())
}

/// The outcome of an operation in a ShardBatch.
pub(crate) fn shard_outcome(answered: Answered) -> Result<v1::ShardOutcome, Status> {
    use v1::operation_result::Result as Of;
    use v1::shard_outcome::Outcome;
    let (revision, header) = (answered.revision.0, None);
    let outcome = match answered.body {
        Body::Command(Answer::Increment(outcome)) => Some(Outcome::Increment(increment(outcome)?)),
        Body::Command(Answer::Changed(succeeded)) => {
            Some(Outcome::SetTtl(v1::SetTtlResponse { header, succeeded }))
        }
        Body::Query(QueryAnswer::Ttl { kv, ttl_ms }) => {
            Some(Outcome::GetTtl(v1::GetTtlResponse { header, kv: kv.map(key_value), ttl_ms }))
        }
        _ => operation(ClusterId(0), answered)?.result.map(|result| match result {
            Of::Get(it) => Outcome::Get(v1::GetResponse { header, ..it }),
            Of::Put(it) => Outcome::Put(v1::PutResponse { header, ..it }),
            Of::Append(it) => Outcome::Append(v1::AppendResponse { header, ..it }),
            Of::Delete(it) => Outcome::Delete(v1::DeleteResponse { header, ..it }),
            Of::Txn(it) => Outcome::Txn(v1::TxnResponse { header, ..it }),
        }),
    };
    Ok(v1::ShardOutcome { outcome, revision })
}

fn increment(outcome: Incremented) -> Result<v1::IncrementResponse, Status> {
    let (reason, text) = match outcome {
        Incremented::Sum { value, version } => {
            return Ok(v1::IncrementResponse { header: None, value, version });
        }
        Incremented::NotAnInteger => {
            (v1::Reason::Unspecified, format!("{NOT_AN_INTEGER} of 64 bits in decimal"))
        }
        Incremented::Overflow => {
            (v1::Reason::Limit, "the sum would overflow a signed integer of 64 bits".to_owned())
        }
    };
    Err(Status::new(Code::FailedPrecondition, reason, text))
}

/// One result in a Txn. It has no header, because the answer of the Txn has one.
fn txn_result(result: OperationResult) -> v1::OperationResult {
    use v1::operation_result::Result as Of;
    let header = None;
    let of = match result {
        OperationResult::Get(kv) => Of::Get(v1::GetResponse { header, kv: kv.map(key_value) }),
        OperationResult::Put { previous, version } => {
            let previous = previous.map(key_value);
            Of::Put(v1::PutResponse { header, succeeded: true, previous, version })
        }
        OperationResult::Append { length, version } => {
            Of::Append(v1::AppendResponse { header, succeeded: true, length, version })
        }
        OperationResult::Delete { existed, previous } => {
            let previous = previous.map(key_value);
            Of::Delete(v1::DeleteResponse { header, succeeded: true, existed, previous })
        }
    };
    v1::OperationResult { result: Some(of) }
}

pub(crate) fn opened(_: ClusterId, answered: Answered) -> Result<v1::OpenSessionResponse, Status> {
    let Body::Command(Answer::SessionOpened { session, ttl_ms }) = answered.body else {
        return Err(unexpected_answer("Session.Open"));
    };
    Ok(v1::OpenSessionResponse { session: session.0, ttl_ms, shard: answered.shard.0 })
}

pub(crate) fn kept_alive(_: ClusterId, answered: Answered) -> Result<v1::KeepAliveResponse, Status> {
    let Body::Command(Answer::KeptAlive { ttl_ms }) = answered.body else {
        return Err(unexpected_answer("Session.KeepAlive"));
    };
    Ok(v1::KeepAliveResponse { ttl_ms })
}

pub(crate) fn closed(_: ClusterId, answered: Answered) -> Result<v1::CloseSessionResponse, Status> {
    let Body::Command(Answer::SessionClosed) = answered.body else {
        return Err(unexpected_answer("Session.Close"));
    };
    Ok(v1::CloseSessionResponse {})
}

pub(crate) fn transferred(
    _: ClusterId,
    answered: Answered,
) -> Result<v1::TransferLeadershipResponse, Status> {
    let Body::Transferred { leader } = answered.body else {
        return Err(unexpected_answer("Maintenance.TransferLeadership"));
    };
    Ok(v1::TransferLeadershipResponse { leader: leader.0 })
}

pub(crate) fn replica_status(replica: &ReplicaStatus) -> v1::ReplicaStatus {
    use v1::replica_status::Role;
    let role = match replica.role {
        shard::Role::Follower if replica.is_learner => Role::Learner,
        shard::Role::Follower => Role::Follower,
        shard::Role::Candidate => Role::Candidate,
        shard::Role::Leader => Role::Leader,
        shard::Role::Recovering => Role::Recovering,
    };
    v1::ReplicaStatus {
        shard: replica.shard.0,
        role: role as i32,
        leader: replica.leader.map_or(0, |node| node.0),
        term: replica.term.0,
        last_index: replica.last_index.0,
        commit_index: replica.commit_index.0,
        applied_index: replica.applied_index.0,
        revision: replica.revision.0,
        keys: replica.keys,
        bytes: replica.bytes,
        snapshot_index: replica.snapshot_index.0,
        state_digest: replica.state_digest,
        lane: replica.lane.0,
        fetch_bytes_done: replica.fetch.map_or(0, |fetch| fetch.bytes_done),
        fetch_bytes_total: replica.fetch.map_or(0, |fetch| fetch.bytes_total),
    }
}

pub(crate) fn lane_status(lane: &LaneStatus) -> v1::LaneStatus {
    let micros = |time: std::time::Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    v1::LaneStatus {
        lane: lane.lane.0,
        core: lane.core.0,
        log_bytes: lane.log_bytes,
        segments: lane.segments,
        last_write_us: micros(lane.last_write),
        oldest_pending_us: micros(lane.oldest_pending),
        poisoned: lane.is_poisoned,
        disk_full: lane.is_disk_full,
        damaged_total: lane.damages.found,
        repaired_total: lane.damages.ended,
    }
}

/// The processing times of one core, by stage.
pub(crate) fn stage_statuses(core: CoreId, tallies: &Tallies) -> impl Iterator<Item = v1::StageStatus> {
    Stage::ALL.into_iter().zip(tallies).map(move |(stage, tally)| v1::StageStatus {
        core: core.0,
        name: stage.name().to_owned(),
        is_work: stage.is_work(),
        times: tally.times,
        items: tally.items,
        total_us: u64::try_from(tally.total.as_micros()).unwrap_or(u64::MAX),
        times_by_log2_us: tally.buckets.to_vec(),
    })
}

pub(crate) fn shard_info(route: &ShardRoute, shards: u32) -> v1::ShardInfo {
    let slots = slot::slots_of(route.shard, shards);
    v1::ShardInfo {
        shard: route.shard.0,
        first_slot: u32::from(slots.start().0),
        last_slot: u32::from(slots.end().0),
        leader: route.leader.map_or(0, |node| node.0),
        voters: route.voters.iter().map(|node| node.0).collect(),
        learners: route.learners.iter().map(|node| node.0).collect(),
    }
}

/// The status if the store's answer does not match the request.
pub(crate) fn unexpected_answer(requested: &str) -> Status {
    let text =
        format!("{requested}: the shard's answer does not match the request, which may have been executed");
    Status::new(Code::Unknown, v1::Reason::OutcomeUnknown, text)
}
