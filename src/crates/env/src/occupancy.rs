//! Counts the connections, calls or tasks of one kind that a core has at a time.

use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::Arc;

/// The number of acquired [`Place`]s.
#[derive(Debug, Default)]
pub struct Occupancy {
    /// One reference for each place, plus this one.
    references: Arc<()>,
    /// Not `Sync`, so no other thread acquires a place between the check of a limit and the acquisition.
    _one_thread: PhantomData<Cell<()>>,
}

/// Counts until it is dropped, which any thread may do.
#[derive(Debug)]
#[must_use]
pub struct Place {
    _reference: Arc<()>,
}

impl Occupancy {
    /// The places that are acquired now.
    #[must_use]
    pub fn count(&self) -> usize {
        Arc::strong_count(&self.references) - 1
    }

    /// Acquires a place without a limit.
    pub fn acquire(&self) -> Place {
        Place { _reference: Arc::clone(&self.references) }
    }

    /// Acquires a place, unless `places_max` are acquired already.
    #[must_use]
    pub fn try_acquire(&self, places_max: usize) -> Option<Place> {
        (self.count() < places_max).then(|| self.acquire())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_counts_against_the_limit_until_it_is_dropped() {
        let occupancy = Occupancy::default();
        let first = occupancy.acquire();
        let _second = occupancy.try_acquire(2).expect("one place is free");
        assert!(occupancy.try_acquire(2).is_none());
        drop(first);
        assert_eq!(occupancy.count(), 1);
        assert!(occupancy.try_acquire(2).is_some());
    }
}
