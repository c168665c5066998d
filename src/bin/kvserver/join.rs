//! Finds the cluster of a node that its settings do not describe: in its data directory once the members have
//! changed, or from a member if the directory is empty.

use std::net::ToSocketAddrs as _;
use std::time::Duration;

use distribkv::host::cluster_file::{self, has_identity};
use distribkv::host::exit::Exit;
use distribkv::host::join::Contacts;
use distribkv::host::open::{NodeConfig, create_joined};
use distribkv::host::readiness::{Announce, Announcement};
use distribkv_base::ids::NodeId;
use distribkv_base::input::address::are_same;
use distribkv_client::tls::NodeTls;
use distribkv_edge::members::Member;
use distribkv_env::Env;
use distribkv_env::ring::RingEnv;
use distribkv_log::{CLUSTER_FILE, LostDirectory};
use distribkv_shard::admission::Invitation;
use distribkv_shard::config::Settings;
use distribkv_shard::members::{Founding, address_of};

use crate::data_dir::is_unused;
use crate::etcd_settings::{Origin, PEER_ADDRESS_DEFAULT, Topology};
use crate::executor;
use crate::owner::Owner;

/// The pause between two questions to the members.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// An unchanged reason to wait is printed again after this number of questions.
const REPEAT_AFTER: u32 = 120;
/// The questions before a node believes that its member has started. A contact may not know the successor
/// yet.
const QUESTIONS_ABOUT_STARTED: u32 = 4;
/// The exit codes for other settings, and for a lost directory.
const OTHER_SETTINGS: i32 = 19;
const OTHER_DIRECTORY: i32 = 20;

/// Refuses the flags that need other nodes, if the settings name none.
pub fn check_flags(settings: &Settings, topology: &Topology, recovers: bool) -> Result<(), String> {
    let dir = settings.data_dir();
    if !topology.contacts.is_empty() || !matches!(cluster_file::stored_members(&dir), Ok(None)) {
        return Ok(());
    }
    if recovers && settings.cluster.peers.len() == 1 {
        return Err("--recover: a single-node cluster has no other node to fetch the data from. Bring the \
                    data directory back, or start without --recover, with an empty directory. If members \
                    were added, name one with --join"
            .into());
    }
    if topology.origin == Origin::Existing && !has_identity(&dir) {
        let dir = dir.display();
        return Err(format!(
            "--initial-cluster-state is existing, but {dir} has no node, and --initial-cluster names no \
             other member to join through"
        ));
    }
    Ok(())
}

/// Takes the address of a node from its list of members if the settings imply it. Ends a removed node.
pub fn find_own_address(settings: &Settings, topology: &mut Topology) -> Result<(), Exit> {
    let dir = settings.data_dir();
    let Some((catalog, id)) = cluster_file::stored_members(&dir)? else { return Ok(()) };
    let Some(own) = catalog.member(id) else {
        return if topology.origin.joins() && is_unused(&dir) { Ok(()) } else { Err(Exit::removed(id)) };
    };
    let address = &mut topology.own.address;
    if !own.is_at(address) && own.addresses().any(|known| are_same(&known, settings.listen())) {
        *address = settings.listen().to_owned();
    } else if !own.is_at(address) && address == PEER_ADDRESS_DEFAULT {
        *address = own.started_address();
    } else if let Some(listed) = other_spelling(address, own.addresses().collect()) {
        *address = listed;
    }
    Ok(())
}

/// The only listed address that resolves like `own`, if that is not listed itself. Blocks.
fn other_spelling(own: &str, mut listed: Vec<String>) -> Option<String> {
    if listed.iter().any(|address| are_same(address, own)) {
        return None;
    }
    let resolve = |address: &str| address.to_socket_addrs().into_iter().flatten();
    let own: Vec<_> = resolve(own).collect();
    listed.retain(|address| resolve(address).any(|resolved| own.contains(&resolved)));
    listed.pop().filter(|_| listed.is_empty())
}

