//! `KV/Wait`: a Get that begins when the leader reports that the key may have changed.
//!
//! Invariants:
//! - The answer comes from an ordinary linearizable read, with its check of the permission. A wake-up only
//!   decides its time.
//! - A waiting call holds no bytes in flight, and no place among the calls of its core. Woken calls take
//!   turns, so that they leave most of those places to others.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Revision, ShardId};
use distribkv_base::level::Level;
use distribkv_client::wire::v1;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Answered, Body, Consistency, Failure, FailureKind, Request};
use distribkv_shard::route::wait::Wake;
use distribkv_state::kv::{Query, QueryAnswer, ScanKeys};
use futures_lite::future::or;
use tokio::sync::Semaphore;

use super::convert::request::{self, Bounds, ShardRequest};
use super::{Service, call_checked, encode_answer, features, has_room, read_when_free};
use crate::access::{Caller, Freshness};
use crate::call::{Messages, Reply, long_calls};
use crate::grpc::{Code, RawMessage, ShardCall, Status, guard};
use crate::keyspace::Store;
use crate::limits::budget::Budget;
use crate::scope::{Scope, authorize};

/// The concurrent reads of a core's woken calls. Each shard has its own part, because it may lack a leader.
const READS_MAX: usize = 2048;
/// The most time before the deadline that is left for the last read.
const LAST_READ_TIME: Duration = Duration::from_secs(1);
/// The least time between two waits of a call, in case that they end without a change.
const ROUND_TIME_MIN: Duration = Duration::from_millis(20);

/// The turns of woken calls, by shard.
#[derive(Default)]
pub(super) struct ReadTurns(RefCell<BTreeMap<ShardId, Rc<Semaphore>>>);

impl ReadTurns {
    fn of(&self, shard: ShardId, shards: u32) -> Rc<Semaphore> {
        let new = || Semaphore::new(READS_MAX.div_ceil(shards as usize)).into();
        Rc::clone(self.0.borrow_mut().entry(shard).or_insert_with(new))
    }
}

pub(crate) async fn serve<E: Env, S: Store>(
    scope: &Scope<E, S>,
    service: &Service,
    budget: &Budget,
    caller: &Caller,
    (mut messages, mut reply): (Messages, Reply),
    deadline: Option<Instant>,
) {
    let (env, arrives_by) = (scope.env(), Some(scope.deadline(deadline)));
    let message =
        match guard(env, arrives_by, |context| reply.poll_gone(context), messages.single()).await.flatten() {
            Ok(message) => message,
            Err(error) => return reply.abort(scope, error),
        };
    // The metrics of latency must not count the wait.
    reply.timer_stop().set(Some(env.now()));
    let stopping = async {
        scope.closing().begun().await;
        Err(Status::shutting_down())
    };
    let answering = pin!(or(answer(scope, service, budget, caller, message, deadline), stopping));
    match guard(env, None, |context| reply.poll_gone(context), answering).await.flatten() {
        Ok(frame) => {
            if let Some(blocked) = reply.finish(&frame)
                && let Some(_reserved) = blocked.reserve(scope, budget, &frame)
            {
                Box::pin(blocked.send(scope, scope.deadline(None), frame)).await;
            }
        }
        Err(error) => reply.abort(scope, error),
    }
}

async fn answer<E: Env, S: Store>(
    scope: &Scope<E, S>,
    service: &Service,
    budget: &Budget,
    caller: &Caller,
    message: RawMessage,
    deadline: Option<Instant>,
) -> Result<Bytes, Status> {
    let (env, shards) = (scope.env(), scope.store().identity().shards);
    let (request, reserved) = message.decode::<v1::WaitRequest>()?;
    let _memory = long_calls::keep_wait(scope, caller, reserved)?;
    let (until, deadline) = times(scope, request.timeout_ms, deadline);
    let shard = read_of(&request, &Bounds { limits: scope.kv_limits(), shards })?.shard;
    // A slice would keep the whole input buffer of its connection.
    let (key, known) = (Bytes::copy_from_slice(&request.key), Revision(request.mod_revision));
    drop(request);
    let turns = service.read_turns.of(shard, shards);
    let waiting = Waiting { scope, budget, caller, shard, key, turns };
    Box::pin(waiting.admit(deadline.min(scope.deadline(None)))).await?;
    loop {
        let began = env.now();
        let over = async {
            env.sleep(until.since(began)).await;
            Wake::Changed
        };
        let wake = or(scope.store().wait_for_key(shard, waiting.key.clone(), known), over).await;
        if wake == Wake::Full {
            return Err(Status::overloaded("the shard's leader has no memory for more waits"));
        }
        let known = (env.now() < until).then_some(known);
        if let Some(frame) = Box::pin(waiting.read(wake, known, deadline.min(scope.deadline(None)))).await? {
            return Ok(frame);
        }
        env.sleep((began + ROUND_TIME_MIN).min(until).since(env.now())).await;
    }
}

