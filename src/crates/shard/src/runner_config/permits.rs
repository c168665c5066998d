//! Limits how many cores of a node do the same expensive work at a time: write a table, or fetch one.
//!
//! ```text
//!   take ── more permits free than cores in front ──► permit ── dropped ──► released
//!     └──── else ──► none; the core joins the queue ── retries at its next check
//! ```
//!
//! The cores share this state instead of sending messages. They share one disk, and a separate limit
//! per core would grow with the number of cores. If permits were passed in messages, a permit could be in
//! transit, or held by a core that has ended, while other cores wait for it. The shared state is a few
//! counters that are accessed several times per second. No core blocks on them, and no other memory is read
//! because of their values, so relaxed ordering is sufficient. The host creates the permits for all cores of
//! a node, and so does the simulator.
//!
//! Invariants:
//! - At most `max` permits are taken, with any interleaving of the cores.
//! - A permit is released when it is dropped, and only then, so it cannot leak.
//! - Waiting cores are served in order. Each retries by itself, and withdraws when it no longer needs a
//!   permit: otherwise the cores behind it would wait for nothing.
//!
//! Releasing a permit wakes no core: every core checks for such work many times per second anyway.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use distribkv_base::ids::CoreId;

/// The permits of a node.
#[derive(Clone, Debug)]
pub struct NodePermits {
    /// For writing tables.
    pub snapshots: Permits,
    /// For fetching tables from other nodes.
    pub fetches: Permits,
}

/// Permits for one kind of work, shared by the cores of a node.
#[derive(Clone, Debug)]
pub struct Permits(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    max: u32,
    taken: AtomicU32,
    /// The last queue number assigned to a waiting core.
    last_number: AtomicU64,
    /// The queue number of each core, 0 if it does not wait.
    waiting: Box<[AtomicU64]>,
}

/// A permit, released when dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Permit(Permits);

impl Drop for Permit {
    fn drop(&mut self) {
        let taken = self.0.0.taken.fetch_sub(1, Ordering::Relaxed);
        assert!(taken > 0, "released a permit that was not taken");
    }
}

impl Permits {
    /// Creates `max` permits, at least one, for `cores` cores.
    #[must_use]
    pub fn new(max: u32, cores: u32) -> Self {
        assert!(max > 0, "without permits no table would ever be written or fetched");
        let waiting = (0..cores).map(|_| AtomicU64::new(0)).collect();
        Self(Arc::new(Shared { max, taken: AtomicU32::new(0), last_number: AtomicU64::new(0), waiting }))
    }

    /// Takes a permit for a core, or adds the core to the queue.
    pub(crate) fn take(&self, core: CoreId) -> Option<Permit> {
        let own = self.place_of(core);
        let number = own.load(Ordering::Relaxed);
        let is_before = |other: &u64| *other != 0 && (number == 0 || *other < number);
        let others = self.0.waiting.iter().map(|other| other.load(Ordering::Relaxed));
        let before = others.filter(is_before).count();
        let permit = self.take_behind(u32::try_from(before).unwrap_or(u32::MAX));
        if permit.is_some() {
            own.store(0, Ordering::Relaxed);
        } else if number == 0 {
            own.store(self.0.last_number.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        }
        permit
    }

    /// Removes a core from the queue, because it no longer needs a permit.
    pub(crate) fn withdraw(&self, core: CoreId) {
        self.place_of(core).store(0, Ordering::Relaxed);
    }

    /// Whether any core waits for a permit.
    pub(crate) fn are_awaited(&self) -> bool {
        self.0.waiting.iter().any(|number| number.load(Ordering::Relaxed) != 0)
    }

    /// Takes a permit if more are free than the `others` cores in front need.
    fn take_behind(&self, others: u32) -> Option<Permit> {
        let Shared { max, taken, .. } = &*self.0;
        let one_more = |taken: u32| (taken.saturating_add(others) < *max).then_some(taken + 1);
        let updated = taken.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more);
        updated.is_ok().then(|| Permit(self.clone()))
    }

    fn place_of(&self, core: CoreId) -> &AtomicU64 {
        &self.0.waiting[core.0 as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: CoreId = CoreId(0);
    const B: CoreId = CoreId(1);
    const C: CoreId = CoreId(2);

    fn waits(permits: &Permits, core: CoreId) -> bool {
        permits.place_of(core).load(Ordering::Relaxed) != 0
    }

    #[test]
    fn at_most_max_permits_are_taken_and_each_is_released() {
        let permits = Permits::new(2, 3);
        let (first, second) = (permits.take(A), permits.take(A));
        assert!(first.is_some() && second.is_some() && permits.take(B).is_none());
        drop(first);
        let third = permits.take(B);
        assert!(third.is_some() && permits.take(C).is_none());
        drop((second, third));
        assert_eq!(permits.0.taken.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn waiting_cores_are_served_in_order() {
        let permits = Permits::new(1, 3);
        let held = permits.take(A);
        assert!(permits.take(B).is_none() && permits.take(C).is_none());
        drop(held);
        // Neither the previous holder nor the later waiter overtakes the first waiter.
        assert!(permits.take(A).is_none() && permits.take(C).is_none() && permits.are_awaited());
        let held = permits.take(B);
        assert!(held.is_some() && !waits(&permits, B) && waits(&permits, C));
        drop(held);
        assert!(permits.take(B).is_none() && permits.take(A).is_none());
        let held = permits.take(C);
        assert!(held.is_some());
        drop(held);
        // A is in front of B until it withdraws.
        assert!(permits.take(B).is_none());
        permits.withdraw(A);
        assert!(permits.take(B).is_some() && !permits.are_awaited());
    }

    #[test]
    fn concurrent_threads_never_exceed_the_limit() {
        const CORES: u32 = 4;
        let permits = Permits::new(2, CORES);
        let at_work = Arc::new(AtomicU32::new(0));
        let work = |core: u32| {
            let (permits, at_work) = (permits.clone(), Arc::clone(&at_work));
            move || {
                let mut done = 0;
                while done < 2000 {
                    let Some(permit) = permits.take(CoreId(core)) else {
                        std::thread::yield_now();
                        continue;
                    };
                    let others = at_work.fetch_add(1, Ordering::SeqCst);
                    assert!(others < 2, "{others} other threads hold a permit");
                    at_work.fetch_sub(1, Ordering::SeqCst);
                    drop(permit);
                    done += 1;
                }
            }
        };
        let threads: Vec<_> = (0..CORES).map(|core| std::thread::spawn(work(core))).collect();
        threads.into_iter().for_each(|thread| thread.join().expect("every thread takes its permits"));
        assert_eq!(permits.0.taken.load(Ordering::SeqCst), 0);
    }
}
