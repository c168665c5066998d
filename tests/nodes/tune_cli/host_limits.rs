//! Nodes and `kvserver tune --check` under the limits of cgroups, and on file systems that cannot hold a log.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::local::in_container_or_skip;
use crate::processes::cgroup::{Cgroup, Limit};
use crate::processes::skip::skip;
use crate::processes::small_disk::{SmallDisk, Unsuitable};
use crate::processes::{Cluster, KVSERVER, Process, die_with_parent_flag, new_dir};

fn check(dir: &Path) -> Command {
    let mut command = Command::new(KVSERVER);
    command.args(["tune", "--check", "--json", "--profile", "dev", "--data-dir"]).arg(dir);
    command
}

/// Runs a check, and returns its exit code and the text of one finding.
fn finding(mut check: Command, what: &str) -> (Option<i32>, String) {
    let ran = check.output().expect("the program was built with the test");
    let report: Value = serde_json::from_slice(&ran.stdout).expect("the output is valid JSON");
    let findings = report["findings"].as_array().expect("a list");
    let finding = findings.iter().find(|finding| finding["what"] == what).expect("it is checked");
    (ran.status.code(), finding["found"].as_str().expect("a text").to_owned())
}

/// The CPUs of each thread of a process, apart from the kernel's io_uring workers.
fn cpus_of_threads(process: &str) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{process}/task")).expect("the process runs");
    let files = threads.flatten().flat_map(|thread| fs::read_to_string(thread.path().join("status")));
    let cpus =
        |status: String| status.lines().find(|line| line.starts_with("Cpus_allowed_list")).map(Into::into);
    files.filter(|status| !status.contains("iou-")).filter_map(cpus).collect()
}

#[tokio::test]
async fn executors_are_not_pinned_under_a_quota_below_the_allowed_cpus() {
    let Some(cgroup) = Cgroup::or_skip(Limit::CpuMicros, 100_000) else { return };
    let (cluster, allowed) = (Cluster::new_quick(1), cpus_of_threads("self").swap_remove(0));
    let profile = cluster.dir().join("pinned.toml");
    fs::write(&profile, crate::processes::SMALL_FILES.replace("pin = false", "pin = true"))
        .expect("writable");
    let mut command = Command::new(KVSERVER);
    command.args(["--id", "1", "--peers", &cluster.node(1).address, "--profile"]).arg(profile);
    command.arg("--data-dir").arg(&cluster.node(1).data_dir);
    let node = Process::start(cgroup.enclose(&command));
    node.wait_for_line("kvserver ready").await;
    let threads = cpus_of_threads(&node.id().to_string());
    assert!(threads.iter().all(|cpus| *cpus == allowed), "{threads:?}");
}

#[tokio::test]
async fn a_pod_without_a_cpu_limit_pins_no_executor() {
    let mut cluster = Cluster::new(1, &["--profile", "balanced", "--cores", "1"]);
    cluster.start_all_with(|_, command| _ = command.env("KUBERNETES_SERVICE_HOST", "127.0.0.1")).await;
    let online = fs::read_to_string("/sys/devices/system/cpu/online").expect("this is Linux");
    let all = format!("Cpus_allowed_list:\t{}", online.trim());
    if cpus_of_threads("self")[0] != all {
        return skip("the tests may not use all CPUs");
    }
    let threads = cpus_of_threads(&cluster.node(1).process().id().to_string());
    assert!(threads.iter().all(|cpus| *cpus == all), "{threads:?}");
}

