//! `kvserver local`: runs a whole cluster on this machine, one process per node.
//!
//! Because each node has its own process, one can be killed while the others continue. The output of the
//! nodes is forwarded with a prefix. The nodes exit with this process, even if it is killed.
//!
//! Invariants:
//! - An exited node gets no signal: its process id may belong to another process.
//! - Unread output never blocks the nodes.

use std::env;
use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use distribkv::host::exit::code;
use distribkv::host::start::{directory, replacement};
use distribkv_client::wire::v1::change_members_request::Add;
use distribkv_cluster::config::{CLUSTER_NODES_MAX, LogFormat};
use distribkv_env::executor::{LOCKED_BYTES_PER_CORE, lockable_bytes};
use distribkv_env::os::process;
use distribkv_env::os::signal::is_ignored;

use crate::args::LocalArgs;
use crate::local_placement::LocalPlacement;
use crate::local_tls::LocalTls;
use crate::{event, output};

/// The time after which nodes that have not stopped are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The default endpoint of `kvctl`.
const KVCTL_DEFAULT_ENDPOINT: &str = "localhost:10001";

/// With `--replicas`, the nodes take turns in these zones.
const ZONES: [&str; 3] = ["a", "b", "c"];

/// An event of a node, given by its id, or of this process.
enum Event {
    Line(u16, String),
    Ready(u16),
    Exited(u16),
    /// The placement has ended, or failed.
    Placed,
    Signal,
}

/// Runs the cluster until Ctrl-C, and returns the exit code.
pub fn run(args: &LocalArgs) -> i32 {
    let of_profile = || event::format_of_file(Path::new(&args.profile));
    event::set_format(args.log_format.or_else(of_profile).unwrap_or(LogFormat::Text));
    if let Err(text) = check_counts(args) {
        print_error(&text);
        return code::USAGE;
    }
    if let Err(refusal) = directory::refuse_etcd(&args.data_dir) {
        print_error(&refusal.text);
        return refusal.code;
    }
    if let Some(tls) = tls_of(args)
        && let Err(error) = replacement::create(&tls.dir).and_then(|()| tls.create())
    {
        print_error(&format!("cannot create certificates in {}: {error}", tls.dir.display()));
        return 1;
    }
    let (sender, events) = mpsc::channel();
    let watcher = sender.clone();
    thread::spawn(move || watch_signals(&watcher));
    let peers: Vec<String> = (0..args.nodes).map(|at| format!("localhost:{}", args.base_port + at)).collect();
    let mut children = Vec::new();
    for node in 1..=args.nodes {
        match start(args, node, &peers, &sender) {
            Ok(child) => children.push(child),
            Err(error) => {
                print_error(&format!("cannot start node {node}: {error}"));
                stop(&mut children);
                return 1;
            }
        }
    }
    match watch(args, &peers, (&sender, &events), &mut children) {
        Some(code) => code,
        None if stop(&mut children) => 0,
        None => 1,
    }
}

fn check_counts(args: &LocalArgs) -> Result<(), String> {
    match args.replicas {
        None if usize::from(args.nodes) > CLUSTER_NODES_MAX => {
            Err(format!("at most {CLUSTER_NODES_MAX} nodes can hold all shards: add --replicas 3"))
        }
        Some(replicas @ (3 | 5)) if replicas > args.nodes => {
            Err(format!("--replicas {replicas} needs --nodes {replicas} or more"))
        }
        None | Some(3 | 5) => Ok(()),
        Some(replicas) => Err(format!("--replicas is {replicas}: use 3 or 5")),
    }
}

/// The addresses of the nodes that found the cluster. The others join it. With `--replicas`, an existing
/// cluster keeps its founders, so it can grow.
fn founders<'a>(args: &LocalArgs, peers: &'a [String]) -> &'a [String] {
    let stored = |node| {
        let found = directory::Directory::peek(&args.data_dir.join(name_of(node)), None);
        Some(found.node()?.identity.nodes as usize)
    };
    let count = args.replicas.and_then(|_| (1..=args.nodes).find_map(stored));
    &peers[..peers.len().min(count.unwrap_or(CLUSTER_NODES_MAX))]
}

/// The name of a member, and of its data directory.
fn name_of(node: u16) -> String {
    format!("node-{node}")
}

