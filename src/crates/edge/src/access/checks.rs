//! The checks of one core, against its cached reference to the node's policy.

use std::cell::{Ref, RefCell};
use std::sync::Arc;

use distribkv_base::ids::SessionId;
use distribkv_base::planted::PlantedBug;
use distribkv_shard::route::call::{Consistency, Request};
use distribkv_state::auth::{Denied, Policy, ROOT, Rights};
use distribkv_state::kv::{Command, RequestId};
use futures_lite::future::or;
use tokio::sync::watch;

use super::caller::Caller;
use super::error::AccessError;
use super::methods::{Freshness, Requirement};
use super::node::{NodeAccess, NodePolicy, Stored};
use crate::grpc::{EtcdMethod, Method};

/// Access control of one keyspace on one core.
pub(crate) struct Access {
    /// The id of the created keyspace. `None`: it is `etcd`.
    keyspace: Option<u64>,
    node: Arc<NodeAccess>,
    updates: RefCell<watch::Receiver<NodePolicy>>,
    cached: RefCell<NodePolicy>,
}

impl Access {
    pub(crate) fn new(node: Arc<NodeAccess>, keyspace: Option<u64>) -> Self {
        let mut updates = node.subscribe();
        updates.mark_changed();
        Self { keyspace, node, updates: RefCell::new(updates), cached: RefCell::new(NodePolicy::Loading) }
    }

    /// The checks of a created keyspace.
    pub(crate) fn sibling(&self, keyspace: u64) -> Self {
        Self::new(Arc::clone(&self.node), Some(keyspace))
    }

    pub(crate) fn keyspace(&self) -> Option<u64> {
        self.keyspace
    }

    /// The part of the cluster's policy that the calls to this keyspace are checked against.
    pub(crate) fn enforced(&self, policy: &Arc<Policy>) -> Arc<Policy> {
        match self.keyspace {
            Some(_) if self.node.planted().is(PlantedBug::ForeignTokenAccepted) => Arc::clone(policy),
            Some(keyspace) => self.node.accounts().enforced_in(policy, keyspace),
            None => Arc::clone(policy),
        }
    }

    pub(crate) fn node(&self) -> &NodeAccess {
        &self.node
    }

    /// Whether every request of this caller is permitted without a wait and without a check.
    #[inline]
    pub(crate) fn is_off_for(&self, caller: &Caller) -> bool {
        self.node.is_off() && !caller.is_stranger()
    }

    /// Whether a check needs no wait for the policy.
    #[inline]
    pub(crate) fn is_off(&self) -> bool {
        self.node.is_off()
    }

    pub(crate) fn is_known(&self) -> bool {
        matches!(*self.node_policy(), NodePolicy::Known(_))
    }

    /// Whether this is the name of a user of the keyspace, or of an operator.
    pub(crate) fn has_user(&self, name: &str) -> bool {
        matches!(&*self.node_policy(), NodePolicy::Known(stored) if stored.policy.users.contains_key(name))
    }

