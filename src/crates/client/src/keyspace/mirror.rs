//! The calls of `kvctl mirror`, to a mirror and to its source.

use std::time::Duration;

use tonic::Response;

use super::caller::{Access, Caller, kv_client};
use crate::clerk::Clerk;
use crate::error::{Cause, Error};
use crate::login::NOT_FOR_LEARNER;
use crate::rpc::if_known;
use crate::tls_connector::is_mismatch;
use crate::wire::{etcdserverpb as pb, v1};
use pb::auth_client::AuthClient;
use pb::lease_client::LeaseClient;

/// The time for which a member is asked whether it leads.
const LEADER_WAIT: Duration = Duration::from_millis(200);

/// A client that shares the nodes of its Clerk's [`Keyspace`](super::Keyspace).
#[derive(Clone)]
pub struct MirrorCalls(Caller);

impl Clerk {
    #[doc(hidden)]
    #[must_use]
    pub fn mirror_calls(&self) -> MirrorCalls {
        MirrorCalls(Caller::new(self.clone()))
    }
}

impl MirrorCalls {
    /// `None`: the server is an etcd, or an earlier version.
    pub async fn mirror(&self, request: v1::MirrorRequest) -> Result<Option<v1::MirrorResponse>, Error> {
        let send = |channel, request| async move {
            let client = v1::maintenance_client::MaintenanceClient::new(channel);
            if_known(client.max_decoding_message_size(usize::MAX).mirror(request).await)
        };
        // Each call may be repeated, and a node that has stopped must not use up the timeout.
        self.0.for_bulk().call(Access::Read, request, send).await
    }

    /// `None`: the server does not report it, as etcd before 3.5.
    pub async fn auth_status(&self) -> Result<Option<pb::AuthStatusResponse>, Error> {
        let send =
            |channel, request| async move { if_known(AuthClient::new(channel).auth_status(request).await) };
        self.0.call(Access::Read, pb::AuthStatusRequest {}, send).await
    }

    /// The leases of one member, which its header names. etcd does not wait for that member to catch up.
    pub async fn leases(&self) -> Result<pb::LeaseLeasesResponse, Error> {
        let send = |channel, request| async move {
            LeaseClient::new(channel).max_decoding_message_size(usize::MAX).lease_leases(request).await
        };
        self.0.call(Access::Read, pb::LeaseLeasesRequest {}, send).await
    }

    /// The members, as one of them lists them.
    pub async fn members(&self) -> Result<pb::MemberListResponse, Error> {
        let send = |channel, request| async move {
            pb::cluster_client::ClusterClient::new(channel).member_list(request).await
        };
        self.0.call(Access::Read, pb::MemberListRequest { linearizable: true }, send).await
    }

    /// Whether a CORRUPT alarm of etcd refuses the delete of a key, which must not exist.
    pub async fn refuses_delete(&self, key: Vec<u8>) -> Result<bool, Error> {
        let send = |channel, request| async move {
            match kv_client(channel).delete_range(request).await {
                Err(status) if status.message() == "etcdserver: corrupt cluster" => Ok(Response::new(true)),
                answer => Ok(answer?.map(|_| false)),
            }
        };
        self.0
            .call(Access::Read, pb::DeleteRangeRequest { key: key.into(), ..Default::default() }, send)
            .await
    }

    /// The status of the server at an address, without retries. `None`: there is none that answers, or it is
    /// a learner of etcd, which cannot take the login.
    ///
    /// # Errors
    /// A server refuses the certificates, the login or the call.
    pub async fn status_at(&self, address: &str) -> Result<Option<pb::StatusResponse>, Error> {
        let mut has_other_settings = false;
        let found = &mut has_other_settings;
        let send = |channel| async move {
            let mut client = pb::maintenance_client::MaintenanceClient::new(channel);
            let answer = client.status(pb::StatusRequest {}).await;
            if let Err(status) = &answer {
                *found = is_mismatch(status);
            }
            answer
        };
        let is_refusal = |error: &Error| {
            error
                .last()
                .is_some_and(|it| matches!(it.cause, Cause::Refused(_)) && it.detail != NOT_FOR_LEARNER)
        };
        match self.0.call_at(address, send).await {
            Err(error) if !has_other_settings && !is_refusal(&error) => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// Lists the alarms through the member of etcd at an address, without retries. etcd passes this call
    /// through its log, behind the earlier proposals of that member.
    pub async fn alarms_at(&self, address: &str) -> Result<pb::AlarmResponse, Error> {
        let send = |channel| async move {
            pb::maintenance_client::MaintenanceClient::new(channel).alarm(pb::AlarmRequest::default()).await
        };
        self.0.call_at(address, send).await
    }

    /// Sends the next calls to this endpoint.
    pub fn prefer(&self, address: &str) {
        self.0.prefer(address);
    }

    /// Sends the next calls to the leader, if it is at one of these addresses.
    pub async fn prefer_leader(&self, addresses: &[String]) {
        let quick = Self(self.0.with_timeout(LEADER_WAIT));
        for address in addresses {
            if let Ok(Some(status)) = quick.status_at(address).await
                && status.header.is_some_and(|header| header.member_id == status.leader)
            {
                return self.0.prefer(address);
            }
        }
    }
}
