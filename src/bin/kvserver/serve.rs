//! Runs a planned node until a signal or a failure: its limits, its warnings and the signals. The rest is
//! [`distribkv::host::server`].
//!
//! A signal during the start ends the process at once, with exit code 0. Later it drains the node.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self as unix, UnixDatagram};
use std::path::Path;
use std::time::Duration;

use distribkv::host::exit::Exit;
use distribkv::host::open::NodeConfig;
use distribkv::host::readiness::Announcement;
use distribkv::host::server::{self, Network, ServerOptions, Starting};
use distribkv::host::start::exposure::Listening;
use distribkv::host::start::settings::{Sources, number};
use distribkv::host::start::setup::Setup;
use distribkv::tune::OpenFiles;
use distribkv_base::input::address::host_and_port;
use distribkv_base::input::{path, text};
use distribkv_base::memory::MemoryPlan;
use distribkv_base::planted::Planted;
use distribkv_client::tls::{NodeTls, start_reloading};
use distribkv_cluster::config::Node;
use distribkv_cluster::members::KEYSPACES_MAX;
use distribkv_cluster::place::{additional_groups, legend};
use distribkv_edge::EdgeLimits;
use distribkv_edge::members::Members;
use distribkv_env::executor::CorePlacement;
use distribkv_env::os::process;
use distribkv_env::os::signal::{self, Notification};
use sd_notify::NotifyState;

use crate::event::Event;
use crate::listeners::Bound;
use crate::tune::{self, gather};
use crate::{heap, output, recover, tls};

/// The flags of a node that are no fields of its settings.
pub struct Options {
    /// The name of its profile, or of that file without its directories.
    profile: String,
    new_root_password: Option<String>,
    /// The password with which access control is turned on, if it is off.
    first_root_password: Option<String>,
    planted: Planted,
}

impl Options {
    pub fn of(sources: &Sources, node: &Node) -> Result<Self, String> {
        let checked = |it: &str| distribkv_state::auth::check_password(it).map(|()| it.to_owned());
        let of_file = |file: &OsStr| {
            let failed = |reason| format!("{}: {reason}", file.display());
            let text = path::expand(file.into()).and_then(|file| text::read(&file)).map_err(failed)?;
            checked(text.lines().next().unwrap_or_default()).map_err(failed)
        };
        let new_root_password = sources.parsed("reset-root-password", of_file)?;
        let planted = sources.parsed("planted-bug", |name| {
            Planted::named(&name.to_string_lossy()).ok_or_else(|| format!("unknown bug {name:?}"))
        })?;
        let file = node.root_password_file.clone().unwrap_or_default();
        let first_root_password = match sources.parsed("root-password-file", |_| of_file(file.as_ref()))? {
            None => sources.parsed("root-password", |it| checked(it.to_str().ok_or("it is not UTF-8")?))?,
            password => password,
        };
        let profile = Path::new(sources.profile()).file_name().unwrap_or_default().to_string_lossy().into();
        Ok(Self { profile, new_root_password, first_root_password, planted: planted.unwrap_or_default() })
    }
}

/// The result of [`prepare_process`].
pub struct Process {
    starting: Starting,
    stop_signal: Notification,
    open_files_max: u64,
}

/// What a start has taken of its host.
pub struct Host {
    pub process: Process,
    pub placements: Vec<CorePlacement>,
    pub bound: Bound,
    pub tls: NodeTls,
    /// The lanes of its directory; 0 if that is new.
    pub lanes: u32,
}

