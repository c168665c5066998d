//! The native API, health checks and reflection: from a received message to an encoded answer.
//!
//! [`answer_unary`] serves the unary methods. Each streaming method has its own module. The services access
//! HTTP/2 only through [`Messages`](crate::call::Messages) and [`Reply`](crate::call::Reply).

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use distribkv_base::ids::{ClusterId, ShardId};
use distribkv_env::occupancy::Occupancy;
use distribkv_env::stages::Stage;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Answered, Body, Consistency, Failure, FailureKind, Request};
use distribkv_state::kv::{self, Query};
use futures_lite::future::or;
use prost::Message;

use crate::access::{AccessError, Caller, Freshness, PolicyStore, check_request};
use crate::grpc::method::Services;
use crate::grpc::{RawMessage, ShardCall, Status, Unary, frame};
use crate::keyspace::Store;
use crate::limits::budget::{Budget, Reservation};
use crate::members::{CatalogStore, wait_for_client_ids};
use crate::scope::{Scope, authorize, read_with_check};
use convert::answer;
use convert::request::{self, Bounds, ShardRequest};
use reflection::Reflection;

mod archivers;
pub(crate) mod batch;
pub(crate) mod convert;
mod check_stop;
mod cluster;
pub(crate) mod exchange;
mod features;
pub(super) mod health;
pub(super) mod maintenance;
mod keyspaces;
mod log_archive;
mod members;
mod mirror;
pub(super) mod pipeline;
mod placement;
pub(super) mod reflection;
pub(super) mod scan;
mod session_ends;
mod settings;
pub(crate) mod shard_batch;
pub(crate) mod wait;

/// Answers to reads up to this size are sent even if the limits of bytes in flight are reached.
const ANSWER_BYTES_SHORT: usize = 16 << 10;

/// The state of the native API for one keyspace on one core.
pub(crate) struct Service {
    reflection: Rc<Reflection>,
    /// The running backups. Only the keyspace `etcd` has backups.
    backups: Occupancy,
    /// One report of an archiver is stored at a time.
    archiver_turn: tokio::sync::Mutex<()>,
    read_turns: wait::ReadTurns,
}

impl Service {
    pub(crate) fn new(services: Services) -> Self {
        Self::with(Rc::new(Reflection::new(services)))
    }

    /// The service of a created keyspace on the same core.
    pub(crate) fn sibling(&self) -> Self {
        Self::with(Rc::clone(&self.reflection))
    }

    fn with(reflection: Rc<Reflection>) -> Self {
        Self {
            reflection,
            backups: Occupancy::default(),
            archiver_turn: tokio::sync::Mutex::default(),
            read_turns: wait::ReadTurns::default(),
        }
    }
}

/// A unary call that concerns the cluster, and no shard. Each module adds its methods.
struct UnaryCall<'a, E: Env, S: Store> {
    scope: &'a Scope<E, S>,
    service: &'a Service,
    caller: &'a Caller,
    deadline: Instant,
}

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    fn require_root(&self) -> Result<(), AccessError> {
        self.scope.access().check(self.caller, |rights| rights.root())
    }

    /// The request may arrive long after the check of its headers.
    async fn require_operator(&self) -> Result<(), Status> {
        authorize(self.scope, self.caller, Freshness::Confirmed, self.deadline, |rights| rights.root()).await
    }

    async fn wait_for_client_ids(&self) -> Result<(), Status> {
        let known = wait_for_client_ids(self.scope.env(), self.scope.store(), self.deadline).await;
        known.map_err(|failure| Status::of_failure(&failure))
    }

    fn catalogs(&self) -> CatalogStore<'_, E, S> {
        CatalogStore::new(self.scope.env(), self.scope.store(), self.deadline)
    }

    fn policies(&self) -> PolicyStore<'_, E, S> {
        PolicyStore::new(self.scope.env(), self.scope.store(), self.scope.access().node(), self.deadline)
    }

    fn encode(&self, message: &impl Message) -> Result<Bytes, Status> {
        encode(self.scope, message)
    }
}

