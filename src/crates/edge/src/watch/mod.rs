//! The watches of one core, independent of gRPC: the simulator drives the same code as the Watch service.
//!
//! ```text
//! local replica ─ feed ───────────► window of the newest pages ─┐
//!               └ history reader ─► cache of older pages ───────┴─► throttle ─► WatchStream::next
//! ```
//!
//! A watcher has no queue. It is a key range and the next revision to send. Its stream takes events from the
//! shared pages when the client asks for a response, so a client that stops reading delays no other.
//!
//! | module | content |
//! |---|---|
//! | `messages`, `limits`, `source` | requests and responses; all limits; the interface to the replica |
//! | `stream`, `requests` | the watchers and responses of one client; its queued requests |
//! | `watchers`, `index`, `span` | the state of every watcher; the interval index of idle ones; key ranges |
//! | `page`, `coverage`, `pages` | events that are encoded once; their keys; the window and the cache |
//! | `batch`, `memory` | the events of one response; the count of all encoded bytes |
//! | `readers`, `shared` | the two tasks that read pages; the state that they share with the streams |
//! | `throttle` | the share of the core that the fan-out may use |
//!
//! Invariants:
//! - A watcher gets each matching event from its start revision on exactly once and in order, until it is
//!   cancelled. Only fragments split a revision.
//! - After a response with events or progress, the watcher has all events up to its revision and no later
//!   one. The next revision is a correct point to resume at, on any node.
//! - Without watchers, no task runs and no page is kept.

use std::rc::Rc;

use distribkv_base::planted::Planted;
use distribkv_env::Env;

use crate::limits::pool::Allocation;

mod batch;
mod coverage;
mod index;
mod limits;
mod memory;
mod messages;
mod page;
mod pages;
mod readers;
mod requests;
mod shared;
mod source;
mod span;
mod stream;
mod throttle;
mod watchers;

pub use batch::EncodedEvents;
pub use limits::WatchLimits;
pub use messages::{Body, Create, Response, WatchId};
pub use source::Source;
pub use stream::WatchStream;

pub(super) use batch::DecodedEvents;
pub(super) use stream::TOO_MANY;

use shared::Shared;

/// The watches of one keyspace on one core. Cloning is cheap: it is a handle.
pub struct Hub<E: Env, K: Source> {
    shared: Rc<Shared<E, K>>,
}

impl<E: Env, K: Source> Clone for Hub<E, K> {
    fn clone(&self) -> Self {
        Self { shared: Rc::clone(&self.shared) }
    }
}

impl<E: Env, K: Source> Hub<E, K> {
    /// Creates a hub that reads its events from `source`.
    ///
    /// # Panics
    /// Some limits contradict each other.
    #[must_use]
    pub fn new(env: E, source: K, limits: WatchLimits, planted: Planted) -> Self {
        assert!(limits.is_consistent(), "contradictory limits: {limits:?}");
        Self { shared: Rc::new(Shared::new(env, source, limits, planted)) }
    }

    /// Creates the hub of another keyspace on this core. The limits of memory and time hold for all together.
    pub(crate) fn sibling(&self, source: K) -> Self {
        let Shared { env, limits, planted, memory, core, throttle, .. } = &*self.shared;
        let own = Shared::new(env.clone(), source, *limits, *planted);
        Self {
            shared: Rc::new(Shared {
                memory: memory.sibling(),
                core: Rc::clone(core),
                throttle: Rc::clone(throttle),
                ..own
            }),
        }
    }

    /// Opens a stream without watchers.
    #[must_use]
    pub fn open(&self) -> WatchStream<E, K> {
        WatchStream::new(Rc::clone(&self.shared), None)
    }

    /// Like [`Self::open`], and adds the memory of the watchers to the allocation of a client.
    pub(super) fn open_with(&self, memory: Allocation) -> WatchStream<E, K> {
        WatchStream::new(Rc::clone(&self.shared), Some(memory))
    }

    /// The number of open streams.
    #[must_use]
    pub fn streams(&self) -> usize {
        self.shared.streams.get()
    }

    /// The number of watchers.
    #[must_use]
    pub fn watchers(&self) -> usize {
        self.shared.watchers.borrow().len()
    }

    /// The number of watchers that have not caught up with the newest revision.
    #[must_use]
    pub fn slow_watchers(&self) -> usize {
        self.shared.watchers.borrow().busy()
    }

    /// The bytes of encoded events in the window, the cache and all responses. Shared bytes count once.
    #[must_use]
    pub fn event_bytes(&self) -> usize {
        self.shared.memory.used()
    }

    /// Whether [`WatchLimits::event_bytes_max`] is exceeded. The caller then has to drop stalled responses,
    /// together with their streams.
    #[must_use]
    pub fn is_short_of_memory(&self) -> bool {
        let Shared { limits, memory, core, .. } = &*self.shared;
        memory.used_by_core() > limits.event_bytes_max
            && memory.used() > limits.event_bytes_max / core.feeds.get().max(1)
    }
}