/// Places the shards in another thread. The nodes also serve if that fails.
fn start_placement(args: &LocalArgs, replicas: u16, peers: &[String], events: mpsc::Sender<Event>) {
    let endpoints = founders(args, peers).to_vec();
    let further = (1..).map(name_of).zip(peers).skip(endpoints.len());
    let joiners = further
        .filter(|(name, _)| !directory::has_identity(&args.data_dir.join(name)))
        .map(|(name, address)| Add { name, peer_urls: vec![address.clone()], ..Add::default() })
        .collect();
    let tls = tls_of(args).map(|tls| tls.files("client"));
    let placement = LocalPlacement { replicas, endpoints, joiners, tls };
    thread::spawn(move || {
        match placement.run() {
            Ok(()) => print_line(&format!("placement: {replicas} replicas of each shard")),
            Err(error) => print_error(&format!("cannot complete --replicas: {error}; see `kvctl placement`")),
        }
        // Without a receiver this process is about to exit.
        let _ = events.send(Event::Placed);
    });
}

fn tls_of(args: &LocalArgs) -> Option<LocalTls> {
    args.tls.then(|| LocalTls::in_data_dir(&args.data_dir))
}

/// Reports Ctrl-C, SIGTERM and a closed terminal. A second Ctrl-C or SIGTERM exits immediately, and kills the
/// nodes.
fn watch_signals(events: &mpsc::Sender<Event>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let watched: io::Result<()> = runtime.and_then(|runtime| {
        runtime.block_on(async {
            let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
            let mut interrupt = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;
            let kind = tokio::signal::unix::SignalKind::hangup();
            let mut hangup = match is_ignored(kind.as_raw_value()) {
                true => None,
                false => Some(tokio::signal::unix::signal(kind)?),
            };
            let mut seen = 0;
            loop {
                tokio::select! {
                    _ = terminate.recv() => seen += 1,
                    _ = interrupt.recv() => seen += 1,
                    () = hung_up(&mut hangup) => {}
                }
                if seen > 1 || events.send(Event::Signal).is_err() {
                    output::exit(crate::INTERRUPTED);
                }
            }
        })
    });
    if let Err(error) = watched {
        print_error(&format!("cannot handle signals: {error}"));
    }
}

/// Waits until the terminal is closed. The shell and the kernel may both send the signal: the second one is
/// ignored.
async fn hung_up(signals: &mut Option<tokio::signal::unix::Signal>) {
    match signals {
        Some(hangup) => hangup.recv().await,
        None => std::future::pending().await,
    };
    *signals = None;
}

/// The distance between the ports of a keyspace on two nodes.
const KEYSPACE_PORT_STEP: u16 = 1000;

fn start(args: &LocalArgs, node: u16, peers: &[String], events: &mpsc::Sender<Event>) -> io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    let (at, founders) = (usize::from(node) - 1, founders(args, peers));
    command.args(["--profile", &args.profile]);
    if at < founders.len() {
        command.args(["--id", &node.to_string(), "--peers", &founders.join(",")]);
    } else {
        command.args(["--name", &name_of(node), "--join", &founders.join(",")]);
        command.args(["--initial-advertise-peer-urls", &peers[at]]);
    }
    if args.replicas.is_some() {
        command.args(["--zone", ZONES[at % ZONES.len()]]);
    }
    if args.profile != "dev" {
        command.args(["--no-pin", "--cores", &cores_per_node(args.nodes).to_string()]);
    }
    command
        .arg(format!("--die-with-parent={}", std::process::id()))
        .args(["--nodes-on-host", &args.nodes.to_string()])
        .args(["--keyspace-port-offset", &((node - 1) * KEYSPACE_PORT_STEP).to_string()])
        .args(["--log-level", &args.log_level, "--data-dir"])
        .arg(args.data_dir.join(name_of(node)));
    if args.log_format.is_some() {
        command.args(["--log-format", if event::is_json() { "json" } else { "text" }]);
    }
    if let Some(io) = args.io {
        command.args(["--io", io.name()]);
    }
    if let Some(shards) = args.shards {
        command.args(["--shards", &shards.to_string()]);
    }
    if let Some(tls) = tls_of(args) {
        command.arg("--certs-dir").arg(tls.dir);
    }
    // With its own process group, the node gets no Ctrl-C from the terminal, only the SIGTERM of `stop`.
    command.process_group(0);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let outputs: [Option<Box<dyn io::Read + Send>>; 2] = [
        child.stdout.take().map(|stdout| Box::new(stdout) as _),
        child.stderr.take().map(|stderr| Box::new(stderr) as _),
    ];
    for (at, output) in outputs.into_iter().flatten().enumerate() {
        let events = events.clone();
        thread::spawn(move || forward_lines(node, output, at == 0, &events));
    }
    Ok(child)
}

