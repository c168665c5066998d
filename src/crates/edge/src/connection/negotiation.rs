//! Decides how a new connection is served, and performs its TLS handshake.
//!
//! Invariants:
//! - If links must use TLS, only a handshake with the peer certificates leads to a link. Such a handshake
//!   never leads to a client's service.
//! - If clients use TLS, no request in plain text is executed, except on a port that allows it.
//! - A refused connection is sent the reason in its own protocol, and the reason is logged.
//!
//! The caller limits the time and the number of negotiations.

use std::net::IpAddr;
use std::rc::Rc;

use distribkv_base::keyspace::{PREAMBLE_MAGIC, with_length};
use distribkv_client::tls::{Expiry, NodeTls, PLAIN_TEXT_ALERT, Remote, TlsError, Turn};
use distribkv_env::Env;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::handshakes::{Handshake, Stage};
use super::protocol::{Protocol, classify};
use super::refusal::Refusal;
use super::transport::TcpIo;
use crate::keyspace::Store;
use crate::scope::port::{Entrance, Role};
use crate::scope::selection::Selection;
use crate::{ClientInfo, Edge};

/// The most bytes that are read from a refused connection.
const REFUSED_BYTES_MAX: u64 = 256 << 10;

impl<E: Env, S: Store> Edge<E, S> {
    /// Sets the certificates for new connections. The default is plain text.
    pub fn set_tls(&self, tls: NodeTls) {
        self.inner.tls.replace(tls);
    }

    /// Whether clients must use TLS.
    #[must_use]
    pub fn has_client_tls(&self) -> bool {
        self.inner.tls.borrow().is_for_clients()
    }

    /// Whether links must use TLS.
    #[must_use]
    pub fn has_peer_tls(&self) -> bool {
        self.inner.tls.borrow().is_for_peers()
    }

    /// The expiry of each certificate file that is in use.
    #[must_use]
    pub fn certificate_expiries(&self) -> Vec<Expiry> {
        self.inner.tls.borrow().expiries()
    }

    /// The protocol, the client and the keyspace of a connection. `None`: it has ended, or was refused.
    pub(crate) async fn negotiate(
        &self,
        io: &mut TcpIo,
        from: IpAddr,
        Entrance { port, keyspace }: Entrance,
        handshake: &Handshake,
    ) -> Option<(Protocol, ClientInfo, Self)> {
        let is_served = |protocol| {
            if !port.role.serves(protocol) {
                self.log_refused_connection(from, port.role.refusal().into());
            }
            port.role.serves(protocol)
        };
        let protocol = read_protocol(io).await.filter(|protocol| is_served(*protocol))?;
        let mut selection = Selection { port: keyspace, ..Selection::default() };
        if protocol == Protocol::Tls {
            let (protocol, info, server_name) = Box::pin(self.negotiate_tls(io, from, handshake))
                .await
                .filter(|(inner, ..)| is_served(*inner))?;
            if protocol != Protocol::Other && port.role != Role::Metrics {
                selection.server_name = server_name;
            }
            return Some((protocol, info, self.negotiate_keyspace(io, from, protocol, selection).await?));
        }
        let needs_tls = match protocol {
            Protocol::Other => self.has_peer_tls(),
            _ => self.has_client_tls() && !port.allows_plain_text,
        };
        if needs_tls {
            Box::pin(self.refuse_plain_text(io, from, protocol)).await;
            return None;
        }
        let edge = self.negotiate_keyspace(io, from, protocol, selection).await?;
        Some((protocol, ClientInfo { address: Some(from), ..ClientInfo::default() }, edge))
    }

    async fn negotiate_keyspace(
        &self,
        io: &mut TcpIo,
        from: IpAddr,
        protocol: Protocol,
        mut selection: Selection,
    ) -> Option<Self> {
        if protocol == Protocol::Preamble {
            selection.preamble = Some(read_preamble(io).await.ok()?);
        }
        match self.selected(selection).await {
            Ok(edge) if protocol == Protocol::Preamble => {
                io.write_all(&with_length("")).await.ok().map(|()| edge)
            }
            Ok(edge) => Some(edge),
            Err(reason) => {
                self.log_refused_connection(from, reason.clone());
                Box::pin(Refusal::Selection(&reason).send(io, protocol)).await.ok()?;
                Box::pin(close(io)).await;
                None
            }
        }
    }

    /// Returns the server name too.
    async fn negotiate_tls(
        &self,
        io: &mut TcpIo,
        from: IpAddr,
        handshake: &Handshake,
    ) -> Option<(Protocol, ClientInfo, Option<String>)> {
        let tls = self.inner.tls.borrow().clone();
        let on_turn = |turn| {
            let stage = if turn == Turn::Local { Stage::Signing } else { Stage::Tls };
            handshake.enter(stage, self.env().now());
        };
        let (session, remote) = match tls.accept_reporting(io, on_turn).await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Connections that just end are not worth a log line.
                self.log_refused_connection(from, TlsError::of_io(&error)?.to_string());
                close(io).await;
                return None;
            }
        };
        let server_name = session.server_name();
        io.encrypt(session);
        let info = ClientInfo { address: Some(from), common_name: None, is_tls: true };
        let Remote::Client { common_name, is_http2 } = remote else {
            return Some((Protocol::Other, info, None));
        };
        // An HTTP/2 client may wait for the server's SETTINGS, as the sign that it was accepted.
        let protocol = if is_http2 { Protocol::Http2 } else { read_protocol(io).await? };
        let is_for_clients = !matches!(protocol, Protocol::Tls | Protocol::Other);
        is_for_clients
            .then(|| (protocol, ClientInfo { common_name: common_name.map(Rc::from), ..info }, server_name))
    }

    async fn refuse_plain_text(&self, io: &mut TcpIo, from: IpAddr, protocol: Protocol) {
        let reason = match protocol {
            Protocol::Other => "a peer uses plain text, but this node requires TLS (--peer-cert-file)",
            _ => "a client uses plain text, but this node requires TLS (--cert-file)",
        };
        self.log_refused_connection(from, reason.into());
        let answered = match protocol {
            Protocol::Other => io.write_all(PLAIN_TEXT_ALERT).await,
            _ => Refusal::PlainText.send(io, protocol).await,
        };
        if answered.is_ok() {
            close(io).await;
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
