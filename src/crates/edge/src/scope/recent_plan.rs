//! The plan of the moves, as scrapes and status pages share it. One for 1,024 shards takes tens of ms.

use std::cell::RefCell;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use distribkv_env::Instant;
use distribkv_shard::members::Catalog;
use distribkv_shard::members::placement::{Announcements, Plan};

use crate::keyspace::Store;

/// The time for which a plan may ignore new announcements.
const AGE_MAX: Duration = Duration::from_secs(3);

/// The inputs of a plan, which its first reader computes.
pub(crate) struct LazyPlan {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) announced: Announcements,
    read_at: Instant,
    plan: OnceLock<Option<Plan>>,
}

/// The last plan of a core.
#[derive(Default)]
pub(crate) struct RecentPlan(RefCell<Option<Arc<LazyPlan>>>);

impl LazyPlan {
    /// It may block, so an executor must offload the call.
    pub(crate) fn plan(&self) -> Option<&Plan> {
        self.plan.get_or_init(|| self.catalog.plan(&self.announced)).as_ref()
    }
}

impl RecentPlan {
    /// A plan for the adopted catalog. `None` without placement.
    pub(crate) fn get(&self, store: &impl Store, now: Instant) -> Option<Arc<LazyPlan>> {
        let catalog = store.catalog();
        catalog.placement()?;
        let mut last = self.0.borrow_mut();
        let is_recent = |it: &LazyPlan| it.catalog.revision == catalog.revision && now < it.read_at + AGE_MAX;
        if !last.as_deref().is_some_and(is_recent) {
            let announced = store.announced();
            *last = Some(Arc::new(LazyPlan { catalog, announced, read_at: now, plan: OnceLock::new() }));
        }
        last.clone()
    }
}
