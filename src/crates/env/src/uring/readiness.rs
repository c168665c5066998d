//! Whether a descriptor may be ready in one direction, according to a poll in the executor's ring.
//!
//! The first wait starts a multishot poll, which reports each later change like edge-triggered epoll. The
//! kernel may end it, and older kernels have only single polls. The next wait then starts another one.
//!
//! Invariant: the descriptor stays open until its poll has ended. Dropping the value cancels the poll.

use std::cell::Cell;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rustix::event::PollFlags;

use super::{RING, schedule, with_ring};
use crate::os::uring::{PollId, Polled};
use crate::sleeps::Sleeps;

/// The wait for room after the input has ended. The kernel would complete each single poll at once.
const HALF_CLOSED_PAUSE: Duration = Duration::from_millis(2);

pub(crate) struct Readiness(Rc<Shared>);

struct Shared {
    file: Arc<OwnedFd>,
    events: PollFlags,
    is_ready: Cell<bool>,
    /// The input has ended. No further event follows the last bytes, so reads stay ready.
    is_closed: Cell<bool>,
    poll: Cell<Option<PollId>>,
    waker: Cell<Option<Waker>>,
}

impl Readiness {
    /// It is ready at first.
    pub(crate) fn new(file: &Arc<OwnedFd>, events: PollFlags) -> Self {
        Self(Rc::new(Shared {
            file: Arc::clone(file),
            events,
            is_ready: Cell::new(true),
            is_closed: Cell::new(false),
            poll: Cell::new(None),
            waker: Cell::new(None),
        }))
    }

    pub(crate) fn poll_ready(&self, context: &mut Context<'_>) -> Poll<()> {
        let shared = &self.0;
        if shared.is_ready.get() || shared.is_closed.get() && shared.events.contains(PollFlags::IN) {
            return Poll::Ready(());
        }
        shared.waker.set(Some(context.waker().clone()));
        if !self.is_polled() {
            self.start_poll();
        }
        Poll::Pending
    }

    fn start_poll(&self) {
        let shared = Rc::clone(&self.0);
        if !shared.is_closed.get() {
            return self.0.poll.set(Some(with_ring(|ring| ring.poll(shared, self.0.events))));
        }
        schedule(Box::pin(async move {
            Sleeps::of_thread().sleep(HALF_CLOSED_PAUSE).await;
            shared.notify(PollFlags::empty(), true);
        }));
    }

    pub(crate) fn clear(&self) {
        self.0.is_ready.set(false);
    }

    pub(super) fn is_polled(&self) -> bool {
        Rc::strong_count(&self.0) > 1
    }
}

impl Drop for Readiness {
    fn drop(&mut self) {
        if let Some(poll) = self.0.poll.get() {
            // Without a ring, the poll has ended with its executor.
            let _ = RING.try_with(|ring| ring.borrow_mut().as_mut().map(|ring| ring.cancel(poll)));
        }
    }
}

impl AsFd for Shared {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Polled for Shared {
    /// A failed poll counts as an event too: the next system call shows the state of the descriptor.
    fn notify(&self, events: PollFlags, is_last: bool) {
        self.is_ready.set(true);
        self.is_closed.update(|is_closed| is_closed || events.contains(PollFlags::RDHUP));
        if is_last {
            self.poll.set(None);
        }
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}
