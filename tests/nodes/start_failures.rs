//! Failures at startup: the process prints one clear line and exits with a distinct code, and a refused start
//! changes nothing on disk.
//!
//! `without_io_uring` has the kernel that denies io_uring.

use std::fs;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use distribkv::env::os::cpu;

use crate::processes::skip::works_or_skip;
use crate::processes::{Cluster, KVSERVER, Process, die_with_parent_flag, get, put};

const BLOCK: usize = 4096;

/// Runs a node with further flags, and asserts its exit code and a word of the error.
async fn assert_exits(cluster: &Cluster, id: u32, more: &[&str], code: i32, word: &str) {
    let mut command = cluster.command(id);
    command.args(more);
    Process::run(command).await.assert_error(code, &[word]);
}

/// Like [`assert_exits`], for the last node with another data directory.
async fn assert_exits_in(cluster: &Cluster, dir: &str, more: &[&str], code: i32, word: &str) {
    let mut command = cluster.bare_command(cluster.nodes.last().expect("the cluster has nodes").id);
    command.arg("--data-dir").arg(cluster.dir().join(dir)).args(more);
    Process::run(command).await.assert_error(code, &[word]);
}

#[tokio::test]
async fn invalid_settings_are_refused_before_the_data_directory_is_created() {
    let cluster = Cluster::new(3, &[]);
    let node = |more: &[&str]| {
        let mut command = cluster.command(1);
        command.args(more);
        Process::run(command)
    };
    for (more, word) in [
        (&["--shards", "0"][..], "--shards"),
        (&["--cores", "many"], "--cores"),
        (&["--config", "/nowhere.toml"], "/nowhere.toml"),
        (&["--no-such-flag"], "--no-such-flag"),
        (&["--recover", "cff7018dfdcfc6e9"], "--recover=CLUSTER_ID"),
        (&["--client-cert-auth", "false"], "--client-cert-auth=BOOL"),
        (&["--recover", "--no-such-flag"], "unexpected argument '--no-such-flag'"),
    ] {
        let exit = node(more).await;
        assert_eq!(exit.code, Some(2), "{more:?}: {}", exit.output);
        assert!(exit.output.contains(word), "{more:?}: {}", exit.output);
    }
    let mut stranger = Command::new(KVSERVER);
    stranger.args(["--id", "9", "--peers", &cluster.addresses().join(","), "--data-dir"]);
    stranger.arg(&cluster.node(1).data_dir);
    let exit = Process::run(stranger).await;
    assert_eq!(exit.code, Some(2), "{}", exit.output);
    assert!(exit.output.contains("--id"), "{}", exit.output);
    assert!(!cluster.node(1).data_dir.exists(), "the data directory must not be created");
}

#[tokio::test]
async fn an_invalid_address_is_refused_before_the_data_directory_is_created() {
    let cluster = Cluster::new(1, &[]);
    let dir = cluster.dir().join("new");
    let file = cluster.dir().join("peers.toml");
    fs::write(&file, "[cluster]\npeers = [\"localhost:1\", \"fe80::1\"]\n")
        .expect("the test directory is writable");
    let file = file.to_str().expect("the path is UTF-8");
    for (flags, words) in [
        (["--peers", "localhost:1,https://b:2"], ["--peers", "\"https://b:2\"", "TLS", "host:port"]),
        (["--peers", "localhost:1 b:2"], ["--peers", "localhost:1 b:2", "commas", "host:port"]),
        (["--listen", "localhost:0"], ["--listen", "localhost:0", "65535", "host:port"]),
        (["--config", file], ["peers.toml", "fe80::1", "brackets", "host:port"]),
    ] {
        let mut node = Command::new(KVSERVER);
        node.args(["--id", "1", &die_with_parent_flag(), "--data-dir"]).arg(&dir).args(flags);
        Process::run(node).await.assert_error(2, &words);
        assert!(!dir.exists(), "{flags:?}: the data directory must not be created");
    }
}

