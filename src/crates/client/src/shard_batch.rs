//! One ShardBatch call: its messages, which the simulator uses too, and its way through tonic.
//!
//! Invariant: an address gets a batch only after it has answered an empty one. A proxy that refuses the
//! method would otherwise leave the outcome unknown. A single operation without another method is sent at
//! once.

use std::marker::PhantomData;
use std::pin::pin;
use std::sync::Arc;

use bytes::{Buf as _, BufMut, Bytes};
use prost::encoding;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Status};

use crate::encoded::{Operations, Outcomes};
use crate::error::NOT_FINALIZED;
use crate::gate::Probe;
use crate::login::UserChannel;
use crate::message::{Answer, AttemptId, Event, Stamp};
use crate::operation::{BoxedReply, Operation, Payload, Reply, request_id};
use crate::rpc::{self, End, Ended, MESSAGE_BYTES_MAX};
use crate::status::{TRAILER, Verdict};
use crate::transfer::idle_timeout;

pub const PATH: &str = "/distribkv.v1.KV/ShardBatch";

/// One attempt of a batch.
#[derive(Clone)]
pub struct ShardBatch {
    pub attempt: AttemptId,
    pub address: Arc<str>,
    pub payload: Payload,
    pub stamp: Option<Stamp>,
}

impl ShardBatch {
    fn operations(&self) -> &Operations {
        let Operation::Batch(operations) = &*self.payload else { unreachable!("its payload is a batch") };
        operations
    }

    /// Encodes its `ShardBatchRequest`.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.put(&mut out);
        out
    }

    pub(crate) fn encoded_len(&self) -> usize {
        let id = self.stamp.map_or(0, |stamp| encoding::message::encoded_len(2, &request_id(stamp)));
        id + self.operations().bytes.len()
    }

    pub(crate) fn put(&self, out: &mut impl BufMut) {
        // The id comes first, so that a buffer grows only once.
        if let Some(stamp) = self.stamp {
            encoding::message::encode(2, &request_id(stamp), out);
        }
        out.put_slice(&self.operations().bytes);
    }

    /// The end of the attempt with this answer.
    #[must_use]
    pub fn event(&self, response: Bytes) -> Event<BoxedReply> {
        let attempt = self.attempt;
        let outcomes = Outcomes::parse(response, self.operations(), Arc::clone(&self.address));
        match outcomes.map(|outcomes| Reply::Batch(Arc::new(outcomes))) {
            Some(reply) => Event::Answered {
                attempt,
                answer: Answer::Call { served_by: reply.served_by(), answer: Box::new(reply) },
            },
            None => Event::Lost { attempt, detail: "the answer belongs to another request".to_owned() },
        }
    }

    /// Sends it. `needs_proof`: the address may lack the method, and the operations have other ones.
    pub(crate) async fn send(self, channel: UserChannel, expires_at: Instant, needs_proof: bool) -> Ended {
        let attempt = self.attempt;
        if needs_proof {
            // A proxy may swallow the call, and the operations then need the rest of the time.
            let due = expires_at - expires_at.saturating_duration_since(Instant::now()) / 2;
            match call(channel.clone(), None, due).await {
                Some(Ok(_)) => {}
                Some(Err(status)) if is_refusal(&status) => return Ended::failed(attempt, &status),
                Some(Err(status)) => return unsupported(attempt, &status),
                None => return unsupported(attempt, &Status::deadline_exceeded("no answer in time")),
            }
        }
        match call(channel, Some(self.clone()), expires_at).await {
            Some(Ok(response)) => {
                Ended { is_proof: Some(true), ..Ended::of(End::Event(self.event(response))) }
            }
            Some(Err(status)) if status.code() == Code::Unimplemented => unsupported(attempt, &status),
            Some(Err(status)) if is_refusal(&status) => Ended::failed(attempt, &status),
            Some(Err(status)) => Ended { is_proof: Some(false), ..Ended::failed(attempt, &status) },
            None => Ended::timed_out(attempt),
        }
    }
}

fn unsupported(attempt: AttemptId, status: &Status) -> Ended {
    if status.metadata().contains_key(TRAILER) {
        return Ended::of(End::Unsupported { attempt, detail: NOT_FINALIZED.to_owned() });
    }
    Ended::unsupported(attempt, rpc::SHARD_BATCH, status)
}

/// Whether a status shows that nothing was executed, but not whether the method exists.
fn is_refusal(status: &Status) -> bool {
    rpc::is_connect_error(status) || matches!(rpc::verdict_of(status), Verdict::Refused(_))
}

/// Sends a batch, or else an empty call. `None`: there was no answer in time.
async fn call(
    channel: UserChannel,
    message: Option<ShardBatch>,
    expires_at: Instant,
) -> Option<Result<Bytes, Status>> {
    let timeout = expires_at.checked_duration_since(Instant::now())?;
    let mut request = rpc::with_deadline(message, timeout);
    if request.get_ref().is_none() {
        request.extensions_mut().insert(Probe);
    }
    let mut grpc = Grpc::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let answer = pin!(grpc.unary(request, PathAndQuery::from_static(PATH), Encoded::new()));
    Some(idle_timeout(timeout, answer).await?.map(tonic::Response::into_inner))
}

/// A request that needs no generated type.
pub(crate) trait Put: Send + 'static {
    fn put_into(self, out: &mut EncodeBuf<'_>);
}

impl Put for Option<ShardBatch> {
    fn put_into(self, out: &mut EncodeBuf<'_>) {
        if let Some(batch) = self {
            batch.put(out);
        }
    }
}

impl Put for Bytes {
    fn put_into(self, out: &mut EncodeBuf<'_>) {
        out.put_slice(&self);
    }
}

/// The codec for such requests, whose answers stay encoded.
pub(crate) struct Encoded<M>(PhantomData<fn(M)>);

impl<M> Encoded<M> {
    pub(crate) fn new() -> Self {
        Self(PhantomData)
    }
}

impl<M: Put> Codec for Encoded<M> {
    type Encode = M;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::new()
    }

    fn decoder(&mut self) -> Self {
        Self::new()
    }
}

impl<M: Put> Encoder for Encoded<M> {
    type Item = M;
    type Error = Status;

    fn encode(&mut self, message: M, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.put_into(out);
        Ok(())
    }
}

impl<M> Decoder for Encoded<M> {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
