//! The part of a limit that one holder may have: a fraction of the amount that the other holders leave.
//!
//! So a single holder can use most of a limit, and each further one still gets most of the rest.

/// A fraction of the form (n - 1) / n.
#[derive(Clone, Copy, Debug)]
pub struct Share(usize);

impl Share {
    /// 1/2.
    pub const HALF: Self = Self(2);
    /// 3/4: the share of a created keyspace in connections, calls, bytes in flight, pools and leases.
    pub const THREE_QUARTERS: Self = Self(4);
    /// 7/8.
    pub const SEVEN_EIGHTHS: Self = Self(8);

    /// The most that a holder may have if the others leave this amount. It is rounded up.
    #[inline]
    #[must_use]
    pub const fn of(self, left: usize) -> usize {
        left - left / self.0
    }

    /// Whether a holder that has `own` may take `more` of the `free` amount.
    #[inline]
    #[must_use]
    pub const fn admits(self, own: usize, more: usize, free: usize) -> bool {
        own.saturating_add(more) <= self.of(own + free)
    }
}

#[test]
fn each_holder_gets_its_share_of_the_rest() {
    let mut free = 100;
    let parts = [(); 5].map(|()| {
        let mut own = 0;
        while Share::THREE_QUARTERS.admits(own, 1, free) {
            (own, free) = (own + 1, free - 1);
        }
        own
    });
    assert_eq!(parts, [75, 19, 5, 1, 0]);
    assert!(Share::HALF.admits(2, 3, 8) && !Share::HALF.admits(2, 4, 8));
}
