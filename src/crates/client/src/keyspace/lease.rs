//! Renews a lease in the background.
//!
//! Invariant: the holder learns of a loss no later than the cluster may revoke the lease, because it counts
//! the TTL from the time at which it sent the last successful renewal.

use std::time::Duration;

use futures_lite::stream;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use crate::error::Error;
use crate::keyspace::caller::{Access, Caller};
use crate::wire::etcdserverpb::LeaseKeepAliveRequest;
use crate::wire::etcdserverpb::lease_client::LeaseClient;

/// Why a lease can no longer be relied on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaseLost {
    /// It has expired or was revoked.
    #[error("the lease has expired or was revoked")]
    NotFound,
    /// It could not be renewed in time, and may expire.
    #[error("the lease could not be renewed: {0}")]
    NotRenewed(Error),
}

/// Keeps a lease alive. Dropping it stops the renewals, and the lease expires after its TTL.
#[must_use = "the renewals stop when this value is dropped"]
pub struct KeepAlive {
    task: JoinHandle<LeaseLost>,
    lost: Option<LeaseLost>,
}

impl KeepAlive {
    pub(super) async fn start(caller: Caller, id: i64) -> Result<Self, LeaseLost> {
        let mut renewed_at = Instant::now();
        let (ttl, ()) = tokio::join!(renew(&caller, id), caller.discover_members());
        let ttl = Duration::from_secs(ttl?.unsigned_abs());
        let task = tokio::spawn(async move {
            loop {
                sleep((ttl / 3).saturating_sub(renewed_at.elapsed())).await;
                let until_expiry = caller.with_timeout(ttl.saturating_sub(renewed_at.elapsed()));
                renewed_at = Instant::now();
                if let Err(lost) = renew(&until_expiry, id).await {
                    return lost;
                }
            }
        });
        Ok(Self { task, lost: None })
    }

    /// Waits until the lease is lost, which ends the renewals. It is safe to cancel, as in `select!`.
    pub async fn lost(&mut self) -> LeaseLost {
        let lost = match self.lost.take() {
            Some(lost) => lost,
            None => (&mut self.task).await.unwrap_or(LeaseLost::NotRenewed(Error::Reconnect)),
        };
        self.lost.insert(lost).clone()
    }
}

impl Drop for KeepAlive {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Renews a lease once, and returns its TTL in seconds.
pub(super) async fn renew(caller: &Caller, id: i64) -> Result<i64, LeaseLost> {
    let send = |channel, request: Request<LeaseKeepAliveRequest>| async move {
        let mut responses =
            LeaseClient::new(channel).lease_keep_alive(request.map(stream::once)).await?.into_inner();
        let response = responses.message().await?.ok_or_else(|| Status::unavailable("the stream ended"))?;
        // Reading to the end avoids a reset of the stream; servers limit the rate of those.
        let _ = responses.message().await;
        Ok(Response::new(response.ttl))
    };
    match caller.call(Access::Read, LeaseKeepAliveRequest { id }, send).await {
        Ok(ttl @ 1..) => Ok(ttl),
        Ok(_) => Err(LeaseLost::NotFound),
        Err(error) => Err(LeaseLost::NotRenewed(error)),
    }
}
