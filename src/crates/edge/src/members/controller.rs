//! The task of each node for the catalog: it polls the local replica, publishes the node's own entry, and
//! completes changes while the node leads the system group.
//!
//! It keeps no state that a change depends on. Any step may fail, and is repeated by this node or another.

use std::time::Duration;

use distribkv_cluster::members::{Catalog, Start, address_of};
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::Consistency;
use futures_lite::future::or;

use super::catalog_store::{CatalogStore, MemberError};
use super::keyspace_admin::KeyspaceAdmin;
use super::log_archive::{HoldReader, POLL_INTERVAL};
use super::mover::Mover;
use crate::keyspace::Store;

pub(super) const LOG_TARGET: &str = "distribkv::edge::members";

/// The pause between two steps of a change.
const STEP_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit of one step.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which a removed member keeps its links. It is longer than a drain.
const DRAIN_TIME: Duration = Duration::from_secs(12);

/// The task of one node.
pub struct Controller<E, S> {
    pub env: E,
    pub store: S,
    /// The node's own entry.
    pub start: Start,
}

impl<E: Env, S: Store> Controller<E, S> {
    /// Runs as long as the node.
    pub async fn run(self) {
        or(self.change_members(), KeyspaceAdmin::close_groups(&self.env, &self.store)).await;
    }

    async fn change_members(&self) {
        // The adopted members, and when this task first saw them.
        let mut adopted = (Vec::new(), self.env.now());
        let mut poll_at = self.env.now();
        let (mut mover, mut holds) = (Mover::default(), HoldReader::default());
        loop {
            let (seen, catalog) = (self.store.health_version(), self.store.catalog());
            if adopted.0 != catalog.members {
                adopted = (catalog.members.clone(), self.env.now());
            }
            let retry = |error: MemberError| {
                tracing::debug!(target: LOG_TARGET, %error, "cannot update the catalog, retrying");
                true
            };
            let mut is_busy = mover.step(&self.env, &self.store, adopted.1).await.unwrap_or_else(retry);
            is_busy |= self.step(&catalog, adopted.1).await.unwrap_or_else(retry);
            if poll_at <= self.env.now() {
                poll_at = self.env.now() + POLL_INTERVAL;
                // A replica that cannot be read yet is read again with the next poll.
                _ = self.catalogs().read(Consistency::Stale).await;
                holds.poll(&self.env, &self.store, self.env.now() + STEP_TIMEOUT).await;
            }
            self.env.sleep(STEP_INTERVAL).await;
            if !is_busy {
                let changed = async { _ = self.store.health_changed(seen).await };
                or(changed, self.env.sleep(poll_at.since(self.env.now()))).await;
            }
        }
    }

    /// Returns whether another step is due soon. `since` is the time of the catalog's adoption.
    async fn step(&self, adopted: &Catalog, since: Instant) -> Result<bool, MemberError> {
        let (identity, catalogs) = (self.store.identity(), self.catalogs());
        let leads = self.store.leader(identity.system_group()).leader == Some(identity.node);
        let is_unpublished = adopted.started(identity.node, &self.start).is_some();
        let is_drained = self.env.now().since(since) >= DRAIN_TIME && adopted.purged().is_some();
        if !adopted.is_activated() || !(is_unpublished || (leads && (adopted.is_changing() || is_drained))) {
            return Ok(false);
        }
        let stored = catalogs.read(Consistency::Linearizable).await?;
        let catalog = &stored.catalog;
        let mut next = self.started(catalog);
        if next.is_none() && leads && is_drained && catalog.members == adopted.members {
            next = catalog.purged();
        }
        if next.is_none() && leads && catalog.is_changing() {
            next = catalog.advanced(&catalogs.reports(catalog).await?, self.store.planted());
        }
        if let Some(next) = next {
            catalogs.write(&stored, next).await?;
        }
        Ok(true)
    }

    /// The catalog with this node's entry, unless it has that. A restore knows only the addresses of the
    /// founders, so each adds its URLs at its first start.
    fn started(&self, catalog: &Catalog) -> Option<Catalog> {
        let node = self.store.identity().node;
        let mut next = catalog.started(node, &self.start)?;
        let own = next.members.iter_mut().find(|member| member.id == node)?;
        if catalog.node(node)?.binding.is_none()
            && own.peer_urls == [own.address()]
            && let Some(configured) = self.store.members().get(node, node)
            && configured.peer_urls.iter().find_map(|url| address_of(url)) == Some(own.address())
        {
            own.peer_urls = configured.peer_urls;
        }
        Some(next)
    }

    fn catalogs(&self) -> CatalogStore<'_, E, S> {
        // A step may ask the leader of every group.
        let factor = 1 + self.store.catalog().keyspaces().all().len() as u32 / 100;
        CatalogStore::new(&self.env, &self.store, self.env.now() + STEP_TIMEOUT * factor)
    }
}
