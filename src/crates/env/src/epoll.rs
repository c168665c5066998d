//! The executor for hosts without io_uring: a runtime of tokio that behaves like glommio's.
//!
//! - Tasks have no budget. With one, a socket or a channel that is ready could return `Pending`.
//! - A panic in a task ends the executor.
//! - Sleeps use a [timerfd](crate::timers).

use std::future::Future;
use std::io;
use std::os::fd::OwnedFd;
use std::panic::AssertUnwindSafe;
use std::task::{Context, Poll};

use futures_lite::FutureExt as _;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};
use tokio::task::coop::unconstrained;

use crate::pool::Pool;
use crate::signal::Signal;
use crate::{Instant, timers};

thread_local! {
    static PANICKED: Signal = Signal::default();
}

pub(super) struct Executor(LocalRuntime);

impl Executor {
    pub(super) fn new() -> io::Result<(Self, Timer)> {
        // Completed writes of the log come from other threads, and must not wait behind many local tasks.
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_io().global_queue_interval(2).build_local(LocalOptions::default())?;
        let timer = runtime.block_on(async { Timer::new() })?;
        // A pool needs its first thread before the process may reach its limit.
        for pool in [Pool::General, Pool::Reads, Pool::DurableWrites] {
            pool.detach(|| ());
        }
        Ok((Self(runtime), timer))
    }

    /// Runs a task to its end. `None`: a task has panicked.
    pub(super) fn run<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> Option<T> {
        let panicked = async {
            PANICKED.with(Clone::clone).wait().await;
            None
        };
        // The future of `block_on` would not take its turn in the order of the other tasks.
        let main = self.0.spawn_local(unconstrained(Box::pin(task)));
        self.0.block_on(panicked.or(async { main.await.ok() }))
    }
}

/// Takes a boxed task, so that tokio's code is compiled only once.
pub(super) fn schedule(task: std::pin::Pin<Box<dyn Future<Output = ()>>>) {
    tokio::task::spawn_local(unconstrained(async {
        if AssertUnwindSafe(task).catch_unwind().await.is_err() {
            PANICKED.with(Signal::raise);
        }
    }));
}

/// The timer of one task.
pub(super) struct Timer {
    file: AsyncFd<OwnedFd>,
    /// [`Instant::MAX`] if it is not set.
    expires_at: Instant,
}

impl Timer {
    fn new() -> io::Result<Self> {
        let file = crate::os::net::register(timers::create()?).map_err(|(_, error)| error)?;
        Ok(Self { file, expires_at: Instant::MAX })
    }

    /// Makes sure that the task is woken at `due` or before. `due` is after `now`.
    pub(super) fn wake_by(&mut self, due: Instant, now: Instant, context: &mut Context<'_>) {
        while let Poll::Ready(Ok(mut expired)) = self.file.poll_read_ready(context) {
            expired.clear_ready();
            self.expires_at = Instant::MAX;
        }
        if due < self.expires_at {
            timers::set(&self.file, due.since(now));
            self.expires_at = due;
        }
    }
}
