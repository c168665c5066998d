//! The limits of a created keyspace on calls and bytes a second, which all cores of a node share.
//!
//! Each limit is a leaky bucket that holds the amount of one second. Work starts when the buckets have room,
//! and is charged even if it overfills them. Later work then waits until that debt has drained. Many large
//! answers can start together, so a debt is capped at the amount of a minute.
//!
//! The size of an answer is unknown at the start of its call. So a call for keys prepays the average of the
//! latest answers, or else all waiting lists would start at the same moment.
//!
//! Calls, watches and snapshots each have their own debt of bytes. The rate pays these debts in equal parts,
//! and a kind of work with almost no debt may start although the bucket is full. So a snapshot delays no
//! small read, and a list no event.
//!
//! Invariant: each kind of work waits in order of arrival. Only the first of each has a timer.

use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use distribkv_env::metrics::keyspaces::RateLimits;
use distribkv_env::{Env, Instant};
use futures_lite::future::or;
use tokio::sync::Notify;

use super::per_keyspace::PerKeyspace;

const MICROS_PER_SECOND: u128 = 1_000_000;
/// The time in which a full bucket drains.
const DEBT_SECONDS_MAX: u128 = 60;
/// A kind of work may always start while its own debt is below this fraction of the amount of a second.
const SMALL_DEBT_DIVISOR: u128 = 8;
/// The health checks of a second that need not wait.
const HEALTH_CHECKS_MAX: u64 = 10;
/// The newest answer has this fraction of the weight in the average.
const AVERAGED_ANSWERS: u64 = 4;

/// A kind of work with its own debt of bytes, and its own queue.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Work {
    #[default]
    Calls,
    /// Also the observers of elections.
    Watches,
    Snapshots,
}

const KINDS: usize = 3;

#[derive(Default)]
struct Bucket {
    /// The units that drain in a second. `None`: it never fills.
    rate: Option<NonZeroU64>,
    /// By the kind of work. In millionths of a unit, so that each microsecond drains a whole number.
    levels: [u128; KINDS],
    drained_at: Instant,
}

impl Bucket {
    /// A new rate starts with an empty bucket, so an operator's change also ends a debt.
    fn set_rate(&mut self, rate: Option<NonZeroU64>) {
        if rate != self.rate {
            *self = Self { rate, ..Self::default() };
        }
    }

    /// Another core may have read the clock later, and still have been here first.
    fn drain(&mut self, now: Instant) {
        let rate = u128::from(self.rate.map_or(0, NonZeroU64::get));
        let mut left = rate * now.since(self.drained_at).as_micros();
        // The lowest level comes first, so that the others get the part that it does not need.
        let mut levels = self.levels.each_mut();
        levels.sort_unstable();
        for (level, sharers) in levels.into_iter().zip((1..=KINDS as u128).rev()) {
            let drained = (left / sharers).min(*level);
            *level -= drained;
            left -= drained;
        }
        self.drained_at = self.drained_at.max(now);
    }

    /// The longest time until it has room for one unit of this work.
    fn delay(&mut self, work: Work, now: Instant) -> Duration {
        let Some(rate) = self.rate.map(|rate| u128::from(rate.get())) else { return Duration::ZERO };
        self.drain(now);
        let capacity = (rate - 1) * MICROS_PER_SECOND;
        let excess = self.levels.iter().sum::<u128>().saturating_sub(capacity);
        let own_excess = self.levels[work as usize].saturating_sub(capacity / SMALL_DEBT_DIVISOR);
        // Until that is paid, each of the other debts gets as much, or ends.
        let shared_excess = self.levels.iter().map(|level| own_excess.min(*level)).sum();
        Duration::from_micros(excess.min(shared_excess).div_ceil(rate).try_into().unwrap_or(u64::MAX))
    }

    /// The error is the time to wait.
    fn check_room(&mut self, work: Work, now: Instant) -> Result<(), Duration> {
        let delay = self.delay(work, now);
        if delay.is_zero() { Ok(()) } else { Err(delay) }
    }

    fn add(&mut self, work: Work, units: u64, now: Instant) {
        if let Some(rate) = self.rate {
            self.drain(now);
            let level_max = u128::from(rate.get()) * DEBT_SECONDS_MAX * MICROS_PER_SECOND;
            let level = &mut self.levels[work as usize];
            *level = level_max.min(*level + u128::from(units) * MICROS_PER_SECOND);
        }
    }

    /// Only calls prepay.
    fn refund(&mut self, units: u64) {
        let level = &mut self.levels[Work::Calls as usize];
        *level = level.saturating_sub(u128::from(units) * MICROS_PER_SECOND);
    }
}

/// The charge at the start of some work. The default only waits for the end of a debt of bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    pub(crate) work: Work,
    pub(crate) is_call: bool,
    pub(crate) request_bytes: usize,
    /// Whether it also pays for an average answer.
    pub(crate) prepays: bool,
}

#[derive(Default)]
struct Buckets {
    calls: Bucket,
    bytes: Bucket,
    health_checks: Bucket,
    average_answer: u64,
}

