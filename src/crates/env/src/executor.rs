//! Starts an executor on a thread of its own, and reports why one could not start.
//!
//! Executors are glommio's. Each has three io_uring instances and a small arena of registered buffers. If the
//! host denies these, an executor falls back to epoll: see [`crate::backend`].
//!
//! Invariants:
//! - [`start_executor`] returns once the executor runs: an error is known before any part of the node acts.
//! - An executor locks at most [`LOCKED_BYTES_PER_CORE`], so that the usual limit of 8 MiB for all processes
//!   of a user is enough for some thirty executors.
//! - A panic in a task ends the executor.
//!
//! How many executors there are and what runs on them is decided elsewhere.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use glommio::{GlommioError, LocalExecutor, LocalExecutorBuilder, Placement, TaskQueueHandle};

use crate::backend::{self, Backend};
use crate::os::ring_memory::on_small_pages;
use crate::os::{cpu, process, uring};
use crate::sleeps::Sleeps;
use crate::timers::Timer;
use crate::watchdog::Watchdog;
use crate::{busy_poll, epoll};

/// The memory that an executor locks: its rings, 24 to 28 KiB each on Linux 6.18, and its registered buffers,
/// which the kernel counts once for each ring. A process with `CAP_IPC_LOCK` has no limit.
pub const LOCKED_BYTES_PER_CORE: u64 = 3 * (32 << 10) + 3 * IO_MEMORY_BYTES as u64;

/// The limit on locked memory below which glommio does not start, even if the kernel would let it.
pub const LOCKED_LIMIT_MIN: u64 = 512 << 10;

/// The registered buffers of an executor: the least that glommio takes. Larger requests use the heap;
/// registered memory saves them nothing that could be measured.
const IO_MEMORY_BYTES: usize = 64 << 10;

/// Requests that each ring holds; further ones are submitted in a second call.
const RING_DEPTH: usize = 128;

/// The oldest kernel whose io_uring workers can open `/proc/self/fd/N`.
const RING_KERNEL_MIN: [u32; 2] = [5, 12];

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
                built => {
                    let executor = Box::new(built?);
                    let timer = Timer::new().map_err(ExecutorError::Io)?;
                    let watchdog = Watchdog::start(&executor).map_err(ExecutorError::Io)?;
                    return Ok(Executor::Uring(executor, timer, watchdog));
                }
            }
        }
        // Tables are locked in memory as far as the limit allows.
        let _ = process::raise_locked_limit();
        Backend::Epoll.set_for_thread();
        let (executor, timer) = epoll::Executor::new().map_err(ExecutorError::Io)?;
        Ok(Executor::Epoll(executor, timer))
    }

    fn build_on_rings(&self) -> Result<LocalExecutor, ExecutorError> {
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        check_kernel(release.trim())?;
        if let Some(limit) = lockable_bytes().ok().filter(|limit| *limit < LOCKED_LIMIT_MIN) {
            return Err(ExecutorError::LockableMemory { limit });
        }
        // glommio calls each failure of its first ring a kernel without io_uring.
        uring::probe().map_err(ExecutorError::of_io)?;
        let builder = LocalExecutorBuilder::new(Placement::Unbound)
            .name(&self.name)
            .io_memory(IO_MEMORY_BYTES)
            .ring_depth(RING_DEPTH);
        on_small_pages(|| builder.make()).map_err(|error| ExecutorError::of_io(cause(error)))
    }
}

fn check_kernel(release: &str) -> Result<(), ExecutorError> {
    let version: Vec<u32> = release.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    if version.first_chunk().is_some_and(|version| *version < RING_KERNEL_MIN) {
        let text = format!("Linux {release} is older than 5.12; install a newer kernel");
        return Err(ExecutorError::IoUringDenied(text));
    }
    Ok(())
}

