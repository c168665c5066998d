//! The changes of keyspaces, and the reasons to refuse them.
//!
//! ```text
//!  create ───────────────────────► serving ── delete ──► deleting ── closed ──► not listed
//!  stage ─► restoring ─ switch ──►  │   ▲
//!                             stage ▼   └─ closed ── switching ◄─ switch ─┐
//!                                  replacing ─────────────────────────────┘
//! ```
//!
//! A group is *closed* by an entry of its own log. So no node can still serve it when its name has moved on,
//! whatever catalog, configuration or read lease that node has. Only `force` skips this.
//!
//! Invariant: a change that is repeated has no further effect.

use std::collections::BTreeSet;
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::input::address::host_and_port;
use distribkv_base::keyspace::{NAME_RULE, is_name, is_reserved};
use distribkv_base::slot::slot_of;
use distribkv_log::PeerDirectory;

use super::catalog::{Binding, Catalog};
use super::keyspaces::{
    Closing, KEYSPACES_MAX, KeptHistory, Keyspace, KeyspaceGroup, KeyspaceSettings, Keyspaces, first_group,
    keyspace_number,
};

/// The distance of a restored keyspace's revisions from all earlier ones: 20 days at 10,000 a second.
/// It is a 64th of the step of a restored cluster, which has to pass the restores since its backup.
pub const REVISIONS_AHEAD: u64 = 1 << 34;
/// The highest first revision.
const START_MAX: u64 = 1 << 51;
/// The size up to which keyspaces may fill the catalog. The rest is for members.
const FILLED_BYTES_MAX: usize = 700_000;
/// With two labels before it, a domain is still a host name.
const DOMAIN_BYTES_MAX: usize = 125;
const FORMER_DOMAINS_MAX: usize = 8;
/// The most records of deleted keyspaces. Names that share one only start higher, so none has to be dropped.
const DELETED_RECORDS_MAX: u32 = 1024;
/// No client can reach this revision. A record above it would leave its names no room for restores.
const DELETED_REVISION_MAX: u64 = START_MAX / 4 * 3;

/// A change of the keyspace with some name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyspaceChange {
    Create(NewGroup),
    Update(SettingsChange),
    /// Adds a hidden group, which starts far above `revision`. It takes the place of an earlier one.
    Stage {
        new: NewGroup,
        revision: u64,
        may_replace: bool,
    },
    /// Drops this hidden group.
    Unstage(ShardId),
    /// Makes this hidden group the one that serves.
    Switch {
        group: ShardId,
        settings: SettingsChange,
        force: bool,
    },
    /// Deletes the keyspace if it has this id.
    Delete {
        id: u64,
        force: bool,
    },
    /// Continues a switch or a deletion, because this group is closed.
    Closed(ShardId),
    /// Makes the name the domain of all keyspaces.
    SetDomain,
    /// Drops the former domains, whose names then reach `etcd`.
    ForgetDomains,
}

/// The request for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewGroup {
    /// Random, and the same in a repeated request.
    pub request: u64,
    /// Random and not 0: the id of a new keyspace.
    pub id: u64,
    /// Those of a new keyspace.
    pub settings: SettingsChange,
}

/// New values of some [`KeyspaceSettings`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SettingsChange {
    pub port: Option<Option<u16>>,
    pub quota_bytes: Option<Option<u64>>,
    pub retention: Option<Option<KeptHistory>>,
    pub calls_per_second: Option<Option<NonZeroU64>>,
    pub bytes_per_second: Option<Option<NonZeroU64>>,
    pub weight: Option<Option<NonZeroU32>>,
}

