//! What all calls of the etcd API share: deadlines, headers, and the life of a unary call.

use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Revision, Term};
use distribkv_client::wire::etcdserverpb::ResponseHeader;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Consistency, FailureKind};
use distribkv_state::auth::{Denied, Rights};
use distribkv_state::mvcc::{Answer, Command, Pin, Query};
use futures_lite::future::or;
use prost::Message;

use super::convert::signed;
use super::{Service, auth_leases, kept_values};
use crate::access::etcd_error::{of_access, of_stream};
use crate::access::{Caller, Freshness};
use crate::call::{Answers, Messages, Reply, uploads};
use crate::grpc::{
    CallError, ElectionCall, EtcdMethod, Guarded, Method, RawMessage, Status, etcd_error as error, frame,
    guard,
};
use crate::keyspace::{KeyspaceError, Served, Store};
use crate::limits::budget::{Budget, Reservation};
use crate::members::{client_id, wait_for_client_ids};
use crate::scope::options::EtcdOptions;
use crate::scope::{Scope, wait_for_policy};

/// Election timeouts without a leader after which a stream with `hasleader` ends. It survives an election.
const LEADERLESS_TIMEOUTS_MAX: u32 = 3;

/// What the headers of a call ask for.
#[derive(Clone, Copy)]
pub(crate) struct Requires {
    /// Whether the client sent `hasleader`.
    pub(crate) leader: bool,
    pub(crate) root_login: bool,
    pub(crate) forwarding: bool,
}

/// One call of the etcd API.
pub(crate) struct Call<'a, E: Env, S: Store> {
    pub(crate) scope: &'a Scope<E, S>,
    pub(crate) service: &'a Rc<Service<E, S>>,
    /// The bytes in flight of its connection.
    pub(crate) budget: &'a Budget,
    pub(crate) method: EtcdMethod,
    /// The client's deadline, if set.
    pub(crate) deadline: Option<Instant>,
    pub(crate) requires: Requires,
    pub(crate) caller: Caller,
}

/// The encoded answer of a unary call.
pub(super) struct Response {
    /// The message with its prefix.
    pub(super) frame: Bytes,
    /// The memory of the frame, if it is reserved already.
    pub(super) reserved: Option<Reservation>,
}

impl Response {
    pub(super) fn of(message: &impl Message) -> Result<Self, Status> {
        Ok(Self { frame: encode(message)?, reserved: None })
    }
}

/// The result of a unary call.
pub(super) trait Finish {
    /// Sends it, and ends the call.
    async fn finish<E: Env, S: Store>(self, call: &Call<'_, E, S>, reply: Reply);
}

impl Finish for Response {
    async fn finish<E: Env, S: Store>(self, call: &Call<'_, E, S>, reply: Reply) {
        if let Some(blocked) = reply.finish(&self.frame)
            && let Some(_reserved) =
                self.reserved.or_else(|| blocked.reserve(call.scope, call.budget, &self.frame))
        {
            Box::pin(blocked.send(call.scope, call.due_late(), self.frame)).await;
        }
    }
}

/// Encodes a message with its prefix. Only protobuf's own limit applies.
pub(super) fn encode(message: &impl Message) -> Result<Bytes, Status> {
    frame::encode(message, i32::MAX as usize)
}

impl<E: Env, S: Store> Call<'_, E, S> {
    pub(super) fn options(&self) -> &EtcdOptions {
        &self.scope.options().etcd
    }

    /// The deadline of a request to the keyspace that starts now.
    pub(super) fn due(&self) -> Instant {
        let due = self.scope.env().now() + self.options().request_timeout();
        self.deadline.map_or(due, |deadline| deadline.min(due))
    }

    /// The deadline of work whose duration depends on the amount of data.
    pub(super) fn due_late(&self) -> Instant {
        self.deadline.unwrap_or_else(|| self.scope.env().now() + self.scope.limits().deadline_max)
    }

    /// Waits until the node knows the cluster id of its headers.
    pub(super) async fn wait_for_id(&self) -> Result<(), Status> {
        let known = wait_for_client_ids(self.scope.env(), self.scope.store(), self.due());
        let known = async { known.await.map_err(|_| error::starting(self.method)) };
        or(known, async { Err(self.interrupted().await) }).await
    }

    pub(super) fn header<T>(&self, served: &Served<T>) -> Option<ResponseHeader> {
        self.header_at(served.revision, served.term)
    }

    pub(super) fn header_at(&self, revision: Revision, term: Term) -> Option<ResponseHeader> {
        let identity = self.scope.store().identity();
        Some(ResponseHeader {
            cluster_id: client_id(self.scope.store(), self.scope.keyspace().group())?,
            member_id: identity.node.0.into(),
            revision: signed(revision.0),
            raft_term: term.0,
        })
    }

