//! The connections and listeners of an executor, on either [backend](crate::backend).
//!
//! A socket asks its executor only when it will be ready, and then calls the kernel itself.
//!
//! Invariants:
//! - A dropped socket is shut down, which the peer notices at once, unless another executor has taken it.
//! - A write calls the kernel first, and waits only if the socket has no room.

use std::future::poll_fn;
use std::io;
use std::net::{self, Shutdown, SocketAddr};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_lite::future::or;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, SockRef, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::executor::next_turn;
use crate::os;
use crate::sleeps::Sleeps;
use crate::watched::{Direction, Watched};

#[cfg(test)]
mod tests;

/// A TCP connection of the executor on this thread. It has no buffer.
pub struct Socket {
    watched: Watched,
    is_handed_over: bool,
}

impl Socket {
    /// Connects to an address, or fails after `timeout`.
    pub async fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
        match socket.connect(&address.into()) {
            Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Err(error),
            _ => {}
        }
        let socket = Self::from(net::TcpStream::from(socket));
        let late = async {
            Sleeps::of_thread().sleep(timeout).await;
            Err(io::ErrorKind::TimedOut.into())
        };
        or(wait_for(&socket.watched, Direction::Write, PollFlags::OUT), late).await?;
        socket.socket().take_error()?.map_or(Ok(socket), Err)
    }

    /// Turns Nagle's algorithm off.
    pub fn set_nodelay(&self) -> io::Result<()> {
        self.socket().set_tcp_nodelay(true)
    }

    /// Returns the connection for another executor. The caller must drop this socket without using it again.
    /// The kernel keeps the unread bytes.
    ///
    /// `None`: the process has no free descriptor.
    pub fn hand_over(&mut self) -> Option<net::TcpStream> {
        let copy = self.socket().try_clone().ok()?;
        self.is_handed_over = true;
        Some(copy.into())
    }

    fn socket(&self) -> SockRef<'_> {
        SockRef::from(&self.watched)
    }
}

/// Waits until a socket has an event or an error, which the caller cannot learn from a failed system call.
async fn wait_for(socket: &Watched, direction: Direction, event: PollFlags) -> io::Result<()> {
    loop {
        poll_fn(|context| socket.poll_ready(direction, context)).await?;
        let polled = || poll(&mut [PollFd::new(socket, event)], Some(&Timespec::default()));
        if rustix::io::retry_on_intr(polled)? > 0 {
            return Ok(());
        }
        socket.clear_ready(direction);
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if !self.is_handed_over {
            // A poll may keep the descriptor open for a while. An error means that the connection has ended.
            let _ = self.socket().shutdown(Shutdown::Both);
        }
    }
}

impl From<glommio::net::TcpStream> for Socket {
    fn from(stream: glommio::net::TcpStream) -> Self {
        os::net::release(stream).into()
    }
}

impl From<net::TcpStream> for Socket {
    fn from(stream: net::TcpStream) -> Self {
        Self { watched: Watched::new(stream.into()), is_handed_over: false }
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.socket().as_raw_fd()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.watched.poll_ready(Direction::Read, context))?;
            match os::net::receive(&self.socket(), buf) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.watched.clear_ready(Direction::Read);
                }
                received => {
                    // A short read has emptied the socket, which saves the next call.
                    if received? > 0 && buf.remaining() > 0 {
                        self.watched.clear_ready(Direction::Read);
                    }
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match os::net::send(self.as_raw_fd(), buf) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.watched.clear_ready(Direction::Write);
                if self.watched.poll_ready(Direction::Write, context)?.is_ready() {
                    context.waker().wake_by_ref();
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
pub struct Listener(Watched);

impl Listener {
    /// Takes a listener that does not block. It may have the descriptor of a Unix socket.
    pub fn new(listener: net::TcpListener) -> Self {
        Self(Watched::new(listener.into()))
    }

    /// Waits until a connection can be accepted. Other tasks run first, also if there is one already.
    pub async fn readable(&self) -> io::Result<()> {
        next_turn().await;
        wait_for(&self.0, Direction::Read, PollFlags::IN).await
    }

    /// Accepts a connection, or fails with [`io::ErrorKind::WouldBlock`]. One of a Unix socket has no
    /// address.
    pub fn accept(&self) -> io::Result<(Socket, Option<SocketAddr>)> {
        let (stream, from) = SockRef::from(&self.0).accept()?;
        Ok((net::TcpStream::from(stream).into(), from.as_socket()))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // It fails only if the socket does not listen.
        let _ = SockRef::from(&self.0).shutdown(Shutdown::Both);
    }
}