/// Runs a node in its locked store until it stops.
pub fn run(mut setup: Setup, options: Options, host: Host) -> Result<(), Exit> {
    let Host { process, placements, bound, tls, lanes } = host;
    let Process { starting, stop_signal, open_files_max } = process;
    start_reloading(&tls).map_err(|source| Exit::Io { what: "watching the TLS files".into(), source })?;
    let listeners = bound.advertise(&mut setup);
    let bound: Vec<_> = listeners
        .iter()
        .flat_map(|(port, bound)| bound.addresses.iter().map(|address| (*address, *port)))
        .collect();
    let listening = Listening { setup: &setup, addresses: &bound };
    let (risks, exposure) = (risks(&listening), listening.exposure());
    let Setup { settings, members, own, contacts, recovery, .. } = setup;
    let (dir, cores) = (settings.data_dir(), u32::try_from(placements.len()).expect("validated to be few"));
    let addresses = bound.iter().map(|(address, _)| address.to_string()).collect::<Vec<_>>().join(" and ");
    let agreement = settings.cluster.agreement();
    tracing::info!(node = settings.node.id, cores, dir = %dir.display(), %addresses, %agreement, "starting");
    // Messages of the log and of table files know only the id of a group.
    let shards = settings.cluster.shards;
    let groups: Vec<_> = additional_groups(shards).into_iter().filter_map(|id| legend(id, shards)).collect();
    tracing::info!("{}", groups.join(", "));
    for risk in risks {
        tracing::warn!("{risk}");
    }
    tune::warn_at_start(&settings);
    heap::make_ready(&settings);
    heap::trim_when_due(&settings);
    let files = OpenFiles::new(&settings, cores.into()).with_lanes(&settings, lanes);
    let by_files = files.connections_per_core(open_files_max);
    let server = ServerOptions {
        profile: options.profile,
        connections_max: connections_max(by_files, &heap::plan(&settings), cores),
        tls,
        spin: busy_poll_limit(settings.node.spin_us, gather::cpu_quota_milli()),
        new_root_password: options.new_root_password,
        starting,
        announce,
        exit_text: recover::exit_text,
    };
    let mut node = NodeConfig::new(settings, cores);
    heap::follow_growth(cores, node.budget.node_memory.clone());
    node.recovery = recovery;
    node.planted = options.planted;
    node.keyspaces_max =
        Some(files.keyspaces(open_files_max) as usize).filter(|it| *it < KEYSPACES_MAX as usize);
    node.first_root_password = options.first_root_password;
    let network = Network { listeners, members: Members::new(members), own, contacts, exposure };
    server::run_on(node, server, placements, network, stop_signal)?;
    tracing::info!("stopped");
    Ok(())
}

/// The warnings for a node that listens on these addresses.
pub fn risks(listening: &Listening<'_>) -> Vec<String> {
    let (settings, mut risks) = (&listening.setup.settings, listening.warnings());
    risks.extend(tls::unused_suites(&settings.node));
    let for_peers = listening.addresses.iter().filter(|(_, port)| port.role.serves_links());
    let for_peers: Vec<_> = for_peers.map(|(address, _)| *address).collect();
    if is_unreachable(&settings.cluster.peers, &for_peers) {
        risks.push(format!(
            "other hosts cannot reach this node at {for_peers:?}: its name resolves to a loopback address \
             (check /etc/hosts); listen on a network address, or on all addresses with --listen \
             0.0.0.0:PORT or --listen-peer-urls"
        ));
    }
    if settings.cluster.lease_reads {
        let text = "lease_reads is on: a paused virtual machine may not count the pause, and its node can \
                    then return overwritten values; turn it off if machines are paused, snapshotted or \
                    migrated";
        risks.push(text.into());
    }
    risks
}

/// Prints that the node is ready, or why it is not, on standard output. Tells systemd too, if that waits.
pub fn announce(announcement: Announcement<'_>) {
    let (event, states) = match announcement {
        Announcement::Waiting(text) => (Event::info("waiting", text), vec![NotifyState::Status(text)]),
        Announcement::Ready(text) => {
            // Test harnesses for etcd wait for these words.
            tracing::info!("ready to serve client requests");
            (Event::info("ready", text), vec![NotifyState::Status(text), NotifyState::Ready])
        }
    };
    output::stdout().line(event);
    if let Err(error) = notify(&states) {
        tracing::warn!(%error, "cannot send the state of this node to NOTIFY_SOCKET");
    }
}

