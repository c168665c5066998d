//! Slows the writers of a group while a follower cannot keep up, so that its reads do not time out.
//!
//! A follower reports its apply lag while that is above [`LAG_MAX`]. The leader then admits a falling share
//! of the rate that it had before, at least a quarter. The share rises again when the reports end, so a
//! silent follower does not count. Calls above the rate wait in a bounded queue.
//!
//! So do the changes of a busy keyspace that has [`SHARED_BYTES_MAX`] in flight beside a light one, because
//! lanes and links serve in order of arrival.

use std::collections::VecDeque;
use std::time::Duration;

use distribkv_env::Instant;

use crate::route::parcel::Call;
use crate::service::demand::throttled_bytes;

/// The apply lag from which a follower reports.
pub(crate) const LAG_MAX: Duration = Duration::from_millis(200);
/// The interval of reports, and of changes of the rate.
pub(crate) const INTERVAL: Duration = Duration::from_millis(100);
/// The uncommitted bytes of a keyspace beside a light one.
pub(crate) const SHARED_BYTES_MAX: usize = 128 << 10;
/// The admitted share in percent: its minimum, and its steps down and up.
const SHARE_MIN: u64 = 25;
const STEP_DOWN: u64 = 10;
const STEP_UP: u64 = 4;
/// The cost of a change in addition to its bytes.
const CHANGE_COST: u64 = 1024;
/// The least cost for each interval that the share refers to, so that a group that was idle can get busy.
const RATE_MIN: u64 = 1 << 20;
/// The most cost that waits.
const QUEUED_COST_MAX: u64 = 32 << 20;

/// The admission of one replica's changes.
pub(crate) struct Throttle {
    share: u64,
    /// The cost for each interval before the share fell.
    rate: u64,
    /// The start of the current interval, and the cost that it has admitted.
    since: Instant,
    admitted: u64,
    reported_at: Option<Instant>,
    queue: VecDeque<(Call, Instant)>,
    queued_cost: u64,
    /// Whether changes wait for earlier ones to commit.
    pub(crate) is_window_full: bool,
    /// The calls that have waited for a follower.
    pub(crate) delayed: u64,
}

/// The decision about a call.
pub(crate) enum Admission {
    Now(Call),
    Queued,
    /// The queue is full, or the call has expired in it.
    Refused(Call),
}

impl Default for Throttle {
    fn default() -> Self {
        Self {
            share: 100,
            rate: 0,
            since: Instant::default(),
            admitted: 0,
            reported_at: None,
            queue: VecDeque::new(),
            queued_cost: 0,
            is_window_full: false,
            delayed: 0,
        }
    }
}

impl Throttle {
    /// Records that a follower is late.
    pub(crate) fn reported(&mut self, now: Instant) {
        self.reported_at = Some(now);
    }

    pub(crate) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Admits or queues a call. A read waits only if it follows a change in its stream.
    pub(crate) fn admit(&mut self, call: Call, now: Instant) -> Admission {
        let cost = cost_of(&call);
        if (cost == 0 && call.order.is_none()) || (self.queue.is_empty() && self.take(cost, now)) {
            return Admission::Now(call);
        }
        if self.queued_cost >= QUEUED_COST_MAX && call.order.is_none() {
            return Admission::Refused(call);
        }
        if self.queued_cost >= 2 * QUEUED_COST_MAX {
            // Its stream keeps it behind the queued calls, or refuses it.
            return Admission::Now(call);
        }
        self.queued_cost += cost.max(CHANGE_COST);
        self.delayed += u64::from(self.share < 100);
        self.queue.push_back((call, now));
        Admission::Queued
    }

    /// The decision about the oldest queued call. One whose caller has given up is refused, so that it does
    /// not use the rate.
    pub(crate) fn next(&mut self, now: Instant) -> Option<Admission> {
        let (call, since) = self.queue.front()?;
        let (cost, remaining) = (cost_of(call), call.remaining.saturating_sub(now.since(*since)));
        let is_expired = remaining.is_zero() && call.order.is_none();
        (is_expired || self.take(cost, now)).then_some(())?;
        let call = Call { remaining, ..self.queue.pop_front()?.0 };
        self.queued_cost -= cost.max(CHANGE_COST);
        Some(if is_expired { Admission::Refused(call) } else { Admission::Now(call) })
    }

