//! Clients with keys that expire, and with a shared counter. They use the product's tracker and edge.
//!
//! Checks:
//! - A key is never absent before its time to live has passed, in simulated time since the start of the
//!   write. A key without one never vanishes.
//! - An expired key stays absent for reads, scans and conditions. A write creates it with version 1.
//! - The remaining time never grows, and never exceeds the time to live.
//! - An answered increment counts once, one with an unknown outcome at most once, and any other never.
//! - After healing, every replica frees all expiring keys, without a call.

pub(crate) mod call;
mod client;
mod clock_step;
mod counter;
mod key;

use std::cell::RefCell;
use std::rc::Rc;

use distribkv_base::ids::NodeId;

use crate::cluster::Cluster;
use crate::edges::Edges;
use crate::executor::WorldHandle;
use crate::workload::{WorkloadConfig, combining_clerk};
use client::{Client, Shared};

/// The machines of the clients.
const CLIENTS: [NodeId; 2] = [NodeId(1900), NodeId(1901)];

/// A handle to the running clients.
pub struct ExpiryWorkload {
    shared: Rc<Shared>,
    /// The results of the clients that have ended.
    results: Rc<RefCell<Vec<Result<(), String>>>>,
}

impl ExpiryWorkload {
    /// Starts the clients. Their Clerks have the losses and the planted bug of `config`.
    #[must_use]
    pub fn start(world: &WorldHandle, cluster: &Cluster, edges: &Rc<Edges>, config: &WorkloadConfig) -> Self {
        let (counter, operations, is_stopped) = Default::default();
        let shared =
            Shared { world: world.clone(), cluster: cluster.clone(), counter, operations, is_stopped };
        let workload = Self { shared: Rc::new(shared), results: Rc::default() };
        for node in CLIENTS {
            let process = world.start(node);
            let clerk = combining_clerk(world, cluster, edges, process, config);
            let client = Client::new(Rc::clone(&workload.shared), clerk, process);
            let results = Rc::clone(&workload.results);
            world.spawn(process, async move {
                let result = client.run().await;
                results.borrow_mut().push(result);
            });
        }
        workload
    }

    /// Ends the writes of keys.
    pub fn stop(&self) {
        self.shared.is_stopped.set(true);
    }

    /// Checks the answers so far.
    ///
    /// # Errors
    /// The first wrong answer.
    pub fn check(&self) -> Result<(), String> {
        self.results.borrow().iter().cloned().collect()
    }

    /// Describes the remaining work, unless all clients have ended and all expiring keys are freed.
    #[must_use]
    pub fn unfinished(&self) -> Option<String> {
        let running = CLIENTS.len() - self.results.borrow().len();
        let keys = self.shared.expiring_keys();
        (running > 0 || keys > 0)
            .then(|| format!("{running} clients run, the replicas have {keys} expiring keys"))
    }

    /// The number of finished calls.
    #[must_use]
    pub fn operations(&self) -> usize {
        self.shared.operations.get()
    }
}