/// The number of cores of each node: an equal share of the machine, reduced if the executors of all nodes
/// would lock more memory than the processes of one user may. It replaces the number in the profile, which is
/// for a node that has the machine for itself.
fn cores_per_node(nodes: u16) -> usize {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let lockable = lockable_bytes().unwrap_or(u64::MAX) / LOCKED_BYTES_PER_CORE;
    let executors = cores.min(usize::try_from(lockable).unwrap_or(usize::MAX));
    (executors / usize::from(nodes).max(1)).max(1)
}

/// Forwards a node's output line by line. The end of its standard output means that the node has exited.
fn forward_lines(node: u16, output: Box<dyn io::Read + Send>, is_stdout: bool, events: &mpsc::Sender<Event>) {
    for line in BufReader::new(output).lines().map_while(Result::ok) {
        let is_ready = is_stdout && event::is_ready(&line);
        if events.send(Event::Line(node, line)).is_err()
            || (is_ready && events.send(Event::Ready(node)).is_err())
        {
            return;
        }
    }
    if is_stdout {
        // Without a receiver this process is about to exit.
        let _ = events.send(Event::Exited(node));
    }
}

/// Forwards the output of the nodes until a signal arrives (`None`), or until all nodes have exited by
/// themselves (the exit code).
fn watch(
    args: &LocalArgs,
    peers: &[String],
    (sender, events): (&mpsc::Sender<Event>, &mpsc::Receiver<Event>),
    children: &mut [Child],
) -> Option<i32> {
    let mut ready = std::collections::BTreeSet::new();
    let mut running = children.len();
    let mut code = 0;
    let mut unplaced = args.replicas;
    // Each node reports once that it is ready, and so does the placement.
    let mut awaited = peers.len() + usize::from(unplaced.is_some());
    for event in events {
        let is_awaited = matches!(event, Event::Ready(_) | Event::Placed);
        match event {
            Event::Line(node, line) => output::stdout().line(event::of_node(node, &line)),
            Event::Ready(node) => {
                ready.insert(node);
                let is_founded =
                    (1..).take(founders(args, peers).len()).all(|founder| ready.contains(&founder));
                if is_founded && let Some(replicas) = unplaced.take() {
                    start_placement(args, replicas, peers, sender.clone());
                }
            }
            Event::Placed => {}
            Event::Exited(node) => {
                let status = children[usize::from(node) - 1].wait();
                let reason = status.as_ref().map_or_else(ToString::to_string, ToString::to_string);
                print_line(&format!("[node {node}] exited: {reason}"));
                code = code.max(status.ok().and_then(|status| status.code()).unwrap_or(1));
                running -= 1;
                if running == 0 {
                    return Some(code);
                }
            }
            Event::Signal => {
                print_line(&format!("stopping {running} nodes"));
                return None;
            }
        }
        if is_awaited {
            awaited -= 1;
            if awaited == 0 {
                print_next_steps(args, peers, children);
            }
        }
    }
    None
}

fn print_error(text: &str) {
    output::stderr().line(event::Event::error("local", &format!("kvserver local: {text}")));
}

fn print_line(line: &str) {
    output::stdout().line(event::Event::info("local", line));
}

