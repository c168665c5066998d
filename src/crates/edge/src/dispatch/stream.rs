//! The start and the task of a stream: checks its headers, reads its request and sends the answer. The task
//! ends when the client cancels the call. The connection's task serves most calls to a shard itself (see
//! `calls`).
//!
//! The tasks of unary calls are small, because a task is moved several times before it runs. The state of
//! rarer and larger kinds of streams is boxed.
//!
//! Invariants:
//! - Every stream ends with a gRPC status, an HTTP error or a reset, whatever the client sends.
//! - A unary call has a deadline, either the client's or the default. A streaming call has only the
//!   client's deadline and the stall timeout of its answer.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::sentences::WHOLE_CLUSTER;
use distribkv_client::wire::v1::Reason;
use distribkv_env::{Env, Instant};
use futures_lite::future::or;

use super::Dispatcher;
use crate::access::audit::Topic;
use crate::access::{self, AccessError, Caller};
use crate::call::{Messages, Reply, long_calls};
use crate::etcd::call::{Call, Requires};
use crate::etcd::{self, refused_watch};
use crate::grpc::frame::{Deframer, Encoding};
use crate::grpc::metadata::{self as grpc_metadata, HeaderError};
use crate::grpc::method::Services;
use crate::grpc::{
    AuthCall, Code, EtcdMethod, Guarded, Inlet, Method, Outlet, Status, Unary, etcd_error, guard,
};
use crate::http2::RequestFields;
use crate::keyspace::Store;
use crate::limits::budget::{Budget, TaskMemory};
use crate::limits::meter::CallMeter;
use crate::native::{self, Retry};
use crate::scope::counters::CounterIndex;
use crate::scope::{self, Scope};

/// The time that a rejected stream waits for the end of its request.
pub(crate) const REQUEST_END_TIMEOUT: Duration = Duration::from_millis(100);

/// A new stream.
pub(crate) struct Incoming<'a> {
    pub(crate) headers: &'a RequestFields,
    pub(crate) caller: Caller,
    pub(crate) body: Inlet,
    pub(crate) sender: Outlet,
}

/// A stream with valid headers.
#[allow(clippy::large_enum_variant, reason = "the large variant is the usual one")]
pub(crate) enum Opened {
    Admitted(Accepted),
    /// The check of its credentials has to wait for the access policy.
    Waiting(Box<Unchecked>),
}

impl Opened {
    /// Whether it is an admitted call of the etcd API.
    pub(crate) fn is_for_etcd(&self) -> bool {
        matches!(self, Self::Admitted(Accepted { method: Method::Etcd(_), .. }))
    }

    /// Reserves the memory of its task, or else refuses the call. A task takes that memory before it first
    /// runs, and while its credentials wait for their check.
    pub(crate) fn with_task<E: Env, S: Store>(
        self,
        scope: &Scope<E, S>,
        budget: &Budget,
    ) -> Option<(Self, TaskMemory)> {
        let caller = match &self {
            Self::Admitted(accepted) => &accepted.caller,
            Self::Waiting(unchecked) => &unchecked.caller,
        };
        if let Some(task) = scope.try_start_task(budget, caller) {
            return Some((self, task));
        }
        let reply = match self {
            Self::Admitted(accepted) => accepted.reply,
            Self::Waiting(unchecked) => unchecked.reply,
        };
        reply.fail(scope, &Status::too_many_bytes_in_flight());
        None
    }
}

/// A stream whose credentials are not checked yet. Its request is not read.
pub(crate) struct Unchecked {
    method: Method,
    body: Inlet,
    encoding: Encoding,
    reply: Reply,
    deadline: Option<Instant>,
    requires: Requires,
    caller: Caller,
}

