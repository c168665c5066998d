//! Answers that need a reservation of memory.
//!
//! The size of an answer is unknown before the read, and only a [list](super::lists) can be read in pages.
//! So the first attempt of any other has a small limit. If the answer exceeds it, memory is reserved and the
//! read is repeated with a higher limit. A Txn with many operations starts higher if memory is free.
//!
//! The memory comes from the spare half of the connection's bytes in flight, or else from a
//! [pool](crate::limits::pool) that the node has only for this purpose. So large answers never take the room
//! of requests, and a client that does not read its answers cannot block those of other clients.
//!
//! Invariants:
//! - A read holds no memory for its answer while it waits for more, so reads cannot deadlock.
//! - The reservation covers the answer and its encoding. If a call is cancelled, the replica drops the
//!   partial answer at the next tick.

use bytes::Bytes;
use distribkv_env::Env;
use distribkv_env::signal::answer;
use distribkv_shard::route::call::{Consistency, Failure, FailureKind};
use distribkv_state::mvcc::{Answer, Query, Refusal};
use futures_lite::future::or;

use super::call::Call;
use super::request::SHORT_ANSWER_BYTES;
use crate::grpc::{Status, etcd_error as error};
use crate::keyspace::{KeyspaceError, Served, Store};
use crate::limits::budget::{Budget, Reservation};
use crate::limits::pool::Allocation;
use crate::scope::memory::MEMORY_PER_WEIGHT;

/// The factor between the limits of two attempts. It bounds the work of the failed ones.
const GROWTH: usize = 4;
/// The factor if memory is short.
const GROWTH_MIN: usize = 2;
/// The expected weight of the result of one operation of a Txn.
const OP_BYTES: usize = 1 << 10;
/// The highest limit of a first attempt.
const FIRST_BYTES_MAX: usize = SHORT_ANSWER_BYTES * GROWTH * GROWTH;

/// Runs a Range or a Txn, or lists the keys of a lease. A large answer comes with its memory.
pub(super) async fn read<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    query: &Query,
    consistency: Consistency,
) -> Result<(Served<Answer>, Option<Reservation>), Status> {
    let (limit, reserved) = first_limit(query, call.budget, call.options().answer_bytes_max);
    match call.read_long(with_limit(query, limit), consistency).await {
        Ok(served) => Ok((served, reserved)),
        Err(KeyspaceError::Refused(Refusal::AnswerTooLarge { bytes })) => {
            drop(reserved);
            let (served, reserved) = Box::pin(repeat(call, query, consistency, limit, bytes)).await?;
            Ok((served, Some(reserved)))
        }
        Err(error) => Err(call.status_of(&error)),
    }
}

/// The limit of a first attempt, with the memory for it if it is not short. It is only a guess, so it takes
/// nothing from the pool.
fn first_limit(query: &Query, budget: &Budget, limit_max: usize) -> (usize, Option<Reservation>) {
    let ops = if let Query::Txn { txn, .. } = query { txn.then.len().max(txn.otherwise.len()) } else { 1 };
    let expected = (ops * OP_BYTES).min(FIRST_BYTES_MAX).min(limit_max);
    if expected > SHORT_ANSWER_BYTES
        && let Some(reserved) = budget.try_reserve_spare(expected * MEMORY_PER_WEIGHT)
    {
        return (expected, Some(reserved));
    }
    (SHORT_ANSWER_BYTES, None)
}

fn with_limit(query: &Query, limit: usize) -> Query {
    let mut query = query.clone();
    if let Query::Range { bytes_max, .. }
    | Query::Txn { bytes_max, .. }
    | Query::LimitedLeaseKeys { bytes_max, .. } = &mut query
    {
        *bytes_max = limit;
    }
    query
}

/// Repeats a read whose attempt with `limit` was refused with this estimate of its size.
async fn repeat<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    query: &Query,
    consistency: Consistency,
    mut limit: usize,
    mut estimate: u64,
) -> Result<(Served<Answer>, Reservation), Status> {
    let limit_max = call.options().answer_bytes_max;
    while limit < limit_max {
        let expected = usize::try_from(estimate.saturating_add(estimate / 4)).unwrap_or(usize::MAX);
        let wanted = expected.max(limit * GROWTH).min(limit_max);
        // The estimate may be far too high, so the read does not wait for all of it.
        let least = expected.clamp(limit * GROWTH_MIN, limit * GROWTH).min(limit_max);
        // The highest limit needs an empty pool, which a busy node may never have. A lower one may be enough.
        let lower =
            Some(expected.max(limit + limit / 2)).filter(|lower| least == limit_max && *lower < least);
        let if_free = |limit: usize| Some((limit, try_reserve(call, limit * MEMORY_PER_WEIGHT)?));
        let mut reserved;
        (limit, reserved) = match if_free(wanted).or_else(|| if_free(lower?)) {
            Some(free) => free,
            None => (least, reserve(call, least * MEMORY_PER_WEIGHT).await?),
        };
        match call.read_long(with_limit(query, limit), consistency).await {
            Ok(served) => {
                reserved.shrink_to(served.value.weight() * MEMORY_PER_WEIGHT);
                return Ok((served, reserved));
            }
            Err(KeyspaceError::Refused(Refusal::AnswerTooLarge { bytes })) => estimate = bytes,
            Err(error) => return Err(call.status_of(&error)),
        }
    }
    call.scope.log_refusal(format!("the answer to a read exceeds this node's limit of {limit_max} bytes"));
    Err(error::of_refusal(Refusal::AnswerTooLarge { bytes: estimate }))
}

