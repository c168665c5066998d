//! The task of an HTTP/1 connection: one request after the other.
//!
//! Invariants:
//! - A connection holds at most one request and one response.
//! - Every wait for the client has a timeout, which single bytes do not extend.
//! - Idle connections take at most half of the limit, so that they never keep a probe out.

use distribkv_env::Env;
use futures_lite::future::{or, poll_once, yield_now};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

use super::Edge;
use super::graceful_close::close_gracefully;
use super::http1_wire::{READ_BYTES, Wire};
use super::slots::Slot;
use crate::access::ClientInfo;
use crate::dispatch::exchange::{BodyBuffer, Exchange, WRITE_BYTES, unless_stalled, within};
use crate::dispatch::gateway::Gateway;
use crate::grpc::CallError;
use crate::http2::Gone;
use crate::keyspace::Store;
use crate::scope::Scope;
use crate::scope::port::Role;
use crate::web::request::{BadRequest, Request};
use crate::web::response::{Code, Response};
use crate::web::routes;

/// Serves a connection with the paths of a listener's role. If the core has too many, the client gets a 503.
pub(super) async fn serve<E: Env, S: Store>(
    edge: &Edge<E, S>,
    io: impl AsyncRead + AsyncWrite + Unpin,
    client: ClientInfo,
    role: Role,
) {
    let (scope, mut wire) = (edge.scope(), Wire::new(io));
    let slot = match edge.slots().take_http(scope) {
        Ok(slot) => Some(slot),
        Err(reason) => {
            let response = Response::text(Code::Unavailable, reason);
            // Neither call waits. Unread bytes would turn the close into a reset.
            let _ = poll_once(wire.send((response.head(false) + &response.body).as_bytes())).await;
            let _ = poll_once(wire.io.read_exact(&mut vec![0; READ_BYTES])).await;
            return;
        }
    };
    let mut connection = Connection { edge, wire, client, role, slot, gateway: None };
    while connection.exchange().await && !scope.is_selection_outdated() {
        // Pipelined requests must not occupy the core.
        yield_now().await;
    }
    let closed = close_gracefully(scope, connection.wire.io, vec![0; READ_BYTES].into());
    within(scope.env(), scope.limits().close_timeout, closed).await;
}

struct Connection<'a, IO, E: Env, S: Store> {
    edge: &'a Edge<E, S>,
    wire: Wire<IO>,
    client: ClientInfo,
    role: Role,
    /// Its place among the HTTP connections, until it uses the gateway.
    slot: Option<Slot>,
    gateway: Option<(Gateway<E, S>, Slot)>,
}

impl<IO: AsyncRead + AsyncWrite + Unpin, E: Env, S: Store> Connection<'_, IO, E, S> {
    /// Answers one request. Returns whether another one may follow.
    async fn exchange(&mut self) -> bool {
        let (edge, scope) = (self.edge, self.edge.scope());
        let request = match self.next_request().await {
            Ok(None) => return false,
            Ok(Some(request)) => request,
            Err(BadRequest { code, reason }) => return self.refuse(code, reason).await,
        };
        if edge.is_for_gateway(self.role, &request) {
            return self.use_gateway(&request).await;
        }
        let response = routes::respond(scope, edge.probes(), &self.client, self.role, &request).await;
        let keep_alive = request.keep_alive
            && (self.slot.is_none() || edge.slots().may_http_idle(scope.limits()))
            && scope.closing().deadline().is_none();
        let body = if request.method == "HEAD" { "" } else { &response.body };
        self.send(response.head(keep_alive) + body).await && keep_alive
    }

    async fn use_gateway(&mut self, request: &Request) -> bool {
        let (edge, scope) = (self.edge, self.edge.scope());
        self.gateway = self.gateway.take().or_else(|| {
            let budget = scope.served().budget.connection(scope.limits().connection_bytes_max);
            Some((Gateway::new(edge.dispatcher(), budget, self.client.clone()), edge.slots().take(scope)?))
        });
        let Some((gateway, _)) = &mut self.gateway else {
            return self.refuse(Code::Unavailable, edge.slots().log_full(scope)).await;
        };
        self.slot = None;
        let stopped = async {
            let deadline = scope.closing().begun().await;
            scope.env().sleep(deadline.since(scope.env().now())).await;
            Err(Gone)
        };
        let mut exchange = Http1Exchange { scope, wire: &mut self.wire, request, keep_alive: false };
        let answered = or(Box::pin(gateway.answer(&mut exchange, request)), stopped).await;
        answered.is_ok() && exchange.keep_alive
    }

    /// Sends the last response of the connection.
    async fn refuse(&mut self, code: Code, reason: String) -> bool {
        let response = Response::text(code, reason);
        self.send(response.head(false) + &response.body).await;
        false
    }

    async fn send(&mut self, output: String) -> bool {
        let scope = self.edge.scope();
        let sending = self.wire.send(output.as_bytes());
        within(scope.env(), scope.limits().http_timeout, sending).await == Some(true)
    }

    /// `None`: the client has closed the connection or is idle, or the core shuts down.
    async fn next_request(&mut self) -> Result<Option<Request>, BadRequest> {
        let scope = self.edge.scope();
        let limits = scope.limits();
        if !self.wire.has_input() {
            let drained = async {
                scope.closing().begun().await;
                false
            };
            if within(scope.env(), limits.http_idle_timeout, or(self.wire.read(), drained)).await
                != Some(true)
            {
                return Ok(None);
            }
        }
        let reading = self.wire.read_head(limits.header_list_bytes_max as usize);
        within(scope.env(), limits.http_timeout, reading).await.unwrap_or_else(|| {
            let reason = format!("the request is incomplete after {:?}", limits.http_timeout);
            Err(BadRequest { code: Code::RequestTimeout, reason })
        })
    }
}

