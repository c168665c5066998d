//! Sends a request of the etcd API to one node after another, until it succeeds or must not be repeated.

use std::error::Error as _;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::{Pin, pin};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::clerk::Clerk;
use crate::error::{Cause, Error, FailedAttempt, Reaction, Reason};
use crate::events::Retry;
use crate::gate::Scope;
use crate::identity::Identity;
use crate::keyspace_nodes::KeyspaceNodes;
use crate::login::{NOT_FOR_LEARNER, UserChannel, is_outdated};
use crate::policy::RENEWING_ATTEMPTS_MAX;
use crate::preamble::SelectionError;
use crate::status::Verdict;
use crate::transfer::{self, idle_timeout};
use crate::unprocessed::unreached;
use crate::wire::etcdserverpb as pb;
use crate::wire::health::HealthCheckRequest;
use crate::wire::health::health_client::HealthClient;
use crate::{rpc, tls_connector as tls};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;

/// The time after which a call lists the members again. A removed node serves for longer than that.
const LIST_INTERVAL: Duration = Duration::from_secs(1);

/// Determines when a request may be repeated, and whether it needs a leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Repeated after any failure of a node. A node without a leader answers it.
    StaleRead,
    /// Repeated after any failure of a node.
    Read,
    /// Repeated only if it was not executed.
    Write,
    /// A change that is repeated after any failure of a node.
    Idempotent,
}

#[derive(Clone)]
pub(super) struct Caller {
    clerk: Clerk,
    /// Whether the timeout limits the time without progress, instead of the whole call.
    is_bulk: bool,
}

/// A response with the node that sent it.
pub(super) struct Answered<T> {
    pub(super) address: Arc<str>,
    pub(super) identity: Option<Identity>,
    pub(super) response: T,
}

impl Caller {
    pub(super) fn new(clerk: Clerk) -> Self {
        Self { clerk, is_bulk: false }
    }

    pub(super) fn for_bulk(&self) -> Self {
        Self { is_bulk: true, ..self.clone() }
    }

