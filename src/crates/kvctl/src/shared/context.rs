//! The client and the options with which a command runs.

use std::time::Duration;

use distribkv_client::keyspace::Keyspace;
use distribkv_client::tls::{ClientTls, Files};
use distribkv_client::{Clerk, Error, FailedAttempt, NodeStatus, Options, Security};
use serde_json::Value;
use tokio::task::JoinSet;

use super::failure::Failure;
use super::print::Format;
use super::values::KeyspaceName;

pub struct Context {
    pub clerk: Clerk,
    pub keyspace: KeyspaceName,
    /// Whether the user has chosen the keyspace.
    pub is_keyspace_named: bool,
    /// The client of the keyspace, unless that is `native`.
    pub etcd: Option<Keyspace>,
    pub format: Format,
    /// The value of `--timeout`, or its default.
    pub timeout: Duration,
    /// During a backup, the longest time for which a node may send no data.
    pub data_timeout: Duration,
    pub has_tls: bool,
    /// The files of a client without a certificate, if this one has a certificate.
    pub anonymous_tls: Option<Files>,
    pub options: Options,
    pub security: Security,
}

impl Context {
    /// A client of a keyspace at the same endpoints.
    pub fn clerk_of(&self, keyspace: &str) -> Result<Clerk, Failure> {
        self.clerk_with(self.security.clone().with_keyspace(keyspace))
    }

    fn clerk_with(&self, security: Security) -> Result<Clerk, Failure> {
        Clerk::connect_secure(self.clerk.endpoints(), self.options.clone(), security).map_err(Failure::usage)
    }

    /// Whether the endpoints refuse a client without a certificate. Only a refusal proves that.
    pub async fn requires_certificate(&self) -> bool {
        let Some(Ok(tls)) = self.anonymous_tls.clone().map(ClientTls::load) else { return false };
        let Ok(anonymous) = self.clerk_with(self.security.clone().with_tls(tls)) else { return false };
        anonymous.keyspace().has_access_control().await.is_err_and(|error| {
            matches!(error, Error::ChangeRequest { .. })
                || error.last().is_some_and(FailedAttempt::is_tls_mismatch)
        })
    }

    /// Prints the result of a change. If that fails, the exit status still reflects the change.
    pub fn report(&self, text: &str, json: &Value) -> Result<(), Failure> {
        self.format.print(|| format!("{text}\n"), || json.clone()).map_err(Failure::after_change)
    }

    /// Prints the result of a change that has failed, which exists only as JSON. Returns the failure.
    pub fn report_failure(&self, failure: Failure, json: &Value) -> Result<(), Failure> {
        // An error of the output must not hide that of the change.
        let _ = self.format.print(String::new, || json.clone());
        Err(failure)
    }

    /// Requests the status of every node. The client first asks the endpoints, then one of them for the
    /// routing table, and then the other nodes in it. Two of these steps may have to wait for unresponsive
    /// nodes, so each gets less than half of the timeout.
    /// Fails if no node answers and one of them denies access.
    pub async fn statuses(&self) -> Result<Vec<NodeStatus>, Failure> {
        let nodes = self.clerk.with_timeout(self.timeout * 2 / 5).status().await;
        let mut errors = nodes.iter().filter_map(|node| node.status.as_ref().err());
        match errors.find(|error| matches!(error, Error::ChangeRequest { .. })) {
            Some(denied) if nodes.iter().all(|node| node.status.is_err()) => Err(denied.clone().into()),
            _ => Ok(nodes),
        }
    }

    /// Calls all endpoints at once, so that an unresponsive one causes no delay.
    pub async fn first_answer<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &self,
        call: impl Fn(String) -> F,
    ) -> Option<T> {
        let mut calls: JoinSet<_> = self.clerk.endpoints().iter().cloned().map(call).collect();
        loop {
            if let Ok(Ok(answer)) = calls.join_next().await? {
                return Some(answer);
            }
        }
    }
}
