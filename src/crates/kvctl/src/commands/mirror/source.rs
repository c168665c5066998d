//! Reads the source of a mirror: an etcd, or a keyspace of distribKV. Nothing here changes it.

use std::io::Write as _;
use std::time::Duration;

use bytes::Bytes;
use distribkv_archive::follow::granted_ttls;
use distribkv_archive::mirroring::Peer as _;
use distribkv_archive::source::keys::Snapshot;
use distribkv_archive::source::spool;
use distribkv_base::ids::Revision;
use distribkv_base::size::Size;
use distribkv_client::Clerk;
use distribkv_client::keyspace::{Keyspace, MirrorCalls};
use distribkv_client::wire::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, StatusResponse};
use distribkv_client::wire::mvccpb;
use distribkv_state::auth::Policy;
use distribkv_state::etcd_snapshot::HashCheck;
use distribkv_state::mvcc::{KeyValue, LeaseId, Stage};
use tokio::task::JoinSet;

use super::fault::MirrorFault;
use super::remote::{Remote, Side};
use crate::shared::print::start_progress;
use crate::shared::source::all_keys;

/// With more leases, their times are read from the leader. A follower forwards each call over HTTP.
const FORWARDED_LEASES_MAX: usize = 100;
/// The time for which a member may send no data of a snapshot.
const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// A member that takes longer to answer counts as stopped.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Source {
    pub clerk: Clerk,
    pub keyspace: Keyspace,
    pub calls: MirrorCalls,
    /// Its cluster id.
    pub id: u64,
    /// Set if it is a keyspace of distribKV. That answers these calls even while it is fenced.
    pub remote: Option<Remote>,
    /// The cluster id of its mirror.
    pub target_id: u64,
}

/// The access control of a source.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Protection {
    pub is_enabled: bool,
    /// The revision of its users.
    pub revision: u64,
}

impl Source {
    pub async fn connect(clerk: Clerk, target_id: u64) -> Result<Self, MirrorFault> {
        let (keyspace, remote) = (clerk.keyspace(), Remote::connect(&clerk, Side::Source).await?);
        let id = match &remote {
            Some(remote) => remote.id,
            None => {
                keyspace.get("\0").await.map_err(MirrorFault::Source)?.header.unwrap_or_default().cluster_id
            }
        };
        if id == target_id {
            return Err(MirrorFault::SourceIsTarget);
        }
        Ok(Self { calls: clerk.mirror_calls(), clerk, keyspace, id, remote, target_id })
    }

