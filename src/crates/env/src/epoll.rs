//! The executor for hosts without io_uring: a runtime of tokio that behaves like glommio's.
//!
//! - Tasks have no budget. With one, a socket or a channel that is ready could return `Pending`.
//! - A panic in a task ends the executor.

use std::io;
use std::panic::AssertUnwindSafe;

use futures_lite::FutureExt as _;
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};
use tokio::task::coop::unconstrained;

use crate::pool::Pool;
use crate::signal::Signal;

thread_local! {
    static PANICKED: Signal = Signal::default();
}

pub(super) struct Executor(LocalRuntime);

impl Executor {
    pub(super) fn new() -> io::Result<Self> {
        // Completed writes of the log come from other threads, and must not wait behind many local tasks.
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_io().global_queue_interval(2).build_local(LocalOptions::default())?;
        // A pool needs its first thread before the process may reach its limit.
        for pool in [Pool::General, Pool::Reads, Pool::DurableWrites] {
            pool.detach(|| ());
        }
        Ok(Self(runtime))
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