/// Serves a unary call.
pub(super) async fn answer_unary<E: Env, S: Store>(
    scope: &Scope<E, S>,
    service: &Service,
    budget: &Budget,
    caller: &Caller,
    method: Unary,
    message: RawMessage,
    deadline: Instant,
) -> Result<Bytes, Status> {
    let unary = UnaryCall { scope, service, caller, deadline };
    match method {
        Unary::Shard(call) => {
            let (pending, _reserved) = send_to_shard(scope, budget, caller, call, message, deadline)?;
            let mut outcome = pending.answer.await;
            if let Ok(Answered { body: Body::Command(kv::Answer::SessionOpened { session, .. }), .. }) =
                &mut outcome
            {
                session_ends::bind(scope, caller, session, deadline).await?;
            }
            match answer(scope, budget, call, outcome)? {
                Answer::Frame(frame) => Ok(frame),
                Answer::NoRoom(bytes) => {
                    let retry = Retry { call, read: pending.read, bytes, deadline };
                    Box::pin(retry.when_free(scope, budget)).await.map(|(frame, _reserved)| frame)
                }
            }
        }
        Unary::Batch => scope.data_service(|| batch::answer(scope, budget, caller, message, deadline)).await,
        Unary::ShardBatch => {
            scope.data_service(|| shard_batch::answer(scope, budget, caller, message, deadline)).await
        }
        Unary::ClusterStatus => scope.data_service(|| unary.status(message)).await,
        Unary::ClusterGroups => unary.groups(message).await,
        Unary::ClusterIdentify => unary.identify(message),
        Unary::ClusterShards => unary.shards(message).await,
        Unary::ClusterProblems => scope.data_service(|| unary.problems(message)).await,
        Unary::ClusterMembers => scope.data_service(|| unary.list_members(message)).await,
        Unary::ClusterArchivers => scope.data_service(|| unary.list_archivers(message)).await,
        Unary::ClusterFeatures => scope.data_service(|| unary.features(message)).await,
        Unary::Finalize => scope.data_service(|| unary.finalize(message)).await,
        Unary::ReportArchiver => scope.data_service(|| unary.report_archiver(message)).await,
        Unary::ReportArchiverDetails => scope.data_service(|| unary.report_archiver_details(message)).await,
        Unary::ClusterArchiverDetails => scope.data_service(|| unary.list_archiver_details(message)).await,
        Unary::ForgetArchiver => scope.data_service(|| unary.forget_archiver(message)).await,
        Unary::ChangeMembers => scope.data_service(|| unary.change_members(message)).await,
        Unary::ClusterPlacement => scope.data_service(|| unary.placement(message)).await,
        Unary::ChangePlacement => scope.data_service(|| unary.change_placement(message)).await,
        Unary::PreviewMembers => scope.data_service(|| unary.preview_members(message)).await,
        Unary::CancelRemoval => scope.data_service(|| unary.cancel_removal(message)).await,
        Unary::CheckStop => scope.data_service(|| unary.check_stop(message)).await,
        Unary::LogPositions => scope.data_service(|| unary.log_positions(message)).await,
        Unary::ReadLog => scope.data_service(|| unary.read_log(message, budget)).await,
        Unary::HoldLog => scope.data_service(|| unary.hold_log(message)).await,
        Unary::ListKeyspaces => scope.data_service(|| unary.list_keyspaces(message)).await,
        Unary::ChangeKeyspace => scope.data_service(|| unary.change_keyspace(message)).await,
        Unary::ImportKeys => scope.data_service(|| unary.import_keys(message)).await,
        Unary::SetCertificate => scope.data_service(|| unary.set_certificate(message)).await,
        Unary::SetRateLimits => scope.data_service(|| unary.set_rate_limits(message)).await,
        Unary::ListRateLimits => unary.list_rate_limits(message),
        Unary::Mirror => scope.data_service(|| unary.mirror(message)).await,
        Unary::ExportAccounts => scope.data_service(|| unary.export_accounts(message)).await,
        Unary::ExportSettings => scope.data_service(|| unary.export_settings(message)).await,
        Unary::Snapshot => {
            unary.require_root()?; // The request may arrive long after the check of its headers.
            scope.data_service(|| unary.snapshot(message)).await
        }
        Unary::HealthCheck => health::check(scope, message),
        Unary::HealthList => health::list(scope, message),
    }
}

/// A request on its way to its shard.
pub(super) struct PendingCall<S: Store> {
    pub(super) answer: Answering<S>,
    /// A copy of the request if it is a read, which may be repeated.
    pub(super) read: Option<Read>,
}

/// The future of a shard's answer.
pub(super) enum Answering<S: Store> {
    /// Access control is off, and the request was sent at once.
    Sent(S::Answering),
    /// The request is sent after its check, which may wait for the policy.
    Checked(Pin<Box<dyn Future<Output = Result<Answered, Status>>>>),
}

impl<S: Store> Future for Answering<S> {
    type Output = Result<Answered, Status>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Sent(answer) => {
                Pin::new(answer).poll(context).map_err(|failure| Status::of_failure(&failure))
            }
            Self::Checked(answer) => answer.as_mut().poll(context),
        }
    }
}

/// A read of one shard.
pub(super) struct Read {
    shard: ShardId,
    query: Query,
    consistency: Consistency,
}

