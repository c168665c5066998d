//! Status and health of single nodes. These requests bypass the policy and are not retried.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use distribkv_base::ids::NodeId;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::channels::EndpointFault;
use crate::clerk::Clerk;
use crate::error::{Cause, Error, FailedAttempt, Reason};
use crate::gate::Scope;
use crate::identity::Rejection;
use crate::login::UserChannel;
use crate::message::Refusal;
use crate::rpc;
use crate::status::Verdict;
use crate::transfer::idle_timeout;
use crate::unprocessed::detail_of;
use crate::wire::health::HealthCheckRequest;
use crate::wire::health::health_check_response::ServingStatus;
use crate::wire::health::health_client::HealthClient;
use crate::wire::v1;
use crate::wire::v1::cluster_client::ClusterClient;

/// The delay before a watch reconnects to a node.
const WATCH_PAUSE: Duration = Duration::from_millis(500);
/// The most health changes that are queued for the reader of a watch.
const WATCH_CHANGES_MAX: usize = 64;
/// How long a status waits for the nodes of a new cluster, which learn their instance one after the other.
const INSTANCE_WAIT_MAX: Duration = Duration::from_millis(500);
/// The pause between two questions during that wait.
const INSTANCE_PAUSE: Duration = Duration::from_millis(50);

/// The status of one node, or why it is unknown.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The address of the node.
    pub address: String,
    /// The id of the node, from its answer or from the routing table.
    pub node: Option<NodeId>,
    /// The answer.
    pub status: Result<v1::StatusResponse, Error>,
}

/// The health of one node, or why it is unknown.
#[derive(Clone, Debug)]
pub struct NodeHealth {
    /// The address of the node.
    pub address: String,
    /// The answer.
    pub health: Result<ServingStatus, Error>,
}

/// Health changes of all endpoints. Dropping the value stops the watch.
pub struct Watch {
    changes: mpsc::Receiver<NodeHealth>,
    _tasks: JoinSet<()>,
}

impl Watch {
    /// Waits for the next change at any node. The first value for each node is its current health.
    pub async fn next(&mut self) -> Option<NodeHealth> {
        self.changes.recv().await
    }
}

/// Calls on single nodes.
impl Clerk {
    /// Reads the status of every node, without retries: of the endpoints, and of the other nodes in the
    /// routing table of the first endpoint that answers. The result is in the order of the endpoints, then of
    /// the node ids. A node with two addresses is listed once.
    pub async fn status(&self) -> Vec<NodeStatus> {
        let asked = self.endpoints.iter().map(|endpoint| (endpoint.clone(), None)).collect();
        let mut nodes = self.status_of(asked).await;
        let mut seen = BTreeSet::new();
        nodes.retain(|node| node.node.is_none_or(|id| seen.insert(id)));
        let Some(table) = self.table_of_first(&nodes).await else { return nodes };
        let mut further = Vec::new();
        for info in table.nodes {
            let id = NodeId(info.node_id);
            match nodes.iter_mut().find(|known| known.address == info.address) {
                Some(known) => known.node = known.node.or(Some(id)),
                None if seen.insert(id) => further.push((info.address, Some(id))),
                None => {}
            }
        }
        further.sort_by_key(|(_, id)| *id);
        nodes.extend(self.status_of(further).await);
        nodes
    }

    /// Reads the status of one node, without retries.
    ///
    /// # Errors
    /// The node could not be reached, or refused.
    pub async fn status_at(&self, address: &str) -> Result<v1::StatusResponse, Error> {
        ask_status(address, self.direct_channel(address, Scope::Any).await, self.direct_timeout()).await
    }

