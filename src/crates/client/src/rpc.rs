//! One attempt over tonic: sends the request and returns the result as an event of the policy.
//!
//! Invariants:
//! - [`status::judge`] alone interprets a status. The one exception is an error of the connector, which means
//!   that the request was not sent.
//! - An attempt times out only while no part of its answer arrives.
//! - A scan keeps the keys that it has received, also if its stream fails or falls silent.

use std::error::Error as _;
use std::pin::pin;
use std::time::Duration;

use distribkv_base::ids::{NodeId, SessionId, ShardId};
use tonic::{Code, Response, Status};

use crate::combiner::BatchReport;
use crate::identity::Identity;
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

/// The end of a call of gRPC.
pub(super) struct Ended {
    /// One for each of its attempts.
    pub(super) ends: Vec<End>,
    /// See [`tls::is_mismatch`].
    pub(super) is_mismatch: bool,
    /// What the call has shown about the node's support of Batch.
    pub(super) batch: Option<BatchReport>,
    /// The server that has executed an operation of a Batch.
    pub(super) served_by: Option<Identity>,
    /// Whether ShardBatch reaches a node through this address, if the call has shown that.
    pub(super) is_proof: Option<bool>,
    pub(super) evidence: Evidence,
}

/// The end of an attempt.
pub(super) enum End {
    Event(Event<BoxedReply>),
    /// It was not executed in a Batch, and needs a call of its own.
    Repeat(AttemptId),
    /// It was not executed, because the address does not serve ShardBatch.
    Unsupported(AttemptId),
}

impl Ended {
    pub(super) fn of(ends: Vec<End>) -> Self {
        Self {
            ends,
            is_mismatch: false,
            batch: None,
            served_by: None,
            is_proof: None,
            evidence: Evidence::default(),
        }
    }

    /// The same end for each attempt.
    pub(super) fn each(attempts: &[AttemptId], event: impl Fn(AttemptId) -> Event<BoxedReply>) -> Self {
        Self::of(attempts.iter().map(|attempt| End::Event(event(*attempt))).collect())
    }

    pub(super) fn lost(attempts: &[AttemptId], detail: &str) -> Self {
        Self::each(attempts, |attempt| Event::Lost { attempt, detail: detail.to_owned() })
    }

    pub(super) fn failed(attempts: &[AttemptId], status: &Status) -> Self {
        let ended = if is_connect_error(status) {
            Self::each(attempts, |attempt| Event::Unreached { attempt, detail: detail_of(status) })
        } else {
            let verdict = verdict_of(status);
            Self::each(attempts, |attempt| event_of(attempt, verdict.clone()))
        };
        Self { is_mismatch: tls::is_mismatch(status), ..ended }
    }

    /// The mean size of the results. That of a repeated attempt was probably too long.
    pub(super) fn answer_bytes(&self) -> usize {
        let bytes = |end: &End| match end {
            End::Event(Event::Answered { answer: Answer::Call { answer, .. }, .. }) => answer.value_bytes(),
            End::Event(_) | End::Unsupported(_) => 0,
            End::Repeat(_) => MESSAGE_BYTES_MAX,
        };
        self.ends.iter().map(bytes).sum::<usize>() / self.ends.len().max(1)
    }
}

/// Sends a request and returns its result.
pub(super) async fn attempt(
    channel: UserChannel,
    attempt: AttemptId,
    request: Request<Payload>,
    timeout: Duration,
) -> Ended {
    match idle_timeout(timeout, pin!(send(channel, request, timeout))).await {
        Some(Ok(answer)) => Ended::of(vec![End::Event(Event::Answered { attempt, answer })]),
        Some(Err(status)) => Ended::failed(&[attempt], &status),
        None => Ended::lost(&[attempt], "no answer in time"),
    }
}

pub(super) fn event_of(attempt: AttemptId, verdict: Verdict) -> Event<BoxedReply> {
    match verdict {
        Verdict::Refused(refusal) => Event::Refused { attempt, refusal },
        Verdict::Unknown { leader, detail } => Event::Unknown { attempt, leader, detail },
        Verdict::Lost { detail } => Event::Lost { attempt, detail },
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