    pub(super) fn has_leader(&self) -> bool {
        self.scope.keyspace().leader().leader.is_some()
    }

    pub(super) fn status_of(&self, error: &KeyspaceError) -> Status {
        let is_late = self.deadline.is_some_and(|deadline| deadline <= self.scope.env().now());
        match error {
            KeyspaceError::Refused(refusal) => error::of_refusal(*refusal),
            KeyspaceError::Failed(_) if is_late => error::deadline_exceeded(),
            // The keyspace has never had a leader: it waits for a majority of the founders.
            KeyspaceError::Failed(failure)
                if failure.kind == FailureKind::NoLeader && self.scope.keyspace().leader().term.0 == 0 =>
            {
                error::no_leader()
            }
            KeyspaceError::Failed(failure) => error::of_failure(failure),
        }
    }

    /// Like [`Self::status_of`], for the lease calls that report a missing leader as such.
    pub(super) fn lease_status_of(&self, error: &KeyspaceError) -> Status {
        match error {
            KeyspaceError::Failed(failure) if failure.kind == FailureKind::NoLeader || !self.has_leader() => {
                error::no_leader()
            }
            error => self.status_of(error),
        }
    }

    /// Waits until the node's policy is fresh enough for the checks that follow. Fails if the connection has
    /// lost its keyspace in a catalog that is as fresh.
    pub(super) async fn wait_for_policy(&self, freshness: Freshness) -> Result<(), Status> {
        if self.scope.access().is_off() && !self.scope.depends_on_catalog() {
            return Ok(());
        }
        wait_for_policy(self.scope, freshness, self.due()).await.map_err(|refusal| {
            if self.scope.is_selection_outdated() { error::selection_outdated() } else { of_access(refusal) }
        })
    }

    /// Whether [`Self::unary`] confirms the policy for every request of this method.
    fn is_always_confirmed(&self) -> bool {
        Freshness::of(Method::Etcd(self.method)) == Freshness::Confirmed
    }

    /// Confirms the policy, and repeats the check of the headers.
    async fn confirm(&self) -> Result<(), Status> {
        self.wait_for_policy(Freshness::Confirmed).await?;
        self.scope.access().admit(&self.caller, Method::Etcd(self.method)).map_err(of_access)
    }

    /// Checks the permissions for a query against a policy that is as fresh as its result.
    pub(super) async fn authorize_query(
        &self,
        query: &Query,
        consistency: Consistency,
    ) -> Result<(), Status> {
        let reads = |rights: Rights<'_>| rights.query(query);
        self.wait_for_policy(self.scope.access().freshness_of_read(&self.caller, consistency, reads)).await?;
        self.authorize(reads)
    }

