//! Reads whose answers need a reservation of memory.
//!
//! The size of an answer is unknown before the read. So the first attempt has a small limit. If the answer
//! exceeds it, memory is reserved and the read is repeated with a higher limit.
//!
//! The memory comes from the spare half of the connection's bytes in flight, or else from a budget that the
//! core has only for this purpose. So large answers never take the room of requests, and a client that does
//! not read its answers cannot block the medium-sized answers of other connections.
//!
//! Invariant: a read holds no memory for its answer while it waits for more, so reads cannot deadlock.

use futures_lite::future::or;

use super::call::Call;
use super::error;
use super::request::SHORT_ANSWER_BYTES;
use crate::edge::budget::Reservation;
use crate::edge::keyspace::{KeyspaceError, Served};
use crate::edge::status::Status;
use crate::edge::store::Store;
use crate::env::Env;
use crate::env::signal::answer;
use crate::mvcc::{Answer, Query, Refusal};
use crate::route::call::Consistency;

/// The least factor between the limits of two attempts. It bounds the work of the failed ones.
const GROWTH: usize = 4;

/// Repeats a Range or a Txn whose first attempt was refused with this estimate of its size.
pub(super) async fn repeat<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    mut query: Query,
    consistency: Consistency,
    mut estimate: u64,
) -> Result<(Served<Answer>, Reservation), Status> {
    let limit_max = call.options().answer_bytes_max;
    let mut limit = SHORT_ANSWER_BYTES;
    let due = call.due_late();
    while limit < limit_max {
        let expected = usize::try_from(estimate.saturating_add(estimate / 4)).unwrap_or(usize::MAX);
        limit = expected.max(limit * GROWTH).min(limit_max);
        let reserved = reserve(call, limit).await?;
        if let Query::Range { bytes_max, .. } | Query::Txn { bytes_max, .. } = &mut query {
            *bytes_max = limit;
        }
        // The replica builds the answer even if the client cancels the call, so a task holds the memory.
        let (sender, receiver) = answer();
        let (keyspace, query) = (call.edge.keyspace().clone(), query.clone());
        call.edge
            .env()
            .spawn(async move { sender.send((keyspace.read(query, consistency, due).await, reserved)) });
        let (outcome, mut reserved) = receiver.await.ok_or_else(Status::shutting_down)?;
        match outcome {
            Ok(served) => {
                reserved.shrink_to(served.value.weight());
                return Ok((served, reserved));
            }
            Err(KeyspaceError::Refused(Refusal::AnswerTooLarge { bytes })) => estimate = bytes,
            Err(error) => return Err(call.status_of(&error)),
        }
    }
    Err(error::of_refusal(Refusal::AnswerTooLarge { bytes: estimate }))
}

/// Reserves memory for an answer if it is free now.
pub(super) fn try_reserve<E: Env, S: Store>(call: &Call<'_, E, S>, bytes: usize) -> Option<Reservation> {
    call.budget.try_reserve_spare(bytes).or_else(|| call.edge.inner.large_answers.try_reserve(bytes))
}

/// Waits for memory, at most as long as a stalled client can hold it.
async fn reserve<E: Env, S: Store>(call: &Call<'_, E, S>, bytes: usize) -> Result<Reservation, Status> {
    if let Some(reserved) = try_reserve(call, bytes) {
        return Ok(reserved);
    }
    let edge = call.edge;
    let late = async {
        edge.env().sleep(call.due_late().since(edge.env().now()).min(edge.limits().stall_timeout)).await;
        Err(error::too_many_requests())
    };
    or(async { Ok(edge.inner.large_answers.reserve_when_free(bytes).await) }, late).await
}
