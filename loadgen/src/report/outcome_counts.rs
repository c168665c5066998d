//! Counts successful operations by their outcome.

use crate::protocol::response::Reply;

/// Conflicts and scanned rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    /// Compare-and-swaps whose comparison failed.
    pub conflicts: u64,
    /// Rows that scans returned.
    pub rows: u64,
    /// Scans that returned no row.
    pub empty_scans: u64,
}

impl OutcomeCounts {
    /// Counts one reply.
    pub fn count(&mut self, reply: Reply) {
        match reply {
            Reply::Conflict(_) => self.conflicts += 1,
            Reply::Rows(0) => self.empty_scans += 1,
            Reply::Rows(rows) => self.rows += u64::from(rows),
            Reply::Done | Reply::Absent | Reply::Swapped(_) | Reply::Malformed => {}
        }
    }

    /// Adds the counts of another thread.
    pub fn merge(&mut self, other: &Self) {
        self.conflicts += other.conflicts;
        self.rows += other.rows;
        self.empty_scans += other.empty_scans;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicts_and_rows_are_counted() {
        let (mut one, mut other) = (OutcomeCounts::default(), OutcomeCounts::default());
        for reply in [
            Reply::Conflict(0),
            Reply::Conflict(9),
            Reply::Rows(5),
            Reply::Swapped(3),
            Reply::Done,
            Reply::Absent,
        ] {
            one.count(reply);
        }
        other.count(Reply::Rows(2));
        other.count(Reply::Rows(0));
        one.merge(&other);
        assert_eq!(one, OutcomeCounts { conflicts: 2, rows: 7, empty_scans: 1 });
    }
}
