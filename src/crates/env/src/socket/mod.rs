//! The connections and listeners of an executor, on either [backend](crate::backend).
//!
//! Invariants:
//! - A dropped socket is shut down, which the peer notices at once, unless another executor has taken it.
//! - A write calls the kernel first, and waits only if the socket has no room.

use std::io;
use std::net::{self, Shutdown, SocketAddr};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use glommio::io::PollableFd;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::backend::Backend;
use crate::executor::cause;
use crate::os;
use crate::requests::uncancelled;
use epoll::Registered;
use uring::UringSocket;

mod epoll;
mod uring;

/// A TCP connection of the executor on this thread. It has no buffer.
pub struct Socket {
    connection: Connection,
    is_handed_over: bool,
}

enum Connection {
    Uring(UringSocket),
    Epoll(Registered),
}

impl Socket {
    /// Connects to an address, or fails after `timeout`.
    pub async fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let connection = match Backend::of_thread() {
            Backend::IoUring => Connection::Uring(UringSocket::connect(address, timeout).await?),
            Backend::Epoll => Connection::Epoll(Registered::connect(address, timeout).await?),
        };
        Ok(Self { connection, is_handed_over: false })
    }

    /// Turns Nagle's algorithm off.
    pub fn set_nodelay(&self) -> io::Result<()> {
        self.socket().set_tcp_nodelay(true)
    }

    /// Returns the connection for another executor. The caller must drop this socket without using it again.
    ///
    /// `None`: the last read or write still waits for the socket, or the process has no free descriptor.
    pub fn hand_over(&mut self) -> Option<net::TcpStream> {
        if matches!(&self.connection, Connection::Uring(socket) if socket.has_request()) {
            return None;
        }
        let copy = self.socket().try_clone().ok()?;
        self.is_handed_over = true;
        Some(copy.into())
    }

    fn socket(&self) -> SockRef<'_> {
        match &self.connection {
            Connection::Uring(socket) => socket.socket(),
            Connection::Epoll(socket) => socket.socket(),
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if !self.is_handed_over {
            // An error means that the connection has ended already, and its requests with it.
            let _ = self.socket().shutdown(Shutdown::Both);
        }
    }
}

/// Convert a stream before the task that made it waits. Otherwise its first request is cancelled.
impl From<glommio::net::TcpStream> for Socket {
    fn from(stream: glommio::net::TcpStream) -> Self {
        os::net::release(stream).into()
    }
}

impl From<net::TcpStream> for Socket {
    fn from(stream: net::TcpStream) -> Self {
        let connection = match Backend::of_thread() {
            Backend::IoUring => Connection::Uring(UringSocket::new(stream.into())),
            Backend::Epoll => Connection::Epoll(Registered::new(stream.into())),
        };
        Self { connection, is_handed_over: false }
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.socket().as_raw_fd()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.connection {
            Connection::Uring(socket) => socket.poll_read(context, buf),
            Connection::Epoll(socket) => socket.poll_read(context, buf),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match os::net::send(self.as_raw_fd(), buf) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                match &self.connection {
                    Connection::Uring(socket) => socket.wake_when_writable(context.waker()),
                    Connection::Epoll(socket) => socket.wake_when_writable(context)?,
                }
                Poll::Pending
            }
            sent => Poll::Ready(sent),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket().shutdown(Shutdown::Write))
    }
}

/// A listener of the executor on this thread. Dropping it also ends the listening of its clones.
pub struct Listener(Listening);

enum Listening {
    Uring(Rc<PollableFd<net::TcpListener>>),
    Epoll(Registered),
}

impl Listener {
    /// Takes a listener that does not block. It may have the descriptor of a Unix socket.
    pub fn new(listener: net::TcpListener) -> Self {
        Self(match Backend::of_thread() {
            Backend::IoUring => Listening::Uring(Rc::new(uring::pollable(listener))),
            Backend::Epoll => Listening::Epoll(Registered::new(listener.into())),
        })
    }

    /// Waits until a connection can be accepted.
    pub async fn readable(&self) -> io::Result<()> {
        match &self.0 {
            Listening::Uring(socket) => {
                let socket = Rc::clone(socket);
                uncancelled(async move { socket.readable().await }).await.map_err(cause)
            }
            Listening::Epoll(socket) => socket.readable().await,
        }
    }

    /// Accepts a connection, or fails with [`io::ErrorKind::WouldBlock`]. One of a Unix socket has no
    /// address.
    pub fn accept(&self) -> io::Result<(Socket, Option<SocketAddr>)> {
        let (stream, from) = self.socket().accept()?;
        Ok((net::TcpStream::from(stream).into(), from.as_socket()))
    }

    fn socket(&self) -> SockRef<'_> {
        match &self.0 {
            Listening::Uring(socket) => socket.get_ref().into(),
            Listening::Epoll(socket) => socket.socket(),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // It fails only if the socket does not listen, and then no request waits.
        let _ = self.socket().shutdown(Shutdown::Both);
    }
}
