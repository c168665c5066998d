//! A descriptor whose readiness the executor of this thread watches, on either [backend](crate::backend).
//!
//! Both backends report changes of the readiness, and remember them. A user clears the readiness only
//! directly after the kernel has shown that the descriptor is not ready. Events are delivered on this thread,
//! so none can arrive between the two steps. A socket whose peer has closed it stays ready for reads.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::task::{Context, Poll};

use rustix::event::PollFlags;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::backend::Backend;
use crate::os;
use crate::uring::Readiness;

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Read,
    Write,
}

pub(crate) enum Watched {
    /// With the readiness of each [`Direction`].
    Uring(Arc<OwnedFd>, [Readiness; 2]),
    Epoll(AsyncFd<OwnedFd>),
    /// epoll has refused the descriptor. Every wait returns this error.
    Refused(OwnedFd, io::Error),
}

impl Watched {
    pub(crate) fn new(file: OwnedFd) -> Self {
        if Backend::of_thread() == Backend::Epoll {
            let refused = |(file, error)| Self::Refused(file, error);
            return os::net::register(file).map_or_else(refused, Self::Epoll);
        }
        let file = Arc::new(file);
        let readiness =
            [PollFlags::IN | PollFlags::RDHUP, PollFlags::OUT].map(|it| Readiness::new(&file, it));
        Self::Uring(file, readiness)
    }

    /// Waits until the descriptor may be ready. Only the last task that waits in a direction is woken.
    pub(crate) fn poll_ready(&self, direction: Direction, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match (self, direction) {
            (Self::Uring(_, readiness), _) => readiness[direction as usize].poll_ready(context).map(Ok),
            (Self::Epoll(file), Direction::Read) => file.poll_read_ready(context).map_ok(drop),
            (Self::Epoll(file), Direction::Write) => file.poll_write_ready(context).map_ok(drop),
            (Self::Refused(_, error), _) => {
                Poll::Ready(Err(io::Error::new(error.kind(), format!("epoll: {error}"))))
            }
        }
    }

    pub(crate) fn clear_ready(&self, direction: Direction) {
        match self {
            Self::Uring(_, readiness) => readiness[direction as usize].clear(),
            Self::Epoll(file) => {
                let interest = [Interest::READABLE, Interest::WRITABLE][direction as usize];
                let _ = file.try_io::<()>(interest, |_| Err(io::ErrorKind::WouldBlock.into()));
            }
            Self::Refused(..) => {}
        }
    }
}

impl AsFd for Watched {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Uring(file, _) => file.as_fd(),
            Self::Epoll(file) => file.as_fd(),
            Self::Refused(file, _) => file.as_fd(),
        }
    }
}