    /// Checks a permission of the caller, if access control is on.
    pub(super) fn authorize(
        &self,
        requirement: impl FnOnce(Rights<'_>) -> Result<(), Denied>,
    ) -> Result<(), Status> {
        self.scope.access().check(&self.caller, requirement).map_err(of_access)
    }

    /// Whether access control is on, and the caller is an operator.
    pub(super) fn is_operator(&self) -> bool {
        let mut is_operator = false;
        let checked = self.authorize(|rights| {
            let known = self.scope.access().node().policy();
            is_operator = known.is_some_and(|known| known.policy.is_operator(rights.name()));
            Ok(())
        });
        checked.is_ok() && is_operator
    }

    /// Runs long work only while the caller has a permission.
    pub(super) async fn while_permitted<T>(
        &self,
        requirement: impl Fn(Rights<'_>) -> Result<(), Denied>,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let status_of = match self.method {
            EtcdMethod::LeaseKeepAlive | EtcdMethod::Election(ElectionCall::Observe) => of_stream,
            _ => of_access,
        };
        or(async { Err(status_of(self.scope.access().revoked(&self.caller, requirement).await)) }, work).await
    }

    /// Runs a command that has passed its `check`, if the caller has the permissions.
    pub(super) async fn change(&self, command: Command) -> Result<Served<Answer>, Status> {
        self.try_change(command).await?.map_err(|error| self.status_of(&error))
    }

    /// Like [`Self::change`], with the error of the keyspace as it is. The quota is checked last, so that a
    /// command without permission cannot raise its alarm.
    pub(super) async fn try_change(
        &self,
        command: Command,
    ) -> Result<Result<Served<Answer>, KeyspaceError>, Status> {
        if !self.is_always_confirmed() {
            self.confirm().await?;
        }
        let writable = auth_leases::authorize(self, &command)?;
        let _memory = auth_leases::reserve(self, writable.as_ref())?;
        if let Some(quota) = self.scope.quota_bytes()
            && kept_values::count(&command) > 0
        {
            let change = kept_values::change(self.scope, self.service, quota, command, writable, self.due());
            return Ok(Box::pin(change).await);
        }
        self.check_quota(&command).await?;
        Ok(self.scope.keyspace().change_within(command, writable, self.due()).await)
    }

    /// Counts a command that adds data towards the quota, or refuses it.
    pub(super) async fn check_quota(&self, command: &Command) -> Result<(), Status> {
        let Some(quota) = self.scope.quota_bytes() else { return Ok(()) };
        // Deletes and compactions always pass, so that a full keyspace can be emptied.
        if !command.grows() {
            return Ok(());
        }
        let admitted = self.service.usage.admit(self.scope, quota, command, self.due());
        Box::pin(admitted).await.map_err(|error| self.status_of(&error))
    }

    /// A new pin for the reads of this call.
    pub(super) fn pin(&self) -> Pin {
        Pin::new(self.scope.env().now().0)
    }

    /// Runs an authorized query. The timeout of requests limits its wait for the cluster, but not its work.
    pub(super) async fn read_long(
        &self,
        query: Query,
        consistency: Consistency,
    ) -> Result<Served<Answer>, KeyspaceError> {
        let mut due = self.due();
        let is_short = matches!(&query, Query::Range { range, .. } if range.keys.end.is_empty());
        let turns = &self.service.read_turns[usize::from(is_short)];
        let mut turn = None;
        if self.scope.tenant().is_some() {
            turn = turns.try_acquire().ok();
            if turn.is_none() {
                turn = Box::pin(turns.acquire()).await.ok();
                // The wait for other long reads counts as work.
                due = if is_short { due } else { self.due() };
            }
        }
        let deadline = if is_short { due } else { self.due_late() };
        let outcome = self.scope.keyspace().read_long(query, consistency, due, deadline).await;
        drop(turn);
        outcome
    }

    /// Runs a query that has passed its `check`.
    pub(super) async fn read(
        &self,
        query: Query,
        consistency: Consistency,
    ) -> Result<Served<Answer>, Status> {
        if consistency == Consistency::Linearizable && !self.is_always_confirmed() {
            self.confirm().await?;
        }
        let outcome = self.scope.keyspace().read(query, consistency, self.due()).await;
        outcome.map_err(|error| self.status_of(&error))
    }

    /// Waits until a long-lived call has to end: the core shuts down, or a required leader is lost.
    pub(super) async fn interrupted(&self) -> Status {
        let stopped = async {
            self.scope.closing().begun().await;
            error::stopped()
        };
        if !self.requires.leader {
            return stopped.await;
        }
        let leaderless = async {
            let mut timeouts = 0;
            while timeouts < LEADERLESS_TIMEOUTS_MAX {
                self.scope.env().sleep(self.options().election_timeout).await;
                timeouts = if self.has_leader() { 0 } else { timeouts + 1 };
            }
            error::no_leader()
        };
        or(stopped, leaderless).await
    }

    /// Waits for the only request of a call.
    pub(super) async fn request(&self, messages: &mut Messages) -> Result<RawMessage, CallError> {
        let received = uploads::receive(self.scope, self.budget, messages, self.deadline).await;
        received.unwrap_or_else(|| Err(CallError::Failed(error::deadline_exceeded())))
    }

    /// Serves a call with one request and many answers. `handler` sends them, and is dropped if the node
    /// stops.
    pub(super) async fn server_stream(
        &self,
        mut messages: Messages,
        reply: Reply,
        handler: impl AsyncFnOnce(RawMessage, &mut Answers<E>) -> Result<(), CallError>,
    ) {
        let message = match self.request(&mut messages).await {
            Ok(message) => message,
            Err(error) => return reply.abort(self.scope, error),
        };
        let Ok(mut answers) = reply.start(self.scope, self.deadline) else { return };
        let interrupted = async { Err(self.interrupted().await.into()) };
        let outcome = or(handler(message, &mut answers), interrupted).await;
        answers.end(outcome);
    }

    /// Serves a unary call. `handler` enforces its own deadline, and is dropped if the client cancels.
    pub(super) async fn unary<R: Finish, F: Future<Output = Result<R, Status>>>(
        &self,
        mut messages: Messages,
        mut reply: Reply,
        handler: impl FnOnce(RawMessage) -> F,
    ) {
        let scope = self.scope;
        let message = match self.request(&mut messages).await {
            Ok(message) => message,
            Err(error) => return reply.abort(scope, error),
        };
        let answering = pin!(async {
            if self.is_always_confirmed() {
                self.confirm().await?;
            }
            handler(message).await
        });
        // No timer here: only the keyspace knows whether a late change may have been executed.
        match guard(scope.env(), None, |context| reply.poll_gone(context), answering).await {
            Guarded::Done(Ok(response)) => response.finish(self, reply).await,
            Guarded::Done(Err(status)) => reply.fail(scope, &status),
            Guarded::TimedOut | Guarded::Gone => {}
        }
    }
}