/// Decodes and validates a message, and sends the request to its shard. The bytes of the message stay in
/// flight until the reservation is dropped.
pub(super) fn send_to_shard<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    caller: &Caller,
    call: ShardCall,
    message: RawMessage,
    deadline: Instant,
) -> Result<(PendingCall<S>, Reservation), Status> {
    let decoded = scope.store().stages().sample(
        Stage::Decode,
        || scope.env().now(),
        || decode_request(scope, call, message),
    );
    let (ShardRequest { shard, request }, reserved) = decoded?;
    let read = match &request {
        Request::Query { query, consistency } => {
            Some(Read { shard, query: query.clone(), consistency: *consistency })
        }
        Request::Command(_)
        | Request::Transfer { .. }
        | Request::Ordered(_)
        | Request::Members
        | Request::Log(_)
        | Request::Witnessed(_) => None,
    };
    // Without a check, nothing can wait before the shard, so the call needs no boxed future.
    let is_unchecked = scope.access().is_off_for(caller) && !scope.depends_on_catalog();
    let answer = if is_unchecked && !session_ends::depends_on_epoch(scope, &request) {
        Answering::Sent(scope.store().call(shard, request, deadline))
    } else {
        let (scope, budget, caller) = (scope.clone(), budget.clone(), caller.clone());
        Answering::Checked(Box::pin(async move {
            call_checked(&scope, &budget, &caller, ShardRequest { shard, request }, deadline).await
        }))
    };
    Ok((PendingCall { answer, read }, reserved))
}

/// Calls a shard, if a fresh policy permits that.
async fn call_checked<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    caller: &Caller,
    ShardRequest { shard, mut request }: ShardRequest,
    deadline: Instant,
) -> Result<Answered, Status> {
    let access = scope.access();
    let freshness = access.freshness_of(caller, &request);
    let send = |request| async move {
        scope.store().call(shard, request, deadline).await.map_err(|failure| Status::of_failure(&failure))
    };
    if let Request::Query { query, consistency } = &request
        && access.may_read_early(caller, *consistency, |rights| rights.native_query(query))
    {
        let check = authorize(scope, caller, freshness, deadline, |rights| rights.native_query(query));
        let hold = |answered: &Answered| budget.try_reserve_spare(answered.weight());
        return read_with_check(check, || send(request.clone()), hold).await;
    }
    authorize(scope, caller, freshness, deadline, |it| check_request(caller, it, &mut request)).await?;
    session_ends::call(scope, shard, request, deadline).await.map_err(|failure| Status::of_failure(&failure))
}

/// Decodes and validates a message.
fn decode_request<E: Env, S: Store>(
    scope: &Scope<E, S>,
    call: ShardCall,
    message: RawMessage,
) -> Result<(ShardRequest, Reservation), Status> {
    match call {
        ShardCall::Get => decode(scope, message, request::get),
        ShardCall::Put => decode(scope, message, request::put),
        ShardCall::Append => decode(scope, message, request::append),
        ShardCall::Delete => decode(scope, message, request::delete),
        ShardCall::Txn => decode(scope, message, request::txn),
        ShardCall::SessionOpen => decode(scope, message, request::open),
        ShardCall::SessionKeepAlive => decode(scope, message, request::keep_alive),
        ShardCall::SessionClose => decode(scope, message, request::close),
        ShardCall::TransferLeadership => decode(scope, message, request::transfer),
    }
}

/// The encoded answer of a shard.
pub(super) enum Answer {
    /// The encoded message with its prefix.
    Frame(Bytes),
    /// A long answer to a read was dropped, because this number of bytes exceeds a limit.
    NoRoom(usize),
}

/// Encodes the answer of a shard.
///
/// A small read can return megabytes, which the client may not read. Therefore a long answer to a read is
/// dropped if the bytes in flight would exceed a limit. The read is repeated when there is room
/// ([`Retry`]). A long answer to a write is dropped only far beyond the limits, and leaves the outcome
/// unknown.
pub(super) fn answer<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    call: ShardCall,
    outcome: Result<Answered, Status>,
) -> Result<Answer, Status> {
    let answered = outcome?;
    if !has_room(scope, budget, &answered)? {
        return Ok(Answer::NoRoom(answered.weight()));
    }
    encode_answer(scope, call, answered).map(Answer::Frame)
}

/// Whether an answer may be sent. Otherwise a read has to be repeated, and a write fails.
fn has_room<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    answered: &Answered,
) -> Result<bool, Status> {
    let is_long_read = matches!(answered.body, Body::Query(_)) && answered.weight() > ANSWER_BYTES_SHORT;
    if is_long_read && budget.try_reserve(answered.weight()).is_none() {
        return Ok(false);
    }
    if budget.is_overdrawn() && answered.weight() > ANSWER_BYTES_SHORT {
        scope.log_dropped_answer();
        return Err(Status::of_failure(&Failure::of(FailureKind::OutcomeUnknown)));
    }
    Ok(true)
}

