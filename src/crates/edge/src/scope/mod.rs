//! The state of a core, as the calls of one connection see it.
//!
//! | module | content |
//! |---|---|
//! | `options`, [`port`] | the settings of an edge; those of its listeners |
//! | `memory` | the settings and pools that follow from the node's memory |
//! | `served_keyspace` | the state that all services share for one keyspace |
//! | `selection`, `binding` | how a connection names its keyspace; how it loses it |
//! | `freshness` | the read of the policy and the catalog that precedes a check |
//! | `recent_plan` | the plan of the moves, for scrapes and the status page |
//! | `placement_view` | holders and moves, for operators |
//! | `counters`, `refusals` | the statistics of calls; the log of refused clients |
//! | [`source`], `drain` | the interface to the other cores and nodes; the shutdown of a core |
//!
//! Invariant: a `Scope` has one keyspace. No service names another one.

pub(crate) mod binding;
pub(crate) mod counters;
pub(crate) mod drain;
mod freshness;
pub(crate) mod memory;
pub(crate) mod options;
pub(crate) mod placement_view;
mod placement_warnings;
pub mod port;
pub(crate) mod recent_plan;
mod refusals;
pub(crate) mod selection;
pub(crate) mod served_keyspace;
pub mod source;

use std::borrow::Cow;
use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distribkv_client::tls::NodeTls;
use distribkv_client::wire::v1::Reason;
use distribkv_cluster::members::Catalog;
use distribkv_env::metrics::{Metric, Readings};
use distribkv_env::{Env, Instant};
use distribkv_state::kv;

use crate::access::audit::{Auditor, Limiter};
use crate::access::{Access, Caller, NodeAccess};
use crate::grpc::Status;
use crate::keyspace::{Keyspace, Store};
use crate::limits::EdgeLimits;
use crate::limits::budget::{Budget, CoreBudget, TaskMemory};
use crate::limits::pool::{Allocation, Holder, Pool};
use crate::scope::memory::ClientMemory;
use binding::{Binding, Choice};
use counters::CallCounters;
use drain::Drain;
pub(crate) use freshness::{
    PolicyWait, admit_late, authorize, first_freshness, read_with_check, wait_for_policy,
};
use options::EdgeOptions;
use port::KeyspacePorts;
use recent_plan::{LazyPlan, RecentPlan};
use refusals::Refusals;
use selection::Doubt;
use served_keyspace::{ServedKeyspace, Tenant};
use source::Gatherer;

/// The parts that all services need: those of the core, and the keyspace of one connection. It leads to no
/// service and to no connection. Cloning is cheap: it is a handle.
#[derive(Clone)]
pub(crate) struct Scope<E: Env, S: Store> {
    core: Rc<Core<E, S>>,
    served: Rc<ServedKeyspace<E, S>>,
    /// `None`: the connection has selected nothing, or the handle belongs to no connection.
    binding: Option<Rc<Binding>>,
}

struct Core<E, S> {
    env: E,
    store: S,
    options: EdgeOptions,
    memory: ClientMemory,
    tls: RefCell<NodeTls>,
    keyspace_ports: RefCell<KeyspacePorts>,
    counters: Rc<CallCounters>,
    refusals: Refusals,
    audit: Rc<Limiter>,
    waiters: freshness::Waiters,
    gatherer: Gatherer,
    recent_plan: RecentPlan,
}

impl<E: Env, S: Store> Scope<E, S> {
    /// The scope of the keyspace `etcd`, whose connections also carry the native API.
    pub(crate) fn new(
        env: E,
        store: S,
        options: EdgeOptions,
        access: Arc<NodeAccess>,
        memory: ClientMemory,
    ) -> Self {
        let handle = Keyspace::new(env.clone(), store.clone());
        handle.set_delete_memory(options.etcd.delete_bytes_max());
        let budget = CoreBudget::of_node(options.limits.core_bytes_max, &memory.node_memory);
        let served = ServedKeyspace::new(None, handle, Access::new(access, None), budget);
        let counters = CallCounters::of_env(env.clone());
        let (tls, keyspace_ports, refusals, audit, waiters, gatherer) = Default::default();
        let core = Core {
            env,
            store,
            options,
            memory,
            tls,
            keyspace_ports,
            counters,
            refusals,
            audit,
            waiters,
            gatherer,
            recent_plan: RecentPlan::default(),
        };
        Self { core: Rc::new(core), served: Rc::new(served), binding: None }
    }

