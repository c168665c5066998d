//! Keeps the load and the credentials of a run away from other clusters at advertised addresses.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use distribkv_client::Security;
use distribkv_client::identify::{Ask, identify};
use distribkv_client::identity::{Home, Identity, Instance, Origin, Rejection};
use tokio::time::{Instant, sleep, timeout_at};

/// How long a new connection waits until its node and the endpoint both know their instance. The nodes of a
/// new cluster learn it one after the other, while they already serve.
const INSTANCE_WAIT_MAX: Duration = Duration::from_millis(1500);
/// The pause between two questions during that wait.
const INSTANCE_PAUSE: Duration = Duration::from_millis(20);

/// The cluster of the endpoint that sent the first routing table of a run. Its clones share it.
#[derive(Clone, Default)]
pub struct Members(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    home: Home,
    /// Empty before the first routing table, when a run uses no other addresses.
    endpoints: Vec<String>,
    /// The address of the endpoint that last confirmed the cluster.
    source: String,
    security: Security,
}

impl Members {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a run, whose endpoints may have a new cluster.
    pub fn forget(&self) {
        self.known().home = Home::default();
    }

    /// Takes the cluster from the endpoint at `address`. Fails if the run has another cluster.
    pub async fn learn(
        &self,
        endpoints: &[String],
        security: &Security,
        address: &str,
        connection: &mut impl Ask,
    ) -> io::Result<()> {
        let identity = identify(connection).await.map_err(io::Error::other)?;
        let mut known = self.known();
        known.endpoints = endpoints.to_vec();
        if let Some(identity) = identity
            && !known.home.confirm(identity)
        {
            return Err(io::Error::other(Rejection::Stranger));
        }
        known.source = address.to_owned();
        known.security = security.clone();
        Ok(())
    }

    /// Fails unless a new connection leads to an endpoint or to a member of its cluster.
    pub async fn check(&self, address: &str, connection: &mut impl Ask) -> io::Result<()> {
        if self.is_endpoint(address) {
            return Ok(());
        }
        let deadline = Instant::now() + INSTANCE_WAIT_MAX;
        loop {
            let identity = identify(connection).await.map_err(io::Error::other)?;
            let checked = self.known().home.check(Origin::Discovered, identity);
            let may_change = checked == Err(Rejection::Unconfirmed) && Instant::now() < deadline;
            let (true, Some(node)) = (may_change, identity) else {
                return checked.map_err(io::Error::other);
            };
            sleep(INSTANCE_PAUSE).await;
            // If the node has an instance, the endpoint had none. Only an endpoint may define the cluster.
            if node.instance != Instance::Pending
                && let Ok(Some(endpoint)) = timeout_at(deadline, self.identify_source()).await
            {
                self.known().home.confirm(endpoint);
            }
        }
    }

    async fn identify_source(&self) -> Option<Identity> {
        let mut channel = {
            let known = self.known();
            known.security.connection(&known.source, INSTANCE_WAIT_MAX).ok()?
        };
        identify(&mut channel).await.ok()?
    }

    fn is_endpoint(&self, address: &str) -> bool {
        let endpoints = &self.known().endpoints;
        endpoints.is_empty() || endpoints.iter().any(|endpoint| endpoint == address)
    }
}
