//! Shares a core between its keyspaces.
//!
//! An executor notices sockets and completed writes only after its runnable tasks have run. A put needs
//! several such polls, so each would wait for all the work that a busy neighbour has queued. Here that work
//! runs in slices, with a poll between two of them:
//!
//! ```text
//!  work of a light keyspace ──────────────────────────────────────────────────────► runs at once
//!  work of a heavy one ─► the slice has room, and nothing waits? ──yes────────────► runs at once
//!                                    └─ no ─► waits ─► poll, new slice ─► the least charged keyspace first
//! ```
//!
//! Each keyspace has an [`Account`]. It is *heavy* for a second after it has used more than a tenth of the
//! core. Slices are short only while a light keyspace is active, so a single busy one keeps its large
//! batches. Heavy ones get the core in the ratio of their weights. Votes, heartbeats, renewals of leases,
//! the system group and the native API never wait. The latter has an account, so that it can be light.
//!
//! Costs are estimates, so the simulator stays deterministic.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU32;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_env::signal::{AnswerReceiver, AnswerSender, Signal, answer};
use distribkv_env::{Env, Instant};

/// The weight of a keyspace without that setting.
pub const WEIGHT_DEFAULT: u32 = 100;
/// The highest weight.
pub const WEIGHT_MAX: u32 = 10_000;

/// The work of heavy keyspaces between two polls, while a light one is active.
const SHORT_SLICE: Cost = Cost(250_000);
/// The factor of a slice at other times.
const LONG_SLICE_FACTOR: u64 = 16;
/// The work of a light keyspace in one burst, in short slices.
const BURST_SLICES: u64 = 8;
/// The time in which a keyspace earns a burst again. So a light one uses at most a tenth of the core.
const BURST_MICROS: u64 = 20_000;
/// The time for which a keyspace stays heavy, or counts as active.
const MEMORY: Duration = Duration::from_secs(1);
/// A keyspace that had no work may catch up by this number of long slices.
const LAG_SLICES_MAX: u64 = 4;

/// Estimated CPU time, in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cost(u64);

impl Cost {
    /// No limit.
    pub(crate) const MAX: Self = Self(u64::MAX);
    /// One step of a large entry.
    pub(crate) const STEP: Self = SHORT_SLICE;

    /// Receiving, routing and answering a call with a request of this size.
    #[must_use]
    pub fn of_call(bytes: usize) -> Self {
        Self(6000 + bytes as u64)
    }

    /// Encoding an answer of this size.
    #[must_use]
    pub fn of_encoding(bytes: usize) -> Self {
        Self(bytes as u64 / 3)
    }

    /// Sending a part of an answer.
    #[must_use]
    pub fn of_sending(bytes: usize) -> Self {
        Self(3000 + bytes as u64 / 2)
    }

    /// Logging, replicating and applying an entry.
    pub(crate) fn of_entry(bytes: usize) -> Self {
        Self(6000 + 2 * bytes as u64)
    }

    /// Reading this number of keys.
    pub(crate) fn of_reads(keys: usize) -> Self {
        Self(400 * keys as u64)
    }

    pub(crate) fn saturating_sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

impl std::ops::AddAssign for Cost {
    fn add_assign(&mut self, other: Self) {
        self.0 += other.0;
    }
}

/// The accounts of a core, and the work that waits.
#[derive(Clone)]
pub(crate) struct FairQueue(Rc<Queue>);

#[derive(Default)]
struct Queue {
    short_slice: Cell<Cost>,
    /// The work of heavy keyspaces in this slice.
    spent: Cell<Cost>,
    /// No account's `charged` counts as lower.
    floor: Cell<u64>,
    recent_light: RecentLight,
    accounts: RefCell<BTreeMap<ShardId, Rc<Use>>>,
    /// The accounts with waiting work.
    backlog: RefCell<Vec<Account>>,
    has_backlog: Signal,
}

/// The last two groups that did light work, and when. The previous one counts if the latest becomes heavy.
#[derive(Default)]
struct RecentLight {
    latest: Cell<Option<(ShardId, Instant)>>,
    previous: Cell<Option<(ShardId, Instant)>>,
}

impl RecentLight {
    fn insert(&self, group: ShardId, now: Instant) {
        self.remove(group);
        self.previous.set(self.latest.replace(Some((group, now))));
    }