/// The same command with a limit on locked memory, or skips the test.
fn with_lockable_kib_or_skip(kib: u32, command: &Command) -> Option<Command> {
    const CAP_IPC_LOCK: u64 = 1 << 14;
    let status = fs::read_to_string("/proc/self/status").expect("/proc is mounted");
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:")).expect("Linux has it");
    let capabilities = u64::from_str_radix(effective.trim(), 16).expect("it is hexadecimal");
    // The limit does not apply to a process with this capability, which root usually has.
    let is_exempt = capabilities & CAP_IPC_LOCK != 0;
    let launcher = if is_exempt { "setpriv --bounding-set=-ipc_lock --inh-caps=-ipc_lock" } else { "env" };
    let mut limited = Command::new("sh");
    limited.args(["-c", &format!("ulimit -l {kib}; exec {launcher} \"$@\""), "sh"]);
    limited.arg(command.get_program()).args(command.get_args());
    works_or_skip(&format!("{launcher} true")).then_some(limited)
}

#[tokio::test]
async fn a_start_without_enough_lockable_memory_names_the_limit() {
    let cluster = Cluster::new(1, &[]);
    let limited = |io| with_lockable_kib_or_skip(0, cluster.command(1).args(["--io", io]));
    let (Some(strict), Some(auto)) = (limited("io_uring"), limited("auto")) else { return };
    Process::run(strict).await.assert_error(13, &["ulimit -l"]);
    let process = Process::start(auto);
    assert!(process.wait_for_line("using epoll").await.contains("ulimit -l"));
    process.wait_for_line("kvserver ready").await;
}

/// The heap of a node consists of huge pages, in which the kernel refuses to register io_uring buffers. The
/// buffers must therefore lie elsewhere, within this limit.
#[tokio::test]
async fn eight_cores_start_with_the_default_limit_on_locked_memory() {
    let cluster = Cluster::new(1, &["--cores", "8", "--no-pin"]);
    let Some(command) = with_lockable_kib_or_skip(8192, &cluster.command(1)) else { return };
    let process = Process::start(command);
    process.wait_for_line("kvserver ready").await;
    let text = process.output_lines();
    assert!(
        !text.iter().any(|line| line.contains("glommio") || line.contains("lockable")),
        "{}",
        text.join("\n")
    );
}

/// Restricts a command to one CPU.
fn on_cpu(cpu: usize, command: &Command) -> Command {
    let mut limited = Command::new("taskset");
    limited.args(["-c", &cpu.to_string()]).arg(command.get_program()).args(command.get_args());
    limited
}

/// The allowed CPUs of each executor thread, in the kernel's list format.
fn executor_cpus(process: &Process) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for thread in fs::read_dir(format!("/proc/{}/task", process.id()))? {
        let status = fs::read_to_string(thread?.path().join("status"))?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        if field("Name:").is_some_and(|name| name.starts_with("kv-core-")) {
            found.push(field("Cpus_allowed_list:").expect("every thread has this field").to_owned());
        }
    }
    Ok(found)
}

#[tokio::test]
async fn executors_are_pinned_only_to_the_allowed_cpus_of_the_process() {
    if !works_or_skip("taskset --version") {
        return;
    }
    let allowed = cpu::allowed().expect("the affinity can be read");
    let (first, last) = (allowed[0], *allowed.last().expect("at least one CPU is allowed"));
    let cluster = Cluster::new(1, &[]);
    let file = cluster.dir().join("pinned.toml");
    fs::write(&file, "[node]\npin = true\ncores = \"auto\"\n").expect("the test directory is writable");
    let pinned = |more: &[&str]| {
        let mut node = cluster.command(1);
        node.arg("--config").arg(&file).args(more);
        on_cpu(last, &node)
    };
    for cores in ["auto", "1", &format!("{last}-{last}")] {
        let node = Process::start(pinned(&["--cores", cores]));
        node.wait_for_line("kvserver ready:").await;
        let on = executor_cpus(&node).expect("the node runs");
        assert!(!on.is_empty() && on.iter().all(|cpu| *cpu == last.to_string()), "--cores {cores}: {on:?}");
    }
    let ours = format!("this process may use 1 ({last})");
    Process::run(pinned(&["--cores", "2"])).await.assert_error(14, &["2 CPUs", &ours, "--no-pin"]);
    for other in [first, last + 1].into_iter().filter(|other| *other != last) {
        let (list, named) = (format!("{other}-{other},{last}"), format!("CPU {other} "));
        Process::run(pinned(&["--cores", &list])).await.assert_error(14, &[&named, &ours, "--cores"]);
    }
}

