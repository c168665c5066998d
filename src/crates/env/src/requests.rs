//! Requests to io_uring that are never cancelled.
//!
//! glommio cancels a request if its future or its socket is dropped, and that cancellation can reach another
//! request, such as a write of the log. The lines are those of glommio-ng 0.12.0:
//!
//! 1. A dropped request queues a cancellation that names it by number (`sys/source.rs:351`).
//! 2. Its completion frees the number (`sys/uring.rs:754`), and the next request gets it (`free_list.rs:58`).
//!    The cancellation stays in its queue.
//! 3. That is harmless as long as all queued cancellations enter the ring before any new request. But one
//!    turn submits only as many as the ring holds (`sys/uring.rs:872` and `927`), and then submits new
//!    requests (`sys/uring.rs:947` and `2058`).
//! 4. The request that is hit fails with `ETIMEDOUT` (`sys/uring.rs:604`).
//!
//! Invariant: a request is kept until it has completed. Files and connects use [`uncancelled`];
//! [`crate::socket`] shuts a dropped socket down, which completes its requests. What remains are glommio's
//! cancellations of its own preemption timers (`sys/uring.rs:2042` and `2046`). There is at most one for each
//! ring, and it enters the ring before the next request (`sys/uring.rs:2055`).

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use crate::executor::spawn_if_running;

/// Runs a future that makes requests. If the result is dropped early, a task runs the future to its end.
pub(super) fn uncancelled<F: Future + 'static>(future: F) -> impl Future<Output = F::Output> {
    Uncancelled(Some(Box::pin(future)))
}

/// Holds a future until it has ended.
struct Uncancelled<F: Future + 'static>(Option<Pin<Box<F>>>);

impl<F: Future + 'static> Future for Uncancelled<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let future = self.0.as_mut().expect("a future is not polled after its end");
        let output = ready!(future.as_mut().poll(context));
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<F: Future + 'static> Drop for Uncancelled<F> {
    fn drop(&mut self) {
        if let Some(future) = self.0.take() {
            spawn_if_running(async move { drop(future.await) });
        }
    }
}