/// Reserves memory for the answer to a change, if it is large. The change has happened, so the answer is
/// dropped only if the client leaves far too many unread.
pub(super) fn reserve_for_change<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    weight: usize,
) -> Result<Option<Reservation>, Status> {
    if weight <= SHORT_ANSWER_BYTES {
        return Ok(None);
    }
    let bytes = weight * MEMORY_PER_WEIGHT;
    match try_reserve(call, bytes) {
        None if call.budget.is_overdrawn() => {
            call.scope.log_dropped_answer();
            Err(error::of_failure(&Failure::of(FailureKind::OutcomeUnknown)))
        }
        reserved => Ok(reserved.or_else(|| Some(call.budget.force_reserve(bytes)))),
    }
}

/// Reserves memory while a list of leases is read. The memory for leases limits its size, so this only
/// bounds the number of concurrent ones.
pub(super) async fn reserve_for_list<E: Env, S: Store>(call: &Call<'_, E, S>) -> Result<Reservation, Status> {
    reserve(call, call.options().answer_bytes_max / 2).await
}

/// Encodes an answer on another thread. That cannot be cancelled, so a task holds the memory.
pub(super) async fn offload<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    reserved: Reservation,
    encoding: impl FnOnce() -> Result<Bytes, Status> + Send + 'static,
) -> Result<(Bytes, Reservation), Status> {
    let ((sender, receiver), env) = (answer(), call.scope.env().clone());
    call.scope.env().spawn(async move { sender.send((env.offload(encoding).await, reserved)) });
    let (frame, reserved) = receiver.await.ok_or_else(Status::shutting_down)?;
    Ok((frame?, reserved))
}

/// Reserves memory for an answer if it is free now.
pub(super) fn try_reserve<E: Env, S: Store>(call: &Call<'_, E, S>, bytes: usize) -> Option<Reservation> {
    call.budget.try_reserve_spare(bytes).or_else(|| {
        let mut memory = allocation(call);
        memory.try_grow(bytes).then(|| call.budget.of_pool(memory))
    })
}

/// Waits for memory, at most as long as a stalled client can hold it.
pub(super) async fn reserve<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    bytes: usize,
) -> Result<Reservation, Status> {
    if let Some(reserved) = call.budget.try_reserve_spare(bytes) {
        return Ok(reserved);
    }
    let (scope, mut memory) = (call.scope, allocation(call));
    let late = async {
        scope.env().sleep(call.due_late().since(scope.env().now()).min(scope.limits().stall_timeout)).await;
        scope.log_refusal(
            "no memory for a large answer: clients do not read their answers, or ask for too many",
        );
        Err(error::too_many_requests())
    };
    let allocated = async {
        memory.grow(bytes).await;
        Ok(())
    };
    or(allocated, late).await?;
    Ok(call.budget.of_pool(memory))
}

fn allocation<E: Env, S: Store>(call: &Call<'_, E, S>) -> Allocation {
    call.scope.allocation(&call.scope.memory().answers, call.budget, &call.caller)
}

#[cfg(test)]
mod tests {
    use distribkv_state::mvcc::{Op, Range, Txn};

    use super::*;
    use crate::limits::budget::CoreBudget;

    fn txn(ranges: usize) -> Query {
        let then = vec![Op::Range(Range::default()); ranges];
        Query::Txn { txn: Txn { then, ..Txn::default() }, bytes_max: SHORT_ANSWER_BYTES }
    }

    #[test]
    fn a_long_txn_starts_with_a_higher_limit_while_memory_is_free() {
        let core = CoreBudget::new(4 << 20);
        let budget = core.connection(4 << 20);
        let first = |ranges, limit_max| {
            let (limit, _reserved) = first_limit(&txn(ranges), &budget, limit_max);
            (limit, core.reserved())
        };
        assert_eq!(first(32, usize::MAX), (SHORT_ANSWER_BYTES, 0));
        assert_eq!(first(100, usize::MAX), (100 << 10, 300 << 10));
        assert_eq!(first(100, 50 << 10), (50 << 10, 150 << 10));
        assert_eq!(first(10_000, usize::MAX), (FIRST_BYTES_MAX, 3 * FIRST_BYTES_MAX));
        let _requests = budget.force_reserve(2 << 20);
        assert_eq!(first(100, usize::MAX), (SHORT_ANSWER_BYTES, 2 << 20));
    }
}
