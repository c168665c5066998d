//! The list of members and keyspaces. It is JSON in the system group, in the file `members` and on links.
//!
//! Invariants of a decoded catalog:
//! - Ids ascend and are below `next_id`. An id below `next_id` that is not listed was removed.
//! - The target has a voter, and every member has an address.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use distribkv_base::ids::{ClusterId, DirectoryId, NodeId, ShardId};
use distribkv_base::input::address;
use distribkv_log::{PeerDirectory, RecoveredAt};
use distribkv_raft::{self as raft, Target};
use serde::{Deserialize, Serialize};

use super::keyspaces::{Keyspace, Keyspaces, first_group};
use super::placement::Placement;
use crate::config::Cluster;

/// The versions of the encoding. A reader of an earlier one would ignore the new field.
const FORMAT: u32 = 1;
const FORMAT_WITH_KEYSPACES: u32 = 2;
const FORMAT_WITH_PLACEMENT: u32 = 3;

/// The size of the largest encoded catalog. It fits into one value.
pub const CATALOG_BYTES_MAX: usize = 1_000_000;

/// The members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    format: u32,
    cluster: u64,
    /// Set at the activation, to the instance of the cluster if that is known. A restore sets the cluster id.
    pub instance: u64,
    pub founding: Founding,
    /// The number of changes.
    pub revision: u64,
    /// The revision at which voters or learners last changed.
    pub(super) target_revision: u64,
    pub(super) next_id: u32,
    /// Includes those that are [`MemberState::Removed`].
    pub members: Vec<Member>,
    /// The first bound directory of each founder, also of removed ones. A founder that has missed all changes
    /// recognizes its cluster by them. Version 0.1 drops this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) founder_directories: Vec<u64>,
    #[serde(default, skip_serializing_if = "is_default", with = "shared")]
    keyspaces: Arc<Keyspaces>,
    #[serde(default, skip_serializing_if = "is_default", with = "shared")]
    pub(super) placement: Arc<Option<Placement>>,
}

/// The settings that are fixed when a cluster is created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    pub name: String,
    pub peers: Vec<String>,
    pub shards: u32,
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    #[serde(with = "node_id")]
    pub id: NodeId,
    /// May be empty until it starts.
    pub name: String,
    /// As they were given: URLs, or `host:port`.
    pub peer_urls: Vec<String>,
    /// Its URLs before an update, until it starts with a new one. So a mistyped update cuts no link.
    pub previous_urls: Vec<String>,
    /// `None`: it serves clients at its address for peers.
    pub client_urls: Option<Vec<String>>,
    pub state: MemberState,
    /// Whether etcd's clients see a learner. One that is promoted automatically is none for them.
    pub is_learner: bool,
    /// The member that leaves when this one is promoted.
    pub replaces: Option<u32>,
    /// Its data directory, once it has started in the activated cluster.
    pub binding: Option<Binding>,
    /// The number that it adds to the ports of keyspaces, once these are enabled.
    #[serde(default, skip_serializing_if = "is_default")]
    pub port_offset: u16,
}

/// The data directory of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    directory: u64,
    recovered_at: u64,
}

/// The state of a member: see the [module](super).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// It gets all data, and has no vote.
    Learner,
    /// A learner that is promoted when it has caught up.
    Joining,
    /// It votes in some groups.
    Promoting,
    Voter,
    /// It may still vote in some groups.
    Leaving,
    /// No group needs it, and users no longer see it. It keeps its links while it drains.
    Removed,
}

impl MemberState {
    /// The name for operators.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Learner => "learner",
            Self::Joining => "joining",
            Self::Promoting => "promoting",
            Self::Voter => "voter",
            Self::Leaving => "leaving",
            Self::Removed => "removed",
        }
    }

    /// Whether it is a [full member](Catalog::full_members).
    #[must_use]
    pub fn is_wanted_voter(self) -> bool {
        matches!(self, Self::Promoting | Self::Voter)
    }

    /// Whether the member may be a voter of a group.
    #[must_use]
    pub fn may_vote(self) -> bool {
        self.is_wanted_voter() || self == Self::Leaving
    }
}

impl From<PeerDirectory> for Binding {
    fn from(of: PeerDirectory) -> Self {
        Self { directory: of.directory.0, recovered_at: of.recovered_at.0 }
    }
}

