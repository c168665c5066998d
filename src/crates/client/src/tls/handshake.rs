//! The handshake. The calling task does the IO, and [`Workers`] do the cryptography. The caller limits the
//! time; rustls limits the size of the messages.

use std::io;
use std::sync::Arc;

use distribkv_base::input::address::host_and_port;
use futures_lite::future::or;
use rustls::pki_types::ServerName;
use rustls::server::{Accepted, AcceptedAlert, Acceptor};
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::error::TlsError;
use super::explain::Explainer;
use super::stream::Session;
use super::workers::Workers;

const READ_BYTES: usize = 4 << 10;

/// The name that the certificate of the node at `host:port` must have.
pub(super) fn server_name(address: &str) -> Result<ServerName<'static>, TlsError> {
    let host = host_and_port(address).map_or(address, |(host, _)| host);
    // The zone of an IPv6 address and a final dot are not part of names in certificates.
    let name = host.split_once('%').map_or(host, |(address, _)| address).trim_end_matches('.');
    let invalid = |_| TlsError::new(format!("no certificate can have the host name {host:?}"));
    ServerName::try_from(name.to_owned()).map_err(invalid)
}

/// The side that a handshake waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// The workers of this side.
    Local,
    /// The other side.
    Remote,
}

/// A handshake on a connection. It starts with the turn of the other side.
pub(super) struct Handshake<'a, IO, F> {
    io: &'a mut IO,
    /// Received bytes that rustls has not taken yet.
    input: Vec<u8>,
    pub(super) workers: Workers,
    pub(super) explainer: Arc<Explainer>,
    on_turn: F,
}

impl<'a, IO: AsyncRead + AsyncWrite + Unpin, F: Fn(Turn)> Handshake<'a, IO, F> {
    pub(super) fn new(io: &'a mut IO, workers: Workers, explainer: &Arc<Explainer>, on_turn: F) -> Self {
        Self { io, input: Vec::new(), workers, explainer: Arc::clone(explainer), on_turn }
    }

    /// The client's side.
    pub(super) async fn connect(self, config: Arc<ClientConfig>, address: &str) -> io::Result<Session> {
        let name = server_name(address)?;
        let started = self.workers.run(|| ClientConnection::new(config, name)).await?;
        let connection = started.map_err(|error| self.explainer.explain(&error))?;
        self.finish(Box::new(connection.into())).await
    }

    /// The first step of the server's side. It needs no cryptography.
    pub(super) async fn read_client_hello(&mut self) -> io::Result<Accepted> {
        let mut acceptor = Acceptor::default();
        loop {
            self.fill_input().await?;
            let taken = acceptor.read_tls(&mut &self.input[..])?;
            self.input.drain(..taken);
            match acceptor.accept() {
                Ok(Some(hello)) => return Ok(hello),
                Ok(None) => {}
                Err((error, alert)) => return Err(self.refuse(&error, alert).await),
            }
        }
    }

    /// The rest of the server's side.
    pub(super) async fn accept(mut self, hello: Accepted, config: Arc<ServerConfig>) -> io::Result<Session> {
        (self.on_turn)(Turn::Local);
        let signed = self.workers.run(|| hello.into_connection(config).map_err(Box::new));
        // Under overload, signatures for clients that have given up would make the others time out too.
        let signed = or(signed, fail_if_closed(self.io, &mut self.input)).await?;
        (self.on_turn)(Turn::Remote);
        match signed {
            Ok(connection) => self.finish(Box::new(connection.into())).await,
            Err(failed) => {
                let (error, alert) = *failed;
                Err(self.refuse(&error, alert).await)
            }
        }
    }

    async fn finish(mut self, mut connection: Box<Connection>) -> io::Result<Session> {
        self.send(&mut connection).await?;
        while connection.is_handshaking() {
            self.fill_input().await?;
            match connection.read_tls(&mut &self.input[..])? {
                0 => return Err(closed()),
                taken => drop(self.input.drain(..taken)),
            }
            let processed;
            (self.on_turn)(Turn::Local);
            (processed, connection) =
                self.workers.run(move || (connection.process_new_packets(), connection)).await?;
            (self.on_turn)(Turn::Remote);
            // After an error, this sends the alert.
            let sent = self.send(&mut connection).await;
            processed.map_err(|error| self.explainer.explain(&error))?;
            sent?;
        }
        Ok(Session::new(connection, self.input, self.explainer))
    }

    async fn fill_input(&mut self) -> io::Result<()> {
        if self.input.is_empty() {
            self.input.reserve(READ_BYTES);
            if self.io.read_buf(&mut self.input).await? == 0 {
                return Err(closed());
            }
        }
        Ok(())
    }

    async fn send(&mut self, connection: &mut Connection) -> io::Result<()> {
        let mut output = Vec::new();
        while connection.wants_write() {
            connection.write_tls(&mut output)?;
        }
        self.io.write_all(&output).await
    }

    async fn refuse(&mut self, error: &rustls::Error, mut alert: AcceptedAlert) -> io::Error {
        let mut output = Vec::new();
        if alert.write_all(&mut output).is_ok() {
            // The reason matters more than a failure to send it.
            let _ = self.io.write_all(&output).await;
        }
        self.explainer.explain(error).into()
    }
}

/// Completes only if the connection ends. Appends received bytes to `input`, until that is full.
async fn fail_if_closed<T>(io: &mut (impl AsyncRead + Unpin), input: &mut Vec<u8>) -> io::Result<T> {
    while input.len() < READ_BYTES {
        if io.read_buf(input).await? == 0 {
            return Err(closed());
        }
    }
    std::future::pending().await
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed during the TLS handshake")
}
