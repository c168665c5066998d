//! Chooses between a full and a recent table for the etcd keyspace.
//!
//! A full table of T bytes that is rewritten after every C bytes of changes costs T / C written bytes for a
//! changed one. Above 2 C the changes are therefore merged into a *recent* table, and both tables into a full
//! one when the recent table has √(2 T C) bytes. This minimizes the cost, to about √(2 T / C): 23 instead
//! of 256 for 8 GiB, with the default C of 32 MiB.
//!
//! Only a full merge frees the obsolete entries of the full table, so they make one due even without writes.
//! Peers and backups get only full tables, so their requests do as well.

use std::time::Duration;

use crate::tables::Snapshots;

/// The sizes of the entries in the tables of a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableSizes {
    pub(crate) full: u64,
    pub(crate) recent: u64,
    /// The part of both that is compacted, deleted or replaced.
    pub(crate) obsolete: u64,
}

impl TableSizes {
    /// Whether the full table is too large to be rewritten by every merge.
    pub(crate) fn is_large(self, settings: &Snapshots) -> bool {
        self.recent > 0 || self.full / 2 > settings.changes_bytes_max as u64
    }

    /// Whether the next merge should include the full table because of the size of the recent one.
    pub(crate) fn is_recent_large(self, settings: &Snapshots) -> bool {
        u128::from(self.recent).pow(2) / 2 >= u128::from(self.full) * settings.changes_bytes_max as u128
    }

    /// Whether the obsolete entries are worth a full merge, at this time after the last freeze.
    pub(crate) fn has_much_obsolete(self, age: Duration, settings: &Snapshots) -> bool {
        let shares = [(Duration::ZERO, 4), (settings.every, 16), (settings.every * 16, 64)];
        shares
            .into_iter()
            .any(|(after, share)| age >= after && self.obsolete > (self.full + self.recent) / share)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_byte_of_8_gib_costs_about_23_written_ones() {
        let settings = Snapshots::default();
        let (mut sizes, mut written) = (TableSizes { full: 8 << 30, recent: 0, obsolete: 0 }, 0);
        while !sizes.is_recent_large(&settings) {
            sizes.recent += settings.changes_bytes_max as u64;
            written += sizes.recent;
        }
        assert_eq!((written + sizes.full) / sizes.recent, 23);
    }

    #[test]
    fn smaller_shares_of_obsolete_entries_wait_longer() {
        let settings = Snapshots::default();
        for (obsolete, seconds) in [(300, Some(0)), (100, Some(30)), (20, Some(480)), (10, None)] {
            let sizes = TableSizes { full: 900, recent: 100, obsolete };
            let due = (0..1000).find(|age| sizes.has_much_obsolete(Duration::from_secs(*age), &settings));
            assert_eq!(due, seconds, "{sizes:?}");
        }
    }
}