    /// Reads a node's replicas of the etcd keyspace and of the system group, without retries. A node of a
    /// version without these groups has none.
    ///
    /// # Errors
    /// The node could not be reached, or refused.
    pub async fn groups(&self, address: &str) -> Result<Vec<v1::GroupStatus>, Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).groups(request).await };
        let response = self.ask_if_known(address, v1::GroupsRequest {}, send).await?;
        Ok(response.map_or_else(Vec::new, |response| response.groups))
    }

    /// Reads the problems of a node, without retries. `None`: its version does not report them.
    ///
    /// # Errors
    /// The node could not be reached, or refused.
    pub async fn problems(&self, address: &str) -> Result<Option<v1::ProblemsResponse>, Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).problems(request).await };
        self.ask_if_known(address, v1::ProblemsRequest {}, send).await
    }

    /// Reads whether a node is finalized, without retries. `None`: it runs a version before 0.5.0.
    ///
    /// # Errors
    /// The node could not be reached, or refused.
    pub async fn features(&self, address: &str) -> Result<Option<v1::FeaturesResponse>, Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).features(request).await };
        self.ask_if_known(address, v1::FeaturesRequest {}, send).await
    }

    /// Reads the ids of a node and its cluster, without retries. `None`: its version has no instance.
    ///
    /// # Errors
    /// The node could not be reached, or refused.
    pub async fn identify(&self, address: &str) -> Result<Option<v1::IdentifyResponse>, Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).identify(request).await };
        self.ask_if_known(address, v1::IdentifyRequest {}, send).await
    }

    /// Reads the health of a service from every endpoint, without retries. `""` is the node as a whole.
    pub async fn health(&self, service: &str) -> Vec<NodeHealth> {
        let timeout = self.direct_timeout();
        let asked = self.endpoints.iter().map(|address| {
            let (channel, service) = (self.direct_channel(address, Scope::Any), service.to_owned());
            let address = address.clone();
            async move {
                let health = check_health(&address, channel.await, service, timeout).await;
                NodeHealth { address, health }
            }
        });
        in_order(asked).await
    }

    /// Watches the health of a service at every endpoint.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    #[must_use]
    pub fn health_watch(&self, service: &str) -> Watch {
        let (changes, queue) = mpsc::channel(WATCH_CHANGES_MAX);
        let mut tasks = JoinSet::new();
        for address in self.endpoints.iter() {
            let watcher =
                Watcher { address: address.clone(), service: service.to_owned(), changes: changes.clone() };
            tasks.spawn(watcher.run(self.channels.to_named(address)));
        }
        Watch { changes: queue, _tasks: tasks }
    }

    /// Sends one request to one node. `None`: its version lacks the call.
    async fn ask_if_known<M, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        address: &str,
        message: M,
        send: impl FnOnce(UserChannel, Request<M>) -> F,
    ) -> Result<Option<T>, Error> {
        let channel = self.direct_channel(address, Scope::Any).await?;
        let timeout = self.direct_timeout();
        let asked = async move { rpc::if_known(send(channel, rpc::with_deadline(message, timeout)).await) };
        in_time(address, timeout, asked).await.map(Response::into_inner)
    }

    /// The channel for a request that is sent only once. The lookup of its name may take the whole timeout.
    pub(super) fn direct_channel(
        &self,
        address: &str,
        scope: Scope,
    ) -> impl Future<Output = Result<UserChannel, Error>> + use<> {
        let (address, limit) = (address.to_owned(), self.options.timeout);
        let found = self.channels.with_link(&address, scope, None);
        async move {
            let (channel, link) = found.map_err(|fault| invalid_endpoint(&address, &fault))?;
            link.check_if_idle();
            link.wait_for_lookup(limit).await.map_err(|status| error_of_status(&address, &status))?;
            Ok(channel)
        }
    }

    /// The time limit for one request to one node.
    fn direct_timeout(&self) -> Duration {
        self.options.timeout.min(self.options.policy.attempt_timeout)
    }

    /// Reads the status of the nodes at these addresses. Ids from the routing table are passed along.
    async fn status_of(&self, asked: Vec<(String, Option<NodeId>)>) -> Vec<NodeStatus> {
        let timeout = self.direct_timeout();
        let asked = asked.into_iter().map(|(address, node)| {
            let channel =
                self.direct_channel(&address, if node.is_some() { Scope::Cluster } else { Scope::Any });
            async move {
                let status = ask_status(&address, channel.await, timeout).await;
                let node = status.as_ref().map_or(node, |status| Some(NodeId(status.node_id)));
                NodeStatus { address, node, status }
            }
        });
        in_order(asked).await
    }

    /// The routing table of the first node that answered.
    async fn table_of_first(&self, nodes: &[NodeStatus]) -> Option<v1::ShardsResponse> {
        let first = nodes.iter().find(|node| node.status.is_ok())?;
        let channel = self.channels.to(&first.address).ok()?;
        let request = rpc::with_deadline(v1::ShardsRequest {}, self.direct_timeout());
        let mut cluster = ClusterClient::new(channel);
        let table = in_time(&first.address, self.direct_timeout(), cluster.shards(request)).await;
        table.ok().map(Response::into_inner)
    }
}

/// Watches one node for a [`Watch`].
struct Watcher {
    address: String,
    service: String,
    changes: mpsc::Sender<NodeHealth>,
}

/// The [`Watch`] was dropped.
struct WatchDropped;

impl Watcher {
    /// Watches the node, and reconnects after a delay if the stream ends.
    async fn run(self, channel: Result<UserChannel, EndpointFault>) {
        let mut last = None;
        loop {
            let status = match &channel {
                Ok(channel) => self.follow(channel.clone(), &mut last).await,
                Err(fault) => Ok(invalid_endpoint(&self.address, fault)),
            };
            let Ok(error) = status else { return };
            if self.report(&mut last, Err(error)).await.is_err() {
                return;
            }
            tokio::time::sleep(WATCH_PAUSE).await;
        }
    }

