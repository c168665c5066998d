//! The etcd keyspace, which etcd clients see: keys with history, watches and leases.
//!
//! ```no_run
//! use distribkv_client::Clerk;
//! use distribkv_client::wire::etcdserverpb::PutRequest;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let keyspace = Clerk::connect(["localhost:10001", "localhost:10002", "localhost:10003"])?.keyspace();
//! let mut watcher = keyspace.watch_prefix(b"workers/").await?;
//!
//! // The key exists until 10 s after the last renewal of its lease.
//! let lease = keyspace.grant(10).await?.id;
//! let _renewals = keyspace.keep_alive(lease).await?;
//! keyspace.put_with(PutRequest { key: "workers/7".into(), lease, ..Default::default() }).await?;
//!
//! loop {
//!     for event in watcher.next().await? {
//!         println!("{:?} {:?}", event.r#type(), event.kv);
//!     }
//! }
//! # }
//! ```
//!
//! Every node serves the keyspace. Calls stay with one node until it fails, and then go to the next endpoint.
//! A watch or a keep-alive also adds the other members of the cluster to the endpoints.
//!
//! [`Security::with_keyspace`](crate::Security::with_keyspace), or the port of a created keyspace as the
//! endpoint, selects that keyspace instead of `etcd`. After its restore, watchers end with
//! [`WatchError::Compacted`].
//!
//! If the endpoints get another cluster, calls continue there. A watcher or a scan that began in the old one
//! ends with [`Error::ChangeRequest`], unless its revision counts as compacted in the new one.
//!
//! The keyspace has no sessions, so a write is retried only if it certainly was not executed. Otherwise it
//! ends with [`Error::CheckOutcome`], which no read does.

mod admin;
mod caller;
mod history;
mod lease;
mod members;
mod mirror;
mod pages;
mod parts;
mod snapshot;
mod watcher;

use std::time::Duration;

use bytes::Bytes;
use tonic::metadata::MetadataValue;
use tonic::{Code, Response, Status};

use crate::clerk::{Clerk, range_of_prefix};
use crate::error::Error;
use crate::wire::etcdserverpb as pb;
use caller::{Access, Caller, kv_client};
use pb::auth_client::AuthClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;

pub use admin::Keyspaces;
pub use lease::{KeepAlive, LeaseLost};
pub use members::Members;
#[doc(hidden)]
pub use mirror::MirrorCalls;
pub use pages::Pages;
pub use parts::Parts;
pub use snapshot::Snapshot;
pub use watcher::{WatchError, Watcher};

/// A client of the etcd keyspace. It is cheap to clone, and shares the connections of its [`Clerk`].
#[derive(Clone)]
pub struct Keyspace {
    caller: Caller,
}

impl Clerk {
    /// The etcd keyspace. Its keys are separate from those of the Clerk's own calls.
    #[must_use]
    pub fn keyspace(&self) -> Keyspace {
        Keyspace { caller: Caller::new(self.clone()) }
    }
}

/// Calls on keys.
impl Keyspace {
    /// Reads a key; `kvs` is empty if it does not exist. The read is linearizable.
    pub async fn get(&self, key: impl Into<Vec<u8>>) -> Result<pb::RangeResponse, Error> {
        self.range(pb::RangeRequest { key: key.into().into(), ..Default::default() }).await
    }