    pub(super) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { clerk: self.clerk.with_timeout(timeout), is_bulk: self.is_bulk }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.clerk.options.timeout
    }

    fn nodes(&self) -> MutexGuard<'_, KeyspaceNodes> {
        self.clerk.keyspace_nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn node_count(&self) -> usize {
        self.nodes().addresses.len()
    }

    /// Moves on to the next node, unless another call has done so.
    pub(super) fn avoid(&self, address: &str) {
        let mut nodes = self.nodes();
        if *nodes.addresses[0] == *address {
            nodes.addresses.rotate_left(1);
            nodes.listed_at = None;
        }
    }

    /// Continues with this node, if it is known.
    pub(super) fn prefer(&self, address: &str) {
        let mut nodes = self.nodes();
        let position = nodes.addresses.iter().position(|known| **known == *address);
        nodes.addresses.rotate_left(position.unwrap_or(0));
    }

    /// Adds the members of the cluster to the nodes. After a failure the known nodes have to suffice.
    pub(super) async fn discover_members(&self) {
        if std::mem::replace(&mut self.nodes().has_members, true) {
            return;
        }
        self.nodes().listed_at = Some(Instant::now());
        let send = |channel, request| async move { ClusterClient::new(channel).member_list(request).await };
        if let Ok(list) = self.call(Access::StaleRead, pb::MemberListRequest::default(), send).await {
            self.note_members(&list);
        }
    }

    /// Lists the members in the background at a node that has just answered, if that is due.
    pub(super) fn follow_members(&self, address: &str) {
        let (mut nodes, now) = (self.nodes(), Instant::now());
        if nodes.listed_at.is_some_and(|at| now < at + LIST_INTERVAL) {
            return;
        }
        nodes.listed_at = Some(now);
        let (Ok(channel), caller) = (self.clerk.channels.to(address), self.clone()) else { return };
        tokio::spawn(async move {
            let mut client = ClusterClient::new(channel);
            let listed = timeout(LIST_INTERVAL, client.member_list(pb::MemberListRequest::default())).await;
            if let Ok(Ok(list)) = listed {
                caller.note_members(list.get_ref());
            }
        });
    }

    /// Adds the new members, and drops those that have left.
    fn note_members(&self, list: &pb::MemberListResponse) {
        let (mut nodes, ids) =
            (self.nodes(), list.members.iter().map(|member| member.id).collect::<Vec<_>>());
        nodes.has_members |= *nodes.first_ids.get_or_insert_with(|| ids.clone()) != ids;
        nodes.set_members(list.members.iter().flat_map(|member| &member.client_ur_ls));
    }

    /// Uses the endpoints and these client URLs from now on.
    pub(super) fn use_addresses<'a>(&self, urls: impl Iterator<Item = &'a String>) {
        let mut nodes = self.nodes();
        nodes.has_members = true;
        nodes.set_members(urls);
    }

    pub(super) async fn range(
        &self,
        request: pb::RangeRequest,
    ) -> Result<Answered<pb::RangeResponse>, Error> {
        let access = if request.serializable { Access::StaleRead } else { Access::Read };
        let send = |channel, request| async move { kv_client(channel).range(request).await };
        self.call_with_address(access, request, send).await
    }

    /// Waits for a message that the stream of a read still owes. If its node fails, later calls avoid it.
    pub(super) async fn receive<T>(&self, stream: &mut Answered<Streaming<T>>) -> Result<T, Error> {
        let Answered { address, response, .. } = stream;
        let message =
            async { response.message().await?.ok_or_else(|| Status::unknown("the stream ended early")) };
        self.wait_for(address, message).await
    }

    /// Waits for the answer to a read. If its node fails, later calls avoid it.
    pub(super) async fn wait_for<T>(
        &self,
        address: &str,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        let (cause, detail) = match idle_timeout(self.timeout(), pin!(answer)).await {
            Some(Ok(message)) => return Ok(message),
            Some(Err(status)) => (cause_of(&status), status.message().to_owned()),
            None => (Cause::Unanswered, "no answer in time".to_owned()),
        };
        self.avoid(address);
        Err(error_of(FailedAttempt { address: address.into(), cause, detail }, Access::Read))
    }

    /// Sends a read to one node, once.
    pub(super) async fn call_at<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        address: &str,
        send: impl FnOnce(UserChannel) -> F,
    ) -> Result<T, Error> {
        let channel = self.clerk.direct_channel(address, Scope::Cluster).await?;
        Ok(self.wait_for(address, send(channel)).await?.into_inner())
    }

    /// The address of a node that answers. It needs no leader and no login.
    pub(super) async fn reach(&self) -> Result<Arc<str>, Error> {
        let send = |channel, request| async move { HealthClient::new(channel).check(request).await };
        Ok(self.call_with_address(Access::StaleRead, HealthCheckRequest::default(), send).await?.address)
    }

    /// Calls `send` for each attempt, until the Clerk's timeout.
    pub(super) async fn call<M: Message + Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        access: Access,
        message: M,
        send: impl Fn(UserChannel, Request<M>) -> F,
    ) -> Result<T, Error> {
        Ok(self.call_with_address(access, message, send).await?.response)
    }

    pub(super) async fn call_with_address<
        M: Message + Clone,
        T,
        F: Future<Output = Result<Response<T>, Status>>,
    >(
        &self,
        access: Access,
        message: M,
        send: impl Fn(UserChannel, Request<M>) -> F,
    ) -> Result<Answered<T>, Error> {
        let options = &self.clerk.options;
        let mut limits = Limits::new(self, access, message.encoded_len());
        let mut failures = 0;
        let (mut has_reached, mut may_be_executed) = (false, false);
        while !self.clerk.is_closed() {
            let address = Arc::clone(&self.nodes().addresses[0]);
            let channel = self.channel_to(&address, access, limits.remaining()).await;
            let attempt = channel.map(|to| send(to, request_of(message.clone(), access)));
            let (mut is_mismatch, mut selection) = (false, None);
            let (cause, code, detail) = match limits.run(pin!(async { attempt?.await })).await {
                Some(Ok(response)) => {
                    self.follow_members(&address);
                    let identity = response.extensions().get().copied();
                    return Ok(Answered { address, identity, response: response.into_inner() });
                }
                Some(Err(status)) => {
                    is_mismatch = tls::is_mismatch(&status);
                    selection = SelectionError::of_status(&status).cloned();
                    (cause_of(&status), Some(status.code()), status.message().to_owned())
                }
                None => (Cause::Unanswered, None, "no answer in time".to_owned()),
            };
            let error = error_of(FailedAttempt { address: Arc::clone(&address), cause, detail }, access);
            if matches!(error, Error::TryAgain { .. } | Error::CheckOutcome { .. }) {
                self.avoid(&address);
            }
            if cause == Cause::Unreached && failures as usize + 1 >= self.clerk.endpoints.len() {
                self.nodes().use_listed_members();
            }
            let round = failures / self.nodes().addresses.len() as u32;
            has_reached |= cause != Cause::Unreached;
            may_be_executed |= access == Access::Idempotent && cause == Cause::Unanswered;
            // Each node is down, has other TLS settings, or lacks the keyspace.
            if is_mismatch && round > 0 && !has_reached {
                let Some(SelectionError::Refused(detail)) = selection else { return Err(error) };
                let cause = Cause::Refused(Reason::Invalid);
                return Err(error_of(FailedAttempt { address, cause, detail }, access));
            }
            let delay = options.policy.backoff.delay(round, RandomState::new().hash_one(failures));
            // An attempt just before the deadline could only turn "not executed" into an unknown outcome.
            let is_late = delay * 2 >= limits.remaining();
            if !matches!(error, Error::TryAgain { .. } | Error::SlowDown { .. }) || is_late {
                let last = error.last().cloned();
                return Err(if may_be_executed { Error::CheckOutcome { last } } else { error });
            }
            failures += 1;
            Retry { endpoint: &address, method: method_of::<M>(), shard: None, code, cause }.log();
            sleep(delay).await;
        }
        Err(Error::Reconnect)
    }

    /// The channel for one attempt. After an error, nothing was sent.
    async fn channel_to(&self, address: &str, access: Access, left: Duration) -> Result<UserChannel, Status> {
        let (channel, link) =
            self.clerk.channels.with_link(address, Scope::Cluster, None).map_err(unreached)?;
        if matches!(access, Access::Write | Access::Idempotent) {
            link.check_if_idle();
        }
        let attempt_time = self.clerk.options.policy.attempt_timeout.min(self.timeout() / 3);
        link.wait_for_dial(attempt_time.min(left)).await?;
        Ok(channel)
    }
}

