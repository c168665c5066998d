//! `kvserver tune` as a process: the files that it writes and those that it leaves alone, and the warnings
//! about the host that a node prints at startup.

mod host_limits;

use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::processes::wait::{OFTEN, observe};
use crate::processes::{KVSERVER, Process, WAIT_MAX, free_port, send_signal};

/// The exit codes of a completed check: the host is suitable, or it is not.
const JUDGED: [Option<i32>; 2] = [Some(0), Some(21)];

fn tune(dir: &Path, more: &[&str]) -> Output {
    let mut command = Command::new(KVSERVER);
    command.arg("tune").arg("--data-dir").arg(dir.join("data")).args(more);
    command.output().expect("the program was built with the test")
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("the directory exists").flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

#[test]
fn a_profile_is_not_overwritten_without_force_and_a_node_accepts_it() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("profile.toml");
    let file_text = file.to_str().expect("a plain name");
    let ran = tune(dir.path(), &["--seconds", "1", "--write", file_text]);
    let text = String::from_utf8_lossy(&ran.stdout);
    assert!(JUDGED.contains(&ran.status.code()), "{ran:?}");
    for part in ["locked memory", "file system", "writes/s at depth", "snapshot_bytes_max", "Written to"] {
        assert!(text.contains(part), "{part} is not in:\n{text}");
    }
    assert!(!text.contains('\u{1b}'), "colours are printed only on a terminal");
    assert_eq!(names(dir.path()), ["profile.toml"], "the scratch file must be removed");

    let profile = fs::read_to_string(&file).expect("the profile exists");
    let ran = tune(dir.path(), &["--check", "--write", file_text]);
    assert_eq!(ran.status.code(), Some(2), "{ran:?}");
    assert_eq!(
        fs::read_to_string(&file).expect("the profile exists"),
        profile,
        "the profile must not be replaced without --force"
    );
    let ran = tune(dir.path(), &["--check", "--profile", file_text, "--write", file_text, "--force"]);
    assert!(JUDGED.contains(&ran.status.code()), "{ran:?}");

    let nowhere = dir.path().join("none/profile.toml");
    let ran = tune(dir.path(), &["--check", "--write", nowhere.to_str().expect("a plain name")]);
    assert_eq!((ran.status.code(), ran.stdout.is_empty()), (Some(2), true), "{ran:?}");

    // A node accepts the profile. It exits at once, because its address cannot be resolved.
    let mut node = Command::new(KVSERVER);
    node.args(["--profile", file_text, "--listen", "host.invalid:1", "--data-dir"])
        .arg(dir.path().join("data"));
    let ran = node.output().expect("the program was built with the test");
    assert_eq!(ran.status.code(), Some(1), "only the address must be refused: {ran:?}");
}

#[test]
fn json_output_is_one_object() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let ran = tune(dir.path(), &["--check", "--json"]);
    assert!(JUDGED.contains(&ran.status.code()), "{ran:?}");
    let report: serde_json::Value = serde_json::from_slice(&ran.stdout).expect("the output is valid JSON");
    assert!(report["profile"]["name"].is_string(), "{report}");
    assert!(report["disk"].is_null(), "--check must not measure the disk");
    let findings = report["findings"].as_array().expect("a list");
    let kernel = findings.iter().find(|finding| finding["what"] == "kernel").expect("the kernel is checked");
    assert!(kernel["found"].as_str().is_some_and(|found| found.starts_with("Linux ")), "{kernel}");
}

#[test]
fn an_interrupted_measurement_removes_its_scratch_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut command = Command::new(KVSERVER);
    command.args(["tune", "--seconds", "60", "--data-dir"]).arg(dir.path());
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the program was built with the test");
    let files = || observe(names(dir.path()), |it| it.iter().any(|name| name.starts_with("tune-scratch-")));
    OFTEN.within(2 * WAIT_MAX).block_until("the measurement starts", files);
    send_signal(child.id(), "INT");
    assert_eq!(child.wait().expect("it is a child process").code(), Some(130));
    assert_eq!(names(dir.path()), [""; 0]);
}

#[tokio::test]
async fn a_node_warns_at_startup_about_an_unsuitable_host() {
    // A data directory in memory causes a warning on every host.
    let dir = tempfile::tempdir_in("/dev/shm").expect("a directory on tmpfs");
    let mut command = Command::new(KVSERVER);
    let address = format!("localhost:{}", free_port());
    command.args(["--profile", "dev", "--id", "1", "--peers", &address, "--data-dir"]).arg(dir.path());
    let mut node = Process::start(command);
    let warned = node.wait_for_line("see `kvserver tune`").await;
    assert!(warned.contains("WARN") && warned.contains("/dev/shm"), "{warned}");
    node.wait_for_line("kvserver ready").await;
    node.signal("INT");
    let exit = node.wait_for_exit().await;
    assert_eq!(exit.code, Some(0), "{}", exit.output);
}
