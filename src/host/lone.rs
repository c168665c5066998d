//! Stops a *lone founder* that has taken the place of a member.
//!
//! A cluster grows from one node, which then loses its disk. Its usual settings found an empty cluster, and a
//! cluster of one needs no witness. The settings name no other member, so the node cannot ask. But the
//! members keep connecting to it, and each of their greetings has their catalog:
//!
//! ```text
//! new directory ── wait ──► serves ── a member is added, or the operator has resumed it ──► like any node
//!                    └─────────┴── a greeting lists it ──► file `stopped`, exit 22, also at later starts
//!                                                          `--serve-alone` renames the file to `resumed`
//! ```
//!
//! Invariants:
//! - Only a directory that was founded alone, was not restored and has never had other members is stopped.
//! - A greeting counts only on a connection that the settings for links admit. The node cannot know the hosts
//!   of the members, so TLS checks all but the host. Such a connection can do nothing else.
//! - During the wait, the node answers not even a stale read.
//! - A stop changes no data, and the catalog of the greeting is never adopted.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_base::input::address::{are_same, host_and_port};
use distribkv_client::tls::NodeTls;
use distribkv_cluster::admission::Greeting;
use distribkv_cluster::members::{Catalog, Member};
use distribkv_env::Env;
use distribkv_log::Identity;

use crate::host::exit::{Exit, code};
use crate::host::link::BACKOFF_MAX;
use crate::host::start::setup::ADDRESS_DEFAULT;

/// A file of a stopped store, with the addresses of the members. Only its existence decides.
pub const STOPPED: &str = "stopped";
/// Its name once the operator has resumed the node.
pub const RESUMED: &str = "resumed";

/// Replaces the wait of a new directory.
const WAIT_VARIABLE: &str = "DISTRIBKV_FOUNDING_WAIT_MS";
/// The time for a member's handshake and the jitter of its backoff.
const HANDSHAKE_TIME: Duration = Duration::from_millis(500);
/// While a host is down, a member's attempt goes on for this long after its last SYN, by default.
const SILENT_ATTEMPT_TIME: Duration = Duration::from_secs(2);

/// The wait of a new directory, if a variable sets it.
pub fn wait_of_variable() -> Result<Option<Duration>, Exit> {
    let Some(text) = std::env::var(WAIT_VARIABLE).ok().filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let invalid = |_| Exit::Usage(format!("{WAIT_VARIABLE}: use a number of milliseconds"));
    Ok(Some(Duration::from_millis(text.parse::<u32>().map_err(invalid)?.into())))
}

/// Whether a greeting may stop the node of a directory. `catalog` is the stored one.
pub(super) fn may_stop(identity: &Identity, catalog: Option<&Catalog>) -> bool {
    identity.nodes == 1 && identity.cluster == identity.origin && !catalog.is_some_and(has_had_others)
}

/// Ids are never reused, so the first added member of a lone founder is node 2.
fn has_had_others(catalog: &Catalog) -> bool {
    catalog.node(NodeId(2)).is_some() || catalog.has_removed(NodeId(2))
}

/// The exit of a stopped node at `address`. `members` are addresses with commas.
pub(super) fn exit(store: &Path, address: &str, members: &str) -> Exit {
    let members = if members.is_empty() { "MEMBER" } else { members };
    let flags = match address {
        ADDRESS_DEFAULT => format!("its usual flags (if it has none: --id 1 --peers {address})"),
        _ => "its usual flags".into(),
    };
    let text = format!(
        "data directory {} has a cluster of its own, but another cluster lists this node as a member: the \
         node has probably lost its directory. It stays stopped, and keeps its data. If the earlier \
         directory still exists, as on a disk that is not mounted, put it back. Otherwise, if the other \
         members have a quorum, move this directory away, and start the node once with {flags} and \
         `--recover --join {members}`. If that cluster is a leftover, start the node once with \
         --serve-alone (tuning/recovery/lone-founder.md)",
        store.display()
    );
    Exit::Message { code: code::LISTED_ELSEWHERE, text }
}

