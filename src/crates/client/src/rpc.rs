//! One attempt over tonic: sends the request and returns the result as an event of the policy.
//!
//! Invariants:
//! - [`status::judge`] alone interprets a status. The exceptions are an error of the connector and
//!   UNIMPLEMENTED, which mean that the request was not executed.
//! - An attempt times out only while no part of its answer arrives.
//! - A scan keeps the keys that it has received, also if its stream fails or falls silent.

use std::error::Error as _;
use std::pin::pin;
use std::time::Duration;

use distribkv_base::ids::{NodeId, SessionId, ShardId};
use tonic::{Code, Response, Status};

use crate::error::{Cause, NOT_SERVED, Reason};
use crate::login::UserChannel;
use crate::message::{Answer, AttemptId, Event, Request};
use crate::operation::{BoxedReply, Operation, Payload, Reply, StreamEnd};
use crate::routing::{ShardPlace, Table};
use crate::session_end::Evidence;
use crate::status::{self, Verdict};
use crate::tls_connector as tls;
use crate::transfer::idle_timeout;
use crate::unprocessed::{detail_of, is_unreached};
use crate::wire::v1;
use crate::wire::v1::cluster_client::ClusterClient;
use crate::wire::v1::kv_client::KvClient;
use crate::wire::v1::maintenance_client::MaintenanceClient;
use crate::wire::v1::session_client::SessionClient;

/// The largest message that is accepted: the protocol's 4 MiB, and room for its frame.
pub(super) const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024 + 64 * 1024;

pub(super) const SHARD_BATCH: &str = "KV.ShardBatch";

/// The end of an attempt, with all that it has shown.
pub(super) struct Ended {
    pub(super) end: End,
    /// That of its status, if it has failed with one.
    pub(super) code: Option<Code>,
    /// See [`tls::is_mismatch`].
    pub(super) is_mismatch: bool,
    /// Whether ShardBatch reaches a node through this address, if the call has shown that.
    pub(super) is_proof: Option<bool>,
    pub(super) evidence: Evidence,
}

pub(super) enum End {
    Event(Event<BoxedReply>),
    /// It was not executed, because the address does not serve its method.
    Unsupported {
        attempt: AttemptId,
        detail: String,
    },
}

impl Ended {
    pub(super) fn of(end: End) -> Self {
        Self { end, code: None, is_mismatch: false, is_proof: None, evidence: Evidence::default() }
    }

    pub(super) fn timed_out(attempt: AttemptId) -> Self {
        Self::of(End::Event(Event::Lost { attempt, detail: "no answer in time".to_owned() }))
    }

    pub(super) fn failed(attempt: AttemptId, status: &Status) -> Self {
        let event = match is_connect_error(status) {
            true => Event::Unreached { attempt, detail: detail_of(status) },
            false => verdict_of(status).event(attempt),
        };
        Self {
            code: Some(status.code()),
            is_mismatch: tls::is_mismatch(status),
            ..Self::of(End::Event(event))
        }
    }

    pub(super) fn unsupported(attempt: AttemptId, method: &str, status: &Status) -> Self {
        let advice = match status.metadata().contains_key(status::TRAILER) {
            true => "upgrade all nodes, and run `kvctl cluster finalize`",
            false => "a proxy must pass it to a node",
        };
        let detail = format!("{NOT_SERVED}: {method}; {advice}: {}", status::detail_of(status.message()));
        Self { code: Some(status.code()), ..Self::of(End::Unsupported { attempt, detail }) }
    }

    /// How it has failed.
    pub(super) fn cause(&self) -> Option<Cause> {
        match &self.end {
            End::Event(Event::Answered { .. }) => None,
            End::Event(Event::Refused { refusal, .. }) => Some(Cause::Refused(refusal.reason)),
            End::Event(Event::Unreached { .. }) => Some(Cause::Unreached),
            End::Event(Event::Unknown { .. } | Event::Lost { .. }) => Some(Cause::Unanswered),
            End::Unsupported { .. } => Some(Cause::Refused(Reason::Unavailable)),
        }
    }
}

