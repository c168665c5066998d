//! A connection or a listener on epoll.
//!
//! tokio registers descriptors edge-triggered, and remembers their readiness. It is cleared only directly
//! after the kernel has shown that the socket is not ready. Events are collected on this thread, so none can
//! arrive between the two steps.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_lite::future::or;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::ReadBuf;
use tokio::io::unix::AsyncFd;

use crate::os;
use crate::sleeps::Sleeps;

/// A socket of this thread's runtime. If the kernel has refused to watch it, every wait returns that error.
pub(super) struct Registered(Result<AsyncFd<OwnedFd>, (OwnedFd, io::Error)>);

impl Registered {
    pub(super) fn new(socket: OwnedFd) -> Self {
        Self(os::net::register(socket))
    }

    pub(super) async fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let late = async {
            Sleeps::of_thread().sleep(timeout).await;
            Err(io::ErrorKind::TimedOut.into())
        };
        let stream = or(tokio::net::TcpStream::connect(address), late).await?;
        Ok(Self::new(stream.into_std()?.into()))
    }

    pub(super) fn socket(&self) -> SockRef<'_> {
        self.0.as_ref().map_or_else(|(socket, _)| socket, AsyncFd::get_ref).into()
    }

    fn watched(&self) -> io::Result<&AsyncFd<OwnedFd>> {
        self.0.as_ref().map_err(|(_, error)| io::Error::new(error.kind(), format!("epoll: {error}")))
    }

    pub(super) fn poll_read(&self, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut readiness = ready!(self.watched()?.poll_read_ready(context))?;
            let Ok(received) = readiness.try_io(|_| os::net::receive(&self.socket(), buf)) else {
                continue;
            };
            // A short read has emptied the socket, which saves the next call. A closed one stays ready.
            if received? > 0 && buf.remaining() > 0 {
                readiness.clear_ready();
            }
            return Poll::Ready(Ok(()));
        }
    }

    /// Wakes a task when the socket has room, or has failed. A write must just have found no room.
    pub(super) fn wake_when_writable(&self, context: &mut Context<'_>) -> io::Result<()> {
        if let Poll::Ready(mut outdated) = self.watched()?.poll_write_ready(context)? {
            outdated.clear_ready();
            if self.watched()?.poll_write_ready(context).is_ready() {
                context.waker().wake_by_ref();
            }
        }
        Ok(())
    }

    /// Waits until a listener has a connection. Other tasks run first, also if it has one already.
    pub(super) async fn readable(&self) -> io::Result<()> {
        tokio::task::yield_now().await;
        loop {
            let mut readiness = self.watched()?.readable().await?;
            let mut sockets = [PollFd::new(self.watched()?, PollFlags::IN)];
            if poll(&mut sockets, Some(&Timespec::default()))? > 0 {
                return Ok(());
            }
            readiness.clear_ready();
        }
    }
}
