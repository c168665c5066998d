//! Lists and changes the members of a cluster, and the placement of shards on them.

use tonic::{Code, Status};

use super::caller::{Access, Caller};
use crate::clerk::Clerk;
use crate::error::Error;
use crate::wire::v1;
use crate::wire::v1::change_members_request::Change;
use crate::wire::v1::cluster_client::ClusterClient;
use crate::wire::v1::maintenance_client::MaintenanceClient;

/// A client for the members of a cluster. It also uses members that are no endpoints, so it can remove those.
#[derive(Clone)]
pub struct Members(Caller);

impl Clerk {
    /// A client for the members, with this Clerk's connections and timeout.
    #[must_use]
    pub fn members(&self) -> Members {
        Members(Caller::new(self.clone()))
    }
}

/// Ends the retries of a call about placement at a node of an earlier version. Its cluster has no placement.
fn refuse_unknown(status: Status) -> Status {
    if status.code() == Code::Unimplemented { Status::failed_precondition("unknown method") } else { status }
}

impl Members {
    /// Lists the members.
    ///
    /// # Errors
    /// No node answered in time. A linearizable list needs a quorum.
    pub async fn list(&self, request: v1::MembersRequest) -> Result<Vec<v1::MemberInfo>, Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).members(request).await };
        let members = self.0.call(Access::Read, request, send).await?.members;
        self.0.use_addresses(members.iter().flat_map(|member| &member.client_urls));
        Ok(members)
    }

    /// Whether any host can join the cluster, although its clients need TLS or a login.
    ///
    /// # Errors
    /// No node answered in time, or its version does not report this.
    pub async fn are_unprotected(&self) -> Result<bool, Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).problems(request).await };
        Ok(self.0.call(Access::Read, v1::ProblemsRequest {}, send).await?.peers_unprotected)
    }

    /// Begins a change, which the cluster then completes by itself. Needs the role root.
    ///
    /// # Errors
    /// [`Error::ChangeRequest`] has the reason of a refusal. After [`Error::CheckOutcome`], list the members.
    pub async fn change(&self, change: Change) -> Result<v1::ChangeMembersResponse, Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).change_members(request).await };
        self.0.call(Access::Write, v1::ChangeMembersRequest { change: Some(change) }, send).await
    }

    /// Makes a leaving member a voter again. Needs the role root.
    ///
    /// # Errors
    /// As for [`Self::change`].
    pub async fn cancel_removal(&self, node_id: u32) -> Result<v1::ChangeMembersResponse, Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).cancel_removal(request).await };
        self.0.call(Access::Write, v1::CancelRemovalRequest { node_id }, send).await
    }

    /// Returns the groups that would lose their quorum if some members stopped now. Needs the role root.
    ///
    /// # Errors
    /// No node of version 0.7.0 or later answered in time, or the system group has no quorum.
    pub async fn check_stop(&self, request: v1::CheckStopRequest) -> Result<v1::CheckStopResponse, Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).check_stop(request).await };
        // It takes longer than an attempt of a read may.
        match self.0.call(Access::Idempotent, request, send).await {
            Err(Error::CheckOutcome { last }) => Err(Error::TryAgain { last }),
            outcome => outcome,
        }
    }

    /// Returns the moves that would follow a change, without making it. `zone` is that of an added member, or
    /// empty. Needs the role root.
    ///
    /// # Errors
    /// [`Error::ChangeRequest`] has the reason for which the change would be refused.
    pub async fn preview(&self, change: Change, zone: &str) -> Result<v1::ChangePlacementResponse, Error> {
        let send = |channel, request| async move {
            MaintenanceClient::new(channel).preview_members(request).await.map_err(refuse_unknown)
        };
        let change = Some(v1::ChangeMembersRequest { change: Some(change) });
        self.0.call(Access::Read, v1::PreviewMembersRequest { change, zone: zone.into() }, send).await
    }

    /// Returns the holders of each shard, and the moves that run or are planned.
    ///
    /// # Errors
    /// No node answered in time, or its version is before 0.6.0. A linearizable request needs a quorum.
    pub async fn placement(&self, request: v1::PlacementRequest) -> Result<v1::PlacementResponse, Error> {
        let send = |channel, request| async move {
            ClusterClient::new(channel).placement(request).await.map_err(refuse_unknown)
        };
        self.0.call(if request.linearizable { Access::Read } else { Access::StaleRead }, request, send).await
    }

    /// Returns the placement as one node knows it, without retries.
    ///
    /// # Errors
    /// The node could not be reached, refused, or has a version before 0.6.0.
    pub async fn placement_at(&self, address: &str) -> Result<v1::PlacementResponse, Error> {
        let request = v1::PlacementRequest::default();
        let send = |channel| async move { ClusterClient::new(channel).placement(request).await };
        self.0.call_at(address, send).await
    }

    /// Sets the number of replicas, or pauses or resumes the moves. Needs the role root.
    ///
    /// # Errors
    /// [`Error::ChangeRequest`] has the reason of a refusal. After [`Error::CheckOutcome`], repeat the call.
    pub async fn change_placement(
        &self,
        request: v1::ChangePlacementRequest,
    ) -> Result<v1::ChangePlacementResponse, Error> {
        let send = |channel, request| async move {
            MaintenanceClient::new(channel).change_placement(request).await.map_err(refuse_unknown)
        };
        self.0.call(if request.dry_run { Access::Read } else { Access::Idempotent }, request, send).await
    }
}