    /// Reads a key or a range in one response.
    pub async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        Ok(self.caller.range(request).await?.response)
    }

    /// Reads a range in pages, all at one revision. The order is by key, whatever the request asks for.
    #[must_use]
    pub fn scan(&self, request: pb::RangeRequest) -> Pages {
        Pages::new(self.caller.for_bulk(), request)
    }

    /// Reads a range in parts, all at the current revision. Unlike [`Self::scan`], it survives a compaction,
    /// but not the failure of its node. With a server that lacks RangeStream, it is a scan.
    pub async fn stream(&self, keys: KeyRange) -> Result<Parts, Error> {
        let KeyRange { key, range_end } = keys;
        Parts::start(self.caller.for_bulk(), pb::RangeRequest { key, range_end, ..Default::default() }).await
    }

    /// Writes a key.
    pub async fn put(
        &self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
    ) -> Result<pb::PutResponse, Error> {
        let (key, value) = (key.into().into(), value.into().into());
        self.put_with(pb::PutRequest { key, value, ..Default::default() }).await
    }

    /// Writes a key with the given request, which can attach it to a lease.
    pub async fn put_with(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        let send = |channel, request| async move { kv_client(channel).put(request).await };
        self.caller.call(Access::Write, request, send).await
    }

    /// Deletes a key.
    pub async fn delete(&self, key: impl Into<Vec<u8>>) -> Result<pb::DeleteRangeResponse, Error> {
        self.delete_with(pb::DeleteRangeRequest { key: key.into().into(), ..Default::default() }).await
    }

    /// Deletes a key or a range atomically.
    pub async fn delete_with(
        &self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        let send = |channel, request| async move { kv_client(channel).delete_range(request).await };
        self.caller.call(Access::Write, request, send).await
    }

    /// Executes one branch of a transaction atomically. It is retried like a write.
    pub async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        let send = |channel, request| async move { kv_client(channel).txn(request).await };
        self.caller.call(Access::Write, request, send).await
    }

    /// Discards the history before a revision.
    pub async fn compact(&self, revision: i64) -> Result<pb::CompactionResponse, Error> {
        let send = |channel, request| async move { kv_client(channel).compact(request).await };
        self.caller.call(Access::Write, pb::CompactionRequest { revision, physical: false }, send).await
    }

    /// Watches a key or a range from `start_revision`, or from now if that is 0. The client sets `watch_id`,
    /// `fragment` and `progress_notify`.
    pub async fn watch(&self, request: pb::WatchCreateRequest) -> Result<Watcher, Error> {
        Watcher::start(self.caller.clone(), pb::WatchCreateRequest { fragment: false, ..request }).await
    }

    /// A watcher that is only for [`Watcher::next_of_stream`], because its responses may be fragments.
    #[doc(hidden)]
    pub async fn watch_fragments(&self, request: pb::WatchCreateRequest) -> Result<Watcher, Error> {
        Watcher::start(self.caller.clone(), pb::WatchCreateRequest { fragment: true, ..request }).await
    }

    /// Watches the keys with a prefix from now.
    pub async fn watch_prefix(&self, prefix: &[u8]) -> Result<Watcher, Error> {
        let KeyRange { key, range_end } = KeyRange::of_prefix(prefix);
        self.watch(pb::WatchCreateRequest { key, range_end, ..Default::default() }).await
    }
}

/// Calls on leases. Times are in seconds.
impl Keyspace {
    /// Creates a lease. The cluster chooses its id, and may raise a very short TTL.
    pub async fn grant(&self, ttl: i64) -> Result<pb::LeaseGrantResponse, Error> {
        self.grant_with(pb::LeaseGrantRequest { ttl, id: 0 }).await
    }

    /// Creates a lease with the given request, which can choose its id.
    pub async fn grant_with(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse, Error> {
        let send = |channel, request| async move { LeaseClient::new(channel).lease_grant(request).await };
        self.caller.call(Access::Write, request, send).await
    }

    /// Ends a lease and deletes its keys.
    pub async fn revoke(&self, id: i64) -> Result<pb::LeaseRevokeResponse, Error> {
        let send = |channel, request| async move { LeaseClient::new(channel).lease_revoke(request).await };
        self.caller.call(Access::Write, pb::LeaseRevokeRequest { id }, send).await
    }

    /// The granted and the remaining time of a lease; `None` if it does not exist.
    pub async fn time_to_live(&self, id: i64) -> Result<Option<pb::LeaseTimeToLiveResponse>, Error> {
        let send =
            |channel, request| async move { LeaseClient::new(channel).lease_time_to_live(request).await };
        let response =
            self.caller.call(Access::Read, pb::LeaseTimeToLiveRequest { id, keys: false }, send).await?;
        Ok((response.granted_ttl > 0).then_some(response))
    }

    /// The ids of all leases.
    pub async fn leases(&self) -> Result<Vec<i64>, Error> {
        let send = |channel, request| async move {
            LeaseClient::new(channel).max_decoding_message_size(usize::MAX).lease_leases(request).await
        };
        let response = self.caller.call(Access::Read, pb::LeaseLeasesRequest {}, send).await?;
        Ok(response.leases.iter().map(|lease| lease.id).collect())
    }

    /// Restarts the TTL of a lease once, and returns that TTL.
    pub async fn renew(&self, id: i64) -> Result<i64, LeaseLost> {
        lease::renew(&self.caller, id).await
    }

    /// Renews a lease now, and then after every third of its TTL until the result is dropped.
    pub async fn keep_alive(&self, id: i64) -> Result<KeepAlive, LeaseLost> {
        KeepAlive::start(self.caller.clone(), id).await
    }
}

/// Calls for maintenance.
impl Keyspace {
    /// The status of one node's replica, with its size.
    pub async fn status(&self) -> Result<pb::StatusResponse, Error> {
        let send = |channel, request| async move { MaintenanceClient::new(channel).status(request).await };
        self.caller.call(Access::StaleRead, pb::StatusRequest {}, send).await
    }