    fn remove(&self, group: ShardId) {
        self.previous.update(|previous| previous.filter(|(other, _)| *other != group));
        if self.latest.get().is_some_and(|(latest, _)| latest == group) {
            self.latest.set(self.previous.take());
        }
    }
}

/// The use of a core by one keyspace. Cloning is cheap.
#[derive(Clone)]
pub struct Account {
    queue: FairQueue,
    used: Rc<Use>,
}

#[derive(Default)]
struct Use {
    group: ShardId,
    weight: Cell<u32>,
    /// Its work divided by its weight.
    charged: Cell<u64>,
    /// The work that it may do before it becomes heavy, as of `credited_at`.
    credit: Cell<u64>,
    credited_at: Cell<Instant>,
    heavy_until: Cell<Instant>,
    /// Short work passes the parts of long answers, but only for a slice at a time.
    short: RefCell<VecDeque<Waiter>>,
    long: RefCell<VecDeque<Waiter>>,
    passed: Cell<Cost>,
    work: Cell<Cost>,
    waited: Cell<Duration>,
}

/// Each belongs to an open call, or is dropped when its turn comes.
struct Waiter {
    cost: Cost,
    since: Instant,
    sender: AnswerSender<()>,
}

impl Default for FairQueue {
    fn default() -> Self {
        Self(Rc::new(Queue { short_slice: Cell::new(SHORT_SLICE), ..Queue::default() }))
    }
}

impl FairQueue {
    /// Scales slices and bursts, and the share of the core at which a keyspace becomes heavy.
    pub(crate) fn set_short_slice(&self, slice: Duration) {
        self.0.short_slice.set(Cost(slice.as_nanos() as u64));
    }

    /// The account of a group. All hashed shards use that of the first one.
    pub(crate) fn account(&self, group: ShardId) -> Account {
        let open = || {
            Rc::new(Use { group, weight: WEIGHT_DEFAULT.into(), credit: u64::MAX.into(), ..Use::default() })
        };
        Account {
            queue: self.clone(),
            used: Rc::clone(self.0.accounts.borrow_mut().entry(group).or_insert_with(open)),
        }
    }

    /// The estimated time of the work of a group, and the time that this has waited, if it has an account.
    pub(crate) fn totals(&self, group: ShardId) -> Option<(Duration, Duration)> {
        let accounts = self.0.accounts.borrow();
        accounts.get(&group).map(|used| (Duration::from_nanos(used.work.get().0), used.waited.get()))
    }

    /// Passes each account to `keep`, and forgets those for which it returns false.
    pub(crate) fn retain(&self, mut keep: impl FnMut(ShardId, &Account) -> bool) {
        let mut accounts = self.0.accounts.borrow_mut();
        accounts.retain(|group, used| keep(*group, &Account { queue: self.clone(), used: Rc::clone(used) }));
    }

    /// Whether a light keyspace is active.
    pub(crate) fn has_light(&self, now: Instant) -> bool {
        self.0.recent_light.latest.get().is_some_and(|(_, at)| now.since(at) < MEMORY)
    }

    /// The work that heavy keyspaces may do between two polls.
    pub(crate) fn slice(&self, now: Instant) -> Cost {
        Cost(self.0.short_slice.get().0 * if self.has_light(now) { 1 } else { LONG_SLICE_FACTOR })
    }

    /// Begins the slices while work waits. Runs as long as the core.
    pub(crate) async fn run(self, env: impl Env) {
        loop {
            self.0.has_backlog.wait().await;
            while !self.0.backlog.borrow().is_empty() {
                env.poll_io().await;
                self.begin_slice(env.now());
            }
        }
    }

    fn begin_slice(&self, now: Instant) {
        let mut backlog = self.0.backlog.borrow_mut();
        self.0.spent.take();
        let (slice, mut released) = (self.slice(now), Cost::default());
        while released < slice
            && let Some(first) = (0..backlog.len()).min_by_key(|at| backlog[*at].charged())
        {
            let account = &backlog[first];
            // The work of a cancelled call never runs, so it is not charged.
            if let Some(waiter) = account.next_waiter(slice).filter(|waiter| waiter.sender.is_awaited()) {
                account.used.waited.update(|waited| waited + now.since(waiter.since));
                account.charge(waiter.cost, now);
                released += waiter.cost;
                waiter.sender.send(());
            }
            if !account.has_waiters() {
                backlog.swap_remove(first);
            }
        }
    }
}

impl Account {
    pub(crate) fn set_weight(&self, weight: Option<NonZeroU32>) {
        self.used.weight.set(weight.map_or(WEIGHT_DEFAULT, NonZeroU32::get));
    }

