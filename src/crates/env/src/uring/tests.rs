//! The guarantees of the driver, which epoll's executor gives too.

use std::cell::Cell;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use futures_lite::future::{poll_once, yield_now};

use crate::backend::Backend;
use crate::os::cpu::awake_time;
use crate::os::test_allocator::allocated_bytes;
use crate::ring::{RingEnv, RingFile};
use crate::testing::{assert_passes, backends, own_program, run, run_on, skip};
use crate::{BLOCK_BYTES, Env as _, File as _, OpenMode, signal};

const PAUSE: Duration = Duration::from_millis(20);

async fn stay_runnable<T>(_owned: T) {
    loop {
        yield_now().await;
    }
}

#[test]
fn the_end_of_the_main_task_drops_runnable_and_waiting_tasks() {
    for backend in backends() {
        let owner = Arc::new(());
        let [runnable, waiting, unpolled] = [(); 3].map(|()| Arc::clone(&owner));
        let ended = run_on(backend, async |env| {
            env.spawn(stay_runnable(runnable));
            env.spawn(async move { (std::future::pending::<()>().await, drop(waiting)).0 });
            env.sleep(PAUSE).await;
            env.spawn(stay_runnable(unpolled));
        });
        assert_eq!((ended, Arc::strong_count(&owner)), (Some(()), 1), "on {backend:?}");
    }
}

#[test]
fn a_runnable_task_starves_no_timer_thread_or_poll() {
    run(async |env| {
        env.spawn(stay_runnable(()));
        env.sleep(PAUSE).await;
        assert_eq!(env.offload(|| 7).await, 7);
        env.poll_io().await;
        Ok(())
    });
}

#[test]
fn a_poll_waits_for_a_chain_of_tasks() {
    run(async |env| {
        let steps = Rc::new(Cell::new(0));
        let (first, mut previous) = signal::answer();
        for _ in 0..8 {
            let ((sender, receiver), steps) = (signal::answer(), Rc::clone(&steps));
            let awaited = std::mem::replace(&mut previous, receiver);
            env.spawn(async move {
                awaited.await;
                steps.update(|steps| steps + 1);
                sender.send(());
            });
        }
        env.sleep(PAUSE).await;
        first.send(());
        env.poll_io().await;
        assert_eq!(steps.get(), 8);
        Ok(())
    });
}

/// The CPU time of the thread that has this folder in `/proc`.
fn cpu_time(thread: &Path) -> Duration {
    let text = fs::read_to_string(thread.join("schedstat")).expect("Linux measures it");
    Duration::from_nanos(text.split(' ').next().and_then(|nanos| nanos.parse().ok()).expect("a number"))
}

#[test]
fn an_idle_executor_sleeps() {
    // The kernel updates the count at a context switch, so a new thread can still show zero.
    thread::sleep(PAUSE);
    if awake_time().is_none() {
        return skip("the kernel does not count the time of threads");
    }
    run(async |env| {
        // The timer has expired, and the eventfd is written.
        env.sleep(PAUSE).await;
        env.offload(|| thread::sleep(PAUSE)).await;
        let executor = fs::canonicalize("/proc/thread-self")?;
        // The executor's work for `offload` is left out. In an emulator it can take longer than the limit.
        let measure = move || {
            thread::sleep(10 * PAUSE);
            let before = cpu_time(&executor);
            thread::sleep(25 * PAUSE);
            cpu_time(&executor) - before
        };
        let used = env.offload(measure).await;
        assert!(used < PAUSE, "{used:?}");
        Ok(())
    });
}

#[test]
fn many_threads_can_wake_a_task_at_any_time() {
    run(async |_| {
        let (sender, mut receiver) = tokio::sync::mpsc::channel(4);
        for sender in vec![sender; 3] {
            thread::spawn(move || {
                for number in 0..5000_u32 {
                    if number.is_multiple_of(512) {
                        thread::sleep(Duration::from_millis(1));
                    }
                    sender.blocking_send(number).expect("the executor receives");
                }
            });
        }
        let mut count = 0;
        while receiver.recv().await.is_some() {
            count += 1;
        }
        assert_eq!(count, 15_000);
        Ok(())
    });
}

#[test]
fn a_task_continues_after_each_wait() {
    run(async |env| {
        for _ in 0..3 {
            env.sleep(PAUSE).await;
            env.offload(|| thread::sleep(PAUSE)).await;
        }
        Ok(())
    });
}