#[tokio::test]
async fn a_node_exits_if_its_parent_is_not_the_named_process() {
    let cluster = Cluster::new(1, &[]);
    let mut orphan = Command::new(KVSERVER);
    // The parent is this test process, not process 1.
    orphan.arg("--die-with-parent=1").arg("--data-dir").arg(&cluster.node(1).data_dir);
    Process::run(orphan).await.assert_error(1, &["the process that started this one has ended"]);
    assert!(!cluster.node(1).data_dir.exists(), "the data directory must not be created");
}

#[tokio::test]
async fn a_data_directory_or_address_in_use_is_refused() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.start_all().await;
    assert_exits(&cluster, 1, &["--listen", "localhost:1"], 10, "in use").await;
    assert_exits_in(&cluster, "other", &[], 11, "in use").await;
    cluster.kill(1);
    cluster.start_all().await;
}

#[tokio::test]
async fn nodes_of_another_cluster_and_wiped_nodes_are_refused() {
    let mut cluster = Cluster::quick(3).await;
    assert_eq!(cluster.terminate(3).await.code, Some(0));
    assert_exits_in(&cluster, "other", &["--cluster-name", "x"], 19, "belongs to cluster").await;
    fs::remove_dir_all(&cluster.node(3).data_dir).expect("the node is stopped");
    assert_exits(&cluster, 3, &[], 20, "replaced or wiped").await;
}

#[tokio::test]
async fn new_nodes_wait_while_a_foreign_node_occupies_a_peers_address() {
    let mut cluster = Cluster::new_quick(3);
    // A cluster of one node is ready at once, and refuses both others as nodes of another cluster.
    let mut alone = Command::new(KVSERVER);
    alone.args([
        &die_with_parent_flag(),
        "--profile",
        "dev",
        "--id",
        "1",
        "--peers",
        &cluster.node(3).address,
    ]);
    alone.arg("--data-dir").arg(cluster.dir().join("stranger"));
    let mut stranger = Process::start(alone);
    stranger.wait_for_line("kvserver ready: node 1 of 1").await;
    cluster.start(1);
    cluster.start(2);
    for id in [1, 2] {
        let text = cluster.node(id).process().wait_for_line("refused by node 3").await;
        assert!(text.contains("belongs to cluster") && text.contains("--peers"), "{text}");
        cluster.node(id).process().wait_for_line("kvserver waiting: ").await;
        assert!(!cluster.node_mut(id).process.as_mut().expect("the node was started").has_exited());
    }
    stranger.kill();
    cluster.start(3);
    for id in 1..=3 {
        cluster.wait_until_ready(id).await;
    }
    cluster.node(1).kv().put(put("k", "v")).await.expect("the call succeeds");
}

/// A configuration file with a setting that the other nodes do not have.
fn other_settings(cluster: &Cluster) -> PathBuf {
    let file = cluster.dir().join("other.toml");
    fs::write(&file, "[cluster]\nlease_reads = true\n").expect("the test directory is writable");
    file
}

#[tokio::test]
async fn a_node_with_other_settings_than_its_peers_is_refused_with_the_difference() {
    let mut cluster = Cluster::quick(3).await;
    assert_eq!(cluster.terminate(3).await.code, Some(0));
    let file = other_settings(&cluster);
    // A node that has voted before exits once both peers refuse it, because they are a majority.
    let mut differs = cluster.command(3);
    differs.arg("--config").arg(&file);
    let exit = Process::run(differs).await;
    exit.assert_error(19, &["refused by node 1", " and node 2", "--election-timeout-ms", "lease_reads=true"]);
    cluster.node(1).kv().put(put("k", "v")).await.expect("the other two nodes serve");
    cluster.node(2).process().wait_for_line("node 3").await;
    // A node that may not vote yet exits at the first refusal.
    let other = cluster.dir().join("other");
    let mut new = cluster.bare_command(3);
    new.arg("--data-dir").arg(&other).arg("--config").arg(&file);
    Process::run(new).await.assert_error(19, &["settings", "--election-timeout-ms"]);
    fs::remove_dir_all(&other).expect("the directory was created");
    let mut new = cluster.bare_command(3);
    new.arg("--data-dir").arg(&other).args(["--shards", "16"]);
    Process::run(new).await.assert_error(19, &["cluster", "--shards"]);
    cluster.start_all().await;
    cluster.wait_until_converged().await;
}

