//! A cluster of real `kvserver` processes on the loopback interface, for tests that call it as clients do and
//! kill its nodes. [`Cluster`] starts, awaits and stops the nodes of all tests. Topics extend it with further
//! methods, and [`wait`] has the only polling loop.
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
use std::time::Duration;

use distribkv::ids::ShardId;
use distribkv::route::place::GROUP_NAMES;
use distribkv::route::slot::shard_of_key;
use distribkv::tls::Authority;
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
pub use self::wait::WAIT_MAX;
use self::wait::{OFTEN, observe, wait_until};

pub mod cgroup;
pub mod disk;
pub mod etcd;
pub mod kvctl;
pub mod load;
pub mod loadgen;
pub mod permit;
pub mod network;
pub mod relay;
pub mod sample;
pub mod skip;
pub mod small_disk;
mod socket_owner;
pub mod stored;
pub mod wait;
pub mod web;
pub mod tools;

pub const KVSERVER: &str = env!("CARGO_BIN_EXE_kvserver");
pub const KVCTL: &str = env!("CARGO_BIN_EXE_kvctl");
/// The variable with the wait of a lone founder, which is 0 unless a test sets it.
pub const FOUNDING_WAIT: &str = "DISTRIBKV_FOUNDING_WAIT_MS";
/// The number of shards of every cluster.
pub const SHARDS: u32 = 8;
/// The election timeout of [`Cluster::quick`].
pub const QUICK_ELECTION: Duration = Duration::from_millis(300);
/// The flags for that timeout.
pub const QUICK_FLAGS: [&str; 4] = ["--election-timeout-ms", "300", "--heartbeat-ms", "30"];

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

