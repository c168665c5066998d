//! One ShardBatch call: its messages, which the simulator uses too, and its way through tonic.
//!
//! Invariant: an address gets a batch only after it has answered an empty one. A proxy that refuses the
//! method would otherwise leave the outcome unknown.

use std::sync::Arc;

use bytes::BufMut;
use prost::Message;
use prost::encoding::{self, WireType};
use tokio::time::{Instant, timeout_at};
use tonic::client::Grpc;
use tonic::codec::{Codec, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Status};
use tonic_prost::ProstDecoder;

use crate::error::{Cause, Error, FailedAttempt};
use crate::gate::Probe;
use crate::login::UserChannel;
use crate::message::{Answer, AttemptId, Event, Stamp};
use crate::operation::{BoxedReply, Operation, Payload, Reply, request_id};
use crate::policy::error_of;
use crate::rpc::{self, End, Ended, MESSAGE_BYTES_MAX};
use crate::status::{self, Verdict};
use crate::wire::v1;
use crate::wire::v1::shard_outcome::Outcome;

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
    /// Encodes a [`v1::ShardBatchRequest`] without a copy of the operations.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.payload.bytes() + 16 * self.payload.members().len() + 64);
        for operation in self.payload.members() {
            match operation {
                Operation::Get(request) => put_operation(1, request, &mut out),
                Operation::Put(request) => put_operation(2, request, &mut out),
                Operation::Append(request) => put_operation(3, request, &mut out),
                Operation::Delete(request) => put_operation(4, request, &mut out),
                Operation::Txn(request) => put_operation(5, request, &mut out),
                other => unreachable!("{other:?} cannot be part of a batch"),
            }
        }
        if let Some(stamp) = self.stamp {
            encoding::message::encode(2, &request_id(stamp), &mut out);
        }
        out
    }

    /// The end of the attempt with this answer.
    #[must_use]
    pub fn event(&self, response: v1::ShardBatchResponse) -> Event<BoxedReply> {
        let attempt = self.attempt;
        match self.reply(response) {
            Some(reply) => Event::Answered {
                attempt,
                answer: Answer::Call { served_by: reply.served_by(), answer: Box::new(reply) },
            },
            None => Event::Lost { attempt, detail: "the answer belongs to another request".to_owned() },
        }
    }

    fn reply(&self, response: v1::ShardBatchResponse) -> Option<Reply> {
        let operations = self.payload.members().get(..response.outcomes.len()).filter(|it| !it.is_empty())?;
        let mut outcomes = Vec::with_capacity(operations.len());
        for (operation, v1::ShardOutcome { outcome, revision }) in operations.iter().zip(response.outcomes) {
            let header = response.header.map(|header| v1::ResponseHeader { revision, ..header });
            outcomes.push(match (operation, outcome?) {
                (Operation::Get(_), Outcome::Get(it)) => Ok(Reply::Get(v1::GetResponse { header, ..it })),
                (Operation::Put(_), Outcome::Put(it)) => Ok(Reply::Put(v1::PutResponse { header, ..it })),
                (Operation::Append(_), Outcome::Append(it)) => {
                    Ok(Reply::Append(v1::AppendResponse { header, ..it }))
                }
                (Operation::Delete(_), Outcome::Delete(it)) => {
                    Ok(Reply::Delete(v1::DeleteResponse { header, ..it }))
                }
                (Operation::Txn(_), Outcome::Txn(it)) => Ok(Reply::Txn(v1::TxnResponse { header, ..it })),
                (_, Outcome::Error(error)) => Err(self.refusal(&error)?),
                _ => return None,
            });
        }
        let bytes = outcomes.iter().flatten().map(Reply::value_bytes).sum();
        Some(Reply::Batch { outcomes, header: response.header, bytes })
    }

    fn refusal(&self, error: &v1::Error) -> Option<Error> {
        let Verdict::Refused(refusal) = status::judge_error(error.code, "", error) else { return None };
        let (address, cause) = (Arc::clone(&self.address), Cause::Refused(refusal.reason));
        Some(error_of(Some(FailedAttempt { address, cause, detail: refusal.detail })))
    }

    /// Sends it. `is_proven`: the address has answered a ShardBatch before.
    pub(crate) async fn send(self, channel: UserChannel, expires_at: Instant, is_proven: bool) -> Ended {
        let attempts = [self.attempt];
        let unsupported = || Ended::of(vec![End::Unsupported(self.attempt)]);
        if !is_proven {
            // A proxy may swallow the call, and the operations then need the rest of the time.
            let due = expires_at - expires_at.saturating_duration_since(Instant::now()) / 2;
            match call(channel.clone(), Vec::new(), due).await {
                Some(Ok(_)) => {}
                Some(Err(status)) if is_refusal(&status) => return Ended::failed(&attempts, &status),
                _ => return unsupported(),
            }
        }
        match call(channel, self.encode(), expires_at).await {
            Some(Ok(response)) => {
                Ended { is_proof: Some(true), ..Ended::of(vec![End::Event(self.event(response))]) }
            }
            Some(Err(status)) if status.code() == Code::Unimplemented => unsupported(),
            Some(Err(status)) if is_refusal(&status) => Ended::failed(&attempts, &status),
            Some(Err(status)) => Ended { is_proof: Some(false), ..Ended::failed(&attempts, &status) },
            None => Ended::lost(&attempts, "no answer in time"),
        }
    }
}

/// Whether a status shows that nothing was executed, but not whether the method exists.
fn is_refusal(status: &Status) -> bool {
    rpc::is_connect_error(status) || matches!(rpc::verdict_of(status), Verdict::Refused(_))
}

/// Appends an element of `operations` whose variant has this tag.
fn put_operation(tag: u32, request: &impl Message, out: &mut Vec<u8>) {
    encoding::encode_key(1, WireType::LengthDelimited, out);
    encoding::encode_varint(encoding::message::encoded_len(tag, request) as u64, out);
    encoding::message::encode(tag, request, out);
}

/// `None`: there was no answer in time.
async fn call(
    channel: UserChannel,
    message: Vec<u8>,
    expires_at: Instant,
) -> Option<Result<v1::ShardBatchResponse, Status>> {
    let mut request = rpc::with_deadline(message, expires_at.checked_duration_since(Instant::now())?);
    if request.get_ref().is_empty() {
        request.extensions_mut().insert(Probe);
    }
    let mut grpc = Grpc::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let answer = timeout_at(expires_at, grpc.unary(request, PathAndQuery::from_static(PATH), Encoded)).await;
    Some(answer.ok()?.map(tonic::Response::into_inner))
}

/// The codec for a request that is encoded already.
struct Encoded;

impl Codec for Encoded {
    type Encode = Vec<u8>;
    type Decode = v1::ShardBatchResponse;
    type Encoder = Self;
    type Decoder = ProstDecoder<Self::Decode>;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::default()
    }
}

impl Encoder for Encoded {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&message);
        Ok(())
    }
}