impl Unchecked {
    fn admitted<E: Env, S: Store>(self, scope: &Scope<E, S>, budget: &Budget) -> Accepted {
        let Self { method, body, encoding, reply, deadline, requires, caller } = self;
        let mut deframer = Deframer::new(budget.clone(), scope.limits().message_bytes_max, encoding);
        if let Method::Etcd(_) = method {
            budget.widen();
            deframer.set_limit(scope.options().etcd.message_bytes_max(), etcd_error::message_too_large);
        } else if matches!(method, Method::Unary(Unary::ImportKeys | Unary::Mirror)) {
            budget.widen();
            deframer.set_limit(scope.options().etcd.import_bytes_max(), etcd_error::message_too_large);
        } else if method == Method::Exchange {
            deframer.may_overdraw = true;
        }
        let meter = scope.tenant().map(|it| Rc::clone(&it.meter));
        let messages = Messages::new(body, deframer, reply.audit(), meter);
        Accepted { method, messages, reply, deadline, requires, caller }
    }
}

/// A stream whose caller may use its method.
pub(crate) struct Accepted {
    pub(crate) method: Method,
    pub(crate) messages: Messages,
    pub(crate) reply: Reply,
    /// The client's deadline, if set.
    pub(crate) deadline: Option<Instant>,
    requires: Requires,
    pub(crate) caller: Caller,
}

/// The most entries of a [`MethodCache`].
const CACHED_METHODS_MAX: usize = 8;

/// The latest methods of a connection, with the positions of their counters. If a client calls a method
/// again, its path is usually an index into the HPACK table, which decodes to the same `Rc`. Comparing
/// pointers or texts is faster than parsing the path.
#[derive(Default)]
pub(crate) struct MethodCache(Vec<(Rc<str>, (Method, CounterIndex))>);

impl MethodCache {
    fn of(&mut self, path: Option<&Rc<str>>, services: Services) -> Option<(Method, CounterIndex)> {
        let path = path?;
        if let Some((_, found)) = self.0.iter().find(|(cached, _)| Rc::ptr_eq(cached, path) || cached == path)
        {
            return Some(*found);
        }
        let found = (Method::of_path(path, services)?, CounterIndex::of_path(path)?);
        self.0.truncate(CACHED_METHODS_MAX - 1);
        self.0.insert(0, (Rc::clone(path), found));
        Some(found)
    }
}

/// A stream that is rejected because of its headers.
pub(crate) struct Rejection {
    body: Inlet,
    reply: Reply,
    error: HeaderError,
}

impl Rejection {
    /// For a call on a connection that serves no gRPC. Clients try another endpoint after this status.
    pub(crate) fn unserved<E: Env, S: Store>(
        scope: &Scope<E, S>,
        incoming: Incoming<'_>,
        reason: &str,
    ) -> Box<Self> {
        let checked = grpc_metadata::check(incoming.headers, scope.limits().header_list_bytes_max);
        let error =
            checked.err().unwrap_or_else(|| HeaderError::Grpc(etcd_error::etcd(Code::Unavailable, reason)));
        let reply = Reply::new(incoming.sender, scope.counters().reject());
        Box::new(Self { body: incoming.body, reply, error })
    }

    /// Discards the request's body. Ready when the client has ended its request, because proxies turn an
    /// earlier answer into CANCELLED.
    pub(crate) fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while let Some(Ok(_)) = ready!(self.body.poll_data(context)) {}
        Poll::Ready(())
    }

    /// Waits for the end of the request for a short time. The client of a streaming call may wait for the
    /// answer before it sends anything.
    pub(crate) async fn wait_for_end(&mut self, env: &impl Env) {
        or(poll_fn(|context| self.poll_end(context)), env.sleep(REQUEST_END_TIMEOUT)).await;
    }

    /// Sends the error.
    pub(crate) fn answer<E: Env, S: Store>(self, scope: &Scope<E, S>) {
        match self.error {
            HeaderError::Http(status) => self.reply.http(status),
            HeaderError::Grpc(status) => self.reply.fail(scope, &status),
        }
    }
}

