//! Creates, restores and deletes keyspaces. It does not depend on gRPC, so the simulator runs it unchanged.
//!
//! A restore is a staged group, any number of [`import`](KeyspaceAdmin::import)s,
//! [`verify`](KeyspaceAdmin::verify) and a switch. Each step may be repeated on any node.
//!
//! Imports stay one revision below the start of the group, which `verify` then reaches. So the revision of a
//! replica shows whether it has all keys.

use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{Revision, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_cluster::members::{self, Catalog, KeyspaceChange, KeyspaceRefusal};
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Consistency, Failure, FailureKind};
use distribkv_state::mvcc::{Answer, Command, Import, KeyRange, OpResult, Query, Range, Refusal, Returned};
use futures_lite::future::or;

use super::catalog_store::{CatalogStore, MemberError};
use crate::keyspace::{Keyspace, KeyspaceError, Store};

/// The longest pause before a change is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How long the first keyspace waits for all voters to publish their data directories.
const BINDINGS_WAIT: Duration = Duration::from_millis(500);
/// The longest wait for a group that may have no leader.
const GROUP_WAIT: Duration = Duration::from_secs(2);
/// The pause between two looks for keyspaces that are closing.
const CLOSING_INTERVAL: Duration = Duration::from_millis(50);

/// Why a step was not taken, or is not known to be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    #[error("{0}")]
    Refused(#[from] KeyspaceRefusal),
    #[error("the keys or leases cannot be imported: {0:?}")]
    InvalidImport(Refusal),
    #[error("the restored keyspace has {found} keys instead of {expected}")]
    Incomplete { found: u64, expected: u64 },
    #[error("{0}")]
    Catalog(#[from] MemberError),
}

impl From<KeyspaceError> for AdminError {
    fn from(error: KeyspaceError) -> Self {
        match error {
            KeyspaceError::Refused(refusal) => Self::InvalidImport(refusal),
            KeyspaceError::Failed(failure) => Self::Catalog(failure.into()),
        }
    }
}

/// Changes keyspaces, until a deadline.
pub struct KeyspaceAdmin<'a, E, S> {
    env: &'a E,
    store: &'a S,
    deadline: Instant,
}

impl<'a, E: Env, S: Store> KeyspaceAdmin<'a, E, S> {
    /// The deadline applies to all calls together.
    pub fn new(env: &'a E, store: &'a S, deadline: Instant) -> Self {
        Self { env, store, deadline }
    }

    /// Records a change, and returns a catalog that has it. The cluster completes a switch or a deletion.
    pub async fn change(&self, name: &str, change: &KeyspaceChange) -> Result<Arc<Catalog>, AdminError> {
        let mut bound_by = self.env.now();
        let mut change = change.clone();
        if let KeyspaceChange::Stage { revision, may_replace: true, .. } = &mut change
            && !self.store.planted().is(PlantedBug::RestoreRepeatsRevisions)
        {
            *revision = self.newest_revision(name).await?.max(*revision);
        }
        loop {
            match self.attempt(name, &change, &mut bound_by).await {
                Ok(Some(catalog)) => {
                    self.catalogs().wait_until_adopted(&catalog).await;
                    return Ok(catalog);
                }
                Ok(None) => {}
                Err(AdminError::Catalog(MemberError::Failed(failure))) if !failure.kind.is_disk_full() => {}
                Err(error) => return Err(error),
            }
            if self.env.now() + RETRY_INTERVAL >= self.deadline {
                return Err(AdminError::Catalog(Failure::of(FailureKind::OutcomeUnknown).into()));
            }
            self.env.sleep(RETRY_INTERVAL / (1 + self.env.random() as u32 % 4)).await;
        }
    }

    /// `None`: it has to be repeated.
    async fn attempt(
        &self,
        name: &str,
        change: &KeyspaceChange,
        bound_by: &mut Instant,
    ) -> Result<Option<Arc<Catalog>>, AdminError> {
        let catalogs = self.catalogs();
        let stored = catalogs.read(Consistency::Linearizable).await?;
        let catalog = catalogs.activated(&stored).await?;
        let mut change = change.clone();
        let old = catalog.keyspaces().named(name).and_then(|it| it.group.as_ref());
        if let KeyspaceChange::Stage { revision, .. } = &mut change
            && !self.store.planted().is(PlantedBug::RestoreRepeatsRevisions)
        {
            *revision = old.map_or(0, |it| it.start).max(catalog.deleted_revision(name)).max(*revision);
        }
        let mut next = catalog.changed_keyspace(name, &change)?;
        if next.revision == catalog.revision {
            return Ok(Some(stored.catalog));
        }
        if !catalog.keyspaces().are_enabled() {
            catalogs.write(&stored, catalog.with_keyspaces_enabled()).await?;
            *bound_by = self.env.now() + BINDINGS_WAIT;
            return Ok(None);
        }
        // A group elects its first leader only if a quorum of voters recognizes itself as its founders.
        let unbound_max = if self.env.now() < *bound_by { 0 } else { (catalog.voters().count() - 1) / 2 };
        if matches!(change, KeyspaceChange::Create(_) | KeyspaceChange::Stage { .. }) {
            if catalog.unbound_voters() > unbound_max {
                return Ok(None);
            }
            next.update_founders(&catalog, |node| self.store.admitted_directory(node));
        }
        if let (KeyspaceChange::Delete { .. }, Some(old)) = (&change, old) {
            next.record_deleted_revision(name, self.revision_of(old.id()).await.max(old.start));
        }
        Ok(catalogs.write(&stored, next).await?)
    }

