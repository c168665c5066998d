//! A connection on io_uring.
//!
//! A socket asks io_uring only when it will be ready, and then calls the kernel itself. No such request is
//! ever cancelled; `crate::requests` has the reason. The lines are those of glommio-ng 0.12.0.
//!
//! glommio's own stream does not fit. Its write drops a request if a later attempt finds room first
//! (`net/stream.rs:564`). Its read makes the next request in advance (`net/stream.rs:489`), so the socket
//! could never move to another executor.
//!
//! Invariants:
//! - A request is pending only after a read or a write has returned `Pending`.
//! - The descriptor stays open until its requests have completed. A shutdown completes them.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use glommio::io::PollableFd;
use glommio::net::TcpStream;
use socket2::SockRef;
use tokio::io::ReadBuf;

use crate::executor::{cause, spawn};
use crate::os;
use crate::requests::uncancelled;

/// A TCP connection of the executor on this thread. It has no buffer.
pub(super) struct UringSocket {
    shared: Rc<Shared>,
    /// The last read has emptied the socket, which saves the next call.
    is_drained: bool,
}

/// The part of a connection that lives until its last request has completed.
struct Shared {
    socket: PollableFd<OwnedFd>,
    /// For each [`Direction`], the task to wake. `Some` while a request is pending.
    waiting: [Cell<Option<Waker>>; 2],
}

#[derive(Clone, Copy)]
enum Direction {
    Read,
    Write,
}

impl UringSocket {
    pub(super) fn new(socket: OwnedFd) -> Self {
        let shared = Rc::new(Shared { socket: pollable(socket), waiting: Default::default() });
        Self { shared, is_drained: false }
    }

    /// Connects to an address, or fails after `timeout`.
    pub(super) async fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        // The new stream has a request, but drops it before it reaches the kernel (`sys/uring.rs:682`).
        let connect = async move { TcpStream::connect_timeout(address, timeout).await.map(os::net::release) };
        Ok(Self::new(uncancelled(connect).await.map_err(cause)?.into()))
    }

    pub(super) fn socket(&self) -> SockRef<'_> {
        self.shared.socket.get_ref().into()
    }

    pub(super) fn has_request(&self) -> bool {
        Rc::strong_count(&self.shared) > 1
    }

    pub(super) fn poll_read(&mut self, context: &Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let is_waiting = self.shared.waiting[Direction::Read as usize].take().is_some();
        if is_waiting {
            self.shared.waiting[Direction::Read as usize].set(Some(context.waker().clone()));
            return Poll::Pending;
        }
        if !std::mem::take(&mut self.is_drained) {
            match os::net::receive(&self.socket(), buf) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                received => {
                    // A closed socket stays ready.
                    self.is_drained = received? > 0 && buf.remaining() > 0;
                    return Poll::Ready(Ok(()));
                }
            }
        }
        self.wake_when_ready(Direction::Read, context.waker());
        Poll::Pending
    }

    /// Wakes a task when the socket has room, or has failed.
    pub(super) fn wake_when_writable(&self, writer: &Waker) {
        self.wake_when_ready(Direction::Write, writer);
    }

    /// The request has a task to itself, because it keeps a waker for every poll (`sys/source.rs:325`).
    fn wake_when_ready(&self, direction: Direction, waker: &Waker) {
        if self.shared.waiting[direction as usize].replace(Some(waker.clone())).is_some() {
            return;
        }
        let shared = Rc::clone(&self.shared);
        spawn(async move {
            // The next read or write reports an error.
            let _ = match direction {
                Direction::Read => shared.socket.readable().await,
                Direction::Write => shared.socket.writable().await,
            };
            if let Some(waker) = shared.waiting[direction as usize].take() {
                waker.wake();
            }
        });
    }
}

pub(super) fn pollable<T: AsRawFd>(socket: T) -> PollableFd<T> {
    PollableFd::new(socket).expect("a glommio executor runs this task")
}
