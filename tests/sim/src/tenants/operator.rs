//! An operator who creates, updates, restores and deletes the keyspace with one name, again and again.
//!
//! Each step goes to random nodes until one answers, and is sometimes repeated after that. No step may be
//! refused, because no other operator changes this name.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Revision, ShardId};
use distribkv_client::wire::etcdserverpb as etcd;
use distribkv_cluster::members::{
    Catalog, KeptHistory, Keyspace, KeyspaceChange, KeyspaceGroup, NewGroup, SettingsChange,
};
use distribkv_edge::members::{AdminError, MemberError};
use distribkv_state::auth::ROOT;
use distribkv_state::mvcc::{Import, KeyValue, LeaseId};
use prost::Message as _;

use super::shared::{Shared, UsedGroup};
use crate::cluster::{AdminStep, EdgeCore};
use crate::edges::{FAILED_PRECONDITION, Request};
use crate::keyspace::{KeyspaceWorkload, TTL, Tenant};
use crate::marks::Mark;
use crate::random::Random;

/// The revision of every snapshot file, and the lease of some of its keys.
const FILE_REVISION: u64 = 50;
const FILE_LEASE: LeaseId = LeaseId(1 << 40);

pub(super) struct Operator {
    shared: Rc<Shared>,
    name: &'static str,
    random: Random,
    /// The keyspace in the newest catalog that it has seen, and the revision of that catalog.
    entry: Option<Keyspace>,
    revision: u64,
    /// The id of the last keyspace that has got a user.
    with_user: u64,
}

impl Operator {
    pub(super) fn new(shared: &Rc<Shared>, name: &'static str, random: Random) -> Self {
        Self { shared: Rc::clone(shared), name, random, entry: None, revision: 0, with_user: 0 }
    }

    pub(super) async fn run(mut self) -> Result<(), String> {
        while !self.shared.is_stopping.get() {
            self.check_selection()?;
            match (&self.entry, self.random.below(8)) {
                (None, 0..5) => self.create().await?,
                (Some(_), 0) => self.update().await?,
                (Some(_), 1..4) => self.delete().await?,
                _ => self.restore().await?,
            }
            while self.entry.as_ref().is_some_and(|entry| entry.closing.is_some()) {
                self.pause(50).await;
                if let Some(catalog) = self.shared.cluster.catalog() {
                    self.follow(&catalog);
                }
            }
            self.check_users().await?;
            let is_used = self.entry.as_ref().is_some_and(|entry| entry.group.is_some());
            let pause_ms_max = if is_used && self.random.below(4) > 0 { 1500 } else { 200 };
            self.pause(pause_ms_max).await;
        }
        Ok(())
    }

    async fn create(&mut self) -> Result<(), String> {
        let new = self.new_group();
        self.change(KeyspaceChange::Create(new)).await?;
        self.shared.cluster.marks().set(Mark::KeyspaceCreated);
        self.start_clients(self.listed()?.group.as_ref().ok_or("it has no group")?, &[])
    }

    async fn update(&mut self) -> Result<(), String> {
        let quota_bytes = Some(self.random.draw());
        // The clients decide what is compacted, so this retention is never reached.
        let retention = Some(Some(KeptHistory::Revisions(1 << 20)));
        self.change(KeyspaceChange::Update(SettingsChange {
            quota_bytes: Some(quota_bytes),
            retention,
            ..SettingsChange::default()
        }))
        .await?;
        if self.listed()?.settings.quota_bytes == quota_bytes {
            Ok(())
        } else {
            Err("its quota is lost".into())
        }
    }

    async fn delete(&mut self) -> Result<(), String> {
        let (id, force) = (self.listed()?.id, self.expect_closing()?);
        self.change(KeyspaceChange::Delete { id, force }).await?;
        self.shared.cluster.marks().set(Mark::KeyspaceDeleted);
        Ok(())
    }

    async fn restore(&mut self) -> Result<(), String> {
        let (new, may_replace) = (self.new_group(), self.entry.is_some());
        self.change(KeyspaceChange::Stage { new, revision: FILE_REVISION, may_replace }).await?;
        let staged = self.listed()?.staged.clone().ok_or("it has no staged group")?;
        let (group, keys) = (staged.id(), self.draw_file(staged.id()));
        for part in keys.chunks(3) {
            let import = Import { leases: vec![(FILE_LEASE, TTL)], keys: part.to_vec(), ..Import::default() };
            self.take(AdminStep::Import(group, import)).await?;
            match self.random.below(24) {
                0 => {
                    self.shared.cluster.marks().set(Mark::RestoreAbandoned);
                    return Ok(());
                }
                1 => return self.change(KeyspaceChange::Unstage(group)).await,
                2 => self.pause(2000).await,
                _ => {}
            }
        }
        self.take(AdminStep::Verify { group, keys: keys.len() as u64 }).await?;
        let force = self.expect_closing()?;
        let has_served = self.listed()?.group.is_some();
        self.start_clients(&staged, &keys)?;
        self.change(KeyspaceChange::Switch { group, settings: SettingsChange::default(), force }).await?;
        self.shared.cluster.marks().set_if(Mark::KeyspaceReplaced, has_served);
        // This deletion races with the end of the switch.
        if self.random.below(10) == 0 { self.delete().await } else { Ok(()) }
    }

