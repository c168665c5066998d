//! The threads for blocking calls. They may use every CPU of the process.
//!
//! They are tokio's, because its pools grow with the calls, so that a slow name server or disk does not delay
//! other calls. (glommio's pool has a fixed number of threads for each executor.)
//!
//! Invariant: each pool has its own threads and its own queue, so a write of the log never waits for a read.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use crate::os::{cpu, heap};

/// The most calls of a pool that run at a time. Further ones wait. A core has only a few, such as the name
/// resolution of each peer.
const THREADS_MAX: usize = 512;
/// The same for reads, of which every request may have one.
pub(crate) const READ_THREADS_MAX: usize = 64;

/// How long an idle thread is kept: a century. A node under load might not be allowed to start new threads. A
/// call then waits for an existing one, but tokio panics if there is none.
const IDLE_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

#[derive(Clone, Copy)]
pub(crate) enum Pool {
    General,
    /// Reads of files, without io_uring.
    Reads,
    /// Writes with `O_DSYNC`, without io_uring.
    DurableWrites,
}

impl Pool {
    pub(crate) async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        match self.threads().spawn_blocking(work).await {
            Ok(result) => result,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }

    /// Starts a call without waiting for it.
    pub(crate) fn detach(self, work: impl FnOnce() + Send + 'static) {
        drop(self.threads().spawn_blocking(work));
    }

    pub(crate) fn threads(self) -> &'static Runtime {
        static POOLS: [OnceLock<Runtime>; 3] = [const { OnceLock::new() }; 3];
        let (name, threads_max) = match self {
            Self::General => ("blocking", THREADS_MAX),
            Self::Reads => ("file-read", READ_THREADS_MAX),
            Self::DurableWrites => ("log-write", THREADS_MAX),
        };
        POOLS[self as usize].get_or_init(|| {
            Builder::new_current_thread()
                .thread_name(name)
                .max_blocking_threads(threads_max)
                .thread_keep_alive(IDLE_MAX)
                .on_thread_start(cpu::unpin)
                .build()
                .expect("a runtime without drivers asks the kernel for nothing")
        })
    }
}

/// Runs a blocking call on a separate thread, which may use every CPU of the process.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let work_and_collect = || {
        let result = work();
        heap::collect_if_due();
        result
    };
    Pool::General.run(work_and_collect).await
}
