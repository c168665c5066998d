//! Changes of the access policy, and calls that must obey them. Both go through the product's edge.
//!
//! An administrator turns access control on and off, and grants and revokes the only role of a user, one
//! change at a time. A change is settled when it is acknowledged, or when a linearizable read shows it. The
//! user sends writes and linearizable reads of both APIs to all nodes.
//!
//! Check: a call that runs entirely under one settled policy is served only if that policy permits it, and
//! denied only if it does not.

mod sessions;

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_client::wire::{authpb, etcdserverpb as etcd, v1};
use distribkv_cluster::members::{Member, MemberState};
use distribkv_state::auth::ROOT;
use futures_lite::future::or;
use prost::Message as _;

use crate::cluster::{Cluster, EdgeCore};
use crate::edges::{Edges, FAILED_PRECONDITION, Outcome, Request, UNKNOWN};
use crate::executor::{Process, WorldHandle};
use crate::marks::Mark;
use crate::random::Random;
use crate::tenants::NAMES;

/// The node id of the clients' process.
const CLIENTS: NodeId = NodeId(3000);
pub(crate) const USER: &str = "app";
const PIPELINE: &str = "/distribkv.v1.KV/Pipeline";
pub(crate) const PERMISSION_DENIED: i32 = 7;

/// The part of the policy that changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Policy {
    is_enabled: bool,
    has_role: bool,
}

/// The running administrator and user.
#[derive(Clone)]
pub struct AccessWorkload(Rc<Context>);

struct Context {
    world: WorldHandle,
    process: Process,
    cluster: Cluster,
    edges: Rc<Edges>,
    random: RefCell<Random>,
    /// The number of changes that have begun.
    changes: Cell<u64>,
    /// The same for the changes that turn access control on or off.
    switches: Cell<u64>,
    /// `None` during a change.
    settled: Cell<Option<Policy>>,
    checked: Cell<usize>,
    violation: RefCell<Option<String>>,
    is_stopping: Cell<bool>,
    is_done: Cell<bool>,
}

impl AccessWorkload {
    /// Starts the clients.
    #[must_use]
    pub fn start(world: &WorldHandle, cluster: &Cluster, edges: &Rc<Edges>) -> Self {
        let context = Rc::new(Context {
            world: world.clone(),
            process: world.start(CLIENTS),
            cluster: cluster.clone(),
            edges: Rc::clone(edges),
            random: RefCell::new(world.random(0x6163_6365_7373_0000)),
            changes: Cell::new(0),
            switches: Cell::new(0),
            settled: Cell::new(Some(Policy::default())),
            checked: Cell::new(0),
            violation: RefCell::new(None),
            is_stopping: Cell::new(false),
            is_done: Cell::new(false),
        });
        world.spawn(context.process, Rc::clone(&context).administer());
        if edges.has_sessions() {
            for number in 0..sessions::CLIENTS {
                world.spawn(context.process, sessions::run(Rc::clone(&context), number));
            }
        }
        let user = Rc::clone(&context);
        world.spawn(context.process, async move {
            while !user.is_done.get() {
                user.pause(10).await;
                user.edges.start_missing();
                if user.draw(20) == 0 {
                    user.spawn_probe(user.any_core());
                }
            }
        });
        Self(context)
    }

    /// Lets the administrator complete the current change, and then call every core.
    pub fn stop(&self) {
        self.0.is_stopping.set(true);
    }

    /// Whether every core has served or denied a call under the last policy.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.0.is_done.get()
    }

    /// The number of the settled change, if its policy denies the user.
    pub(crate) fn denial(&self) -> Option<u64> {
        let denies = self.0.settled.get() == Some(Policy { is_enabled: true, has_role: false });
        denies.then(|| self.0.changes.get())
    }

    /// The number of checked calls.
    #[must_use]
    pub fn operations(&self) -> usize {
        self.0.checked.get()
    }

    /// Checks the calls so far.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(&self) -> Result<(), String> {
        self.0.violation.borrow().clone().map_or(Ok(()), Err)
    }
}

impl Context {
    async fn administer(self: Rc<Self>) {
        let options = Some(authpb::UserAddOptions { no_password: true });
        for name in [ROOT, USER] {
            let user = etcd::AuthUserAddRequest { name: name.into(), options, ..Default::default() };
            self.set_up(|| Request::new(ROOT, "/etcdserverpb.Auth/UserAdd", &user)).await;
        }
        self.set_up(|| grant(ROOT)).await;
        let mut policy = Policy::default();
        while !self.is_stopping.get() {
            let mut next = policy;
            // Most of the time, access control is on. Sessions need more switches.
            let disabling = if self.edges.has_sessions() { 3 } else { 1 };
            match self.draw(6) < if policy.is_enabled { disabling } else { 5 } {
                true => next.is_enabled ^= true,
                false => next.has_role ^= true,
            }
            self.change(policy, next).await;
            self.cluster.marks().set_if(Mark::AccessDisabled, policy.is_enabled && !next.is_enabled);
            policy = next;
            self.pause(400).await;
        }
        for at in self.cores() {
            while self.cluster.nodes().contains(&at.node) && !self.probe(at).await {
                self.pause(100).await;
            }
        }
        self.is_done.set(true);
    }

