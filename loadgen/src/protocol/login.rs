//! `--user`: logs in before a run and at intervals during it. All connections share the latest token.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::input::password;
use distribkv_client::identify::Status;
use distribkv_client::{Credentials, Security};
use tokio::sync::watch;

use crate::output;
use crate::protocol::members::Members;

/// Time limit for the login at one endpoint.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(5);
/// Interval between two logins, so that a run can outlast a token.
const RENEW_EVERY: Duration = Duration::from_secs(240);
/// The same while access control is off, so that a run can outlast `auth enable`.
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// The latest token. `None`: there is no user, or access control is off.
pub type Tokens = watch::Receiver<Option<Arc<str>>>;

/// The user of a run, if any. Its clones share the token.
#[derive(Clone, Default)]
pub struct Login {
    credentials: Option<Credentials>,
    token: watch::Sender<Option<Arc<str>>>,
    /// The nodes that may get the password, the token and the calls.
    pub members: Members,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.credentials.fmt(f)
    }
}

impl Login {
    /// Takes the value of `--user`, and asks for a missing password.
    pub fn of(user: Option<&str>) -> Result<Self, String> {
        let user = user.map(|user| password::of_user(user, "LOADGEN_PASSWORD")).transpose()?;
        Ok(Self {
            credentials: user.map(|(name, password)| Credentials::new(name, password)),
            ..Self::default()
        })
    }

    /// The user and its password, for a client that logs in by itself.
    pub fn credentials(&self) -> Option<Credentials> {
        self.credentials.clone()
    }

    /// Follows the token.
    pub fn tokens(&self) -> Tokens {
        self.token.subscribe()
    }

    /// Gets a token from the first endpoint that accepts the login.
    pub async fn log_in(&self, endpoints: &[String], security: &Security) -> Result<(), String> {
        let Some(credentials) = &self.credentials else { return Ok(()) };
        let mut reasons = Vec::new();
        for address in endpoints {
            let mut channel =
                security.connection(address, ATTEMPT_TIME_MAX).map_err(|fault| fault.to_string())?;
            let login = async {
                let checked = self.members.check(address, &mut channel).await;
                checked.map_err(|error| Status::unavailable(error.to_string()))?;
                credentials.log_in(channel).await
            };
            match tokio::time::timeout(ATTEMPT_TIME_MAX, login).await {
                Ok(Ok(token)) => {
                    self.token.send_replace(token.map(Arc::from));
                    return Ok(());
                }
                Ok(Err(status)) => reasons.push(format!("{address}: {}", status.message())),
                Err(_) => reasons.push(format!("{address}: no answer in time")),
            }
        }
        Err(format!("--user: cannot log in: {}", reasons.join("; ")))
    }

    /// Renews the token at the current addresses, until the future is dropped.
    pub async fn renew(&self, addresses: impl Fn() -> Vec<String>, security: &Security) {
        loop {
            let lacks_token = self.credentials.is_some() && self.token.borrow().is_none();
            tokio::time::sleep(if lacks_token { RETRY_EVERY } else { RENEW_EVERY }).await;
            self.log_in(&addresses(), security).await.unwrap_or_else(output::log);
        }
    }
}
