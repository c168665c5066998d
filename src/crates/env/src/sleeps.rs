//! The sleeps of one executor: which task waits for which point in time.
//!
//! All sleeps share one [timer](crate::timers), which wakes one task for the earliest of them.
//!
//! Invariant: a pending sleep has one entry, however often it is polled; a dropped sleep has none.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::OnceLock;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::Instant;
use crate::signal::Signal;
use crate::timers::Timer;

/// The origin of the clock of all cores of this process, in microseconds since the boot.
static ORIGIN: OnceLock<u64> = OnceLock::new();

/// The monotonic clock of this process.
///
/// It is `CLOCK_BOOTTIME`. `CLOCK_MONOTONIC` stands still while the host is suspended, so a leader would
/// trust its lease after the other nodes have elected a new one.
pub(super) fn now() -> Instant {
    let origin = *ORIGIN.get_or_init(micros_since_boot);
    Instant(micros_since_boot().saturating_sub(origin))
}

fn micros_since_boot() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    (time.tv_sec * 1_000_000 + time.tv_nsec / 1000).cast_unsigned()
}

/// The pending sleeps, the earliest first.
#[derive(Default)]
pub(super) struct Sleeps {
    pending: RefCell<BTreeMap<(Instant, u64), Waker>>,
    next_number: Cell<u64>,
    /// Raised when a sleep becomes the earliest one.
    changed: Signal,
}

impl Sleeps {
    /// The sleeps of the executor on this thread.
    pub(super) fn of_thread() -> Rc<Self> {
        thread_local! {
            static SLEEPS: Rc<Sleeps> = Rc::default();
        }
        SLEEPS.with(Rc::clone)
    }

    /// Returns a sleep that starts now.
    pub(super) fn sleep(self: &Rc<Self>, duration: Duration) -> Sleep {
        let number = self.next_number.get();
        self.next_number.set(number + 1);
        Sleep { sleeps: Rc::clone(self), due: now() + duration, number, is_pending: false }
    }

    /// Wakes each sleep when it is due. Runs as a task of the executor for as long as that exists.
    pub(super) async fn run_timer(self: Rc<Self>, mut timer: Timer) {
        poll_fn(|context| {
            // Clears the signal, and waits for the next one.
            while pin!(self.changed.wait()).poll(context).is_ready() {}
            let now = now();
            self.wake_due(now);
            let earliest = self.pending.borrow().first_key_value().map_or(Instant::MAX, |((due, _), _)| *due);
            timer.wake_by(earliest, now, context);
            Poll::Pending
        })
        .await
    }

    fn wake_due(&self, now: Instant) {
        loop {
            let mut pending = self.pending.borrow_mut();
            let Some(entry) = pending.first_entry().filter(|entry| entry.key().0 <= now) else { return };
            let waker = entry.remove();
            drop(pending);
            waker.wake();
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.pending.borrow().len()
    }
}

/// One sleep.
pub(super) struct Sleep {
    sleeps: Rc<Sleeps>,
    due: Instant,
    number: u64,
    is_pending: bool,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.due <= now() {
            return Poll::Ready(());
        }
        let key = (self.due, self.number);
        self.is_pending = true;
        let mut pending = self.sleeps.pending.borrow_mut();
        match pending.get_mut(&key) {
            Some(waker) => waker.clone_from(context.waker()),
            None => {
                pending.insert(key, context.waker().clone());
                if pending.first_key_value().is_some_and(|(first, _)| *first == key) {
                    self.sleeps.changed.raise();
                }
            }
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if self.is_pending {
            self.sleeps.pending.borrow_mut().remove(&(self.due, self.number));
        }
    }
}
