//! The program `loadgen`, its results as JSON, and audited loads.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::Instant;

use serde_json::Value;

use super::wait::{observe, wait_until};
use super::{Exit, Process};

/// `.ci/run` sets the variable, because it holds cargo's lock for another build while these tests run.
pub static LOADGEN: LazyLock<PathBuf> =
    LazyLock::new(|| std::env::var_os("PREBUILT_LOADGEN").map_or_else(build_loadgen, PathBuf::from));

/// Builds the load generator and returns its path. Cargo sets no `CARGO_BIN_EXE_…` for a binary of another
/// package, so this runs cargo, which waits if a build is in progress.
///
/// The profile and the features are those of `cargo test --workspace`, after which nothing is compiled here.
/// `cargo build` would resolve the features without the dev-dependencies.
fn build_loadgen() -> PathBuf {
    let server = Path::new(env!("CARGO_BIN_EXE_kvserver"));
    let built = server.parent().expect("cargo has a directory for a profile");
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

/// The result of an audit. Asserts that it has read all final values.
pub fn audit_of(exit: &Exit) -> Value {
    let audit = result_of(exit)["audit"].clone();
    assert_eq!(audit["unread"], 0, "{}", exit.output);
    audit
}

/// An audited load that runs until the test stops it, so that it covers all faults on a host of any speed.
pub struct AuditedLoad {
    process: Process,
    /// Earlier than the start of loadgen's clock.
    spawned: Instant,
}

impl AuditedLoad {
    /// Starts loadgen with these further arguments, and waits until operations succeed.
    pub async fn start(endpoints: &[String], arguments: impl IntoIterator<Item = &str>) -> Self {
        let mut command = Command::new(&*LOADGEN);
        command.args(["--endpoints", &endpoints.join(",")]).args(arguments);
        command.args("--audit --duration 10m --warmup 0s --errors-max-percent 100 --output json".split(' '));
        let load = Self { spawned: Instant::now(), process: Process::start(command) };
        load.wait_for_operations_after(0).await;
        load
    }

    /// Waits until operations succeed after this call.
    pub async fn wait_for_operations(&self) {
        self.wait_for_operations_after(self.spawned.elapsed().as_secs() as usize + 1).await;
    }

    /// Waits for successful operations after this second of the run, which prints at most a line a second.
    async fn wait_for_operations_after(&self, second: usize) {
        let rate = |line: &String| line.split_once(" op/s  errors")?.0.rsplit(' ').next()?.parse().ok();
        let rates = || self.process.output_lines().iter().filter_map(rate).collect();
        let has_some = |rates: &Vec<u64>| rates.iter().skip(second).any(|rate| *rate > 0);
        wait_until("operations succeed", async || {
            observe(rates(), has_some).map_err(|_| self.process.output())
        })
        .await;
    }

    /// Stops the load. Asserts that its audit has covered every fault before this call.
    pub async fn stop(mut self) -> Exit {
        let last_fault_s = self.spawned.elapsed().as_secs_f64();
        self.wait_for_operations().await;
        self.process.signal("TERM");
        let exit = self.process.wait_for_exit().await;
        assert!(
            audit_of(&exit)["covered_s"].as_f64() > Some(last_fault_s),
            "{last_fault_s} s: {}",
            exit.output
        );
        exit
    }

    /// Like [`Self::stop`], and asserts that the audit has passed.
    pub async fn stop_and_check(self) -> Exit {
        let exit = self.stop().await;
        assert_eq!((exit.code, &audit_of(&exit)["passed"]), (Some(0), &Value::Bool(true)), "{}", exit.output);
        exit
    }
}
