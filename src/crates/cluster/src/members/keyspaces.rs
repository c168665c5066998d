//! The created keyspaces in the catalog. The keyspace `etcd` is not among them.
//!
//! Each has a *number* below [`KEYSPACES_MAX`], which selects its lane and its preferred leader. The ids of
//! its groups have this number as their remainder, counted from the id after the system group. So a restored
//! keyspace stays on its core, and any core can route a parcel without knowing its group.
//!
//! Invariants:
//! - The id of a group is never reused. One below the counter that is not listed is deleted.
//! - Every node has a replica of every group, and stores the catalog before it starts one. So the stored
//!   catalog lists all replicas that a lost part of a log may have held. Replicas that leave a node and
//!   return will need a list of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU32, NonZeroU64};

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::keyspace::{is_name, is_reserved};
use distribkv_log::Identity;
use distribkv_raft::VOTERS_MAX;
use serde::{Deserialize, Serialize};

/// The most created keyspaces of a cluster.
pub const KEYSPACES_MAX: u32 = 1000;

/// The id of the first group of a created keyspace, in a cluster with this number of hashed shards.
pub(super) fn first_group(shards: u32) -> u32 {
    shards + 2
}

/// The number of the created keyspace that a group belongs to. `None`: every cluster has this group.
#[must_use]
pub fn keyspace_number(group: ShardId, shards: u32) -> Option<u32> {
    Some(group.0.checked_sub(first_group(shards))? % KEYSPACES_MAX)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyspaces {
    /// Above the id of every group so far. It is 0 until keyspaces are enabled.
    pub(super) next_group: u32,
    /// The first label of a TLS server name below this domain selects a keyspace. Empty: none does.
    pub domain: String,
    /// Earlier domains, the newest first. Names under them keep working, or their clients would reach `etcd`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) former_domains: Vec<String>,
    /// The highest revision of the deleted keyspaces, by a hash of their names. Earlier versions drop it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) deleted_revisions: BTreeMap<u32, u64>,
    /// In the order of their names.
    pub(super) list: Vec<Keyspace>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyspace {
    /// Identifies its users. It is random, so that a restored cluster reuses none either.
    pub id: u64,
    pub name: String,
    pub settings: KeyspaceSettings,
    /// The group that has its keys. `None` until its first restore ends.
    pub group: Option<KeyspaceGroup>,
    /// The hidden group that a restore fills.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staged: Option<KeyspaceGroup>,
    /// What follows as soon as `group` is closed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closing: Option<Closing>,
}

/// The settings of a keyspace. Without a quota or a retention, each node uses its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyspaceSettings {
    /// Each node adds its offset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention: Option<KeptHistory>,
    /// The rate limit of its calls to each node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub calls_per_second: Option<NonZeroU64>,
    /// The rate limit of its requests and answers on each node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<NonZeroU64>,
    /// Its share of a busy core, relative to that of other keyspaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<NonZeroU32>,
}

impl KeyspaceSettings {
    #[must_use]
    pub fn has_rate_limit(&self) -> bool {
        self.calls_per_second.is_some() || self.bytes_per_second.is_some()
    }
}

/// The history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeptHistory {
    All,
    Millis(u64),
    Revisions(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Closing {
    /// The staged group takes its place.
    Switch,
    Delete,
}

/// A Raft group of a keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceGroup {
    pub(super) id: u32,
    /// Its first revision.
    pub start: u64,
    /// The id of the request that founded it.
    pub(super) request: u64,
    /// Its first voters, each with its data directory. 0 stands for the first one of a cluster's founder.
    pub(super) founders: Vec<(u32, u64)>,
}

impl KeyspaceGroup {
    #[must_use]
    pub fn id(&self) -> ShardId {
        ShardId(self.id)
    }

    #[must_use]
    pub fn founders(&self) -> Vec<NodeId> {
        self.founders.iter().map(|(node, _)| NodeId(*node)).collect()
    }

    /// Whether the replica in a data directory is a founder. Any other one starts as forgetful.
    #[must_use]
    pub fn is_founded_in(&self, identity: &Identity) -> bool {
        let is_first = !identity.is_recovered() && identity.node.0 <= identity.nodes;
        self.founders.contains(&(identity.node.0, identity.directory.0))
            || (is_first && self.founders.contains(&(identity.node.0, 0)))
    }

    fn has_valid_founders(&self) -> bool {
        (1..=VOTERS_MAX).contains(&self.founders.len())
            && self.founders[0].0 > 0
            && self.founders.is_sorted_by(|a, b| a.0 < b.0)
    }
}

impl Keyspace {
    /// Whether it has a rate limit or a weight.
    pub(super) fn is_limited(&self) -> bool {
        self.settings.has_rate_limit() || self.settings.weight.is_some()
    }

    /// The group with its keys, and the staged one.
    pub fn groups(&self) -> impl Iterator<Item = &KeyspaceGroup> {
        self.group.iter().chain(&self.staged)
    }

    /// The group that its clients use.
    #[must_use]
    pub fn served_group(&self) -> Option<ShardId> {
        if self.closing == Some(Closing::Delete) { None } else { self.group.as_ref().map(KeyspaceGroup::id) }
    }

    /// The state for operators.
    #[must_use]
    pub fn state_name(&self) -> &'static str {
        match (self.closing, &self.group, &self.staged) {
            (Some(Closing::Delete), ..) => "deleting",
            (Some(Closing::Switch), ..) => "switching",
            (None, None, _) => "restoring",
            (None, Some(_), Some(_)) => "replacing",
            (None, Some(_), None) => "serving",
        }
    }

    fn is_valid(&self) -> bool {
        let has_groups = match self.closing {
            None => self.groups().next().is_some(),
            Some(Closing::Delete) => self.group.is_some(),
            Some(Closing::Switch) => self.groups().count() == 2,
        };
        has_groups && self.id != 0 && is_name(&self.name) && !is_reserved(&self.name)
    }
}