#[tokio::test]
async fn at_the_first_start_only_the_node_with_other_settings_exits() {
    let mut cluster = Cluster::new(3, &["--election-timeout-ms", "300", "--heartbeat-ms", "30"]);
    let file = other_settings(&cluster);
    cluster.start(1);
    cluster.start(2);
    let mut differs = cluster.command(3);
    differs.arg("--config").arg(&file);
    cluster.launch(3, differs);
    // Both others refuse this node, whereas each of them is refused by this node alone.
    let exit = cluster.nodes[2].process.as_mut().expect("the node was started").wait_for_exit().await;
    exit.assert_error(19, &["settings", "--election-timeout-ms"]);
    for node in &cluster.nodes {
        let text = node.process().output();
        assert!(
            !text.contains("kvserver ready"),
            "node {} is ready, although the settings of the nodes differ",
            node.id
        );
    }
    for id in [1, 2] {
        let text = cluster.node(id).process().wait_for_line("this node refuses").await;
        assert!(
            text.contains("node 3") && text.contains("lease_reads=false"),
            "the line must name the node's own values: {text}"
        );
        assert!(!cluster.node_mut(id).process.as_mut().expect("the node runs").has_exited());
    }
    // Once the settings agree, the first start completes.
    cluster.nodes[2].process = None;
    cluster.start(3);
    for id in 1..=3 {
        cluster.wait_until_ready(id).await;
    }
    cluster.node(3).kv().put(put("k", "v")).await.expect("the call succeeds");
}

#[tokio::test]
async fn the_data_directory_of_another_node_or_cluster_is_refused() {
    let mut cluster = Cluster::quick(3).await;
    let address = cluster.node(2).address.clone();
    assert_eq!(cluster.terminate(1).await.code, Some(0));
    assert_eq!(cluster.terminate(2).await.code, Some(0));
    let mut wrong = cluster.bare_command(2);
    wrong.arg("--data-dir").arg(&cluster.node(1).data_dir);
    Process::run(wrong).await.assert_error(15, &["node-1", "it belongs to node 1, not to node 2"]);
    let mut wrong = cluster.command(2);
    wrong.args(["--cluster-name", "other"]);
    Process::run(wrong).await.assert_error(15, &["node-2", "cluster"]);
    let mut wrong = cluster.command(2);
    wrong.args(["--shards", "4"]);
    Process::run(wrong).await.assert_error(15, &["shards"]);
    cluster.start_all().await;
    assert_eq!(cluster.node(2).address, address);
    cluster.node(2).kv().put(put("k", "v")).await.expect("the node serves again");
}

/// The segments of a node, oldest first.
fn segments(cluster: &Cluster, id: u32) -> Vec<PathBuf> {
    let lane = cluster.node(id).data_dir.join("lane-0");
    let entries = fs::read_dir(lane).expect("the lane exists");
    let paths = entries.map(|entry| entry.expect("the entry can be read").path());
    let mut segments: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "log")).collect();
    segments.sort();
    segments
}

fn bytes_at(path: &PathBuf, at: u64, length: usize) -> Vec<u8> {
    let mut file = fs::File::open(path).expect("the segment exists");
    file.seek(SeekFrom::Start(at)).expect("the segment is seekable");
    let mut bytes = vec![0; length];
    file.read_exact(&mut bytes).expect("the segment is long enough");
    bytes
}

fn overwrite(path: &PathBuf, at: u64, bytes: &[u8]) {
    let mut file = fs::OpenOptions::new().write(true).open(path).expect("the segment exists");
    file.seek(SeekFrom::Start(at)).expect("the segment is seekable");
    file.write_all(bytes).expect("the segment can be written");
    file.sync_all().expect("the segment can be synced");
}

