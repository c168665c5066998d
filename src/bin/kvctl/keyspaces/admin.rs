//! The calls and the output that the commands on keyspaces share.

use std::time::{Duration, Instant};

use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::wire::v1::change_keyspace_request::Change;
use distribkv_client::wire::v1::{
    ChangeKeyspaceRequest, KeyspaceInfo, KeyspaceSettings, ListKeyspacesRequest, SetRateLimitsRequest,
};
use distribkv_client::{Cause, Clerk, Error};
use serde_json::Value;

use super::args::Configured;
use super::fault::{KeyspaceFault, failure_of};
use crate::args::Format;
use crate::failure::{Failure, last_attempt};
use crate::output::note;

const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Admin {
    pub clerk: Clerk,
    pub has_tls: bool,
    pub format: Format,
    /// The longest time without progress.
    pub timeout: Duration,
}

impl Admin {
    pub(super) async fn find(&self, name: &str) -> Result<Option<KeyspaceInfo>, Error> {
        let request = ListKeyspacesRequest { name: name.into(), linearizable: true, replicas: false };
        Ok(self.clerk.keyspaces().list(request).await?.keyspaces.pop())
    }

    /// Does not spend the timeout on servers that lack the call. They have no created keyspaces.
    pub async fn list_if_known(&self, request: ListKeyspacesRequest) -> Result<Vec<KeyspaceInfo>, Error> {
        let listed = match self.clerk.with_timeout(PROBE_TIMEOUT).keyspaces().list(request.clone()).await {
            Err(error) if !is_unknown_call(&error) => self.clerk.keyspaces().list(request).await,
            listed => listed,
        };
        match listed {
            Err(error) if is_unknown_call(&error) => Ok(Vec::new()),
            listed => Ok(listed?.keyspaces),
        }
    }

    /// No name is sent for `etcd`, so the endpoint of a created keyspace would serve that one in its place.
    pub async fn refuse_port_of_tenant(&self) -> Result<(), Failure> {
        let request = ListKeyspacesRequest { name: DEFAULT_NAME.into(), ..Default::default() };
        let Err(error) = self.list_if_known(request).await else { return Ok(()) };
        match error.last() {
            Some(last) if last.detail.contains("concerns the whole cluster") => {
                Err(KeyspaceFault::Refused("this endpoint belongs to another keyspace: name that one".into())
                    .into())
            }
            Some(last) if matches!(last.cause, Cause::Refused(_)) => Ok(()),
            _ => Err(error.into()),
        }
    }

    pub(super) async fn existing(&self, name: &str) -> Result<KeyspaceInfo, Failure> {
        self.find(name).await.map_err(failure_of)?.ok_or_else(|| KeyspaceFault::NotFound(name.into()).into())
    }

    pub(super) async fn change(
        &self,
        name: &str,
        settings: Option<KeyspaceSettings>,
        change: Change,
    ) -> Result<Option<KeyspaceInfo>, Failure> {
        let request =
            ChangeKeyspaceRequest { name: name.into(), settings, request_id: 0, change: Some(change) };
        self.clerk.keyspaces().change(request).await.map_err(failure_of)
    }

    /// Sets the rate limits that a command names, if any.
    pub(super) async fn set_limits(&self, target: &Configured) -> Result<(), Error> {
        let Some(limits) = target.limits() else { return Ok(()) };
        let request = SetRateLimitsRequest { keyspace: target.name.clone(), limits: Some(limits) };
        self.clerk.keyspaces().set_rate_limits(request).await
    }

    /// Like [`Self::set_limits`], after the command has made another change.
    pub(super) async fn add_limits(&self, target: &Configured) -> Result<(), KeyspaceFault> {
        let set = self.set_limits(target).await;
        set.map_err(|error| KeyspaceFault::LimitsNotSet(target.name.clone(), last_attempt(&error)))
    }

    /// Waits until a keyspace has left a state that needs its leader.
    pub(super) async fn wait_while(
        &self,
        state: &str,
        mut keyspace: Option<KeyspaceInfo>,
    ) -> Result<Option<KeyspaceInfo>, Failure> {
        let Some(name) = keyspace.as_ref().filter(|it| it.state == state).map(|it| it.name.clone()) else {
            return Ok(keyspace);
        };
        note(format_args!("waiting for the leader of keyspace {name}"));
        let until = Instant::now() + self.timeout;
        while keyspace.as_ref().is_some_and(|it| it.state == state) {
            if Instant::now() >= until {
                return Err(KeyspaceFault::NoLeader(name, state.into()).into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            keyspace =
                self.find(&name).await.map_err(|error| KeyspaceFault::Unknown(last_attempt(&error)))?;
        }
        Ok(keyspace)
    }

    /// Prints the result of a change.
    pub fn report(&self, text: &str, json: &Value) -> Result<(), Failure> {
        self.format.print(|| format!("{text}\n"), || json.clone()).map_err(Failure::after_change)
    }
}

pub(super) fn is_unknown_call(error: &Error) -> bool {
    ["unknown method", "unknown service"].iter().any(|text| last_attempt(error).contains(text))
}
