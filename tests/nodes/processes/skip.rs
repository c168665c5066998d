//! The only way for a test in `tests` to omit a check that this machine cannot run: it lacks root, io_uring,
//! a loop device, a cgroup or a program.
//!
//! A skip prints its reason, and the test passes. With `FAIL_ON_SKIP=1`, as in `.ci/run`, the test fails.

use std::io::Write as _;
use std::process::Command;

/// Skips the current test or a part of it. The caller then omits the check.
pub fn skip(reason: &str) {
    let is_failure = std::env::var_os("FAIL_ON_SKIP").is_some_and(|value| !value.is_empty() && value != "0");
    let line = report(reason, is_failure);
    // Written directly, because the test harness captures the output of `eprintln!` unless a test fails.
    std::io::stderr().write_all(line.as_bytes()).expect("standard error is open");
}

fn report(reason: &str, is_failure: bool) -> String {
    assert!(!is_failure, "FAIL_ON_SKIP is set, and this machine cannot run the test: {reason}");
    let thread = std::thread::current();
    format!("{}: SKIPPED, {}\n", thread.name().unwrap_or("a test"), reason.lines().next().unwrap_or_default())
}

/// Returns the resource, or skips with the error. `name` is a noun without an article.
pub fn or_skip<T>(name: &str, resource: Result<T, String>) -> Option<T> {
    resource.inspect_err(|error| skip(&format!("no {name}: {error}"))).ok()
}

/// Returns whether a command succeeds, and skips if it does not. Its words are separated by spaces.
pub fn works_or_skip(command: &str) -> bool {
    let (program, args) = command.split_once(' ').unwrap_or((command, ""));
    let error = match Command::new(program).args(args.split_whitespace()).output() {
        Ok(output) if output.status.success() => return true,
        Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        Err(error) => error.to_string(),
    };
    skip(&format!("`{command}` fails: {error}"));
    false
}

#[test]
#[should_panic(expected = "cannot run the test: no root")]
fn a_forbidden_skip_fails_the_test() {
    report("no root", true);
}