    /// The keys of a snapshot file. Clients change those with `k`, and those with `l` have a lease.
    fn draw_file(&mut self, group: ShardId) -> Vec<KeyValue> {
        let mut keys = vec!["k0", "k1", "k3", "k4", "k5", "la", "lb", "x", "y", "z"];
        let share = self.random.below(6);
        keys.retain(|_| self.random.below(4) < share);
        let version = |key: &'static str| KeyValue {
            key: key.into(),
            value: format!("{key} of {group};").repeat([1, 1, 100][self.random.index(3)]).into(),
            create_revision: Revision(self.random.between(2, 20)),
            mod_revision: Revision(self.random.between(20, FILE_REVISION)),
            version: self.random.between(1, 5),
            lease: if key.starts_with('l') { FILE_LEASE } else { LeaseId::NONE },
        };
        keys.into_iter().map(version).collect()
    }

    fn new_group(&mut self) -> NewGroup {
        NewGroup {
            request: self.random.draw(),
            id: self.random.draw().max(1),
            settings: SettingsChange::default(),
        }
    }

    fn start_clients(&self, group: &KeyspaceGroup, keys: &[KeyValue]) -> Result<(), String> {
        let Shared { world, cluster, edges, groups, .. } = &*self.shared;
        let tenant = Tenant { edges: Rc::clone(edges), name: self.name, group: group.id() };
        let clients = KeyspaceWorkload::of_tenant(world, cluster, tenant, Revision(group.start), keys);
        groups.borrow_mut().push(UsedGroup { keyspace: self.listed()?.id, id: group.id(), clients });
        Ok(())
    }

    /// Prepares the clients for the end of their group. Returns whether it is to be forced.
    fn expect_closing(&mut self) -> Result<bool, String> {
        let (id, is_forced) = (self.listed()?.id, self.random.below(5) == 0);
        for group in self.shared.groups.borrow().iter().filter(|group| group.keyspace == id) {
            group.clients.expect_closing(is_forced);
        }
        self.shared.cluster.marks().set_if(Mark::ClosingForced, is_forced);
        Ok(is_forced)
    }

    fn check_selection(&mut self) -> Result<(), String> {
        let at = self.any_core();
        let Some((runner, ..)) = self.shared.cluster.runner_at(at.node, at.core) else { return Ok(()) };
        let listed = runner.members().keyspaces().named(self.name).and_then(Keyspace::served_group);
        match self.selected(at) {
            Some(group) if Some(group) != listed => Err(format!("{at:?} selects {group} for {listed:?}")),
            _ => Ok(()),
        }
    }

    /// Gives a new keyspace a user. It must be the only one for as long as the keyspace exists.
    async fn check_users(&mut self) -> Result<(), String> {
        let entry = self.entry.as_ref().filter(|_| self.shared.edges.follows.policy);
        let Some((id, Some(group))) = entry.map(|it| (it.id, it.served_group())) else { return Ok(()) };
        let user = etcd::AuthUserAddRequest { name: format!("user-{id}"), ..Default::default() };
        if std::mem::replace(&mut self.with_user, id) != id {
            self.call(group, Request::new(ROOT, "/etcdserverpb.Auth/UserAdd", &user)).await;
        }
        let answer = self.call(group, Request::new(ROOT, "/etcdserverpb.Auth/UserList", &())).await;
        let users = etcd::AuthUserListResponse::decode(answer).unwrap_or_default().users;
        if users == [user.name] {
            Ok(())
        } else {
            Err(format!("with the id {id} it has the users {users:?}"))
        }
    }

    /// Repeats a request until it succeeds, or an earlier attempt has.
    async fn call(&mut self, group: ShardId, request: Request) -> Bytes {
        loop {
            let (at, request) = (self.any_core(), Request { keyspace: self.name, ..request.clone() });
            if self.selected(at) == Some(group)
                && let Some(outcome @ (Ok(_) | Err(FAILED_PRECONDITION))) =
                    self.shared.edges.call(at, request).await
            {
                return outcome.unwrap_or_default();
            }
            self.pause(100).await;
        }
    }

    async fn change(&mut self, change: KeyspaceChange) -> Result<(), String> {
        self.take(AdminStep::Change(change)).await
    }

    async fn take(&mut self, step: AdminStep) -> Result<(), String> {
        loop {
            let at = self.any_core();
            match self.shared.cluster.administer(at, self.name, step.clone()).await {
                Some(Ok(catalog)) if self.random.below(6) > 0 => {
                    self.follow(&catalog);
                    return Ok(());
                }
                Some(Ok(_) | Err(AdminError::Catalog(MemberError::Failed(_)))) | None => self.pause(60).await,
                Some(Err(error)) => return Err(format!("{at:?} refuses {step:?}: {error}")),
            }
        }
    }

    fn follow(&mut self, catalog: &Catalog) {
        if catalog.revision > self.revision {
            (self.revision, self.entry) = (catalog.revision, catalog.keyspaces().named(self.name).cloned());
            let groups = catalog.keyspaces().groups().map(|(_, group)| group.id().0.into());
            self.shared.world.record("keyspaces", &groups.collect::<Vec<u64>>());
        }
    }

    fn listed(&self) -> Result<&Keyspace, String> {
        self.entry.as_ref().ok_or_else(|| format!("revision {} of the catalog lacks it", self.revision))
    }

    fn selected(&self, at: EdgeCore) -> Option<ShardId> {
        Some(self.shared.edges.select(at, self.name)?.keyspace().group())
    }

    fn any_core(&mut self) -> EdgeCore {
        let (nodes, cores) = (self.shared.cluster.nodes(), self.shared.cluster.config().cores);
        EdgeCore { node: nodes[self.random.index(nodes.len())], core: self.random.index(cores as usize) }
    }

    async fn pause(&mut self, ms_max: u64) {
        let pause = Duration::from_micros(self.random.between(1, ms_max * 1000));
        self.shared.world.sleep(self.shared.process, pause).await;
    }
}