impl Buckets {
    /// Returns the prepaid bytes, or else the time until there is room.
    fn try_take(&mut self, cost: Cost, now: Instant) -> Result<u64, Duration> {
        self.bytes.check_room(cost.work, now)?;
        self.try_take_call(cost, now)
    }

    /// Like [`Self::try_take`], whatever the debt of bytes.
    fn try_take_call(&mut self, cost: Cost, now: Instant) -> Result<u64, Duration> {
        if cost.is_call {
            self.calls.check_room(Work::Calls, now)?;
        }
        let prepaid = if cost.prepays { self.average_answer } else { 0 };
        self.calls.add(Work::Calls, cost.is_call.into(), now);
        self.bytes.add(cost.work, cost.request_bytes as u64 + prepaid, now);
        Ok(prepaid)
    }

    fn settle(&mut self, prepaid: u64, answer_bytes: u64) {
        self.bytes.refund(prepaid.saturating_sub(answer_bytes));
        let newest = answer_bytes.min(self.bytes.rate.map_or(0, NonZeroU64::get));
        self.average_answer -= self.average_answer.div_ceil(AVERAGED_ANSWERS);
        self.average_answer += newest / AVERAGED_ANSWERS;
    }
}

/// The buckets of one keyspace, and the queues of its waiting work.
#[derive(Default)]
pub(crate) struct RateLimiter {
    buckets: Mutex<Buckets>,
    /// One fair lock for each kind of [`Work`]. Each waiting task has a reference.
    queues: [Arc<tokio::sync::Mutex<()>>; KINDS],
    /// Only the first of each queue asks for this fair lock, so calls and new watchers alternate.
    next_call: tokio::sync::Mutex<()>,
    /// Wakes the first of each queue after a refund or a change of the limits.
    changed: Notify,
}

impl RateLimiter {
    pub(crate) fn set(&self, limits: RateLimits) {
        let mut buckets = self.buckets();
        buckets.calls.set_rate(limits.calls);
        buckets.bytes.set_rate(limits.bytes);
        buckets.health_checks.set_rate(NonZeroU64::new(HEALTH_CHECKS_MAX));
        self.changed.notify_waiters();
    }

    /// Charges work that need not wait, and returns its prepaid bytes. No call overtakes another.
    pub(crate) fn try_take(&self, cost: Cost, now: Instant) -> Option<u64> {
        let has_queue = Arc::strong_count(&self.queues[cost.work as usize]) > 1;
        if cost.is_call && (has_queue || self.next_call.try_lock().is_err()) {
            return None;
        }
        self.buckets().try_take(cost, now).ok()
    }

    /// Whether a health check may pass the queues.
    pub(crate) fn exempts_health_check(&self, now: Instant) -> bool {
        let checks = &mut self.buckets().health_checks;
        let has_room = checks.delay(Work::Calls, now).is_zero();
        checks.add(Work::Calls, has_room.into(), now);
        has_room
    }

    /// Like [`Self::try_take`], but waits in a queue. Nothing is charged if the future is dropped.
    pub(crate) async fn take(&self, env: &impl Env, cost: Cost) -> u64 {
        let _first = Arc::clone(&self.queues[cost.work as usize]).lock_owned().await;
        // A debt of bytes must not delay the other queues, so it is paid before the turn of the call.
        self.wait_for(env, |buckets| buckets.bytes.check_room(cost.work, env.now())).await;
        let _turn = if cost.is_call { Some(self.next_call.lock().await) } else { None };
        self.wait_for(env, |buckets| buckets.try_take_call(cost, env.now())).await
    }

    async fn wait_for<T>(&self, env: &impl Env, attempt: impl Fn(&mut Buckets) -> Result<T, Duration>) -> T {
        loop {
            // It sees every change from its creation on.
            let changed = self.changed.notified();
            let result = attempt(&mut self.buckets());
            match result {
                Ok(value) => return value,
                Err(delay) => or(changed, env.sleep(delay)).await,
            }
        }
    }

    /// Charges bytes that are sent.
    pub(crate) fn charge(&self, work: Work, bytes: u64, now: Instant) {
        self.buckets().bytes.add(work, bytes, now);
    }

    /// Ends a successful call that has prepaid.
    pub(crate) fn settle(&self, prepaid: u64, answer_bytes: u64) {
        self.buckets().settle(prepaid, answer_bytes);
        if prepaid > answer_bytes {
            self.changed.notify_waiters();
        }
    }

    fn buckets(&self) -> MutexGuard<'_, Buckets> {
        self.buckets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The limiters of a node by the ids of their keyspaces. A keyspace without limits has none.
pub(crate) type RateLimiters = PerKeyspace<RateLimiter>;

#[cfg(test)]
mod tests {
    use super::*;

    const CALL: Cost = Cost { work: Work::Calls, is_call: true, request_bytes: 0, prepays: false };
    const READ: Cost = Cost { prepays: true, ..CALL };

    fn at(millis: u64) -> Instant {
        Instant(millis * 1000)
    }

    fn buckets(calls: u64, bytes: u64) -> Buckets {
        let mut buckets = Buckets::default();
        buckets.calls.set_rate(NonZeroU64::new(calls));
        buckets.bytes.set_rate(NonZeroU64::new(bytes));
        buckets
    }

