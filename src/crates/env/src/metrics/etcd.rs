//! The metrics with etcd's names that follow from other metrics.

use super::catalog::Metric;
use super::readings::Readings;

/// The value of the label `group` for the etcd keyspace.
const KEYSPACE: &str = "ordered";

/// Each metric of etcd, with the one that has its value for every group.
const OF_KEYSPACE: [(Metric, Metric); 9] = [
    (Metric::EtcdHasLeader, Metric::HasLeader),
    (Metric::EtcdIsLeader, Metric::GroupsLed),
    (Metric::EtcdLeaderChanges, Metric::LeaderChanges),
    (Metric::EtcdProposalsCommitted, Metric::ProposalsCommitted),
    (Metric::EtcdProposalsApplied, Metric::ProposalsApplied),
    (Metric::EtcdProposalsFailed, Metric::ProposalsFailed),
    (Metric::EtcdProposalsPending, Metric::ProposalsPending),
    (Metric::EtcdUsedBytes, Metric::LiveBytes),
    (Metric::EtcdKeys, Metric::Keys),
];

/// Each metric of etcd, with the one that has the same value.
const ALIASES: [(Metric, Metric); 7] = [
    (Metric::EtcdClientSentBytes, Metric::SentBytes),
    (Metric::EtcdRevision, Metric::Revision),
    (Metric::EtcdCompactedRevision, Metric::CompactedRevision),
    (Metric::EtcdWatchers, Metric::Watchers),
    (Metric::EtcdSlowWatchers, Metric::SlowWatchers),
    (Metric::EtcdWatchStreams, Metric::WatchStreams),
    (Metric::EtcdLogWrittenBytes, Metric::LogWrittenBytes),
];

/// The same for histograms.
const HISTOGRAM_ALIASES: [(Metric, Metric); 3] = [
    (Metric::EtcdFsyncSeconds, Metric::FsyncSeconds),
    (Metric::EtcdBackendCommitSeconds, Metric::FsyncSeconds),
    (Metric::EtcdLogWriteSeconds, Metric::FsyncSeconds),
];

impl Readings {
    /// Adds a core's last result of a check. The time is in the upper bits, so that the newest result of all
    /// cores is the largest. [`Self::add_etcd_names`] removes it.
    #[doc(hidden)]
    pub fn add_check_result(&mut self, labels: &[&str], has_passed: bool, at_micros: u64) {
        self.add(Metric::EtcdCheckResult, labels, (at_micros << 1) | u64::from(has_passed));
    }

    /// Completes the readings of a whole node. `quota_bytes` is 0 if the node has no quota.
    #[doc(hidden)]
    pub fn add_etcd_names(&mut self, quota_bytes: u64) {
        for (metric, source) in OF_KEYSPACE {
            self.add(metric, &[], self.get(source, &[KEYSPACE]).unwrap_or(0));
        }
        let ranges = self.get(Metric::CallsStarted, &["Range", "etcdserverpb.KV", "unary"]);
        self.add(Metric::EtcdRanges, &[], ranges.unwrap_or(0));
        for (metric, source) in ALIASES {
            self.add(metric, &[], self.total(source).unwrap_or(0));
        }
        for (metric, source) in HISTOGRAM_ALIASES {
            let histogram = self.histograms(source).next().map(|(_, histogram)| histogram.clone());
            self.add_histogram(metric, &[], &histogram.unwrap_or_default());
        }
        for result in self.values_mut(Metric::EtcdCheckResult) {
            *result &= 1;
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
