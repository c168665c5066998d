//! Asks all members at once, because only a node itself knows its ports and its replicas.

use std::time::Duration;

use distribkv_base::input::address;
use distribkv_base::keyspace::is_name;
use distribkv_client::Error;
use distribkv_client::keyspace::Keyspaces;
use distribkv_client::wire::v1;
use tokio::task::JoinSet;

use super::args::Configured;
use crate::shared::catalog::explain_call;
use crate::shared::context::Context;
use crate::shared::failure::{Failure, reason_of};
use crate::shared::print::note;

/// The longest delay by a member that does not answer.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Node {
    pub id: u32,
    /// The address that kvctl uses.
    pub address: String,
    name: String,
    scheme: &'static str,
    /// The `host:port` that it advertises to clients.
    advertised: String,
}

impl Node {
    fn of(member: v1::MemberInfo, scheme: &'static str, endpoint: Option<String>) -> Option<Self> {
        let url = member.client_urls.iter().find_map(|url| url.strip_prefix(scheme));
        let advertised = url.and_then(|url| address::parse(url).ok()).or(endpoint.clone())?;
        let address = endpoint.unwrap_or_else(|| advertised.clone());
        Some(Self { id: member.node_id, address, name: member.name, scheme, advertised })
    }

    /// The URL that selects a keyspace on this node: by the port that it listens on, or else by the domain.
    pub fn url_of(&self, keyspace: &v1::KeyspaceInfo, domain: &str) -> Option<String> {
        let (host, own_port) = self.advertised.rsplit_once(':')?;
        if let Some(replica) = keyspace.replica.as_ref().filter(|replica| replica.port != 0) {
            return Some(format!("{}{host}:{}", self.scheme, replica.port));
        }
        let label = if is_name(&self.name) { self.name.clone() } else { format!("node-{}", self.id) };
        (self.scheme == "https://" && !domain.is_empty())
            .then(|| format!("https://{}.{label}.{domain}:{own_port}", keyspace.name))
    }
}

/// The members that have started, in the order of their ids.
pub struct Nodes {
    client: Keyspaces,
    all: Vec<Node>,
}

impl Nodes {
    /// Takes the members from the endpoint that answers first. This needs no quorum.
    pub async fn discover(context: &Context) -> Result<Self, Failure> {
        let client = context.clerk.with_timeout(context.timeout.min(ANSWER_WAIT_MAX)).keyspaces();
        let call = |address: String| {
            let client = client.clone();
            async move { client.members_at(&address).await.map(|members| (address, members)) }
        };
        let (members, contacted) = match context.first_answer(call).await {
            Some((address, response)) => (response.members, Some((response.node_id, address))),
            // This call retries, and names the reason of a failure.
            None => (
                context.clerk.members().list(v1::MembersRequest::default()).await.map_err(explain_call)?,
                None,
            ),
        };
        let scheme = if context.has_tls { "https://" } else { "http://" };
        let all = members.into_iter().filter(|member| member.started).filter_map(|member| {
            // Behind a port forward, only the endpoint is reachable.
            let endpoint = contacted.clone().filter(|(id, _)| *id == member.node_id);
            Node::of(member, scheme, endpoint.map(|(_, address)| address))
        });
        Ok(Self { client, all: all.collect() })
    }

    pub fn without_members(self) -> Self {
        Self { all: Vec::new(), ..self }
    }

    /// Fails if a member cannot serve such a keyspace. A member that does not answer is not asked again.
    pub async fn check(&mut self, target: &Configured) -> Result<(), Failure> {
        let settings = target.settings()?;
        let check = |client: Keyspaces, address: String| {
            let name = target.name.clone();
            async move { client.check_at(&address, name, settings).await }
        };
        for (node, checked) in self.ask(check).await {
            match checked.map_err(explain_call) {
                Err(Failure::Call(_, error)) => {
                    let (id, reason) = (node.id, reason_of(&error));
                    note(format_args!("warning: node {id} was not checked, and is not listed: {reason}"));
                    self.all.retain(|other| other.id != node.id);
                }
                checked => checked?,
            }
        }
        if target.limits().is_some() {
            for (node, listed) in self.ask(rate_limits_at).await {
                if listed.is_err_and(|error| error.is_unknown_call()) {
                    let cause = format!("node {} runs a version without limits and weights", node.id);
                    return Err(Failure::usage(format!("{cause}: upgrade it first. Nothing was changed")));
                }
            }
        }
        Ok(())
    }

    /// The rate limits as the preferred member knows them, or else another one. Earlier versions have none.
    pub async fn rate_limits(&self, preferred: Option<u32>) -> v1::ListRateLimitsResponse {
        let mut answers = self.ask(rate_limits_at).await;
        answers.retain(|(_, listed)| !listed.as_ref().is_err_and(Error::is_unknown_call));
        match answers.into_iter().max_by_key(|(node, listed)| (listed.is_ok(), Some(node.id) == preferred)) {
            Some((_, Ok(listed))) => return listed,
            Some((_, Err(error))) => {
                note(format_args!("warning: the rate limits are not known: {}", reason_of(&error)));
            }
            None => {}
        }
        v1::ListRateLimitsResponse::default()
    }

    /// The keyspaces as each member knows them.
    pub async fn list(
        &self,
        request: &v1::ListKeyspacesRequest,
    ) -> Vec<(Node, Result<v1::ListKeyspacesResponse, Error>)> {
        let list = |client: Keyspaces, address: String| {
            let request = request.clone();
            async move { client.list_at(&address, request).await }
        };
        self.ask(list).await
    }

    async fn ask<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        call: impl Fn(Keyspaces, String) -> F,
    ) -> Vec<(Node, T)> {
        let mut calls = JoinSet::new();
        for node in self.all.clone() {
            let answer = call(self.client.clone(), node.address.clone());
            calls.spawn(async move { (node, answer.await) });
        }
        let mut answers = calls.join_all().await;
        answers.sort_by_key(|(node, _)| node.id);
        answers
    }
}

async fn rate_limits_at(client: Keyspaces, address: String) -> Result<v1::ListRateLimitsResponse, Error> {
    client.rate_limits_at(&address).await
}