impl From<Binding> for PeerDirectory {
    fn from(binding: Binding) -> Self {
        Self { directory: DirectoryId(binding.directory), recovered_at: RecoveredAt(binding.recovered_at) }
    }
}

impl Member {
    /// The addresses at which other nodes try to reach it, as `host:port`.
    pub fn addresses(&self) -> impl Iterator<Item = String> {
        self.peer_urls.iter().chain(&self.previous_urls).filter_map(|url| address_of(url))
    }

    /// The first of its [addresses](Self::addresses).
    #[must_use]
    pub fn address(&self) -> String {
        self.addresses().next().unwrap_or_default()
    }

    /// The address at which it last started.
    #[must_use]
    pub fn started_address(&self) -> String {
        self.previous_urls.iter().find_map(|url| address_of(url)).unwrap_or_else(|| self.address())
    }

    /// The addresses at which it serves clients.
    pub(super) fn client_addresses(&self) -> Vec<String> {
        match &self.client_urls {
            Some(urls) => urls.iter().filter_map(|url| address_of(url)).collect(),
            None => vec![self.started_address()],
        }
    }

    /// The hosts of these addresses, in lowercase.
    pub fn client_hosts(&self) -> impl Iterator<Item = String> + use<> {
        self.client_addresses()
            .into_iter()
            .filter_map(|it| Some(address::host_and_port(&it)?.0.to_ascii_lowercase()))
    }

    /// Whether one of its current URLs has this address.
    #[must_use]
    pub fn is_at(&self, wanted: &str) -> bool {
        self.peer_urls.iter().filter_map(|url| address_of(url)).any(|own| address::are_same(&own, wanted))
    }

    /// The directory that it is bound to, if that rules out this one. Only a later recovery replaces it.
    #[must_use]
    pub fn other_directory(&self, offered: PeerDirectory) -> Option<PeerDirectory> {
        let bound = PeerDirectory::from(self.binding?);
        (bound.directory != offered.directory && bound.recovered_at >= offered.recovered_at).then_some(bound)
    }
}

impl Catalog {
    /// Revision 0: the founders vote.
    #[must_use]
    pub fn founding(cluster: ClusterId, settings: &Cluster) -> Self {
        let founder = |(id, address): (u32, &String)| Member {
            id: NodeId(id),
            name: format!("node-{id}"),
            peer_urls: vec![address.clone()],
            previous_urls: Vec::new(),
            client_urls: None,
            state: MemberState::Voter,
            is_learner: false,
            replaces: None,
            binding: None,
            port_offset: 0,
        };
        let Cluster { name, peers, shards, .. } = settings.clone();
        let members: Vec<Member> = (1..).zip(&peers).map(founder).collect();
        Self {
            format: FORMAT,
            cluster: cluster.0,
            instance: 0,
            founding: Founding { name, peers, shards },
            revision: 0,
            target_revision: 0,
            next_id: members.last().map_or(1, |last| last.id.0 + 1),
            members,
            founder_directories: Vec::new(),
            keyspaces: Arc::default(),
            placement: Arc::default(),
        }
    }

    /// The key of a cluster's catalog in the system group.
    #[must_use]
    pub fn key(cluster: ClusterId) -> String {
        format!("members/{cluster}/catalog")
    }

    /// The key of a cluster's instance in the system group.
    #[must_use]
    pub fn instance_key(cluster: ClusterId) -> String {
        format!("members/{cluster}/instance")
    }

