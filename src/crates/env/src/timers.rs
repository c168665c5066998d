//! The timers that an executor has registered with glommio.
//!
//! glommio cannot be relied on to remove a timer. The lines are those of glommio-ng 0.12.0:
//!
//! - It numbers timers with 64 bits, but removes them by the lower 32 (`timer/reactor_adapter.rs:62` and
//!   `69`). After 2^32 timers, which a loaded core reaches within days, a dropped timer stays until it
//!   expires.
//! - A timer registers itself again with every poll (`timer/timer_impl.rs:170`).
//! - With more than 256 timers it changes to a wheel for good (`timer/staged_wheel.rs:126`), which first
//!   steps through every millisecond since the start of the executor (`timer/timing_wheel.rs:227`). That
//!   stops the core for seconds, and from then on timers expire up to a millisecond early.
//!
//! Invariants:
//! - A timer is polled once, and kept until it has expired.
//! - There are at most [`TIMERS_MAX`] of them.
//! - An executor never sleeps longer than [`PARK_MAX`], even if no task sleeps.

use std::future::Future as _;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use glommio::timer::Timer;

use crate::Instant;

/// The longest time between two turns of an executor.
///
/// glommio can park with runnable tasks: if its preemption timer expires or another thread wakes it between
/// the poll for completions and the first task of a turn, it takes the turn for an idle one
/// (`executor/mod.rs:1455` and `1617`). The next timer or completion then continues those tasks, so there is
/// always a next timer, even when the first one has fired and the task that would set another is one of them.
pub(super) const PARK_MAX: Duration = Duration::from_millis(200);

/// From this number of timers on, a new one expires in at most half the time that is left of the next one. It
/// may wake the executor too early, which then sets another.
const EXACT_TIMERS_MAX: usize = 32;

/// The most timers: the time of [`PARK_MAX`] can be halved only so often before no microsecond is left.
const TIMERS_MAX: usize = EXACT_TIMERS_MAX + PARK_MAX.as_micros().ilog2() as usize + 1;

/// The timers of one task that have not expired, the earliest last.
#[derive(Default)]
pub(super) struct Timers(Vec<(Instant, Timer)>);

impl Timers {
    /// Makes sure that the task is woken at `due` or before.
    pub(super) fn wake_by(&mut self, due: Instant, now: Instant, context: &mut Context<'_>) {
        while self.0.pop_if(|(at, _)| *at <= now).is_some() {}
        let due = due.min(now + PARK_MAX);
        let next = self.0.last().map_or(Instant::MAX, |(at, _)| *at);
        if due < next {
            let at = if self.0.len() < EXACT_TIMERS_MAX { due } else { due.min(now + next.since(now) / 2) };
            self.0.push(start(at, now, context));
        }
        if let [(only, _)] = self.0[..] {
            self.0.insert(0, start(only + PARK_MAX, now, context));
        }
        assert!(self.0.len() <= TIMERS_MAX, "{} timers are pending", self.0.len());
    }
}

/// Registers a timer, or wakes the task if the time has come.
fn start(at: Instant, now: Instant, context: &mut Context<'_>) -> (Instant, Timer) {
    let mut timer = Timer::new(at.since(now));
    if Pin::new(&mut timer).poll(context).is_ready() {
        context.waker().wake_by_ref();
    }
    (at, timer)
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn ever_earlier_times_need_few_timers_and_none_is_late() {
        if let Err(error) = crate::os::uring::probe() {
            return eprintln!("SKIPPED, no io_uring: {error}");
        }
        glommio::LocalExecutor::default().run(async {
            let (mut timers, mut context) = (Timers::default(), Context::from_waker(Waker::noop()));
            for due in (1..300_000).rev().map(Instant) {
                timers.wake_by(due, Instant(0), &mut context);
                let [.., (second, _), (first, _)] = timers.0[..] else { panic!("there is no next timer") };
                assert!(first <= due && first < second && second <= first + PARK_MAX, "{first:?} {second:?}");
            }
            assert!((EXACT_TIMERS_MAX..=TIMERS_MAX).contains(&timers.0.len()));
            timers.wake_by(Instant::MAX, Instant(1 << 40), &mut context);
            assert_eq!(timers.0.len(), 2, "after a jump of the clock all timers are new");
        });
    }
}