/// How to allow io_uring. `disabled` is the value of the sysctl, which most kernels before 6.6 lack.
fn remedy_for_denial(disabled: Option<&str>) -> &'static str {
    match disabled.map(str::trim) {
        None | Some("0") => "allow it in the seccomp profile or security policy, on a kernel that has it",
        Some(_) => "allow it with `sysctl kernel.io_uring_disabled=0`",
    }
}

enum Executor {
    Uring(Box<LocalExecutor>, Timer, Watchdog),
    Epoll(epoll::Executor, epoll::Timer),
}

impl Executor {
    /// Runs a task to its end, and the timers meanwhile. `None`: a task has panicked.
    fn run<T: 'static>(self, task: Pin<Box<dyn Future<Output = T>>>) -> Option<T> {
        let sleeps = Sleeps::of_thread();
        match self {
            Self::Uring(executor, mut timer, watchdog) => {
                // glommio never drops a pending task, so no task may own the watchdog.
                let mut deadline = watchdog.deadline();
                let _running = Running::begin();
                Some(executor.run(async move {
                    timer.start(sleeps.changed.clone());
                    let timing = sleeps
                        .run_timer(move |due, now, _| deadline.expect_turn(timer.expire_by(due, now), now));
                    glommio::spawn_local(timing).detach();
                    task.await
                }))
            }
            Self::Epoll(executor, mut timer) => {
                let _running = Running::begin();
                executor.run(async move {
                    schedule(sleeps.run_timer(move |due, now, context| timer.wake_by(due, now, context)));
                    task.await
                })
            }
        }
    }
}