    /// The freshness for the check of a read. A stale read waits only if the node would refuse it.
    pub(crate) fn freshness_of_read(
        &self,
        caller: &Caller,
        consistency: Consistency,
        requirement: impl FnOnce(Rights<'_>) -> Result<(), Denied>,
    ) -> Freshness {
        match consistency {
            Consistency::Linearizable => Freshness::Confirmed,
            Consistency::Stale if self.check(caller, requirement).is_ok() => Freshness::Local,
            Consistency::Stale => Freshness::Preferred,
        }
    }

    /// Whether a read may [run beside its check](crate::scope::read_with_check). A caller without the
    /// permission causes no work.
    pub(crate) fn may_read_early(
        &self,
        caller: &Caller,
        consistency: Consistency,
        requirement: impl FnOnce(Rights<'_>) -> Result<(), Denied>,
    ) -> bool {
        consistency == Consistency::Linearizable && self.check(caller, requirement).is_ok()
    }

    /// The freshness for [`check_request`].
    pub(crate) fn freshness_of(&self, caller: &Caller, request: &Request) -> Freshness {
        let Request::Query { query, consistency } = request else { return Freshness::Confirmed };
        self.freshness_of_read(caller, *consistency, |rights| rights.native_query(query))
    }

    /// Takes a lock only after a change.
    fn node_policy(&self) -> Ref<'_, NodePolicy> {
        let mut updates = self.updates.borrow_mut();
        if matches!(updates.has_changed(), Ok(true)) {
            let mut newest = updates.borrow_and_update().clone();
            if let NodePolicy::Known(stored) = &mut newest {
                stored.policy = self.enforced(&stored.policy);
            }
            self.cached.replace(newest);
        }
        self.cached.borrow()
    }

    /// Checks a requirement if access control is on, and else the origin.
    #[inline]
    pub(crate) fn check(
        &self,
        caller: &Caller,
        requirement: impl FnOnce(Rights<'_>) -> Result<(), Denied>,
    ) -> Result<(), AccessError> {
        if self.node.is_off() {
            return caller.check_origin();
        }
        match &*self.node_policy() {
            NodePolicy::Known(Stored { policy, .. }) => caller.check(policy, requirement),
            NodePolicy::Loading | NodePolicy::Missing => Err(AccessError::UnknownPolicy),
        }
    }

    /// Converts the id of a new session from the shard's to the user's, if access control is on.
    pub(crate) fn bind_session(&self, caller: &Caller, session: &mut SessionId) -> Result<(), AccessError> {
        self.check(caller, |rights| {
            *session = caller.session_key(rights).encrypt(*session);
            Ok(())
        })
    }

    /// Checks a new call before its request is read. With access control off, a token is ignored.
    #[inline]
    pub(crate) fn admit(&self, caller: &Caller, method: Method) -> Result<(), AccessError> {
        if self.is_off_for(caller) {
            return Ok(());
        }
        self.admit_by(caller, method)
    }

    /// Whether a new call may start without [`admit_late`](crate::scope::admit_late).
    #[inline]
    pub(crate) fn admits_at_once(&self, caller: &Caller, method: Method) -> bool {
        (self.is_off() || Freshness::of(method) != Freshness::Preferred) && self.admit(caller, method).is_ok()
    }

    fn admit_by(&self, caller: &Caller, method: Method) -> Result<(), AccessError> {
        let (node_policy, requirement) = (self.node_policy(), Requirement::of(method));
        match (&*node_policy, requirement) {
            (_, Requirement::Nothing) => Ok(()),
            _ if self.node.awaits_root() => Err(AccessError::UnknownPolicy),
            (NodePolicy::Known(_), Requirement::Policy) => Ok(()),
            // The scripts that set the password list the members without it.
            _ if matches!(method, Method::Etcd(EtcdMethod::MemberList))
                && self.node.expects_root()
                && self.keyspace.is_none()
                && !caller.is_stranger() =>
            {
                Ok(())
            }
            // Every policy permits this.
            (NodePolicy::Missing, Requirement::Status)
                if caller.client().common_name.as_deref() == Some(ROOT) =>
            {
                Ok(())
            }
            (NodePolicy::Loading | NodePolicy::Missing, _) => Err(AccessError::UnknownPolicy),
            (NodePolicy::Known(Stored { policy, .. }), _) => {
                caller.accept_token(policy, self.node.tokens())?;
                caller.check(policy, |rights| requirement.check(rights))
            }
        }
    }

    /// Counts a request within an open stream as a use of the stream's token.
    pub(crate) fn renew(&self, caller: &Caller) {
        caller.renew(self.node.tokens());
    }

    /// Waits for the first change of the policy after this call.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> + '_ {
        let mut updates = self.node.subscribe();
        async move { updates.changed().await.expect("the node, which holds the sender, is still borrowed") }
    }

    /// Waits until the caller does not meet a requirement, for calls that last long. It checks at every poll,
    /// so work that is polled after it never runs without the permission.
    pub(crate) async fn revoked(
        &self,
        caller: &Caller,
        requirement: impl Fn(Rights<'_>) -> Result<(), Denied>,
    ) -> AccessError {
        loop {
            let changed = async {
                self.changed().await;
                None
            };
            let checked = std::future::poll_fn(|_| match self.check(caller, &requirement) {
                Ok(()) => std::task::Poll::Pending,
                Err(error) => std::task::Poll::Ready(Some(error)),
            });
            if let Some(error) = or(changed, checked).await {
                return error;
            }
        }
    }
}

/// Checks a request of the native API, and converts its session id from the user's to the shard's.
#[inline]
pub(crate) fn check_request(
    caller: &Caller,
    rights: Rights<'_>,
    request: &mut Request,
) -> Result<(), Denied> {
    match request {
        Request::Query { query, .. } => rights.native_query(query),
        Request::Command(command) => {
            if let Command::Write { id: Some(RequestId { session, .. }), .. }
            | Command::Batch { id: Some(RequestId { session, .. }), .. }
            | Command::KeepAlive { session, .. }
            | Command::CloseSession { session } = command
            {
                *session = caller.session_key(rights).decrypt(*session);
            }
            rights.native_command(command)
        }
        _ => rights.root(),
    }
}