/// Validates the read that answers a request.
pub(crate) fn read_of(wait: &v1::WaitRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    request::get(v1::GetRequest { key: wait.key.clone(), ..Default::default() }, bounds)
}

/// The end of the wait, and the deadline of the call.
fn times<E: Env, S: Store>(scope: &Scope<E, S>, millis: u64, given: Option<Instant>) -> (Instant, Instant) {
    let (now, limits) = (scope.env().now(), scope.limits());
    let timeout = Duration::from_millis(millis).min(limits.deadline_max);
    let deadline = given.unwrap_or(now + timeout + limits.deadline_default);
    let time = deadline.since(now);
    let longest = time - (time / 4).min(LAST_READ_TIME);
    (now + if millis == 0 { longest } else { timeout.min(longest) }, deadline)
}

struct Waiting<'a, E: Env, S: Store> {
    scope: &'a Scope<E, S>,
    budget: &'a Budget,
    caller: &'a Caller,
    shard: ShardId,
    key: Bytes,
    turns: Rc<Semaphore>,
}

impl<E: Env, S: Store> Waiting<'_, E, S> {
    async fn admit(&self, deadline: Instant) -> Result<(), Status> {
        let Self { scope, caller, .. } = *self;
        // Without this check, the time of a denial would reveal that of a change.
        let query = Query::Get { key: self.key.clone() };
        authorize(scope, caller, Freshness::Confirmed, deadline, |rights| rights.native_query(&query))
            .await?;
        if scope.store().level() >= Level::KEY_WAITS {
            return Ok(());
        }
        match features::has_level(scope, Level::KEY_WAITS, deadline).await {
            Some(true) => Ok(()),
            Some(false) => Err(Status::unimplemented("Wait needs a finalized cluster: see `kvctl status`")),
            None => Err(no_leader()),
        }
    }

    fn request(&self, query: Query) -> ShardRequest {
        let request = Request::Query { query, consistency: Consistency::Linearizable };
        ShardRequest { shard: self.shard, request }
    }

    /// Returns the encoded answer, or `None` if the key has the mod revision `known`.
    async fn read(
        &self,
        wake: Wake,
        known: Option<Revision>,
        deadline: Instant,
    ) -> Result<Option<Bytes>, Status> {
        let Self { scope, budget, .. } = *self;
        let turn = or(async { self.turns.acquire().await.ok() }, self.lacks_leader(deadline)).await;
        let turn = turn.ok_or_else(no_leader)?;
        // Most keys have not changed with their leader, so this reads no value. If this node is cut off, its
        // client has to learn that soon.
        if wake == Wake::Lost && known.is_some() {
            let head = Query::Ttl { key: self.key.clone(), part: ScanKeys::KeysOnly };
            let soon = scope.env().now() + scope.options().etcd.election_timeout;
            if mod_revision_of(&self.call(head, deadline.min(soon)).await?) == known {
                return Ok(None);
            }
        }
        let get = Query::Get { key: self.key.clone() };
        let answered = self.call(get.clone(), deadline).await?;
        // A client that does not read must not delay the others.
        drop(turn);
        if known.is_some() && mod_revision_of(&answered) == known {
            return Ok(None);
        }
        if has_room(scope, budget, &answered)? {
            return encode_answer(scope, ShardCall::Get, answered).map(Some);
        }
        let bytes = answered.weight();
        drop(answered);
        let (answered, _reserved) = read_when_free(scope, budget, self.request(get), bytes, deadline).await?;
        encode_answer(scope, ShardCall::Get, answered).map(Some)
    }

    /// Ends at the deadline, or after an election timeout if the shard has no known leader then.
    async fn lacks_leader<T>(&self, deadline: Instant) -> Option<T> {
        let (env, election) = (self.scope.env(), self.scope.options().etcd.election_timeout);
        loop {
            env.sleep(election.min(deadline.since(env.now()))).await;
            if env.now() >= deadline || self.scope.store().leader(self.shard).leader.is_none() {
                return None;
            }
        }
    }

    async fn call(&self, query: Query, deadline: Instant) -> Result<Answered, Status> {
        match call_checked(self.scope, self.budget, self.caller, self.request(query), deadline).await {
            // It need not be the client's deadline.
            Err(status) if status.code() == Code::DeadlineExceeded => Err(no_leader()),
            outcome => outcome,
        }
    }
}

fn mod_revision_of(answered: &Answered) -> Option<Revision> {
    let Body::Query(QueryAnswer::Get(kv) | QueryAnswer::Ttl { kv, .. }) = &answered.body else { return None };
    Some(kv.as_ref().map_or(Revision(0), |kv| kv.mod_revision))
}

fn no_leader() -> Status {
    Status::of_failure(&Failure::of(FailureKind::NoLeader))
}