    /// The revision of a keyspace, which an import from etcd may have advanced far beyond its start.
    async fn newest_revision(&self, name: &str) -> Result<u64, AdminError> {
        let catalog = self.catalogs().current().await?;
        let Some(group) = catalog.keyspaces().named(name).and_then(|it| it.group.as_ref()) else {
            return Ok(0);
        };
        Ok(self.revision_of(group.id()).await)
    }

    /// Without a leader, the revision of the local replica has to do. 0: it is unknown.
    async fn revision_of(&self, group: ShardId) -> u64 {
        for consistency in [Consistency::Linearizable, Consistency::Stale] {
            let due = self.env.now() + GROUP_WAIT.min(self.deadline.since(self.env.now()) / 3);
            if let Ok(served) = self.keyspace(group).read(Query::Summary, consistency, due).await {
                return served.revision.0;
            }
        }
        0
    }

    /// Stores keys and leases in a hidden group. The catalog supplies the revision.
    pub async fn import(&self, name: &str, group: ShardId, import: Import) -> Result<(), AdminError> {
        let revision = Revision(self.start_of_staged(name, group).await?.0.saturating_sub(1));
        self.propose(group, Import { revision, ..import }).await
    }

    async fn start_of_staged(&self, name: &str, group: ShardId) -> Result<Revision, AdminError> {
        let start_in = |catalog: &Catalog| {
            Some(catalog.keyspaces().named(name)?.staged.as_ref().filter(|it| it.id() == group)?.start)
        };
        let mut start = start_in(&self.store.catalog());
        if start.is_none() {
            let current = self.catalogs().current().await?;
            self.catalogs().wait_until_adopted(&current).await;
            start = start_in(&current);
        }
        Ok(Revision(start.ok_or_else(|| KeyspaceRefusal::NotStaged(name.into()))?))
    }

    async fn propose(&self, group: ShardId, import: Import) -> Result<(), AdminError> {
        let command = Command::Import(Box::new(import));
        command.check().map_err(AdminError::InvalidImport)?;
        self.keyspace(group).change(command, self.deadline).await?;
        Ok(())
    }

    /// Checks that a hidden group has this number of keys, and ends its imports.
    pub async fn verify(&self, name: &str, group: ShardId, expected: u64) -> Result<(), AdminError> {
        let revision = self.start_of_staged(name, group).await?;
        let range = Range { keys: KeyRange::all(), returned: Returned::Count, ..Range::default() };
        let count = Query::Range { range, bytes_max: 1 << 10 };
        let found =
            match self.keyspace(group).read(count, Consistency::Linearizable, self.deadline).await?.value {
                Answer::Op(OpResult::Range(ranged)) => ranged.count,
                _ => 0,
            };
        if found != expected {
            return Err(AdminError::Incomplete { found, expected });
        }
        self.propose(group, Import { revision, ..Import::default() }).await
    }

    /// Waits a moment until a keyspace is gone, or is not closing and has its leaders.
    pub async fn settle(&self, name: &str) {
        let until = self.env.now() + GROUP_WAIT.min(self.deadline.since(self.env.now()) / 2);
        let is_settled = |keyspace: &members::Keyspace| {
            keyspace.closing.is_none()
                && keyspace.groups().all(|group| self.store.leader(group.id()).is_serving)
        };
        while self.env.now() < until && !self.store.catalog().keyspaces().named(name).is_none_or(is_settled) {
            let changed = async { _ = self.store.health_changed(self.store.health_version()).await };
            or(changed, self.env.sleep(until.since(self.env.now()))).await;
        }
    }

    /// Completes switches and deletions while this node leads the system group. Runs as long as the node.
    pub(crate) async fn close_groups(env: &'a E, store: &'a S) {
        loop {
            let (seen, catalog, identity) = (store.health_version(), store.catalog(), store.identity());
            let mut is_done = true;
            let leads = store.leader(identity.system_group()).leader == Some(identity.node);
            for keyspace in catalog.keyspaces().all().iter().filter(|it| leads && it.closing.is_some()) {
                is_done &= Self::new(env, store, env.now() + GROUP_WAIT).close(keyspace).await.is_ok();
            }
            if is_done {
                store.health_changed(seen).await;
            }
            env.sleep(CLOSING_INTERVAL).await;
        }
    }

    async fn close(&self, keyspace: &members::Keyspace) -> Result<(), AdminError> {
        // A group without a leader must not delay the others. Its election is a change of health.
        let group =
            keyspace.group.as_ref().map(|it| it.id()).filter(|it| self.store.leader(*it).leader.is_some());
        let Some(group) = group else { return Ok(()) };
        if !self.store.planted().is(PlantedBug::SwitchedBeforeClosing) {
            match self.keyspace(group).change(Command::Close, self.deadline).await {
                Ok(_) | Err(KeyspaceError::Refused(Refusal::Closed)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.change(&keyspace.name, &KeyspaceChange::Closed(group)).await.map(drop)
    }

    fn catalogs(&self) -> CatalogStore<'a, E, S> {
        CatalogStore::new(self.env, self.store, self.deadline)
    }

    fn keyspace(&self, group: ShardId) -> Keyspace<E, S> {
        Keyspace::of_group(self.env.clone(), self.store.clone(), group, Planted::NONE)
    }
}
