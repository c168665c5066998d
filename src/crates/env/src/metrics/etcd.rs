//! The metrics with etcd's names that follow from other metrics.

use super::catalog::Metric;
use super::readings::Readings;

/// The value of the label `group` for the etcd keyspace.
const KEYSPACE: &str = "ordered";

/// Each metric of etcd, with the one that has its value for every group.
const OF_KEYSPACE: [(Metric, Metric); 8] = [
    (Metric::EtcdHasLeader, Metric::HasLeader),
    (Metric::EtcdIsLeader, Metric::GroupsLed),
    (Metric::EtcdLeaderChanges, Metric::LeaderChanges),
    (Metric::EtcdProposalsCommitted, Metric::ProposalsCommitted),
    (Metric::EtcdProposalsApplied, Metric::ProposalsApplied),
    (Metric::EtcdProposalsFailed, Metric::ProposalsFailed),
    (Metric::EtcdProposalsPending, Metric::ProposalsPending),
    (Metric::EtcdUsedBytes, Metric::LiveBytes),
];

impl Readings {
    /// Completes the readings of a whole node. `quota_bytes` is 0 if the node has no quota.
    #[doc(hidden)]
    pub fn add_etcd_names(&mut self, quota_bytes: u64) {
        for (metric, source) in OF_KEYSPACE {
            self.add(metric, &[], self.get(source, &[KEYSPACE]).unwrap_or(0));
        }
        let ranges = self.get(Metric::CallsStarted, &["Range", "etcdserverpb.KV", "unary"]);
        self.add(Metric::EtcdRanges, &[], ranges.unwrap_or(0));
        self.add(Metric::EtcdClientSentBytes, &[], self.total(Metric::SentBytes).unwrap_or(0));
        let fsync = self.histograms(Metric::FsyncSeconds).next().map(|(_, fsync)| fsync.clone());
        for metric in [Metric::EtcdFsyncSeconds, Metric::EtcdBackendCommitSeconds] {
            self.add_histogram(metric, &[], &fsync.clone().unwrap_or_default());
        }
        let of_disk = || {
            let usable =
                self.total(Metric::DiskFreeBytes)?.saturating_sub(self.total(Metric::DiskWatermarkBytes)?);
            Some(self.total(Metric::EtcdSizeBytes)? + usable)
        };
        // etcd's rules take a quota of 0 for a full one, so an unknown quota is left out.
        if let Some(quota) = Some(quota_bytes).filter(|bytes| *bytes > 0).or_else(of_disk) {
            self.add(Metric::EtcdQuotaBytes, &[], quota);
        }
    }
}
