//! Starts an executor on a thread of its own, and reports why one could not start.
//!
//! Executors are glommio's, with one ring for their IO. If the host denies io_uring, an executor falls back
//! to epoll: see [`crate::backend`].
//!
//! Invariants:
//! - [`start_executor`] returns once the executor runs: an error is known before any part of the node acts.
//! - An executor locks at most [`LOCKED_BYTES_PER_CORE`], so that the usual limit of 8 MiB for all processes
//!   of a user is enough for some thirty executors.
//! - A panic in a task ends the executor. The end of its main task drops all others.
//!
//! How many executors there are and what runs on them is decided elsewhere.

use std::pin::Pin;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use crate::backend::{self, Backend};
use crate::os::{cpu, process};
use crate::sleeps::Sleeps;
use crate::timers::Timer;
use crate::{busy_poll, epoll, uring};

/// The memory that an executor locks at most: its own ring, glommio's three small ones, and glommio's
/// registered buffers, which the kernel counts once for each of those. A process with `CAP_IPC_LOCK` has no
/// limit.
pub const LOCKED_BYTES_PER_CORE: u64 = (96 << 10) + 3 * uring::IO_MEMORY_BYTES as u64;

/// The limit on locked memory below which glommio does not start, even if the kernel would let it.
pub const LOCKED_LIMIT_MIN: u64 = 512 << 10;

/// The oldest kernel whose io_uring workers are threads of the process.
const RING_KERNEL_MIN: [u32; 2] = [5, 12];
/// Before this kernel, a multishot poll can lose the second of two events, such as the close after a request.
const MULTISHOT_KERNEL_MIN: [u32; 2] = [6, 1];

/// Where an executor's thread runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CorePlacement {
    /// On this CPU alone.
    Pinned(usize),
    /// Wherever the kernel puts it.
    Anywhere,
}

/// How one executor is made.
#[derive(Clone, Debug)]
pub struct ExecutorOptions {
    /// The thread's name; tools show its first 15 bytes.
    pub name: String,
    /// Where it runs.
    pub placement: CorePlacement,
    /// How long it polls for work at most before it sleeps; zero, the default: not at all.
    pub spin: Duration,
}

impl ExecutorOptions {
    /// An executor with this name and default settings.
    #[must_use]
    pub fn new(name: &str, placement: CorePlacement) -> Self {
        Self { name: name.to_owned(), placement, spin: Duration::ZERO }
    }

    /// Without a backend, it tries io_uring first.
    fn build(&self, backend: Option<Backend>) -> Result<Executor, ExecutorError> {
        // Pinned here and not by glommio, whose errors do not tell a refused CPU from other failures.
        if let CorePlacement::Pinned(cpu) = self.placement {
            cpu::pin(cpu).map_err(|error| match error.kind() {
                io::ErrorKind::InvalidInput => {
                    ExecutorError::Cpu(format!("CPU {cpu} is not available to this process"))
                }
                _ => ExecutorError::Io(error),
            })?;
        }
        if backend != Some(Backend::Epoll) {
            match self.build_on_rings() {
                Err(error) if backend.is_none() => backend::fall_back(error.to_string()),
                built => return Ok(Executor::Uring(Box::new(built?))),
            }
        }
        // Tables are locked in memory as far as the limit allows.
        let _ = process::raise_locked_limit();
        Backend::Epoll.set_for_thread();
        epoll::Executor::new().map(Executor::Epoll).map_err(ExecutorError::Io)
    }

    fn build_on_rings(&self) -> Result<uring::Executor, ExecutorError> {
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let has_multishot = check_kernel(release.trim())?;
        #[cfg(test)]
        let has_multishot = has_multishot && std::env::var_os("SINGLE_POLLS").is_none();
        if let Some(limit) = lockable_bytes().ok().filter(|limit| *limit < LOCKED_LIMIT_MIN) {
            return Err(ExecutorError::LockableMemory { limit });
        }
        uring::Executor::new(&self.name, has_multishot).map_err(ExecutorError::of_io)
    }
}

/// Returns whether multishot polls work.
fn check_kernel(release: &str) -> Result<bool, ExecutorError> {
    let version: Vec<u32> = release.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    if version.first_chunk().is_some_and(|version| *version < RING_KERNEL_MIN) {
        let text = format!("Linux {release} is older than 5.12; install a newer kernel");
        return Err(ExecutorError::IoUringDenied(text));
    }
    Ok(version.first_chunk().is_some_and(|version| *version >= MULTISHOT_KERNEL_MIN))
}

