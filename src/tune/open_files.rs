//! How a node divides its limit on open files between its clients and itself. The server derives its limit on
//! connections from this, and the check of a host derives the recommended limit on files.

/// Files that are reserved for logs, tables and links: a quarter of all, within these bounds.
const RESERVED_FILES: std::ops::RangeInclusive<u64> = 512..=32_768;
/// The kernel spreads connections unevenly, so a core needs this much more than an equal share.
const HEADROOM_PERCENT: u64 = 5;

/// The connections that each core may accept under a limit on open files.
#[must_use]
pub fn connections_per_core(open_files_max: u64, cores: u64) -> u64 {
    let reserved = (open_files_max / 4).clamp(*RESERVED_FILES.start(), *RESERVED_FILES.end());
    open_files_max.saturating_sub(reserved).max(open_files_max / 4) / cores.max(1)
}

/// A limit on open files with which a node accepts this number of connections, rounded up to hundreds.
pub(super) fn limit_for(connections: u64, cores: u64) -> u64 {
    let per_core = (connections + connections * HEADROOM_PERCENT / 100).div_ceil(cores.max(1));
    let mut limit = connections;
    while connections_per_core(limit, cores) < per_core {
        limit += 1;
    }
    limit.next_multiple_of(100)
}
