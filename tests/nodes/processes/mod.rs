//! A cluster of real `kvserver` processes on the loopback interface, for tests that call it as clients do and
//! kill its nodes.
//!
//! Invariants:
//! - A process is killed when its value is dropped, and when the thread that started it ends.
//! - Ports lie below the ephemeral range, so that the port of a killed node is still free when it restarts.
//! - A cluster waits until the host has room for its nodes, see [`permit`].
//! - Every wait has a timeout, and its error message contains the output of the process.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use distribkv::ids::ShardId;
use distribkv::route::place::GROUP_NAMES;
use distribkv::route::slot::shard_of_key;
use distribkv::wire::health::health_client::HealthClient;
use distribkv::wire::v1;
use prost::Message as _;
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use v1::cluster_client::ClusterClient;
use v1::kv_client::KvClient;
use v1::maintenance_client::MaintenanceClient;
use v1::session_client::SessionClient;

use self::permit::ClusterPermit;

pub mod cgroup;
pub mod disk;
pub mod etcd;
pub mod load;
pub mod permit;
pub mod sample;
pub mod skip;
pub mod small_disk;
pub mod stored;
pub mod web;
pub mod tools;

/// The timeout for every expected event.
pub const WAIT_MAX: Duration = Duration::from_secs(30);
/// The interval between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The number of shards of every cluster.
pub const SHARDS: u32 = 8;
/// The election timeout of [`Cluster::quick`].
pub const QUICK_ELECTION: Duration = Duration::from_millis(300);

/// Settings of a node whose files are small, so that a small disk holds many of them.
pub const SMALL_FILES: &str = "[node]
cores = \"1\"
pin = false
segment_bytes = 10485760
batch_bytes_max = 5242880
heap_ready_bytes = 0
";

/// The values of `--io` that cover every backend which the host allows.
pub const BACKENDS: [&str; 2] = ["auto", "epoll"];

/// Settings that keep the log short and its segments equal, unless the test sets them.
const SMALL_LOG: [(&str, u32); 3] =
    [("segment_bytes_min", 12 << 20), ("log_segments_max", 2), ("snapshot_keep_entries", 0)];

/// A free port outside the ephemeral range, so that no outgoing connection takes it.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let first = (std::process::id() % 1500) as u16 * 10;
    for _ in 0..15_000 {
        let port = 15_000 + (first + NEXT.fetch_add(1, Ordering::Relaxed)) % 15_000;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
    panic!("no port between 15000 and 30000 is free");
}

/// The flag that makes a node exit when this test process exits.
pub fn die_with_parent_flag() -> String {
    format!("--die-with-parent={}", std::process::id())
}

/// A new directory in the build directory, whose file system supports direct I/O.
pub fn new_dir() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("the build directory can be written")
}

/// The result of a process that has exited.
#[derive(Debug)]
pub struct Exit {
    /// The exit code, or `None` if a signal killed it.
    pub code: Option<i32>,
    /// The exit status, which includes the signal.
    pub status: ExitStatus,
    /// Its standard output and standard error.
    pub output: String,
}

impl Exit {
    /// Asserts the exit code, and that a single `kvserver: ` line contains these words.
    pub fn assert_error(&self, code: i32, words: &[&str]) {
        assert_eq!(self.code, Some(code), "{}", self.output);
        let lines = self.output.lines().filter(|line| line.starts_with("kvserver: ")).collect::<Vec<_>>();
        let [line] = lines[..] else { panic!("expected exactly one error line: {}", self.output) };
        for word in words {
            assert!(line.contains(word), "{word:?} is not in {line:?}");
        }
    }
}

/// A running process and its output.
pub struct Process {
    child: Child,
    lines: Arc<Mutex<Vec<String>>>,
    readers: Vec<thread::JoinHandle<()>>,
}

