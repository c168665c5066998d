//! The levels of finalization, and the features that each one enables.
//!
//! A release with a new command or format adds one row to [`RELEASES`], and names a constant for each of its
//! features. Code compares the level of its node with that constant. A released row never changes.

/// How far a node is finalized: the number of rows of [`RELEASES`] that it may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Level(u8);

/// What one level requires and enables.
#[derive(Debug)]
pub struct Release {
    /// The first version that knows the level.
    pub version: &'static str,
    /// The lowest minor version of the links that every member must have.
    pub link_minor: u16,
    /// The newest format of backups, which archivers must be able to read.
    pub backup_format: u32,
    /// The names in `Cluster/Features`. The first also names the level in the system group.
    pub features: &'static [&'static str],
}

pub const RELEASES: [Release; 3] = [
    Release { version: "0.5.0", link_minor: 14, backup_format: 4, features: &["shard-batches"] },
    Release {
        version: "0.6.0",
        link_minor: 15,
        backup_format: 4,
        features: &["ordered-session-ends", "placement"],
    },
    Release {
        version: "0.7.0",
        link_minor: 16,
        backup_format: 4,
        features: &["replica-verdicts", "key-waits", "log-archive"],
    },
];

impl Level {
    /// The formats of 0.4.0.
    pub const UNFINALIZED: Self = Self(0);
    /// Shard batches, keys that expire, and counters.
    pub const SHARD_BATCHES: Self = Self(1);
    /// A session is reported as ended only after the log of its shard has ended it.
    pub const ORDERED_SESSION_ENDS: Self = Self(2);
    /// Shards on some of the members, and the announcements between nodes.
    pub const PLACEMENT: Self = Self(2);
    /// The nodes announce their disks, their cut links, and the faults of the replicas that they lead.
    pub const VERDICTS: Self = Self(3);
    /// The leaders keep the waits for keys.
    pub const KEY_WAITS: Self = Self(3);
    /// Archivers read the logs of the hashed shards, and the nodes keep entries for them.
    pub const LOG_ARCHIVE: Self = Self(3);
    pub const LATEST: Self = Self(RELEASES.len() as u8);

    /// `None` if only a later version knows this level.
    #[must_use]
    pub fn new(number: u8) -> Option<Self> {
        (number <= Self::LATEST.0).then_some(Self(number))
    }

    #[must_use]
    pub const fn number(self) -> u8 {
        self.0
    }

    /// The highest level that a node with this minor version of the links knows.
    #[must_use]
    pub fn of_link_minor(minor: u16) -> Self {
        Self(RELEASES.iter().filter(|release| release.link_minor <= minor).count() as u8)
    }

    /// The rows up to this level.
    #[must_use]
    pub fn enabled(self) -> &'static [Release] {
        &RELEASES[..self.0.into()]
    }

    /// The higher levels, in ascending order.
    pub fn pending(self) -> impl DoubleEndedIterator<Item = Self> {
        (self.0 + 1..=Self::LATEST.0).map(Self)
    }

    /// The features that this level adds to the one below.
    #[must_use]
    pub fn features(self) -> &'static [&'static str] {
        self.enabled().last().map_or(&[], |release| release.features)
    }

    /// The newest format of a backup.
    #[must_use]
    pub fn backup_format(self) -> u32 {
        self.enabled().last().map_or(3, |release| release.backup_format)
    }
}

/// Whether a backup is that of a finalized cluster. That flag grants only the features of 0.5.0.
impl From<bool> for Level {
    fn from(is_finalized: bool) -> Self {
        if is_finalized { Self::SHARD_BATCHES } else { Self::UNFINALIZED }
    }
}
