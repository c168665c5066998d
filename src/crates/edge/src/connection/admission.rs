//! Admits a new HTTP/2 connection, or refuses it with a GOAWAY.

use distribkv_base::http2::frame::{self, Code};
use distribkv_env::Env;
use futures_lite::future::poll_once;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::Edge;
use super::graceful_close::close_gracefully;
use super::slots::Slot;
use super::web_streams::WebStreams;
use crate::access::ClientInfo;
use crate::dispatch::exchange::within;
use crate::keyspace::Store;
use crate::scope::port::Role;

/// Refused connections that stay open until the client has read its GOAWAY. Further ones are closed right
/// after it is written, because each takes a file descriptor.
const GO_AWAYS_MAX: usize = 64;

/// The size of the buffer that discards the data of a refused client.
const READ_BYTES: usize = 4 << 10;

/// Gives a connection the services of a listener's role, or refuses it. A client that may be a probe gets
/// the pages even if the core has too many connections.
pub(super) async fn admit_http2<IO: AsyncRead + AsyncWrite + Unpin, E: Env, S: Store>(
    edge: &Edge<E, S>,
    io: IO,
    info: ClientInfo,
    role: Role,
    may_be_probe: bool,
) -> Option<(IO, WebStreams, Option<Slot>)> {
    let (scope, slots) = (edge.scope(), edge.slots());
    if scope.closing().deadline().is_some() {
        refuse(edge, io, Code::NoError, "the node is shutting down").await;
        return None;
    }
    let slot = if role == Role::Metrics { None } else { slots.take(scope) };
    let web = match slot {
        Some(_) => Ok(WebStreams::new(info, role)),
        None if may_be_probe || !role.serves_grpc() => WebStreams::for_pages(edge, info, role),
        None => Err(slots.log_full(scope)),
    };
    match web {
        Ok(web) => Some((io, web, slot)),
        Err(reason) => {
            refuse(edge, io, Code::Calm, &reason).await;
            None
        }
    }
}

/// Closes a connection with a GOAWAY that contains the reason.
async fn refuse<E: Env, S: Store>(
    edge: &Edge<E, S>,
    mut io: impl AsyncRead + AsyncWrite + Unpin,
    code: Code,
    reason: &str,
) {
    let mut out = Vec::new();
    frame::write_settings(&[], &mut out);
    frame::write_go_away(0, code, reason.as_bytes(), &mut out);
    let (scope, go_aways) = (edge.scope(), &edge.slots().go_aways);
    if go_aways.get() >= GO_AWAYS_MAX.min(scope.limits().spare_sockets().div_ceil(4)) {
        // Neither call waits. Unread bytes would turn the close into a reset.
        let _ = poll_once(io.write_all(&out)).await;
        let _ = poll_once(io.read_exact(&mut vec![0; READ_BYTES])).await;
        return;
    }
    go_aways.set(go_aways.get() + 1);
    let written = within(scope.env(), scope.limits().close_timeout, io.write_all(&out)).await;
    if matches!(written, Some(Ok(()))) {
        close_gracefully(scope, io, vec![0; READ_BYTES].into()).await;
    }
    go_aways.set(go_aways.get() - 1);
}
