//! The keyspaces of one core: which one a connection gets, and when it loses it.
//!
//! Invariant: a selection that finds no keyspace is refused.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use distribkv_base::ids::{Revision, ShardId};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_cluster::members::{Catalog, KeyspaceSettings};
use distribkv_env::metrics::Readings;
use distribkv_env::metrics::keyspaces::RateLimits;
use distribkv_env::{Env, Instant};
use futures_lite::future::or;

use super::Edge;
use super::keyspace_ports::Ports;
use crate::dispatch::Dispatcher;
use crate::keyspace::{Keyspace, Store};
use crate::limits::meter::Meter;
use crate::scope::Scope;
use crate::scope::binding::{Binding, Bindings, CLOSE_TIMEOUT, Choice, Selected};
use crate::scope::selection::Selection;
use crate::scope::served_keyspace::Tenant;

/// The pause before a port is bound again.
const BIND_RETRY_AFTER: Duration = Duration::from_millis(250);
/// How long an unknown name waits, because another node may have just created it.
const CATALOG_WAIT_MAX: Duration = Duration::from_millis(300);

pub(super) struct Tenants<E: Env, S: Store> {
    /// The keyspace `etcd`.
    default: Rc<Dispatcher<E, S>>,
    /// The created keyspaces that have had a connection on this core.
    created: RefCell<BTreeMap<ShardId, Rc<Dispatcher<E, S>>>>,
    bindings: Bindings,
    ports: Ports,
}

impl<E: Env, S: Store> Tenants<E, S> {
    pub(super) fn new(default: Rc<Dispatcher<E, S>>) -> Self {
        let ports = Ports::new(default.scope.limits().handshakes_max);
        Self { default, created: RefCell::default(), bindings: Bindings::default(), ports }
    }

    pub(super) fn drain(&self, deadline: Instant) {
        self.default.scope.served().drain.begin(deadline);
        self.bindings.drain(deadline);
        for created in self.created.borrow().values() {
            created.scope.served().drain.begin(deadline);
        }
    }

    /// `None`: the adopted catalog has no such keyspace that serves.
    pub(super) fn named(&self, name: &str) -> Option<Rc<Dispatcher<E, S>>> {
        let falls_back = || self.default.scope.store().planted().is(PlantedBug::SelectionFallsBack);
        self.open(name).or_else(|| (name == DEFAULT_NAME || falls_back()).then(|| Rc::clone(&self.default)))
    }

    fn open(&self, name: &str) -> Option<Rc<Dispatcher<E, S>>> {
        let default = &self.default.scope;
        let (env, catalog) = (default.env(), default.store().catalog());
        let keyspace = catalog.keyspaces().named(name)?;
        let group = keyspace.served_group()?;
        let start = keyspace.group.as_ref()?.start;
        let open = || {
            let handle = Keyspace::of_group(env.clone(), default.store().clone(), group, Planted::NONE);
            handle.set_start(Revision(start));
            let tenant = Tenant { id: keyspace.id, name: name.into(), meter: Meter::new(env.clone()) };
            let scope = default.sibling(tenant, handle);
            configure(&scope, &keyspace.settings);
            self.default.sibling(scope)
        };
        Some(Rc::clone(self.created.borrow_mut().entry(group).or_insert_with(open)))
    }

    /// The services for a new connection, or the reason to refuse it.
    pub(super) async fn selected(&self, selection: Selection) -> Result<Rc<Dispatcher<E, S>>, String> {
        let (env, store) = (self.default.scope.env(), self.default.scope.store());
        let until = env.now() + CATALOG_WAIT_MAX;
        loop {
            let (seen, catalog) = (store.health_version(), store.catalog());
            let (name, by) = selection.name(&catalog)?;
            if let Some(found) = self.named(name) {
                let (group, doubt) = (created_group(&found.scope), selection.doubt(&found.scope));
                let selected = Selected { name: name.into(), group, by, doubt };
                return Ok(self.bind(&found, Binding::new(selection, selected, &catalog)));
            }
            if env.now() >= until {
                return Err(match catalog.keyspaces().named(name) {
                    Some(keyspace) => format!("keyspace {name} is {}", keyspace.state_name()),
                    None => format!("there is no keyspace {name}"),
                });
            }
            or(async { _ = store.health_changed(seen).await }, env.sleep(until.since(env.now()))).await;
        }
    }

