//! Limits the answers that a replica builds before their callers have taken them.
//!
//! A request of a few bytes can return megabytes. The edge counts an answer, and may drop it, only once it
//! has it. So a replica stops at its part of a limit, and continues after the other tasks of its core have
//! run. That also keeps the turn short, on followers too. An answer for another core counts until that core
//! has received it. The queue of a link has its own limit.
//!
//! Invariants:
//! - Only the time of an entry or a read depends on this module, never its outcome.
//! - Entries and reads have a part each, so neither starves the other. A part admits at least one answer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::runner_config::Config;
use crate::turn::receipt::Receipt;

/// The answers of all shards in one turn, and the bounds of a replica's part.
const TURN_BYTES_MAX: usize = 16 << 20;
const PART_BYTES_MIN: usize = 256 << 10;
const PART_BYTES_MAX: usize = 2 << 20;
/// Shorter answers need no receipt: the limit of calls bounds them.
const RECEIPT_BYTES_MIN: usize = 4 << 10;

#[derive(Default)]
pub(crate) struct Pace {
    /// The bytes of this turn's answers to entries, and to reads.
    pub(crate) entry_bytes: usize,
    pub(crate) read_bytes: usize,
    /// The bytes of the answers that other cores have not received.
    in_transit: Arc<AtomicUsize>,
    is_waiting: bool,
    /// Whether the last turn has used up a part.
    was_cut: bool,
}

fn fills_part(bytes: usize, config: &Config) -> bool {
    // The first comparison spares most calls the second one.
    bytes >= PART_BYTES_MIN
        && bytes >= (TURN_BYTES_MAX / config.held_shards().max(1) as usize).min(PART_BYTES_MAX)
}

impl Pace {
    /// Decides for the whole turn whether the replica waits for other cores. Two parts may be in transit.
    pub(crate) fn begin_turn(&mut self, config: &Config) {
        self.is_waiting = fills_part(self.in_transit.load(Ordering::Relaxed) / 2, config);
    }

    pub(crate) fn end_turn(&mut self, config: &Config) {
        self.was_cut = fills_part(self.entry_bytes.max(self.read_bytes), config);
        (self.entry_bytes, self.read_bytes) = (0, 0);
    }

    pub(crate) fn admits_entry(&self, config: &Config) -> bool {
        !self.is_waiting && !fills_part(self.entry_bytes, config)
    }

    pub(crate) fn admits_read(&self, config: &Config) -> bool {
        !self.is_waiting && !fills_part(self.read_bytes, config)
    }

    /// Whether it waits for other cores. No event ends that wait.
    pub(crate) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    pub(crate) fn was_cut(&self) -> bool {
        self.was_cut
    }

    /// Counts an answer for another core, if it is long.
    pub(crate) fn receipt(&self, bytes: usize) -> Option<Receipt> {
        (bytes >= RECEIPT_BYTES_MIN).then(|| Receipt::new(bytes, &self.in_transit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_part_waits_for_the_next_turn_and_leaves_the_other_one() {
        let (config, mut pace) = (Config::for_tests(1), Pace::default());
        pace.read_bytes = PART_BYTES_MAX;
        assert!(!pace.admits_read(&config) && pace.admits_entry(&config));
        pace.end_turn(&config);
        assert!(pace.was_cut() && pace.admits_read(&config));
    }

    #[test]
    fn a_replica_waits_until_another_core_has_received_its_answers() {
        let (config, mut pace) = (Config::for_tests(1), Pace::default());
        let receipts = [pace.receipt(PART_BYTES_MAX), pace.receipt(PART_BYTES_MAX)];
        pace.begin_turn(&config);
        assert!(pace.is_waiting() && !pace.admits_entry(&config) && !pace.admits_read(&config));
        drop(receipts);
        pace.begin_turn(&config);
        assert!(pace.admits_entry(&config) && pace.admits_read(&config));
    }
}