#[tokio::test]
async fn damage_in_any_part_of_a_segment_stops_the_start_and_changes_nothing() {
    let mut cluster = Cluster::quick(1).await;
    for number in 0..100 {
        cluster.node(1).kv().put(put(&format!("k{number}"), "v")).await.expect("the call succeeds");
    }
    assert_eq!(cluster.terminate(1).await.code, Some(0));
    let first = segments(&cluster, 1)[0].clone();
    let name = first.file_name().expect("a segment has a name").to_string_lossy().into_owned();
    // The segment header, then a batch header, its checksum, a record in that batch, and a later batch.
    for at in [0, BLOCK + 24, BLOCK + 48, BLOCK + 60, 20 * BLOCK + 8] {
        let good = bytes_at(&first, at as u64, 1);
        overwrite(&first, at as u64, &[good[0] ^ 0x10]);
        let before = fs::read(&first).expect("the segment exists");
        let block = (at / BLOCK * BLOCK).to_string();
        let place = format!("damaged at byte {block}");
        Process::run(cluster.command(1)).await.assert_error(17, &[&name, &place, "nothing was changed"]);
        assert!(
            fs::read(&first).expect("the segment exists") == before,
            "damage at byte {at} changed the file"
        );
        overwrite(&first, at as u64, &good);
    }
    cluster.start_all().await;
    let read = cluster.node(1).kv().get(get("k99")).await.expect("the call succeeds").into_inner().kv;
    assert_eq!(read.map(|kv| kv.value), Some("v".into()));
}

#[tokio::test]
async fn a_torn_tail_is_truncated_and_acknowledged_writes_are_kept() {
    let mut cluster = Cluster::quick(1).await;
    let mut acknowledged = 0;
    for round in 0..3 {
        for _ in 0..20 {
            cluster.node(1).kv().put(put(&format!("k{acknowledged}"), "v")).await.expect("the call succeeds");
            acknowledged += 1;
        }
        let writes = tokio::spawn({
            let mut kv = cluster.node(1).kv();
            async move { while kv.put(put("more", vec![1; 50_000])).await.is_ok() {} }
        });
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.kill(1);
        writes.await.expect("the writer stops when the node is killed");
        while !tear(&cluster) {
            cluster.start_all().await;
            cluster.node(1).kv().put(put("more", "starts a new segment")).await.expect("the call succeeds");
            cluster.kill(1);
        }
        cluster.start_all().await;
        let text = cluster.node(1).process().output();
        assert!(text.contains("torn tail truncated"), "round {round}:\n{text}");
        for number in 0..acknowledged {
            let read = cluster.node(1).kv().get(get(&format!("k{number}"))).await.expect("the call succeeds");
            assert!(
                read.into_inner().kv.is_some(),
                "round {round}: k{number} was acknowledged and is missing"
            );
        }
    }
}

/// Appends the first block of an incomplete batch after the last batch, as a power cut during a write does.
/// Returns false if the segment has no space for it, which happens if batches fill it to its last block.
fn tear(cluster: &Cluster) -> bool {
    let used = |path: &PathBuf| {
        // The node may have been killed while it created its next segment.
        let is_allocated = fs::metadata(path).expect("the segment exists").len() >= 2 * BLOCK as u64;
        is_allocated && bytes_at(path, BLOCK as u64, BLOCK).iter().any(|byte| *byte != 0)
    };
    let last = segments(cluster, 1).into_iter().rfind(used).expect("something was written");
    let bytes = fs::read(&last).expect("the segment exists");
    let mut blocks = bytes.chunks(BLOCK);
    let end =
        blocks.rposition(|block| block.iter().any(|byte| *byte != 0)).expect("the segment has a header") + 1;
    let mut piece = bytes[BLOCK..2 * BLOCK].to_vec();
    // Another batch number invalidates the checksum, as missing blocks would.
    piece[24] ^= 0xff;
    let has_room = (end + 1) * BLOCK <= bytes.len();
    if has_room {
        overwrite(&last, (end * BLOCK) as u64, &piece);
    }
    has_room
}
