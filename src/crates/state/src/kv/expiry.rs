//! The time of keys that expire. No wall clock has a part in it.
//!
//! A shard's clock is replicated state. While there are expiring keys, its leader measures intervals that do
//! not overlap, and proposes each as an [`Advance`](super::Command::Advance). A write gets its deadline when
//! it is applied.
//!
//! ```text
//!   log:    Advance ─────── write ─────── Advance ─────── Advance ─────── …
//!           └─ partly before the write ─────────┘└─ after it ───┘
//! ```
//!
//! Invariants:
//! - A key never expires early. Only the first step after a write can count time from before it, and the
//!   deadline has a margin of the longest step.
//! - An expired key is absent for every read, condition and write. It stays in the totals and the digest
//!   until a [`Free`](super::Command::Free) deletes it, because replicas merge at different times.

use distribkv_base::planted::{Planted, PlantedBug};

use crate::engine::NEVER;

/// The most time that one entry adds to a shard's clock. The rest of a longer interval does not count.
pub const STEP_MS_MAX: u64 = 500;
/// The longest time to live: 100 years.
pub const TTL_MS_MAX: u64 = 36_525 * 24 * 3600 * 1000;

/// The deadline of a key that is written now. A time of 0 stands for none.
pub(super) fn deadline(clock_ms: u64, ttl_ms: u64, planted: Planted) -> u64 {
    if ttl_ms == 0 {
        return NEVER;
    }
    let deadline = clock_ms.saturating_add(ttl_ms.min(TTL_MS_MAX));
    if planted.is(PlantedBug::KeyExpiresEarly) {
        return deadline;
    }
    deadline.saturating_add(STEP_MS_MAX)
}

/// The time that a live key is sure to have left. It is 1 within the margin.
pub(super) fn remaining_ms(clock_ms: u64, deadline: u64) -> Option<u64> {
    (deadline != NEVER).then(|| (deadline - clock_ms).saturating_sub(STEP_MS_MAX).max(1))
}