/// Why a change of a keyspace is refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyspaceRefusal {
    #[error("invalid name of a keyspace: {NAME_RULE}")]
    InvalidName,
    #[error("the name {0} is reserved: it cannot be created, changed, replaced or deleted")]
    Reserved(String),
    #[error("keyspace {0} exists already")]
    Exists(String),
    #[error("there is no keyspace {0}")]
    NotFound(String),
    #[error("keyspace {name} is {state}, which needs its leader; see `kvctl keyspace list`")]
    Closing { name: String, state: &'static str },
    #[error("the restore of keyspace {0} was cancelled, or another one has taken its place")]
    NotStaged(String),
    #[error("a cluster has at most {KEYSPACES_MAX} keyspaces besides etcd")]
    TooMany,
    #[error("the catalog has no room or no id for another group")]
    Full,
    #[error("port {port} is in use by {by}")]
    PortInUse { port: u16, by: String },
    #[error("port {port} is too high for member {node}, which adds {offset}")]
    PortTooHigh { port: u16, node: NodeId, offset: u16 },
    #[error("revision {0} is too high for a restore")]
    RevisionTooHigh(u64),
    #[error("a domain has at most {DOMAIN_BYTES_MAX} bytes, and names between its dots; {NAME_RULE}")]
    InvalidDomain,
    #[error("the host {0} of a member is below this domain, and would select a keyspace: use a subdomain")]
    DomainOfMember(String),
}

impl Catalog {
    /// The catalog with the format for keyspaces, which earlier versions refuse.
    #[must_use]
    pub fn with_keyspaces_enabled(&self) -> Self {
        self.with_keyspaces(self.keyspaces().clone())
    }

    /// The catalog after a change. It keeps its revision if it has the change already.
    pub fn changed_keyspace(&self, name: &str, change: &KeyspaceChange) -> Result<Self, KeyspaceRefusal> {
        let mut all = self.keyspaces().clone();
        if *change == KeyspaceChange::SetDomain {
            self.check_domain(&Keyspaces { domain: name.into(), ..Keyspaces::default() })?;
            all.former_domains.insert(0, std::mem::replace(&mut all.domain, name.into()));
            all.former_domains.retain(|former| !former.is_empty() && former != name);
            all.former_domains.truncate(FORMER_DOMAINS_MAX);
        } else if *change == KeyspaceChange::ForgetDomains {
            all.former_domains.clear();
        } else {
            let changed = self.changed_entry(name, change)?;
            all.list.retain(|other| other.name != name);
            if let (Some(keyspace), Err(at)) = (changed, all.position(name)) {
                all.next_group = keyspace.groups().map(|group| group.id + 1).fold(all.next_group, u32::max);
                all.list.insert(at, keyspace);
            }
        }
        Ok(if all == *self.keyspaces() { self.clone() } else { self.with_keyspaces(all) })
    }

    /// Adds the last revision of a keyspace to the change that deletes it.
    pub fn record_deleted_revision(&mut self, name: &str, revision: u64) {
        if self.deleted_revision(name) < revision && revision <= DELETED_REVISION_MAX {
            let mut all = self.keyspaces().clone();
            all.deleted_revisions.insert(record_of(name), revision);
            self.set_keyspaces(Arc::new(all));
        }
    }

    /// The revision that a restore has to pass, because a deleted keyspace with this name may have had it.
    #[must_use]
    pub fn deleted_revision(&self, name: &str) -> u64 {
        self.keyspaces().deleted_revisions.get(&record_of(name)).copied().unwrap_or(0)
    }

    fn with_keyspaces(&self, mut keyspaces: Keyspaces) -> Self {
        keyspaces.next_group = keyspaces.next_group.max(first_group(self.founding.shards));
        self.edited(|next| next.set_keyspaces(Arc::new(keyspaces)))
    }