    /// Lists, raises or clears alarms. A change needs the role root.
    pub async fn alarm(&self, request: pb::AlarmRequest) -> Result<pb::AlarmResponse, Error> {
        let is_read = request.action() == pb::alarm_request::AlarmAction::Get;
        let send = |channel, request| async move { MaintenanceClient::new(channel).alarm(request).await };
        self.caller.call(if is_read { Access::Read } else { Access::Idempotent }, request, send).await
    }

    /// Starts a snapshot in etcd's format, which needs the role root. `idle_timeout` limits each wait for
    /// data. A node sends none until it has read all keys.
    pub async fn snapshot(&self, idle_timeout: Duration) -> Result<Snapshot, Error> {
        Snapshot::start(&self.caller, idle_timeout).await
    }

    /// Waits until a node accepts a connection to the keyspace.
    pub(crate) async fn reach(&self) -> Result<(), Error> {
        self.caller.reach().await.map(drop)
    }

    /// Transfers the leadership to the member with this id. The current leader need not be an endpoint.
    pub async fn move_leader(&self, target_id: u64) -> Result<(), Error> {
        let send = |channel, mut request: tonic::Request<pb::MoveLeaderRequest>| async move {
            request.metadata_mut().insert("distribkv-forward", MetadataValue::from_static("true"));
            match MaintenanceClient::new(channel).move_leader(request).await {
                // etcd and earlier versions forward nothing. This status makes the caller try the next node.
                Err(status) if status.message() == "etcdserver: not leader" => {
                    Err(Status::unavailable("etcdserver: no leader"))
                }
                answer => answer,
            }
        };
        // Both calls together take about one timeout.
        self.caller.with_timeout(self.caller.timeout() / 3).discover_members().await;
        let caller = self.caller.with_timeout(self.caller.timeout() * 2 / 3);
        caller.call(Access::Write, pb::MoveLeaderRequest { target_id }, send).await.map(drop)
    }
}

/// Calls for a migration.
impl Keyspace {
    /// Raises the revision to at least `revision`, and returns the current one. If it rises, all history is
    /// discarded and every watcher is cancelled. etcd does not have this call.
    pub async fn advance_revision(&self, revision: i64) -> Result<i64, Error> {
        let send =
            |channel, request| async move { MaintenanceClient::new(channel).advance_revision(request).await };
        // It is idempotent, so it is retried like a read.
        let response = self.caller.call(Access::Read, pb::AdvanceRevisionRequest { revision }, send).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Whether access control is on. `None` if the server does not report it, as etcd before 3.5.
    pub async fn has_access_control(&self) -> Result<Option<bool>, Error> {
        let send = |channel, request| async move {
            match AuthClient::new(channel).auth_status(request).await {
                Ok(response) => Ok(response.map(|status| Some(status.enabled))),
                // Only root may ask while it is on.
                Err(status) if status.code() == Code::PermissionDenied => Ok(Response::new(Some(true))),
                Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
                Err(status) => Err(status),
            }
        };
        self.caller.call(Access::Read, pb::AuthStatusRequest {}, send).await
    }
}

/// A range of keys in the form of etcd's requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The first key.
    pub key: Bytes,
    /// The exclusive end. One zero byte stands for no end, and no bytes for `key` alone.
    pub range_end: Bytes,
}

impl KeyRange {
    /// The keys from `start` up to, but not including, `end`. An empty bound does not limit the range.
    #[must_use]
    pub fn between(start: Bytes, end: Bytes) -> Self {
        if end == [0][..] {
            // No key precedes this end, but as `range_end` it would select all keys.
            return Self { key: Bytes::from_static(&[1]), range_end: Bytes::from_static(&[1]) };
        }
        let or_zero = |bound: Bytes| if bound.is_empty() { Bytes::from_static(&[0]) } else { bound };
        Self { key: or_zero(start), range_end: or_zero(end) }
    }

    /// The keys that begin with `prefix`.
    #[must_use]
    pub fn of_prefix(prefix: &[u8]) -> Self {
        let (start, end) = range_of_prefix(prefix);
        Self::between(start, end)
    }
}
