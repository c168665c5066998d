//! Clients and peers share a port, unless its `Port` excludes one of them. A client starts with HTTP, a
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
//! - Connections that have not identified themselves have a timeout, and are evicted when others need their
//!   places. Only the time that the node waits for a connection counts against it.
//! - A core has at most `sockets_max` accepted sockets besides its links, so clients cannot take the file
//!   descriptors of the node.
//!
//! This module does not know the first bytes of a peer: everything that is not HTTP is passed on.

use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;
use std::{fs, io, net, thread};

use distribkv_env::Env;
use distribkv_env::occupancy::Occupancy;
use distribkv_env::os::net::{BoundSocket, Sharing, set_keepalive};
use distribkv_env::socket::{Listener, Socket};

use super::handshakes::{Fit, Handshakes};
use super::negotiation::Negotiation;
use super::protocol::Protocol;
use super::transport::{Accepted, TcpIo};
use super::{Edge, http1, moves};
use crate::keyspace::Store;
use crate::scope::port::{BACKLOG, Entrance};

/// The most free connections that the handshakes of a listener may use. It bounds the queue of signatures.
const BORROWED_PLACES_MAX: usize = 4096;

/// The handshakes that the port of a keyspace may have although other ports have taken all places.
const GUARANTEED_HANDSHAKES: usize = 4;

/// Connections accepted before the executor's other tasks run.
const ACCEPTS_PER_TURN_MAX: usize = 64;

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

/// The task of one listener.
pub(super) struct Acceptor<E: Env, S: Store> {
    edge: Edge<E, S>,
    entrance: Entrance,
    handshakes: Rc<Handshakes>,
    on_peer: Rc<dyn Fn(TcpIo)>,
    /// The handshakes of this listener.
    own: Occupancy,
}

impl<E: Env, S: Store> Acceptor<E, S> {
    pub(super) fn new(
        edge: &Edge<E, S>,
        entrance: Entrance,
        handshakes: Rc<Handshakes>,
        on_peer: Rc<dyn Fn(TcpIo)>,
    ) -> Self {
        edge.slots().register(&handshakes);
        Self { edge: edge.clone(), entrance, handshakes, on_peer, own: Occupancy::default() }
    }

    /// Accepts connections until it is dropped.
    pub(super) async fn run(self, listener: net::TcpListener) {
        let (scope, listener) = (self.edge.scope(), Listener::new(listener));
        loop {
            if listener.readable().await.is_err() {
                scope.env().sleep(ACCEPT_PAUSE).await;
            }
            for _ in 0..ACCEPTS_PER_TURN_MAX {
                self.make_room().await;
                match listener.accept() {
                    Ok(accepted) => self.start_handshake(accepted),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    // The client has closed the connection already.
                    Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                    Err(error) => {
                        scope.log_refusal(format!("cannot accept a connection: {error}"));
                        scope.env().sleep(ACCEPT_PAUSE).await;
                        break;
                    }
                }
            }
        }
    }

    /// Waits until another connection fits.
    async fn make_room(&self) {
        let (scope, handshakes) = (self.edge.scope(), &self.handshakes);
        let is_of_keyspace = self.entrance.keyspace.is_some();
        loop {
            let free = scope.limits().connections_max.saturating_sub(self.edge.connections());
            let fit = if !self.edge.slots().has_socket_for(self.entrance, scope.limits()) {
                handshakes.evict_silent(scope.env().now());
                self.edge.slots().reclaim_sockets(scope.env().now());
                Fit::No { retry_after: SOCKET_PAUSE }
            } else if is_of_keyspace && self.own.count() < GUARANTEED_HANDSHAKES {
                Fit::Yes
            } else {
                handshakes.make_room(free.min(BORROWED_PLACES_MAX), scope.env().now())
            };
            match fit {
                Fit::Yes => return,
                // The ports of keyspaces share the signal, which wakes only one of them.
                Fit::No { retry_after } => {
                    handshakes.changed.wait_until(scope.env().sleep(retry_after.min(ACCEPT_PAUSE))).await
                }
            }
        }
    }

    /// Starts a task that identifies a new connection and serves it.
    fn start_handshake(&self, (stream, from): (Socket, Option<SocketAddr>)) {
        let (scope, entrance) = (self.edge.scope(), self.entrance);
        let (edge, on_peer) = (self.edge.clone(), Rc::clone(&self.on_peer));
        let handshake = self.handshakes.begin(scope.env().now());
        let of_listener = self.own.acquire();
        let accepted = Accepted { from, _place: Box::new(edge.slots().take_socket()) };
        scope.env().spawn(async move {
            // The client of a Unix socket is on this host.
            let nodelay = from.map_or(Ok(()), |_| stream.set_nodelay());
            let from = from.map_or(Ipv4Addr::LOCALHOST.into(), |from| from.ip().to_canonical());
            let mut io = TcpIo::accepted(stream, accepted);
            let negotiation = Negotiation { edge: &edge, io: &mut io, from, handshake: &handshake };
            let identified = if nodelay.is_ok() { negotiation.identify(entrance).await } else { None };
            drop((handshake, of_listener));
            let Some((protocol, info, edge)) = identified else { return };
            match protocol {
                Protocol::Http1 => {
                    // HTTP/1 has no pings that would end the watch of a lost client. Unix sockets need none.
                    let _ = set_keepalive(io.as_raw_fd(), edge.scope().limits().keepalive_interval);
                    Box::pin(http1::serve(&edge, io, info, entrance.port.role)).await;
                }
                Protocol::Http2 | Protocol::Preamble => {
                    moves::serve_movable(&edge, io, info, entrance.port.role).await
                }
                Protocol::Other => on_peer(io),
                Protocol::Tls => unreachable!("a negotiation returns the protocol inside TLS"),
            }
        });
    }
}
