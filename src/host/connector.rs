//! Outgoing TCP connections to the other nodes.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;

use distribkv_base::input::address::host_and_port;
use distribkv_client::tls::NodeTls;
use distribkv_edge::connection::transport::TcpIo;
use distribkv_env::os::net as os_net;
use distribkv_env::ring::blocking;
use distribkv_env::socket::Socket;

/// Connects a core to one other node, with one attempt at a time. If the caller gives up waiting, the attempt
/// continues, and the next caller gets its result. So a resolver that answers only after 5 s, because its
/// first server is down, still succeeds, and one that never answers blocks only one thread.
pub(super) struct Connector {
    timeout: Duration,
    tls: NodeTls,
    pending: RefCell<Option<(String, Attempt)>>,
}

type Attempt = Pin<Box<dyn Future<Output = io::Result<TcpIo>>>>;

impl Connector {
    /// Each IP address of a name gets `timeout` to answer.
    pub(super) fn new(timeout: Duration, tls: NodeTls) -> Self {
        Self { timeout, tls, pending: RefCell::default() }
    }

    /// Whether the next call continues an earlier attempt, whatever its address.
    pub(super) fn is_pending(&self) -> bool {
        self.pending.borrow().is_some()
    }

    /// Opens a connection, including its TLS handshake. If TLS is optional and the other node answers that it
    /// has none, a second connection uses plain text. The caller limits the time.
    pub(super) async fn connect(&self, address: &str) -> io::Result<TcpIo> {
        self.connect_with(address, async |address: &str| self.connect_tcp(address).await).await
    }

    /// Like [`Self::connect`], on the TCP connections of the caller.
    pub(super) async fn connect_with(
        &self,
        address: &str,
        connect_tcp: impl AsyncFn(&str) -> io::Result<TcpIo>,
    ) -> io::Result<TcpIo> {
        let address = &self.pending.borrow().as_ref().map_or(address, |(pending, _)| pending).to_owned();
        let mut io = connect_tcp(address).await?;
        match self.tls.connect_to_peer(&mut io, address).await {
            Ok(Some(session)) => io.encrypt(session),
            Ok(None) => {}
            Err(error) if self.tls.allows_plain_text_after(&error) => io = connect_tcp(address).await?,
            Err(error) => return Err(error),
        }
        Ok(io)
    }

    /// Opens a TCP connection without a resolver, beside the pending attempt.
    pub(super) async fn connect_to(&self, address: SocketAddr) -> io::Result<TcpIo> {
        connect_to(address, self.timeout).await
    }

    /// Waits for the pending attempt, or for a new one.
    pub(super) async fn connect_tcp(&self, address: &str) -> io::Result<TcpIo> {
        poll_fn(|context| {
            let mut pending = self.pending.borrow_mut();
            let (_, attempt) = pending.get_or_insert_with(|| {
                (address.to_owned(), Box::pin(connect_to_any(address.to_owned(), self.timeout)))
            });
            let connected = ready!(attempt.as_mut().poll(context));
            *pending = None;
            Poll::Ready(connected)
        })
        .await
    }
}

/// Tries the addresses of a name in turn, each for `timeout`, and returns the first connection.
async fn connect_to_any(name: String, timeout: Duration) -> io::Result<TcpIo> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, format!("{name} has no address"));
    let resolve = move || match host_and_port(&name) {
        // The host has no brackets, so an IPv6 address may contain its interface: fe80::1%eth0.
        Some(host_and_port) => host_and_port.to_socket_addrs(),
        None => name.to_socket_addrs(),
    };
    for address in blocking(resolve).await? {
        match connect_to(address, timeout).await {
            Ok(io) => return Ok(io),
            Err(error) => last = error,
        }
    }
    Err(last)
}

async fn connect_to(address: SocketAddr, timeout: Duration) -> io::Result<TcpIo> {
    let stream = Socket::connect(address, timeout).await?;
    stream.set_nodelay()?;
    // By default, the kernel takes minutes to detect that a peer has disappeared.
    os_net::set_user_timeout(stream.as_raw_fd(), timeout)?;
    // That limit needs unanswered packets. On an idle link the kernel sends them, without waking the core.
    os_net::set_keepalive(stream.as_raw_fd(), timeout / 3)?;
    Ok(TcpIo::new(stream))
}