    /// The number of calls that start at one moment.
    fn burst(buckets: &mut Buckets, cost: Cost, now: Instant) -> usize {
        (0..1000).take_while(|_| buckets.try_take(cost, now).is_ok()).count()
    }

    #[test]
    fn a_pause_saves_the_calls_of_one_second() {
        let mut buckets = buckets(10, 0);
        assert_eq!(burst(&mut buckets, CALL, at(0)), 10);
        assert_eq!(buckets.try_take(CALL, at(30)), Err(Duration::from_millis(70)));
        assert_eq!(buckets.try_take(Cost::default(), at(30)), Ok(0), "events are no calls");
        assert_eq!(burst(&mut buckets, CALL, at(250)), 2);
        assert_eq!(burst(&mut buckets, CALL, at(60_000)), 10);
        assert_eq!(burst(&mut buckets, CALL, at(59_000)), 0, "the clock of another core");
        assert_eq!(burst(&mut buckets, CALL, at(60_100)), 1);
    }

    #[test]
    fn rounding_does_not_change_the_rate() {
        for rate in [1, 3, 7, 999] {
            let mut buckets = buckets(rate, 0);
            let started: usize = (0..=10_000).map(|millis| burst(&mut buckets, CALL, at(millis))).sum();
            assert_eq!(started as u64, 11 * rate);
        }
        assert_eq!(burst(&mut buckets(u64::MAX, u64::MAX), READ, Instant::MAX), 1000);
    }

    #[test]
    fn a_large_answer_is_paid_off_afterwards() {
        let mut buckets = buckets(0, 1000);
        assert_eq!(buckets.try_take(Cost { request_bytes: 999, ..CALL }, at(0)), Ok(0));
        buckets.bytes.add(Work::Calls, 5000, at(0));
        assert_eq!(buckets.try_take(CALL, at(1000)), Err(Duration::from_secs(4)));
        buckets.bytes.set_rate(NonZeroU64::new(1000));
        assert!(buckets.try_take(Cost::default(), at(4999)).is_err(), "the same limit keeps the debt");
        buckets.bytes.set_rate(NonZeroU64::new(2000));
        assert!(buckets.try_take(CALL, at(4999)).is_ok());
    }

    #[test]
    fn waiting_lists_do_not_start_together() {
        let mut buckets = buckets(0, 1000);
        for _ in 0..20 {
            buckets.settle(0, 1 << 30);
        }
        let prepaid = buckets.try_take(READ, at(0)).expect("the bucket is empty");
        assert!((990..=1000).contains(&prepaid), "{prepaid}");
        buckets.settle(prepaid, 0);
        assert_eq!(burst(&mut buckets, READ, at(0)), 2, "the refund has emptied the bucket");
    }

    #[test]
    fn a_call_overtakes_only_work_that_waits_for_its_own_bytes() {
        let limiter = RateLimiter::default();
        let wait_in = |work: Work| Arc::clone(&limiter.queues[work as usize]).try_lock_owned();
        let _snapshot = wait_in(Work::Snapshots);
        assert_eq!(limiter.try_take(CALL, at(0)), Some(0));
        let new_watcher = limiter.next_call.try_lock();
        assert_eq!(limiter.try_take(CALL, at(0)), None);
        drop(new_watcher);
        let _call = wait_in(Work::Calls);
        assert_eq!(limiter.try_take(CALL, at(0)), None);
    }

    #[test]
    fn busy_kinds_of_work_share_the_bytes_equally_and_delay_no_light_one() {
        const RATE: u64 = 1 << 20;
        let mut buckets = buckets(0, RATE);
        let mut sent = [0; KINDS];
        for now in (0..200_000).map(at) {
            for (work, bytes) in [(Work::Calls, 8 * RATE), (Work::Snapshots, RATE / 4), (Work::Watches, 10)] {
                if buckets.try_take(Cost { work, ..Cost::default() }, now).is_ok() {
                    buckets.bytes.add(work, bytes, now);
                    sent[work as usize] += bytes;
                }
            }
        }
        let [calls, watches, snapshots] = sent;
        assert_eq!(watches, 200_000 * 10, "no event has waited");
        assert!([calls, snapshots].iter().all(|sent| (95..=108).contains(&(sent / RATE))), "{sent:?}");
    }

    #[test]
    fn a_debt_ends_within_a_minute() {
        let mut buckets = buckets(0, 10 << 20);
        for _ in 0..200 {
            buckets.bytes.add(Work::Calls, 50_000_000, at(0));
        }
        assert!(buckets.try_take(CALL, at(58_000)).is_err());
        assert!(buckets.try_take(CALL, at(60_000)).is_ok());
    }

    #[test]
    fn only_a_few_health_checks_are_exempt() {
        let limiter = RateLimiter::default();
        limiter.set(RateLimits { calls: NonZeroU64::new(1), bytes: None });
        let exempt = |now| (0..100).filter(|_| limiter.exempts_health_check(now)).count();
        assert_eq!([exempt(at(0)), exempt(at(100)), exempt(at(9000))], [10, 1, 10]);
    }
}