    /// Reports the node's health until the stream ends, and returns why it ended.
    async fn follow(&self, channel: UserChannel, last: &mut Option<Reported>) -> Result<Error, WatchDropped> {
        let request = HealthCheckRequest { service: self.service.clone() };
        let mut stream = match HealthClient::new(channel).watch(request).await {
            Ok(response) => response.into_inner(),
            Err(status) => return Ok(error_of_status(&self.address, &status)),
        };
        loop {
            match stream.message().await {
                Ok(Some(response)) => self.report(last, Ok(response.status())).await?,
                Ok(None) => {
                    return Ok(error_of(&self.address, Cause::Unanswered, "the node ended the watch"));
                }
                Err(status) => return Ok(error_of_status(&self.address, &status)),
            }
        }
    }

    /// Sends the health to the [`Watch`] if it differs from the last report.
    async fn report(
        &self,
        last: &mut Option<Reported>,
        health: Result<ServingStatus, Error>,
    ) -> Result<(), WatchDropped> {
        let reported = health.as_ref().map_or(Reported::NoAnswer, |status| Reported::Status(*status));
        if last.replace(reported) == Some(reported) {
            return Ok(());
        }
        let health = NodeHealth { address: self.address.clone(), health };
        self.changes.send(health).await.map_err(|_| WatchDropped)
    }
}

/// The last report of a watcher.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reported {
    Status(ServingStatus),
    NoAnswer,
}

/// Runs all futures concurrently and returns their results in the given order.
pub(super) async fn in_order<T: Send + 'static>(
    futures: impl Iterator<Item = impl Future<Output = T> + Send + 'static>,
) -> Vec<T> {
    let tasks: Vec<_> = futures.map(tokio::spawn).collect();
    let mut all = Vec::with_capacity(tasks.len());
    for task in tasks {
        // A task has no result only if the runtime is shutting down.
        if let Ok(one) = task.await {
            all.push(one);
        }
    }
    all
}

/// Reads the status of one node.
async fn ask_status(
    address: &str,
    channel: Result<UserChannel, Error>,
    timeout: Duration,
) -> Result<v1::StatusResponse, Error> {
    let mut cluster = ClusterClient::new(channel?);
    let until = Instant::now() + INSTANCE_WAIT_MAX.min(timeout / 2);
    let asked = async {
        loop {
            match cluster.status(rpc::with_deadline(v1::StatusRequest {}, timeout)).await {
                Err(status) if is_unconfirmed(&status) && Instant::now() < until => {}
                answer => return answer,
            }
            tokio::time::sleep(INSTANCE_PAUSE).await;
        }
    };
    in_time(address, timeout, asked).await.map(Response::into_inner)
}

/// Whether a request was not sent, because its node may or may not belong to the cluster.
fn is_unconfirmed(status: &Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |cause| (*cause).source());
    causes.any(|cause| cause.downcast_ref() == Some(&Rejection::Unconfirmed))
}

/// Reads the health of a service on one node.
async fn check_health(
    address: &str,
    channel: Result<UserChannel, Error>,
    service: String,
    timeout: Duration,
) -> Result<ServingStatus, Error> {
    let request = rpc::with_deadline(HealthCheckRequest { service }, timeout);
    let mut health = HealthClient::new(channel?);
    let answer = async {
        match health.check(request).await {
            Ok(response) => Ok(response.get_ref().status()),
            Err(status) if status.code() == tonic::Code::NotFound => Ok(ServingStatus::ServiceUnknown),
            Err(status) => Err(status),
        }
    };
    in_time(address, timeout, answer).await
}

/// The error for an address that is malformed.
pub(super) fn invalid_endpoint(address: &str, fault: &EndpointFault) -> Error {
    error_of(address, Cause::Unreached, &fault.to_string())
}

/// The error for a failed request to one node. The request is read-only, so "not executed" is always true.
pub(super) fn error_of_status(address: &str, status: &Status) -> Error {
    if rpc::is_connect_error(status) {
        return error_of(address, Cause::Unreached, &detail_of(status));
    }
    match rpc::verdict_of(status) {
        Verdict::Refused(Refusal { reason, detail, .. }) => {
            error_of(address, Cause::Refused(reason), &detail)
        }
        Verdict::Unknown { detail, .. } | Verdict::Lost { detail } => {
            error_of(address, Cause::Unanswered, &detail)
        }
    }
}

/// The client error for a failed request to one node.
pub(super) fn error_of(address: &str, cause: Cause, detail: &str) -> Error {
    let last = FailedAttempt { address: address.into(), cause, detail: detail.to_owned() };
    match cause {
        Cause::Refused(Reason::Limit | Reason::Invalid) => Error::ChangeRequest { last },
        Cause::Refused(_) | Cause::Unreached | Cause::Unanswered => Error::TryAgain { last: Some(last) },
    }
}

/// Waits for the answer of a node, until it is silent for `timeout`.
pub(super) async fn in_time<T>(
    address: &str,
    timeout: Duration,
    asked: impl Future<Output = Result<T, Status>>,
) -> Result<T, Error> {
    match idle_timeout(timeout, pin!(asked)).await {
        Some(answer) => answer.map_err(|status| error_of_status(address, &status)),
        None => Err(error_of(address, Cause::Unanswered, "no answer in time")),
    }
}
