//! A set of members as one word. A plan for 1,024 shards compares millions of them.

use std::ops::{BitAnd, BitOr, Sub};

/// One bit for each position in the catalog. `&`, `|` and `-` mean the same as for a `BTreeSet`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MemberSet(u64);

impl MemberSet {
    pub(super) fn contains(self, member: usize) -> bool {
        self.0 >> member & 1 == 1
    }

    pub(super) fn with(self, member: usize) -> Self {
        Self(self.0 | 1 << member)
    }

    pub(super) fn without(self, member: usize) -> Self {
        Self(self.0 & !(1 << member))
    }

    pub(super) fn len(self) -> u32 {
        self.0.count_ones()
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The positions, in ascending order.
    pub(super) fn iter(self) -> impl Iterator<Item = usize> + Clone {
        // Each step clears the lowest bit.
        let rests = std::iter::successors(Some(self.0), |rest| Some(rest & rest.wrapping_sub(1)));
        rests.take_while(|rest| *rest != 0).map(|rest| rest.trailing_zeros() as usize)
    }
}

impl FromIterator<usize> for MemberSet {
    fn from_iter<I: IntoIterator<Item = usize>>(members: I) -> Self {
        members.into_iter().fold(Self::default(), Self::with)
    }
}

impl BitAnd for MemberSet {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl BitOr for MemberSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl Sub for MemberSet {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}