/// Durably ends the stop of a locked store. No greeting stops it again. Blocks.
pub fn resume(store: &Path) -> io::Result<()> {
    fs::rename(store.join(STOPPED), store.join(RESUMED))?;
    File::open(store)?.sync_all()
}

/// The state of a running node, for all its cores. The default is never stopped, and does not wait.
#[derive(Default)]
pub(super) struct LoneFounder {
    store: PathBuf,
    /// The address of this node for peers.
    address: String,
    tls: NodeTls,
    /// `None`: the node was resumed.
    wait: Option<Duration>,
    may_stop: AtomicBool,
    is_stopped: AtomicBool,
}

impl LoneFounder {
    /// Blocks.
    pub(super) fn new(store: PathBuf, address: &str, tls: NodeTls) -> Result<Self, Exit> {
        let wait = wait_of_variable()?.unwrap_or_else(|| default_wait(address));
        let wait = (!store.join(RESUMED).exists()).then_some(wait);
        Ok(Self { store, address: address.into(), tls, wait, ..Self::default() })
    }

    /// Takes the opened directory, before any core accepts connections.
    pub(super) fn open(&self, identity: &Identity, catalog: Option<&Catalog>) {
        self.set_may_stop(self.wait.is_some() && may_stop(identity, catalog));
    }

    /// Takes a catalog of the own cluster before any core has it, and so before its members can connect.
    pub(super) fn follow(&self, catalog: &Catalog) {
        if has_had_others(catalog) {
            self.set_may_stop(false);
        }
    }

    fn set_may_stop(&self, may_stop: bool) {
        self.may_stop.store(may_stop, Ordering::SeqCst);
        self.tls.set_accepts_any_host(may_stop);
    }

    pub(super) fn may_stop(&self) -> bool {
        self.may_stop.load(Ordering::SeqCst)
    }

    /// Gives the members of an existing cluster the time to connect. Never returns after a stop.
    pub(super) async fn wait(&self, env: &impl Env) {
        if let Some(wait) = self.wait.filter(|_| self.may_stop()) {
            env.sleep(wait).await;
        }
        if self.is_stopped() {
            std::future::pending::<()>().await;
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    /// Returns the other members of a greeting that stops this node, only once. The caller then runs
    /// [`Self::stop`].
    pub(super) fn greeted(&self, own: &Identity, greeting: &Greeting) -> Option<String> {
        let Greeting { to, catalog } = greeting;
        let is_founded_alike = catalog.cluster() == own.cluster;
        let member = catalog.member(*to).filter(|_| self.may_stop())?;
        // A cluster with another id counts only if its member has run here: it may have a mistyped address.
        let is_listed = match are_same(&member.started_address(), &self.address) {
            true => is_founded_alike || catalog.has_started(member),
            false => is_founded_alike && *to == own.node,
        };
        let others: Vec<_> = catalog.listed().filter(|it| it.id != *to).map(Member::address).collect();
        let stops = is_listed && !others.is_empty() && !self.is_stopped.swap(true, Ordering::SeqCst);
        stops.then(|| others.join(","))
    }

    /// Makes the stop durable, and returns the end of the process. Blocks.
    pub(super) fn stop(&self, members: &str) -> Exit {
        let write = || {
            let mut file = File::create(self.store.join(STOPPED))?;
            File::open(&self.store)?.sync_all()?;
            file.write_all(members.as_bytes())?;
            file.sync_all()
        };
        if let Err(error) = write() {
            tracing::error!(%error, "cannot write the file `{STOPPED}`: the next start may serve again");
        }
        exit(&self.store, &self.address, members)
    }
}

/// The longest time between two attempts of a member. A loopback address refuses each of them at once.
fn default_wait(address: &str) -> Duration {
    let host = host_and_port(address).map_or("", |(host, _)| host);
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    BACKOFF_MAX + HANDSHAKE_TIME + if is_loopback { Duration::ZERO } else { SILENT_ATTEMPT_TIME }
}
