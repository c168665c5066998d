//! The state that all services of one core share for one etcd keyspace.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use distribkv_env::Env;
use distribkv_env::occupancy::Occupancy;

use super::drain::Drain;
use crate::access::Access;
use crate::keyspace::{Keyspace, Store};
use crate::limits::backlog::Backlogs;
use crate::limits::budget::CoreBudget;
use crate::limits::meter::Meter;

/// It shares only limits with other keyspaces. A restore replaces it.
pub(crate) struct ServedKeyspace<E: Env, S: Store> {
    /// `None`: it is the keyspace `etcd`.
    pub(crate) tenant: Option<Tenant>,
    pub(crate) handle: Keyspace<E, S>,
    pub(crate) access: Rc<Access>,
    pub(crate) budget: CoreBudget,
    /// Begins when the core shuts down, or the keyspace is deleted or replaced. Connections wait for
    /// `Scope::closing`, which also covers their selection.
    pub(crate) drain: Drain,
    /// The quota that the catalog sets.
    pub(crate) quota_bytes: Cell<Option<u64>>,
    /// Its gRPC connections.
    pub(crate) connections: Occupancy,
    pub(crate) http_connections: Occupancy,
    /// The bytes that are stuck in its connections.
    pub(crate) backlog: Rc<RefCell<Backlogs>>,
}

/// A created keyspace.
pub(crate) struct Tenant {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) meter: Rc<Meter>,
}

impl<E: Env, S: Store> ServedKeyspace<E, S> {
    pub(super) fn new(
        tenant: Option<Tenant>,
        handle: Keyspace<E, S>,
        access: Access,
        budget: CoreBudget,
    ) -> Self {
        let (drain, quota_bytes, connections, http_connections, backlog) = Default::default();
        let access = Rc::new(access);
        Self { tenant, handle, access, budget, drain, quota_bytes, connections, http_connections, backlog }
    }
}
