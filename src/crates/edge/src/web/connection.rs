//! The task of an HTTP/1 connection: one request after the other.
//!
//! Invariants:
//! - A connection holds at most one request and one response.
//! - Every wait for the client has a timeout, which single bytes do not extend.
//! - Idle connections take at most half of the limit, so that they never keep a probe out.

use std::rc::Rc;

use distribkv_env::Env;
use futures_lite::future::{or, poll_once, yield_now};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

use super::gateway::{self, Gateway};
use super::request::{BadRequest, Request};
use super::response::{Code, Response};
use super::routes;
use super::wire::{READ_BYTES, Wire, within};
use crate::connection::graceful_close::close_gracefully;
use crate::connection::port::Role;
use crate::store::Store;
use crate::{ClientInfo, Edge};

impl<E: Env, S: Store> Edge<E, S> {
    /// Serves an HTTP/1 connection until it ends. If the core has too many, the client gets a 503.
    #[deprecated(note = "`accept_on` serves HTTP/1 too")]
    pub async fn serve_http<IO: AsyncRead + AsyncWrite + Unpin>(&self, io: IO, client: ClientInfo) {
        self.serve_http_as(io, client, Role::All).await;
    }

    /// Like [`Self::serve_http`], with the paths of a listener's role.
    pub(crate) async fn serve_http_as<IO>(&self, io: IO, client: ClientInfo, role: Role)
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let (connections, mut wire) = (self.inner.web.connections(), Wire::new(io));
        let (max, own) = (self.limits().http_connections_max, Rc::strong_count(&self.served.http_slots) - 1);
        // Created keyspaces leave places to each other, and to the node's probes.
        let left_free = if self.tenant().is_some() { own / 3 + max / 8 } else { 0 };
        if connections + left_free >= max {
            let reason = format!("{connections} HTTP connections on this core: no more are accepted");
            let response = Response::text(Code::Unavailable, &reason);
            self.log_refusal(reason);
            // Neither call waits. Unread bytes would turn the close into a reset.
            let _ = poll_once(wire.send((response.head(false) + &response.body).as_bytes())).await;
            let _ = poll_once(wire.io.read_exact(&mut vec![0; READ_BYTES])).await;
            return;
        }
        let slot = Some([&self.inner.web.slots, &self.served.http_slots].map(Rc::clone));
        let mut connection = Connection { edge: self, wire, client, role, slot, gateway: None };
        while connection.exchange().await && !self.is_selection_outdated() {
            // Pipelined requests must not occupy the core.
            yield_now().await;
        }
        let closed = close_gracefully(self, connection.wire.io, vec![0; READ_BYTES].into());
        within(self.env(), self.limits().close_timeout, closed).await;
    }
}

struct Connection<'a, IO, E: Env, S: Store> {
    edge: &'a Edge<E, S>,
    wire: Wire<IO>,
    client: ClientInfo,
    role: Role,
    /// Its place among the HTTP connections, until it uses the gateway.
    slot: Option<[Rc<()>; 2]>,
    gateway: Option<Gateway<E, S>>,
}

impl<IO: AsyncRead + AsyncWrite + Unpin, E: Env, S: Store> Connection<'_, IO, E, S> {
    /// Answers one request. Returns whether another one may follow.
    async fn exchange(&mut self) -> bool {
        let (edge, limits) = (self.edge, self.edge.limits());
        let request = match self.next_request().await {
            Ok(None) => return false,
            Ok(Some(request)) => request,
            Err(BadRequest { code, reason }) => return self.refuse(code, reason).await,
        };
        if self.role != Role::Metrics
            && !edge.inner.web.is_gateway_off.get()
            && gateway::has_path(&request.path)
        {
            return self.use_gateway(&request).await;
        }
        let response = routes::respond(edge, &self.client, self.role, &request).await;
        let keep_alive = request.keep_alive
            && (self.slot.is_none() || edge.inner.web.connections() <= limits.http_connections_max / 2)
            && edge.closing().deadline().is_none();
        let body = if request.method == "HEAD" { "" } else { &response.body };
        self.send(response.head(keep_alive) + body).await && keep_alive
    }

    async fn use_gateway(&mut self, request: &Request) -> bool {
        self.gateway = self.gateway.take().or_else(|| Gateway::new(self.edge, self.client.clone()));
        let Some(gateway) = &mut self.gateway else {
            let reason =
                format!("{} connections on this core: no more are accepted", self.edge.connections());
            self.edge.log_refusal(reason.clone());
            return self.refuse(Code::Unavailable, reason).await;
        };
        self.slot = None;
        let stopped = async {
            let deadline = self.edge.closing().begun().await;
            self.edge.env().sleep(deadline.since(self.edge.env().now())).await;
            false
        };
        or(Box::pin(gateway.exchange(&mut self.wire, request)), stopped).await
    }

    /// Sends the last response of the connection.
    async fn refuse(&mut self, code: Code, reason: String) -> bool {
        let response = Response::text(code, reason);
        self.send(response.head(false) + &response.body).await;
        false
    }

    async fn send(&mut self, output: String) -> bool {
        let sending = self.wire.send(output.as_bytes());
        within(self.edge.env(), self.edge.limits().http_timeout, sending).await == Some(true)
    }

    /// `None`: the client has closed the connection or is idle, or the core shuts down.
    async fn next_request(&mut self) -> Result<Option<Request>, BadRequest> {
        let (edge, limits) = (self.edge, self.edge.limits());
        if !self.wire.has_input() {
            let drained = async {
                edge.closing().begun().await;
                false
            };
            if within(edge.env(), limits.http_idle_timeout, or(self.wire.read(), drained)).await != Some(true)
            {
                return Ok(None);
            }
        }
        let reading = self.wire.read_head(limits.header_list_bytes_max as usize);
        within(edge.env(), limits.http_timeout, reading).await.unwrap_or_else(|| {
            let reason = format!("the request is incomplete after {:?}", limits.http_timeout);
            Err(BadRequest { code: Code::RequestTimeout, reason })
        })
    }
}