    /// `None`: no keyspace has the name afterwards.
    fn changed_entry(
        &self,
        name: &str,
        change: &KeyspaceChange,
    ) -> Result<Option<Keyspace>, KeyspaceRefusal> {
        use KeyspaceChange::{
            Closed, Create, Delete, ForgetDomains, SetDomain, Stage, Switch, Unstage, Update,
        };
        let Some(mut own) = self.keyspaces().named(name).cloned() else {
            return self.new_entry(name, change);
        };
        let [current, staged] = [&own.group, &own.staged].map(|it| it.as_ref().map(KeyspaceGroup::id));
        let mut is_closed = current.is_none();
        match *change {
            Create(new) | Stage { new, .. } if own.groups().any(|it| it.request == new.request) => {}
            Create(_) | Stage { may_replace: false, .. } => return Err(KeyspaceRefusal::Exists(own.name)),
            Update(_) | Stage { .. } if own.closing.is_some() => {
                return Err(KeyspaceRefusal::Closing { state: own.state_name(), name: own.name });
            }
            Update(settings) => own.settings = self.changed_settings(own.settings, settings)?,
            Stage { new, revision, .. } => {
                self.changed_settings(own.settings, new.settings)?;
                own.staged = Some(self.new_group(current.or(staged), new, Some(revision))?);
            }
            Unstage(group) if staged == Some(group) && own.closing.is_none() => own.staged = None,
            Switch { group, settings, force } if staged == Some(group) => {
                own.settings = self.changed_settings(own.settings, settings)?;
                own.closing = Some(Closing::Switch);
                is_closed |= force;
            }
            Switch { group, .. } if current != Some(group) => {
                return Err(KeyspaceRefusal::NotStaged(own.name));
            }
            Delete { id, force } if id == own.id => {
                (own.staged, own.closing) = (None, Some(Closing::Delete));
                is_closed |= force;
            }
            Closed(group) => is_closed |= current == Some(group),
            Unstage(_) | Switch { .. } | Delete { .. } | SetDomain | ForgetDomains => {}
        }
        if is_closed && own.closing.take().is_some() {
            own.group = own.staged.take();
        }
        Ok(Some(own).filter(|own| own.groups().next().is_some()))
    }

    fn new_entry(&self, name: &str, change: &KeyspaceChange) -> Result<Option<Keyspace>, KeyspaceRefusal> {
        let name = name.to_owned();
        let (new, revision) = match *change {
            _ if !is_name(&name) => return Err(KeyspaceRefusal::InvalidName),
            _ if is_reserved(&name) => return Err(KeyspaceRefusal::Reserved(name)),
            KeyspaceChange::Create(new) => (new, None),
            KeyspaceChange::Stage { new, revision, .. } => (new, Some(revision)),
            KeyspaceChange::Update(_) => return Err(KeyspaceRefusal::NotFound(name)),
            KeyspaceChange::Switch { .. } => return Err(KeyspaceRefusal::NotStaged(name)),
            _ => return Ok(None),
        };
        let settings = self.changed_settings(KeyspaceSettings::default(), new.settings)?;
        let founded = Some(self.new_group(None, new, revision)?);
        let (group, staged) = if revision.is_some() { (None, founded) } else { (founded, None) };
        Ok(Some(Keyspace { id: new.id, name, settings, group, staged, closing: None }))
    }

    /// A group with the number of `sibling`, or else with the lowest free one.
    fn new_group(
        &self,
        sibling: Option<ShardId>,
        new: NewGroup,
        above: Option<u64>,
    ) -> Result<KeyspaceGroup, KeyspaceRefusal> {
        let (all, shards) = (self.keyspaces(), self.founding.shards);
        let number_of = |group| keyspace_number(group, shards);
        let used: BTreeSet<_> = all.groups().filter_map(|(_, group)| number_of(group.id())).collect();
        let free = (0..KEYSPACES_MAX).find(|number| !used.contains(number));
        let number = sibling.and_then(number_of).or(free).ok_or(KeyspaceRefusal::TooMany)?;
        let id = (all.next_group..u32::MAX).find(|id| number_of(ShardId(*id)) == Some(number));
        let id = id.ok_or(KeyspaceRefusal::Full)?;
        if self.encode().len() >= FILLED_BYTES_MAX {
            return Err(KeyspaceRefusal::Full);
        }
        let start = match above {
            Some(revision) if revision > START_MAX - REVISIONS_AHEAD => {
                return Err(KeyspaceRefusal::RevisionTooHigh(revision));
            }
            Some(revision) => revision + REVISIONS_AHEAD,
            None => 1,
        };
        Ok(KeyspaceGroup { id, start, request: new.request, founders: self.founders() })
    }