/// Checks the headers of a new stream.
pub(crate) fn accept<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    methods: &mut MethodCache,
    Incoming { headers, caller, body, sender }: Incoming<'_>,
) -> Result<Opened, Box<Rejection>> {
    let (found, counters) = (methods.of(headers.path.as_ref(), scope.options().services), scope.counters());
    // The timer and the audit entry begin before any check, so that they also record a refusal.
    let timer = match found {
        Some((method, counter)) if headers.is_post == Some(true) && headers.is_grpc == Some(true) => {
            let mut timer = counters.start(counter);
            timer.meter = scope.tenant().map(|tenant| CallMeter::new(&tenant.meter));
            if let (Some(topic), Some(path)) = (Topic::of(method), &headers.path) {
                timer.audit = Some(scope.auditor().call(topic, method, path, &caller));
            }
            timer
        }
        _ => counters.reject(),
    };
    let reply = Reply::new(sender, timer);
    match check(scope, found.map(|(method, _)| method), headers) {
        Ok((method, deadline, encoding)) => {
            let requires = Requires {
                leader: headers.requires_leader,
                root_login: headers.requires_root_login,
                forwarding: headers.requires_forwarding,
            };
            let stream = Unchecked { method, body, encoding, reply, deadline, requires, caller };
            // Most calls pass with the policy and the catalog that the node has. Any other call waits in a
            // task, and its request stays unread, so a client without a login takes no memory for it.
            let is_settled = scope::first_freshness(scope, method).is_none();
            Ok(match is_settled && scope.access().admits_at_once(&stream.caller, method) {
                true => Opened::Admitted(stream.admitted(scope, budget)),
                false => Opened::Waiting(Box::new(stream)),
            })
        }
        Err(error) => Err(Box::new(Rejection { body, reply, error })),
    }
}

/// Returns the method, the client's deadline and the compression of the messages.
fn check<E: Env, S: Store>(
    scope: &Scope<E, S>,
    method: Option<Method>,
    fields: &RequestFields,
) -> Result<(Method, Option<Instant>, Encoding), HeaderError> {
    let limits = scope.limits();
    let (mut timeout, encoding) = grpc_metadata::check(fields, limits.header_list_bytes_max)?;
    let Some(method) = method else {
        return Err(HeaderError::Grpc(unknown_method(fields.path.as_deref().unwrap_or_default())));
    };
    if scope.is_selection_outdated() {
        return Err(HeaderError::Grpc(etcd_error::selection_outdated()));
    }
    if fields.instance.is_some_and(|wanted| scope.store().instance().is_none_or(|own| own.id != wanted)) {
        // A wiped cluster repeats its session ids, and a proxy hides that from its clients.
        let text = "distribkv-instance is not that of this node: call Cluster.Identify again";
        let reason = scope.store().instance().map_or(Reason::NoLeader, |_| Reason::SessionExpired);
        return Err(HeaderError::Grpc(Status::new(Code::Unavailable, reason, text)));
    }
    if let Some(tenant) = scope.tenant() {
        tenant.meter.work.borrow_mut().calls += 1;
        if !method.is_for_any_keyspace() {
            // The caller has not logged in yet, so the text omits the name of the keyspace.
            let text = format!("{WHOLE_CLUSTER}, but this connection only one keyspace; name the keyspace");
            return Err(HeaderError::Grpc(etcd_error::etcd(Code::PermissionDenied, &text)));
        }
    }
    if timeout.is_some_and(|timeout| timeout.is_zero()) {
        return Err(HeaderError::Grpc(Status::deadline_exceeded()));
    }
    if let Method::Etcd(call) = method {
        // A Go client logs in with the metadata of the watch that it resumes, and gives up if that fails.
        let is_login = matches!(call, EtcdMethod::Auth(AuthCall::Authenticate));
        if fields.requires_leader && !is_login && scope.keyspace().leader().leader.is_none() {
            let is_starting = scope.store().awaits_first_leader(scope.keyspace().group());
            let status = if is_starting { etcd_error::starting(call) } else { etcd_error::no_leader() };
            return Err(HeaderError::Grpc(status));
        }
        // Watches, keep-alives and locks may last for days. The client enforces such a deadline itself.
        timeout = timeout.filter(|timeout| *timeout <= limits.deadline_max);
    }
    let deadline = timeout.map(|timeout| scope.env().now() + timeout.min(limits.deadline_max));
    Ok((method, deadline, encoding))
}