    pub(crate) fn is_heavy(&self, now: Instant) -> bool {
        now < self.used.heavy_until.get()
    }

    /// The account with the lowest value is served first.
    pub(crate) fn charged(&self) -> u64 {
        self.used.charged.get().max(self.queue.0.floor.get())
    }

    /// Charges work that is about to begin. If a receiver is returned, the work has to wait for it.
    #[must_use]
    pub fn admit(&self, cost: Cost, now: Instant) -> Option<AnswerReceiver<()>> {
        let queue = &self.queue.0;
        // New work must not overtake the backlog, even if the slice has room.
        let has_room = queue.backlog.borrow().is_empty() && queue.spent.get() < self.queue.slice(now);
        if has_room || !self.is_heavy(now) {
            self.charge(cost, now);
            return None;
        }
        if !self.has_waiters() {
            queue.backlog.borrow_mut().push(self.clone());
            queue.has_backlog.raise();
        }
        let (sender, receiver) = answer();
        let waiters = if cost.0 < queue.short_slice.get().0 / 8 { &self.used.short } else { &self.used.long };
        waiters.borrow_mut().push_back(Waiter { cost, since: now, sender });
        Some(receiver)
    }

    /// Charges work of a keyspace that has not waited. Only heavy keyspaces compete, so light work is free.
    pub fn charge(&self, cost: Cost, now: Instant) {
        self.count(cost, now);
        if self.is_heavy(now) {
            let (queue, start) = (&self.queue.0, self.charged());
            // `charged` is the virtual time of start-time fair queueing. It advances more slowly with a
            // higher weight, so that account is chosen more often.
            let weighted = cost.0 * u64::from(WEIGHT_DEFAULT) / u64::from(self.used.weight.get());
            self.used.charged.set(start + weighted);
            // The floor follows the accounts that are served. Without it, a keyspace that was idle for long
            // would have the core to itself until it had caught up.
            let lag_max = LAG_SLICES_MAX * LONG_SLICE_FACTOR * queue.short_slice.get().0;
            queue.floor.update(|floor| floor.max(start.saturating_sub(lag_max)));
            queue.spent.update(|spent| Cost(spent.0 + cost.0));
        }
    }

    /// Counts work that never waits. It only decides whether the account is light.
    pub(crate) fn count(&self, cost: Cost, now: Instant) {
        let (queue, used) = (&self.queue.0, &*self.used);
        used.work.update(|work| Cost(work.0 + cost.0));
        // A token bucket that refills in `BURST_MICROS`. Work beyond its credit makes the account heavy.
        let burst = BURST_SLICES * queue.short_slice.get().0;
        let elapsed = now.since(used.credited_at.replace(now)).min(MEMORY).as_micros() as u64;
        let credit = used.credit.get().saturating_add(elapsed * burst / BURST_MICROS).min(burst);
        used.credit.set(credit.saturating_sub(cost.0));
        if credit < cost.0 {
            used.heavy_until.set(now + MEMORY);
        }
        if self.is_heavy(now) {
            queue.recent_light.remove(used.group);
        } else {
            queue.recent_light.insert(used.group, now);
        }
    }

    fn has_waiters(&self) -> bool {
        !self.used.short.borrow().is_empty() || !self.used.long.borrow().is_empty()
    }

    fn next_waiter(&self, slice: Cost) -> Option<Waiter> {
        let Use { short, long, passed, .. } = &*self.used;
        if (passed.get() >= slice || short.borrow().is_empty())
            && let Some(waiter) = long.borrow_mut().pop_front()
        {
            passed.take();
            return Some(waiter);
        }
        let waiter = short.borrow_mut().pop_front()?;
        passed.update(|passed| Cost(passed.0 + waiter.cost.0));
        Some(waiter)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Waker};

    use super::*;

    const NOW: Instant = Instant(10_000_000);
    const PART: Cost = Cost(50_000);

    fn heavy(queue: &FairQueue, group: u32) -> Account {
        let account = queue.account(ShardId(group));
        account.charge(Cost(LONG_SLICE_FACTOR * SHORT_SLICE.0), NOW);
        assert!(account.is_heavy(NOW));
        account
    }