/// The library takes the name of an abstract socket for a path.
fn notify(states: &[NotifyState<'_>]) -> std::io::Result<()> {
    let socket = std::env::var("NOTIFY_SOCKET").unwrap_or_default();
    let Some(name) = socket.strip_prefix('@') else { return sd_notify::notify(states) };
    let lines: String = states.iter().map(|state| format!("{state}\n")).collect();
    let address = unix::SocketAddr::from_abstract_name(name)?;
    UnixDatagram::unbound()?.send_to_addr(lines.as_bytes(), &address).map(drop)
}

/// The limit on connections of one core, so that memory and file descriptors remain for the node itself.
fn connections_max(by_files: u64, plan: &MemoryPlan, cores: u32) -> usize {
    let by_memory = plan.connections as u64 / u64::from(cores);
    let limit = by_files.clamp(1, by_memory.max(EdgeLimits::DEFAULT.connections_max as u64));
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// Raises the limit on open files, and handles the signals that stop the process: it exits immediately while
/// cores are starting, and notifies core 0 afterwards. Call it before the process has a second thread.
pub fn prepare_process() -> Result<Process, Exit> {
    let not_raised = |source| Exit::Io { what: "raising the limit on open files".into(), source };
    let open_files_max = process::raise_open_files().map_err(not_raised)?;
    let failed = |source| Exit::Io { what: "handling signals".into(), source };
    process::ignore_file_size_signal().map_err(failed)?;
    let (notifier, stop_signal) = signal::notification();
    let starting = Starting::default();
    let prepared = Process { starting: starting.clone(), stop_signal, open_files_max };
    signal::watch(move |signal| {
        if starting.is_starting() {
            tracing::info!(signal, "stopped during startup");
            output::exit(0);
        }
        // An idle node may exit before this thread runs again.
        tracing::info!(signal, "stopping");
        notifier.ring();
    })
    .map_err(failed)?;
    Ok(prepared)
}

/// Whether the node has peers on other hosts, but listens only on loopback addresses.
fn is_unreachable(peers: &[String], addresses: &[SocketAddr]) -> bool {
    let mut hosts = peers.iter().map(|peer| host_and_port(peer).map(|(host, _)| host));
    let first = hosts.next();
    hosts.any(|other| Some(other) != first) && addresses.iter().all(|address| address.ip().is_loopback())
}

/// How long idle executors poll before they sleep. Zero under a CPU quota, which polling would use up.
fn busy_poll_limit(spin_us: u64, cpu_quota_milli: Option<u64>) -> Duration {
    if spin_us == 0 || cpu_quota_milli.is_none() {
        return Duration::from_micros(spin_us);
    }
    tracing::info!("busy polling (spin_us) is off, because this process has a CPU quota");
    Duration::ZERO
}

/// Makes this process exit with its parent, if `--die-with-parent` is given.
pub fn follow_parent(sources: &Sources) -> Result<(), Exit> {
    let parent = sources.parsed("die-with-parent", number).map_err(Exit::Usage)?;
    let failed = |source| Exit::Io { what: "watching the parent process".into(), source };
    parent.map_or(Ok(()), process::die_with_parent).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loopback_address_is_unreachable_for_peers_on_other_hosts() {
        let is_unreachable = |peers: [&str; 3], address: &str| {
            is_unreachable(&peers.map(String::from), &[address.parse().expect("an address")])
        };
        let (hosts, one_host) = (["kv1:1", "kv2:1", "kv3:1"], ["a:1", "a:2", "a:3"]);
        assert!(is_unreachable(hosts, "127.0.1.1:1"));
        assert!(!is_unreachable(hosts, "10.0.0.1:1") && !is_unreachable(hosts, "0.0.0.0:1"));
        assert!(!is_unreachable(one_host, "127.0.0.1:1"));
    }

    #[test]
    fn memory_and_file_descriptors_limit_the_connections() {
        let (small, large) = (MemoryPlan::new(256 << 20, 0), MemoryPlan::new(4 << 30, 0));
        assert_eq!(connections_max(1_048_576, &small, 4), EdgeLimits::DEFAULT.connections_max);
        assert_eq!(connections_max(1_048_576, &large, 4), 16_384);
        assert_eq!(connections_max(7500, &large, 2), 7500);
    }

    #[test]
    fn executors_do_not_busy_poll_under_a_cpu_quota() {
        assert_eq!(busy_poll_limit(300, None), Duration::from_micros(300));
        assert_eq!(busy_poll_limit(300, Some(1500)), Duration::ZERO);
    }
}
