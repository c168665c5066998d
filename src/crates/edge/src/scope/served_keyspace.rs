//! The state that the edge of one core keeps for one etcd keyspace.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::Env;

use super::drain::Drain;
use crate::EdgeOptions;
use crate::access::{Access, NodeAccess};
use crate::etcd::kept_values;
use crate::etcd::lock_waiter::RecentGrants;
use crate::etcd::quota::Usage;
use crate::etcd::request::SHORT_ANSWER_BYTES;
use crate::keyspace::{Keyspace, Store};
use crate::limits::budget::CoreBudget;
use crate::limits::meter::Meter;
use crate::watch::Hub;

/// It shares only limits with other keyspaces. A restore replaces it.
pub(crate) struct ServedKeyspace<E: Env, S: Store> {
    /// `None`: it is the keyspace `etcd`.
    pub(crate) tenant: Option<Tenant>,
    pub(crate) handle: Keyspace<E, S>,
    pub(crate) watches: Hub<E, Keyspace<E, S>>,
    pub(crate) access: Access,
    pub(crate) budget: CoreBudget,
    /// Begins when the core shuts down, or the keyspace is deleted or replaced. Connections wait for
    /// `Edge::closing`, which also covers their selection.
    pub(crate) drain: Drain,
    /// The quota that the catalog sets.
    pub(crate) quota_bytes: Cell<Option<u64>>,
    pub(crate) connections: Cell<usize>,
    /// The bytes that are stuck in its connections.
    pub(crate) backlog: Rc<Cell<usize>>,
    /// One reference for each of its HTTP connections, plus this one.
    pub(crate) http_slots: Rc<()>,
    /// A created keyspace has one place in the node's queues for hashes and changes of users.
    pub(crate) auth_turn: tokio::sync::Mutex<()>,
    /// One report of an archiver is stored at a time.
    pub(crate) archiver_turn: tokio::sync::Mutex<()>,
    /// One list of leases or of their keys is built at a time, because its size is unknown in advance.
    pub(crate) list_turn: tokio::sync::Mutex<()>,
    /// One request for a merge waits at the replica, whose queue also serves backups.
    pub(crate) merge_turn: Arc<tokio::sync::Mutex<()>>,
    /// A created keyspace's running reads of ranges, and of single keys. Their first attempts reserve no
    /// memory, so each kind is limited to answers of a quarter of the core's bytes in flight.
    pub(crate) read_turns: [tokio::sync::Semaphore; 2],
    pub(crate) usage: Usage,
    pub(crate) kept_values: kept_values::Turns,
    pub(crate) recent_grants: RecentGrants,
}

/// A created keyspace.
pub(crate) struct Tenant {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) meter: Rc<Meter>,
}

impl<E: Env, S: Store> ServedKeyspace<E, S> {
    /// The keyspace `etcd`.
    pub(crate) fn new(env: &E, store: &S, options: &EdgeOptions, access: Arc<NodeAccess>) -> Self {
        let handle = Keyspace::new(env.clone(), store.clone());
        handle.set_delete_memory(options.etcd.delete_bytes_max());
        let watches = Hub::new(env.clone(), handle.clone(), options.etcd.watches, Planted::NONE);
        Self::of(handle, watches, Access::new(access, None), CoreBudget::new(options.limits.core_bytes_max))
    }

    /// A created keyspace on the same core.
    pub(crate) fn sibling(&self, tenant: Tenant, handle: Keyspace<E, S>, planted: Planted) -> Self {
        let watches = if planted.is(PlantedBug::HubShared) {
            self.watches.clone()
        } else {
            self.watches.sibling(handle.clone())
        };
        let access = self.access.sibling(tenant.id);
        Self { tenant: Some(tenant), ..Self::of(handle, watches, access, self.budget.of_keyspace()) }
    }

    fn of(
        handle: Keyspace<E, S>,
        watches: Hub<E, Keyspace<E, S>>,
        access: Access,
        budget: CoreBudget,
    ) -> Self {
        let (drain, quota_bytes, connections, usage, recent_grants) = Default::default();
        Self {
            tenant: None,
            http_slots: Rc::default(),
            backlog: Rc::default(),
            list_turn: tokio::sync::Mutex::default(),
            merge_turn: Arc::default(),
            read_turns: [budget.bytes_max().div_ceil(4 * SHORT_ANSWER_BYTES); 2]
                .map(tokio::sync::Semaphore::new),
            auth_turn: tokio::sync::Mutex::default(),
            archiver_turn: tokio::sync::Mutex::default(),
            handle,
            watches,
            access,
            budget,
            drain,
            quota_bytes,
            connections,
            usage,
            kept_values: kept_values::Turns::default(),
            recent_grants,
        }
    }
}
