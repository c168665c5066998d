//! State shared by the engines and the supervisor: the clock, the routing table, the stop signal and the
//! operations recorded for an audit.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use tokio::sync::Notify;

use crate::audit::Collector;
use crate::protocol::routing::Routing;

/// Interval at which an engine checks the shared state, deadlines and pending dials.
pub const CHECK_EVERY_NS: u64 = 50_000_000;

/// Shared by all threads of a run.
#[derive(Debug)]
pub struct Shared {
    epoch: Instant,
    stop_ns: AtomicU64,
    routing: Mutex<Arc<Routing>>,
    /// Increases with each new routing table, so that engines can check for one without the lock.
    routing_version: AtomicU64,
    /// Asks the supervisor to refresh the routing table.
    pub refresh: Notify,
    /// Operations recorded for an audit.
    pub collector: Collector,
}

impl Shared {
    /// Starts the clock.
    pub fn new(routing: Routing) -> Self {
        Self {
            epoch: Instant::now(),
            stop_ns: AtomicU64::new(u64::MAX),
            routing: Mutex::new(Arc::new(routing)),
            routing_version: AtomicU64::new(1),
            refresh: Notify::new(),
            collector: Collector::default(),
        }
    }

    /// Time since the start of the clock.
    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Interrupts the run, at a time when every engine has seen the signal.
    pub fn stop(&self) {
        self.stop_ns.fetch_min(self.now_ns() + CHECK_EVERY_NS, Ordering::Relaxed);
    }

    /// When the interrupted run ends; `None` if it was not interrupted.
    pub fn stopped_ns(&self) -> Option<u64> {
        match self.stop_ns.load(Ordering::Relaxed) {
            u64::MAX => None,
            stop_ns => Some(stop_ns),
        }
    }

    /// Replaces the routing table, if it has changed.
    pub fn publish(&self, routing: Routing) {
        let mut current = self.routing.lock().unwrap_or_else(PoisonError::into_inner);
        if **current != routing {
            *current = Arc::new(routing);
            self.routing_version.fetch_add(1, Ordering::Release);
        }
    }

    /// The endpoints, then the other nodes of the routing table, which may have replaced them.
    pub fn addresses(&self, endpoints: &[String]) -> Vec<String> {
        let routing = self.routing.lock().unwrap_or_else(PoisonError::into_inner);
        let nodes = routing.nodes.iter().map(|node| &node.address);
        let others = nodes.filter(|address| !address.is_empty() && !endpoints.contains(address));
        endpoints.iter().chain(others).cloned().collect()
    }

    /// The routing table and its version, if it is not the given version.
    pub fn routing_after(&self, version: u64) -> Option<(Arc<Routing>, u64)> {
        let newest = self.routing_version.load(Ordering::Acquire);
        (newest != version).then(|| {
            let routing = self.routing.lock().unwrap_or_else(PoisonError::into_inner);
            (Arc::clone(&routing), newest)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_changed_table_gets_a_new_version() {
        let table = |address: &str| Routing::any_of(&[address.to_owned()]);
        let shared = Shared::new(table("a:1"));
        let (_, version) = shared.routing_after(0).expect("the first table");
        shared.publish(table("a:1"));
        assert!(shared.routing_after(version).is_none());
        shared.publish(table("b:1"));
        assert_eq!(*shared.routing_after(version).expect("the second table").0, table("b:1"));
    }

    #[test]
    fn the_addresses_follow_the_table() {
        let endpoints = ["a:1".to_owned()];
        let shared = Shared::new(Routing::any_of(&endpoints));
        assert_eq!(shared.addresses(&endpoints), ["a:1"]);
        shared.publish(Routing::any_of(&[String::new(), "b:1".to_owned()]));
        assert_eq!(shared.addresses(&endpoints), ["a:1", "b:1"]);
    }

    #[test]
    fn only_the_first_stop_has_an_effect() {
        let shared = Shared::new(Routing::any_of(&[]));
        assert_eq!(shared.stopped_ns(), None);
        shared.stop();
        let first = shared.stopped_ns();
        shared.stop();
        assert_eq!(shared.stopped_ns(), first);
    }
}
