//! Clients and peers share a port, unless its [`Port`] excludes one of them. A client starts with HTTP, a
//! peer with something else:
//!
//! ```text
//! first bytes   "PRI * HTTP/2.0"       client ─► Edge
//!               "GET ", "HEAD ", …     client ─► `web`
//!               "DKVKEYS1"             client ─► Edge of the keyspace that it names
//!               TLS handshake          client or peer, see `negotiation`
//!               anything else          peer or unknown ─► the links check the bytes
//!               none before timeout    closed
//! ```
//!
//! Invariants:
//! - The address stays bound from the check that it is free until the node listens on it.
//! - Connections that have not identified themselves have their own limit and timeout, so they never keep
//!   others out. Only the time that the node waits for a connection counts against it.
//! - A core has at most `sockets_max` accepted sockets besides its links, so clients cannot take the file
//!   descriptors of the node.
//!
//! This module does not know the first bytes of a peer: everything that is not HTTP is passed on.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;
use std::{fs, io, net, thread};

use distribkv_env::Env;
use distribkv_env::os::net::{BoundSocket, Sharing, has_unread, set_keepalive};
use distribkv_env::socket::{Listener, Socket};
use futures_lite::future::or;

use super::handshakes::{Fit, Handshake, Handshakes};
use super::protocol::Protocol;
use super::transport::{Accepted, TcpIo};
use crate::keyspace::Store;
use crate::scope::port::{Entrance, Port, Role};
use crate::{ClientInfo, Edge};

/// The backlog of each listener: room for the clients that reconnect after a restart. The kernel lowers it to
/// `net.core.somaxconn`.
pub(crate) const BACKLOG: i32 = 4096;

/// The most free connections that the handshakes of a listener may use. It bounds the queue of signatures.
const TLS_HANDSHAKES_MAX: usize = 4096;

/// The handshakes that the port of a keyspace may have although other ports have taken all places.
const GUARANTEED_HANDSHAKES: usize = 4;

/// Connections accepted before the executor's other tasks run.
const ACCEPTS_PER_TURN_MAX: usize = 64;

/// How long an evicted connection is kept if its first bytes have just arrived.
const LATE_BYTES_PAUSE: Duration = Duration::from_millis(100);

/// The shortest time between two checks of a handshake's timeout, which stands still while the node signs.
const TIMEOUT_CHECK_MIN: Duration = Duration::from_millis(10);

/// Attempts to bind an address in use, 2 s in all: the listener of a killed process outlives it by some
/// milliseconds.
const BIND_TRIES_MAX: u32 = 100;

/// The pause between two attempts.
const BIND_PAUSE: Duration = Duration::from_millis(20);

/// The pause after a failed accept, mostly for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The pause while the core has no socket left.
const SOCKET_PAUSE: Duration = Duration::from_millis(10);

/// Why an address cannot be listened on.
// `r#source` is no `Error::source`: the message already contains the cause.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("cannot resolve {host:?}: {source}")]
    Resolve { host: String, r#source: io::Error },
    #[error("{0} is in use by another process; choose another port")]
    InUse(SocketAddr),
    #[error("cannot listen on {address}: {source}")]
    Io { address: SocketAddr, r#source: io::Error },
}

/// The listeners of a node: one for each core and address.
#[derive(Debug)]
pub struct Listeners {
    /// One entry for each core.
    pub cores: Vec<Vec<net::TcpListener>>,
    /// The addresses, with the port that the kernel chose in place of port 0.
    pub addresses: Vec<SocketAddr>,
}

/// Listens on every address of a host name, with one listener for each core. Blocks: only for the start.
///
/// # Errors
///
/// An address cannot be bound. Addresses that this machine does not have (with IPv6 disabled, for example)
/// are skipped if another one is left.
pub fn bind(host: &str, port: u16, cores: usize) -> Result<Listeners, BindError> {
    assert!(cores > 0, "a node has at least one core");
    let resolved = (host, port).to_socket_addrs();
    let resolved = resolved.map_err(|source| BindError::Resolve { host: host.to_owned(), source })?;
    let mut listeners = Listeners { cores: (0..cores).map(|_| Vec::new()).collect(), addresses: Vec::new() };
    let mut unavailable = None;
    for mut address in resolved {
        if let Some(first) = listeners.addresses.first() {
            address.set_port(first.port());
        }
        if listeners.addresses.contains(&address) {
            continue;
        }
        match bind_address(address, &mut listeners) {
            Err(BindError::Io { source, .. }) if is_not_local(&source) => {
                unavailable = Some(BindError::Io { address, source });
            }
            bound => bound?,
        }
    }
    match unavailable {
        Some(error) if listeners.addresses.is_empty() => Err(error),
        _ if listeners.addresses.is_empty() => {
            let source = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
            Err(BindError::Resolve { host: host.to_owned(), source })
        }
        _ => Ok(listeners),
    }
}

/// Listens on a Unix socket, which all cores share. It replaces the socket file of a process that has ended.
///
/// # Errors
///
/// The kernel's error.
pub fn bind_unix(path: &Path, cores: usize) -> io::Result<Listeners> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    for _ in 0..if is_socket { BIND_TRIES_MAX } else { 0 } {
        if UnixStream::connect(path).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            fs::remove_file(path)?;
            break;
        }
        thread::sleep(BIND_PAUSE);
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    let cores = (0..cores).map(|_| Ok(vec![OwnedFd::from(listener.try_clone()?).into()]));
    Ok(Listeners { cores: cores.collect::<io::Result<_>>()?, addresses: Vec::new() })
}

