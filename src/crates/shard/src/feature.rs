//! What each minor version of the link protocol adds.

/// A node uses a feature only with the peers that know it. A feature of the log needs all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Copying entries without a leader, and the predecessor in a hello.
    Copying = 1,
    /// The etcd keyspace, the system group, and reports for the status page.
    AdditionalGroups = 2,
    /// Commands with limits, alarms, and the times of leases at a transfer of leadership.
    LimitedCommands = 3,
    /// Snapshots of several files, and reports of the apply lag.
    Runs = 4,
    /// Extended commands, entries above 4 MiB, the order of leases, and bcrypt hashes in the access policy.
    ExtendedCommands = 5,
    /// Changes of members.
    Members = 6,
    /// Revised commands of the etcd keyspace.
    RevisedCommands = 7,
    /// Created keyspaces: catalog and policy of format 2, imports, and closing.
    Keyspaces = 8,
    /// The introductions in a handshake, and public instances.
    Instance = 9,
    /// The commands and formats that isolate tenants: parts of the access policy, and states of certificates.
    Isolation = 10,
    /// The rate limits of keyspaces. An earlier node would ignore them, and drop them from the catalog.
    RateLimits = 11,
    /// Sleeping groups, deferred commits, idle links, and the weights of keyspaces.
    Scheduling = 12,
    /// The commands of mirrors, and the trailers with their records.
    Mirrors = 13,
}

impl Feature {
    /// The first minor version that has it.
    #[must_use]
    pub const fn minor(self) -> u16 {
        self as u16
    }
}
