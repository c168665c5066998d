//! The task of an HTTP/1 connection: one request after the other.
//!
//! Invariants:
//! - A connection holds at most one request head and one response.
//! - Every wait for the client has a timeout, which single bytes do not extend.
//! - Idle connections take at most half of the limit, so that they never keep a probe out.

use std::rc::Rc;
use std::time::Duration;

use distribkv_env::Env;
use futures_lite::future::{or, poll_once, yield_now};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::request::{BadRequest, Request};
use super::response::{Code, Response};
use super::routes;
use crate::connection::graceful_close::close_gracefully;
use crate::store::Store;
use crate::{ClientInfo, Edge};

/// The size of one read.
const READ_BYTES: usize = 4 << 10;

impl<E: Env, S: Store> Edge<E, S> {
    /// Serves an HTTP/1 connection until it ends. If the core has too many, the client gets a 503.
    pub async fn serve_http<IO: AsyncRead + AsyncWrite + Unpin>(&self, mut io: IO, client: ClientInfo) {
        let connections = self.inner.web.connections();
        if connections >= self.limits().http_connections_max {
            let reason = format!("{connections} HTTP connections on this core: no more are accepted");
            let response = Response::text(Code::Unavailable, &reason);
            self.log_refusal(reason);
            // Neither call waits. Unread bytes would turn the close into a reset.
            let _ = poll_once(send(&mut io, response.head(false) + &response.body)).await;
            let _ = poll_once(io.read_exact(&mut vec![0; READ_BYTES])).await;
            return;
        }
        let _slot = Rc::clone(&self.inner.web.slots);
        let mut connection = Connection { edge: self, io, input: Vec::new() };
        while connection.exchange(&client).await {
            // Pipelined requests must not occupy the core.
            yield_now().await;
        }
        let closed = close_gracefully(self, connection.io, vec![0; READ_BYTES].into());
        within(self.env(), self.limits().close_timeout, closed).await;
    }
}

struct Connection<'a, IO, E: Env, S: Store> {
    edge: &'a Edge<E, S>,
    io: IO,
    /// The received bytes after the last request.
    input: Vec<u8>,
}

impl<IO: AsyncRead + AsyncWrite + Unpin, E: Env, S: Store> Connection<'_, IO, E, S> {
    /// Answers one request. Returns whether another one may follow.
    async fn exchange(&mut self, client: &ClientInfo) -> bool {
        let (edge, limits) = (self.edge, self.edge.limits());
        let (output, keep_alive) = match self.next_request().await {
            Ok(None) => return false,
            Ok(Some(request)) => {
                let response = routes::respond(edge, client, &request).await;
                let keep_alive = request.keep_alive
                    && edge.inner.web.connections() <= limits.http_connections_max / 2
                    && edge.inner.drain.deadline().is_none();
                let body = if request.method == "HEAD" { "" } else { &response.body };
                (response.head(keep_alive) + body, keep_alive)
            }
            Err(BadRequest { code, reason }) => {
                let response = Response::text(code, reason);
                (response.head(false) + &response.body, false)
            }
        };
        within(edge.env(), limits.http_timeout, send(&mut self.io, output)).await == Some(true) && keep_alive
    }

    /// `None`: the client has closed the connection or is idle, or the core shuts down.
    async fn next_request(&mut self) -> Result<Option<Request>, BadRequest> {
        let (edge, limits) = (self.edge, self.edge.limits());
        if self.input.is_empty() {
            let drained = async {
                edge.inner.drain.begun().await;
                false
            };
            if within(edge.env(), limits.http_idle_timeout, or(self.read(), drained)).await != Some(true) {
                return Ok(None);
            }
        }
        within(edge.env(), limits.http_timeout, self.read_head()).await.unwrap_or_else(|| {
            let reason = format!("the request is incomplete after {:?}", limits.http_timeout);
            Err(BadRequest { code: Code::RequestTimeout, reason })
        })
    }

    async fn read_head(&mut self) -> Result<Option<Request>, BadRequest> {
        let bytes_max = self.edge.limits().header_list_bytes_max as usize;
        loop {
            if let Some(request) = Request::parse(&self.input, bytes_max)? {
                self.input.drain(..request.bytes);
                return Ok(Some(request));
            }
            if !self.read().await {
                return Ok(None);
            }
        }
    }

    /// Reads once. Returns false at the end of the connection.
    async fn read(&mut self) -> bool {
        self.input.reserve_exact(READ_BYTES);
        self.io.read_buf(&mut self.input).await.is_ok_and(|bytes| bytes > 0)
    }
}

/// Returns whether the output was written.
async fn send(io: &mut (impl AsyncWrite + Unpin), output: String) -> bool {
    io.write_all(output.as_bytes()).await.is_ok() && io.flush().await.is_ok()
}

/// `None` if the work takes longer than `limit`.
async fn within<T>(env: &impl Env, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let late = async {
        env.sleep(limit).await;
        None
    };
    or(async { Some(work.await) }, late).await
}
