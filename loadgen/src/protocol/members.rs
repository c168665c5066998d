//! Keeps the load and the credentials of a run away from other clusters at advertised addresses.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distribkv_client::identify::{Ask, identify};
use distribkv_client::identity::{Home, Origin, Rejection};

/// The cluster of the endpoint that sent the first routing table of a run. Its clones share it.
#[derive(Clone, Default)]
pub struct Members(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    home: Home,
    /// Empty before the first routing table, when a run uses no other addresses.
    endpoints: Vec<String>,
}

impl Members {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a run, whose endpoints may have a new cluster.
    pub fn forget(&self) {
        self.known().home = Home::default();
    }

    /// Takes the cluster from a connection to an endpoint. Fails if the run has another cluster.
    pub async fn learn(&self, endpoints: &[String], endpoint: &mut impl Ask) -> io::Result<()> {
        let identity = identify(endpoint).await.map_err(io::Error::other)?;
        let mut known = self.known();
        known.endpoints = endpoints.to_vec();
        if let Some(identity) = identity
            && !known.home.confirm(identity)
        {
            return Err(io::Error::other(Rejection::Stranger));
        }
        Ok(())
    }

    /// Fails unless a new connection leads to an endpoint or to a member of its cluster.
    pub async fn check(&self, address: &str, connection: &mut impl Ask) -> io::Result<()> {
        if self.is_endpoint(address) {
            return Ok(());
        }
        let identity = identify(connection).await.map_err(io::Error::other)?;
        self.known().home.check(Origin::Discovered, identity).map_err(io::Error::other)
    }

    fn is_endpoint(&self, address: &str) -> bool {
        let endpoints = &self.known().endpoints;
        endpoints.is_empty() || endpoints.iter().any(|endpoint| endpoint == address)
    }
}