    /// The services for a connection of another core. `None`: this core has another catalog, or shuts down.
    pub(super) fn chosen(&self, Choice(bound): Choice) -> Option<Rc<Dispatcher<E, S>>> {
        let chosen = match bound {
            None => Rc::clone(&self.default),
            Some((selection, selected, revision)) => {
                let catalog = self.default.scope.store().catalog();
                let found = self.named(&selected.name)?;
                if catalog.revision != revision || created_group(&found.scope) != selected.group {
                    return None;
                }
                self.bind(&found, Binding::new(selection, selected, &catalog))
            }
        };
        chosen.scope.settle_selection();
        chosen.scope.closing().deadline().is_none().then_some(chosen)
    }

    fn bind(&self, found: &Dispatcher<E, S>, binding: Binding) -> Rc<Dispatcher<E, S>> {
        let binding = Rc::new(binding);
        self.bindings.add(&binding);
        found.with_scope(found.scope.bound(binding))
    }

    /// Follows the catalog until the core shuts down. `edge` serves the ports of the keyspaces.
    pub(super) async fn follow(&self, edge: &Edge<E, S>) {
        let (store, env) = (edge.scope().store(), edge.scope().env());
        let (mut followed, mut retry_at) = (None::<Arc<Catalog>>, None);
        while self.default.scope.closing().deadline().is_none() {
            let (seen, catalog) = (store.health_version(), store.catalog());
            let is_new = followed.as_ref().map_or(catalog.is_activated(), |it| it.is_replaced_by(&catalog));
            if is_new || retry_at.is_some_and(|at| at <= env.now()) {
                followed = Some(Arc::clone(&catalog));
                let keyspaces = catalog.keyspaces().all().len();
                edge.scope().memory().node_memory.keyspaces().store(keyspaces, Ordering::Relaxed);
                self.adopt(&catalog, env.now());
                self.bindings.follow(&catalog, env);
                let are_bound = self.ports.follow(edge, &catalog);
                retry_at = (!are_bound).then(|| env.now() + BIND_RETRY_AFTER);
            }
            let changed = async { _ = store.health_changed(seen).await };
            match retry_at {
                Some(at) => or(changed, env.sleep(at.since(env.now()))).await,
                None => changed.await,
            }
        }
    }

    /// Updates the settings, and closes the connections to groups that no longer serve.
    fn adopt(&self, catalog: &Catalog, now: Instant) {
        self.created.borrow_mut().retain(|group, created| {
            let listed = created.scope.tenant().and_then(|tenant| catalog.keyspaces().named(&tenant.name));
            let listed = listed.filter(|keyspace| keyspace.served_group() == Some(*group));
            match listed {
                Some(keyspace) => configure(&created.scope, &keyspace.settings),
                None => created.scope.served().drain.begin(now + CLOSE_TIMEOUT),
            }
            listed.is_some()
        });
    }

    pub(super) fn measure(&self, readings: &mut Readings) {
        let default = &self.default.scope;
        for keyspace in default.store().catalog().keyspaces().all() {
            let Some(group) = keyspace.served_group() else { continue };
            let created = self.created.borrow().get(&group).cloned();
            if created.is_none() && !default.store().is_core_of(group) {
                continue;
            }
            let own = readings.keyspaces.entry(keyspace.name.clone()).or_default();
            own.quota_bytes =
                keyspace.settings.quota_bytes.or(default.options().etcd.quota_bytes).unwrap_or(0);
            own.limits = limits_of(&keyspace.settings);
            self.ports.measure(keyspace.id, default.keyspace_ports().borrow().offset, own);
            if let Some(created) = created {
                own.watchers = created.watches().watchers() as u64;
                own.work = created.scope.tenant().map(|it| *it.meter.work.borrow()).unwrap_or_default();
                own.connections = created.scope.served().connections.count() as u64;
            }
        }
    }
}

/// `None`: the keyspace is `etcd`.
fn created_group<E: Env, S: Store>(scope: &Scope<E, S>) -> Option<ShardId> {
    scope.tenant().map(|_| scope.keyspace().group())
}

fn configure<E: Env, S: Store>(scope: &Scope<E, S>, settings: &KeyspaceSettings) {
    scope.served().quota_bytes.set(settings.quota_bytes);
    if let Some(tenant) = scope.tenant() {
        tenant.meter.set_limits(&scope.memory().rate_limiters, tenant.id, limits_of(settings));
    }
}

fn limits_of(settings: &KeyspaceSettings) -> RateLimits {
    RateLimits { calls: settings.calls_per_second, bytes: settings.bytes_per_second }
}
