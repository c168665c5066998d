//! Lists, creates, restores and deletes the keyspaces of a cluster.

use std::hash::{BuildHasher as _, RandomState};

use tonic::{Request, Response, Status};

use super::caller::{Access, Answered, Caller};
use crate::clerk::Clerk;
use crate::error::Error;
use crate::login::UserChannel;
use crate::maintenance::BackupStream;
use crate::rpc::if_known;
use crate::wire::v1;
use crate::wire::v1::change_keyspace_request::{Change, Plain};
use crate::wire::v1::cluster_client::ClusterClient;
use crate::wire::v1::maintenance_client::MaintenanceClient;

/// A client that manages keyspaces. It needs an operator, and connections that select no created keyspace.
#[derive(Clone)]
pub struct Keyspaces(Caller);

impl Clerk {
    /// Ends an upgrade. The nodes then use the features of their version, and cannot return to the one
    /// before. The `obstacles` of the answer name the members that have not confirmed it yet. Unlike
    /// `kvctl cluster finalize`, it does not check the archivers.
    ///
    /// # Errors
    /// A member is down or runs an earlier version, or the user lacks the role root.
    pub async fn finalize(&self) -> Result<v1::FeaturesResponse, Error> {
        let send = |channel, request| async move { MaintenanceClient::new(channel).finalize(request).await };
        self.keyspaces().0.call(Access::Idempotent, v1::FinalizeRequest {}, send).await
    }

    /// A client that manages keyspaces, with this Clerk's connections and timeout.
    #[must_use]
    pub fn keyspaces(&self) -> Keyspaces {
        Keyspaces(Caller::new(self.clone()))
    }
}

/// Calls that are retried on any node, even after an attempt without an answer.
impl Keyspaces {
    /// Lists the created keyspaces.
    ///
    /// # Errors
    /// No node answered in time. A linearizable list needs a quorum.
    pub async fn list(&self, request: v1::ListKeyspacesRequest) -> Result<v1::ListKeyspacesResponse, Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).list_keyspaces(request).await };
        self.0.call(Access::Read, request, send).await
    }

    /// Records a change, and returns the keyspace if it exists afterwards. The client sets a missing id of
    /// the request.
    ///
    /// # Errors
    /// [`Error::ChangeRequest`] has the reason of a refusal. After [`Error::CheckOutcome`], list again.
    pub async fn change(
        &self,
        mut request: v1::ChangeKeyspaceRequest,
    ) -> Result<Option<v1::KeyspaceInfo>, Error> {
        if request.request_id == 0 {
            request.request_id = RandomState::new().hash_one(&request.name).max(1);
        }
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).change_keyspace(request).await };
        Ok(self.0.call(Access::Idempotent, request, send).await?.keyspace)
    }

    /// The settings for an archive. `None`: the node lacks the call, and the next call asks another one.
    #[doc(hidden)]
    pub async fn export_settings(
        &self,
        request: v1::ExportSettingsRequest,
    ) -> Result<Option<v1::ExportSettingsResponse>, Error> {
        let send = |channel, request| async move {
            if_known(MaintenanceClient::new(channel).export_settings(request).await)
        };
        let answered = self.0.call_with_address(Access::Read, request, send).await?;
        if answered.response.is_none() {
            self.0.avoid(&answered.address);
        }
        Ok(answered.response)
    }

    /// The users and roles that [`Self::export_settings`] has only listed.
    #[doc(hidden)]
    pub async fn export_accounts(&self, keyspaces: Vec<u64>) -> Result<v1::ExportAccountsResponse, Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).export_accounts(request).await };
        self.0.call(Access::Read, v1::ExportAccountsRequest { keyspaces }, send).await
    }

    /// Decides whether a client certificate with the name of a user logs in as that user.
    ///
    /// # Errors
    /// The request was refused, or no node answered in time. It may be repeated.
    pub async fn set_certificate(&self, request: v1::SetCertificateRequest) -> Result<(), Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).set_certificate(request).await };
        self.0.call(Access::Idempotent, request, send).await.map(drop)
    }

    /// Changes the rate limits of a created keyspace.
    ///
    /// # Errors
    /// The request was refused, or no node answered in time. It may be repeated.
    pub async fn set_rate_limits(&self, request: v1::SetRateLimitsRequest) -> Result<(), Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).set_rate_limits(request).await };
        self.0.call(Access::Idempotent, request, send).await.map(drop)
    }

    /// Starts a backup of the native keys. The next call asks another node, in case this one fails.
    #[doc(hidden)]
    pub async fn backup_shards(&self) -> Result<BackupStream, Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).backup_shards(request).await };
        let Answered { address, response: stream, .. } =
            self.0.call_with_address(Access::Read, v1::BackupRequest {}, send).await?;
        self.0.avoid(&address);
        Ok(BackupStream { address: address.to_string(), stream, idle_timeout: self.0.timeout() })
    }

    /// Stores keys and leases in the hidden group of a restore.
    ///
    /// # Errors
    /// The request was refused, or no node answered in time. It may be repeated.
    pub async fn import(&self, request: v1::ImportKeysRequest) -> Result<(), Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).import_keys(request).await };
        self.0.call(Access::Idempotent, request, send).await.map(drop)
    }
}