fn unknown_method(path: &str) -> Status {
    Status::unimplemented(match path.strip_prefix("/etcdserverpb.").and_then(|rest| rest.split_once('/')) {
        Some((service, name)) => format!("unknown method {name} for service etcdserverpb.{service}"),
        None => format!("unknown method {path}"),
    })
}

fn denial(method: Method, error: AccessError) -> Status {
    if let Method::Etcd(_) = method { access::etcd_error::of_access(error) } else { error.into() }
}

/// Checks a stream that has to wait for the access policy. `None`: the stream has ended.
pub(crate) async fn admit_late<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    mut stream: Unchecked,
) -> Option<Accepted> {
    let library = stream.reply.library();
    let admitting = scope::admit_late(scope, &stream.caller, stream.method, scope.deadline(stream.deadline));
    match guard(scope.env(), None, |context| stream.reply.poll_gone(context), admitting).await {
        Guarded::Done(Ok(())) => return Some(stream.admitted(scope, budget)),
        Guarded::Done(Err(error))
            if refused_watch::applies(stream.method, &error, library) && !scope.is_selection_outdated() =>
        {
            if let Inlet::Whole(body) = &mut stream.body {
                *body = Some(Bytes::from_static(refused_watch::ANY_CREATE));
            }
            let Accepted { messages, reply, caller, .. } = stream.admitted(scope, budget);
            scope.data_service(|| refused_watch::serve(scope, budget, &caller, messages, reply)).await;
        }
        Guarded::Done(Err(error)) => {
            let error = HeaderError::Grpc(match scope.is_selection_outdated() {
                true => etcd_error::selection_outdated(),
                false => denial(stream.method, error),
            });
            let mut rejection = Rejection { body: stream.body, reply: stream.reply, error };
            rejection.wait_for_end(scope.env()).await;
            rejection.answer(scope);
        }
        Guarded::TimedOut | Guarded::Gone => {}
    }
    None
}

/// Serves a stream with valid headers. The gateway limits its calls itself, and passes no `task`.
pub(crate) async fn serve<E: Env, S: Store>(
    dispatcher: &Dispatcher<E, S>,
    budget: &Budget,
    opened: Opened,
    mut task: Option<TaskMemory>,
) {
    let Dispatcher { scope, etcd: service, native } = dispatcher;
    let accepted = match opened {
        Opened::Admitted(accepted) => Some(accepted),
        Opened::Waiting(stream) => Box::pin(admit_late(scope, budget, *stream)).await,
    };
    let Some(Accepted { method, mut messages, mut reply, deadline, requires, caller }) = accepted else {
        return;
    };
    reply.restart_gateway_timer();
    // A call takes memory even if its request is empty, so it counts before the request is read.
    let _reserved = match long_calls::reserve_task(scope, &service.half_closed, budget, &caller, method) {
        Ok(reserved) => reserved,
        Err(status) => return reply.fail(scope, &status),
    };
    if long_calls::is_long(method) {
        // Its reservation includes the task.
        task.take();
        reply.mark_long_lived();
        // These have their own limits, and pause in normal use.
        if !matches!(method, Method::Pipeline | Method::Exchange) {
            messages.count_backlog();
        }
    }
    match method {
        Method::Unary(unary) => {
            serve_unary(dispatcher, budget, &caller, unary, messages, reply, deadline).await
        }
        Method::Etcd(method) => {
            let call = Call { scope, service, budget, method, deadline, requires, caller };
            scope.data_service(|| etcd::serve(call, messages, reply)).await;
        }
        Method::Scan => {
            scope
                .data_service(|| native::scan::serve(scope, budget, &caller, messages, reply, deadline))
                .await
        }
        Method::Pipeline => {
            scope
                .data_service(|| native::pipeline::serve(scope, budget, &caller, messages, reply, deadline))
                .await
        }
        Method::Exchange => {
            scope
                .data_service(|| native::exchange::serve(scope, budget, &caller, messages, reply, deadline))
                .await
        }
        Method::Wait => {
            let ends = (messages, reply);
            scope.data_service(|| native::wait::serve(scope, native, budget, &caller, ends, deadline)).await
        }
        Method::HealthWatch => Box::pin(native::health::watch(scope, messages, reply, deadline)).await,
        Method::Reflection => {
            Box::pin(native::reflection::serve(scope, native, messages, reply, deadline)).await
        }
        Method::Backup | Method::BackupShards => {
            let ends = (messages, reply);
            scope
                .data_service(|| {
                    native::maintenance::backup(scope, native, budget, &caller, method, ends, deadline)
                })
                .await
        }
    }
}

