//! The messages of the monitors of a node's cores.

use distribkv_base::ids::CoreId;
use distribkv_env::metrics::Readings;
use distribkv_env::metrics::summary::ReplicaSummary;
use distribkv_shard::route::parcel::Report;

/// A message to the monitor of a core.
#[derive(Debug)]
pub enum MonitorItem {
    /// A request for the state of the core.
    Ask {
        /// The asking core.
        from: CoreId,
        /// The number of the request.
        number: u64,
    },
    /// The answer to [`Self::Ask`].
    Reply {
        /// The number of the request.
        number: u64,
        /// The metrics of the core.
        readings: Readings,
        /// Its replicas that the status page lists.
        replicas: Vec<ReplicaSummary>,
    },
    /// A request or an answer of another node.
    Peer(Report),
}
