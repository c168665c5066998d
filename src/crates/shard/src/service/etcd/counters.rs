//! The counters of an etcd keyspace's replica, for the metrics. No decision depends on them.

use std::time::Duration;

use distribkv_env::Instant;
use distribkv_env::metrics::{Histogram, Metric, Readings};
use distribkv_env::os::time::unix_time_ms;
use distribkv_raft::{Raft, Role};
use distribkv_state::mvcc::{Answer, Command, Op, OpResult, Put, Txn};

/// etcd's default threshold for a slow entry.
const SLOW_APPLY: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Counters {
    pub(super) renewed_leases: u64,
    pub(super) expired_leases: u64,
    revoked_leases: u64,
    granted_ttls: Histogram,
    put_bytes: u64,
    compacted_unix_seconds: u64,
    slow_applies: u64,
    /// The first step of an entry that is applied in part. A single step is too short to be slow.
    applying_since: Option<Instant>,
    heartbeat: Duration,
    late_heartbeats: u64,
    /// The last tick, if the replica was the leader then.
    led_at: Option<Instant>,
}

impl Counters {
    pub(super) fn new(heartbeat: Duration) -> Self {
        Self { heartbeat, ..Self::default() }
    }

    pub(super) fn begin_apply(&mut self, now: Instant) {
        self.applying_since = Some(now);
    }

    /// Counts an entry. A refused one has no answer.
    pub(super) fn end_apply(&mut self, command: &Command, answer: Option<&Answer>, now: Instant) {
        let is_slow = self.applying_since.take().is_some_and(|since| now.since(since) > SLOW_APPLY);
        self.slow_applies += u64::from(is_slow);
        let Some(answer) = answer else { return };
        match (command.inner(), answer) {
            (Command::Put(put), _) => self.put_bytes += bytes_of_put(put),
            (Command::Txn(txn), Answer::Op(result)) => self.put_bytes += bytes_of_txn(txn, result),
            (Command::Grant { ttl, .. }, _) => self.granted_ttls.record_number(*ttl),
            (Command::Revoke { .. }, _) => self.revoked_leases += 1,
            (Command::Compact { .. }, _) => self.compacted_unix_seconds = unix_time_ms() / 1000,
            _ => {}
        }
    }

    /// A leader ticks at least once for each heartbeat. As in etcd, one is late after two intervals.
    pub(super) fn tick(&mut self, raft: &Raft, now: Instant) {
        if self.led_at.is_some_and(|last| now.since(last) > 2 * self.heartbeat) {
            self.late_heartbeats += raft.peers().len() as u64;
        }
        self.led_at = (raft.role() == Role::Leader).then_some(now);
    }

    /// A sleeping leader owes no heartbeats.
    pub(super) fn sleep(&mut self) {
        self.led_at = None;
    }

    pub(super) fn measure(&self, readings: &mut Readings) {
        readings.add_histogram(Metric::EtcdLeaseTtls, &[], &self.granted_ttls);
        for (metric, value) in [
            (Metric::EtcdLeasesGranted, self.granted_ttls.count()),
            (Metric::EtcdLeasesRenewed, self.renewed_leases),
            (Metric::EtcdLeasesRevoked, self.revoked_leases),
            (Metric::EtcdLeasesExpired, self.expired_leases),
            (Metric::EtcdPutBytes, self.put_bytes),
            (Metric::EtcdLastCompaction, self.compacted_unix_seconds),
            (Metric::EtcdSlowApplies, self.slow_applies),
            (Metric::EtcdLateHeartbeats, self.late_heartbeats),
        ] {
            readings.add(metric, &[], value);
        }
    }
}

fn bytes_of_put(put: &Put) -> u64 {
    (put.key.len() + put.value.as_ref().map_or(0, bytes::Bytes::len)) as u64
}

/// The size of the puts in the branches that ran.
fn bytes_of_txn(txn: &Txn, result: &OpResult) -> u64 {
    let OpResult::Txn(result) = result else { return 0 };
    let branch = if result.succeeded { &txn.then } else { &txn.otherwise };
    let sizes = branch.iter().zip(&result.results).map(|(op, result)| match op {
        Op::Put(put) => bytes_of_put(put),
        Op::Txn(nested) => bytes_of_txn(nested, result),
        Op::Range(_) | Op::DeleteRange(_) => 0,
    });
    sizes.sum()
}
