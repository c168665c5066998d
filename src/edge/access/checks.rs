//! The checks of one core, against its cached reference to the node's policy.

use std::cell::{Ref, RefCell};
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;
use tokio::sync::watch;

use super::caller::Caller;
use super::error::AccessError;
use super::methods::Requirement;
use super::node::{Knowledge, NodeAccess, Stored};
use crate::auth::{Denied, Rights};
use crate::edge::method::Method;
use crate::env::{Env, Instant};
use crate::ids::SessionId;
use crate::kv::{Command, RequestId};
use crate::route::call::Request;

/// How long a call waits for a policy that has to come from the leader.
const MISSING_WAIT_MAX: Duration = Duration::from_millis(500);

/// Access control of one core.
pub(in crate::edge) struct Access {
    node: Arc<NodeAccess>,
    updates: RefCell<watch::Receiver<Knowledge>>,
    cached: RefCell<Knowledge>,
}

impl Access {
    pub(in crate::edge) fn new(node: Arc<NodeAccess>) -> Self {
        let mut updates = node.subscribe();
        let cached = updates.borrow_and_update().clone();
        Self { node, updates: RefCell::new(updates), cached: RefCell::new(cached) }
    }

    pub(in crate::edge) fn node(&self) -> &NodeAccess {
        &self.node
    }

    /// Takes a lock only after a change.
    fn knowledge(&self) -> Ref<'_, Knowledge> {
        let mut updates = self.updates.borrow_mut();
        if matches!(updates.has_changed(), Ok(true)) {
            self.cached.replace(updates.borrow_and_update().clone());
        }
        self.cached.borrow()
    }

    /// Checks a requirement, if access control is on.
    #[inline]
    pub(in crate::edge) fn check(
        &self,
        caller: &Caller,
        requirement: impl FnOnce(Rights<'_>) -> Result<(), Denied>,
    ) -> Result<(), AccessError> {
        if self.node.is_off() {
            return Ok(());
        }
        match &*self.knowledge() {
            Knowledge::Known(Stored { policy, .. }) => caller.check(policy, requirement),
            Knowledge::Loading | Knowledge::Missing => Err(AccessError::UnknownPolicy),
        }
    }

    /// Checks a request of the native API, and converts its session id from the user's to the shard's.
    #[inline]
    pub(in crate::edge) fn check_request(
        &self,
        caller: &Caller,
        request: &mut Request,
    ) -> Result<(), AccessError> {
        self.check(caller, |rights| match request {
            Request::Query { query, .. } => rights.native_query(query),
            Request::Command(command) => {
                if let Command::Write { id: Some(RequestId { session, .. }), .. }
                | Command::KeepAlive { session, .. }
                | Command::CloseSession { session } = command
                {
                    *session = caller.session_key(rights).decrypt(*session);
                }
                rights.native_command(command)
            }
            _ => rights.root(),
        })
    }

    /// Converts the id of a new session from the shard's to the user's, if access control is on.
    pub(in crate::edge) fn bind_session(
        &self,
        caller: &Caller,
        session: &mut SessionId,
    ) -> Result<(), AccessError> {
        self.check(caller, |rights| {
            *session = caller.session_key(rights).encrypt(*session);
            Ok(())
        })
    }

    /// Checks a new call before its request is read.
    ///
    /// With access control off, the etcd API refuses a token, as etcd does. The native API ignores it,
    /// because `authorization` may be meant for a proxy.
    #[inline]
    pub(in crate::edge) fn admit(&self, caller: &Caller, method: Method) -> Result<(), AccessError> {
        if self.node.is_off() && !(matches!(method, Method::Etcd(_)) && caller.has_token()) {
            return Ok(());
        }
        self.admit_by(caller, Requirement::of(method))
    }

    fn admit_by(&self, caller: &Caller, requirement: Requirement) -> Result<(), AccessError> {
        let knowledge = self.knowledge();
        match (&*knowledge, requirement) {
            (_, Requirement::Nothing)
            | (Knowledge::Missing, Requirement::Status)
            | (Knowledge::Known(_), Requirement::Policy) => Ok(()),
            (Knowledge::Loading | Knowledge::Missing, _) => Err(AccessError::UnknownPolicy),
            (Knowledge::Known(Stored { policy, .. }), _)
                if caller.has_token() && (!policy.is_enabled() || caller.is_expired()) =>
            {
                Err(AccessError::InvalidToken)
            }
            (Knowledge::Known(Stored { policy, .. }), _) => {
                caller.check(policy, |rights| requirement.check(rights))
            }
        }
    }

    /// Like [`Self::admit`], but waits for the policy of a node that has just started.
    pub(in crate::edge) async fn admit_when_known(
        &self,
        env: &impl Env,
        caller: &Caller,
        method: Method,
        mut deadline: Instant,
    ) -> Result<(), AccessError> {
        loop {
            let changed = self.changed();
            match self.admit(caller, method) {
                Err(AccessError::UnknownPolicy) if env.now() < deadline => {}
                admitted => return admitted,
            }
            if matches!(*self.knowledge(), Knowledge::Missing) {
                deadline = deadline.min(env.now() + MISSING_WAIT_MAX);
            }
            or(changed, env.sleep(deadline.since(env.now()))).await;
        }
    }

    /// Waits for the first change of the policy after this call.
    pub(in crate::edge) fn changed(&self) -> impl Future<Output = ()> + '_ {
        let mut updates = self.node.subscribe();
        async move { updates.changed().await.expect("the node, which holds the sender, is still borrowed") }
    }

    /// Waits until the caller does not meet a requirement, for calls that last long. It checks at every poll,
    /// so work that is polled after it never runs without the permission.
    pub(in crate::edge) async fn revoked(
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