fn print_next_steps(args: &LocalArgs, peers: &[String], nodes: &[Child]) {
    let endpoints = peers.join(",");
    let serving = format!("{} nodes serve on {endpoints}", peers.len());
    if event::is_json() {
        // The example commands are for people at a terminal.
        return print_line(&serving);
    }
    print_line("");
    print_line(&format!("{serving}. In another terminal:"));
    let is_default = peers.first().is_some_and(|peer| peer == KVCTL_DEFAULT_ENDPOINT);
    let endpoints_flag = if is_default { String::new() } else { format!("--endpoints {endpoints} ") };
    let tls = tls_of(args).map(|tls| tls.client_flags()).unwrap_or_default();
    let [kvctl, loadgen] = client_commands();
    for command in ["--keyspace etcd put greeting hello", "--keyspace etcd get greeting", "status"] {
        print_line(&format!("  {kvctl} {endpoints_flag}{tls}{command}"));
    }
    if args.replicas.is_some() {
        print_line(&format!("  {kvctl} {endpoints_flag}{tls}placement"));
    }
    print_line(&format!("  {loadgen} --endpoints {endpoints} {tls}--workload put --duration 10s"));
    if args.tls {
        print_line(&format!("  etcdctl --endpoints https://{} {tls}put greeting hello", peers[0]));
        print_line(&format!("  curl {tls}https://{}/health", peers[0]));
    } else {
        print_line(&format!("Status page: http://{}/", peers[0]));
    }
    let ids = Vec::from_iter(nodes.iter().map(|node| node.id().to_string()));
    print_line(&format!("Process ids of the nodes: {}", ids.join(" ")));
    print_line("Ctrl-C stops them.");
    print_line("");
}

/// The commands that start `kvctl` and `loadgen` in the way that this program was started.
fn client_commands() -> [String; 2] {
    // Cargo sets this variable for the programs that it runs.
    if env::var_os("CARGO_PKG_NAME").is_some_and(|name| name == env!("CARGO_PKG_NAME")) {
        return ["--bin kvctl", "-p loadgen"].map(|target| format!("cargo run --release {target} --"));
    }
    let (path, own) = (env::var_os("PATH").unwrap_or_default(), env::current_exe().unwrap_or_default());
    ["kvctl", "loadgen"].map(|name| installed_command(name, &path, &own))
}

/// The name of a program, with its directory if it is beside the program `own` but not on the search `path`.
fn installed_command(name: &str, path: &OsStr, own: &Path) -> String {
    let beside = own.with_file_name(name);
    if !beside.is_file() || env::split_paths(path).any(|dir| dir.join(name).is_file()) {
        return name.to_owned();
    }
    let beside = beside.display().to_string();
    let is_plain = beside.chars().all(|letter| letter.is_alphanumeric() || "/._-".contains(letter));
    if is_plain { beside } else { format!("'{}'", beside.replace('\'', r"'\''")) }
}

/// Sends SIGTERM to every running node, and kills those that do not stop in time. Returns whether all stopped
/// in time.
fn stop(children: &mut [Child]) -> bool {
    for child in running(children) {
        process::terminate(child.id());
    }
    let mut waited = Duration::ZERO;
    let step = Duration::from_millis(20);
    while running(children).next().is_some() {
        if waited >= STOP_TIMEOUT {
            for child in running(children) {
                // Fails if the node exits at this moment.
                let _ = child.kill();
                let _ = child.wait();
            }
            return false;
        }
        thread::sleep(step);
        waited += step;
    }
    true
}

/// The nodes that have not exited. Their process ids are valid: the kernel reuses an id only after this
/// process has waited for its child.
fn running(children: &mut [Child]) -> impl Iterator<Item = &mut Child> {
    children.iter_mut().filter_map(|child| matches!(child.try_wait(), Ok(None)).then_some(child))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_program_has_its_directory_only_if_the_shell_needs_it() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let dir = root.path().join("my bin");
        std::fs::create_dir(&dir).and_then(|()| std::fs::write(dir.join("kvctl"), "")).expect("a new file");
        let (own, elsewhere) = (dir.join("kvserver"), root.path().as_os_str());
        assert_eq!(installed_command("kvctl", dir.as_os_str(), &own), "kvctl");
        assert_eq!(installed_command("kvctl", elsewhere, &own), format!("'{}/kvctl'", dir.display()));
        assert_eq!(installed_command("loadgen", elsewhere, &own), "loadgen");
    }

    #[test]
    fn only_running_processes_get_a_signal() {
        let start = |program: &str, args: &[&str]| Command::new(program).args(args).spawn();
        let mut exited = start("true", &[]).expect("`true` can be started");
        assert!(exited.wait().expect("a child of this process").success());
        let sleeping = start("sleep", &["60"]).expect("`sleep` can be started");
        let id = sleeping.id();
        let mut children = [exited, sleeping];
        assert_eq!(running(&mut children).map(|child| child.id()).collect::<Vec<_>>(), [id]);
        assert!(stop(&mut children), "`sleep` exits on SIGTERM");
        assert_eq!(running(&mut children).count(), 0);
        assert!(stop(&mut children), "no child is left to stop");
    }
}