/// Takes the cluster and the id from a locked data directory that has them. Returns whether the node has to
/// join.
pub fn follow_directory(
    settings: &mut Settings,
    topology: &mut Topology,
    tls: &NodeTls,
    announce: Announce,
) -> Result<bool, Exit> {
    let dir = settings.data_dir();
    if let Some(owner) = Owner::of(&dir)?
        && !owner.discard_if_refused(topology, tls)?
    {
        owner.check(topology, tls, announce)?;
    }
    let Some((catalog, id)) = cluster_file::stored_members(&dir)? else {
        let joins = topology.origin.joins() && !has_identity(&dir);
        if topology.origin == Origin::Join
            && let Some((cluster, id)) = cluster_file::founded(&dir)
        {
            let founding = Founding { name: cluster.name, peers: cluster.peers, shards: cluster.shards };
            place(settings, topology, founding, id);
        } else if topology.origin != Origin::Join && !joins {
            note_ignored_members(topology, &settings.cluster.peers);
            topology.contacts.clear();
        }
        return Ok(joins);
    };
    let peers = &settings.cluster.peers;
    let is_current = peers.iter().all(|peer| catalog.member_at(peer).is_some());
    if topology.origin == Origin::Peers && *peers != catalog.founding.peers && !is_current {
        tracing::warn!(
            "--peers differs from the members, which `kvctl member` changes: it only names contacts"
        );
    }
    if topology.origin != Origin::Join {
        note_ignored_members(topology, &catalog.listed().flat_map(|it| it.addresses()).collect::<Vec<_>>());
        topology
            .contacts
            .retain(|it| catalog.member_at(it).is_none() && !catalog.founding.peers.contains(it));
    }
    place(settings, topology, catalog.founding, id);
    Ok(false)
}

fn note_ignored_members(topology: &Topology, members: &[String]) {
    let urls = topology.members.iter().flatten().flat_map(|member| &member.peer_urls);
    let known: Vec<_> = urls.filter_map(|url| address_of(url)).chain(members.to_vec()).collect();
    let is_unknown = |listed: &String| !known.iter().any(|member| are_same(member, listed));
    if topology.origin != Origin::Peers && topology.contacts.iter().any(is_unknown) {
        let members = members.join(", ");
        tracing::warn!(
            "ignoring --initial-cluster: the data directory belongs to a cluster of only {members}"
        );
    }
}

/// Sets the cluster and the id, and keeps what the earlier values implied.
fn place(settings: &mut Settings, topology: &mut Topology, founding: Founding, id: NodeId) {
    (settings.node.data_dir, settings.node.listen) =
        (Some(settings.data_dir()), Some(settings.listen().into()));
    let cluster = &mut settings.cluster;
    (cluster.name, cluster.peers, cluster.shards) = (founding.name, founding.peers, founding.shards);
    settings.node.id = id.0;
    if topology.origin == Origin::Join || topology.members.len() != cluster.peers.len() {
        let own = &topology.own;
        let peer_urls = match &topology.members[..] {
            [Some(only)] => only.peer_urls.clone(),
            _ => vec![own.address.clone()],
        };
        let member = |node| {
            let name = own.name.clone().unwrap_or_else(|| format!("node-{id}"));
            let client_urls = own.client_urls.clone().filter(|_| node == id.0)?;
            Some(Member { name, peer_urls: peer_urls.clone(), client_urls })
        };
        topology.members = (1..).take(cluster.peers.len()).map(member).collect();
    }
}

/// A node with an empty data directory.
pub struct Joiner {
    pub settings: Settings,
    pub topology: Topology,
    pub recovery: Option<LostDirectory>,
    pub cores: u32,
}

impl Joiner {
    /// Waits until the cluster lists this node, and creates its data directory. Blocks.
    pub fn join(mut self, tls: NodeTls, announce: Announce) -> Result<Self, Exit> {
        executor::run("kv-join", async move |env| {
            self.ask_and_create(env, &tls, announce).await.map(|()| self)
        })
    }

