//! Listening sockets with options that the standard library does not offer: first bound exclusively, then
//! shared.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{BorrowedFd, FromRawFd as _, IntoRawFd as _, OwnedFd, RawFd};
use std::time::Duration;

use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::unix::AsyncFd;

/// Whether other sockets of this process may listen on the same address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// They may (`SO_REUSEPORT`).
    Shared,
    /// The binding fails if any socket has the address. Later sockets may share it.
    FirstAlone,
}

/// A socket bound to an address, not listening yet.
#[derive(Debug)]
pub struct BoundSocket {
    socket: Socket,
}

impl BoundSocket {
    /// Binds a socket. `SO_REUSEADDR` is set, so that closed connections in TIME_WAIT do not prevent it,
    /// while a listener does.
    ///
    /// With [`Sharing::FirstAlone`] the binding succeeds only if no other socket has the address.
    /// `SO_REUSEPORT` is set after the binding, so that no other process can take the address in between.
    ///
    /// # Errors
    ///
    /// The kernel's error: [`io::ErrorKind::AddrInUse`] if another process listens on the address.
    pub fn bind(address: SocketAddr, sharing: Sharing) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_address(true)?;
        // Restricts the socket to IPv6, except for the unspecified address, which also accepts IPv4.
        if address.is_ipv6() {
            socket.set_only_v6(!address.ip().is_unspecified())?;
        }
        match sharing {
            Sharing::Shared => {
                socket.set_reuse_port(true)?;
                socket.bind(&address.into())?;
            }
            Sharing::FirstAlone => {
                socket.bind(&address.into())?;
                socket.set_reuse_port(true)?;
            }
        }
        Ok(Self { socket })
    }

    /// Starts to listen.
    ///
    /// # Errors
    ///
    /// The kernel's error.
    pub fn listen(self, backlog: i32) -> io::Result<TcpListener> {
        self.socket.listen(backlog)?;
        self.socket.set_nonblocking(true)?;
        Ok(self.socket.into())
    }
}

/// Converts a connection into one of the glommio executor on this thread.
///
/// On an executor of [`start_executor`](crate::executor::start_executor), its reads and writes would wait
/// forever, and each call leaks a request. Convert `stream` into a [`Socket`](crate::socket::Socket) instead.
#[must_use]
pub fn adopt(stream: TcpStream) -> glommio::net::TcpStream {
    // SAFETY: the descriptor is a socket that `stream` alone owned and gives up here.
    unsafe { glommio::net::TcpStream::from_raw_fd(stream.into_raw_fd()) }
}

/// The reverse of [`adopt`].
pub(crate) fn release(stream: glommio::net::TcpStream) -> TcpStream {
    // SAFETY: the descriptor is a socket that `stream` alone owned and gives up here.
    unsafe { TcpStream::from_raw_fd(stream.into_raw_fd()) }
}

/// Sends as many bytes as the socket has room for, and returns their number.
pub fn send(socket: RawFd, bytes: &[u8]) -> io::Result<usize> {
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the kernel reads at most the given length, which is the slice's; a wrong descriptor is an
    // error.
    let sent = unsafe { libc::send(socket, bytes.as_ptr().cast(), bytes.len(), flags) };
    usize::try_from(sent).map_err(|_| io::Error::last_os_error())
}

/// Registers a descriptor with the runtime of this thread. A failure returns it with the error.
pub(crate) fn register(file: OwnedFd) -> Result<AsyncFd<OwnedFd>, (OwnedFd, io::Error)> {
    // SAFETY: the value owns its descriptor, and no caller replaces it while it is registered.
    unsafe { AsyncFd::register(file) }.map_err(|error| error.into_parts())
}

/// Appends the bytes that have arrived, as far as they fit, and returns their number.
pub(crate) fn receive(socket: &Socket, buf: &mut tokio::io::ReadBuf<'_>) -> io::Result<usize> {
    // SAFETY: the kernel writes only initialized bytes.
    let received = socket.recv_with_flags(unsafe { buf.unfilled_mut() }, libc::MSG_DONTWAIT)?;
    // SAFETY: it has written this number of them.
    unsafe { buf.assume_init(received) };
    buf.advance(received);
    Ok(received)
}

/// Whether a connection has unread data, or was closed by its peer.
#[must_use]
pub fn has_unread(socket: RawFd) -> bool {
    let mut byte = 0_u8;
    let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT;
    // SAFETY: the kernel writes at most one byte, into a byte that lives through the call; a wrong descriptor
    // is an error.
    unsafe { libc::recv(socket, (&raw mut byte).cast(), 1, flags) >= 0 }
}

/// Lets the kernel close a connection whose data is not acknowledged within this time.
///
/// # Errors
///
/// The kernel's error.
pub fn set_user_timeout(socket: RawFd, patience: Duration) -> io::Result<()> {
    let millis = libc::c_uint::try_from(patience.as_millis()).unwrap_or(libc::c_uint::MAX);
    let length = libc::socklen_t::try_from(size_of::<libc::c_uint>()).expect("four bytes");
    // SAFETY: the option takes one unsigned int, which lives through the call; a wrong descriptor is an
    // error.
    let result = unsafe {
        let option = (&raw const millis).cast::<libc::c_void>();
        libc::setsockopt(socket, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, option, length)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The smoothed round-trip time of a TCP connection.
#[must_use]
pub fn round_trip_time(socket: RawFd) -> Option<Duration> {
    // SAFETY: the struct has only integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = libc::socklen_t::try_from(size_of_val(&info)).ok()?;
    // SAFETY: the kernel writes at most `length` bytes into `info`, and both live through the call; a wrong
    // descriptor is an error.
    let result = unsafe {
        libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length)
    };
    (result == 0).then(|| Duration::from_micros(info.tcpi_rtt.into()))
}

/// Lets the kernel probe a connection that is silent for this time, and close it if its peer is gone. The
/// kernel counts whole seconds, and at least one.
///
/// # Errors
///
/// The kernel's error.
pub fn set_keepalive(socket: RawFd, silence: Duration) -> io::Result<()> {
    // SAFETY: the caller keeps the descriptor open during the call.
    let socket = unsafe { BorrowedFd::borrow_raw(socket) };
    let [time, interval] = [silence, silence / 3].map(|time| time.max(Duration::from_secs(1)));
    let probes = TcpKeepalive::new().with_time(time).with_interval(interval).with_retries(3);
    SockRef::from(&socket).set_tcp_keepalive(&probes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_taken_alone_and_then_shared() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let wanted: SocketAddr = address.parse().expect("it is an address");
            let first = BoundSocket::bind(wanted, Sharing::FirstAlone).expect("a free port");
            let first = first.listen(16).expect("it is bound");
            let taken = first.local_addr().expect("it is bound");
            let alone = BoundSocket::bind(taken, Sharing::FirstAlone).expect_err("it is taken");
            assert_eq!(alone.kind(), io::ErrorKind::AddrInUse);
            let second = BoundSocket::bind(taken, Sharing::Shared).expect("it may be shared");
            second.listen(16).expect("it is bound");
        }
    }
}