/// Whether the error means that this machine does not have the address or its protocol.
fn is_not_local(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EADDRNOTAVAIL | libc::EAFNOSUPPORT))
}

fn bind_address(address: SocketAddr, listeners: &mut Listeners) -> Result<(), BindError> {
    let failed = |source| BindError::Io { address, source };
    let first = bind_alone(address)?.listen(BACKLOG).map_err(failed)?;
    let bound_address = first.local_addr().map_err(failed)?;
    let mut bound = vec![first];
    while bound.len() < listeners.cores.len() {
        let next =
            BoundSocket::bind(bound_address, Sharing::Shared).and_then(|socket| socket.listen(BACKLOG));
        bound.push(next.map_err(failed)?);
    }
    for (core, listener) in listeners.cores.iter_mut().zip(bound) {
        core.push(listener);
    }
    listeners.addresses.push(bound_address);
    Ok(())
}

/// Binds an unused address, with retries.
fn bind_alone(address: SocketAddr) -> Result<BoundSocket, BindError> {
    for _ in 0..BIND_TRIES_MAX {
        match BoundSocket::bind(address, Sharing::FirstAlone) {
            Ok(socket) => return Ok(socket),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => thread::sleep(BIND_PAUSE),
            Err(source) => return Err(BindError::Io { address, source }),
        }
    }
    Err(BindError::InUse(address))
}

impl<E: Env, S: Store> Edge<E, S> {
    /// Accepts connections on the executor of this thread until the core shuts down. If a connection does
    /// not start with the HTTP/2 preface, it is passed to `on_peer`.
    pub async fn accept(&self, listener: net::TcpListener, on_peer: impl Fn(TcpIo) + Clone + 'static) {
        self.accept_on(listener, Port::default(), on_peer).await;
    }

    /// Like [`Self::accept`], for a listener with fewer services.
    #[doc(hidden)]
    pub async fn accept_on(
        &self,
        listener: net::TcpListener,
        port: Port,
        on_peer: impl Fn(TcpIo) + Clone + 'static,
    ) {
        let listener = Listener::new(listener);
        let drained = async {
            self.closing().begun().await;
        };
        let handshakes = Rc::new(Handshakes::new(self.limits().handshakes_max));
        or(
            drained,
            self.accept_all(&listener, Entrance { port, keyspace: None }, &handshakes, Rc::new(on_peer)),
        )
        .await;
    }