/// The first of three consecutive free ports.
pub fn free_ports() -> u16 {
    let mut triples = (0..1000).map(|_| [free_port(), free_port(), free_port()]);
    triples.find(|[a, b, c]| [*b, *c] == [a + 1, a + 2]).expect("most ports are free")[0]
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
        if command.get_envs().all(|(name, _)| name != FOUNDING_WAIT) {
            command.env(FOUNDING_WAIT, "0");
        }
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

    /// Runs a command until it exits.
    pub async fn run(command: Command) -> Exit {
        Self::start(command).wait_for_exit().await
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The lines printed so far.
    pub fn output_lines(&self) -> Vec<String> {
        self.lines.lock().expect("no holder panics").clone()
    }

    /// The lines printed so far, as one text.
    pub fn output(&self) -> String {
        self.lines.lock().expect("no holder panics").join("\n")
    }

    /// Waits until the process prints a line that contains `part`, and returns the line.
    pub async fn wait_for_line(&self, part: &str) -> String {
        let find = async || {
            self.output_lines().into_iter().find(|line| line.contains(part)).ok_or_else(|| self.output())
        };
        OFTEN.until(&format!("process {} prints {part:?}", self.id()), find).await
    }

    /// Sends a signal by name, such as `TERM`. After `STOP` it returns when all threads have stopped.
    pub fn signal(&self, name: &str) {
        send_signal(self.id(), name);
        if name == "STOP" {
            // A thread stops when it is next scheduled. On a busy machine it may answer some messages first.
            OFTEN.every_ms(1).block_until(&format!("process {} stops", self.id()), || self.is_stopped());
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
        let what = format!("process {} exits", self.id());
        let status =
            async || self.child.try_wait().expect("it is a child process").ok_or_else(|| self.output());
        let status = OFTEN.until(&what, status).await;
        for reader in self.readers.drain(..) {
            reader.join().expect("the reader does not panic");
        }
        Exit { code: status.code(), status, output: self.output() }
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
#[derive(Default)]
pub struct Node {
    /// The node id, starting at 1.
    pub id: u32,
    /// The address that it listens on.
    pub address: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The process, if the node runs.
    pub process: Option<Process>,
    /// Replaces `--id` and `--peers` if the members change. Such a node is an endpoint only while it runs.
    pub membership: Option<String>,
    /// Further flags of this node.
    pub flags: String,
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

/// A cluster of processes that run in its own directory.
pub struct Cluster {
    /// The nodes in the order of their ids.
    pub nodes: Vec<Node>,
    /// The program for later starts.
    pub kvserver: PathBuf,
    /// The flags of all nodes.
    pub flags: Vec<String>,
    /// The flags of every kvctl command, apart from the endpoints.
    pub kvctl_flags: String,
    /// Further variables of kvctl and of restores.
    pub variables: Vec<(String, String)>,
    /// The issuer of its certificates, once it has one.
    pub ca: Option<Authority>,
    dir: TempDir,
    _permit: ClusterPermit,
}

impl Cluster {
    /// A stopped cluster with the `dev` profile and these flags.
    pub fn new(nodes: u32, flags: &[&str]) -> Self {
        let mut cluster = Self {
            _permit: ClusterPermit::wait(nodes),
            nodes: Vec::new(),
            kvserver: KVSERVER.into(),
            flags: flags.iter().map(ToString::to_string).collect(),
            kvctl_flags: format!("--timeout {WAIT_MAX:?}"),
            variables: Vec::new(),
            ca: None,
            dir: new_dir(),
        };
        (0..nodes).for_each(|_| cluster.push_node("127.0.0.1"));
        cluster
    }

    /// Appends a stopped node with a free port.
    pub fn push_node(&mut self, host: &str) {
        let (id, address) = (self.nodes.len() as u32 + 1, format!("{host}:{}", free_port()));
        let data_dir = self.dir().join(format!("node-{id}"));
        self.nodes.push(Node { id, address, data_dir, ..Node::default() });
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
        Self::new(nodes, &QUICK_FLAGS)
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

    pub fn node_mut(&mut self, id: u32) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    pub fn address(&self, id: u32) -> &str {
        &self.node(id).address
    }

    /// The addresses of all nodes.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// The command that runs a node, without `--data-dir`.
    pub fn bare_command(&self, id: u32) -> Command {
        let (mut command, node) = (Command::new(&self.kvserver), self.node(id));
        let founder = format!("--id {id} --peers {}", self.addresses().join(","));
        command.current_dir(self.dir()).arg(die_with_parent_flag());
        command.args(node.membership.as_ref().unwrap_or(&founder).split_whitespace());
        if !self.flags.iter().any(|flag| flag == "--profile") {
            command.args(["--profile", "dev"]);
        }
        command.args(&self.flags).args(node.flags.split_whitespace());
        command
    }

    /// The command that runs a node.
    pub fn command(&self, id: u32) -> Command {
        let mut command = self.bare_command(id);
        command.arg("--data-dir").arg(&self.node(id).data_dir);
        command
    }

    /// Runs a command as a node.
    pub fn launch(&mut self, id: u32, command: Command) {
        self.node_mut(id).process = Some(Process::start(command));
    }

    /// Starts a stopped node.
    pub fn start(&mut self, id: u32) {
        self.start_with(id, "");
    }

    /// Starts a stopped node with further flags.
    pub fn start_with(&mut self, id: u32, flags: &str) {
        assert!(self.node(id).process.is_none(), "node {id} is already running");
        let mut command = self.command(id);
        command.args(flags.split_whitespace());
        self.launch(id, command);
    }

    /// Waits until a node is ready.
    pub async fn wait_until_ready(&self, id: u32) {
        let Node { address, membership, .. } = self.node(id);
        let (line, nodes) =
            (self.node(id).process().wait_for_line("kvserver ready:").await, self.nodes.len());
        if membership.is_none() {
            assert_eq!(line, format!("kvserver ready: node {id} of {nodes}, listening on {address}"));
        }
    }

    /// Starts some stopped nodes, and waits until all of them are ready.
    pub async fn start_ready(&mut self, ids: &[u32]) {
        ids.iter().for_each(|id| self.start(*id));
        for id in ids {
            self.wait_until_ready(*id).await;
        }
    }

    /// Starts every stopped node, and waits until all of them are ready.
    pub async fn start_all(&mut self) {
        self.start_all_with(|_, _| ()).await;
    }

    /// Like [`Self::start_all`], with a change to the command of each node.
    pub async fn start_all_with(&mut self, change: impl Fn(u32, &mut Command)) {
        let stopped: Vec<u32> =
            self.nodes.iter().filter(|node| node.process.is_none()).map(|node| node.id).collect();
        for id in &stopped {
            let mut command = self.command(*id);
            change(*id, &mut command);
            self.launch(*id, command);
        }
        for id in stopped {
            self.wait_until_ready(id).await;
        }
    }

    /// Kills a node as `kill -9` does.
    pub fn kill(&mut self, id: u32) {
        self.node_mut(id).process.take().expect("the node runs").kill();
    }

    /// Waits until a node exits.
    pub async fn exit_of(&mut self, id: u32) -> Exit {
        self.node_mut(id).process.take().expect("the node runs").wait_for_exit().await
    }

    /// Sends SIGTERM to a node, and waits for it to exit.
    pub async fn terminate(&mut self, id: u32) -> Exit {
        self.node(id).process().signal("TERM");
        self.exit_of(id).await
    }

    /// The leader of each shard as known to one node. Waits until that node knows all of them.
    pub async fn leaders(&self, as_known_to: u32) -> Vec<u32> {
        let mut client = self.node(as_known_to).cluster();
        let leaders = async || {
            let shards =
                client.shards(v1::ShardsRequest {}).await.expect("the node answers").into_inner().shards;
            observe(Vec::from_iter(shards.iter().map(|shard| shard.leader)), |leaders| !leaders.contains(&0))
        };
        OFTEN.until(&format!("node {as_known_to} knows every leader"), leaders).await
    }

    /// A shard that this node leads. If it leads none, leadership of shard 0 is transferred to it.
    pub async fn shard_led_by(&self, id: u32) -> u32 {
        let find = async || {
            let leaders = self.leaders(id).await;
            let move_one = v1::TransferLeadershipRequest { shard: 0, to: id };
            match (0..SHARDS).find(|shard| leaders[*shard as usize] == id) {
                Some(shard) => Ok(shard),
                None => Err(self.node(id).maintenance().transfer_leadership(move_one).await),
            }
        };
        OFTEN.until(&format!("node {id} leads a shard"), find).await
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
        let is_recovering = |it: &v1::ReplicaStatus| it.role() == v1::replica_status::Role::Recovering;
        let log = async || {
            let is_done =
                self.recovering_replicas(id).await == 0 && !self.groups(id).await.iter().any(is_recovering);
            observe(self.node(id).process().output(), |_| is_done)
        };
        OFTEN.until(&format!("node {id} recovers"), log).await;
    }

    /// Runs `kvserver verify` on a stopped node.
    pub fn verify(&self, id: u32) -> Exit {
        let mut verify = Command::new(KVSERVER);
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
        wait_until("the replicas converge", async || {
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
            observe(states, |states| is_applied && states.len() == SHARDS as usize + GROUP_NAMES.len())
        })
        .await;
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