impl Keyspaces {
    /// Whether the cluster has the formats for keyspaces. This is final.
    #[must_use]
    pub fn are_enabled(&self) -> bool {
        self.next_group > 0
    }

    /// In the order of their names.
    #[must_use]
    pub fn all(&self) -> &[Keyspace] {
        &self.list
    }

    #[must_use]
    pub fn former_domains(&self) -> &[String] {
        &self.former_domains
    }

    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Keyspace> {
        self.position(name).ok().map(|at| &self.list[at])
    }

    pub(super) fn position(&self, name: &str) -> Result<usize, usize> {
        self.list.binary_search_by(|keyspace| keyspace.name.as_str().cmp(name))
    }

    /// All groups, each with its keyspace.
    pub fn groups(&self) -> impl Iterator<Item = (&Keyspace, &KeyspaceGroup)> {
        self.list.iter().flat_map(|keyspace| keyspace.groups().map(move |group| (keyspace, group)))
    }

    /// The name that a TLS server name in lowercase selects, whether or not a keyspace has it.
    #[must_use]
    pub fn selected_by<'a>(&self, host: &'a str) -> Option<&'a str> {
        let below = |domain: &String| host.trim_end_matches('.').strip_suffix(domain)?.strip_suffix('.');
        std::iter::once(&self.domain).chain(&self.former_domains).find_map(below)?.split('.').next()
    }

    pub(super) fn is_valid(&self, shards: u32) -> bool {
        let (mut groups, mut ids) = (BTreeSet::new(), BTreeSet::new());
        let is_group = |(_, it): (_, &KeyspaceGroup)| {
            (first_group(shards)..self.next_group).contains(&it.id)
                && groups.insert(it.id)
                && it.has_valid_founders()
        };
        (self.next_group >= first_group(shards) || *self == Self::default())
            && self.list.len() <= KEYSPACES_MAX as usize
            && self.list.is_sorted_by(|a, b| a.name < b.name)
            && self.list.iter().all(|keyspace| keyspace.is_valid() && ids.insert(keyspace.id))
            && self.groups().all(is_group)
    }
}