/// The name of a call in the log, such as `Range` for a `RangeRequest`.
fn method_of<M>() -> &'static str {
    std::any::type_name::<M>().rsplit("::").next().unwrap_or_default().trim_end_matches("Request")
}

/// The time limits of a call.
struct Limits {
    started: Instant,
    total: Duration,
    /// The longest time without a part of the answer.
    silence: Duration,
    /// The remaining attempts whose progress restarts `total`.
    renewals: u32,
}

impl Limits {
    fn new(caller: &Caller, access: Access, request_bytes: usize) -> Self {
        let (total, policy) = (caller.timeout(), &caller.clerk.options.policy);
        let silence = match access {
            Access::Write => total,
            Access::Idempotent => total / 2,
            Access::Read | Access::StaleRead => policy.attempt_timeout.min(total / 3),
        };
        Self {
            started: Instant::now(),
            total,
            silence: silence.saturating_add(policy.transfer_time(request_bytes)),
            renewals: if caller.is_bulk { RENEWING_ATTEMPTS_MAX } else { 0 },
        }
    }

    fn remaining(&self) -> Duration {
        self.total.saturating_sub(self.started.elapsed())
    }

    /// Runs an attempt. `None`: it has timed out.
    async fn run<F: Future>(&mut self, mut attempt: Pin<&mut F>) -> Option<F::Output> {
        let renewals = self.renewals;
        loop {
            match timeout(self.silence.min(self.remaining()), transfer::step(attempt.as_mut())).await {
                Ok(Some(output)) => return Some(output),
                Ok(None) if renewals > 0 => {
                    self.started = Instant::now();
                    self.renewals = renewals - 1;
                }
                Ok(None) if !self.remaining().is_zero() => {}
                Ok(None) | Err(_) => {
                    // A large answer may need more time on every node.
                    self.silence = self.silence.saturating_mul(2);
                    return None;
                }
            }
        }
    }
}

