//! The writes of one key whose outcome is unknown. Each may take effect once, at any time after its sending.

use std::collections::VecDeque;

use crate::audit::event::Event;

/// Writes with an unknown outcome. Their number never expires; only the details of the oldest are dropped.
#[derive(Default)]
pub struct Unknown {
    /// In the order of their sending.
    kept: VecDeque<Event>,
    /// Number of earlier ones.
    forgotten: u64,
    /// At least this many of all have taken effect.
    used: u64,
}

impl Unknown {
    /// Adds a write that was sent after all others.
    pub fn add(&mut self, write: Event) {
        self.kept.push_back(write);
    }

    /// Whether some may still take effect.
    pub fn has_unused(&self) -> bool {
        self.used < self.forgotten + self.kept.len() as u64
    }

    /// Whether `count` further writes can have taken effect before `by_ns`. If so, they are used up.
    pub fn explain(&mut self, count: u64, by_ns: u64) -> bool {
        let sent = self.forgotten + self.kept.partition_point(|write| write.sent_ns <= by_ns) as u64;
        let needed = self.used.saturating_add(count);
        // A gap is reported once: it must not make later gaps unexplained as well.
        self.used = if needed <= sent { needed } else { self.used.min(sent) };
        needed <= sent
    }

    /// Removes a write whose outcome has become known.
    pub fn take(&mut self, is_wanted: impl Fn(&Event) -> bool) -> Option<Event> {
        self.kept.remove(self.kept.iter().rposition(is_wanted)?)
    }

    /// Removes one of the writes without details. Returns whether there was one.
    pub fn take_forgotten(&mut self) -> bool {
        let has_one = self.forgotten > 0;
        self.forgotten -= u64::from(has_one);
        has_one
    }

    /// Keeps the details of only the newest writes.
    pub fn truncate(&mut self, kept_max: usize) {
        let excess = self.kept.len().saturating_sub(kept_max);
        self.kept.drain(..excess);
        self.kept.shrink_to(2 * kept_max);
        self.forgotten += excess as u64;
    }

    pub fn kept_events(&self) -> usize {
        self.kept.len()
    }
}
