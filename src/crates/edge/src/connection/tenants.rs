//! The created keyspaces on one core: which one a connection gets, and when it loses it.
//!
//! | module | content |
//! |---|---|
//! | `selection` | by port, TLS server name or preamble |
//! | `binding` | an open connection loses its keyspace when its selection changes its meaning |
//! | `ports` | their listeners |
//!
//! Invariants:
//! - A connection has one keyspace, which its [`Edge`] handle carries. No handler names another one.
//! - A selection that finds no keyspace is refused.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{Revision, ShardId};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::metrics::Readings;
use distribkv_env::metrics::keyspaces::RateLimits;
use distribkv_env::{Env, Instant};
use distribkv_shard::members::{Catalog, KeyspaceSettings};
use futures_lite::future::or;

use super::keyspace_ports::{KeyspacePorts, Ports};
use crate::Edge;
use crate::keyspace::{Keyspace, Store};
use crate::limits::heap_level;
use crate::limits::meter::Meter;
use crate::limits::rate_limit::RateLimiters;
use crate::scope::binding::Bindings;
use crate::scope::served_keyspace::{ServedKeyspace, Tenant};

/// The time in which a client that has lost its keyspace gets the ends of its streams.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a port is bound again.
const BIND_RETRY_AFTER: Duration = Duration::from_millis(250);

/// The created keyspaces that have had a connection on this core, and their ports.
pub(crate) struct Tenants<E: Env, S: Store> {
    served: RefCell<BTreeMap<ShardId, Rc<ServedKeyspace<E, S>>>>,
    pub(crate) bindings: Bindings,
    pub(crate) ports: Ports,
}

impl<E: Env, S: Store> Tenants<E, S> {
    pub(crate) fn new(handshakes_max: usize) -> Self {
        Self { served: RefCell::default(), bindings: Bindings::default(), ports: Ports::new(handshakes_max) }
    }

    pub(crate) fn drain(&self, deadline: Instant) {
        self.bindings.drain(deadline);
        for served in self.served.borrow().values() {
            served.drain.begin(deadline);
        }
    }

    /// Updates the settings, and closes the connections to groups that no longer serve.
    fn follow(&self, catalog: &Catalog, limiters: &RateLimiters, now: Instant) {
        self.served.borrow_mut().retain(|group, served| {
            let listed = served.tenant.as_ref().and_then(|tenant| catalog.keyspaces().named(&tenant.name));
            let listed = listed.filter(|keyspace| keyspace.served_group() == Some(*group));
            match listed {
                Some(keyspace) => configure(served, &keyspace.settings, limiters),
                None => served.drain.begin(now + CLOSE_TIMEOUT),
            }
            listed.is_some()
        });
    }
}

fn configure<E: Env, S: Store>(
    served: &ServedKeyspace<E, S>,
    settings: &KeyspaceSettings,
    limiters: &RateLimiters,
) {
    served.quota_bytes.set(settings.quota_bytes);
    if let Some(tenant) = &served.tenant {
        tenant.meter.set_limits(limiters, tenant.id, limits_of(settings));
    }
}

fn limits_of(settings: &KeyspaceSettings) -> RateLimits {
    RateLimits { calls: settings.calls_per_second, bytes: settings.bytes_per_second }
}

#[doc(hidden)]
impl<E: Env, S: Store> Edge<E, S> {
    /// The handle for the connections to a keyspace. `None`: the adopted catalog has none that serves.
    #[must_use]
    pub fn select(&self, name: &str) -> Option<Self> {
        let falls_back = || self.store().planted().is(PlantedBug::SelectionFallsBack);
        let served = self
            .created(name)
            .or_else(|| (name == DEFAULT_NAME || falls_back()).then(|| Rc::clone(&self.inner.default)))?;
        Some(Self { inner: Rc::clone(&self.inner), served, binding: None })
    }

    fn created(&self, name: &str) -> Option<Rc<ServedKeyspace<E, S>>> {
        let (catalog, default) = (self.store().catalog(), &self.inner.default);
        let keyspace = catalog.keyspaces().named(name)?;
        let (group, start) = (keyspace.served_group()?, keyspace.group.as_ref()?.start);
        let open = || {
            let handle = Keyspace::of_group(self.env().clone(), self.store().clone(), group, Planted::NONE);
            handle.set_start(Revision(start));
            handle.set_delete_memory(self.inner.options.etcd.delete_bytes_max());
            let served = default.sibling(
                Tenant { id: keyspace.id, name: name.into(), meter: Meter::new(self.env().clone()) },
                handle,
                self.store().planted(),
            );
            configure(&served, &keyspace.settings, &self.inner.memory.rate_limiters);
            if let Some(deadline) = default.drain.deadline() {
                served.drain.begin(deadline);
            }
            Rc::new(served)
        };
        Some(Rc::clone(self.inner.tenants.served.borrow_mut().entry(group).or_insert_with(open)))
    }

    /// Follows the keyspaces of the catalog, and listens on their ports. Runs until the core shuts down.
    pub async fn serve_keyspaces(self, ports: KeyspacePorts) {
        let (tenants, store, env) = (&self.inner.tenants, self.store(), self.env());
        tenants.ports.configure(ports);
        let (mut revision, mut retry_at) = (0, None);
        while self.inner.default.drain.deadline().is_none() {
            let (seen, catalog) = (store.health_version(), store.catalog());
            if revision != catalog.revision || retry_at.is_some_and(|at| at <= env.now()) {
                revision = catalog.revision;
                heap_level::set_keyspaces(catalog.keyspaces().all().len());
                tenants.follow(&catalog, &self.inner.memory.rate_limiters, env.now());
                tenants.bindings.follow(&catalog, env);
                let are_bound = tenants.ports.follow(&self, &catalog);
                retry_at = (!are_bound).then(|| env.now() + BIND_RETRY_AFTER);
            }
            let changed = async { _ = store.health_changed(seen).await };
            match retry_at {
                Some(at) => or(changed, env.sleep(at.since(env.now()))).await,
                None => changed.await,
            }
        }
    }

    /// The created keyspace of this handle.
    pub(crate) fn tenant(&self) -> Option<&Tenant> {
        self.served.tenant.as_ref()
    }

    pub(crate) fn quota_bytes(&self) -> Option<u64> {
        self.served.quota_bytes.get().or(self.inner.options.etcd.quota_bytes)
    }

    pub(crate) fn measure_keyspaces(&self, readings: &mut Readings) {
        let tenants = &self.inner.tenants;
        for keyspace in self.store().catalog().keyspaces().all() {
            let Some(group) = keyspace.served_group() else { continue };
            let served = tenants.served.borrow().get(&group).cloned();
            if served.is_none() && !self.store().is_core_of(group) {
                continue;
            }
            let own = readings.keyspaces.entry(keyspace.name.clone()).or_default();
            own.quota_bytes =
                keyspace.settings.quota_bytes.or(self.inner.options.etcd.quota_bytes).unwrap_or(0);
            own.limits = limits_of(&keyspace.settings);
            tenants.ports.measure(keyspace.id, own);
            if let Some(served) = served {
                own.watchers = served.watches.watchers() as u64;
                own.work = served.tenant.as_ref().map(|it| *it.meter.work.borrow()).unwrap_or_default();
                own.connections = served.connections.get() as u64;
            }
        }
    }
}