    /// Repeats a request until it succeeds, or an earlier attempt has.
    async fn set_up(&self, request: impl Fn() -> Request) {
        while !matches!(self.call(self.any_core(), request()).await, Ok(_) | Err(FAILED_PRECONDITION)) {
            self.pause(100).await;
        }
    }

    /// Returns when the change is settled, and no attempt is left that could repeat it after the next one.
    async fn change(self: &Rc<Self>, old: Policy, new: Policy) {
        self.changes.set(self.changes.get() + 1);
        self.switches.update(|count| count + u64::from(old.is_enabled != new.is_enabled));
        self.settled.set(None);
        while self.settled.get().is_none() {
            self.cores().into_iter().for_each(|at| self.spawn_probe(at));
            if new.is_enabled && !old.is_enabled {
                self.spawn_unrelated_change();
                self.cluster.marks().set_if(Mark::EnablingBesideRemovedNode, self.has_linked_removed_node());
            }
            let request = match (new.is_enabled, new.has_role) {
                (true, _) if !old.is_enabled => Request::new(ROOT, "/etcdserverpb.Auth/AuthEnable", &()),
                (false, _) if old.is_enabled => Request::new(ROOT, "/etcdserverpb.Auth/AuthDisable", &()),
                (_, true) => grant(USER),
                (_, false) => {
                    let revoke = etcd::AuthUserRevokeRoleRequest { name: USER.into(), role: ROOT.into() };
                    Request::new(ROOT, "/etcdserverpb.Auth/UserRevokeRole", &revoke)
                }
            };
            let observe = async {
                let mut pause_ms = 10;
                while !self.is_visible(old, new).await {
                    self.pause(pause_ms).await;
                    pause_ms = (2 * pause_ms).min(200);
                }
                self.settle(new);
                pending().await
            };
            if or(self.call(self.any_core(), request), observe).await.is_ok()
                || self.is_visible(old, new).await
            {
                self.settle(new);
            }
            self.pause(100).await;
        }
    }

    fn has_linked_removed_node(&self) -> bool {
        let is_linked =
            |member: &Member| member.state == MemberState::Removed && self.cluster.is_up(member.id);
        self.cluster.catalog().is_some_and(|catalog| catalog.members.iter().any(is_linked))
    }

    /// Whether a linearizable read shows a change.
    async fn is_visible(&self, old: Policy, new: Policy) -> bool {
        if old.is_enabled != new.is_enabled {
            let answer =
                self.call(self.any_core(), Request::new(ROOT, "/etcdserverpb.Auth/AuthStatus", &())).await;
            let status = answer.ok().and_then(|answer| etcd::AuthStatusResponse::decode(answer).ok());
            return status.is_some_and(|status| status.enabled == new.is_enabled);
        }
        let get = etcd::AuthUserGetRequest { name: USER.into() };
        let answer = self.call(self.any_core(), Request::new(ROOT, "/etcdserverpb.Auth/UserGet", &get)).await;
        let user = answer.ok().and_then(|answer| etcd::AuthUserGetResponse::decode(answer).ok());
        user.is_some_and(|user| user.roles.is_empty() != new.has_role)
    }

    fn settle(self: &Rc<Self>, policy: Policy) {
        if self.settled.replace(Some(policy)).is_none() {
            self.world.record("policy", &[policy.is_enabled.into(), policy.has_role.into()]);
            self.cores().into_iter().for_each(|at| self.spawn_probe(at));
        }
    }

    /// Adds a role soon, which may happen between the two steps of enabling.
    fn spawn_unrelated_change(self: &Rc<Self>) {
        let (context, role) =
            (Rc::clone(self), etcd::AuthRoleAddRequest { name: self.draw(1000).to_string() });
        self.world.spawn(self.process, async move {
            context.pause(300).await;
            drop(
                context
                    .call(context.any_core(), Request::new(ROOT, "/etcdserverpb.Auth/RoleAdd", &role))
                    .await,
            );
        });
    }

    fn spawn_probe(self: &Rc<Self>, at: EdgeCore) {
        let context = Rc::clone(self);
        self.world.spawn(self.process, async move {
            context.probe(at).await;
        });
    }

