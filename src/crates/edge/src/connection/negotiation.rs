//! Decides how a new connection is served, and performs its TLS handshake.
//!
//! Invariants:
//! - If links must use TLS, only a handshake with the peer certificates leads to a link. Such a handshake
//!   never leads to a client's service.
//! - A listener that other hosts reach accepts no link in plain text, unless the operator has opened it.
//! - If clients use TLS, no request in plain text is executed, except on a port that allows it.
//! - A refused connection is sent the reason in its own protocol, and the reason is logged.
//!
//! The caller limits the number of negotiations.

use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::keyspace::{PREAMBLE_MAGIC, with_length};
use distribkv_client::tls::{PLAIN_TEXT_ALERT, Remote, TlsError, Turn};
use distribkv_env::Env;
use distribkv_env::os::net::has_unread;
use futures_lite::future::or;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::Edge;
use super::handshakes::{Handshake, Stage};
use super::protocol::{Protocol, classify};
use super::refusal::Refusal;
use super::transport::TcpIo;
use crate::access::{ClientInfo, Origin};
use crate::keyspace::Store;
use crate::scope::port::{Entrance, Role};
use crate::scope::selection::Selection;

/// The most bytes that are read from a refused connection.
const REFUSED_BYTES_MAX: u64 = 256 << 10;

/// How long an evicted connection is kept if its first bytes have just arrived.
const LATE_BYTES_PAUSE: Duration = Duration::from_millis(100);

/// The shortest time between two checks of a handshake's timeout, which stands still while the node signs.
const TIMEOUT_CHECK_MIN: Duration = Duration::from_millis(10);

/// A new connection whose protocol is not known yet.
pub(super) struct Negotiation<'a, E: Env, S: Store> {
    pub(super) edge: &'a Edge<E, S>,
    pub(super) io: &'a mut TcpIo,
    pub(super) from: IpAddr,
    pub(super) handshake: &'a Handshake,
}

/// The protocol and the client of a connection, and the edge of its keyspace.
type Identified<E, S> = (Protocol, ClientInfo, Edge<E, S>);

