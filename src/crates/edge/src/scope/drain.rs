//! The shutdown of a core's gRPC server: a single event that every connection and stream can wait for.
//!
//! Invariants:
//! - The event happens once and is permanent. A later wait completes immediately.
//! - A dropped wait is removed from the list of listeners.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use distribkv_env::Instant;

/// Whether the core is shutting down, and its deadline. Cloning is cheap: it is a handle.
#[derive(Clone, Default)]
pub(crate) struct Drain {
    inner: Rc<DrainInner>,
}

#[derive(Default)]
struct DrainInner {
    deadline: Cell<Option<Instant>>,
    next_listener: Cell<u64>,
    listeners: RefCell<BTreeMap<u64, Waker>>,
}

impl Drain {
    /// Starts the shutdown. Further calls have no effect.
    pub(crate) fn begin(&self, deadline: Instant) {
        if self.inner.deadline.get().is_some() {
            return;
        }
        self.inner.deadline.set(Some(deadline));
        for (_, waker) in std::mem::take(&mut *self.inner.listeners.borrow_mut()) {
            waker.wake();
        }
    }

    /// When the remaining connections are closed. `None`: the core is not shutting down.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.inner.deadline.get()
    }

    /// Waits for the start of the shutdown, and returns the deadline.
    pub(crate) fn begun(&self) -> DrainBegun {
        let number = self.inner.next_listener.get();
        self.inner.next_listener.set(number + 1);
        DrainBegun { inner: Rc::clone(&self.inner), number }
    }
}

/// The future of [`Drain::begun`].
pub(crate) struct DrainBegun {
    inner: Rc<DrainInner>,
    number: u64,
}

impl Future for DrainBegun {
    type Output = Instant;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Instant> {
        if let Some(deadline) = self.inner.deadline.get() {
            return Poll::Ready(deadline);
        }
        self.inner.listeners.borrow_mut().insert(self.number, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for DrainBegun {
    fn drop(&mut self) {
        self.inner.listeners.borrow_mut().remove(&self.number);
    }
}