    /// The founders of a new group.
    pub(super) fn founders(&self) -> Vec<(u32, u64)> {
        let voters = self.members.iter().filter(|member| self.is_voter(member));
        voters
            .map(|it| (it.id.0, it.binding.map_or(0, |bound| PeerDirectory::from(bound).directory.0)))
            .collect()
    }

    /// Founds the groups that `before` lacks in the `admitted` directories, if these are of later recoveries
    /// than the bound ones. A node binds its directory only while it runs, and a group that is founded in a
    /// lost one tolerates one loss less. Any choice is safe, because it names one directory of each node.
    pub fn update_founders(&mut self, before: &Self, admitted: impl Fn(NodeId) -> Option<Binding>) {
        let recovered_at = |it: Option<Binding>| it.map_or(0, |it| PeerDirectory::from(it).recovered_at.0);
        let mut all = self.keyspaces().clone();
        let groups = all.list.iter_mut().flat_map(|it| it.group.iter_mut().chain(&mut it.staged));
        let added = groups.filter(|group| group.id >= before.keyspaces().next_group);
        for (node, directory) in added.flat_map(|group| &mut group.founders) {
            let bound = self.node(NodeId(*node)).and_then(|member| member.binding);
            if let Some(newest) = admitted(NodeId(*node))
                && recovered_at(Some(newest)) > recovered_at(bound)
            {
                *directory = PeerDirectory::from(newest).directory.0;
            }
        }
        self.set_keyspaces(Arc::new(all));
    }

    /// The number of voters whose data directory is unknown. They may not count as founders.
    #[must_use]
    pub fn unbound_voters(&self) -> usize {
        self.founders().iter().filter(|(_, directory)| *directory == 0).count()
    }

    fn changed_settings(
        &self,
        old: KeyspaceSettings,
        change: SettingsChange,
    ) -> Result<KeyspaceSettings, KeyspaceRefusal> {
        if let Some(port) = change.port.flatten().filter(|port| Some(*port) != old.port) {
            self.check_port(port)?;
        }
        Ok(KeyspaceSettings {
            port: change.port.unwrap_or(old.port),
            quota_bytes: change.quota_bytes.unwrap_or(old.quota_bytes),
            retention: change.retention.unwrap_or(old.retention),
            calls_per_second: change.calls_per_second.unwrap_or(old.calls_per_second),
            bytes_per_second: change.bytes_per_second.unwrap_or(old.bytes_per_second),
            weight: change.weight.unwrap_or(old.weight),
        })
    }

    fn check_port(&self, port: u16) -> Result<(), KeyspaceRefusal> {
        if let Some(other) = self.keyspaces().all().iter().find(|other| other.settings.port == Some(port)) {
            return Err(KeyspaceRefusal::PortInUse { port, by: format!("keyspace {}", other.name) });
        }
        for member in self.listed() {
            let (node, offset) = (member.id, member.port_offset);
            let port = port.checked_add(offset).ok_or(KeyspaceRefusal::PortTooHigh { port, node, offset })?;
            let mut addresses = member.addresses().chain(member.client_addresses());
            if addresses.any(|it| host_and_port(&it).is_some_and(|(_, used)| used == port)) {
                return Err(KeyspaceRefusal::PortInUse { port, by: format!("member {node}") });
            }
        }
        Ok(())
    }

    fn check_domain(&self, all: &Keyspaces) -> Result<(), KeyspaceRefusal> {
        if all.domain.len() > DOMAIN_BYTES_MAX
            || !(all.domain.is_empty() || all.domain.split('.').all(is_name))
        {
            return Err(KeyspaceRefusal::InvalidDomain);
        }
        let mut hosts = self.listed().flat_map(|member| member.client_hosts());
        match hosts.find(|host| all.selected_by(host).is_some()) {
            Some(host) => Err(KeyspaceRefusal::DomainOfMember(host)),
            None => Ok(()),
        }
    }
}

/// The key of a name among the revisions of deleted keyspaces.
fn record_of(name: &str) -> u32 {
    u32::from(slot_of(name.as_bytes()).0) % DELETED_RECORDS_MAX
}
