//! Runs tests on executors of each backend.

use std::future::Future;
use std::process::Command;

use crate::backend::Backend;
use crate::executor::{CorePlacement, ExecutorOptions, start_on};
use crate::ring::RingEnv;

/// The backends that this host allows.
pub(crate) fn backends() -> Vec<Backend> {
    if let Err(error) = crate::os::uring::probe() {
        skip(&format!("no io_uring: {error}"));
        return vec![Backend::Epoll];
    }
    vec![Backend::IoUring, Backend::Epoll]
}

/// Reports a check that this host cannot run. With `FAIL_ON_SKIP=1`, the test fails.
pub(crate) fn skip(reason: &str) {
    let is_failure = std::env::var_os("FAIL_ON_SKIP").is_some_and(|value| !value.is_empty() && value != "0");
    assert!(!is_failure, "FAIL_ON_SKIP is set, and this machine cannot run the test: {reason}");
    // The test harness would capture `eprintln!`.
    let line = format!("SKIPPED, {reason}\n");
    std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).expect("standard error is open");
}

/// Runs a task on a new executor. `None`: a task has panicked. A hanging executor fails the test.
pub(crate) fn run_on<T: Send + 'static, F: Future<Output = T> + 'static>(
    backend: Backend,
    task: impl FnOnce(RingEnv) -> F + Send + 'static,
) -> Option<T> {
    let options = ExecutorOptions::new("env-test", CorePlacement::Anywhere);
    let task = move || task(RingEnv::new().expect("the kernel provides random numbers"));
    let core = start_on(Some(backend), options, task).expect("it is available");
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(core.join()));
    let result = receiver.recv_timeout(std::time::Duration::from_secs(120));
    result.unwrap_or_else(|_| panic!("the executor on {backend:?} hangs"))
}

/// Runs a test on each backend.
pub(crate) fn run<F: Future<Output = std::io::Result<()>> + 'static>(
    test: impl FnOnce(RingEnv) -> F + Send + Copy + 'static,
) {
    for backend in backends() {
        let result = run_on(backend, test);
        assert!(matches!(result, Some(Ok(()))), "on {backend:?}: {result:?}");
    }
}

/// This test program, for tests that need a process of their own.
pub(crate) fn own_program() -> Command {
    Command::new(std::env::current_exe().expect("this program"))
}

/// Runs a test program, and asserts that its tests have passed.
pub(crate) fn assert_passes(command: &mut Command) {
    let output = command.output().expect("it starts");
    let has_run = !String::from_utf8_lossy(&output.stdout).contains("ok. 0 passed");
    assert!(output.status.success() && has_run, "{command:?}: {output:?}");
}
