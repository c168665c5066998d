//! The optional quota of the keyspace. As in etcd, the first write that would exceed it raises a NOSPACE
//! alarm, which stays until an operator clears it.
//!
//! The size is that of the live keys, the leases and the readable history, so a compaction lowers it at once.
//! A core reads it only from time to time, so other cores and nodes may exceed the quota meanwhile.

use std::cell::Cell;
use std::time::Duration;

use distribkv_env::metrics::Metric;
use distribkv_env::occupancy::Occupancy;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::Consistency;
use distribkv_state::mvcc::{Alarm, Answer, Command, LEASE_SIZE_BYTES, Query, Refusal};
use futures_lite::future::or;

use crate::keyspace::{KeyspaceError, Store};
use crate::scope::Scope;

const LOG_TARGET: &str = "distribkv::edge::etcd::quota";

/// The time for which a size is used.
const SIZE_AGE_MAX: Duration = Duration::from_millis(100);
/// The time for which the room on the disk is used, and the longest wait for it.
const DISK_AGE_MAX: Duration = Duration::from_secs(5);
const DISK_WAIT_MAX: Duration = Duration::from_millis(200);

/// The size of the keyspace, as one core estimates it.
#[derive(Default)]
pub(crate) struct Usage {
    /// The last size that was read, plus the commands since.
    bytes: Cell<u64>,
    valid_until: Cell<Instant>,
    /// The calls that are raising the alarm.
    raising: Occupancy,
    /// The calls that have raised it.
    raised: Cell<u64>,
    disk_quota: Cell<u64>,
    disk_valid_until: Cell<Instant>,
}

impl Usage {
    /// The size that the disk allows, or 0 if it is unknown. Reading it takes a round of metrics.
    pub(super) async fn disk_quota<E: Env, S: Store>(&self, scope: &Scope<E, S>) -> u64 {
        let now = scope.env().now();
        if now >= self.disk_valid_until.get() {
            let timeout = async {
                scope.env().sleep(DISK_WAIT_MAX).await;
                None
            };
            if let Some(quota) = or(scope.gatherer().total(Metric::EtcdQuotaBytes), timeout).await {
                self.disk_quota.set(quota);
            }
            self.disk_valid_until.set(now + DISK_AGE_MAX);
        }
        self.disk_quota.get()
    }

    /// Raises the estimate. A write is refused only after a read of the size, so this may be too much.
    pub(super) fn add(&self, bytes: u64) {
        self.bytes.update(|before| before + bytes);
    }

    /// Counts a command that adds data, or refuses it.
    pub(super) async fn admit<E: Env, S: Store>(
        &self,
        scope: &Scope<E, S>,
        quota: u64,
        command: &Command,
        deadline: Instant,
    ) -> Result<(), KeyspaceError> {
        let (keyspace, now) = (scope.keyspace(), scope.env().now());
        let added = match command {
            Command::Grant { .. } => LEASE_SIZE_BYTES as u64,
            _ => command.encoded_len() as u64,
        };
        if now >= self.valid_until.get() || self.bytes.get() + added > quota {
            let raised_before = self.raised.get();
            // A replica that cannot answer must not stop the writes.
            let summary = keyspace.read(Query::Summary, Consistency::Stale, deadline).await;
            let Ok(Answer::Summary { bytes, alarms, .. }) = summary.map(|served| served.value) else {
                return Ok(());
            };
            self.bytes.set(bytes);
            self.valid_until.set(now + SIZE_AGE_MAX);
            if bytes + added > quota && alarms.is_empty() {
                // Of the calls that miss the same alarm, only the first one logs it.
                let _raising = self.raising.acquire();
                let is_first = self.raising.count() == 1 && self.raised.get() == raised_before;
                let audit = is_first.then(|| {
                    tracing::warn!(target: LOG_TARGET, bytes, quota, "quota exceeded: raising NOSPACE");
                    scope.auditor().quota_alarm(scope.store().identity().node)
                });
                let alarm = Alarm { member: scope.store().identity().node.0.into() };
                keyspace.change(Command::Alarm { alarm, is_raised: true }, deadline).await?;
                self.raised.update(|raised| raised + 1);
                if let Some(audit) = audit {
                    audit.end(None);
                }
            }
            if bytes + added > quota {
                return Err(KeyspaceError::Refused(Refusal::NoSpace));
            }
        }
        self.add(added);
        Ok(())
    }
}
