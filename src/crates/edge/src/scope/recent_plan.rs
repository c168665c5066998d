//! The plan of the moves, shared by calls, scrapes and pages. One for 1,024 shards takes tens of ms.

use std::cell::RefCell;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use distribkv_base::level::Level;
use distribkv_cluster::members::Catalog;
use distribkv_cluster::members::placement::{Announcements, Plan};
use distribkv_env::Instant;

use crate::keyspace::Store;

/// The time for which a plan may ignore new announcements.
const AGE_MAX: Duration = Duration::from_millis(500);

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
    pub(super) fn is_pending(&self) -> bool {
        self.catalog.placement().is_some() && self.plan.get().is_none()
    }

    /// While it is pending, it may block, so an executor must offload the call.
    pub(crate) fn plan(&self) -> Option<&Plan> {
        self.plan.get_or_init(|| self.catalog.plan(&self.announced)).as_ref()
    }
}

impl RecentPlan {
    /// A plan for a committed catalog.
    pub(super) fn get(&self, catalog: Arc<Catalog>, store: &impl Store, now: Instant) -> Arc<LazyPlan> {
        let mut last = self.0.borrow_mut();
        if let Some(last) = &*last
            && catalog.placement().is_some()
            && last.catalog.revision == catalog.revision
            && now < last.read_at + AGE_MAX
        {
            return Arc::clone(last);
        }
        let announced =
            if store.level() >= Level::PLACEMENT { store.announced() } else { Announcements::new() };
        Arc::clone(last.insert(Arc::new(LazyPlan {
            catalog,
            announced,
            read_at: now,
            plan: OnceLock::new(),
        })))
    }
}
