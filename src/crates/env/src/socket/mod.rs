//! The connections and listeners of an executor, on either [backend](crate::backend).
//!
//! Invariants:
//! - A dropped socket is shut down, which the peer notices at once.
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
pub struct Socket(Connection);

enum Connection {
    Uring(UringSocket),
    Epoll(Registered),
}

impl Socket {
    /// Connects to an address, or fails after `timeout`.
    pub async fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        Ok(Self(match Backend::of_thread() {
            Backend::IoUring => Connection::Uring(UringSocket::connect(address, timeout).await?),
            Backend::Epoll => Connection::Epoll(Registered::connect(address, timeout).await?),
        }))
    }

    /// Turns Nagle's algorithm off.
    pub fn set_nodelay(&self) -> io::Result<()> {
        match &self.0 {
            Connection::Uring(socket) => socket.set_nodelay(),
            Connection::Epoll(socket) => socket.socket().set_tcp_nodelay(true),
        }
    }
}

impl From<glommio::net::TcpStream> for Socket {
    fn from(stream: glommio::net::TcpStream) -> Self {
        Self(Connection::Uring(stream.into()))
    }
}

impl From<net::TcpStream> for Socket {
    fn from(stream: net::TcpStream) -> Self {
        match Backend::of_thread() {
            Backend::IoUring => os::net::adopt(stream).into(),
            Backend::Epoll => Self(Connection::Epoll(Registered::new(stream.into()))),
        }
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        match &self.0 {
            Connection::Uring(socket) => socket.as_raw_fd(),
            Connection::Epoll(socket) => socket.socket().as_raw_fd(),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Connection::Uring(socket) => Pin::new(socket).poll_read(context, buf),
            Connection::Epoll(socket) => socket.poll_read(context, buf),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match os::net::send(self.as_raw_fd(), buf) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                match &self.0 {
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
        match &self.0 {
            Connection::Uring(socket) => socket.shut_down(Shutdown::Write),
            Connection::Epoll(socket) => Poll::Ready(socket.socket().shutdown(Shutdown::Write)),
        }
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