    /// The instance, if it is a random one.
    #[must_use]
    pub fn random_instance(&self) -> Option<u64> {
        (self.instance != 0 && self.instance != self.cluster).then_some(self.instance)
    }

    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        ClusterId(self.cluster)
    }

    #[must_use]
    pub fn keyspaces(&self) -> &Keyspaces {
        &self.keyspaces
    }

    pub(super) fn set_keyspaces(&mut self, keyspaces: Arc<Keyspaces>) {
        (self.format, self.keyspaces) = (self.format.max(FORMAT_WITH_KEYSPACES), keyspaces);
    }

    pub(super) fn set_placement(&mut self, placement: Placement) {
        (self.format, self.placement) = (FORMAT_WITH_PLACEMENT, Arc::new(Some(placement)));
    }

    /// Returns a test whether a group has existed, and no longer does. A group of a later catalog fails it.
    pub fn deleted_groups(&self) -> impl Fn(ShardId) -> bool + use<> {
        let created = first_group(self.founding.shards)..self.keyspaces.next_group;
        let listed: BTreeSet<_> = self.keyspaces.groups().map(|(_, group)| group.id()).collect();
        move |group| created.contains(&group.0) && !listed.contains(&group)
    }

    /// Whether members or keyspaces have ever changed.
    #[must_use]
    pub fn is_activated(&self) -> bool {
        self.revision > 0
    }

    /// A node that may have links, also if it is [`MemberState::Removed`].
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Each node that may have links, with the data directory that it is bound to.
    #[must_use]
    pub fn directories(&self) -> BTreeMap<NodeId, Option<PeerDirectory>> {
        self.members.iter().map(|member| (member.id, member.binding.map(PeerDirectory::from))).collect()
    }

    /// The data directories that have been part of this cluster, as far as it remembers them.
    pub fn named_directories(&self) -> impl Iterator<Item = DirectoryId> {
        let bound = self.members.iter().filter_map(|member| Some(member.binding?.directory));
        bound.chain(self.founder_directories.iter().copied()).map(DirectoryId)
    }

    /// The members that users see.
    pub fn listed(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.state != MemberState::Removed)
    }

    /// One of the [listed](Self::listed) members.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.listed().find(|member| member.id == id)
    }

    /// The member that a node with this address is. One that replaces a leaving member is preferred.
    #[must_use]
    pub fn member_at(&self, address: &str) -> Option<&Member> {
        self.listed().filter(|member| member.is_at(address)).last()
    }

    /// The member that the name and the address in a node's settings describe, if that is not `own`.
    #[must_use]
    pub fn other_member(&self, own: NodeId, name: Option<&str>, address: &str) -> Option<&Member> {
        let own = self.member(own);
        if own.is_some_and(|own| own.addresses().any(|it| address::are_same(&it, address))) {
            return None;
        }
        let other_name = name.filter(|name| own.is_none_or(|own| own.name != *name));
        self.member_at(address).or_else(|| self.listed().find(|it| Some(&*it.name) == other_name))
    }

    /// Whether a node was a member, and no longer is.
    #[must_use]
    pub fn has_removed(&self, id: NodeId) -> bool {
        id.0 < self.next_id && self.member(id).is_none()
    }

    #[must_use]
    pub fn is_founder(&self, id: NodeId) -> bool {
        id.0 as usize <= self.founding.peers.len()
    }

    #[must_use]
    pub fn has_started(&self, member: &Member) -> bool {
        member.binding.is_some() || self.is_founder(member.id)
    }

    /// The state of a member, as metrics and the status page name it.
    #[must_use]
    pub fn state_name(&self, member: &Member) -> &'static str {
        if self.has_started(member) || member.state == MemberState::Removed {
            member.state.name()
        } else {
            "unstarted"
        }
    }

    /// Whether another node may have the data of this one. Otherwise damage cannot be repaired.
    #[must_use]
    pub fn has_other_voter(&self, own: NodeId) -> bool {
        self.members.iter().any(|member| member.id != own && member.state.may_vote())
    }

    /// The members that have caught up, and are neither learners nor leaving. Without placement, all vote.
    pub fn full_members(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.members.iter().filter(|member| member.state.is_wanted_voter()).map(|member| member.id)
    }

    /// Whether a member is a voter of [`Self::target`].
    pub(super) fn is_voter(&self, member: &Member) -> bool {
        self.placement().map_or(member.state.is_wanted_voter(), |it| it.shared().wants(member.id))
    }

    /// The voters of [`Self::target`].
    pub fn voters(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.members.iter().filter(|member| self.is_voter(member)).map(|member| member.id)
    }

    /// The nodes that the [groups on all nodes](Self::groups_on_all_nodes) should have.
    #[must_use]
    pub fn target(&self) -> Target {
        let learners = self.members.iter().filter(|member| !self.is_voter(member));
        let learners = learners.map(|member| member.id).collect();
        Target { revision: self.target_revision, voters: self.voters().collect(), learners }
    }

    /// Whether the cluster has two voters, and has never had other members.
    pub fn is_founding_pair(&self) -> bool {
        self.founding.peers.len() == 2
            && self.next_id == 3
            && self.voters().count() == 2
            && self.target_revision <= 1
    }

    /// Whether `other` is a later catalog of the same cluster.
    #[must_use]
    pub fn is_replaced_by(&self, other: &Self) -> bool {
        // A node of 0.2.0 may store a catalog before it is refused, and drops the settings that it does not
        // know. After its upgrade, the whole catalog of the same revision replaces that copy.
        let order = |it: &Self| (it.revision, it.keyspaces.all().iter().any(Keyspace::is_limited));
        self.is_same_cluster(other) && order(self) < order(other)
    }

    /// Whether nothing tells the clusters of two catalogs apart.
    #[must_use]
    pub fn is_same_cluster(&self, other: &Self) -> bool {
        let are_activated = self.is_activated() && other.is_activated();
        self.cluster == other.cluster && (!are_activated || self.instance == other.instance)
    }

    /// The next revision, with a change of the members.
    pub(super) fn edited(&self, edit: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        edit(&mut next);
        next.revision += 1;
        if let Some(placement) = next.placement()
            && next.members != self.members
        {
            let mut placement = placement.clone();
            placement.retain(&next.members);
            placement.awaits_members |= next.full_members().count() > self.full_members().count();
            next.set_placement(placement);
        }
        if !self.is_activated() || next.target() != self.target() {
            next.target_revision = next.revision;
        }
        next
    }

    /// Changes a member, if it exists.
    pub(super) fn edit(&mut self, id: NodeId, edit: impl FnOnce(&mut Member)) {
        if let Some(member) = self.members.iter_mut().find(|member| member.id == id) {
            edit(member);
        }
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all keys are strings")
    }

    /// `None`: the bytes are invalid, or of a later format.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        (bytes.len() <= CATALOG_BYTES_MAX).then_some(())?;
        serde_json::from_slice(bytes).ok().filter(Self::is_valid)
    }

    pub(crate) fn is_valid(&self) -> bool {
        let Founding { name, peers, shards } = self.founding.clone();
        let is_member = |it: &Member| (1..self.next_id).contains(&it.id.0) && it.addresses().next().is_some();
        let unplaced = if self.keyspaces.are_enabled() { FORMAT_WITH_KEYSPACES } else { FORMAT };
        self.format == self.placement().map_or(unplaced, |_| FORMAT_WITH_PLACEMENT)
            && Cluster { name, peers, shards, ..Cluster::default() }.validate().is_ok()
            && (self.target_revision..1 << 62).contains(&self.revision)
            && self.members.len() <= raft::MEMBERS_MAX
            && self.members.iter().all(is_member)
            && self.members.is_sorted_by(|a, b| a.id < b.id)
            && self.placement().is_none_or(|placement| placement.is_valid(self))
            && (1..=raft::VOTERS_MAX).contains(&self.voters().count())
            && self.keyspaces.is_valid(shards)
    }
}

