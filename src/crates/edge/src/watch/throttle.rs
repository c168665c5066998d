//! Limits the share of the core that the fan-out uses, and divides it fairly between the streams.
//!
//! A token bucket holds CPU time. Its rate falls as the write rate rises, but only as far as the core is
//! measured to be busy. It is large enough for one event to thousands of watchers. Costs are estimated,
//! because most of them arise elsewhere: in the connection's task, the kernel and the replica. A throttled
//! watcher loses nothing. Its next response holds more revisions, which is cheaper.
//!
//! Waiting tasks are served by fair queueing, so a stream with few events overtakes those with a backlog.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_env::signal::Signal;
use distribkv_env::{Env, Instant};

use super::limits::WatchLimits;
use super::page::Page;

/// The capacity of the bucket, in nanoseconds.
const BURST_MAX: i64 = 32_000_000;
/// The time between two checks of an empty bucket.
const PAUSE: Duration = Duration::from_millis(1);
/// The period over which the write rate is measured.
const PERIOD: Duration = Duration::from_millis(100);

/// Estimated CPU time, in nanoseconds.
#[derive(Clone, Copy, Default)]
pub(super) struct Cost(u64);

impl Cost {
    /// Sending a response.
    pub(super) fn of_response(bytes: usize) -> Self {
        Self(3000 + bytes as u64)
    }

    /// Looking for a watcher's keys in a page, `count` times.
    pub(super) fn of_searches(count: usize) -> Self {
        Self(100 * count as u64)
    }

    /// Reading a page from the history. The replica skips most revisions without a matching key.
    pub(super) fn of_read(page: &Page) -> Self {
        let revisions = (page.revisions().end.0 - page.revisions().start.0).min(256);
        Self(500 * revisions.max(page.changes().len() as u64) + page.weight() as u64)
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self(self.0 + other.0)
    }
}

/// The past use of one task.
#[derive(Default)]
pub(super) struct Account {
    /// The virtual time at which its last work finished.
    finish: u64,
    last: Cost,
}

/// A place in the queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    expected_finish: u64,
    number: u64,
}

#[derive(Default)]
struct ThrottleState {
    /// Nanoseconds in the bucket. Work is charged afterwards, so the balance may be negative.
    balance: i64,
    refilled: Instant,
    period_start: Instant,
    period_revisions: u64,
    revisions_per_second: u64,
    /// The CPU time of the core at the start of the period, and its idle share of the last one.
    cpu_time: Duration,
    idle_percent: u64,
    virtual_time: u64,
    tickets: u64,
    queue: BTreeMap<Ticket, Signal>,
}

impl ThrottleState {
    fn deposit(&mut self, nanos: u64) {
        self.balance = self.balance.saturating_add_unsigned(nanos).min(BURST_MAX);
    }

    fn refill(&mut self, env: &impl Env, limits: &WatchLimits) {
        let now = env.now();
        let period = now.since(self.period_start);
        if period >= PERIOD {
            self.revisions_per_second = self.period_revisions * 1000 / period.as_millis() as u64;
            (self.period_start, self.period_revisions) = (now, 0);
            if let Some(cpu_time) = env.cpu_time() {
                let busy = cpu_time.saturating_sub(std::mem::replace(&mut self.cpu_time, cpu_time));
                self.idle_percent =
                    (period.saturating_sub(busy).as_micros() * 100 / period.as_micros()) as u64;
            }
        }
        let busy = u64::from(limits.busy_revisions_per_second);
        let spare = u64::from(limits.idle_percent_max - limits.busy_percent_max);
        let by_writes = spare - spare * self.revisions_per_second.min(busy) / busy;
        let percent = u64::from(limits.busy_percent_max) + by_writes.max(spare * self.idle_percent / 100);
        self.deposit((now.since(self.refilled).as_nanos() / 100) as u64 * percent);
        self.refilled = now;
    }
}

/// The token bucket of one core, with its queue.
pub(super) struct Throttle {
    limits: WatchLimits,
    state: RefCell<ThrottleState>,
}

impl Throttle {
    pub(super) fn new(limits: WatchLimits) -> Self {
        Self { limits, state: RefCell::new(ThrottleState { balance: BURST_MAX, ..ThrottleState::default() }) }
    }

    /// Records new writes. They pay for one read of their history, so that a watcher can catch up at any
    /// write rate.
    pub(super) fn record_writes(&self, page: &Page) {
        let mut state = self.state.borrow_mut();
        state.period_revisions += page.revisions().end.0 - page.revisions().start.0;
        state.deposit(Cost::of_read(page).0);
    }

    /// Waits until the task may do one piece of work. Dropping the future leaves the queue.
    pub(super) async fn admit(&self, env: &impl Env, account: &mut Account) {
        account.finish = account.finish.max(self.state.borrow().virtual_time);
        if !self.has_balance(env) || !self.state.borrow().queue.is_empty() {
            let place = self.enqueue(account);
            loop {
                match place.is_first() {
                    true if self.has_balance(env) => break,
                    true => env.sleep(PAUSE).await,
                    false => place.signal.wait().await,
                }
            }
        }
        let mut state = self.state.borrow_mut();
        state.virtual_time = state.virtual_time.max(account.finish);
    }

    /// Charges the work after [`Self::admit`].
    pub(super) fn charge(&self, account: &mut Account, cost: Cost) {
        *account = Account { finish: account.finish + cost.0, last: cost };
        self.state.borrow_mut().balance -= cost.0.cast_signed();
    }

    fn has_balance(&self, env: &impl Env) -> bool {
        let mut state = self.state.borrow_mut();
        state.refill(env, &self.limits);
        state.balance > 0
    }

    fn enqueue(&self, account: &Account) -> Place<'_> {
        let mut state = self.state.borrow_mut();
        state.tickets += 1;
        let ticket = Ticket { expected_finish: account.finish + account.last.0, number: state.tickets };
        let signal = state.queue.entry(ticket).or_default().clone();
        Place { state: &self.state, ticket, signal }
    }
}

/// Keeps a task in the queue. Only the first task has a timer, and it wakes the next one when it leaves.
struct Place<'a> {
    state: &'a RefCell<ThrottleState>,
    ticket: Ticket,
    signal: Signal,
}

impl Place<'_> {
    fn is_first(&self) -> bool {
        self.state.borrow().queue.keys().next() == Some(&self.ticket)
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut state = self.state.borrow_mut();
        state.queue.remove(&self.ticket);
        if let Some(first) = state.queue.values().next() {
            first.raise();
        }
    }
}
