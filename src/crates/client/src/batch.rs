//! One Batch call over tonic: sends the attempts of a group, and returns the end of each.
//!
//! Invariants:
//! - The outcome of an operation is judged like the status of its own call.
//! - An attempt is [repeated alone](End::Repeat) only if the Batch has certainly not executed it.

use std::pin::pin;
use std::time::Duration;

use tonic::{Code, Status};

use crate::combiner::{BatchReport, Outgoing};
use crate::identity::Identity;
use crate::login::UserChannel;
use crate::message::{Answer, AttemptId, Event, Request};
use crate::operation::{Operation, Payload, Reply};
use crate::rpc::{self, End, Ended, MESSAGE_BYTES_MAX};
use crate::status::{self, TRAILER};
use crate::transfer::idle_timeout;
use crate::wire::v1;
use crate::wire::v1::batch_outcome::Outcome;
use crate::wire::v1::kv_client::KvClient;
use crate::wire::v1::operation::Operation as Of;

/// Sends attempts whose operations are [combinable](Operation::combinable_bytes).
pub(super) async fn attempt(
    channel: UserChannel,
    members: Vec<Outgoing<Payload>>,
    timeout: Duration,
) -> Ended {
    let attempts: Vec<AttemptId> = members.iter().map(|member| member.attempt).collect();
    let operations: Vec<Of> = members.into_iter().map(|member| operation_of(member.request)).collect();
    let methods: Vec<Method> = operations.iter().map(Method::of).collect();
    let operations = operations.into_iter().map(|it| v1::Operation { operation: Some(it) }).collect();
    let request = v1::BatchRequest { operations, unordered: true };
    let mut kv = KvClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let call = pin!(kv.batch(rpc::with_deadline(request, timeout)));
    let (_, v1::BatchResponse { outcomes }, extensions) = match idle_timeout(timeout, call).await {
        Some(Ok(response)) => response.into_parts(),
        Some(Err(status)) => return failed(&attempts, &status),
        None => {
            let lost = Ended::lost(&attempts, "no answer in time");
            return Ended { batch: Some(BatchReport::Intercepted), ..lost };
        }
    };
    if outcomes.len() != attempts.len() {
        return Ended::lost(&attempts, "the answer belongs to another request");
    }
    let has_result = outcomes.iter().any(|it| matches!(it.outcome, Some(Outcome::Result(_))));
    let served_by = if has_result { extensions.get::<Identity>().copied() } else { None };
    let ends = attempts.into_iter().zip(methods).zip(outcomes);
    let ends = ends.map(|((attempt, method), outcome)| end_of(attempt, method, outcome)).collect();
    Ended { batch: Some(BatchReport::Answered), served_by, ..Ended::of(ends) }
}

/// The type of an operation, which its result must have too.
#[derive(Clone, Copy)]
enum Method {
    Get,
    Put,
    Append,
    Delete,
    Txn,
}

impl Method {
    fn of(operation: &Of) -> Self {
        match operation {
            Of::Get(_) => Self::Get,
            Of::Put(_) => Self::Put,
            Of::Append(_) => Self::Append,
            Of::Delete(_) => Self::Delete,
            Of::Txn(_) => Self::Txn,
        }
    }

    fn reply(self, result: v1::OperationResult) -> Option<Reply> {
        use v1::operation_result::Result as Of;
        match (self, result.result?) {
            (Self::Get, Of::Get(response)) => Some(Reply::Get(response)),
            (Self::Put, Of::Put(response)) => Some(Reply::Put(response)),
            (Self::Append, Of::Append(response)) => Some(Reply::Append(response)),
            (Self::Delete, Of::Delete(response)) => Some(Reply::Delete(response)),
            (Self::Txn, Of::Txn(response)) => Some(Reply::Txn(response)),
            _ => None,
        }
    }
}

fn operation_of(request: Request<Payload>) -> Of {
    let Request::Call { payload, stamp } = request else { unreachable!("only calls are combined") };
    match Operation::clone(&payload).stamped(stamp) {
        Operation::Get(request) => Of::Get(request),
        Operation::Put(request) => Of::Put(request),
        Operation::Append(request) => Of::Append(request),
        Operation::Delete(request) => Of::Delete(request),
        Operation::Txn(request) => Of::Txn(request),
        other => unreachable!("{other:?} cannot be combined"),
    }
}

/// The ends of the attempts of a call that has failed as a whole.
fn failed(attempts: &[AttemptId], status: &Status) -> Ended {
    if status.code() == Code::Unimplemented {
        let ends = attempts.iter().copied().map(End::Repeat).collect();
        return Ended { batch: Some(BatchReport::Unimplemented), ..Ended::of(ends) };
    }
    let is_of_proxy = !status.metadata().contains_key(TRAILER) && !rpc::is_connect_error(status);
    Ended { batch: is_of_proxy.then_some(BatchReport::Intercepted), ..Ended::failed(attempts, status) }
}

fn end_of(attempt: AttemptId, method: Method, outcome: v1::BatchOutcome) -> End {
    let reply = match outcome.outcome {
        Some(Outcome::Result(result)) => method.reply(result).map(Box::new),
        Some(Outcome::Error(error)) => {
            return match Code::from(error.code) {
                Code::ResourceExhausted if outcome.too_long => End::Repeat(attempt),
                // The channel logs in again if that helps, but only after the status of a call.
                Code::PermissionDenied | Code::Unauthenticated => End::Repeat(attempt),
                _ => End::Event(rpc::event_of(attempt, status::judge_error(error.code, "", &error))),
            };
        }
        None => None,
    };
    End::Event(match reply {
        Some(answer) => {
            Event::Answered { attempt, answer: Answer::Call { served_by: answer.served_by(), answer } }
        }
        None => Event::Lost { attempt, detail: "the answer belongs to another request".to_owned() },
    })
}
