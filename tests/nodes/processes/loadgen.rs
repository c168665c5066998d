//! The program `loadgen`, and its results as JSON.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use serde_json::Value;

use super::Exit;

pub static LOADGEN: LazyLock<PathBuf> = LazyLock::new(build_loadgen);

/// Builds the load generator and returns its path. Cargo sets no `CARGO_BIN_EXE_…` for a binary of another
/// package, so this runs cargo, which waits if a build is in progress.
///
/// The profile and the features are those of `cargo test --workspace`, after which nothing is compiled here.
/// `cargo build` would resolve the features without the dev-dependencies.
fn build_loadgen() -> PathBuf {
    let this = std::env::current_exe().expect("this test runs from a file");
    let built = this.parent().and_then(|deps| deps.parent()).expect("cargo has a directory for a profile");
    let (target, profile) = (built.parent().expect("cargo has a target directory"), built.file_name());
    let profile = match profile.and_then(|name| name.to_str()).expect("a profile has a name") {
        "debug" => "test",
        name => name,
    };
    let mut build = Command::new(env!("CARGO"));
    build.args(["test", "--no-run", "--offline", "--workspace", "--test", "command_line"]);
    build.args(["--profile", profile]).arg("--target-dir").arg(target);
    let done = build.current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("cargo runs this test");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    built.join("loadgen")
}

pub fn result_of(exit: &Exit) -> Value {
    let result = exit.output.lines().find(|line| line.starts_with('{'));
    let result = result.unwrap_or_else(|| panic!("no JSON result: {}", exit.output));
    serde_json::from_str(result).expect("the result is valid JSON")
}

pub fn audit_of(exit: &Exit) -> Value {
    result_of(exit)["audit"].clone()
}
