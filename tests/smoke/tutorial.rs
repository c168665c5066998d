//! The commands of `tuning/tutorial.md` work as they stand, and print the output that the page shows.
//!
//! `run_page.sh` runs them. They use the default ports, so they get a network namespace of their own.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::processes::new_dir;
use crate::processes::permit::ClusterPermit;
use crate::processes::skip::works_or_skip;

const RUNNER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/smoke/run_page.sh");
const TUTORIAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tuning/tutorial.md");
/// The namespace of process ids ends all servers together with the runner.
const UNSHARE: &str = "--user --map-root-user --net --pid --fork --kill-child --mount-proc";

/// Completes a command that starts the runner. Returns its log as an error if the page fails.
fn run(mut runner: Command, page: &Path) -> Result<(), String> {
    let programs = Path::new(env!("CARGO_BIN_EXE_kvserver")).parent().expect("a program is in a directory");
    let dir = new_dir();
    let output =
        runner.arg(page).arg(programs).env("TMPDIR", dir.path()).output().expect("the runner starts");
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn the_tutorial_works_as_printed() {
    if !works_or_skip(&format!("unshare {UNSHARE} ip link set lo up")) {
        return;
    }
    let _permit = ClusterPermit::wait(6);
    let mut runner = Command::new("unshare");
    runner.args(UNSHARE.split(' ')).args(["sh", "-c", r#"ip link set lo up && "$@""#, "sh", RUNNER]);
    if let Err(log) = run(runner, Path::new(TUTORIAL)) {
        panic!("{log}");
    }
}

#[test]
fn a_page_fails_if_it_differs_from_the_commands() {
    let dir = new_dir();
    let page = dir.path().join("page.md");
    let run_block = |block: &str| {
        fs::write(&page, format!("```console\n{block}\n```\n")).expect("the page is written");
        run(Command::new(RUNNER), &page)
    };
    assert_eq!(
        run_block("$ echo a; echo b; echo 2026-01-02T03:04:05.678Z\n...\n2027-01-01T00:00:00Z"),
        Ok(())
    );
    for (block, error) in [
        ("$ echo revision=2\nrevision=3", "the page shows"),
        ("$ echo a; echo b\na", "the page shows"),
        ("$ echo ab\na\n...", "the page shows"),
        ("$ echo 'KEYS  UPTIME'; echo '1  2s'\nKEYS  UPTIME\n2  2s", "the page shows"),
        ("$ false", "exit status 1"),
        ("$ echo a  # keeps running\nb", "has ended"),
        ("# Terminal 1", "no commands"),
    ] {
        let log = run_block(block).expect_err(block);
        assert!(log.contains(error), "{block}: {log}");
    }
}
