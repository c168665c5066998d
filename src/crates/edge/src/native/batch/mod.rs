//! `KV/Batch`: independent operations in one unary call, each with its own outcome.
//!
//! All operations are submitted at once. Only those that [share a key](order) use an ordered stream, because
//! reads and writes of a stream wait for each other. In a finalized cluster, the others form [groups].
//!
//! Invariants:
//! - The call fails as a whole only before its first operation is submitted.
//! - The answer is complete before the deadline of the call, even if a shard does not answer.

mod groups;
mod order;
mod outcomes;

use std::future::poll_fn;

use bytes::Bytes;
use distribkv_base::ids::ClusterId;
use distribkv_base::planted::PlantedBug;
use distribkv_client::wire::batch::{OPERATIONS_MAX, answer_margin};
use distribkv_client::wire::v1;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Answered, Request};
use distribkv_state::kv::Command;
use futures_lite::future::or;

use crate::access::Caller;
use crate::grpc::{RawMessage, Status, frame};
use crate::keyspace::{PipelineOrder as _, Store};
use crate::limits::budget::{Budget, Reservation};
use crate::native::convert::answer;
use crate::native::convert::request::{self, Bounds, ShardRequest};
use crate::native::session_ends::Stream;
use crate::scope::counters::{Begun, CounterIndex};
use crate::scope::{PolicyWait, Scope};
use groups::{Group, Groups};
use outcomes::Outcomes;

/// The bytes in flight that an operation takes besides its message: its decoded form and a short outcome.
pub(super) const OPERATION_BYTES: usize = 512;

/// A valid operation.
struct Decoded {
    /// Its position in the request.
    number: usize,
    /// `None`: its order does not matter.
    round: Option<usize>,
    request: ShardRequest,
}

/// Decodes the message of a call, and checks the number of its operations.
pub(crate) fn decode(message: RawMessage) -> Result<(v1::BatchRequest, Reservation), Status> {
    let (batch, reserved) = message.decode::<v1::BatchRequest>()?;
    let count = batch.operations.len();
    if count > OPERATIONS_MAX {
        return Err(Status::limit("a Batch", format_args!("{count} operations"), OPERATIONS_MAX));
    }
    Ok((batch, reserved))
}

/// Serves a call.
pub(super) async fn answer<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    caller: &Caller,
    message: RawMessage,
    deadline: Instant,
) -> Result<Bytes, Status> {
    let (batch, mut reserved) = decode(message)?;
    if !reserved.try_grow(batch.operations.len() * OPERATION_BYTES) {
        return Err(Status::too_many_bytes_in_flight());
    }
    let at = scope.env().now();
    let timeout = deadline.since(at);
    let deadline = at + (timeout - answer_margin(timeout));
    let begun = |operation| Begun { counter: CounterIndex::of_operation(Some(operation)), at };
    let begun: Vec<Begun> = batch.operations.iter().map(begun).collect();
    let mut outcomes = Outcomes::new(begun.len(), scope.limits().message_bytes_max, budget);

    let valid = convert(scope, batch, &mut outcomes);
    let requests = valid.iter().map(|decoded| &decoded.request.request);
    let policy = PolicyWait::of(scope, caller, requests, deadline).await;
    // Clients log in again after the status of a call, not after that of an operation.
    scope.access().check(caller, |_| Ok(()))?;
    let stream = Stream::new(scope);
    let mut groups = Groups::default();
    for Decoded { number, round, request: ShardRequest { shard, mut request } } in valid {
        if scope.store().planted().is(PlantedBug::BatchAppliedTwice)
            && let Request::Command(Command::Write { id, .. }) = &mut request
        {
            *id = None;
        }
        match policy.check(&mut request) {
            Ok(()) if round.is_some() => stream.submit(number as u64, shard, request, deadline),
            Ok(()) => {
                let alone = if scope.store().is_finalized() {
                    groups.add(number, shard, request)
                } else {
                    Some(request)
                };
                if let Some(request) = alone {
                    stream.submit_unordered(number as u64, shard, request, deadline);
                }
            }
            Err(error) => outcomes.fail(number, error.into()),
        }
    }

    let collecting = collect(scope, &stream, groups.finish(), &mut outcomes, deadline);
    // The store notices a deadline only at its next tick.
    or(collecting, scope.env().sleep(deadline.since(scope.env().now()))).await;

    let counters = scope.counters();
    let response = outcomes.finish(|number, failure| match failure {
        None => counters.succeed(begun[number]),
        Some(code) => counters.fail(begun[number], code),
    });
    counters.settle_now();
    // `Outcomes` enforces the limit. An error at this point would deny the writes.
    frame::encode(&response, usize::MAX)
}

/// Submits the groups, and waits for all outcomes. The numbers of the groups follow those of the operations.
async fn collect<E: Env, S: Store>(
    scope: &Scope<E, S>,
    stream: &Stream<E, S>,
    groups: Vec<Group>,
    outcomes: &mut Outcomes,
    deadline: Instant,
) {
    for (number, group) in (OPERATIONS_MAX as u64..).zip(&groups) {
        stream.submit_unordered(number, group.shard, group.request.clone(), deadline);
    }
    let cluster = scope.store().identity().cluster;
    while !outcomes.is_complete() {
        let (number, outcome) = poll_fn(|context| stream.poll_answer(context)).await;
        let number = usize::try_from(number).expect("it was a `usize`");
        let outcome = outcome.map_err(|failure| Status::of_failure(&failure));
        let Some(group) = number.checked_sub(OPERATIONS_MAX).map(|at| &groups[at]) else {
            record(outcomes, cluster, number, outcome);
            continue;
        };
        let mut rest = group.numbers.iter().copied().enumerate();
        let take = |outcome: Result<Answered, _>| {
            if let Some((_, number)) = rest.next() {
                record(outcomes, cluster, number, outcome.map_err(|refusal| Status::of_refusal(&refusal)));
            }
        };
        let ended = outcome.and_then(|answered| answer::split(answered, take));
        for (at, number) in rest {
            match &ended {
                // The group has stopped before this operation, because the values are large.
                Ok(()) => stream.submit_unordered(number as u64, group.shard, group.member(at), deadline),
                Err(status) => outcomes.fail(number, status.clone()),
            }
        }
    }
}

fn record(outcomes: &mut Outcomes, cluster: ClusterId, number: usize, outcome: Result<Answered, Status>) {
    let is_write = outcome.as_ref().is_ok_and(answer::is_of_write);
    match outcome.and_then(|answered| answer::operation(cluster, answered)) {
        Ok(result) if is_write => outcomes.add_write(number, result),
        Ok(result) => outcomes.add_read(number, result),
        Err(status) => outcomes.fail(number, status),
    }
}

/// Converts the valid operations, and fails the others.
fn convert<E: Env, S: Store>(
    scope: &Scope<E, S>,
    batch: v1::BatchRequest,
    outcomes: &mut Outcomes,
) -> Vec<Decoded> {
    let bounds = Bounds { limits: scope.kv_limits(), shards: scope.store().identity().shards };
    let conflicts = order::conflicts(&batch);
    let mut rounds = order::Rounds::default();
    let mut valid = Vec::with_capacity(conflicts.len());
    for (number, (operation, is_ordered)) in batch.operations.into_iter().zip(conflicts).enumerate() {
        match request::operation(Some(operation), &bounds) {
            Ok(request) => {
                let round = is_ordered.then(|| rounds.next(&request.request));
                valid.push(Decoded { number, round, request });
            }
            Err(status) => outcomes.fail(number, status),
        }
    }
    valid.sort_by_key(|decoded| decoded.round);
    valid
}
