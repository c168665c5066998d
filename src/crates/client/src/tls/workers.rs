//! The threads for the cryptography of handshakes. A signature takes up to milliseconds, in which an executor
//! could serve hundreds of calls. The threads are separate from those of `env::ring::blocking`, which the
//! disks need. They start with the node, before it pins a thread, and because a limit on threads may forbid
//! it later.
//!
//! The callers bound the queue: a connection has one job at a time, and the job of a closed connection is
//! skipped.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::{io, thread};

use tokio::sync::oneshot;

const LOG_TARGET: &str = "distribkv::tls::workers";

/// The threads of each pool.
const THREADS: usize = 2;

type Job = Box<dyn FnOnce() + Send>;

/// Where the steps of a handshake run.
#[derive(Clone)]
pub(super) enum Workers {
    /// On the calling thread: for client programs.
    Caller,
    /// On threads that end when the last clone is dropped.
    Pool(Sender<Job>),
}

impl Workers {
    /// Starts a pool. If the system refuses all its threads, the callers do the work.
    pub(super) fn start(name: &str) -> Self {
        let (sender, jobs) = channel();
        let jobs = Arc::new(Mutex::new(jobs));
        let mut workers = Self::Caller;
        for _ in 0..THREADS {
            let jobs = Arc::clone(&jobs);
            match thread::Builder::new().name(name.into()).spawn(move || work(&jobs)) {
                Ok(_) => workers = Self::Pool(sender.clone()),
                Err(error) => {
                    tracing::warn!(
                        target: LOG_TARGET, "cannot start a thread {name}, continuing without it: {error}"
                    )
                }
            }
        }
        workers
    }

    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let Self::Pool(jobs) = self else { return Ok(job()) };
        let (sender, result) = oneshot::channel();
        // If the threads have panicked, the job is dropped, and `result` fails.
        let _ = jobs.send(Box::new(move || {
            if !sender.is_closed() {
                // Fails if the connection was closed meanwhile.
                let _ = sender.send(job());
            }
        }));
        result.await.map_err(io::Error::other)
    }
}

fn work(jobs: &Mutex<Receiver<Job>>) {
    // About a third of the weight of an executor. Only on Linux does each thread have its own priority.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::nice(5);
    // A closure, so that the lock is released before the job runs.
    let next = || jobs.lock().unwrap_or_else(PoisonError::into_inner).recv();
    while let Ok(job) = next() {
        job();
    }
}