    /// Its addresses may lead to another cluster at any time.
    pub fn check_id(&self, found: u64) -> Result<(), MirrorFault> {
        if found == self.id {
            Ok(())
        } else if found == self.target_id {
            Err(MirrorFault::SourceIsTarget)
        } else {
            Err(MirrorFault::WrongSource { found, wanted: self.id })
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, MirrorFault> {
        let response = self.keyspace.range(request).await.map_err(MirrorFault::Source)?;
        self.check_id(response.header.unwrap_or_default().cluster_id).map(|()| response)
    }

    /// The header of a linearizable read.
    pub async fn header(&self) -> Result<ResponseHeader, MirrorFault> {
        Ok(self.range(probe_at(Revision(0))).await?.header.unwrap_or_default())
    }

    /// Its current revision.
    pub async fn revision(&self) -> Result<Revision, MirrorFault> {
        let Some(remote) = &self.remote else {
            return Ok(Revision(self.header().await?.revision.cast_unsigned()));
        };
        let status = remote.summary().await?;
        match status.mirror.stage {
            Stage::Serving => Ok(status.revision),
            Stage::Fenced if status.mirror.source == self.target_id => Ok(status.revision),
            stage => Err(MirrorFault::SourceIsMirror(stage)),
        }
    }

    /// Whether a revision that it has reached can still be read.
    pub async fn has_revision(&self, revision: Revision) -> Result<bool, MirrorFault> {
        if let Some(remote) = &self.remote {
            return Ok(remote.summary().await?.compacted <= revision);
        }
        match self.range(probe_at(revision)).await {
            Err(MirrorFault::Source(error)) if error.is_compacted() => Ok(false),
            read => read.map(|_| true),
        }
    }

    pub async fn version_at(&self, key: Bytes, revision: Revision) -> Result<Option<KeyValue>, MirrorFault> {
        let request = RangeRequest { key, range_end: Bytes::new(), ..self.all_keys(revision) };
        Ok(self.range(request).await?.kvs.pop().map(version_of))
    }

    /// The number of keys at a revision. etcd visits each of them in its index.
    pub async fn count(&self, revision: Revision) -> Result<u64, MirrorFault> {
        Ok(self
            .range(RangeRequest { count_only: true, ..self.all_keys(revision) })
            .await?
            .count
            .cast_unsigned())
    }

    pub fn all_keys(&self, revision: Revision) -> RangeRequest {
        RangeRequest { serializable: self.remote.is_some(), ..all_keys(revision) }
    }

    /// The ids of its leases in order. Those of an etcd may be a moment old.
    pub async fn lease_ids(&self) -> Result<Vec<LeaseId>, MirrorFault> {
        if let Some(remote) = &self.remote {
            return Ok(remote.status(None).await?.leases.into_iter().map(|(id, _)| id).collect());
        }
        Ok(self.listed_leases().await?.0)
    }

    /// The leases of one member of etcd in order, and the id of that member.
    pub async fn listed_leases(&self) -> Result<(Vec<LeaseId>, u64), MirrorFault> {
        let list = self.calls.leases().await.map_err(MirrorFault::Source)?;
        let header = list.header.unwrap_or_default();
        let mut ids: Vec<_> = list.leases.iter().map(|lease| LeaseId(lease.id)).collect();
        ids.sort_unstable();
        self.check_id(header.cluster_id).map(|()| (ids, header.member_id))
    }

    /// The granted times of those of some sorted leases that still exist.
    pub async fn ttls(&self, ids: Vec<LeaseId>) -> Result<Vec<(LeaseId, u64)>, MirrorFault> {
        if let Some(remote) = self.remote.as_ref()
            && !ids.is_empty()
        {
            return Ok(remote.status(Some(ids)).await?.leases);
        }
        if ids.len() > FORWARDED_LEASES_MAX {
            self.calls.prefer_leader(self.clerk.endpoints()).await;
        }
        let ttls =
            granted_ttls(&self.keyspace, ids.iter().map(|id| id.0)).await.map_err(MirrorFault::Source)?;
        Ok(ttls.into_iter().filter(|(_, ttl)| *ttl > 0).map(|(id, ttl)| (LeaseId(id), ttl)).collect())
    }

    /// `None`: it is an etcd before 3.5, which does not report it.
    pub async fn protection(&self) -> Result<Option<Protection>, MirrorFault> {
        let Some(status) = self.calls.auth_status().await.map_err(MirrorFault::Source)? else {
            return Ok(None);
        };
        self.check_id(status.header.unwrap_or_default().cluster_id)?;
        // In the record of a mirror, 0 means that no users are copied.
        Ok(Some(Protection { is_enabled: status.enabled, revision: status.auth_revision + 1 }))
    }

    /// Its users and roles. Only a snapshot of etcd has the hashes of their passwords.
    pub async fn users(&self, snapshot: Option<&Snapshot>) -> Result<Policy, MirrorFault> {
        match (&self.remote, snapshot) {
            (Some(remote), _) => remote.users().await,
            (None, Some(snapshot)) => Ok(snapshot.contents.policy.clone()),
            (None, None) => Ok(self.snapshot().await?.contents.policy),
        }
    }

    /// Saves a snapshot in a temporary file, and verifies it.
    pub async fn snapshot(&self) -> Result<Snapshot, MirrorFault> {
        let (mut file, progress) = (spool::create(None).map_err(MirrorFault::NoSpool)?, start_progress());
        let mut parts = self.keyspace.snapshot(SNAPSHOT_IDLE_TIMEOUT).await.map_err(MirrorFault::Source)?;
        let mut saved = 0;
        while let Some(part) = parts.next().await.map_err(MirrorFault::Source)? {
            file.write_all(&part.blob).map_err(MirrorFault::Spool)?;
            saved += part.blob.len() as u64;
            let total = saved + part.remaining_bytes;
            progress.show(|| format!("saved {:#} of {:#} of a snapshot", Size(saved), Size(total)));
        }
        // The snapshot of an etcd does not name its cluster.
        self.revision().await?;
        let verify = move || Snapshot::verify(file, HashCheck::Required, &mut |line| progress.show(line));
        tokio::task::spawn_blocking(verify).await.expect("it does not panic").map_err(MirrorFault::Snapshot)
    }
}

/// The servers that answer at some addresses, up to the first one with the cluster id `until`.
pub async fn members_at(
    clerk: &Clerk,
    addresses: &[String],
    until: Option<u64>,
) -> Result<Vec<(String, StatusResponse)>, MirrorFault> {
    let (mut probes, mut members) = (JoinSet::new(), Vec::new());
    for address in addresses.iter().cloned() {
        let calls = clerk.with_timeout(PROBE_TIMEOUT).mirror_calls();
        probes.spawn(async move { (calls.status_at(&address).await, address) });
    }
    while let Some(probe) = probes.join_next().await {
        let (answer, address) = probe.expect("a call does not panic");
        let Some(status) = answer.map_err(MirrorFault::Source)? else { continue };
        let is_wanted = until == Some(status.header.unwrap_or_default().cluster_id);
        members.push((address, status));
        if is_wanted {
            break;
        }
    }
    Ok(members)
}

fn probe_at(revision: Revision) -> RangeRequest {
    RangeRequest {
        key: "\0".into(),
        revision: revision.0.cast_signed(),
        count_only: true,
        ..Default::default()
    }
}

pub fn version_of(kv: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: Revision(kv.create_revision.cast_unsigned()),
        mod_revision: Revision(kv.mod_revision.cast_unsigned()),
        version: kv.version.cast_unsigned(),
        lease: LeaseId(kv.lease),
    }
}
