//! The threads for the cryptography of handshakes. A signature takes up to milliseconds, in which an executor
//! could serve hundreds of calls. The threads are separate from those of `env::ring::blocking`, which the
//! disks need, and exist only while there are handshakes.
//!
//! The callers bound the queue: a connection has one job at a time, and the job of a closed connection is
//! skipped.

use std::io;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::env::os::cpu;

/// The most threads of each pool.
const THREADS_MAX: usize = 2;

static FOR_CLIENTS: LazyLock<Runtime> = LazyLock::new(|| pool("tls-clients"));
static FOR_PEERS: LazyLock<Runtime> = LazyLock::new(|| pool("tls-peers"));

/// Where the steps of a handshake run.
#[derive(Clone, Copy)]
pub(super) enum Workers {
    /// On the calling thread: for client programs.
    Caller,
    /// On the pool for the clients of a node.
    Clients,
    /// On the pool for links, so that a burst of clients does not keep a restarted node from its peers.
    Peers,
}

impl Workers {
    pub(super) async fn run<T: Send + 'static>(
        self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let pool = match self {
            Self::Caller => return Ok(job()),
            Self::Clients => &FOR_CLIENTS,
            Self::Peers => &FOR_PEERS,
        };
        let (sender, result) = oneshot::channel();
        pool.spawn_blocking(move || {
            if !sender.is_closed() {
                // Fails if the connection was closed meanwhile.
                let _ = sender.send(job());
            }
        });
        result.await.map_err(io::Error::other)
    }
}

fn pool(name: &str) -> Runtime {
    Builder::new_current_thread()
        .thread_name(name)
        .max_blocking_threads(THREADS_MAX)
        .on_thread_start(|| {
            cpu::unpin();
            cpu::lower_priority();
        })
        .build()
        .expect("a runtime without drivers asks the kernel for nothing")
}