#[tokio::test]
async fn a_check_in_a_container_takes_the_flags_of_its_node() {
    let cluster = Cluster::new(1, &["--shards", "3"]);
    let mut node = Command::new(KVSERVER);
    node.args(cluster.command(1).get_args().filter(|arg| **arg != *die_with_parent_flag()));
    let Some(container) = in_container_or_skip(&node).map(Process::start) else { return };
    container.wait_for_line("kvserver ready").await;
    let first = fs::read_to_string(format!("/proc/{0}/task/{0}/children", container.id())).expect("it runs");
    let found = |flags: &[&str], what| {
        let mut check = Command::new("nsenter");
        check.args(["--user", "--preserve-credentials", "--pid", "--mount", "--target", first.trim()]);
        check.args([KVSERVER, "tune", "--check", "--json"]).args(flags);
        finding(check, what).1
    };
    assert!(found(&[], "file system").ends_with("/node-1"));
    assert_eq!(found(&["--cores", "2"], "shards"), "3, for 2 of 2 executors");
    let other = cluster.dir().to_str().expect("a plain name");
    assert!(found(&["--data-dir", other], "shards").starts_with("8, "));
}

#[test]
fn the_page_cache_of_a_cgroup_is_available_memory() {
    let Some(cgroup) = Cgroup::or_skip(Limit::MemoryBytes, 128 << 20) else { return };
    let dir = new_dir();
    let mut fill = Command::new("dd");
    fill.args(["if=/dev/zero", "bs=1M", "count=100", "conv=fsync", "status=none"]);
    fill.arg(format!("of={}", dir.path().join("cached").display()));
    assert!(cgroup.enclose(&fill).status().expect("dd is installed").success());
    let (_, found) = finding(cgroup.enclose(&check(dir.path())), "memory");
    let available =
        found.strip_prefix("128 MiB by cgroup, ").and_then(|rest| rest.strip_suffix(" MiB available"));
    assert!(available.and_then(|mib| mib.parse::<f64>().ok()) > Some(64.0), "{found}");
}

#[test]
fn a_small_host_is_judged_by_the_profile_that_is_written_for_it() {
    let Some(cgroup) = Cgroup::or_skip(Limit::MemoryBytes, 512 << 20) else { return };
    let dir = new_dir();
    let lacks_memory = |write: bool, settings: &str| {
        let config = dir.path().join("cluster.toml");
        fs::write(&config, format!("[cluster]\npeers = [\"a:1\"]\n[node]\nid = 1\n{settings}"))
            .expect("writable");
        let mut command = check(dir.path());
        command.args(["--profile", "throughput", "--cores", "1", "--config"]).arg(config);
        if write {
            command.args(["--force", "--write"]).arg(dir.path().join("profile.toml"));
        }
        let ran = cgroup.enclose(&command).output().expect("the program was built with the test");
        let report: Value = serde_json::from_slice(&ran.stdout).expect("the output is valid JSON");
        let findings = report["findings"].as_array().expect("a list");
        findings.iter().any(|finding| finding["what"] == "memory" && finding["state"] == "needed")
    };
    assert!(lacks_memory(false, ""));
    assert!(!lacks_memory(true, ""));
    assert!(lacks_memory(true, "block_cache_bytes = 1_000_000_000"), "--config overrides the profile");
}

#[tokio::test]
async fn the_check_and_the_start_name_a_file_system_that_cannot_hold_a_log() {
    // Before Linux 6.19, no ext4 has such sectors.
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("this is Linux");
    let version: Vec<u32> = release.split(['.', '-']).take(2).flat_map(str::parse).collect();
    let large = (version[..] >= [6, 19][..]).then_some((Unsuitable::LargeSectors, "4 KiB"));
    for (kind, cause) in [(Unsuitable::Ext3, "cannot preallocate")].into_iter().chain(large) {
        let Some(disk) = SmallDisk::unsuitable_or_skip(kind) else { continue };
        let (code, found) = finding(check(&disk.path()), "O_DIRECT");
        assert!(code == Some(21) && found.contains(cause), "{kind:?}: {code:?}, {found}");
        let cluster = Cluster::new_quick(1);
        let mut command = cluster.bare_command(1);
        command.arg("--data-dir").arg(disk.path().join("data"));
        let exit = Process::run(command).await;
        assert!(exit.code > Some(0), "{}", exit.output);
        exit.assert_error(exit.code.expect("it is positive"), &[cause, "ext4 or xfs"]);
    }
}
