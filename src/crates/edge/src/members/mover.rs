//! The part of the controller that moves shards. It gathers what [`Catalog::moved`] needs.
//!
//! Invariant: a step is written only if the node still leads in the term of its observations after a
//! linearizable read. A deposed leader may have been cut off, and its calls reach the new one.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_base::ids::{ShardId, Term};
use distribkv_cluster::members::Catalog;
use distribkv_cluster::members::placement::{Holder, Observed, Placement, Timers};
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Body, Consistency, Request};

use super::catalog_store::{CatalogStore, MemberError, REPORTS_AT_ONCE};
use super::controller::{LOG_TARGET, STEP_TIMEOUT};
use crate::keyspace::Store;

/// The time after a change of members for which balancing waits.
const STEADY_AFTER: Duration = Duration::from_secs(30);
/// The wait for the report of a shard. One without a quorum must not stop the moves of the others.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The timers of a leader of the system group. Each term starts them again.
#[derive(Default)]
pub(super) struct Mover {
    term: Option<Term>,
    timers: Timers,
    observed_at: Option<Instant>,
}

impl Mover {
    /// Returns whether another step is due soon. The members last changed at `since`.
    pub(super) async fn step(
        &mut self,
        env: &impl Env,
        store: &impl Store,
        since: Instant,
    ) -> Result<bool, MemberError> {
        let (adopted, term) = (store.catalog(), led_term(store));
        if self.term != term {
            *self = Self { term, ..Self::default() };
        }
        let (Some(placement), Some(_)) = (adopted.placement(), term) else { return Ok(false) };
        let are_members_steady = env.now().since(since) >= STEADY_AFTER;
        let settled = settled_revisions(env, store, placement).await;
        let (announced, now) = (store.announced(), env.now());
        let passed = now.since(self.observed_at.replace(now).unwrap_or(now));
        let are_shared_led = adopted.groups_on_all_nodes().all(|group| store.leader(group).is_serving);
        let overdue = self.timers.observe(&adopted, &announced, are_shared_led, passed, store.planted());
        let observed = Observed { announced, settled, overdue, are_members_steady };
        let Some(next) = adopted.moved(&observed, store.planted()) else {
            let mut awaited = observed.announced.iter().filter(|(node, _)| !placement.has_stalled(**node));
            let is_behind = awaited.any(|(_, it)| it.adopted < adopted.revision);
            return Ok(placement.is_moving() || is_behind || self.timers.is_death_near(placement));
        };
        let catalogs = CatalogStore::new(env, store, env.now() + STEP_TIMEOUT);
        let stored = catalogs.read(Consistency::Linearizable).await?;
        if led_term(store) != term {
            return Ok(true);
        }
        // The own node may be unable to adopt a catalog, for example with a full disk.
        let next = match stored.catalog.revision == adopted.revision {
            true => Some(next),
            false => {
                stored.catalog.moved(&Observed { are_members_steady: false, ..observed }, store.planted())
            }
        };
        if let Some(next) = next
            && let Some(written) = catalogs.write(&stored, next).await?
        {
            log_verdicts(&stored.catalog, &written);
            log_rows(&written);
        }
        Ok(true)
    }
}

/// The term in which this node leads the system group.
fn led_term(store: &impl Store) -> Option<Term> {
    let identity = store.identity();
    let known = store.leader(identity.system_group());
    (known.leader == Some(identity.node)).then_some(known.term)
}

/// Asks the leaders of the moving shards.
async fn settled_revisions(
    env: &impl Env,
    store: &impl Store,
    placement: &Placement,
) -> BTreeMap<ShardId, u64> {
    let moving = placement.shards().filter(|(shard, row)| row.is_moving() && store.leader(*shard).is_serving);
    let moving: Vec<_> = moving.map(|(shard, _)| shard).collect();
    let mut settled = BTreeMap::new();
    for some in moving.chunks(REPORTS_AT_ONCE) {
        let ask = |shard: &ShardId| store.call(*shard, Request::Members, env.now() + REPORT_TIMEOUT);
        for (shard, answering) in some.iter().zip(some.iter().map(ask).collect::<Vec<_>>()) {
            if let Ok(Body::Members(report)) = answering.await.map(|answered| answered.body) {
                settled.insert(*shard, report.settled);
            }
        }
    }
    settled
}

fn log_verdicts(stored: &Catalog, written: &Catalog) {
    let (Some(old), Some(new)) = (stored.placement(), written.placement()) else { return };
    for member in written.full_members() {
        if new.is_dead(member) && !old.is_dead(member) {
            let silence = new.dead_after();
            tracing::warn!(target: LOG_TARGET, %member, ?silence, "a member is dead; replacing its replicas");
        } else if old.is_dead(member) && !new.is_dead(member) {
            tracing::info!(target: LOG_TARGET, %member, "a dead member has returned");
        }
        let failed = new.rows().map(|(group, _)| group).filter(|it| new.has_failed(*it, member));
        let groups = failed.filter(|it| !old.has_failed(*it, member)).count();
        if groups > 0 {
            tracing::warn!(target: LOG_TARGET, %member, groups, "replicas make no progress; replacing them");
        }
        if new.has_stalled(member) && !old.has_stalled(member) {
            tracing::warn!(target: LOG_TARGET, %member, "a member makes no progress; cancelling moves to it");
        }
    }
}

fn log_rows(written: &Catalog) {
    let ids = |holders: &[Holder]| holders.iter().map(|holder| holder.node.0).collect::<Vec<_>>();
    let rows = written.placement().into_iter().flat_map(Placement::shards);
    for (shard, row) in rows.filter(|(_, row)| row.revision == written.revision) {
        let (holders, leaving) = (ids(&row.wanted), ids(&row.leaving));
        if row.is_moving() {
            tracing::info!(target: LOG_TARGET, %shard, ?holders, ?leaving, "moving a shard");
        } else {
            tracing::info!(target: LOG_TARGET, %shard, ?holders, "shard moved");
        }
    }
}