/// A command whose process obeys SIGHUP, SIGINT and SIGQUIT. The tests may run under `nohup` or in the
/// background of a script, whose children ignore these signals.
pub fn obeying_signals(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("env");
    command.arg("--default-signal=HUP,INT,QUIT").arg(program);
    command
}

/// Sends a signal by name, such as `TERM`. It uses the shell's `kill`, because the program is not always
/// installed.
pub fn send_signal(process: u32, name: &str) {
    let sent = Command::new("sh").args(["-c", &format!("kill -{name} {process}")]).status();
    assert!(sent.expect("sh is installed").success(), "SIG{name} to process {process}");
}

impl Process {
    /// Starts a command and collects its output.
    pub fn start(mut command: Command) -> Self {
        let spawned = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = spawned.expect("the program was built with the test");
        let lines = Arc::new(Mutex::new(Vec::new()));
        let outputs: [Box<dyn Read + Send>; 2] = [
            Box::new(child.stdout.take().expect("the stream is piped")),
            Box::new(child.stderr.take().expect("the stream is piped")),
        ];
        let readers = outputs.into_iter().map(|output| listen(output, Arc::clone(&lines))).collect();
        Self { child, lines, readers }
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The lines printed so far.
    pub fn output_lines(&self) -> Vec<String> {
        self.lines.lock().expect("no holder panics").clone()
    }

    /// Waits until the process prints a line that contains `part`, and returns the line.
    pub async fn wait_for_line(&self, part: &str) -> String {
        let started = Instant::now();
        loop {
            if let Some(line) = self.output_lines().into_iter().find(|line| line.contains(part)) {
                return line;
            }
            let is_late = started.elapsed() > WAIT_MAX;
            assert!(
                !is_late,
                "process {} does not print {part:?}:\n{}",
                self.id(),
                self.output_lines().join("\n")
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends a signal by name, such as `TERM`. After `STOP` it returns when all threads have stopped.
    pub fn signal(&self, name: &str) {
        send_signal(self.id(), name);
        if name == "STOP" {
            self.wait_until_stopped();
        }
    }

    /// Waits for `SIGSTOP` to take effect. A thread stops when it is next scheduled, not when the signal is
    /// sent; on a busy machine it may answer a few messages before that.
    fn wait_until_stopped(&self) {
        let started = Instant::now();
        while !self.is_stopped() {
            assert!(started.elapsed() < WAIT_MAX, "process {} does not stop", self.id());
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Whether every thread is stopped, apart from the kernel's io_uring workers, which never stop.
    fn is_stopped(&self) -> bool {
        let threads = fs::read_dir(format!("/proc/{}/task", self.id())).expect("the process runs");
        let lines = threads.flatten().flat_map(|thread| fs::read_to_string(thread.path().join("stat")));
        lines.filter(|line| !line.contains("(iou-")).all(|line| {
            let state = line.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
            state == Some('T')
        })
    }

    /// Whether the process has exited.
    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("it is a child process").is_some()
    }

    /// Waits for the process to exit.
    pub async fn wait_for_exit(&mut self) -> Exit {
        let started = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().expect("it is a child process") {
                for reader in self.readers.drain(..) {
                    reader.join().expect("the reader does not panic");
                }
                return Exit { code: status.code(), status, output: self.output_lines().join("\n") };
            }
            let is_late = started.elapsed() > WAIT_MAX;
            assert!(!is_late, "process {} does not exit:\n{}", self.id(), self.output_lines().join("\n"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Kills the process as `kill -9` does.
    pub fn kill(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

fn listen(output: Box<dyn Read + Send>, lines: Arc<Mutex<Vec<String>>>) -> thread::JoinHandle<()> {
    thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            lines.lock().expect("no holder panics").push(line);
        }
    })
}

/// One node of a cluster, running or stopped.
pub struct Node {
    /// The node id, starting at 1.
    pub id: u32,
    /// The address that it listens on.
    pub address: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The process, if the node runs.
    pub process: Option<Process>,
}

impl Node {
    /// The running process. Panics if the node is stopped.
    pub fn process(&self) -> &Process {
        self.process.as_ref().unwrap_or_else(|| panic!("node {} is stopped", self.id))
    }

    /// A new connection to the node.
    pub fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).expect("host and port");
        endpoint.connect_lazy()
    }

    /// A client of its `KV` service.
    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel()).max_decoding_message_size(8 << 20)
    }

    /// A client of its `Session` service.
    pub fn sessions(&self) -> SessionClient<Channel> {
        SessionClient::new(self.channel())
    }

    /// A client of its `Cluster` service.
    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel())
    }

    /// A client of its `Maintenance` service.
    pub fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel())
    }

    /// A client of its `grpc.health.v1.Health` service.
    pub fn health(&self) -> HealthClient<Channel> {
        HealthClient::new(self.channel())
    }
}

