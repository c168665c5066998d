//! Maintenance of single nodes: snapshots on request, and backups. These requests bypass the policy and are
//! not retried.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::ShardId;

use crate::clerk::Clerk;
use crate::error::Error;
use crate::gate::Scope;
use crate::nodes::{in_order, in_time};
use crate::rpc;
use crate::wire::v1;
use crate::wire::v1::maintenance_client::MaintenanceClient;

/// The result of a snapshot request to one node.
#[derive(Clone, Debug)]
pub struct NodeSnapshot {
    /// The address of the node.
    pub address: String,
    /// `Ok` if the snapshots are durable.
    pub outcome: Result<(), Error>,
}

/// A backup that is being received from a node.
pub struct BackupStream {
    pub(crate) address: String,
    pub(crate) stream: tonic::Streaming<v1::BackupResponse>,
    pub(crate) idle_timeout: Duration,
}

impl Clerk {
    /// The endpoints that this client was given.
    #[must_use]
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Asks every endpoint to write snapshots of these shards (an empty list means all), and waits until they
    /// are durable.
    pub async fn snapshot(&self, shards: &[ShardId]) -> Vec<NodeSnapshot> {
        let timeout = self.options.timeout;
        let request = v1::SnapshotRequest { shards: shards.iter().map(|shard| shard.0).collect() };
        let asked = self.endpoints.iter().map(|address| {
            let channel = self.direct_channel(address, Scope::Any);
            let request = request.clone();
            let address = address.clone();
            async move {
                let outcome = match channel.await {
                    Ok(channel) => {
                        let mut maintenance = MaintenanceClient::new(channel);
                        let asked = maintenance.snapshot(rpc::with_deadline(request, timeout));
                        in_time(&address, timeout, asked).await.map(|_| ())
                    }
                    Err(error) => Err(error),
                };
                NodeSnapshot { address, outcome }
            }
        });
        in_order(asked).await
    }

    /// Starts a backup of the cluster on one of its nodes. The client's timeout limits the time between two
    /// messages of the node, not the whole backup.
    ///
    /// # Errors
    /// The node could not be reached, or refused. Another node may succeed.
    pub async fn backup(&self, address: &str) -> Result<BackupStream, Error> {
        let is_endpoint = self.endpoints.iter().any(|endpoint| endpoint == address);
        let channel =
            self.direct_channel(address, if is_endpoint { Scope::Cluster } else { Scope::Any }).await?;
        let idle_timeout = self.options.timeout;
        let mut maintenance = MaintenanceClient::new(channel);
        let asked = maintenance.backup(v1::BackupRequest {});
        let stream = in_time(address, idle_timeout, asked).await?.into_inner();
        Ok(BackupStream { address: address.to_owned(), stream, idle_timeout })
    }
}

impl BackupStream {
    /// The next bytes of the backup file, and `None` after the last. Empty bytes are a sign of life from a
    /// node that is still preparing data. The caller must check that the backup is complete.
    ///
    /// # Errors
    /// The node aborted the backup or stopped answering. The bytes received so far are not a valid backup.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let message = in_time(&self.address, self.idle_timeout, self.stream.message()).await?;
        Ok(message.map(|response| response.chunk))
    }
}
