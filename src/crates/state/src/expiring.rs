//! Counts the parts of a state that end with time, which a restore may bring back.

use std::ops::AddAssign;

use crate::machine::GroupState;

/// The totals of some groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expiring {
    /// The native keys with a time to live, including expired ones that are not freed yet.
    pub keys: u64,
    pub leases: usize,
}

impl Expiring {
    #[must_use]
    pub fn of(state: &GroupState) -> Self {
        match state {
            GroupState::Kv(state) => Self { keys: state.expiring_keys(), leases: 0 },
            GroupState::Mvcc(state) => Self { keys: 0, leases: state.leases().count() },
        }
    }
}

impl AddAssign for Expiring {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.leases += other.leases;
    }
}