/// Sends a request and returns its result.
pub(super) async fn attempt(
    channel: UserChannel,
    attempt: AttemptId,
    request: Request<Payload>,
    timeout: Duration,
) -> Ended {
    let method = method_of(&request);
    match idle_timeout(timeout, pin!(send(channel, request, timeout))).await {
        Some(Ok(answer)) => Ended::of(End::Event(Event::Answered { attempt, answer })),
        Some(Err(status)) if status.code() == Code::Unimplemented => {
            Ended::unsupported(attempt, method, &status)
        }
        Some(Err(status)) => Ended::failed(attempt, &status),
        None => Ended::timed_out(attempt),
    }
}

/// The name of a request's method, for errors and the log.
pub(super) fn method_of(request: &Request<Payload>) -> &'static str {
    match request {
        Request::Open { .. } => "Session.Open",
        Request::KeepAlive { .. } => "Session.KeepAlive",
        Request::Close { .. } => "Session.Close",
        Request::Shards => "Cluster.Shards",
        Request::Call { payload, .. } => match **payload {
            Operation::Get(_) => "KV.Get",
            Operation::Put(_) => "KV.Put",
            Operation::Append(_) => "KV.Append",
            Operation::Delete(_) => "KV.Delete",
            Operation::Txn(_) => "KV.Txn",
            Operation::ScanPart { .. } => "KV.Scan",
            Operation::Shards => "Cluster.Shards",
            Operation::Transfer(_) => "Maintenance.TransferLeadership",
            _ => SHARD_BATCH,
        },
    }
}

/// The outcome that a tonic status stands for.
pub(super) fn verdict_of(status: &Status) -> Verdict {
    let trailer = status.metadata().get_bin(status::TRAILER).and_then(|value| value.to_bytes().ok());
    // Only the innermost cause has the reason of a GOAWAY, such as the node's limit on connections.
    let cause = std::iter::successors(status.source(), |error| (*error).source()).last();
    let cause = cause.map_or_else(String::new, |cause| format!(": {cause}"));
    let text = format!("{:?}: {}{cause}", status.code(), status.message());
    status::judge(status.code().into(), &text, trailer.as_deref())
}

/// Whether the connection failed or was refused as a whole, so that no node has read the request.
pub(super) fn is_connect_error(status: &Status) -> bool {
    is_unreached(status) || tls::is_tls_required(status)
}

/// Converts the refusal of a server that lacks the call to `None`.
pub(super) fn if_known<T>(answer: Result<Response<T>, Status>) -> Result<Response<Option<T>>, Status> {
    match answer {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
        answer => Ok(answer?.map(Some)),
    }
}

/// A request that carries its deadline.
pub(super) fn with_deadline<M>(message: M, timeout: Duration) -> tonic::Request<M> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}

/// Sends a request and converts the answer.
async fn send(
    channel: UserChannel,
    request: Request<Payload>,
    timeout: Duration,
) -> Result<Answer<BoxedReply>, Status> {
    match request {
        Request::Call { payload, stamp } => {
            let answer =
                Box::new(send_call(channel, Operation::clone(&payload).stamped(stamp), timeout).await?);
            let served_by = answer.served_by();
            Ok(Answer::Call { answer, served_by })
        }
        Request::Open { key, ttl } => {
            let request = v1::OpenSessionRequest { ttl_ms: millis(ttl), key };
            let open = with_deadline(request, timeout);
            let opened = SessionClient::new(channel).open(open).await?.into_inner();
            Ok(Answer::Opened {
                session: SessionId(opened.session),
                ttl: Duration::from_millis(opened.ttl_ms),
                shard: ShardId(opened.shard),
            })
        }
        Request::KeepAlive { session, acknowledged } => {
            let request = v1::KeepAliveRequest { session: session.0, acknowledged: acknowledged.0 };
            let request = with_deadline(request, timeout);
            let kept = SessionClient::new(channel).keep_alive(request).await?.into_inner();
            Ok(Answer::KeptAlive { ttl: Duration::from_millis(kept.ttl_ms) })
        }
        Request::Close { session } => {
            let request = v1::CloseSessionRequest { session: session.0 };
            SessionClient::new(channel).close(with_deadline(request, timeout)).await?;
            Ok(Answer::Closed)
        }
        Request::Shards => Ok(Answer::Table(table_of(shards(channel, timeout).await?)?)),
    }
}