impl<E: Env, S: Store> Negotiation<'_, E, S> {
    /// `None` after a refusal, the timeout, an eviction, or the start of a shutdown.
    pub(super) async fn identify(mut self, entrance: Entrance) -> Option<Identified<E, S>> {
        let (scope, handshake, socket) = (self.edge.scope(), self.handshake, self.io.as_raw_fd());
        let remaining =
            || scope.limits().handshake_timeout.saturating_sub(handshake.silence(scope.env().now()));
        let expired = async {
            while !handshake.is_evicted() && !remaining().is_zero() {
                handshake.evicted.wait_until(scope.env().sleep(remaining().max(TIMEOUT_CHECK_MIN))).await;
                // If bytes arrived while the executor was busy, the read below gets a chance to see them.
                if has_unread(socket) {
                    scope.env().sleep(LATE_BYTES_PAUSE).await;
                }
            }
            if handshake.is_evicted() {
                scope.log_refusal("closing silent connections to accept new ones");
            }
            None
        };
        let drained = async {
            scope.closing().begun().await;
            None
        };
        or(self.negotiate(entrance), or(expired, drained)).await
    }

    fn log_refused(&self, reason: String) {
        let scope = self.edge.scope();
        scope.refusals().log_connection(self.from, reason, scope.env().now());
    }

    fn is_served(&self, protocol: Protocol, role: Role) -> bool {
        if !protocol.is_served_by(role) {
            self.log_refused(role.refusal().into());
        }
        protocol.is_served_by(role)
    }

    async fn negotiate(&mut self, entrance: Entrance) -> Option<Identified<E, S>> {
        let Entrance { port, keyspace, is_local } = entrance;
        let origin = match (is_local, port.is_open_to_clients) {
            (true, _) => Origin::Local,
            (false, true) => Origin::Trusted,
            (false, false) => Origin::Stranger,
        };
        let protocol =
            read_protocol(self.io).await.filter(|protocol| self.is_served(*protocol, port.role))?;
        let mut selection = Selection { port: keyspace, ..Selection::default() };
        if protocol == Protocol::Tls {
            let (protocol, info, server_name) = Box::pin(self.negotiate_tls(origin))
                .await
                .filter(|(inner, ..)| self.is_served(*inner, port.role))?;
            if protocol != Protocol::Other && port.role != Role::Metrics {
                selection.server_name = server_name;
            }
            return Some((protocol, info, self.negotiate_keyspace(protocol, selection).await?));
        }
        let needs_tls = match protocol {
            Protocol::Other => self.edge.has_peer_tls() || !(is_local || port.is_open_to_links),
            _ => self.edge.has_client_tls() && !port.allows_plain_text,
        };
        if needs_tls {
            Box::pin(self.refuse_plain_text(protocol)).await;
            return None;
        }
        let edge = self.negotiate_keyspace(protocol, selection).await?;
        Some((protocol, ClientInfo { address: Some(self.from), origin, ..ClientInfo::default() }, edge))
    }

    async fn negotiate_keyspace(
        &mut self,
        protocol: Protocol,
        mut selection: Selection,
    ) -> Option<Edge<E, S>> {
        if protocol == Protocol::Preamble {
            selection.preamble = Some(read_preamble(self.io).await.ok()?);
        }
        match self.edge.selected(selection).await {
            Ok(edge) if protocol == Protocol::Preamble => {
                self.io.write_all(&with_length("")).await.ok().map(|()| edge)
            }
            Ok(edge) => Some(edge),
            Err(reason) => {
                self.log_refused(reason.clone());
                Box::pin(Refusal::Selection(&reason).send(self.io, protocol)).await.ok()?;
                Box::pin(close(self.io)).await;
                None
            }
        }
    }

    /// Returns the server name too.
    async fn negotiate_tls(&mut self, mut origin: Origin) -> Option<(Protocol, ClientInfo, Option<String>)> {
        let (scope, handshake) = (self.edge.scope(), self.handshake);
        let tls = scope.tls().borrow().clone();
        let on_turn = |turn| {
            let stage = if turn == Turn::Local { Stage::Signing } else { Stage::Tls };
            handshake.enter(stage, scope.env().now());
        };
        let (session, remote) = match tls.accept_reporting(self.io, on_turn).await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Connections that just end are not worth a log line.
                self.log_refused(TlsError::of_io(&error)?.to_string());
                close(self.io).await;
                return None;
            }
        };
        let server_name = session.server_name();
        if origin == Origin::Stranger && session.is_verified() {
            origin = Origin::Trusted;
        }
        self.io.encrypt(session);
        let info = ClientInfo { address: Some(self.from), common_name: None, is_tls: true, origin };
        let Remote::Client { common_name, is_http2 } = remote else {
            return Some((Protocol::Other, info, None));
        };
        // An HTTP/2 client may wait for the server's SETTINGS, as the sign that it was accepted.
        let protocol = if is_http2 { Protocol::Http2 } else { read_protocol(self.io).await? };
        let is_for_clients = !matches!(protocol, Protocol::Tls | Protocol::Other);
        is_for_clients
            .then(|| (protocol, ClientInfo { common_name: common_name.map(Rc::from), ..info }, server_name))
    }

    async fn refuse_plain_text(&mut self, protocol: Protocol) {
        let reason = match protocol {
            Protocol::Other if !self.edge.has_peer_tls() => {
                "a peer uses plain text, but this port accepts only verified links: set --peer-cert-file, \
                 --peer-key-file and --peer-trusted-ca-file on all nodes, or --insecure"
            }
            Protocol::Other => "a peer uses plain text, but this node requires TLS (--peer-cert-file)",
            _ => "a client uses plain text, but this node requires TLS (--cert-file)",
        };
        self.log_refused(reason.into());
        let answered = match protocol {
            Protocol::Other => self.io.write_all(PLAIN_TEXT_ALERT).await,
            _ => Refusal::PlainText.send(self.io, protocol).await,
        };
        if answered.is_ok() {
            close(self.io).await;
        }
    }
}

/// Returns the name in a preamble.
async fn read_preamble(io: &mut TcpIo) -> std::io::Result<String> {
    let mut head = [0; PREAMBLE_MAGIC.len() + 1];
    io.read_exact(&mut head).await?;
    let mut name = vec![0; head[PREAMBLE_MAGIC.len()].into()];
    io.read_exact(&mut name).await?;
    Ok(String::from_utf8_lossy(&name).into_owned())
}

/// Reads until the protocol is known. `None`: the connection ended first.
async fn read_protocol(io: &mut TcpIo) -> Option<Protocol> {
    let mut known = 0;
    loop {
        let received = io.peek(known).await.ok()?;
        if received.len() <= known {
            return None;
        }
        if let Some(protocol) = classify(received) {
            return Some(protocol);
        }
        known = received.len();
    }
}

/// Waits until the other side closes too. Unread bytes would cause a reset, which may discard the reason.
async fn close(io: &mut TcpIo) {
    if io.shutdown().await.is_ok() {
        let _ = tokio::io::copy(&mut io.take(REFUSED_BYTES_MAX), &mut tokio::io::sink()).await;
    }
}
