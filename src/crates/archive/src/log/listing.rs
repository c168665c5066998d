//! What the names of one shard's objects show. Those of several writers may overlap.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::name::LogName;
use crate::time::Time;

/// The objects with their lengths.
#[derive(Clone, Debug, Default)]
pub struct ShardListing(pub BTreeMap<LogName, u64>);

/// Why a chain ends before later entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Break {
    /// The next entries were never archived.
    Gap(LogName),
    /// The objects with these entries were removed.
    Lost(RangeInclusive<u64>),
}

impl ShardListing {
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &LogName> {
        self.0.keys().filter(|it| !it.is_gap)
    }

    /// The object that ends last. Entries win against a gap.
    #[must_use]
    pub fn tail(&self) -> Option<LogName> {
        self.0.keys().copied().max_by_key(|it| (it.last, !it.is_gap))
    }

    /// The fewest objects that lead from an index as far as they can.
    #[must_use]
    pub fn chain(&self, mut index: u64) -> Vec<LogName> {
        let (mut chain, mut names) = (Vec::new(), self.entries().peekable());
        loop {
            let joining = std::iter::from_fn(|| names.next_if(|it| it.first <= index + 1));
            let Some(next) = joining.max_by_key(|it| it.last).filter(|it| it.last > index) else {
                return chain;
            };
            chain.push(*next);
            index = next.last;
        }
    }

    /// What follows a chain that ends at `end`. A writer has claimed to have stored the entry `claimed`.
    #[must_use]
    pub fn break_after(&self, end: u64, claimed: u64) -> Option<Break> {
        match self.0.keys().find(|it| it.last > end) {
            Some(next) if next.first <= end + 1 => Some(Break::Gap(*next)),
            Some(next) => Some(Break::Lost(end + 1..=next.first - 1)),
            None => (claimed > end).then(|| Break::Lost(end + 1..=claimed)),
        }
    }

    /// The index from which the entries lead to the [tail](Self::tail) without a break.
    #[must_use]
    pub fn unbroken_from(&self) -> Option<u64> {
        let mut from = self.tail()?.last;
        let mut names: Vec<_> = self.entries().collect();
        names.sort_by_key(|it| it.last);
        while let Some(name) = names.pop().filter(|it| it.last >= from) {
            from = from.min(name.first - 1);
        }
        Some(from)
    }

    #[must_use]
    pub fn bytes_of(&self, names: &[LogName]) -> u64 {
        names.iter().map(|name| self.0[name]).sum()
    }

    /// The objects up to `limit` that no period needs. A period has the index of its base, and its end. The
    /// tail never expires, because a writer continues there.
    pub(super) fn expired(&self, periods: &[(u64, Time)], limit: Time) -> Vec<LogName> {
        let (tail, mut expired, mut previous) = (self.tail(), Vec::new(), Time(0));
        for name in self.0.keys().copied() {
            // The first object after the end may have marks from before it.
            let is_needed =
                periods.iter().any(|(base, end)| name.last >= *base && previous.min(name.time) <= *end);
            if !is_needed && name.time <= limit && Some(name) != tail {
                expired.push(name);
            }
            previous = name.time;
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A negative first index stands for a gap. Each object has its last index as its time.
    fn listing(ranges: &[(i64, u64)]) -> ShardListing {
        let name = |(first, last): &(i64, u64)| LogName {
            first: first.unsigned_abs(),
            last: *last,
            time: Time(*last),
            is_gap: *first < 0,
        };
        ShardListing(ranges.iter().map(|it| (name(it), 1)).collect())
    }

    fn ends(names: &[LogName]) -> Vec<u64> {
        names.iter().map(|it| it.last).collect()
    }

    #[test]
    fn a_chain_takes_the_longest_steps_of_two_writers() {
        let objects = listing(&[(-1, 4), (5, 9), (5, 12), (10, 20), (13, 15), (21, 22)]);
        assert_eq!(ends(&objects.chain(4)), [12, 20, 22]);
        assert_eq!(ends(&objects.chain(14)), [20, 22]);
        assert_eq!(ends(&objects.chain(3)), [0; 0]);
        assert_eq!((objects.unbroken_from(), objects.break_after(22, 22)), (Some(4), None));
    }

    #[test]
    fn only_a_record_makes_missing_entries_a_gap() {
        let objects = listing(&[(-1, 4), (5, 9), (-10, 30), (31, 40), (51, 60)]);
        assert!(matches!(objects.break_after(9, 0), Some(Break::Gap(LogName { last: 30, .. }))));
        assert_eq!(objects.break_after(40, 0), Some(Break::Lost(41..=50)));
        assert_eq!(objects.break_after(60, 70), Some(Break::Lost(61..=70)));
        assert_eq!(objects.unbroken_from(), Some(50));
        assert_eq!(listing(&[(5, 9), (-10, 30)]).unbroken_from(), Some(30));
    }

    #[test]
    fn a_period_keeps_its_entries_and_the_object_after_its_end() {
        let objects = listing(&[(-1, 4), (5, 9), (10, 19), (20, 29), (30, 39), (40, 49), (50, 59), (60, 69)]);
        assert_eq!(
            ends(&objects.expired(&[(12, Time(25)), (55, Time(u64::MAX))], Time(100))),
            [4, 9, 39, 49]
        );
        assert_eq!(ends(&objects.expired(&[], Time(19))), [4, 9, 19]);
        assert_eq!(objects.expired(&[], Time(100)).len(), 7);
    }

    #[test]
    fn names_are_parsed_only_as_they_are_written() {
        for name in listing(&[(-1, 4), (5, 9)]).0.into_keys() {
            assert_eq!(LogName::parse(&name.to_string()), Some(name));
            assert_eq!(LogName::parse(&format!("x{name}")), None);
            assert_eq!(LogName::parse(&LogName { first: 10, ..name }.to_string()), None);
        }
    }
}
