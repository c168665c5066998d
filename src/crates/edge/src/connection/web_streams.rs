//! The requests of an HTTP/2 connection that are not gRPC. Each runs in a task of its own.
//!
//! A connection counts as a gRPC connection. On a port for metrics, or if the core has no such place left for
//! a client that may be a probe, it counts as an HTTP connection instead, and serves only pages.
//!
//! Invariants:
//! - Each page that is being rendered or sent has a place among the HTTP connections.
//! - Any other request counts as bytes in flight, or as a long-lived call, until its response has ended.

use std::future::poll_fn;
use std::time::Duration;

use distribkv_env::Env;
use futures_lite::future::or;
use tokio::sync::Semaphore;

use super::Edge;
use super::slots::Slot;
use crate::access::{Caller, ClientInfo};
use crate::call::long_calls;
use crate::dispatch::exchange::{BodyBuffer, Exchange, WRITE_BYTES, unless_stalled, within};
use crate::dispatch::gateway::{self, Gateway};
use crate::dispatch::stream::REQUEST_END_TIMEOUT;
use crate::grpc::{CallError, EtcdMethod, Method, Status};
use crate::http2::{Body, Gone, RequestFields, Sender};
use crate::keyspace::Store;
use crate::limits::budget::{Budget, Reservation};
use crate::limits::pool::Allocation;
use crate::scope::Scope;
use crate::scope::port::Role;
use crate::scope::selection::is_misdirected;
use crate::web::request::{Framing, Request};
use crate::web::response::{Code, Response};
use crate::web::routes;

/// The concurrent pages of one connection. Further ones wait.
const PAGES_MAX: usize = 4;
/// The memory of a request's task, without its header fields.
const TASK_BYTES: usize = 2 << 10;

/// What the requests of one HTTP/2 connection share.
pub(super) struct WebStreams {
    client: ClientInfo,
    role: Role,
    /// The connection's own place, if it serves only pages.
    slot: Option<Slot>,
    pages: Semaphore,
}

impl WebStreams {
    /// For a connection that has a place among the gRPC connections.
    pub(super) fn new(client: ClientInfo, role: Role) -> Self {
        Self { client, role, slot: None, pages: Semaphore::new(PAGES_MAX) }
    }

    /// For any other connection. The error is the reason to refuse it.
    pub(super) fn for_pages<E: Env, S: Store>(
        edge: &Edge<E, S>,
        client: ClientInfo,
        role: Role,
    ) -> Result<Self, String> {
        let slot = edge.slots().take_http(edge.scope())?;
        Ok(Self { client, role, slot: Some(slot), pages: Semaphore::new(1) })
    }

    pub(super) fn client(&self) -> &ClientInfo {
        &self.client
    }

    pub(super) fn role(&self) -> Role {
        self.role
    }

    /// Whether a new connection has to end after its first requests, so that it keeps no probe out.
    pub(super) fn is_brief<E: Env, S: Store>(&self, edge: &Edge<E, S>) -> bool {
        self.slot.is_some()
            && !(self.role == Role::Metrics && edge.slots().may_http_idle(edge.scope().limits()))
    }

    /// The reason to refuse a gRPC call on this connection. It is logged.
    pub(super) fn grpc_refusal<E: Env, S: Store>(&self, edge: &Edge<E, S>) -> Option<String> {
        if self.role.serves_grpc() {
            return self.slot.is_some().then(|| edge.slots().log_full(edge.scope()));
        }
        edge.scope().log_refusal(self.role.refusal());
        Some(self.role.refusal().to_owned())
    }

    /// Answers a request for which [`is_web`] holds.
    pub(super) async fn serve<E: Env, S: Store>(
        &self,
        edge: &Edge<E, S>,
        budget: &Budget,
        fields: RequestFields,
        (body, sender): (Body, Sender),
    ) -> Result<(), Gone> {
        if sender.is_gone() {
            return Err(Gone);
        }
        let request = Request::of_http2(&fields);
        let is_misdirected = self.role != Role::Metrics
            && fields
                .web
                .authority
                .as_deref()
                .is_some_and(|authority| is_misdirected(edge.scope(), authority));
        drop(fields);
        let mut stream = Http2Exchange {
            scope: edge.scope(),
            body,
            sender,
            framing: request.body,
            expects_continue: request.expects_continue,
            omits_body: request.method == "HEAD",
            in_flight: budget.try_reserve(TASK_BYTES + request.bytes),
            long_lived: None,
        };
        if is_misdirected {
            drop(request);
            let reason = "this connection belongs to another keyspace: send the host as the TLS server name";
            return stream.send_page(&Response::text(Code::Misdirected, reason)).await;
        }
        if !edge.is_for_gateway(self.role, &request) {
            return self.serve_page(edge, &mut stream, request).await;
        }
        if self.slot.is_some() {
            drop(request);
            return stream.refuse(edge.slots().log_full(edge.scope())).await;
        }
        if stream.in_flight.is_none() {
            drop(request);
            return stream.refuse_for_memory().await;
        }
        Box::pin(
            Gateway::new(edge.dispatcher(), budget.clone(), self.client.clone())
                .answer(&mut stream, &request),
        )
        .await
    }