/// strace delays some calls of each kind for longer than the waits, before or after the kernel runs them.
#[test]
fn an_executor_continues_although_its_threads_stall() {
    if !Command::new("strace").args(["-o/dev/null", "true"]).status().is_ok_and(|it| it.success()) {
        return skip("strace is missing or denied");
    }
    let calls = "io_uring_enter,timerfd_settime,write";
    let stall = |when: &str, first: u32| {
        assert_passes(
            Command::new("strace")
                .args(["-f", "-o/dev/null", &format!("--trace={calls}")])
                .arg(format!("--inject={calls}:delay_{when}=150000:when={first}..{}", first + 2))
                .arg(own_program().get_program())
                .arg("a_task_continues_after_each_wait"),
        );
    };
    thread::scope(|scope| {
        for first in 1..=6 {
            scope.spawn(move || stall("enter", first));
            scope.spawn(move || stall("exit", first));
        }
    });
}

/// Kernels before 6.1 take this path.
#[test]
fn everything_works_with_single_polls() {
    let filters = ["ring::", "socket::", "--skip=single_polls", "--skip=heap"];
    assert_passes(own_program().env("SINGLE_POLLS", "1").args(filters));
}

#[test]
fn offloaded_calls_leave_the_heap_as_it_was() {
    assert_passes(own_program().args(["--ignored", "offload_a_million_calls"]));
}

/// The thread of a call may drop the last waker of its task.
#[test]
#[ignore = "started by the previous test"]
fn offload_a_million_calls() {
    let offload = async |env: &RingEnv, batches| {
        for _ in 0..batches {
            let (sender, mut receiver) = tokio::sync::mpsc::channel::<()>(1);
            for sender in vec![sender; 100] {
                let task_env = env.clone();
                env.spawn(async move { task_env.offload(|| drop(sender)).await });
            }
            receiver.recv().await;
        }
        allocated_bytes()
    };
    let sizes =
        run_on(backends()[0], async move |env| [offload(&env, 500).await, offload(&env, 10_000).await]);
    let [before, after] = sizes.expect("no task panics");
    // The pool may have started further threads.
    assert!(after < before + (1 << 20), "{after} bytes after {before}");
}

#[test]
fn a_dropped_write_runs_to_its_end_and_releases_its_buffer() {
    run(async |env| {
        let dir = tempfile::tempdir()?;
        let file = env.open(&dir.path().join("log"), OpenMode::CreateDurable).await?;
        let buffer = Rc::new(env.buf(BLOCK_BYTES));
        poll_once(file.write_at(Rc::clone(&buffer), 0)).await;
        while Rc::strong_count(&buffer) > 1 {
            env.sleep(PAUSE).await;
        }
        assert_eq!(file.len().await?, BLOCK_BYTES as u64);
        Ok(())
    });
}

/// Opens a pipe, whose reads stay in the kernel until there is data, and starts a read that it then drops.
async fn abandon_read(env: &RingEnv) -> std::io::Result<(RingFile, std::fs::File)> {
    let dir = tempfile::tempdir_in("/dev/shm")?;
    let path = dir.path().join("pipe");
    rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU)?;
    let writer = std::fs::File::options().read(true).write(true).open(&path)?;
    let file = env.open(&path, OpenMode::Read).await?;
    assert!(poll_once(file.read_at(0, 1)).await.is_none());
    env.sleep(PAUSE).await;
    Ok((file, writer))
}

fn run_on_ring(test: impl AsyncFnOnce(RingEnv) -> std::io::Result<()> + Send + 'static) {
    if backends().contains(&Backend::IoUring) {
        run_on(Backend::IoUring, |env| test(env)).expect("no task panics").expect("its IO works");
    }
}

#[test]
fn a_dropped_read_runs_to_its_end() {
    run_on_ring(async |env| {
        let (file, mut writer) = abandon_read(&env).await?;
        file.close().await?;
        env.sleep(5 * PAUSE).await;
        writer.write_all(b"x")?;
        while rustix::io::ioctl_fionread(&writer)? > 0 {
            env.sleep(PAUSE).await;
        }
        Ok(())
    });
}

#[test]
fn an_executor_ends_although_a_read_does_not() {
    let (sender, _writer) = std::sync::mpsc::channel();
    run_on_ring(async move |env| {
        sender.send(abandon_read(&env).await?.1).expect("the test keeps the pipe open");
        Ok(())
    });
}
