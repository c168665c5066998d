//! The check of one counter: in the order of the revisions, each increment adds 1, and a read adds nothing.
//!
//! Any surplus must be explained by increments with an unknown outcome that were sent before the answer that
//! shows it. The first sum is taken as it is, because the counter may be older than the run.

use crate::audit::event::{Event, Outcome};
use crate::audit::unknown::Unknown;
use crate::audit::violation::ViolationKind;

/// Checks a sum against the one before it.
pub fn check(previous: &Event, event: &Event, unknown: &mut Unknown) -> Result<(), ViolationKind> {
    let surplus = surplus(previous, event)?;
    if unknown.explain(surplus, event.ended_ns) { Ok(()) } else { Err(ViolationKind::WrongSum) }
}

/// The number of other increments between two operations.
pub fn surplus(earlier: &Event, later: &Event) -> Result<u64, ViolationKind> {
    let sum_of = |event: &Event| match event.outcome {
        Outcome::Counted { sum: Some(sum), .. } => Ok(i128::from(sum)),
        _ => Err(ViolationKind::WrongSum),
    };
    let surplus = sum_of(later)? - sum_of(earlier)? - i128::from(!later.is_read());
    u64::try_from(surplus).map_err(|_| ViolationKind::LostWrite)
}