/// The kernel's own error, if there is one: glommio's conversion keeps its kind and loses its number.
pub(super) fn cause(error: GlommioError<()>) -> io::Error {
    match error {
        GlommioError::IoError(error) => error,
        GlommioError::EnhancedIoError { source, .. } => source,
        other => other.into(),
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
    // `spawn_local` would run the task inside this call, among whatever the caller has borrowed.
    schedule(busy_poll::counted(task));
}

/// The same for destructors, which also run after the executor has ended. Then the task is dropped.
pub(super) fn spawn_if_running(task: impl Future<Output = ()> + 'static) {
    if IS_RUNNING.get() {
        spawn(task);
    }
}

thread_local! {
    static IS_RUNNING: Cell<bool> = const { Cell::new(false) };
}

/// Sets [`IS_RUNNING`] while it exists. A panic clears it as well.
struct Running;

impl Running {
    fn begin() -> Self {
        IS_RUNNING.set(true);
        Self
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        IS_RUNNING.set(false);
    }
}

fn schedule(task: impl Future<Output = ()> + 'static) {
    if Backend::of_thread() == Backend::Epoll {
        return epoll::schedule(Box::pin(task));
    }
    let spawned = glommio::spawn_local_into(task, TaskQueueHandle::default());
    spawned.expect("an executor always has its default queue").detach();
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
    let thread = thread::Builder::new()
        .name(options.name.clone())
        .spawn(move || match options.build(backend) {
            Ok(executor) => executor.run(Box::pin(async move {
                started.send(Ok(())).ok();
                if !options.spin.is_zero() {
                    schedule(busy_poll::run(options.spin));
                }
                busy_poll::counted(make_task()).await
            })),
            Err(error) => {
                started.send(Err(error)).ok();
                None
            }
        })
        .map_err(ExecutorError::Io)?;
    let ended = |_| ExecutorError::Io(io::Error::other("the executor's thread ended while it started"));
    standing.recv().map_err(ended)??;
    Ok(CoreThread { thread })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a task on each backend, and returns the result that all have.
    fn run<T: Send + PartialEq + 'static, F: Future<Output = T> + 'static>(
        make_task: impl FnOnce() -> F + Send + Copy + 'static,
    ) -> Option<T> {
        let on = |backend| {
            let options = ExecutorOptions::new("executor-test", CorePlacement::Anywhere);
            start_on(Some(backend), options, make_task).expect("it is available").join()
        };
        let mut results: Vec<_> = backend::available().into_iter().map(on).collect();
        results.dedup();
        assert_eq!(results.len(), 1, "the backends differ");
        results.remove(0)
    }

    #[test]
    fn a_denial_names_the_sysctl_only_if_that_is_its_cause() {
        let old = check_kernel("5.10.0-33-cloud-amd64").expect_err("it is too old").to_string();
        assert!(old.contains("newer kernel") && !old.contains("sysctl"), "{old}");
        assert!(check_kernel("5.12.0").is_ok() && check_kernel("").is_ok());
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

    /// strace delays the system calls of some turns for longer than glommio's preemption timer, at the start
    /// and during a sleep.
    #[test]
    fn an_executor_continues_although_its_thread_stalls() {
        use std::process::{Command, Stdio};
        if !Command::new("strace").args(["-o/dev/null", "true"]).status().is_ok_and(|it| it.success()) {
            return backend::skip("strace is missing or denied");
        }
        let stall = |first: u32| {
            Command::new("timeout")
                .args(["60", "strace", "-f", "-o/dev/null", "--trace=io_uring_enter"])
                .arg(format!("--inject=io_uring_enter:delay_exit=300000:when={first}..{}", first + 7))
                .arg(std::env::current_exe().expect("this program"))
                .arg("a_task_continues_after_each_sleep")
                .stdout(Stdio::piped())
                .spawn()
        };
        let runs: Vec<_> = (1..=12).map(stall).collect();
        for (first, run) in (1..).zip(runs) {
            let output = run.and_then(|child| child.wait_with_output()).expect("timeout runs");
            let text = String::from_utf8_lossy(&output.stdout);
            assert!(text.contains("ok. 1 passed"), "from call {first}: {output:?}");
        }
    }

    #[test]
    fn a_task_continues_after_each_sleep() {
        use crate::Env as _;
        let ended = run(async || {
            let env = crate::ring::RingEnv::new().expect("the kernel provides random numbers");
            for _ in 0..3 {
                env.sleep(Duration::from_millis(20)).await;
            }
        });
        assert_eq!(ended, Some(()));
    }

    /// In a process of its own, because other tests have watchdogs too.
    #[test]
    fn a_watchdog_ends_with_its_executor() {
        let program = std::env::current_exe().expect("this program");
        let output = std::process::Command::new(program).args(["--ignored", "outlive_executors"]).output();
        let output = output.expect("it starts");
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    }

    #[test]
    #[ignore = "started by the previous test"]
    fn outlive_executors() {
        a_task_that_panics_ends_the_executor();
        a_task_continues_after_each_sleep();
        for _ in 0..1000 {
            let threads = std::fs::read_dir("/proc/self/task").expect("Linux lists them").flatten();
            let mut names = threads.filter_map(|it| std::fs::read_to_string(it.path().join("comm")).ok());
            if names.all(|name| name != "watchdog\n") {
                return;
            }
            thread::sleep(Duration::from_millis(20));
        }
        panic!("a watchdog still runs");
    }

    #[test]
    fn many_threads_can_wake_a_task_at_any_time() {
        let received = run(async || {
            let (sender, mut receiver) = tokio::sync::mpsc::channel(4);
            let senders = (0..3).map(|_| {
                let sender = sender.clone();
                thread::spawn(move || {
                    for number in 0..5000_u32 {
                        if number.is_multiple_of(512) {
                            thread::sleep(Duration::from_millis(1));
                        }
                        sender.blocking_send(number).expect("the executor receives");
                    }
                })
            });
            let senders: Vec<_> = senders.collect();
            drop(sender);
            let mut count = 0;
            while receiver.recv().await.is_some() {
                count += 1;
            }
            senders.into_iter().for_each(|sender| sender.join().expect("it has sent all"));
            count
        });
        assert_eq!(received, Some(15_000));
    }
}