/// The reports of archivers. These calls also work in a created keyspace.
#[doc(hidden)]
impl Keyspaces {
    /// It has no effect if every node lacks the call.
    pub async fn report_archiver(&self, request: v1::ReportArchiverRequest) -> Result<(), Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).report_archiver(request).await };
        self.call_if_known(request, send).await.map(drop)
    }

    /// Sends only the report if the details do not pass.
    pub async fn report_archiver_details(
        &self,
        request: v1::ReportArchiverDetailsRequest,
    ) -> Result<(), Error> {
        let send = |channel, request| async move {
            MaintenanceClient::new(channel).report_archiver_details(request).await
        };
        match self.call_if_known(request.clone(), send).await {
            Ok(Some(_)) => Ok(()),
            // A proxy may refuse an unlisted method with any status.
            _ => self.report_archiver(request.report.unwrap_or_default()).await,
        }
    }

    /// Returns whether the archive had a report.
    pub async fn forget_archiver(&self, url: String) -> Result<bool, Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).forget_archiver(request).await };
        Ok(self.call_if_known(v1::ForgetArchiverRequest { url }, send).await?.is_some_and(|it| it.found))
    }

    /// `None`: the cluster is not finalized. If a shard is missing, the next call asks another node.
    pub async fn log_positions(&self, timeout_ms: u32) -> Result<Option<v1::LogPositionsResponse>, Error> {
        let send = |channel, request| async move {
            if_known(MaintenanceClient::new(channel).log_positions(request).await)
        };
        let answered =
            self.0.call_with_address(Access::Read, v1::LogPositionsRequest { timeout_ms }, send).await?;
        if answered.response.as_ref().is_none_or(|it| it.positions.len() < it.shards as usize) {
            self.0.avoid(&answered.address);
        }
        Ok(answered.response)
    }

    pub async fn read_log(&self, request: v1::ReadLogRequest) -> Result<v1::ReadLogResponse, Error> {
        let send = |channel, request| async move { MaintenanceClient::new(channel).read_log(request).await };
        self.0.call(Access::Read, request, send).await
    }

    pub async fn hold_log(&self, request: v1::HoldLogRequest) -> Result<(), Error> {
        let send = |channel, request| async move { MaintenanceClient::new(channel).hold_log(request).await };
        self.0.call(Access::Idempotent, request, send).await.map(drop)
    }

    /// Asks one node, without retries.
    pub async fn archivers_at(&self, address: &str) -> Result<v1::ArchiversResponse, Error> {
        let send = |channel| async { ClusterClient::new(channel).archivers(v1::ArchiversRequest {}).await };
        self.0.call_at(address, send).await
    }

    /// Like [`Self::archivers_at`]. It needs a node of 0.6.0.
    pub async fn archiver_details_at(&self, address: &str) -> Result<v1::ArchiverDetailsResponse, Error> {
        let send =
            |channel| async { ClusterClient::new(channel).archiver_details(v1::ArchiversRequest {}).await };
        self.0.call_at(address, send).await
    }

    /// Sends an idempotent change to the first node that has the call. `None`: no node has it.
    async fn call_if_known<M: prost::Message + Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        request: M,
        send: impl Fn(UserChannel, Request<M>) -> F,
    ) -> Result<Option<T>, Error> {
        let send = |channel, request| {
            let answer = send(channel, request);
            async move { if_known(answer.await) }
        };
        for _ in 0..self.0.node_count() {
            let answered = self.0.call_with_address(Access::Idempotent, request.clone(), &send).await?;
            if answered.response.is_some() {
                return Ok(answered.response);
            }
            self.0.avoid(&answered.address);
        }
        Ok(None)
    }
}

/// Calls on single nodes, without retries.
#[doc(hidden)]
impl Keyspaces {
    /// The members as an endpoint knows them. If it answers, later calls try it first.
    pub async fn members_at(&self, address: &str) -> Result<v1::MembersResponse, Error> {
        let send =
            |channel| async { ClusterClient::new(channel).members(v1::MembersRequest::default()).await };
        let members = self.0.call_at(address, send).await?;
        self.0.prefer(address);
        Ok(members)
    }

    pub async fn list_at(
        &self,
        address: &str,
        request: v1::ListKeyspacesRequest,
    ) -> Result<v1::ListKeyspacesResponse, Error> {
        let send = |channel| async { MaintenanceClient::new(channel).list_keyspaces(request).await };
        self.0.call_at(address, send).await
    }

    pub async fn rate_limits_at(&self, address: &str) -> Result<v1::ListRateLimitsResponse, Error> {
        let request = v1::ListRateLimitsRequest {};
        let send = |channel| async move { MaintenanceClient::new(channel).list_rate_limits(request).await };
        self.0.call_at(address, send).await
    }

    /// Checks that a node has the port and the file descriptors for a keyspace.
    pub async fn check_at(
        &self,
        address: &str,
        name: String,
        settings: v1::KeyspaceSettings,
    ) -> Result<(), Error> {
        let change = Some(Change::Check(Plain {}));
        let request = v1::ChangeKeyspaceRequest { name, settings: Some(settings), request_id: 0, change };
        let send = |channel| async { MaintenanceClient::new(channel).change_keyspace(request).await };
        self.0.call_at(address, send).await.map(drop)
    }
}
