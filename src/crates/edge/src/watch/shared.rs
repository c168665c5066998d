//! The state that the streams and the readers of one core share. No borrow of it lasts across an await.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use distribkv_base::ids::Term;
use distribkv_base::planted::Planted;
use distribkv_env::signal::Signal;

use super::limits::WatchLimits;
use super::memory::Memory;
use super::pages::Pages;
use super::throttle::Throttle;
use super::watchers::Watchers;

pub(super) struct Shared<E, K> {
    pub(super) env: E,
    pub(super) source: K,
    pub(super) limits: WatchLimits,
    pub(super) planted: Planted,
    pub(super) memory: Memory,
    pub(super) throttle: Throttle,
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
            throttle: Throttle::new(limits),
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