    /// The scope of a created keyspace on the same core.
    pub(crate) fn sibling(&self, tenant: Tenant, handle: Keyspace<E, S>) -> Self {
        handle.set_delete_memory(self.options().etcd.delete_bytes_max());
        let (access, budget) = (self.access().sibling(tenant.id), self.served.budget.of_keyspace());
        let served = Rc::new(ServedKeyspace::new(Some(tenant), handle, access, budget));
        if let Some(deadline) = self.served.drain.deadline() {
            served.drain.begin(deadline);
        }
        Self { core: Rc::clone(&self.core), served, binding: None }
    }

    /// The scope of one connection that has selected this keyspace.
    pub(crate) fn bound(&self, binding: Rc<Binding>) -> Self {
        if let Some(deadline) = self.closing().deadline() {
            binding.closing.begin(deadline);
        }
        Self { binding: Some(binding), ..self.clone() }
    }

    /// Boxes the future of a service that needs [`Store::HAS_DATA`]. For any other store, the compiler
    /// generates no code for it. A condition in an async function cannot do that, because the code behind
    /// each `await` stays reachable.
    pub(crate) fn data_service<'a, F: Future + 'a>(
        &self,
        start: impl FnOnce() -> F,
    ) -> Pin<Box<dyn Future<Output = F::Output> + 'a>> {
        assert!(S::HAS_DATA, "a store without data offers {:?}", self.options().services);
        Box::pin(start())
    }

    pub(crate) fn env(&self) -> &E {
        &self.core.env
    }

    pub(crate) fn store(&self) -> &S {
        &self.core.store
    }

    pub(crate) fn options(&self) -> &EdgeOptions {
        &self.core.options
    }

    pub(crate) fn limits(&self) -> &EdgeLimits {
        &self.core.options.limits
    }

    pub(crate) fn kv_limits(&self) -> &kv::Limits {
        &self.core.options.kv_limits
    }

    pub(crate) fn memory(&self) -> &ClientMemory {
        &self.core.memory
    }

    pub(crate) fn tls(&self) -> &RefCell<NodeTls> {
        &self.core.tls
    }

    pub(crate) fn keyspace_ports(&self) -> &RefCell<KeyspacePorts> {
        &self.core.keyspace_ports
    }

    pub(crate) fn counters(&self) -> &Rc<CallCounters> {
        &self.core.counters
    }

    pub(crate) fn refusals(&self) -> &Refusals {
        &self.core.refusals
    }

    pub(crate) fn gatherer(&self) -> &Gatherer {
        &self.core.gatherer
    }

    /// `None` without placement.
    pub(crate) fn recent_plan(&self) -> Option<Arc<LazyPlan>> {
        let catalog = self.store().catalog();
        catalog.placement()?;
        Some(self.core.recent_plan.get(catalog, self.store(), self.env().now()))
    }

    /// The computed plan of a committed catalog.
    pub(crate) async fn plan_of(&self, catalog: Arc<distribkv_cluster::members::Catalog>) -> Arc<LazyPlan> {
        let recent = self.core.recent_plan.get(catalog, self.store(), self.env().now());
        if recent.is_pending() {
            let shared = Arc::clone(&recent);
            self.env().offload(move || _ = shared.plan()).await;
        }
        recent
    }

    pub(crate) fn served(&self) -> &ServedKeyspace<E, S> {
        &self.served
    }

    pub(crate) fn keyspace(&self) -> &Keyspace<E, S> {
        &self.served.handle
    }

    pub(crate) fn access(&self) -> &Access {
        &self.served.access
    }

    /// `None`: the keyspace is `etcd`.
    pub(crate) fn tenant(&self) -> Option<&Tenant> {
        self.served.tenant.as_ref()
    }

    pub(crate) fn quota_bytes(&self) -> Option<u64> {
        self.served.quota_bytes.get().or(self.options().etcd.quota_bytes)
    }

    pub(crate) fn auditor(&self) -> Auditor<'_, E> {
        let keyspace = self.tenant().map(|tenant| &*tenant.name);
        Auditor { env: self.env(), limiter: &self.core.audit, access: &self.served.access, keyspace }
    }

    /// The deadline of a call: the client's, or else the default.
    pub(crate) fn deadline(&self, requested: Option<Instant>) -> Instant {
        requested.unwrap_or_else(|| self.env().now() + self.limits().deadline_default)
    }

    /// An empty allocation for a call on the connection with this budget.
    pub(crate) fn allocation(&self, pool: &Pool, budget: &Budget, caller: &Caller) -> Allocation {
        let mut client = Holder::Host(caller.client().address);
        let checked = self.access().check(caller, |rights| {
            client = Holder::User(rights.name().into());
            Ok(())
        });
        // With access control on, all callers without a login share one part, however many hosts they have.
        if checked.is_err() {
            client = Holder::Host(None);
        } else if let Some(tenant) = self.tenant() {
            client = Holder::Keyspace(tenant.id);
        }
        pool.open(budget.connection_id(), client)
    }

    /// An empty allocation in the pool of long-lived calls and watchers.
    pub(crate) fn long_call_memory(&self, budget: &Budget, caller: &Caller) -> Allocation {
        self.allocation(&self.memory().long_calls, budget, caller)
    }

    /// Counts the task of a call before it is spawned. `None`: there is no memory for it.
    #[inline]
    pub(crate) fn try_start_task(&self, budget: &Budget, caller: &Caller) -> Option<TaskMemory> {
        budget.try_start_task(|| self.allocation(&self.memory().tasks, budget, caller))
    }

    /// Counts a refused client, and logs the reason if a log line is due.
    pub(crate) fn log_refusal(&self, reason: impl Into<Cow<'static, str>>) {
        self.core.refusals.log(reason.into(), self.env().now());
    }

    /// Counts and logs the answer to a write that is dropped, because the budget is overdrawn.
    pub(crate) fn log_dropped_answer(&self) {
        self.log_refusal("too many unread answers: long answers to writes are dropped");
    }

    /// Logs a failure if a limit of this node is its cause.
    pub(crate) fn log_if_overloaded(&self, status: &Status) {
        if status.error().reason() == Reason::Overloaded {
            self.log_refusal(status.error().message.clone());
        }
    }

    /// Begins when the core shuts down, or this connection loses its keyspace.
    pub(crate) fn closing(&self) -> &Drain {
        self.binding.as_ref().map_or(&self.served.drain, |binding| &binding.closing)
    }

    /// The keyspace of this connection, for another core. `None`: it is in doubt, or lost.
    pub(crate) fn choice(&self) -> Option<Choice> {
        let is_firm = self.unsettled_doubt() == Doubt::None && !self.is_selection_outdated();
        let bound =
            self.binding.as_ref().map(|it| (it.selection.clone(), it.selected.clone(), it.compared.get()));
        is_firm.then_some(Choice(bound))
    }

    /// Whether a catalog that the node lacks could change the keyspace of this connection.
    pub(crate) fn depends_on_catalog(&self) -> bool {
        self.binding.as_ref().is_some_and(|binding| binding.selected.doubt != Doubt::None)
    }

    /// The doubt about this connection's keyspace, until [`Self::settle_selection`].
    fn unsettled_doubt(&self) -> Doubt {
        self.binding.as_ref().filter(|it| !it.is_settled.get()).map_or(Doubt::None, |it| it.selected.doubt)
    }

    pub(crate) fn settle_selection(&self) {
        if let Some(binding) = &self.binding {
            binding.is_settled.set(true);
        }
    }

    /// Compares the selection with a committed catalog, which the node may not have adopted yet.
    pub(crate) fn compare_selection(&self, catalog: &Catalog) {
        if let Some(binding) = &self.binding {
            binding.compare(catalog, self.env());
        }
    }

    /// Whether the port or the name of this connection is known not to mean its keyspace any more.
    pub(crate) fn is_selection_outdated(&self) -> bool {
        let Some(binding) = &self.binding else { return false };
        binding.compare(&self.store().catalog(), self.env());
        binding.is_outdated.get()
    }

    /// Adds the metrics of the core and of this keyspace to a scrape.
    pub(crate) fn measure(&self, readings: &mut Readings) {
        let Core { counters, refusals, audit, tls, .. } = &*self.core;
        counters.measure(readings);
        self.keyspace().measure(readings);
        let policy = self.access().node().policy();
        readings.add(Metric::EtcdAuthRevision, &[], policy.map_or(0, |stored| stored.policy.revision));
        readings.add(Metric::AccessControlOff, &[], self.access().is_off().into());
        readings.add(Metric::Insecure, &[], (!self.access().node().exposure().opt_outs.is_empty()).into());
        readings.add(Metric::Refusals, &[], refusals.total());
        readings.add(Metric::AuditSuppressed, &[], audit.suppressed());
        readings.add(Metric::FullConnections, &[], refusals.full_connections());
        readings.add(Metric::InFlightBytes, &[], self.served.budget.reserved() as u64);
        for expiry in tls.borrow().expiries() {
            let not_after = Duration::from_secs(expiry.not_after);
            readings.add_time(Metric::CertificateExpiry, &[expiry.setting], not_after);
        }
    }
}
