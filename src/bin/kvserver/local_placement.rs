//! `kvserver local --replicas`: sets the placement of a running cluster, as its operator would.
//!
//! The nodes beyond the founders wait until they are added here. Each step may be repeated after a restart.

use std::time::Duration;

use distribkv_client::keyspace::Members;
use distribkv_client::tls::{ClientTls, Files};
use distribkv_client::wire::v1::change_members_request::{self, Add};
use distribkv_client::wire::v1::change_placement_request::Change;
use distribkv_client::wire::v1::{ChangePlacementRequest, PlacementRequest, PlacementSettings};
use distribkv_client::{Clerk, Error, Options, Security};

/// The longest wait for the moves. They continue afterwards.
const WAIT_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The placement that a local cluster should have.
pub struct LocalPlacement {
    pub replicas: u16,
    /// The addresses of the founders.
    pub endpoints: Vec<String>,
    /// The further nodes that have never started.
    pub joiners: Vec<Add>,
    pub tls: Option<Files>,
}

impl LocalPlacement {
    /// Blocks until the shards are in place.
    pub fn run(self) -> Result<(), Box<dyn std::error::Error>> {
        let mut security = Security::default();
        if let Some(files) = self.tls.clone() {
            security = security.with_tls(ClientTls::load(files)?);
        }
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let clerk = Clerk::connect_secure(self.endpoints.clone(), Options::default(), security)?;
            let placed = tokio::time::timeout(WAIT_MAX, self.place(&clerk.members())).await;
            Ok(placed.map_err(|_| format!("the moves take longer than {WAIT_MAX:?}"))??)
        })
    }

    async fn place(&self, members: &Members) -> Result<(), Error> {
        let settings = PlacementSettings { replicas: Some(self.replicas.into()), dead_after_ms: None };
        let set = ChangePlacementRequest { change: Some(Change::Set(settings)), dry_run: false };
        let known = members.change_placement(set).await?.placement.unwrap_or_default().members;
        for joiner in self.joiners.iter().filter(|joiner| known.iter().all(|it| it.name != joiner.name)) {
            members.change(change_members_request::Change::Add(joiner.clone())).await?;
        }
        let current = async || {
            tokio::time::sleep(POLL_INTERVAL).await;
            members.placement(PlacementRequest { linearizable: true, progress: false }).await
        };
        for joiner in &self.joiners {
            while current().await?.members.iter().any(|it| it.name == joiner.name && it.state != "voter") {}
        }
        // This ends the wait for further members.
        members.change_placement(set).await?;
        loop {
            let placement = current().await?;
            if placement.moves.is_empty() || placement.paused {
                return Ok(());
            }
        }
    }
}
