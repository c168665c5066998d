//! The settings of an edge, and those of the etcd API.

use std::time::Duration;

use distribkv_state::kv;
use distribkv_state::mvcc::TXN_OPS_MAX;

use crate::grpc::method::Services;
use crate::limits::EdgeLimits;
use crate::watch::WatchLimits;

/// The etcd release whose behaviour is served.
pub const ETCD_VERSION: &str = "3.7.4";
/// Its cluster version and storage version.
pub(crate) const CLUSTER_VERSION: &str = "3.7.0";

/// The longest TTL in seconds.
pub(crate) const TTL_MAX: i64 = 9_000_000_000;

/// The bytes that etcd adds to a request before it compares the size with its limit.
const ENVELOPE_BYTES: usize = 18;
/// A message that exceeds the limit of requests by more than this is refused before it is received.
const MESSAGE_MARGIN_BYTES: usize = 512 << 10;

/// The configuration of an [`Edge`](crate::Edge).
#[derive(Clone, Copy, Debug)]
pub struct EdgeOptions {
    /// The limits of connections, streams and messages.
    pub limits: EdgeLimits,
    /// The limits of keys, values and Txns. They have to be the same on every node.
    pub kv_limits: kv::Limits,
    /// The settings of the etcd API.
    pub etcd: EtcdOptions,
    /// The services that it offers.
    pub services: Services,
}

/// The settings of the etcd API on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdOptions {
    /// The limit of a request that changes keys, in bytes. 1.5 MiB.
    pub request_bytes_max: usize,
    /// The most conditions of a Txn, and the most operations in each branch. 128.
    pub txn_ops_max: usize,
    /// The size of the keyspace from which this node raises a NOSPACE alarm. None.
    pub quota_bytes: Option<u64>,
    /// The limit of one answer to a read, in bytes. All large answers together may take four times as much
    /// memory. 1 GiB, or a sixteenth of the node's memory if that is less.
    pub answer_bytes_max: usize,
    /// The election timeout of the cluster. 1 s.
    pub election_timeout: Duration,
    /// The limits of watches.
    pub watches: WatchLimits,
}

impl EtcdOptions {
    /// The default settings.
    pub const DEFAULT: Self = Self {
        request_bytes_max: 1536 << 10,
        txn_ops_max: TXN_OPS_MAX,
        quota_bytes: None,
        answer_bytes_max: 1 << 30,
        election_timeout: Duration::from_secs(1),
        watches: WatchLimits::DEFAULT,
    };

    /// The limit of any received message, in bytes.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.request_bytes_max + MESSAGE_MARGIN_BYTES
    }

    /// The limit of a message with imported keys. Their entry fits into the log like that of any change.
    pub(crate) fn import_bytes_max(&self) -> usize {
        (self.request_bytes_max + (1 << 10)).max(3 << 20)
    }

    /// Whether a message of this size may change keys.
    pub(crate) fn admits_change(&self, message_bytes: usize) -> bool {
        message_bytes + ENVELOPE_BYTES <= self.request_bytes_max
    }

    /// The cost that one delete may have: a quarter of the node's memory, as a full disk takes no spills.
    pub(crate) fn delete_bytes_max(&self) -> u32 {
        self.answer_bytes_max.saturating_mul(4).try_into().unwrap_or(u32::MAX)
    }

    /// The time that a request waits for the cluster. It outlasts an election.
    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// The shortest TTL of a lease in seconds: 1.5 election timeouts, rounded up.
    pub(crate) fn ttl_min(&self) -> u64 {
        (self.election_timeout.as_millis() as u64 * 3).div_ceil(2000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_those_of_etcd() {
        let options = EtcdOptions::DEFAULT;
        assert!(options.admits_change(1_572_846) && !options.admits_change(1_572_847));
        assert_eq!(options.message_bytes_max(), 2_097_152);
        assert_eq!((options.request_timeout().as_secs(), options.ttl_min()), (7, 2));
    }
}
