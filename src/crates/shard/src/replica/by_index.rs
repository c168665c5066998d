//! A map from log indexes to values, optimized for indexes that are added and removed in order.

use std::collections::VecDeque;

use distribkv_base::ids::Index;

/// At most one value per entry, in a sorted queue. Adding after the last and taking the first are O(1).
/// Anything else is a binary search, and shifts the values behind it.
///
/// Invariant: the indexes in `places` ascend.
pub(crate) struct ByIndex<T> {
    places: VecDeque<(Index, T)>,
}

impl<T> Default for ByIndex<T> {
    fn default() -> Self {
        Self { places: VecDeque::new() }
    }
}

impl<T> ByIndex<T> {
    /// Sets the value of an entry and returns the previous one.
    pub(crate) fn insert(&mut self, index: Index, value: T) -> Option<T> {
        match self.find(index) {
            Ok(place) => Some(std::mem::replace(&mut self.places[place].1, value)),
            Err(place) => {
                self.places.insert(place, (index, value));
                None
            }
        }
    }

    /// Removes and returns the value of an entry.
    pub(crate) fn take(&mut self, index: Index) -> Option<T> {
        let place = self.find(index).ok()?;
        self.places.remove(place).map(|(_, value)| value)
    }

    pub(crate) fn first_index(&self) -> Option<Index> {
        self.places.front().map(|(index, _)| *index)
    }

    pub(crate) fn contains(&self, index: Index) -> bool {
        self.find(index).is_ok()
    }

    /// Removes and returns the values of all entries up to and including `last`.
    pub(crate) fn take_until(&mut self, last: Index) -> VecDeque<(Index, T)> {
        let count = self.places.partition_point(|(index, _)| *index <= last);
        let later = self.places.split_off(count);
        std::mem::replace(&mut self.places, later)
    }

    /// Removes and returns the values that match.
    pub(crate) fn take_where(&mut self, is_wanted: impl Fn(&T) -> bool) -> Vec<T> {
        let (taken, kept): (VecDeque<_>, VecDeque<_>) =
            std::mem::take(&mut self.places).into_iter().partition(|(_, value)| is_wanted(value));
        self.places = kept;
        taken.into_iter().map(|(_, value)| value).collect()
    }

    /// The position of an entry, or the position to insert it at.
    fn find(&self, index: Index) -> Result<usize, usize> {
        let (Some((first, _)), Some((last, _))) = (self.places.front(), self.places.back()) else {
            return Err(0);
        };
        if *last < index {
            return Err(self.places.len());
        }
        if *first == index {
            return Ok(0);
        }
        self.places.binary_search_by_key(&index, |(index, _)| *index)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(u64),
        Take(u64),
        TakeUntil(u64),
        TakeEven,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0..20_u64).prop_map(Step::Insert),
            4 => (0..20_u64).prop_map(Step::Take),
            1 => (0..20_u64).prop_map(Step::TakeUntil),
            1 => Just(Step::TakeEven),
        ]
    }

    proptest! {
        #[test]
        fn behaves_like_a_map(steps in prop::collection::vec(step(), 0..60)) {
            let (mut ours, mut map) = (ByIndex::default(), BTreeMap::new());
            for (number, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Insert(index) => {
                        prop_assert_eq!(ours.insert(Index(index), number), map.insert(Index(index), number));
                    }
                    Step::Take(index) => prop_assert_eq!(ours.take(Index(index)), map.remove(&Index(index))),
                    Step::TakeUntil(last) => {
                        let later = map.split_off(&Index(last + 1));
                        let taken: Vec<_> = std::mem::replace(&mut map, later).into_iter().collect();
                        prop_assert_eq!(Vec::from(ours.take_until(Index(last))), taken);
                    }
                    Step::TakeEven => {
                        let taken: Vec<_> = map.extract_if(.., |_, value| *value % 2 == 0).collect();
                        let taken: Vec<_> = taken.into_iter().map(|(_, value)| value).collect();
                        prop_assert_eq!(ours.take_where(|value| value % 2 == 0), taken);
                    }
                }
            }
            prop_assert_eq!(Vec::from(ours.places), map.into_iter().collect::<Vec<_>>());
        }
    }
}