    async fn serve_page<E: Env, S: Store>(
        &self,
        edge: &Edge<E, S>,
        stream: &mut Http2Exchange<'_, E, S>,
        request: Request,
    ) -> Result<(), Gone> {
        // Only a request that waits needs memory, so probes work on an overloaded core.
        if stream.in_flight.is_none() && self.pages.available_permits() == 0 {
            drop(request);
            return stream.refuse_for_memory().await;
        }
        let closed = async {
            stream.closed().await;
            None
        };
        let _turn = or(closed, async { self.pages.acquire().await.ok() }).await.ok_or(Gone)?;
        let _slot = match self.slot.is_none().then(|| edge.slots().take_http(edge.scope())).transpose() {
            Ok(slot) => slot,
            Err(reason) => return stream.refuse(reason).await,
        };
        let response =
            Box::pin(routes::respond(edge.scope(), edge.probes(), &self.client, self.role, &request)).await;
        stream.send_page(&response).await
    }
}

/// Whether a request is for the pages or the gateway. The gRPC server rejects oversized headers, and a wrong
/// content type for one of its methods.
pub(super) fn is_web<E: Env, S: Store>(scope: &Scope<E, S>, fields: &RequestFields) -> bool {
    fields.is_grpc != Some(true)
        && fields.list_bytes <= scope.limits().header_list_bytes_max as usize
        && fields.path.as_deref().and_then(|path| Method::of_path(path, scope.options().services)).is_none()
}

struct Http2Exchange<'a, E: Env, S: Store> {
    scope: &'a Scope<E, S>,
    body: Body,
    sender: Sender,
    framing: Framing,
    expects_continue: bool,
    omits_body: bool,
    /// The memory of the task. It moves to `long_lived` if the call may stay open for any time.
    in_flight: Option<Reservation>,
    long_lived: Option<Allocation>,
}

impl<E: Env, S: Store> Http2Exchange<'_, E, S> {
    async fn refuse(&mut self, reason: String) -> Result<(), Gone> {
        self.send_page(&Response::text(Code::Unavailable, reason)).await
    }

    async fn refuse_for_memory(&mut self) -> Result<(), Gone> {
        let status = Status::too_many_bytes_in_flight();
        self.scope.log_if_overloaded(&status);
        Box::pin(gateway::fail(self, CallError::Failed(status))).await
    }

    async fn send_page(&mut self, response: &Response) -> Result<(), Gone> {
        let scope = self.scope;
        let sending = Box::pin(self.respond(response, response.body.as_bytes()));
        within(scope.env(), scope.limits().http_timeout, sending).await.ok_or(Gone)?
    }

    fn send_head(&mut self, head: &Response, length: Option<&str>) -> Result<(), Gone> {
        let mut fields = vec![(":status", head.code.digits())];
        fields.extend(length.map(|length| ("content-length", length)));
        for field in head.fields() {
            fields.push(field);
        }
        self.sender.response_head(&fields)
    }

    /// Sends data as the client's windows open.
    async fn send_piece(&mut self, mut piece: &[u8]) -> Result<(), Gone> {
        while !piece.is_empty() {
            let capacity = poll_fn(|context| self.sender.poll_capacity(piece.len(), context)).await?;
            let (sent, rest) = piece.split_at(capacity.min(piece.len()));
            self.sender.data(sent)?;
            piece = rest;
        }
        Ok(())
    }

    /// Discards the rest of the request, until it ends or pauses for this time.
    async fn discard_body(&mut self, pause: Duration) {
        let (env, limits) = (self.scope.env(), self.scope.limits());
        let due = env.now() + limits.close_timeout;
        while env.now() < due {
            let next = within(env, pause, poll_fn(|context| self.body.poll_data(context))).await;
            if !matches!(next, Some(Some(Ok(_)))) {
                return;
            }
        }
    }
}

impl<E: Env, S: Store> Exchange for Http2Exchange<'_, E, S> {
    async fn closed(&mut self) {
        poll_fn(|context| self.sender.poll_gone(context)).await;
    }

    async fn read_body(&mut self, body: &mut BodyBuffer) -> Result<(), CallError> {
        if let Framing::Length(length) = self.framing {
            body.check(length)?;
        }
        if self.expects_continue {
            self.sender.response_head(&[(":status", "100")])?;
        }
        while let Some(data) = poll_fn(|context| self.body.poll_data(context)).await {
            body.push(&data?)?;
        }
        Ok(())
    }

    fn begin_call(&mut self, method: Method, caller: &Caller) -> Result<(), Status> {
        // All renewals of a request have arrived, so that call is short.
        if long_calls::is_long(method)
            && method != Method::Etcd(EtcdMethod::LeaseKeepAlive)
            && let Some(in_flight) = self.in_flight.take()
        {
            self.long_lived.replace(long_calls::keep_request(self.scope, caller, in_flight)?);
            self.sender.mark_long_lived();
        } else if self.scope.tenant().is_some_and(|tenant| tenant.meter.is_limited()) {
            // Calls that wait for a rate limit must leave a stream for renewals. Their memory limits them.
            self.sender.mark_long_lived();
        }
        Ok(())
    }

    async fn respond(&mut self, head: &Response, body: &[u8]) -> Result<(), Gone> {
        // An unfinished request is reset after its response, and some clients then drop the response.
        self.discard_body(REQUEST_END_TIMEOUT).await;
        self.send_head(head, Some(&body.len().to_string()))?;
        if !self.omits_body {
            self.send_line(body).await?;
        }
        self.sender.response_end()
    }

    async fn begin_stream(&mut self, head: &Response) -> Result<(), Gone> {
        self.send_head(head, None)
    }

    async fn send_line(&mut self, line: &[u8]) -> Result<(), Gone> {
        let scope = self.scope;
        for piece in line.chunks(WRITE_BYTES) {
            unless_stalled(scope, self.send_piece(piece)).await.ok_or(Gone)??;
        }
        Ok(())
    }

    async fn end_stream(&mut self) -> Result<(), Gone> {
        self.sender.response_end()
    }
}