/// How to allow io_uring. `disabled` is the value of the sysctl, which most kernels before 6.6 lack.
fn remedy_for_denial(disabled: Option<&str>) -> &'static str {
    match disabled.map(str::trim) {
        None | Some("0") => "allow it in the seccomp profile or security policy, on a kernel that has it",
        Some(_) => "allow it with `sysctl kernel.io_uring_disabled=0`",
    }
}

enum Executor {
    Uring(Box<uring::Executor>),
    Epoll(epoll::Executor),
}

impl Executor {
    /// Runs a task to its end. `None`: a task has panicked.
    fn run<T: 'static>(self, task: Pin<Box<dyn Future<Output = T>>>) -> Option<T> {
        match self {
            Self::Uring(executor) => Some(executor.run(task)),
            Self::Epoll(executor) => executor.run(task),
        }
    }
}

/// Raises the limit on locked memory as far as allowed, and returns the bytes that all executors of this user
/// may lock together; `u64::MAX` if there is no limit.
///
/// # Errors
///
/// The kernel's error; it has no reason for one.
pub fn lockable_bytes() -> io::Result<u64> {
    let limit = process::raise_locked_limit()?;
    let is_free = limit >= LOCKED_LIMIT_MIN && process::may_exceed_locked_limit();
    Ok(if is_free { u64::MAX } else { limit })
}

/// Runs a task on the executor of this thread until it ends. Its first turn comes after the caller's.
pub(super) fn spawn(task: impl Future<Output = ()> + 'static) {
    schedule(busy_poll::counted(task));
}

fn schedule(task: impl Future<Output = ()> + 'static) {
    match Backend::of_thread() {
        Backend::IoUring => uring::schedule(Box::pin(task)),
        Backend::Epoll => epoll::schedule(Box::pin(task)),
    }
}

/// See [`Env::poll_io`](crate::Env::poll_io).
pub(super) async fn next_turn() {
    match Backend::of_thread() {
        Backend::IoUring => uring::next_turn().await,
        Backend::Epoll => tokio::task::yield_now().await,
    }
}

/// Why an executor could not start. `kvserver` has an exit code for each reason.
#[derive(Debug, thiserror::Error)]
pub enum ExecutorError {
    /// The kernel does not support io_uring, or does not permit this process to use it. The text contains
    /// the reason and its remedy.
    #[error("io_uring is denied: {0}")]
    IoUringDenied(String),
    #[error(
        "too little lockable memory: {limit} bytes for all processes of this user, each core needs \
         {LOCKED_BYTES_PER_CORE}, and a node at least {LOCKED_LIMIT_MIN}; raise `ulimit -l`"
    )]
    LockableMemory { limit: u64 },
    /// The CPU does not exist, or is not available to this process. The text names it.
    #[error("an executor cannot be pinned: {0}; name other --cores, or start with --no-pin")]
    Cpu(String),
    /// The thread could not be started, or another system call failed.
    #[error("the executor cannot start: {0}")]
    Io(io::Error),
}

impl ExecutorError {
    fn of_io(error: io::Error) -> Self {
        match error.raw_os_error() {
            // io_uring_setup returns this if the ring exceeds the limit, but also if there is no memory.
            Some(libc::ENOMEM) => match lockable_bytes() {
                Ok(limit) if limit < u64::MAX => Self::LockableMemory { limit },
                _ => Self::Io(error),
            },
            Some(libc::EPERM | libc::EACCES | libc::ENOSYS) => Self::denied(&error),
            _ if error.kind() == io::ErrorKind::Unsupported => Self::denied(&error),
            _ => Self::Io(error),
        }
    }

    fn denied(error: &io::Error) -> Self {
        let disabled = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").ok();
        Self::IoUringDenied(format!("{error}; {}", remedy_for_denial(disabled.as_deref())))
    }
}

/// A running executor's thread.
pub struct CoreThread<T> {
    thread: thread::JoinHandle<Option<T>>,
}

impl<T> CoreThread<T> {
    /// Waits for the executor's main task. `None`: its thread panicked.
    #[must_use]
    pub fn join(self) -> Option<T> {
        self.thread.join().ok().flatten()
    }
}

