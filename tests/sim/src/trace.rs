//! The running hash of all events of a run, and optionally their text.
//!
//! Every module records its events here, each with a kind and a few numbers. Two runs of one seed must have
//! the same hash. If they differ, something read a real clock, a memory address or a random state; a
//! comparison of the texts shows the first difference.
//!
//! Invariants:
//! - The hash depends only on the times, kinds and numbers of the events and their order, not on whether text
//!   is kept or printed.
//! - At most [`LINES_MAX`] lines of text are kept: the last ones.
//!
//! There are no levels and no filters: a run is short, and its text can be searched afterwards.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt::Write;
use std::rc::Rc;

use crate::random::mix;

/// The most lines of text that are kept.
pub const LINES_MAX: usize = 4096;

/// Whether events are also recorded as text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Text {
    /// No text.
    #[default]
    None,
    /// The last lines are kept, for [`Trace::lines`].
    Kept,
    /// Each line is printed to standard error, and the last ones are kept.
    Printed,
}

/// A handle to the trace of one run. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Trace {
    inner: Rc<Inner>,
}

#[derive(Debug)]
struct Inner {
    hash: Cell<u64>,
    events: Cell<u64>,
    text: Text,
    lines: RefCell<VecDeque<String>>,
}

impl Trace {
    /// An empty trace.
    #[must_use]
    pub fn new(text: Text) -> Self {
        let inner = Inner {
            hash: Cell::new(0x6469_7374_7269_626b),
            events: Cell::new(0),
            text,
            lines: RefCell::new(VecDeque::new()),
        };
        Self { inner: Rc::new(inner) }
    }

    /// Records an event at a simulated time in microseconds.
    pub fn event(&self, at_us: u64, kind: &str, numbers: &[u64]) {
        let mut hash = mix(self.inner.hash.get() ^ at_us);
        hash = mix(hash ^ hash_bytes(kind.as_bytes()));
        for &number in numbers {
            hash = mix(hash.rotate_left(1) ^ number);
        }
        self.inner.hash.set(hash);
        self.inner.events.set(self.inner.events.get() + 1);
        match self.inner.text {
            Text::None => {}
            Text::Kept | Text::Printed => self.keep(line(at_us, kind, numbers)),
        }
    }

    /// The hash of all events so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.inner.hash.get()
    }

    /// The number of events so far.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.inner.events.get()
    }

    /// The last lines of text.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        self.inner.lines.borrow().iter().cloned().collect()
    }

    /// Appends a line, and drops the oldest one if there are too many.
    fn keep(&self, line: String) {
        if self.inner.text == Text::Printed {
            eprintln!("{line}");
        }
        let mut lines = self.inner.lines.borrow_mut();
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(line);
    }
}

/// Hashes bytes, for event kinds and for events that carry data.
#[must_use]
pub fn hash_bytes(bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes)
}

/// Formats an event as text.
fn line(at_us: u64, kind: &str, numbers: &[u64]) -> String {
    let mut line = format!("{at_us:>10} {kind}");
    for number in numbers {
        // Writing to a `String` cannot fail.
        let _ = write!(line, " {number}");
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn traced(text: Text, events: &[(u64, &str, u64)]) -> Trace {
        let trace = Trace::new(text);
        for &(at_us, kind, number) in events {
            trace.event(at_us, kind, &[number]);
        }
        trace
    }

    #[test]
    fn the_hash_depends_on_order_time_kind_and_number() {
        let base = traced(Text::None, &[(1, "a", 1), (2, "b", 2)]).hash();
        assert_eq!(base, traced(Text::Kept, &[(1, "a", 1), (2, "b", 2)]).hash());
        assert_ne!(base, traced(Text::None, &[(2, "b", 2), (1, "a", 1)]).hash());
        assert_ne!(base, traced(Text::None, &[(1, "a", 1), (3, "b", 2)]).hash());
        assert_ne!(base, traced(Text::None, &[(1, "a", 1), (2, "c", 2)]).hash());
        assert_ne!(base, traced(Text::None, &[(1, "a", 1), (2, "b", 3)]).hash());
    }

    #[test]
    fn the_last_lines_are_kept() {
        let trace = Trace::new(Text::Kept);
        for number in 0..LINES_MAX as u64 + 10 {
            trace.event(number, "step", &[number]);
        }
        let lines = trace.lines();
        assert_eq!(lines.len(), LINES_MAX);
        assert_eq!(lines.last().map(|line| line.trim()), Some("4105 step 4105"));
        assert_eq!(trace.events(), LINES_MAX as u64 + 10);
    }
}
