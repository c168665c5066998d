//! A connection on io_uring.
//!
//! A socket asks io_uring only when it will be ready, and then calls the kernel itself. No such request is
//! ever cancelled; `crate::requests` has the reason. The lines are those of glommio-ng 0.12.0.
//!
//! Invariants:
//! - A dropped socket is shut down. The peer notices that at once, and the socket's requests complete.
//! - The descriptor stays open until they have completed, which takes a few turns of the executor.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_lite::future::poll_fn;
use futures_lite::io::AsyncRead as _;
use glommio::io::PollableFd;
use glommio::net::TcpStream;
use tokio::io::{AsyncRead, ReadBuf};

use crate::executor::{cause, spawn, spawn_if_running};
use crate::requests::uncancelled;

/// The most bytes that one call reads into uninitialized memory, which has to be zeroed first.
const ZEROED_BYTES_MAX: usize = 16 << 10;

/// A TCP connection of the executor on this thread. It has no buffer.
pub(super) struct UringSocket {
    shared: Rc<Shared>,
}

/// The part of a connection that lives until its last request has completed.
struct Shared {
    /// Only for reading. It holds one request while it waits for data (`net/stream.rs:376`, `489` and `501`).
    stream: RefCell<TcpStream>,
    /// The task to wake when a write finds room again. `Some` while a request waits for that.
    writer: Cell<Option<Waker>>,
}

impl UringSocket {
    /// Connects to an address, or fails after `timeout`.
    pub(super) async fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let connect = async move { TcpStream::connect_timeout(address, timeout).await.map(Self::from) };
        uncancelled(connect).await.map_err(cause)
    }

    /// Turns Nagle's algorithm off.
    pub(super) fn set_nodelay(&self) -> io::Result<()> {
        self.shared.stream.borrow().set_nodelay(true).map_err(cause)
    }

    /// Wakes a task when the socket has room, or has failed.
    ///
    /// glommio's own write drops its request if a later attempt finds room first (`net/stream.rs:564`). The
    /// request has a task to itself, because it keeps a waker for every poll (`sys/source.rs:325`).
    pub(super) fn wake_when_writable(&self, writer: &Waker) {
        if self.shared.writer.replace(Some(writer.clone())).is_some() {
            return;
        }
        let (shared, socket) = (Rc::clone(&self.shared), pollable(self.as_raw_fd()));
        spawn(async move {
            // The next write reports an error.
            let _ = socket.writable().await;
            if let Some(writer) = shared.writer.take() {
                writer.wake();
            }
        });
    }

    pub(super) fn shut_down(&self, how: Shutdown) -> Poll<io::Result<()>> {
        let mut context = Context::from_waker(Waker::noop());
        self.shared.stream.borrow().poll_shutdown(&mut context, how).map_err(io::Error::from)
    }
}

impl Shared {
    fn poll_read(&self, context: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_read(context, buf)
    }
}

impl From<TcpStream> for UringSocket {
    fn from(stream: TcpStream) -> Self {
        Self { shared: Rc::new(Shared { stream: RefCell::new(stream), writer: Cell::new(None) }) }
    }
}

impl AsRawFd for UringSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.shared.stream.borrow().as_raw_fd()
    }
}

impl Drop for UringSocket {
    fn drop(&mut self) {
        // An error means that the connection has ended already, and its requests with it.
        let _ = self.shut_down(Shutdown::Both);
        let shared = Rc::clone(&self.shared);
        // A read returns only after the pending request has completed (`net/stream.rs:480`), and a read of
        // one byte makes no new request (`net/stream.rs:488`).
        spawn_if_running(async move {
            let _ = poll_fn(|context| shared.poll_read(context, &mut [0])).await;
        });
    }
}

impl AsyncRead for UringSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let initialized = buf.initialized().len() - buf.filled().len();
        let room = buf.remaining().min(initialized.max(ZEROED_BYTES_MAX));
        let read = ready!(self.shared.poll_read(context, buf.initialize_unfilled_to(room)))?;
        buf.advance(read);
        Poll::Ready(Ok(()))
    }
}

pub(super) fn pollable<T: AsRawFd>(socket: T) -> PollableFd<T> {
    PollableFd::new(socket).expect("a glommio executor runs this task")
}
