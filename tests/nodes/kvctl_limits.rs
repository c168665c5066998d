//! kvctl against obstacles: nodes that accept connections and never answer, full disks, and signals.

use std::fs::{self, File, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use distribkv::kv::backup::BackupReader;

use crate::processes::small_disk::SmallDisk;
use crate::processes::wait::{OFTEN, observe, wait_until};
use crate::processes::{Cluster, Exit, KVCTL, Process, new_dir, obeying_signals, put};

/// The longest time for a command with a timeout of one second, on a busy machine.
const COMMAND_MAX: Duration = Duration::from_secs(5);

fn kvctl(endpoints: &str, args: &[&str]) -> Process {
    let mut command = Command::new(KVCTL);
    command.args(["--endpoints", endpoints]).args(args);
    Process::start(command)
}

async fn run(endpoints: &str, args: &[&str]) -> Exit {
    kvctl(endpoints, args).wait_for_exit().await
}

/// An endpoint that accepts connections, in the kernel's backlog, and never answers.
fn silent_endpoint() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("some port is free");
    let address = listener.local_addr().expect("the socket is bound").to_string();
    (listener, address)
}

#[tokio::test]
async fn every_command_times_out_if_no_node_answers() {
    let (_listener, address) = silent_endpoint();
    let dir = new_dir();
    let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    let (txn, file) = (path("txn.json"), path("a.backup"));
    fs::write(&txn, r#"{"then": [{"delete": {"key": "k"}}]}"#).expect("the test directory is writable");
    for (args, code) in [
        (&["get", "k"][..], 3),
        (&["get", "k", "--stale"], 3),
        (&["put", "k", "v"], 3),
        (&["append", "k", "v"], 3),
        (&["delete", "k"], 3),
        (&["scan"], 3),
        (&["txn", &txn], 3),
        (&["status"], 3),
        (&["status", "--all"], 3),
        (&["stages", "--interval", "1m"], 3),
        (&["shards"], 3),
        (&["health"], 3),
        (&["transfer", "0"], 4),
        (&["snapshot"], 1),
        (&["backup", &file], 3),
        (&["backup", "-"], 3),
    ] {
        let started = Instant::now();
        let exit = run(&address, &[&["--timeout", "1s"], args].concat()).await;
        assert_eq!(exit.code, Some(code), "{args:?}: {}", exit.output);
        assert!(started.elapsed() < COMMAND_MAX, "{args:?} took {:?}", started.elapsed());
    }
    let left = fs::read_dir(dir.path()).expect("the test directory is writable").count();
    assert_eq!(left, 1, "only the transaction file must exist");
}

#[tokio::test]
async fn an_unresponsive_node_is_reported_beside_the_responsive_ones() {
    let (_listener, silent) = silent_endpoint();
    let cluster = Cluster::quick(1).await;
    let both = format!("{silent},{}", cluster.node(1).address);
    let started = Instant::now();
    let status = run(&both, &["--timeout", "2s", "status"]).await;
    assert_eq!(status.code, Some(0), "{}", status.output);
    assert!(status.output.contains("unreachable") && status.output.contains("  ok"), "{}", status.output);
    assert!(started.elapsed() < COMMAND_MAX, "{:?}", started.elapsed());
    let watch = kvctl(&both, &["--timeout", "1s", "health", "--watch"]);
    watch.wait_for_line("  SERVING").await;
    watch.wait_for_line(&format!("{silent}  UNREACHABLE  no answer: no answer in time")).await;
}

#[tokio::test]
async fn a_name_may_have_a_frozen_address_or_a_slow_lookup() {
    let cluster = Cluster::quick(1).await;
    let (_, port) = cluster.address(1).rsplit_once(':').expect("it has a port");
    let _frozen = std::net::TcpListener::bind(format!("127.0.0.2:{port}")).expect("the port is free");
    let library = cluster.dir().join("resolver.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/nodes/resolver.c");
    let built = cluster.tool("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library).status();
    assert!(built.expect("the build needs cc as well").success());
    let mut running = Vec::new();
    for name in ["all.test", "slow.test"] {
        for line in ["put k v", "--keyspace etcd put k v", "status", "health", "user list"] {
            let mut command = cluster.kvctl_command_at(&format!("{name}:{port}"), line);
            command.env("LD_PRELOAD", &library);
            running.push((name, line, Process::start(command)));
        }
    }
    for (name, line, mut process) in running {
        let exit = process.wait_for_exit().await;
        assert_eq!(exit.code, Some(0), "{line} at {name}: {}", exit.output);
    }
}

#[tokio::test]
async fn a_longer_timeout_waits_for_a_slow_node() {
    let cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    node.process().signal("STOP");
    let commands = ["status", "health"].map(|command| kvctl(&node.address, &["--timeout", "5m", command]));
    // Longer than the 2 s that a node gets by default.
    tokio::time::sleep(Duration::from_secs(3)).await;
    node.process().signal("CONT");
    for mut command in commands {
        let exit = command.wait_for_exit().await;
        let output = exit.output.to_lowercase();
        assert!(!output.contains("unreachable"), "{output}");
        assert!(output.contains(&node.address), "{output}");
    }
}

/// A node with a full disk reports that at once, and the backup is then taken from another node.
#[tokio::test]
async fn snapshot_and_backup_fail_with_the_reason_on_a_full_disk() {
    let Some(disk) = SmallDisk::or_skip(200 << 20) else { return };
    let mut cluster = Cluster::with_small_files(3, "", &[]);
    cluster.nodes[0].data_dir = disk.path().join("data");
    cluster.start_all().await;
    for number in 0..40 {
        let put = put(&format!("key-{number}"), vec![7; 10_000]);
        cluster.node(2).kv().put(put).await.expect("the call succeeds");
    }
    cluster.wait_until_converged().await;
    disk.fill();
    let (full, other) = (&cluster.node(1).address, &cluster.node(2).address);
    // Until its next check of the disk, the node tries the write and reports that error instead.
    let names_free_space = async || {
        let output = run(full, &["snapshot"]).await.output;
        assert!(output.contains("disk full"), "{output}");
        observe(output, |output| output.contains("bytes are free"))
    };
    wait_until("the node measures the full disk", names_free_space).await;
    let file = cluster.dir().join("a.backup");
    let name = file.to_string_lossy();
    for (args, code) in [(&["snapshot"][..], 1), (&["backup", &name], 3), (&["backup", "-"], 3)] {
        let started = Instant::now();
        let exit = run(full, &[&["--timeout", "20s"], args].concat()).await;
        assert_eq!(exit.code, Some(code), "{args:?}: {}", exit.output);
        for part in [full, "disk full", "bytes are free", "free space on the disk"] {
            assert!(exit.output.contains(part), "{part:?} is not in {:?}", exit.output);
        }
        assert!(started.elapsed() < COMMAND_MAX, "{args:?} took {:?}", started.elapsed());
        assert!(!file.exists() && !cluster.dir().join("a.backup.partial").exists());
    }
    let both = format!("{full},{other}");
    let moved = run(&both, &["backup", &name]).await;
    assert_eq!(moved.code, Some(0), "{}", moved.output);
    assert!(moved.output.contains("disk full") && moved.output.contains("node=2"), "{}", moved.output);
    let mut piped = Command::new(KVCTL);
    piped.args(["--endpoints", &both, "backup", "-"]).stderr(Stdio::null());
    let piped = piped.output().expect("the binary was just built");
    let mut reader = BackupReader::default();
    reader.feed(&piped.stdout).expect("the output has no bytes of the first node");
    assert_eq!(reader.finish().expect("the backup is complete").header.node.0, 2);
    // After space is freed, the same node writes its snapshots.
    disk.free();
    cluster.node(1).process().wait_for_line("the disk has room again").await;
    let again = run(full, &["--timeout", "20s", "snapshot"]).await;
    assert_eq!(again.code, Some(0), "{}", again.output);
}

#[tokio::test]
async fn an_interrupted_backup_removes_its_partial_file_and_keeps_the_older_backup() {
    let (_listener, address) = silent_endpoint();
    let dir = new_dir();
    let (file, partial) = (dir.path().join("a.backup"), dir.path().join("a.backup.partial"));
    fs::write(&file, "an older one").expect("the test directory is writable");
    for (name, number) in [("INT", 2), ("TERM", 15), ("HUP", 1)] {
        let mut backup = obeying_signals(KVCTL);
        backup.args(["--endpoints", &address, "--timeout", "1m", "backup"]).arg(&file);
        let mut backup = Process::start(backup);
        OFTEN.until("the partial file exists", async || partial.exists()).await;
        backup.signal(name);
        let exit = backup.wait_for_exit().await;
        assert_eq!(exit.status.signal(), Some(number), "{}", exit.output);
        assert!(!partial.exists(), "SIG{name} leaves a partial file");
        assert_eq!(fs::read(&file).expect("the older backup still exists"), b"an older one");
    }
}

#[tokio::test]
async fn a_backup_is_readable_only_by_its_owner() {
    let cluster = Cluster::quick(1).await;
    let (file, partial) = (cluster.dir().join("a.backup"), cluster.dir().join("a.backup.partial"));
    let mode = |path: &Path| fs::metadata(path).expect("the file exists").permissions().mode() & 0o7777;
    for umask in ["000", "022", "777"] {
        // The new backup must not inherit the permissions of a partial file that a killed backup left.
        fs::write(&partial, "left over").expect("the test directory is writable");
        fs::set_permissions(&partial, Permissions::from_mode(0o666)).expect("the mode can be changed");
        let mut shell = Command::new("sh");
        let script = format!("umask {umask}; exec \"$0\" --endpoints \"$1\" backup \"$2\"");
        shell.args(["-c", &script, KVCTL, &cluster.node(1).address]).arg(&file);
        let exit = Process::run(shell).await;
        assert_eq!((exit.code, mode(&file)), (Some(0), 0o600), "umask {umask}: {}", exit.output);
        assert!(!partial.exists());
        fs::set_permissions(&file, Permissions::from_mode(0o644)).expect("the mode can be changed");
    }
    // A device is never replaced by a backup.
    let exit = run(&cluster.node(1).address, &["backup", "/dev/null"]).await;
    assert_eq!(exit.code, Some(2), "{}", exit.output);
    assert!(exit.output.contains("no regular file"), "{}", exit.output);
    File::options().write(true).open("/dev/null").expect("/dev/null is still a device");
}
