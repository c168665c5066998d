//! Compares an order with real time: an operation that was answered before another one was sent must come
//! before it.

use std::collections::BTreeMap;

use crate::audit::event::Event;

/// The highest position in an order that the answers had shown, as a function of time.
#[derive(Default)]
pub struct Frontier {
    /// By the time of the answer. The positions ascend.
    steps: BTreeMap<u64, (u64, Event)>,
}

impl Frontier {
    /// Adds an answer that shows this position. Answers may be added in any order.
    pub fn raise(&mut self, position: u64, event: &Event) {
        if self.before(event.ended_ns + 1).is_some_and(|(reached, _)| reached >= position) {
            return;
        }
        while let Some((&ended_ns, (later, _))) = self.steps.range(event.ended_ns + 1..).next()
            && *later <= position
        {
            self.steps.remove(&ended_ns);
        }
        self.steps.insert(event.ended_ns, (position, event.clone()));
    }

    /// The highest position among the answers before this time, and its operation.
    pub fn before(&self, at_ns: u64) -> Option<(u64, &Event)> {
        self.steps.range(..at_ns).next_back().map(|(_, (position, event))| (*position, event))
    }

    /// Discards the steps that matter only to earlier times. [`Self::before`] may return `None` for those.
    pub fn forget_before(&mut self, at_ns: u64) {
        if let Some((&ended_ns, _)) = self.steps.range(..at_ns).next_back() {
            self.steps = self.steps.split_off(&ended_ns);
        }
    }

    #[cfg(test)]
    pub fn kept_events(&self) -> usize {
        self.steps.len()
    }
}