/// A request to the gateway.
struct Http1Exchange<'a, IO, E: Env, S: Store> {
    scope: &'a Scope<E, S>,
    wire: &'a mut Wire<IO>,
    request: &'a Request,
    /// Whether another request may follow. It is false while the body is unread.
    keep_alive: bool,
}

impl<IO: AsyncRead + AsyncWrite + Unpin, E: Env, S: Store> Http1Exchange<'_, IO, E, S> {
    /// Writes short output at once, and long output in pieces that each have a timeout.
    async fn send(&mut self, parts: &[&[u8]]) -> Result<(), Gone> {
        let is_short = parts.iter().map(|part| part.len()).sum::<usize>() <= WRITE_BYTES;
        let joined = if is_short { parts.concat() } else { Vec::new() };
        let joined = [joined.as_slice()];
        let parts = if is_short { &joined[..] } else { parts };
        for piece in parts.iter().flat_map(|part| part.chunks(WRITE_BYTES)) {
            let sending = self.wire.send(piece);
            if unless_stalled(self.scope, sending).await != Some(true) {
                return Err(Gone);
            }
        }
        Ok(())
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin, E: Env, S: Store> Exchange for Http1Exchange<'_, IO, E, S> {
    async fn closed(&mut self) {
        self.wire.closed().await;
    }

    async fn read_body(&mut self, body: &mut BodyBuffer) -> Result<(), CallError> {
        self.wire.read_body(self.request, body).await?;
        self.keep_alive = self.request.is_persistent && self.scope.closing().deadline().is_none();
        Ok(())
    }

    async fn respond(&mut self, head: &Response, body: &[u8]) -> Result<(), Gone> {
        let head = head.head_with(&format!("Content-Length: {}\r\n", body.len()), self.keep_alive);
        self.send(&[head.as_bytes(), body]).await
    }

    async fn begin_stream(&mut self, head: &Response) -> Result<(), Gone> {
        self.keep_alive &= self.request.is_http_1_1;
        let framing = if self.request.is_http_1_1 { "Transfer-Encoding: chunked\r\n" } else { "" };
        self.send(&[head.head_with(framing, self.keep_alive).as_bytes()]).await
    }

    async fn send_line(&mut self, line: &[u8]) -> Result<(), Gone> {
        if !self.request.is_http_1_1 {
            return self.send(&[line]).await;
        }
        self.send(&[format!("{:x}\r\n", line.len()).as_bytes(), line, b"\r\n"]).await
    }

    /// An empty chunk ends the body.
    async fn end_stream(&mut self) -> Result<(), Gone> {
        self.send_line(&[]).await
    }
}