fn encode_answer<E: Env, S: Store>(
    scope: &Scope<E, S>,
    call: ShardCall,
    answered: Answered,
) -> Result<Bytes, Status> {
    let cluster = scope.store().identity().cluster;
    let encode = || answer_message(call, cluster, answered, scope.limits().message_bytes_max);
    scope.store().stages().sample(Stage::Encode, || scope.env().now(), encode)
}

/// A read whose answer was dropped.
pub(super) struct Retry {
    pub(super) call: ShardCall,
    pub(super) read: Option<Read>,
    /// The size of the dropped answer.
    pub(super) bytes: usize,
    pub(super) deadline: Instant,
}

impl Retry {
    /// Waits for room, asks the shard again, and returns the encoded answer with the bytes that it holds.
    pub(super) async fn when_free<E: Env, S: Store>(
        self,
        scope: &Scope<E, S>,
        budget: &Budget,
    ) -> Result<(Bytes, Reservation), Status> {
        let Read { shard, query, consistency } = self.read.expect("only answers to reads are dropped");
        let read = ShardRequest { shard, request: Request::Query { query, consistency } };
        let (answered, reserved) = read_when_free(scope, budget, read, self.bytes, self.deadline).await?;
        Ok((encode_answer(scope, self.call, answered)?, reserved))
    }
}

/// Waits for room for an answer, until a deadline.
async fn reserve_answer(
    env: &impl Env,
    budget: &Budget,
    bytes: usize,
    deadline: Instant,
) -> Result<Reservation, Status> {
    let late = async {
        env.sleep(deadline.since(env.now())).await;
        Err(Status::no_room_for_answer())
    };
    or(async { Ok(budget.reserve_when_free(bytes).await) }, late).await
}

/// Repeats a read whose answer had this size, as soon as there is room for it.
async fn read_when_free<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    ShardRequest { shard, request }: ShardRequest,
    mut bytes: usize,
    deadline: Instant,
) -> Result<(Answered, Reservation), Status> {
    loop {
        let mut reserved = reserve_answer(scope.env(), budget, bytes, deadline).await?;
        let answered = scope.store().call(shard, request.clone(), deadline).await;
        let answered = answered.map_err(|failure| Status::of_failure(&failure))?;
        let grown = answered.weight().saturating_sub(bytes);
        if grown == 0 || reserved.try_grow(grown) {
            return Ok((answered, reserved));
        }
        bytes = answered.weight();
    }
}

/// Encodes an answer with its prefix. Does not need an edge.
pub(super) fn answer_message(
    call: ShardCall,
    cluster: ClusterId,
    answered: Answered,
    bytes_max: usize,
) -> Result<Bytes, Status> {
    match call {
        ShardCall::Get => frame::encode(&answer::get(cluster, answered)?, bytes_max),
        ShardCall::Put => frame::encode(&answer::put(cluster, answered)?, bytes_max),
        ShardCall::Append => frame::encode(&answer::append(cluster, answered)?, bytes_max),
        ShardCall::Delete => frame::encode(&answer::delete(cluster, answered)?, bytes_max),
        ShardCall::Txn => frame::encode(&answer::txn(cluster, answered)?, bytes_max),
        ShardCall::SessionOpen => frame::encode(&answer::opened(cluster, answered)?, bytes_max),
        ShardCall::SessionKeepAlive => frame::encode(&answer::kept_alive(cluster, answered)?, bytes_max),
        ShardCall::SessionClose => frame::encode(&answer::closed(cluster, answered)?, bytes_max),
        ShardCall::TransferLeadership => frame::encode(&answer::transferred(cluster, answered)?, bytes_max),
    }
}

/// Decodes a message, and converts it to a request.
fn decode<E: Env, S: Store, M: Message + Default + 'static>(
    scope: &Scope<E, S>,
    message: RawMessage,
    convert: impl FnOnce(M, &Bounds<'_>) -> Result<ShardRequest, Status>,
) -> Result<(ShardRequest, Reservation), Status> {
    let (message, reserved) = message.decode::<M>()?;
    let bounds = Bounds { limits: scope.kv_limits(), shards: scope.store().identity().shards };
    Ok((convert(message, &bounds)?, reserved))
}

fn encode<E: Env, S: Store>(scope: &Scope<E, S>, message: &impl Message) -> Result<Bytes, Status> {
    frame::encode(message, scope.limits().message_bytes_max)
}
