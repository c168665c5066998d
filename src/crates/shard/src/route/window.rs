//! Deduplication of calls.
//!
//! A receiver keeps one window per calling core: the highest call number, and one bit for each of the last
//! [`WIDTH`] numbers. Calls below the window are rejected, because they may be duplicates. A new incarnation
//! of the caller starts a new window. Calls of an older incarnation are rejected, because the process that
//! made them has ended. Admission accepts only growing incarnations, and a start from a copy of a data
//! directory draws an id of its own, so two processes never share a window.
//!
//! Invariant: [`Windows::admit`] returns true at most once for each [`CallId`].

use std::collections::BTreeMap;

use distribkv_base::ids::{CoreId, NodeId};

use crate::route::parcel::CallId;

/// The number of call numbers in a window. A core never has as many calls in flight.
pub const WIDTH: u64 = 1 << 16;
const WORDS: usize = (WIDTH / 64) as usize;

/// The windows of all calling cores.
#[derive(Debug, Default)]
pub struct Windows {
    origins: BTreeMap<(NodeId, CoreId), Window>,
}

#[derive(Debug)]
struct Window {
    incarnation: u64,
    highest: u64,
    seen: Vec<u64>,
}

impl Windows {
    /// Whether this is the first time that the call arrives. Also updates the caller's incarnation.
    pub fn admit(&mut self, id: &CallId) -> bool {
        let window = self.origins.entry((id.node, id.core)).or_insert_with(|| Window::new(id.incarnation));
        if id.incarnation < window.incarnation {
            return false;
        }
        if id.incarnation > window.incarnation {
            *window = Window::new(id.incarnation);
        }
        window.admit(id.number)
    }

    /// Forgets the callers that are no longer members. Their links are refused.
    pub(crate) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.origins.retain(|(node, _), _| is_member(*node));
    }
}

impl Window {
    fn new(incarnation: u64) -> Self {
        Self { incarnation, highest: 0, seen: vec![0; WORDS] }
    }

    fn admit(&mut self, number: u64) -> bool {
        if number > self.highest {
            self.advance(number);
        } else if self.highest - number >= WIDTH {
            return false;
        }
        let (word, bit) = Self::place(number);
        let is_first = self.seen[word] & bit == 0;
        self.seen[word] |= bit;
        is_first
    }

    /// Moves the window up to `number` and clears the bits of the numbers that enter it.
    fn advance(&mut self, number: u64) {
        if number - self.highest >= WIDTH {
            self.seen.fill(0);
        } else {
            for skipped in self.highest + 1..=number {
                let (word, bit) = Self::place(skipped);
                self.seen[word] &= !bit;
            }
        }
        self.highest = number;
    }

    fn place(number: u64) -> (usize, u64) {
        let at = number % WIDTH;
        (usize::try_from(at / 64).expect("the index is below WORDS"), 1 << (at % 64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(incarnation: u64, number: u64) -> CallId {
        CallId { node: NodeId(1), incarnation, core: CoreId(0), number }
    }

    #[test]
    fn a_call_is_admitted_once_in_any_order() {
        let mut windows = Windows::default();
        for number in [5, 1, 3, 2, 4, 70_000, 4_465, 69_999] {
            assert!(windows.admit(&id(1, number)), "{number} for the first time");
            assert!(!windows.admit(&id(1, number)), "{number} for the second time");
        }
        assert!(!windows.admit(&id(1, 4_464)), "below the window");
    }

    #[test]
    fn calls_of_an_older_incarnation_are_rejected() {
        let mut windows = Windows::default();
        assert!(windows.admit(&id(2, 1)));
        assert!(!windows.admit(&id(1, 9)));
        assert!(windows.admit(&id(3, 1)));
        assert!(!windows.admit(&id(2, 2)));
    }
}