    pub(crate) async fn accept_all(
        &self,
        listener: &Listener,
        entrance: Entrance,
        handshakes: &Rc<Handshakes>,
        on_peer: Rc<dyn Fn(TcpIo)>,
    ) {
        // One reference for each handshake of this listener, plus this one.
        let own = Rc::new(());
        let has_guarantee = || entrance.keyspace.is_some() && Rc::strong_count(&own) <= GUARANTEED_HANDSHAKES;
        loop {
            if listener.readable().await.is_err() {
                self.env().sleep(ACCEPT_PAUSE).await;
            }
            for _ in 0..ACCEPTS_PER_TURN_MAX {
                self.make_room(handshakes, entrance, has_guarantee).await;
                match listener.accept() {
                    Ok(accepted) => {
                        self.start_handshake(accepted, entrance, handshakes, Rc::clone(&own), on_peer.clone())
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    // The client has closed the connection already.
                    Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                    Err(error) => {
                        self.log_refusal(format!("cannot accept a connection: {error}"));
                        self.env().sleep(ACCEPT_PAUSE).await;
                        break;
                    }
                }
            }
        }
    }

    /// Waits until another connection fits.
    async fn make_room(&self, handshakes: &Handshakes, entrance: Entrance, has_guarantee: impl Fn() -> bool) {
        loop {
            let free = self.limits().connections_max.saturating_sub(self.connections());
            let fit = if !self.has_socket_for(entrance) {
                handshakes.evict_silent(self.env().now());
                Fit::No { retry_after: SOCKET_PAUSE }
            } else if has_guarantee() {
                Fit::Yes
            } else {
                handshakes.make_room(free.min(TLS_HANDSHAKES_MAX), self.env().now())
            };
            match fit {
                Fit::Yes => return,
                // The ports of keyspaces share the signal, which wakes only one of them.
                Fit::No { retry_after } => {
                    handshakes.changed.wait_until(self.env().sleep(retry_after.min(ACCEPT_PAUSE))).await
                }
            }
        }
    }

    /// Created keyspaces leave sockets to the other clients, and those to the ports for peers and probes.
    fn has_socket_for(&self, entrance: Entrance) -> bool {
        let spare = self.limits().spare_sockets();
        let left_free = match entrance.port.role {
            _ if entrance.keyspace.is_some() => spare / 2,
            Role::All | Role::Clients | Role::Http => spare / 4,
            Role::Metrics | Role::Peers => 0,
        };
        Rc::strong_count(&self.inner.sockets) - 1 + left_free < self.limits().sockets_max()
    }

    /// Starts a task that identifies a new connection and serves it.
    fn start_handshake(
        &self,
        (stream, from): (Socket, Option<SocketAddr>),
        entrance: Entrance,
        handshakes: &Rc<Handshakes>,
        of_listener: Rc<()>,
        on_peer: Rc<dyn Fn(TcpIo)>,
    ) {
        let (edge, handshake) = (self.clone(), handshakes.begin(self.env().now()));
        let accepted = Accepted { from, _place: Box::new(Rc::clone(&self.inner.sockets)) };
        self.env().spawn(async move {
            // The client of a Unix socket is on this host.
            let nodelay = from.map_or(Ok(()), |_| stream.set_nodelay());
            let from = from.map_or(Ipv4Addr::LOCALHOST.into(), |from| from.ip().to_canonical());
            let mut io = TcpIo::accepted(stream, accepted);
            let identified = match nodelay {
                Ok(()) => edge.identify(&mut io, from, entrance, &handshake).await,
                Err(_) => None,
            };
            drop((handshake, of_listener));
            let Some((protocol, info, edge)) = identified else { return };
            match protocol {
                Protocol::Http1 => {
                    // HTTP/1 has no pings that would end the watch of a lost client. Unix sockets need none.
                    let _ = set_keepalive(io.as_raw_fd(), edge.limits().keepalive_interval);
                    Box::pin(edge.serve_http_as(io, info, entrance.port.role)).await;
                }
                Protocol::Http2 | Protocol::Preamble => {
                    edge.serve_movable(io, info, entrance.port.role).await
                }
                Protocol::Other => on_peer(io),
                Protocol::Tls => unreachable!("a negotiation returns the protocol inside TLS"),
            }
        });
    }

    /// Negotiates a connection. `None` after a refusal, the timeout, an eviction, or the start of a shutdown.
    async fn identify(
        &self,
        io: &mut TcpIo,
        from: IpAddr,
        entrance: Entrance,
        handshake: &Handshake,
    ) -> Option<(Protocol, ClientInfo, Self)> {
        let socket = io.as_raw_fd();
        let remaining =
            || self.limits().handshake_timeout.saturating_sub(handshake.silence(self.env().now()));
        let expired = async {
            while !handshake.is_evicted() && !remaining().is_zero() {
                handshake.evicted.wait_until(self.env().sleep(remaining().max(TIMEOUT_CHECK_MIN))).await;
                // If bytes arrived while the executor was busy, the read below gets a chance to see them.
                if has_unread(socket) {
                    self.env().sleep(LATE_BYTES_PAUSE).await;
                }
            }
            if handshake.is_evicted() {
                self.log_refusal("closing silent connections to accept new ones");
            }
            None
        };
        let drained = async {
            self.closing().begun().await;
            None
        };
        or(self.negotiate(io, from, entrance, handshake), or(expired, drained)).await
    }
}
