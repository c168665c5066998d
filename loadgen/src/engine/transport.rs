//! The seam between an engine and the way in which its calls reach the cluster.
//!
//! The engine decides when a call starts, and records its end. A transport carries it: loadgen's own
//! connections ([`links`](super::links)), or the client library ([`clerk`](super::clerk)). Each of its wakers
//! adds a number to the engine's [`ready`](super::ready) list, and the engine then polls that number.

use std::pin::Pin;

use crate::engine::call::{Route, Sending};
use crate::engine::completions::Completions;
use crate::protocol::routing::Routing;

/// Number of connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionCount {
    /// Those that are up.
    pub up: usize,
    /// All of them.
    pub total: usize,
}

impl ConnectionCount {
    /// The sum of two counts.
    pub fn plus(self, other: Self) -> Self {
        Self { up: self.up + other.up, total: self.total + other.total }
    }
}

/// Carries the calls of a client. The provided methods suit a transport that routes and dials by itself.
pub trait Transport {
    /// Whether every connection has been up, or has failed, at least once.
    fn is_settled(&self) -> bool;

    /// The number of connections that are up, and of all.
    fn up(&self) -> ConnectionCount;

    /// Starts a call, at the latest with the next [`Self::flush`]. Returns `None` without capacity.
    fn send(&mut self, shard: usize, sending: &Sending<'_>) -> Option<Route>;

    /// Gives up a call. It does not complete afterwards, but the server may still execute it.
    fn cancel(&mut self, route: Route);

    /// Handles the wake-up of the waker with this number.
    fn poll(&mut self, number: u32, completions: &mut Completions<'_>);

    /// Writes the queued calls.
    fn flush(&mut self) {}

    /// Dials the connections whose backoff is over. Returns whether there was one.
    fn poll_due(&mut self, _completions: &mut Completions<'_>) -> bool;

    /// Number of connections that were lost before `since_ns` and are still down, or were so in an earlier
    /// call.
    fn count_lost(&mut self, _since_ns: u64) -> usize {
        0
    }

    /// The index of a key's shard, for [`Self::send`] and [`Self::hint`].
    fn shard_of(&self, _key: &[u8]) -> usize {
        0
    }

    /// Updates the leader of a shard from a hint in a response.
    fn hint(&mut self, _shard: usize, _leader: u32) {}

    /// Replaces the routing table. New nodes get connections, which the next [`Self::poll_due`] dials.
    fn set_routing(&mut self, _routing: Routing) {}

    /// Releases what the transport holds in the cluster, after the last call.
    fn close(&mut self) -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(async {})
    }
}
