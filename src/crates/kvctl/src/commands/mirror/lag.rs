//! Finds out whether `run` reaches the source, and how far the mirror is behind.
//!
//! The times in a mirror's record come from the clock of any node, which may have been wrong. So a refusal
//! depends only on whether the record changes. `run` raises `complete_ms` each time it confirms the mirror.

use std::time::Duration;

use distribkv_state::mvcc::MirrorStatus;
use tokio::time::{Instant, sleep};

use super::fault::MirrorFault;
use super::remote::Remote;

/// With a larger lag, `run` has stopped or cannot keep up.
pub const LAG_MAX_MS: u64 = 5000;
/// While `run` reaches the source, it reports several times within this time.
pub const REPORT_WAIT: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The age of a time in a mirror's record. `None`: the time is unknown, or in the future of this clock.
pub fn age_ms(time_ms: u64, now_ms: u64) -> Option<u64> {
    if time_ms > 0 { now_ms.checked_sub(time_ms) } else { None }
}

/// Reads the status for [`REPORT_WAIT`], and returns whether it has met a condition.
pub async fn observe(target: &Remote, holds: impl Fn(&MirrorStatus) -> bool) -> Result<bool, MirrorFault> {
    let until = Instant::now() + REPORT_WAIT;
    loop {
        sleep(POLL_INTERVAL).await;
        let is_last = Instant::now() > until;
        if holds(&target.summary().await?) {
            return Ok(true);
        } else if is_last {
            return Ok(false);
        }
    }
}

/// The lag of a mirror that had this status a moment ago. If the clocks do not show a small one, it waits for
/// a report of `run`.
pub async fn lag_ms(target: &Remote, status: &MirrorStatus) -> Result<Option<u64>, MirrorFault> {
    let (age, began) = (age_ms(status.mirror.complete_ms, target.now_ms()), Instant::now());
    if !status.mirror.stage.follows() || age.is_some_and(|age| age <= LAG_MAX_MS) {
        return Ok(age);
    }
    let has_caught_up = |later: &MirrorStatus| {
        later.mirror.complete_ms > status.mirror.complete_ms
            && later.revision >= status.mirror.source_revision
    };
    Ok(if observe(target, has_caught_up).await? { Some(began.elapsed().as_millis() as u64) } else { age })
}