async fn serve_unary<E: Env, S: Store>(
    Dispatcher { scope, native, .. }: &Dispatcher<E, S>,
    budget: &Budget,
    caller: &Caller,
    method: Unary,
    mut messages: Messages,
    mut reply: Reply,
    deadline: Option<Instant>,
) {
    use Unary::*;
    let deadline = scope.deadline(deadline);
    let reading = messages.single();
    let read = guard(scope.env(), Some(deadline), |context| reply.poll_gone(context), reading).await;
    let message = match read.flatten() {
        Ok(message) => message,
        Err(error) => return reply.abort(scope, error),
    };
    // The store enforces the deadline of its calls, so they need no timer here.
    let limit = match method {
        Shard(_) | Batch | ShardBatch | ChangeMembers | ChangeKeyspace | ImportKeys | Mirror => None,
        ReportArchiver | ReportArchiverDetails | ForgetArchiver | CancelRemoval | CheckStop => None,
        SetRateLimits | SetCertificate | Finalize | ChangePlacement | PreviewMembers => None,
        ListKeyspaces | ListRateLimits | ExportSettings | ExportAccounts | Snapshot => Some(deadline),
        ClusterStatus | ClusterShards | ClusterGroups | ClusterMembers | ClusterProblems => Some(deadline),
        LogPositions | ReadLog | HoldLog => Some(deadline),
        ClusterArchivers | ClusterArchiverDetails | ClusterPlacement => Some(deadline),
        ClusterFeatures | ClusterIdentify | HealthCheck | HealthList => Some(deadline),
    };
    let answering = pin!(native::answer_unary(scope, native, budget, caller, method, message, deadline));
    match guard(scope.env(), limit, |context| reply.poll_gone(context), answering).await.flatten() {
        Ok(frame) => {
            if let Some(blocked) = reply.finish(&frame)
                && let Some(_reserved) = blocked.reserve(scope, budget, &frame)
            {
                Box::pin(blocked.send(scope, deadline, frame)).await;
            }
        }
        Err(error) => reply.abort(scope, error),
    }
}

/// Repeats a read whose answer exceeded the bytes in flight, as soon as there is room for it.
pub(crate) async fn retry<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    retry: Retry,
    mut reply: Reply,
) {
    let deadline = retry.deadline;
    let answering = pin!(retry.when_free(scope, budget));
    match guard(scope.env(), None, |context| reply.poll_gone(context), answering).await {
        Guarded::Done(Ok((frame, _reserved))) => {
            if let Some(blocked) = reply.finish(&frame) {
                blocked.send(scope, deadline, frame).await;
            }
        }
        Guarded::Done(Err(status)) => reply.fail(scope, &status),
        Guarded::TimedOut | Guarded::Gone => {}
    }
}