/// Sends the operation of a caller.
async fn send_call(channel: UserChannel, operation: Operation, timeout: Duration) -> Result<Reply, Status> {
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    Ok(match operation {
        Operation::Get(request) => Reply::Get(kv.get(with_deadline(request, timeout)).await?.into_inner()),
        Operation::Put(request) => Reply::Put(kv.put(with_deadline(request, timeout)).await?.into_inner()),
        Operation::Append(request) => {
            Reply::Append(kv.append(with_deadline(request, timeout)).await?.into_inner())
        }
        Operation::Delete(request) => {
            Reply::Delete(kv.delete(with_deadline(request, timeout)).await?.into_inner())
        }
        Operation::Txn(request) => Reply::Txn(kv.txn(with_deadline(request, timeout)).await?.into_inner()),
        Operation::ScanPart { request, bytes_max } => {
            let pages = kv.scan(with_deadline(request, timeout)).await?.into_inner();
            read_pages(pages, bytes_max, timeout / 2).await?
        }

        Operation::Shards => Reply::Shards(shards(channel, timeout).await?),
        Operation::Transfer(request) => {
            let (mut maintenance, request) =
                (MaintenanceClient::new(channel), with_deadline(request, timeout));
            Reply::Transfer(maintenance.transfer_leadership(request).await?.into_inner())
        }
        other => unreachable!("`shard_batch` sends {other:?}"),
    })
}

/// Reads pages until the stream ends, `bytes_max` is reached, or there is a key and the node is silent.
async fn read_pages(
    mut pages: tonic::Streaming<v1::ScanResponse>,
    bytes_max: usize,
    silence_max: Duration,
) -> Result<Reply, Status> {
    let mut kvs: Vec<v1::KeyValue> = Vec::new();
    let mut bytes = 0_usize;
    loop {
        let page = match kvs.is_empty() {
            true => pages.message().await?,
            false => match idle_timeout(silence_max, pin!(pages.message())).await {
                Some(Ok(page)) => page,
                // A lasting error also ends the next part.
                Some(Err(_)) | None => return Ok(Reply::ScanPart { kvs, ended: StreamEnd::Cut }),
            },
        };
        let Some(page) = page else { break };
        bytes += page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>();
        kvs.extend(page.kvs);
        if bytes >= bytes_max {
            return Ok(Reply::ScanPart { kvs, ended: StreamEnd::Cut });
        }
    }
    Ok(Reply::ScanPart { kvs, ended: StreamEnd::Exhausted })
}

/// Reads the routing table of a node.
async fn shards(channel: UserChannel, timeout: Duration) -> Result<v1::ShardsResponse, Status> {
    let mut cluster = ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    Ok(cluster.shards(with_deadline(v1::ShardsRequest {}, timeout)).await?.into_inner())
}

/// Validates a routing table. An invalid one becomes a status without the trailer, so the attempt counts as
/// lost.
fn table_of(response: v1::ShardsResponse) -> Result<Table, Status> {
    let shards = response.shards.iter().map(|info| ShardPlace {
        shard: ShardId(info.shard),
        first_slot: info.first_slot,
        last_slot: info.last_slot,
        leader: (info.leader != 0).then_some(NodeId(info.leader)),
    });
    let nodes = response.nodes.into_iter().map(|node| (NodeId(node.node_id), node.address));
    Table::new(shards.collect(), nodes.collect())
        .map_err(|fault| Status::internal(format!("the node sent an invalid routing table: {fault}")))
}

/// Whole milliseconds.
fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