/// The `host:port` of a URL with `http`, `https` or no scheme.
#[must_use]
pub fn address_of(url: &str) -> Option<String> {
    let rest = url.strip_prefix("http://").or(url.strip_prefix("https://")).unwrap_or(url);
    if rest.contains("://") { None } else { address::parse(rest).ok() }
}

/// Whether an address stands for all addresses of a host, so that no other host can connect to it.
#[must_use]
pub fn is_unspecified(address: &str) -> bool {
    address.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_unspecified())
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

mod shared {
    use serde::{Deserializer, Serializer};

    use super::{Arc, Deserialize, Serialize};

    pub(super) fn serialize<T: Serialize, S: Serializer>(value: &Arc<T>, to: S) -> Result<S::Ok, S::Error> {
        T::serialize(value, to)
    }

    pub(super) fn deserialize<'a, T: Deserialize<'a>, D: Deserializer<'a>>(
        from: D,
    ) -> Result<Arc<T>, D::Error> {
        T::deserialize(from).map(Arc::new)
    }
}

pub(super) mod node_id {
    use super::{Deserialize, NodeId};

    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(crate) fn serialize<S: serde::Serializer>(id: &NodeId, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u32(id.0)
    }

    pub(crate) fn deserialize<'a, D: serde::Deserializer<'a>>(from: D) -> Result<NodeId, D::Error> {
        u32::deserialize(from).map(NodeId)
    }
}
