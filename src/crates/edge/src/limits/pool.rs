//! Memory that the clients of all cores share, such that no client can take all of it.
//!
//! An allocation is admitted only if each of its holders then has at most its [`Share`]:
//!
//! | holder | its share of the memory that the others leave |
//! |---|---|
//! | a connection | 3/4 |
//! | a user, or without access control a host | 7/8 |
//! | in their place, a created keyspace | 3/4 |
//!
//! A created keyspace with more than a quarter of a pool is *in the way* while another client waits, or
//! the heap is almost full. It then gets nothing more, and its stalled answers end.
//!
//! Invariants:
//! - The allocations never exceed the size of the pool.
//! - A waiting allocation that is not admitted does not delay later ones.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distribkv_base::node_memory::{HeapPressure, MemoryClaim, NodeMemory, Use};
use distribkv_shard::share::Share;
use tokio::sync::oneshot;

/// The shares of a connection and of its user or host.
const SHARES: [Share; 2] = [Share::THREE_QUARTERS, Share::SEVEN_EIGHTHS];

/// An owner of allocations.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Holder {
    Connection(usize),
    User(Arc<str>),
    Host(Option<IpAddr>),
    Keyspace(u64),
}

/// A connection, and its user or host.
type Holders = [Holder; 2];

/// Memory that clients share. Cloning is cheap: it is a handle.
#[derive(Clone, Debug)]
pub(crate) struct Pool(Arc<Mutex<PoolState>>);

#[derive(Debug)]
struct PoolState {
    free: usize,
    used: MemoryClaim,
    held: BTreeMap<Holder, usize>,
    /// In the order of their turns. Each belongs to an open call, or is removed soon.
    waiting: Vec<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    holders: Holders,
    bytes: usize,
    sender: oneshot::Sender<Allocation>,
}

impl PoolState {
    fn admits(&self, holders: &Holders, bytes: usize, shares: [Share; 2]) -> bool {
        let held = |holder| self.held.get(holder).copied().unwrap_or(0);
        let shares = if let Holder::Keyspace(_) = holders[1] { [shares[0]; 2] } else { shares };
        holders.iter().zip(shares).all(|(holder, share)| share.admits(held(holder), bytes, self.free))
    }

    fn is_in_the_way(&self, client: &Holder) -> bool {
        matches!(client, Holder::Keyspace(_))
            && self.held.get(client).is_some_and(|held| *held > (self.free + self.used.get()) / 4)
            && (self.used.node_memory().is(HeapPressure::Full)
                || self.waiting.iter().any(|next| next.holders[1] != *client && !next.sender.is_closed()))
    }

    fn try_take(&mut self, holders: &Holders, bytes: usize) -> bool {
        if !self.admits(holders, bytes, SHARES) || self.is_in_the_way(&holders[1]) {
            return false;
        }
        self.free -= bytes;
        self.used.set(self.used.get() + bytes);
        if bytes > 0 {
            for holder in holders {
                *self.held.entry(holder.clone()).or_default() += bytes;
            }
        }
        true
    }

    /// Releases bytes, and returns the waiting allocations that were admitted in turn.
    fn release(&mut self, holders: &Holders, bytes: usize) -> Vec<Waiting> {
        self.free += bytes;
        self.used.set(self.used.get() - bytes);
        for holder in holders {
            let held = self.held.get_mut(holder).expect("the holder has allocated these bytes");
            *held -= bytes;
            if *held == 0 {
                self.held.remove(holder);
            }
        }
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.retain(|next| !next.sender.is_closed());
        // Other clients go first, so that they do not wait for the whole backlog of this one.
        waiting.sort_by_key(|next| next.holders[1] == holders[1]);
        let mut admitted = Vec::new();
        for next in waiting {
            if self.try_take(&next.holders, next.bytes) {
                admitted.push(next);
            } else {
                self.waiting.push(next);
            }
        }
        admitted
    }
}

impl Pool {
    pub(crate) fn new(bytes: usize, node_memory: &NodeMemory) -> Self {
        Self(Arc::new(Mutex::new(PoolState {
            free: bytes,
            used: node_memory.claim(Use::Clients),
            held: BTreeMap::new(),
            waiting: Vec::new(),
        })))
    }

    /// The allocated bytes.
    pub fn used(&self) -> usize {
        self.state().used.get()
    }

    pub fn size(&self) -> usize {
        let state = self.state();
        state.free + state.used.get()
    }

    pub(crate) fn is_in_the_way(&self, keyspace: u64) -> bool {
        self.state().is_in_the_way(&Holder::Keyspace(keyspace))
    }

