//! Lists and changes the members of a cluster.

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
}
