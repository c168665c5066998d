//! How a node divides its limit on open files between its clients and itself. The server derives its limits
//! on connections and keyspaces from this, and the check of a host derives the recommended limit on files.

use distribkv_cluster::config::Settings;
use distribkv_edge::EdgeLimits;

/// Files that clients cannot take: a quarter of all, within these bounds. A node that needs more than
/// [`OF_SMALL_NODE`] adds the difference.
const RESERVED_FILES: std::ops::RangeInclusive<u64> = 512..=32_768;
/// The part of [`RESERVED_FILES`] that is not for tables and keyspaces.
const OF_SMALL_NODE: u64 = 256;
const OF_PROCESS: u64 = 64;
/// The executor, the listeners, and a link in each direction for ten other members. Members may be added
/// while clients hold all their files.
const OF_CORE: u64 = 32;
/// The files that a lane writes, beside those that it reads. [`OF_CORE`] includes them for one lane.
const OF_LANE: u64 = 4;
const OF_SHARD: u64 = 4;
/// A small keyspace with a port.
const OF_KEYSPACE: u64 = 4;
/// The kernel spreads connections unevenly, so a core needs this much more than an equal share.
const HEADROOM_PERCENT: u64 = 5;

/// The files of a node. Each method takes its limit on open files.
#[derive(Clone, Copy, Debug)]
pub struct OpenFiles {
    cores: u64,
    /// The files that it needs without clients, large tables and keyspaces.
    pub(super) own: u64,
}

impl OpenFiles {
    #[must_use]
    pub fn new(settings: &Settings, cores: u64) -> Self {
        let of_lanes = settings.node.log_segments_max.saturating_mul(cores);
        let of_shards = OF_SHARD * u64::from(settings.cluster.shards);
        Self { cores: cores.max(1), own: OF_PROCESS + OF_CORE * cores + of_lanes + of_shards }
    }

    /// Adds the files of a directory that was created on more cores, and so has more lanes.
    #[must_use]
    pub fn with_lanes(self, settings: &Settings, lanes: u32) -> Self {
        let further = u64::from(lanes).saturating_sub(self.cores);
        Self { own: self.own + further * (settings.node.log_segments_max + OF_LANE), ..self }
    }

    /// The connections that each core may accept, at least one. Its further sockets fit too.
    #[must_use]
    pub fn connections_per_core(self, limit: u64) -> u64 {
        let sockets = usize::try_from(self.for_clients(limit) / self.cores).unwrap_or(usize::MAX);
        let fits = |connections: &usize| EdgeLimits::for_connections(*connections).sockets_max() <= sockets;
        (1..=sockets).rev().find(fits).unwrap_or(1) as u64
    }

    /// The created keyspaces that fit into the files which clients cannot take.
    #[must_use]
    pub fn keyspaces(self, limit: u64) -> u64 {
        (limit - self.for_clients(limit)).saturating_sub(self.own.max(OF_SMALL_NODE)) / OF_KEYSPACE
    }

    /// A limit with which the node accepts this number of connections, rounded up to hundreds.
    pub(super) fn limit_for(self, connections: u64) -> u64 {
        let per_core = (connections + connections * HEADROOM_PERCENT / 100).div_ceil(self.cores);
        let mut limit = (self.own + connections).next_multiple_of(100);
        while self.connections_per_core(limit) < per_core {
            limit += 100;
        }
        limit
    }

    /// Under a low limit, clients still get a quarter of the files that the node itself does not need.
    fn for_clients(self, limit: u64) -> u64 {
        let reserved = (limit / 4).clamp(*RESERVED_FILES.start(), *RESERVED_FILES.end());
        let reserved = reserved + self.own.saturating_sub(OF_SMALL_NODE);
        limit.saturating_sub(reserved).max(limit.saturating_sub(self.own) / 4)
    }
}
