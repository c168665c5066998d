//! Decides when to compact. Like Kubernetes, it compacts the revision of one interval earlier.
//!
//! Invariant: a compaction never passes the revision of a running list, so that a slow list can be measured.

use std::time::Duration;

pub struct Compactor {
    /// 0: no compactions.
    interval_ns: u64,
    due_ns: u64,
    newest: u64,
    /// The newest revision at the start of this interval.
    candidate: u64,
    compacted: u64,
}

impl Compactor {
    pub fn new(interval: Duration) -> Self {
        Self { interval_ns: interval.as_nanos() as u64, due_ns: 0, newest: 0, candidate: 0, compacted: 0 }
    }

    /// Notes a revision that the server has reported.
    pub fn observe(&mut self, revision: u64) {
        self.newest = self.newest.max(revision);
    }

    /// The number of revisions after the last compaction of this run.
    pub fn uncompacted(&self) -> u64 {
        self.newest.saturating_sub(self.compacted)
    }

    /// The revision to compact now, if any. The first call starts the first interval.
    pub fn next(&mut self, now_ns: u64, list_revision: Option<u64>) -> Option<u64> {
        if self.interval_ns == 0 || now_ns < self.due_ns {
            return None;
        }
        self.due_ns = now_ns + self.interval_ns;
        let revision =
            std::mem::replace(&mut self.candidate, self.newest).min(list_revision.unwrap_or(u64::MAX));
        (revision > self.compacted).then(|| {
            self.compacted = revision;
            revision
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compacts_the_revision_of_one_interval_earlier_but_not_that_of_a_list() {
        let mut compactor = Compactor::new(Duration::from_nanos(20));
        let steps = [
            (0, 5, None, None),
            (19, 7, None, None),
            (20, 9, None, Some(5)),
            (40, 30, Some(8), Some(8)),
            (60, 50, Some(8), None),
            (80, 50, None, Some(50)),
            (100, 50, None, None),
        ];
        for (now_ns, newest, list_revision, expected) in steps {
            compactor.observe(newest);
            assert_eq!(compactor.next(now_ns, list_revision), expected, "at {now_ns}");
        }
        assert_eq!(Compactor { candidate: 5, ..Compactor::new(Duration::ZERO) }.next(9, None), None);
    }
}