/// Starts an executor on a new thread, which runs the task that `make_task` returns to its end.
///
/// Tasks have to use [`RingEnv`](crate::ring::RingEnv) and this crate's sockets. glommio's reactor never
/// runs, so a task would wait forever for glommio's own timers, sockets, files or tasks.
///
/// # Errors
///
/// The executor could not be created. Then `make_task` was not called.
pub fn start_executor<M, F, T>(options: ExecutorOptions, make_task: M) -> Result<CoreThread<T>, ExecutorError>
where
    M: FnOnce() -> F + Send + 'static,
    F: Future<Output = T> + 'static,
    T: Send + 'static,
{
    start_on(Backend::decided(), options, make_task)
}

/// Like [`start_executor`], whatever backend the process uses. `None`: io_uring if the host allows it.
pub fn start_on<T: Send + 'static, F: Future<Output = T> + 'static>(
    backend: Option<Backend>,
    options: ExecutorOptions,
    make_task: impl FnOnce() -> F + Send + 'static,
) -> Result<CoreThread<T>, ExecutorError> {
    let (started, standing) = mpsc::sync_channel(1);
    let run = move |options: ExecutorOptions| {
        let report = move |result| started.send(result).ok();
        let executor = options.build(backend).map_err(|error| report(Err(error))).ok()?;
        executor.run(Box::pin(async move {
            let timer = Timer::new().map_err(|error| report(Err(ExecutorError::Io(error)))).ok()?;
            report(Ok(()));
            schedule(Sleeps::of_thread().run_timer(timer));
            if !options.spin.is_zero() {
                schedule(busy_poll::run(options.spin));
            }
            Some(busy_poll::counted(make_task()).await)
        }))?
    };
    let thread = thread::Builder::new().name(options.name.clone()).spawn(move || run(options));
    let thread = thread.map_err(ExecutorError::Io)?;
    let ended = |_| ExecutorError::Io(io::Error::other("the executor's thread ended while it started"));
    standing.recv().map_err(ended)??;
    Ok(CoreThread { thread })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{backends, run_on};

    /// Runs a task on each backend, and returns the result that all have.
    fn run<T: Send + PartialEq + 'static, F: Future<Output = T> + 'static>(
        make_task: impl FnOnce() -> F + Send + Copy + 'static,
    ) -> Option<T> {
        let on = |backend| run_on(backend, move |_| make_task());
        let mut results: Vec<_> = backends().into_iter().map(on).collect();
        results.dedup();
        assert_eq!(results.len(), 1, "the backends differ");
        results.remove(0)
    }

    #[test]
    fn a_denial_names_the_sysctl_only_if_that_is_its_cause() {
        let old = check_kernel("5.10.0-33-cloud-amd64").expect_err("it is too old").to_string();
        assert!(old.contains("newer kernel") && !old.contains("sysctl"), "{old}");
        let has_multishot = ["", "5.12.0", "6.0.9", "6.1.0-37-amd64", "7.0"].map(|it| check_kernel(it).ok());
        assert_eq!(has_multishot, [false, false, false, true, true].map(Some));
        let names_sysctl = |disabled| remedy_for_denial(disabled).contains("kernel.io_uring_disabled");
        assert_eq!(
            [None, Some("0\n"), Some("1\n"), Some("2\n")].map(names_sysctl),
            [false, false, true, true]
        );
    }

    #[test]
    fn a_task_that_panics_ends_the_executor() {
        let ended = run(async || {
            spawn(async { panic!("on purpose") });
            std::future::pending::<()>().await;
        });
        assert_eq!(ended, None);
    }

    #[test]
    fn a_socket_may_outlive_its_executor() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        let ended = run(async move || {
            let socket = crate::socket::Socket::connect(address, Duration::from_secs(30)).await;
            let socket = socket.expect("it listens");
            spawn(async { panic!("on purpose") });
            spawn(async move { drop(socket) });
            std::future::pending::<()>().await;
        });
        assert_eq!(ended, None);
    }

    #[test]
    fn a_spawned_task_runs_after_its_caller() {
        let order = run(async || {
            let (sender, receiver) = tokio::sync::oneshot::channel();
            let mut order = vec!["caller"];
            spawn(async { sender.send("task").expect("the caller waits") });
            order.push("caller, still");
            order.push(receiver.await.expect("it runs"));
            order
        });
        assert_eq!(order, Some(vec!["caller", "caller, still", "task"]));
    }
}