    fn queued(account: &Account, cost: Cost, count: usize) -> Vec<AnswerReceiver<()>> {
        (0..count).map(|_| account.admit(cost, NOW).expect("the slice is used up")).collect()
    }

    fn released(waiting: &mut [AnswerReceiver<()>]) -> usize {
        let context = &mut Context::from_waker(Waker::noop());
        waiting.iter_mut().map(|receiver| Pin::new(receiver).poll(context)).filter(|it| it.is_ready()).count()
    }

    #[test]
    fn a_light_keyspace_never_waits_and_shortens_the_slices() {
        let queue = FairQueue::default();
        let mut lists = queued(&heavy(&queue, 1), PART, 1000);
        queue.begin_slice(NOW);
        assert_eq!(released(&mut lists), 80);
        assert!(queue.account(ShardId(2)).admit(PART, NOW).is_none());
        queue.begin_slice(NOW);
        assert_eq!(released(&mut lists), 85);
        queue.begin_slice(NOW + MEMORY);
        assert_eq!(released(&mut lists), 165);
    }

    #[test]
    fn a_keyspace_is_heavy_above_a_tenth_of_the_core() {
        for (pause_us, is_heavy) in [(550, false), (450, true)] {
            let queue = FairQueue::default();
            let account = queue.account(ShardId(1));
            let times = (0..1000_u64).map(|call| NOW + Duration::from_micros(call * pause_us));
            times.clone().for_each(|now| account.charge(PART, now));
            let end = times.clone().next_back().expect("there are calls");
            assert_eq!(account.is_heavy(end), is_heavy);
            assert_eq!(queue.slice(end) > SHORT_SLICE, is_heavy, "its own start does not shorten the slices");
        }
    }

    #[test]
    fn heavy_keyspaces_share_by_weight_whatever_their_past() {
        let queue = FairQueue::default();
        let first = heavy(&queue, 1);
        (0..1000).for_each(|_| first.charge(Cost(1_000_000), NOW));
        let second = heavy(&queue, 2);
        second.set_weight(NonZeroU32::new(3 * WEIGHT_DEFAULT));
        let mut waiting = [&first, &second].map(|account| queued(account, PART, 20_000));
        (0..200).for_each(|_| queue.begin_slice(NOW));
        let [first, second] = waiting.each_mut().map(|waiting| released(waiting));
        assert_eq!(first + second, 16_000);
        assert!((3700..=4000).contains(&first), "{first} against {second}");
    }

    #[test]
    fn light_work_does_not_level_the_weights() {
        let queue = FairQueue::default();
        let (accounts, light) = ([1, 2].map(|group| heavy(&queue, group)), queue.account(ShardId(3)));
        accounts[0].set_weight(NonZeroU32::new(WEIGHT_MAX / 4));
        accounts[1].set_weight(NonZeroU32::new(WEIGHT_MAX));
        let mut waiting = accounts.each_ref().map(|account| queued(account, PART, 20_000));
        for slice in 0..2000 {
            let now = NOW + Duration::from_micros(slice * 300);
            light.charge(Cost(25_000), now);
            queue.begin_slice(now);
        }
        let [first, second] = waiting.each_mut().map(|waiting| released(waiting));
        assert!((1900..=2100).contains(&first) && first + second == 10_000, "{first} against {second}");
    }

    #[test]
    fn short_work_passes_long_work_without_starving_it() {
        let queue = FairQueue::default();
        let account = heavy(&queue, 1);
        let (mut long, mut short) =
            (queued(&account, Cost(4_000_000), 10), queued(&account, Cost(10_000), 1000));
        queue.begin_slice(NOW);
        assert_eq!((released(&mut short), released(&mut long)), (400, 0));
        queue.begin_slice(NOW);
        assert_eq!((released(&mut short), released(&mut long)), (400, 1));
    }

    #[test]
    fn cancelled_work_is_not_charged() {
        let queue = FairQueue::default();
        let account = heavy(&queue, 1);
        let before = queue.totals(ShardId(1));
        drop(queued(&account, PART, 1000));
        queue.begin_slice(NOW + Duration::from_millis(1));
        assert_eq!(queue.totals(ShardId(1)), before);
        assert!(account.admit(PART, NOW).is_none());
    }
}
