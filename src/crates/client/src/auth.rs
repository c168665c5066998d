//! Calls of the Auth service, which manages users and roles. They go to the endpoints in turn.

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Response, Status};

use crate::clerk::Clerk;
use crate::error::{Cause, Error, FailedAttempt};
use crate::gate::Scope;
use crate::login::UserChannel;
use crate::nodes::{error_of_status, in_time, invalid_endpoint};
use crate::wire::etcdserverpb::AuthStatusRequest;
use crate::wire::etcdserverpb::auth_client::AuthClient;

/// The pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A client of the Auth service on one node.
pub type AuthService = AuthClient<UserChannel>;

impl Clerk {
    /// Runs a call of the Auth service that changes nothing, and retries it until the timeout.
    ///
    /// # Errors
    /// The call was refused, or no node answered.
    pub async fn read_auth<T>(
        &self,
        call: impl AsyncFn(&mut AuthService) -> Result<Response<T>, Status>,
    ) -> Result<T, Error> {
        self.on_any_endpoint(async |address, service, left| {
            in_time(address, left.min(self.options.policy.attempt_timeout), call(service)).await
        })
        .await
    }

    /// Runs a call of the Auth service that changes users or roles. It is executed at most once.
    ///
    /// # Errors
    /// The call was refused, no node answered, or its outcome is unknown.
    pub async fn change_auth<T>(
        &self,
        call: impl AsyncFn(&mut AuthService) -> Result<Response<T>, Status>,
    ) -> Result<T, Error> {
        self.on_any_endpoint(async |address, service, left| {
            // A read finds a node that is in contact with the leader, without risking an unknown outcome.
            let (started_at, probe) = (Instant::now(), service.auth_status(AuthStatusRequest {}));
            in_time(address, left.min(self.options.policy.attempt_timeout), probe).await?;
            match in_time(address, left.saturating_sub(started_at.elapsed()), call(service)).await {
                Err(Error::TryAgain { last: Some(last) }) if last.cause == Cause::Unanswered => {
                    Err(Error::CheckOutcome { last: Some(last) })
                }
                outcome => outcome,
            }
        })
        .await
    }

    async fn on_any_endpoint<T>(
        &self,
        attempt: impl AsyncFn(&str, &mut AuthService, Duration) -> Result<Response<T>, Error>,
    ) -> Result<T, Error> {
        let deadline = Instant::now() + self.options.timeout;
        if self.channels.security.names_keyspace() {
            // An unknown name fails here, instead of at the deadline.
            self.keyspace().reach().await?;
        }
        let (mut failure, mut has_reached) = (Error::TryAgain { last: None }, false);
        let turns = self.endpoints.iter().cycle().take_while(|_| Instant::now() < deadline);
        for (turn, address) in turns.enumerate() {
            let found = self.channels.with_link(address, Scope::Cluster, None);
            let (channel, link) = found.map_err(|fault| invalid_endpoint(address, &fault))?;
            let left = || deadline - Instant::now();
            let outcome = match link.wait_for_dial(left().min(self.options.policy.attempt_timeout)).await {
                Ok(()) => attempt(address, &mut AuthClient::new(channel), left()).await,
                Err(status) => Err(error_of_status(address, &status)),
            };
            match outcome {
                Err(error @ Error::TryAgain { .. }) => failure = error,
                outcome => return outcome.map(Response::into_inner),
            }
            has_reached |= failure.last().is_some_and(|last| last.cause != Cause::Unreached);
            let is_mismatch = failure.last().is_some_and(FailedAttempt::is_tls_mismatch);
            // Each endpoint is down, or has other TLS settings.
            if is_mismatch && turn >= self.endpoints.len() && !has_reached {
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Err(failure)
    }
}