/// A client without a size limit for answers, which the etcd API does not have either.
pub(super) fn kv_client(channel: UserChannel) -> KvClient<UserChannel> {
    KvClient::new(channel).max_decoding_message_size(usize::MAX)
}

fn request_of<M>(message: M, access: Access) -> Request<M> {
    let mut request = Request::new(message);
    if access != Access::StaleRead {
        // A node without a leader then refuses at once and ends its streams, so that another one is tried.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    }
    request
}

/// Classifies a status. In the etcd API the texts of errors are as stable as their codes.
fn cause_of(status: &Status) -> Cause {
    if rpc::is_connect_error(status) {
        return Cause::Unreached;
    }
    // Only a status that the transport made has a source.
    if status.source().is_some() {
        return Cause::Unanswered;
    }
    // The trailer of distribKV tells apart what etcd's texts do not, such as a timeout before the proposal.
    if let (Code::Unavailable, Verdict::Refused(refusal)) = (status.code(), rpc::verdict_of(status))
        && refusal.reason != Reason::Unavailable
    {
        return Cause::Refused(refusal.reason);
    }
    Cause::Refused(match (status.code(), status.message().trim_start_matches("etcdserver: ")) {
        (Code::Unavailable, "no leader") => Reason::NoLeader,
        _ if status.message() == NOT_FOR_LEARNER || is_outdated(status) => Reason::Unavailable,
        (_, "too many requests") => Reason::Overloaded,
        (Code::ResourceExhausted, "mvcc: database space exceeded") => Reason::DiskFull,
        (Code::ResourceExhausted, _) => Reason::Limit,
        // A node of an older version, during a rolling upgrade.
        (Code::Unimplemented, _) => Reason::Unavailable,
        (Code::InvalidArgument | Code::OutOfRange | Code::NotFound | Code::FailedPrecondition, _) => {
            Reason::Invalid
        }
        (Code::Unauthenticated | Code::PermissionDenied, _) => Reason::Invalid,
        _ => return Cause::Unanswered,
    })
}

/// The error of a call whose last attempt failed in this way.
fn error_of(last: FailedAttempt, access: Access) -> Error {
    match last.cause {
        Cause::Unanswered if access == Access::Write => Error::CheckOutcome { last: Some(last) },
        Cause::Unanswered | Cause::Unreached => Error::TryAgain { last: Some(last) },
        Cause::Refused(reason) => match reason.reaction() {
            Reaction::RetryElsewhere => Error::TryAgain { last: Some(last) },
            Reaction::RetryLater => Error::SlowDown { last: Some(last) },
            Reaction::FreeSpace => Error::FreeSpace { last },
            _ => Error::ChangeRequest { last },
        },
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The result of a call whose first attempt ends with this status, and whose second one would succeed.
    async fn after(status: Status, access: Access) -> Result<Arc<str>, Error> {
        let caller = Caller::new(Clerk::connect(["127.0.0.1:1", "127.0.0.1:2"]).expect("endpoints"));
        let first = Cell::new(Some(status));
        let send = |_, _| std::future::ready(first.take().map_or(Ok(Response::new(())), Err));
        caller.call_with_address(access, (), send).await.map(|answered| answered.address)
    }

    #[tokio::test]
    async fn a_write_is_repeated_only_if_it_was_not_executed() {
        let (same, next) = (Ok("127.0.0.1:1".into()), Ok("127.0.0.1:2".into()));
        let timed_out = || Status::unavailable("etcdserver: request timed out");
        assert_eq!(after(timed_out(), Access::Read).await, next);
        let write = |status| after(status, Access::Write);
        assert!(matches!(write(timed_out()).await, Err(Error::CheckOutcome { .. })));
        assert_eq!(write(Status::unavailable("etcdserver: no leader")).await, next);
        assert_eq!(write(Status::resource_exhausted("etcdserver: too many requests")).await, same);
        assert_eq!(write(Status::failed_precondition(NOT_FOR_LEARNER)).await, next);
        let full = Status::resource_exhausted("etcdserver: mvcc: database space exceeded");
        assert!(matches!(write(full).await, Err(Error::FreeSpace { .. })));
        assert!(matches!(write(Status::permission_denied("")).await, Err(Error::ChangeRequest { .. })));
    }
}