    /// An empty allocation for a connection of this user or host.
    pub(crate) fn open(&self, connection: usize, client: Holder) -> Allocation {
        Allocation { pool: self.clone(), holders: [Holder::Connection(connection), client], bytes: 0 }
    }

    fn state(&self) -> MutexGuard<'_, PoolState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Bytes of a pool. They are released when this value is dropped, on any thread.
#[derive(Debug)]
pub(crate) struct Allocation {
    pool: Pool,
    holders: Holders,
    bytes: usize,
}

impl Allocation {
    /// Allocates more bytes if the client may have them now.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        let is_admitted = self.pool.state().try_take(&self.holders, bytes);
        self.bytes += if is_admitted { bytes } else { 0 };
        is_admitted
    }

    /// Waits until the client may have more bytes, and allocates them.
    pub(crate) async fn grow(&mut self, bytes: usize) {
        let (sender, receiver) = oneshot::channel();
        {
            let mut state = self.pool.state();
            if state.try_take(&self.holders, bytes) {
                self.bytes += bytes;
                return;
            }
            if state.waiting.len() == state.waiting.capacity() {
                state.waiting.retain(|next| !next.sender.is_closed());
            }
            state.waiting.push(Waiting { holders: self.holders.clone(), bytes, sender });
        }
        let mut more = receiver.await.expect("the pool keeps a sender as long as its receiver exists");
        self.bytes += std::mem::take(&mut more.bytes);
    }

    /// Releases some of the bytes.
    pub(crate) fn release(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes, "releasing {bytes} bytes, but only {} are allocated", self.bytes);
        if bytes == 0 {
            return;
        }
        self.bytes -= bytes;
        let admitted = self.pool.state().release(&self.holders, bytes);
        // The pool is unlocked here, because an allocation without a receiver releases itself.
        for Waiting { holders, bytes, sender } in admitted {
            drop(sender.send(Self { pool: self.pool.clone(), holders, bytes }));
        }
    }

    /// Releases the bytes above this number.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        self.release(self.bytes.saturating_sub(bytes));
    }

    /// Whether the client nears its limit: the connection has half of an otherwise empty pool, or its user or
    /// host three quarters.
    pub(crate) fn is_tight(&self) -> bool {
        !self.pool.state().admits(&self.holders, 0, [Share::HALF, Share::THREE_QUARTERS])
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    fn filled(pool: &Pool, connection: usize, user: &str) -> Allocation {
        let mut allocation = pool.open(connection, Holder::User(user.into()));
        while allocation.try_grow(1) {}
        allocation
    }

    #[test]
    fn every_client_leaves_room_for_the_next() {
        let pool = Pool::new(3200, &NodeMemory::default());
        let all =
            [(1, "a"), (2, "a"), (3, "a"), (4, "b"), (5, "c")].map(|(id, user)| filled(&pool, id, user));
        assert_eq!(all.each_ref().map(|allocation| allocation.bytes), [2400, 400, 0, 300, 75]);
        assert!(all[2].is_tight() && !pool.open(6, Holder::Host(None)).is_tight());
        drop(all);
        assert_eq!((pool.used(), pool.size(), pool.state().held.len()), (0, 3200, 0));
    }

    #[test]
    fn a_keyspace_with_a_quarter_gets_no_more_while_the_heap_is_full() {
        let node_memory = NodeMemory::default();
        let pool = Pool::new(400, &node_memory);
        let (mut large, mut small) = (pool.open(1, Holder::Keyspace(1)), pool.open(2, Holder::Keyspace(2)));
        node_memory.simulate(HeapPressure::Full);
        assert!(large.try_grow(101) && !large.try_grow(1) && small.try_grow(1));
        assert_eq!(node_memory.sum(Use::Clients), 102);
        node_memory.simulate(HeapPressure::Short);
        assert!(large.try_grow(1));
    }

    #[test]
    fn a_waiting_client_delays_no_other() {
        let (pool, mut context) =
            (Pool::new(400, &NodeMemory::default()), Context::from_waker(Waker::noop()));
        let mut first = filled(&pool, 1, "a");
        let (mut same, mut other) =
            (pool.open(1, Holder::User("a".into())), pool.open(2, Holder::Host(None)));
        let mut blocked = Box::pin(same.grow(200));
        assert!(blocked.as_mut().poll(&mut context).is_pending());
        let mut later = pin!(other.grow(90));
        assert!(later.as_mut().poll(&mut context).is_pending());
        first.shrink_to(250);
        assert!(later.poll(&mut context).is_ready() && blocked.as_mut().poll(&mut context).is_pending());
        drop(first);
        assert_eq!(pool.used(), 290, "the waiting allocation is admitted");
        drop(blocked);
        assert_eq!(pool.used(), 90, "it is released, although its task never received it");
    }
}