    pub(crate) fn take_queued(&mut self) -> Vec<Call> {
        self.queued_cost = 0;
        self.queue.drain(..).map(|(call, _)| call).collect()
    }

    /// Counts a cost, unless the rate has no room for it yet.
    fn take(&mut self, cost: u64, now: Instant) -> bool {
        if now.since(self.since) >= INTERVAL {
            self.next_interval(now);
        }
        let elapsed = now.since(self.since).as_micros() as u64;
        let allowed = self.rate.max(RATE_MIN) * self.share / 100 * elapsed / INTERVAL.as_micros() as u64;
        let has_room = (self.share >= 100 || self.admitted <= allowed) && !self.is_window_full;
        self.admitted += if has_room { cost } else { 0 };
        has_room
    }

    fn next_interval(&mut self, now: Instant) {
        let intervals = (now.since(self.since).as_micros() / INTERVAL.as_micros()) as u64;
        if self.share >= 100 {
            self.rate = (3 * self.rate + self.admitted / intervals) / 4;
        }
        self.share = match self.reported_at.is_some_and(|at| now.since(at) < 2 * INTERVAL) {
            true => self.share.saturating_sub(STEP_DOWN).max(SHARE_MIN),
            false => (self.share + STEP_UP * intervals).min(100),
        };
        (self.since, self.admitted) = (now, 0);
    }
}

/// The cost of a call; 0 if it is never delayed.
fn cost_of(call: &Call) -> u64 {
    throttled_bytes(&call.request)
        .map_or(0, |bytes| CHANGE_COST * call.request.operations() as u64 + bytes as u64)
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::{CoreId, NodeId, Revision, ShardId};
    use distribkv_state::mvcc;

    use super::*;
    use crate::route::call::Request;
    use crate::route::etcd;
    use crate::route::parcel::CallId;

    /// Offers 100 changes of 1 KiB in each millisecond. Returns how many were admitted in the last interval.
    fn admitted(throttle: &mut Throttle, milliseconds: std::ops::Range<u64>, is_late: bool) -> usize {
        let mut counts = Vec::new();
        for now in milliseconds.map(|ms| Instant(ms * 1000)) {
            if is_late {
                throttle.reported(now);
            }
            counts.push((0..100).filter(|_| throttle.take(1024, now)).count());
        }
        counts.iter().rev().take(100).sum()
    }

    #[test]
    fn a_call_that_expires_in_the_queue_is_refused() {
        let throttle = &mut Throttle::default();
        admitted(throttle, 0..3000, true);
        let id = CallId { node: NodeId(1), incarnation: 1, core: CoreId(0), number: 1 };
        let compact = mvcc::Command::Compact { revision: Revision(1) };
        let request = Request::Ordered(Box::new(etcd::Request::Change(compact)));
        let call = |remaining| Call {
            id,
            shard: ShardId(0),
            term: None,
            remaining,
            order: None,
            request: request.clone(),
        };
        let now = Instant(2_999_000);
        for remaining in [Duration::from_millis(10), Duration::from_secs(1)] {
            assert!(matches!(throttle.admit(call(remaining), now), Admission::Queued));
        }
        let later = now + Duration::from_millis(50);
        assert!(matches!(throttle.next(later), Some(Admission::Refused(_))));
        assert!(matches!(throttle.next(later), Some(Admission::Now(_))));
    }

    #[test]
    fn the_rate_falls_gradually_to_a_quarter_and_returns_when_the_reports_end() {
        let throttle = &mut Throttle::default();
        assert_eq!(admitted(throttle, 0..3000, false), 10_000);
        assert!((7500..8500).contains(&admitted(throttle, 3000..3200, true)));
        assert!((2400..2600).contains(&admitted(throttle, 3200..6000, true)));
        assert_eq!(admitted(throttle, 6000..9000, false), 10_000);
    }
}
