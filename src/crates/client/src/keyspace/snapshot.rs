//! Receives a keyspace as a snapshot file of etcd.

use std::time::Duration;

use tonic::Streaming;

use super::caller::{Answered, Caller};
use crate::error::Error;
use crate::wire::etcdserverpb as pb;
use pb::maintenance_client::MaintenanceClient;

/// A snapshot that is being received from one node.
pub struct Snapshot {
    caller: Caller,
    stream: Answered<Streaming<pb::SnapshotResponse>>,
}

impl Snapshot {
    pub(super) async fn start(caller: &Caller, idle_timeout: Duration) -> Result<Self, Error> {
        // A node sorts the keys before it answers, which may take longer than an attempt of a call.
        let address = caller.reach().await?;
        let caller = caller.with_timeout(idle_timeout);
        let send = |channel| async { MaintenanceClient::new(channel).snapshot(pb::SnapshotRequest {}).await };
        let response = caller.call_at(&address, send).await?;
        Ok(Self { caller, stream: Answered { address, identity: None, response } })
    }

    /// The next part of the file, and `None` after the last. The caller must verify the file.
    ///
    /// # Errors
    /// The node failed. The parts so far are useless, and a new snapshot comes from another node.
    pub async fn next(&mut self) -> Result<Option<pb::SnapshotResponse>, Error> {
        self.caller.wait_for(&self.stream.address, self.stream.response.message()).await
    }
}