/// A cluster of processes in its own directory.
pub struct Cluster {
    /// The nodes in the order of their ids.
    pub nodes: Vec<Node>,
    flags: Vec<String>,
    dir: TempDir,
    _permit: ClusterPermit,
}

impl Cluster {
    /// A stopped cluster with the `dev` profile and these flags.
    pub fn new(nodes: u32, flags: &[&str]) -> Self {
        let permit = ClusterPermit::wait(nodes);
        let dir = new_dir();
        let node = |id| Node {
            id,
            address: format!("127.0.0.1:{}", free_port()),
            data_dir: dir.path().join(format!("node-{id}")),
            process: None,
        };
        let nodes = (1..=nodes).map(node).collect();
        let flags = flags.iter().map(ToString::to_string).collect();
        Self { nodes, flags, dir, _permit: permit }
    }

    /// A stopped cluster with a short election timeout and the smallest possible segments. `settings` are
    /// further profile lines for its nodes.
    pub fn with_small_files(nodes: u32, settings: &str, flags: &[&str]) -> Self {
        let mut cluster = Self::new_quick(nodes);
        let profile = cluster.dir.path().join("small.toml");
        let defaults = SMALL_LOG.iter().filter(|(name, _)| !settings.contains(name));
        let defaults: String = defaults.map(|(name, value)| format!("{name} = {value}\n")).collect();
        fs::write(&profile, format!("{SMALL_FILES}{defaults}{settings}"))
            .expect("the test directory is writable");
        cluster.flags.extend(["--profile".into(), profile.to_string_lossy().into_owned()]);
        cluster.flags.extend(flags.iter().map(ToString::to_string));
        cluster
    }

    /// A stopped cluster with a short election timeout.
    pub fn new_quick(nodes: u32) -> Self {
        let election = QUICK_ELECTION.as_millis().to_string();
        Self::new(nodes, &["--election-timeout-ms", &election, "--heartbeat-ms", "30"])
    }

    /// A running cluster with a short election timeout.
    pub async fn quick(nodes: u32) -> Self {
        let mut cluster = Self::new_quick(nodes);
        cluster.start_all().await;
        cluster
    }

    /// Sets `--io` for later starts.
    pub fn set_io(&mut self, io: &str) {
        self.flags.push(format!("--io={io}"));
    }

    /// The directory of the cluster.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The node with this id.
    pub fn node(&self, id: u32) -> &Node {
        &self.nodes[id as usize - 1]
    }

