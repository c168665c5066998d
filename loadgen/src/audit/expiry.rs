//! Finds values that are read after their expiry.
//!
//! No time limit is sound, because a shard's clock stops without a leader. But all puts have the same time to
//! live, so those of a shard expire in the order of their revisions. Once a read has found a put expired, no
//! later read may return that put or an earlier one.

use std::collections::BTreeMap;

use crate::audit::check::{Violation, ViolationKind, Violations};
use crate::audit::event::{Event, History, Outcome, Position};
use crate::audit::order::{OrderedEvent, real_time_violations};

/// The reads of each shard, with their bounds on the revision up to which its puts had expired.
#[derive(Default)]
pub struct Expiries {
    shards: BTreeMap<u32, Vec<OrderedEvent>>,
    expired_reads: u64,
}

impl Expiries {
    /// Adds the read with the index `event`, which returned the value of `put` or found it expired.
    pub fn add(&mut self, event: usize, read: &Event, put: Position) {
        let is_expired = matches!(read.outcome, Outcome::Observed { value: None, .. });
        self.expired_reads += u64::from(is_expired);
        let (earliest, latest) =
            if is_expired { (put.revision, u64::MAX) } else { (0, put.revision.saturating_sub(1)) };
        let point = OrderedEvent { event, sent_ns: read.sent_ns, ended_ns: read.ended_ns, latest, earliest };
        self.shards.entry(put.shard).or_default().push(point);
    }

    pub fn check(&self, history: &History, violations: &mut Violations) {
        violations.expired_reads = self.expired_reads;
        for (before, event) in self.shards.values().flat_map(|reads| real_time_violations(reads)) {
            let key = history.events[event].key;
            let kind = ViolationKind::ExpiredValueRead;
            violations.add(Violation { kind, key, event, conflicts_with: Some(before) });
        }
    }
}
