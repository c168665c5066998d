//! What the clients know about a keyspace and its mirror. Without a mirror, all of it keeps its default.

use distribkv_base::ids::{Revision, ShardId};

/// One of the two keyspaces. They take turns as the source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    #[default]
    First,
    /// The created keyspace, which begins as the mirror.
    Second,
}

impl Side {
    pub(super) fn other(self) -> Self {
        if self == Self::First { Self::Second } else { Self::First }
    }

    /// Its cluster id.
    pub(super) fn id(self) -> u64 {
        self as u64 + 1
    }
}

/// A forced promotion, or a restore of the source. The keys at `to` are those at `kept`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Jump {
    /// The last revision of the mirror or the backup, and that of the source.
    pub(super) kept: Revision,
    pub(super) lost: Revision,
    pub(super) to: Revision,
}

impl Jump {
    pub(super) fn discards(self, revision: Revision) -> bool {
        self.kept < revision && revision <= self.lost
    }
}

#[derive(Default)]
pub(super) struct Pair {
    /// The group of the second side, once it is created.
    pub(super) group: Option<ShardId>,
    /// Whether the first load has begun. Before that, the second side is a keyspace of its own.
    pub(super) has_mirror: bool,
    /// The side that served last, as far as known.
    pub(super) serving: Side,
    /// The revision of the last load.
    pub(super) base: Revision,
    /// The highest epoch that was read from each side.
    pub(super) epochs: [u64; 2],
    /// Whether a jump is in progress. Runners and other operators then reach neither side.
    pub(super) is_forcing: bool,
    /// Whether one has ever begun. It closes the source without a fence.
    pub(super) has_forced: bool,
    pub(super) jumps: Vec<Jump>,
    /// Violations that count only if no clock has jumped.
    pub(super) lost_leases: Vec<String>,
}

impl Pair {
    /// Whether a jump has discarded the changes of this revision.
    pub(super) fn is_lost(&self, revision: Revision) -> bool {
        self.jumps.iter().any(|jump| jump.discards(revision))
    }

    /// Whether a range of revisions has one that neither side has ever had.
    pub(super) fn skips(&self, first: Revision, last: Revision) -> bool {
        self.jumps.iter().any(|jump| first < jump.to && jump.lost < last)
    }

    /// The revision after the last jump, or 0.
    pub(super) fn jumped_to(&self) -> Revision {
        self.jumps.last().map_or(Revision(0), |jump| jump.to)
    }
}