    /// The addresses of all nodes.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// The command that runs a node, without `--data-dir`.
    pub fn bare_command(&self, id: u32) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvserver"));
        command.args([
            &die_with_parent_flag(),
            "--id",
            &id.to_string(),
            "--peers",
            &self.addresses().join(","),
        ]);
        if !self.flags.iter().any(|flag| flag == "--profile") {
            command.args(["--profile", "dev"]);
        }
        command.args(&self.flags);
        command
    }

    /// The command that runs a node.
    pub fn command(&self, id: u32) -> Command {
        let mut command = self.bare_command(id);
        command.arg("--data-dir").arg(&self.node(id).data_dir);
        command
    }

    /// Starts a stopped node.
    pub fn start(&mut self, id: u32) {
        let command = self.command(id);
        let node = &mut self.nodes[id as usize - 1];
        assert!(node.process.is_none(), "node {id} is already running");
        node.process = Some(Process::start(command));
    }

    /// Waits until a node is ready.
    pub async fn wait_until_ready(&self, id: u32) {
        let line = self.node(id).process().wait_for_line("kvserver ready:").await;
        let nodes = self.nodes.len();
        let address = &self.node(id).address;
        assert_eq!(line, format!("kvserver ready: node {id} of {nodes}, listening on {address}"));
    }

    /// Starts every stopped node, and waits until all of them are ready.
    pub async fn start_all(&mut self) {
        let stopped: Vec<u32> =
            self.nodes.iter().filter(|node| node.process.is_none()).map(|node| node.id).collect();
        stopped.iter().for_each(|id| self.start(*id));
        for id in stopped {
            self.wait_until_ready(id).await;
        }
    }

    /// Kills a node as `kill -9` does.
    pub fn kill(&mut self, id: u32) {
        let mut process = self.nodes[id as usize - 1].process.take().expect("the node runs");
        process.kill();
    }

    /// Sends SIGTERM to a node, and waits for it to exit.
    pub async fn terminate(&mut self, id: u32) -> Exit {
        let mut process = self.nodes[id as usize - 1].process.take().expect("the node runs");
        process.signal("TERM");
        process.wait_for_exit().await
    }

    /// The leader of each shard as known to one node. Waits until that node knows all of them.
    pub async fn leaders(&self, as_known_to: u32) -> Vec<u32> {
        let mut client = self.node(as_known_to).cluster();
        let started = Instant::now();
        loop {
            let shards =
                client.shards(v1::ShardsRequest {}).await.expect("the node answers").into_inner().shards;
            let leaders: Vec<u32> = shards.iter().map(|shard| shard.leader).collect();
            if leaders.iter().all(|leader| *leader != 0) {
                return leaders;
            }
            assert!(
                started.elapsed() < WAIT_MAX,
                "node {as_known_to} does not know every leader: {shards:?}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// A shard that this node leads. If it leads none, leadership of shard 0 is transferred to it.
    pub async fn shard_led_by(&self, id: u32) -> u32 {
        let started = Instant::now();
        loop {
            let leaders = self.leaders(id).await;
            if let Some(shard) = (0..SHARDS).find(|shard| leaders[*shard as usize] == id) {
                return shard;
            }
            let move_one = v1::TransferLeadershipRequest { shard: 0, to: id };
            let moved = self.node(id).maintenance().transfer_leadership(move_one).await;
            assert!(started.elapsed() < WAIT_MAX, "node {id} leads no shard: {moved:?}");
        }
    }

    /// The number of recovering replicas that a node reports.
    pub async fn recovering_replicas(&self, id: u32) -> usize {
        let status = self.node(id).cluster().status(v1::StatusRequest {}).await.expect("the node answers");
        let replicas = status.into_inner().replicas;
        replicas.iter().filter(|replica| replica.role() == v1::replica_status::Role::Recovering).count()
    }

    /// A node's replicas of the additional groups.
    pub async fn groups(&self, id: u32) -> Vec<v1::ReplicaStatus> {
        let answer = self.node(id).cluster().groups(v1::GroupsRequest {}).await.expect("the node answers");
        answer.into_inner().groups.into_iter().filter_map(|group| group.replica).collect()
    }

    /// Waits until no replica of a node is recovering.
    pub async fn wait_until_recovered(&self, id: u32) {
        let started = Instant::now();
        let is_recovering = |it: &v1::ReplicaStatus| it.role() == v1::replica_status::Role::Recovering;
        while self.recovering_replicas(id).await > 0 || self.groups(id).await.iter().any(is_recovering) {
            let lines = self.node(id).process().output_lines().join("\n");
            assert!(started.elapsed() < WAIT_MAX, "node {id} does not recover:\n{lines}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs `kvserver verify` on a stopped node.
    pub fn verify(&self, id: u32) -> Exit {
        let mut verify = Command::new(env!("CARGO_BIN_EXE_kvserver"));
        let done = verify.arg("verify").arg("--data-dir").arg(&self.node(id).data_dir).output();
        let done = done.expect("the program was built with the test");
        Exit {
            code: done.status.code(),
            status: done.status,
            output: String::from_utf8_lossy(&done.stdout).into_owned(),
        }
    }

    /// Waits until all replicas of each shard have applied the same index. Two replicas of a shard at the
    /// same index must always have the same digest.
    pub async fn wait_until_converged(&self) {
        let started = Instant::now();
        loop {
            let mut states = BTreeSet::new();
            // After a restart all replicas may be at one index, with acknowledged writes still to apply.
            let mut is_applied = true;
            for node in &self.nodes {
                let status = node.cluster().status(v1::StatusRequest {}).await.expect("the node answers");
                let replicas = status.into_inner().replicas;
                assert_eq!(
                    replicas.len(),
                    SHARDS as usize,
                    "node {} must have a replica of every shard",
                    node.id
                );
                let replicas = [replicas, self.groups(node.id).await].concat();
                states.extend(replicas.iter().map(|one| (one.shard, one.applied_index, one.state_digest)));
                is_applied &= replicas.iter().all(|one| one.applied_index >= one.last_index);
            }
            let applied: BTreeSet<_> = states.iter().map(|(shard, applied, _)| (*shard, *applied)).collect();
            assert_eq!(applied.len(), states.len(), "replicas differ at the same index: {states:?}");
            if is_applied && states.len() == SHARDS as usize + GROUP_NAMES.len() {
                return;
            }
            assert!(started.elapsed() < WAIT_MAX, "the replicas do not converge: {states:?}");
            tokio::time::sleep(POLL_INTERVAL * 10).await;
        }
    }
}

/// A key with this prefix that belongs to this shard.
pub fn key_of(shard: u32, prefix: &str) -> String {
    let mut keys = (0..).map(|number| format!("{prefix}{number}"));
    keys.find(|key| shard_of_key(key.as_bytes(), SHARDS) == ShardId(shard))
        .expect("some key hashes to every shard")
}

/// An unconditional put.
pub fn put(key: &str, value: impl AsRef<[u8]>) -> v1::PutRequest {
    let value = value.as_ref().to_vec().into();
    v1::PutRequest { key: key.to_owned().into(), value, ..v1::PutRequest::default() }
}

/// A linearizable get.
pub fn get(key: &str) -> v1::GetRequest {
    v1::GetRequest { key: key.to_owned().into(), ..v1::GetRequest::default() }
}

/// Wraps a message in a request with a deadline, sent as `grpc-timeout`.
pub fn within<T>(limit: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

/// The error in the trailer that every failed call carries. Its code and message equal those of the status.
pub fn error_of(status: &Status) -> v1::Error {
    let trailer = status.metadata().get_bin("distribkv-error-bin");
    let trailer = trailer.unwrap_or_else(|| panic!("no distribkv-error-bin trailer in {status:?}"));
    let error = v1::Error::decode(trailer.to_bytes().expect("base64")).expect("an Error");
    assert_eq!((error.code, error.message.as_str()), (status.code() as i32, status.message()));
    error
}

/// Asserts that a call is refused with this code and reason.
pub fn assert_refused<T: std::fmt::Debug>(
    outcome: Result<tonic::Response<T>, Status>,
    code: Code,
    reason: v1::Reason,
) -> Status {
    let status = outcome.expect_err("the call must be refused");
    assert_eq!(status.code(), code, "{status:?}");
    assert_eq!(error_of(&status).reason(), reason, "{status:?}");
    status
}
