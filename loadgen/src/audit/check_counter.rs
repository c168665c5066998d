//! The check of one counter: in the order of the revisions, each increment adds 1, and a read adds nothing.
//!
//! Any surplus must be explained by increments with an unknown outcome that were sent before the answer that
//! shows it. The first sum is taken as it is, because the counter may be older than the run.

use crate::audit::check::{Violation, ViolationKind, Violations, order_of};
use crate::audit::event::{History, Outcome};

/// Checks the events of a counter, given by their indexes.
pub fn check(history: &History, events: &[usize], violations: &mut Violations) {
    let mut sums = Vec::new();
    let mut unknown_sent_ns = Vec::new();
    for index in events {
        let event = &history.events[*index];
        if let Outcome::Counted { at, sum } = event.outcome {
            sums.push((order_of(at.revision, !event.is_read()), sum.map(i128::from), *index));
        } else if event.outcome == Outcome::Unknown {
            unknown_sent_ns.push(event.sent_ns);
        }
    }
    sums.sort_unstable();
    unknown_sent_ns.sort_unstable();
    let mut explained = 0;
    for (&(_, previous_sum, previous), &(_, sum, index)) in sums.iter().zip(sums.iter().skip(1)) {
        let event = &history.events[index];
        let unknown = unknown_sent_ns.partition_point(|sent_ns| *sent_ns < event.ended_ns) as i128;
        let amount = i128::from(!event.is_read());
        let kind = match sum.zip(previous_sum).map(|(sum, previous_sum)| sum - previous_sum - amount) {
            Some(..0) => ViolationKind::LostWrite,
            Some(surplus) if explained + surplus <= unknown => {
                explained += surplus;
                continue;
            }
            Some(_) | None => ViolationKind::WrongSum,
        };
        violations.add(Violation { kind, key: event.key, event: index, conflicts_with: Some(previous) });
    }
}
