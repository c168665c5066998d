//! Divides the time of a core between writes and the merges that they cause.
//!
//! While a flush, a merge or a collection runs on a core, each byte that is added to a memtable owes
//! [`DEBT_FACTOR`] bytes of their work. A job with a debt takes long steps, and yields only briefly. Without
//! one it takes short steps with pauses, so idle time pays too. If the jobs still fall behind, applying waits
//! for them, but never for long: reads wait for applied entries.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use distribkv_env::{Env, Instant};

use crate::runner_config::Snapshots;

/// The bytes of work that one added byte owes.
const DEBT_FACTOR: u64 = 8;
/// The longest time that applying waits before it takes another turn.
const WAIT_MAX: Duration = Duration::from_millis(20);
/// The steps of a job with a debt are longer by this factor, and those of an urgent one by the second.
const DEBT_STEPS: u32 = 20;
const URGENT_STEPS: u32 = 8;
/// The greatest factor while a light keyspace is active. Such a step is as long as a short slice.
const SHARED_STEPS_MAX: u32 = 5;
/// More jobs take shorter steps, because a call may wait for a step of each.
const LONG_STEP_JOBS_MAX: usize = 6;
/// The pause of a job with a debt. Unlike a yield, it lets the executor poll for IO.
const DEBT_PAUSE: Duration = Duration::from_micros(20);

/// The debt of one core.
pub(crate) struct Pace {
    settings: Snapshots,
    jobs: Cell<usize>,
    debt: Cell<u64>,
    is_urgent: Cell<bool>,
    is_shared: Cell<bool>,
    /// Since when applying waits.
    waits_since: Cell<Option<Instant>>,
    checked_at: Cell<Instant>,
    /// The turn that ended the last wait. All replicas apply entries in it.
    resumed_at: Cell<Instant>,
    waited: Cell<Duration>,
}

impl Pace {
    pub(crate) fn new(settings: Snapshots) -> Self {
        let (jobs, debt, is_urgent, is_shared, waits_since, checked_at, resumed_at, waited) =
            Default::default();
        Self { settings, jobs, debt, is_urgent, is_shared, waits_since, checked_at, resumed_at, waited }
    }

    /// Sets whether a caller, another core or a full disk waits for the jobs.
    pub(crate) fn set_urgent(&self, is_urgent: bool) {
        self.is_urgent.set(is_urgent);
    }

    /// Sets whether a light keyspace is active, whose calls would wait for long steps.
    pub(crate) fn set_shared(&self, is_shared: bool) {
        self.is_shared.set(is_shared);
    }

    /// Records bytes that were added to a memtable.
    pub(crate) fn owe(&self, bytes: usize) {
        if self.jobs.get() > 0 {
            // A limit keeps one large entry from slowing all later ones.
            self.debt.set((self.debt.get() + bytes as u64 * DEBT_FACTOR).min(2 * self.debt_max()));
        }
    }

    /// Whether applying has to wait in the turn at `now`. `is_flush_late`: a memtable is close to its limit.
    pub(crate) fn holds_back(&self, is_flush_late: bool, now: Instant) -> bool {
        let is_behind = self.jobs.get() > 0 && (is_flush_late || self.debt.get() > self.debt_max());
        if !is_behind || now == self.resumed_at.get() {
            return false;
        }
        let since = self.waits_since.get().unwrap_or(now);
        self.waited.set(self.waited.get() + now.since(self.checked_at.replace(now).max(since)).min(WAIT_MAX));
        let is_over = now.since(since) >= WAIT_MAX;
        self.waits_since.set((!is_over).then_some(since));
        if is_over {
            self.resumed_at.set(now);
        }
        !is_over
    }

    /// The debt in bytes, and the total time that applying has waited.
    pub(crate) fn totals(&self) -> (u64, Duration) {
        (self.debt.get(), self.waited.get())
    }

    fn debt_max(&self) -> u64 {
        2 * self.settings.memtable_bytes_max() as u64
    }
}

/// The time slice of a running job, with the bytes processed in it.
pub(crate) struct TimeSlice<'a, E: Env> {
    env: &'a E,
    pace: &'a Rc<Pace>,
    began: Instant,
    bytes: usize,
}

impl<'a, E: Env> TimeSlice<'a, E> {
    pub(crate) fn new(env: &'a E, pace: &'a Rc<Pace>) -> Self {
        pace.jobs.set(pace.jobs.get() + 1);
        Self { env, pace, began: env.now(), bytes: 0 }
    }

    /// Records processed bytes. Pauses if the slice has used up its time, or its bytes, as a clock may stand
    /// still.
    pub(crate) async fn worked(&mut self, bytes: usize) {
        let Pace { settings, jobs, debt, is_urgent, is_shared, .. } = &**self.pace;
        debt.set(debt.get().saturating_sub(bytes as u64));
        self.bytes += bytes;
        let (steps, rest) = match (debt.get(), is_urgent.get()) {
            (1.., _) => (DEBT_STEPS, DEBT_PAUSE),
            (0, true) => (URGENT_STEPS, settings.rest),
            (0, false) => (1, settings.rest_calm),
        };
        let steps = if is_shared.get() { steps.min(SHARED_STEPS_MAX) } else { steps };
        let steps = steps.div_ceil(jobs.get().div_ceil(LONG_STEP_JOBS_MAX) as u32);
        let is_over = self.bytes >= settings.step_bytes * steps as usize
            || self.env.now().since(self.began) >= settings.step_time * steps;
        if is_over {
            self.wait_for(self.env.sleep(rest)).await;
        }
    }

    /// Waits for a future. Other tasks run meanwhile, so a new slice begins afterwards.
    pub(crate) async fn wait_for<T>(&mut self, waited: impl Future<Output = T>) -> T {
        let outcome = waited.await;
        (self.began, self.bytes) = (self.env.now(), 0);
        outcome
    }
}

impl<E: Env> Drop for TimeSlice<'_, E> {
    fn drop(&mut self) {
        self.pace.jobs.set(self.pace.jobs.get() - 1);
        if self.pace.jobs.get() == 0 {
            self.pace.debt.set(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applying_waits_only_for_running_jobs_and_only_briefly() {
        let pace = Pace::new(Snapshots { changes_bytes_max: 1000, ..Snapshots::default() });
        let at = |ms: u64| Instant(ms * 1000);
        pace.owe(1000);
        assert!(!pace.holds_back(true, at(0)), "no job runs");
        pace.jobs.set(1);
        pace.owe(250);
        assert!(!pace.holds_back(false, at(0)));
        pace.owe(1);
        assert!(pace.holds_back(false, at(1)) && pace.holds_back(false, at(20)));
        assert!(!pace.holds_back(false, at(21)));
        assert!(!pace.holds_back(false, at(21)), "the other replicas of the turn");
        assert!(pace.holds_back(false, at(22)));
        assert_eq!(pace.totals(), (2008, WAIT_MAX));
    }
}
