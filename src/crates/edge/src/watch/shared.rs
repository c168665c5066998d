//! The state that the streams and the readers of one core share. No borrow of it lasts across an await.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::Term;
use distribkv_base::planted::Planted;
use distribkv_env::signal::Signal;
use distribkv_env::{Env, Instant};

use super::limits::WatchLimits;
use super::memory::Memory;
use super::pages::Pages;
use super::throttle::Throttle;
use super::watchers::Watchers;

/// Beside other hubs, pages stay for once to twice this time. So the memory is divided by the rates.
const PAGES_KEPT_FOR: Duration = Duration::from_secs(2);

/// What the hubs of a core have together.
#[derive(Default)]
pub(super) struct CoreTotals {
    /// The hubs with watchers.
    pub(super) feeds: Cell<usize>,
    page_bytes: Cell<usize>,
}

pub(super) struct Shared<E, K> {
    pub(super) env: E,
    pub(super) source: K,
    pub(super) limits: WatchLimits,
    pub(super) planted: Planted,
    pub(super) memory: Memory,
    pub(super) core: Rc<CoreTotals>,
    /// The part of the core's pages that is counted for this hub.
    pub(super) page_bytes: Cell<usize>,
    /// When its old pages are dropped next.
    pub(super) aged_at: Cell<Instant>,
    pub(super) throttle: Rc<Throttle>,
    pub(super) pages: RefCell<Pages>,
    pub(super) watchers: RefCell<Watchers>,
    /// The streams, by number, whose progress responses wait for the next page of the window.
    pub(super) awaiting_feed: RefCell<BTreeMap<u64, Signal>>,
    /// The term of the replica at the last read.
    pub(super) term: Cell<Term>,
    pub(super) streams: Cell<usize>,
    pub(super) next_stream: Cell<u64>,
    pub(super) is_feeding: Cell<bool>,
    pub(super) is_reading_history: Cell<bool>,
}

impl<E, K> Shared<E, K> {
    pub(super) fn new(env: E, source: K, limits: WatchLimits, planted: Planted) -> Self {
        Self {
            env,
            source,
            limits,
            planted,
            memory: Memory::default(),
            core: Rc::default(),
            page_bytes: Cell::new(0),
            aged_at: Cell::default(),
            throttle: Rc::new(Throttle::new(limits)),
            pages: RefCell::default(),
            watchers: RefCell::default(),
            awaiting_feed: RefCell::default(),
            term: Cell::default(),
            streams: Cell::new(0),
            next_stream: Cell::new(0),
            is_feeding: Cell::new(false),
            is_reading_history: Cell::new(false),
        }
    }
}

impl<E: Env, K> Shared<E, K> {
    /// Evicts pages until this hub has at most what the others leave, or else an equal part.
    pub(super) fn share_pages(&self) {
        let (mut pages, feeds) = (self.pages.borrow_mut(), self.core.feeds.get());
        let others = self.core.page_bytes.get() - self.page_bytes.get();
        if feeds > 1 {
            let bytes_max = self.limits.window_bytes_max + self.limits.cache_bytes_max;
            let now = self.env.now();
            pages.shrink(bytes_max.saturating_sub(others).max(bytes_max / feeds));
            if self.aged_at.get() <= now {
                self.aged_at.set(now + PAGES_KEPT_FOR);
                pages.drop_old();
            }
        }
        self.page_bytes.set(pages.bytes());
        self.core.page_bytes.set(others + pages.bytes());
    }
}
