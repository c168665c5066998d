//! `LeaseKeepAlive`: a stream of renewals, answered in order.
//!
//! A client renews all its leases on one stream, and each renewal waits for a round of heartbeats. So the
//! requests that have arrived run as one concurrent batch, and share that round.
//!
//! The stream may be silent for any time. It is not read while its answers wait for the client.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use bytes::BytesMut;
use distribkv_client::wire::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use distribkv_env::Env;
use distribkv_state::auth::Action;
use distribkv_state::mvcc::LeaseId;
use futures_lite::future::{or, poll_once};
use prost::Message as _;

use super::auth_leases;
use super::call::Call;
use super::convert::signed;
use crate::access::Freshness;
use crate::call::{Answers, Messages, Reply};
use crate::grpc::{CallError, Guarded, Status, etcd_error as error, frame, guard};
use crate::keyspace::Store;

/// The most concurrent renewals of one stream.
const BATCH_MAX: usize = 256;

/// The answers to a batch of requests.
struct Batch {
    frames: BytesMut,
    /// Set if the stream ends after these answers.
    end: Option<Result<(), Status>>,
}

pub(super) async fn serve<E: Env, S: Store>(call: &Call<'_, E, S>, mut messages: Messages, reply: Reply) {
    let Ok(mut answers) = reply.start(call.scope, call.deadline) else { return };
    let interrupted = async { Err(call.interrupted().await) };
    let answering = or(interrupted, answer_all(call, &mut messages, &mut answers));
    let outcome = call.while_permitted(|rights| rights.any_key(Action::Write), answering).await;
    if let Err(status) = &outcome {
        call.scope.log_if_overloaded(status);
    }
    answers.finish(outcome);
}

/// Answers requests until the client ends or cancels the stream.
async fn answer_all<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    messages: &mut Messages,
    answers: &mut Answers<E>,
) -> Result<(), Status> {
    loop {
        let next = pin!(next_batch(call, messages));
        let batch =
            match guard(call.scope.env(), call.deadline, |context| answers.poll_gone(context), next).await {
                Guarded::Done(batch) => batch,
                Guarded::TimedOut => return Err(error::deadline_exceeded()),
                Guarded::Gone => return Ok(()),
            };
        let _reserved = call.budget.force_reserve(batch.frames.len());
        match (answers.send(batch.frames.freeze()).await, batch.end) {
            (Ok(()), None) => {}
            (Ok(()), Some(end)) => return end,
            (Err(CallError::Failed(status)), _) => return Err(status),
            (Err(CallError::Gone), _) => return Ok(()),
        }
    }
}

/// Waits for a request, and serves it together with those that have arrived behind it.
async fn next_batch<E: Env, S: Store>(call: &Call<'_, E, S>, messages: &mut Messages) -> Batch {
    let mut batch = Batch { frames: BytesMut::new(), end: None };
    let mut leases = Vec::new();
    let mut next = Some(messages.next_within(call.scope.env(), call.scope.limits().deadline_default).await);
    while let Some(received) = next.take() {
        match received.map(|message| message.map(|message| message.decode::<LeaseKeepAliveRequest>())) {
            Ok(Some(Ok((request, _)))) => leases.push(LeaseId(request.id)),
            Ok(Some(Err(status))) | Err(CallError::Failed(status)) => batch.end = Some(Err(status)),
            Ok(None) | Err(CallError::Gone) => batch.end = Some(Ok(())),
        }
        if batch.end.is_none() && leases.len() < BATCH_MAX {
            next = poll_once(messages.next()).await;
        }
    }
    call.scope.access().renew(&call.caller);
    // `serve` checks the caller again before this task continues.
    if !leases.is_empty()
        && let Err(status) = call.wait_for_policy(Freshness::Brief).await
    {
        return Batch { end: Some(Err(status)), ..batch };
    }
    // The local replica answers without a round trip.
    if auth_leases::check(call, Action::Write, &leases).await.is_err() {
        for at in 0..leases.len() {
            if let Err(status) = auth_leases::check(call, Action::Write, &leases[at..=at]).await {
                // The earlier requests are permitted.
                leases.truncate(at);
                batch.end = Some(Err(status));
                break;
            }
        }
    }
    for outcome in join_all(leases.into_iter().map(|lease| renew(call, lease))).await {
        match outcome {
            Ok(response) => frame::encode_into(&response, response.encoded_len(), &mut batch.frames),
            Err(status) => return Batch { end: Some(Err(status)), ..batch },
        }
    }
    batch
}

async fn renew<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    lease: LeaseId,
) -> Result<LeaseKeepAliveResponse, Status> {
    let outcome = call.scope.keyspace().keep_alive(lease, call.due()).await;
    let served = outcome.map_err(|error| call.lease_status_of(&error))?;
    Ok(LeaseKeepAliveResponse {
        header: call.header(&served),
        id: lease.0,
        ttl: served.value.map_or(0, signed),
    })
}

/// Runs futures concurrently, and returns their results in order.
async fn join_all<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut slots: Vec<_> = futures.map(|future| (Box::pin(future), None)).collect();
    poll_fn(|context| {
        let mut all = Poll::Ready(());
        for (future, output) in slots.iter_mut().filter(|(_, output)| output.is_none()) {
            match future.as_mut().poll(context) {
                Poll::Ready(done) => *output = Some(done),
                Poll::Pending => all = Poll::Pending,
            }
        }
        all
    })
    .await;
    slots.into_iter().filter_map(|(_, output)| output).collect()
}