    /// Makes a call as the user. Returns whether its result could be checked.
    async fn probe(&self, at: EdgeCore) -> bool {
        let (changes, settled, request) = (self.changes.get(), self.settled.get(), self.guarded_request());
        let (path, marks) = (request.path, self.cluster.marks());
        if let Some(Policy { is_enabled: true, has_role }) = settled
            && self.edges.has_role(at.node, USER) == Some(!has_role)
        {
            marks.set(Mark::RoleChangeMissed);
            let is_selected = request.keyspace == NAMES[0] && self.cluster.serves_keyspace(at.node, NAMES[0]);
            marks.set_if(Mark::NewOperatorMissed, has_role && is_selected);
        }
        let outcome = self.call(at, request).await;
        let is_served = match if path == PIPELINE { outcome.and_then(operation_outcome) } else { outcome } {
            Ok(_) => true,
            Err(PERMISSION_DENIED) => false,
            Err(_) => return false,
        };
        let Some(policy) = settled.filter(|_| changes == self.changes.get()) else { return false };
        self.checked.set(self.checked.get() + 1);
        marks.set_if(if is_served { Mark::CallPermitted } else { Mark::CallDenied }, policy.is_enabled);
        if is_served != (!policy.is_enabled || policy.has_role) {
            let verb = if is_served { "served" } else { "denied" };
            let text = format!("node {} {verb} {path} after change {changes} to {policy:?}", at.node);
            self.violation.borrow_mut().get_or_insert(text);
        }
        true
    }

    /// A random write or linearizable read.
    fn guarded_request(&self) -> Request {
        let key = || bytes::Bytes::from_static(b"guarded");
        let put = v1::PutRequest { key: key(), ..Default::default() };
        let etcd_put = etcd::PutRequest { key: key(), ..Default::default() };
        // With its role the user is an operator, who may use every keyspace.
        if self.edges.follows.keyspaces && self.draw(3) == 0 {
            let range = etcd::RangeRequest { key: key(), ..Default::default() };
            return Request { keyspace: NAMES[0], ..Request::new(USER, "/etcdserverpb.KV/Range", &range) };
        }
        match self.draw(8) {
            0 => Request::new(USER, "/distribkv.v1.KV/Put", &put),
            1 => Request::new(
                USER,
                "/distribkv.v1.KV/Get",
                &v1::GetRequest { key: key(), ..Default::default() },
            ),
            2 => {
                let scan = v1::ScanRequest { start: key(), limit: 1, keys_only: true, ..Default::default() };
                Request::new(USER, "/distribkv.v1.KV/Scan", &scan)
            }
            3 => {
                let operation = Some(v1::Operation { operation: Some(v1::operation::Operation::Put(put)) });
                Request::new(USER, PIPELINE, &v1::PipelineRequest { tag: 1, operation })
            }
            4 => Request::new(USER, "/etcdserverpb.KV/Put", &etcd_put),
            5 => Request::new(
                USER,
                "/etcdserverpb.KV/Range",
                &etcd::RangeRequest { key: key(), ..Default::default() },
            ),
            6 => {
                let success =
                    vec![etcd::RequestOp { request: Some(etcd::request_op::Request::RequestPut(etcd_put)) }];
                Request::new(
                    USER,
                    "/etcdserverpb.KV/Txn",
                    &etcd::TxnRequest { success, ..Default::default() },
                )
            }
            _ => Request::new(
                USER,
                "/etcdserverpb.Lease/LeaseGrant",
                &etcd::LeaseGrantRequest { ttl: 1, id: 0 },
            ),
        }
    }

    async fn call(&self, at: EdgeCore, request: Request) -> Outcome {
        self.edges.call(at, request).await.unwrap_or(Err(UNKNOWN))
    }

    /// The cores of the members, and of removed nodes that still run.
    fn cores(&self) -> Vec<EdgeCore> {
        let (members, mut nodes) = (self.cluster.nodes(), self.cluster.machines());
        nodes.retain(|node| members.contains(node) || self.cluster.is_up(*node));
        let cores_of =
            |node| (0..self.cluster.config().cores as usize).map(move |core| EdgeCore { node, core });
        nodes.into_iter().flat_map(cores_of).collect()
    }

    fn any_core(&self) -> EdgeCore {
        let cores = self.cores();
        cores[self.draw(cores.len())]
    }

    fn draw(&self, count: usize) -> usize {
        self.random.borrow_mut().index(count)
    }

    /// Sleeps for a random time.
    async fn pause(&self, ms_max: u64) {
        let pause = Duration::from_micros(self.random.borrow_mut().between(1, ms_max * 1000));
        self.world.sleep(self.process, pause).await;
    }
}

fn grant(user: &str) -> Request {
    let grant = etcd::AuthUserGrantRoleRequest { user: user.into(), role: ROOT.into() };
    Request::new(ROOT, "/etcdserverpb.Auth/UserGrantRole", &grant)
}

/// A Pipeline reports a refusal inside its answer.
fn operation_outcome(answer: bytes::Bytes) -> Outcome {
    match v1::PipelineResponse::decode(answer.clone()).map_err(|_| UNKNOWN)?.outcome {
        Some(v1::pipeline_response::Outcome::Error(error)) => Err(error.code),
        _ => Ok(answer),
    }
}