    async fn ask_and_create(&mut self, env: &RingEnv, tls: &NodeTls, announce: Announce) -> Result<(), Exit> {
        let contacts = Contacts::new(&self.topology.contacts, tls);
        let (mut printed, mut repeats, mut questions_left) = (String::new(), 0, QUESTIONS_ABOUT_STARTED);
        loop {
            let answer = contacts.ask(env).await;
            if let Ok(Invitation { catalog, .. }) = &answer {
                let unstarted = catalog
                    .listed()
                    .filter(|it| !catalog.has_started(it) || it.is_at(&self.topology.own.address));
                let (own, listed) =
                    (self.topology.own.address.clone(), unstarted.flat_map(|it| it.addresses()).collect());
                self.topology.own.address =
                    env.offload(move || other_spelling(&own, listed).unwrap_or(own)).await;
            }
            let address = self.topology.own.address.clone();
            // Until the members change, these settings describe a cluster that was not restored, also to
            // nodes of earlier versions.
            let is_as_founded =
                |it: &Invitation| !it.catalog.is_activated() && it.catalog.cluster().0 == it.origin;
            if self.topology.origin == Origin::Existing
                && self.recovery.is_some()
                && self.settings.cluster.peers.len() > 1
                && answer.as_ref().map_or_else(|it| it.may_be_earlier_version, is_as_founded)
            {
                return Ok(());
            }
            let reason = match answer {
                Ok(invitation) => match invitation.catalog.member_at(&address) {
                    Some(member) if self.is_taken(&invitation, member.id) && questions_left > 0 => {
                        questions_left -= 1;
                        format!("member {} has this address, and has started", member.id)
                    }
                    Some(member) => return self.create(env, &invitation, member.id).await,
                    None => format!(
                        "no member has the address {address}: run `kvctl member add NAME --peer-urls \
                         {address}`"
                    ),
                },
                Err(unanswered) => unanswered.reasons,
            };
            repeats = if reason == printed { (repeats + 1) % REPEAT_AFTER } else { 0 };
            if repeats == 0 {
                announce(Announcement::Waiting(&format!("kvserver waiting: joining as {address}: {reason}")));
            }
            printed = reason;
            env.sleep(RETRY_INTERVAL).await;
        }
    }

    async fn create(&mut self, env: &RingEnv, invitation: &Invitation, id: NodeId) -> Result<(), Exit> {
        let catalog = &invitation.catalog;
        self.check(invitation, id)?;
        place(&mut self.settings, &mut self.topology, catalog.founding.clone(), id);
        self.recovery = self.recovery.map(|lost| LostDirectory { cluster: Some(catalog.cluster()), ..lost });
        if catalog.is_activated() {
            let mut node = NodeConfig::new(self.settings.clone(), self.cores);
            node.recovery = self.recovery;
            create_joined(env, &node, invitation).await?;
        } else {
            // Once the identity exists, a start with `--join` learns the founders only from this file.
            let dir = self.settings.data_dir();
            let failed = |source| Exit::Io { what: dir.join(CLUSTER_FILE).display().to_string(), source };
            cluster_file::write(&dir, &self.settings.cluster).map_err(failed)?;
        }
        tracing::info!(node = %id, cluster = %catalog.cluster(), "joining the cluster");
        Ok(())
    }

    /// Whether a member has a data directory that this node does not replace.
    fn is_taken(&self, invitation: &Invitation, id: NodeId) -> bool {
        self.recovery.is_none() && invitation.has_started(id)
    }

    fn check(&self, invitation: &Invitation, id: NodeId) -> Result<(), Exit> {
        let Invitation { election_timeout_ms, heartbeat_ms, lease_reads, .. } = invitation;
        let own = &self.settings.cluster;
        let has_timeouts =
            (own.election_timeout_ms, own.heartbeat_ms) == (*election_timeout_ms, *heartbeat_ms);
        let needs_timeouts = own.lease_reads || self.recovery.is_some();
        if own.lease_reads != *lease_reads || (needs_timeouts && !has_timeouts) {
            let text = format!(
                "the cluster has other settings: use the profile of its nodes, or --election-timeout-ms \
                 {election_timeout_ms} --heartbeat-ms {heartbeat_ms} and lease_reads = {lease_reads}"
            );
            return Err(Exit::Message { code: OTHER_SETTINGS, text });
        }
        if self.is_taken(invitation, id) {
            let (address, dir) = (&self.topology.own.address, self.settings.data_dir());
            let text = format!(
                "member {id} at {address} has started with another data directory than {}. If that is lost \
                 for good, add --recover, or run `kvctl member replace` first",
                dir.display()
            );
            return Err(Exit::Message { code: OTHER_DIRECTORY, text });
        }
        Ok(())
    }
}
