//! The deadlines of leases. Only the leader keeps them, so a KeepAlive needs no log entry.
//!
//! Invariants:
//! - A lease may live longer than its time to live, never shorter. A new leader restarts the time of every
//!   lease, and adds an election timeout, in which the clients find it. Time in which this process was
//!   stopped does not count: KeepAlives may still be unread.
//! - The planned time of a sleep of the group counts, although it may hide such a stop. So a sleep takes
//!   at most half of the remaining time of each lease.
//! - After a planned transfer, the restarted time is shortened to the previous leader's time, unless
//!   this leader has granted or renewed the lease, or reported its time to a client.
//! - A lease does not expire while a Revoke of its id is in the log and not applied. A second Revoke could
//!   otherwise hit a new lease with the same id.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distribkv_base::ids::{Index, Term};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::Instant;
use distribkv_state::mvcc::LeaseId;

use crate::route::etcd::LeaseTime;

/// A longer gap between two readings of the clock means that the process was stopped.
const GAP_MAX: Duration = Duration::from_millis(500);
/// No lease expires while this number of Revokes is unapplied, so that mass expiry does not delay clients.
const REVOKES_MAX: usize = 256;

/// The deadlines of all leases.
pub(super) struct LeaseClock {
    planted: Planted,
    /// The term that this replica leads.
    term: Option<Term>,
    is_running: bool,
    /// The running time of the process at `read_at`. Deadlines are on this scale.
    elapsed: Duration,
    read_at: Instant,
    /// While the group sleeps: the planned end of that.
    sleeps_until: Option<Instant>,
    leases: BTreeMap<LeaseId, Lease>,
    /// The leases without a proposed Revoke.
    by_deadline: BTreeSet<(Duration, LeaseId)>,
    /// The last proposed Revoke of each id, until it is applied.
    revokes: BTreeMap<LeaseId, Index>,
    /// From the start of a term to the first start of the clock: the leases that were granted or revoked.
    changed: Option<BTreeSet<LeaseId>>,
}

#[derive(Clone, Copy)]
struct Lease {
    ttl: u64,
    deadline: Duration,
    /// No client can know this deadline, so the one of the previous leader may replace it.
    is_provisional: bool,
}

impl Lease {
    fn starting(at: Duration, ttl: u64) -> Self {
        Self { ttl, deadline: at.saturating_add(Duration::from_secs(ttl)), is_provisional: false }
    }
}

impl LeaseClock {
    pub(super) fn new(now: Instant, planted: Planted) -> Self {
        Self {
            planted,
            term: None,
            is_running: false,
            elapsed: Duration::ZERO,
            read_at: now,
            sleeps_until: None,
            leases: BTreeMap::new(),
            by_deadline: BTreeSet::new(),
            revokes: BTreeMap::new(),
            changed: None,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    /// Sets the term that this replica leads. The end of a term stops the clock.
    pub(super) fn set_term(&mut self, term: Option<Term>) {
        let before = std::mem::replace(&mut self.term, term);
        if before != term {
            self.stop();
            self.revokes.clear();
            self.changed = term.map(|_| BTreeSet::new());
        }
    }

    /// Forgets all deadlines. The proposed Revokes stay, because they are still in the log.
    pub(super) fn stop(&mut self) {
        let revokes = std::mem::take(&mut self.revokes);
        *self = Self { term: self.term, revokes, ..Self::new(self.read_at, self.planted) };
    }

    /// Forgets the Revokes up to an index. A peer's table may include some that this replica has skipped.
    pub(super) fn forget_revokes(&mut self, applied: Index) {
        self.revokes.retain(|_, index| *index > applied);
    }

    /// Whether the time of a lease is running.
    pub(super) fn contains(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// Starts the time of these leases. Those of earlier terms get `extension` in addition.
    pub(super) fn start(
        &mut self,
        leases: impl Iterator<Item = (LeaseId, u64)>,
        extension: Duration,
        now: Instant,
    ) {
        let at = self.read(now);
        self.leases = leases.map(|(id, ttl)| (id, Lease::starting(at, ttl))).collect();
        if let Some(changed) = self.changed.take() {
            for (_, lease) in self.leases.iter_mut().filter(|(id, _)| !changed.contains(id)) {
                lease.is_provisional = true;
                lease.deadline = lease.deadline.saturating_add(extension);
            }
        }
        if self.planted.is(PlantedBug::LeaseRevokedEarlyAfterFailover) {
            for lease in self.leases.values_mut() {
                lease.deadline = at;
            }
        }
        let unrevoked = self.leases.iter().filter(|(id, _)| !self.revokes.contains_key(id));
        self.by_deadline = unrevoked.map(|(id, lease)| (lease.deadline, *id)).collect();
        self.is_running = true;
    }

    /// The remaining times, the shortest first. A lease with a Revoke in the log is left out: its id may be
    /// granted again by an entry that is not applied yet.
    pub(super) fn remaining(&mut self, now: Instant) -> impl Iterator<Item = (LeaseId, Duration)> + '_ {
        let at = self.read(now);
        self.by_deadline.iter().map(move |(deadline, id)| (*id, deadline.saturating_sub(at)))
    }

    /// All leases in the order of their expiry. Those with a Revoke in the log come first.
    pub(super) fn by_expiry(&self) -> Vec<LeaseId> {
        let revoked = self.revokes.keys().filter(|id| self.contains(**id));
        revoked.chain(self.by_deadline.iter().map(|(_, id)| id)).copied().collect()
    }

    /// Continues the time of a lease that the leader of the previous term reported after that term.
    pub(super) fn inherit(&mut self, id: LeaseId, remaining: Duration, now: Instant) {
        let deadline = self.read(now).saturating_add(remaining);
        if let Some(&lease) = self.leases.get(&id).filter(|it| it.is_provisional && deadline < it.deadline) {
            self.schedule(id, Lease { deadline, ..lease });
        }
    }

    /// Handles an applied Grant or Revoke. `ttl` is that of the lease afterwards, if it exists.
    pub(super) fn applied(&mut self, id: LeaseId, ttl: Option<u64>, index: Index, now: Instant) {
        if self.revokes.get(&id).is_some_and(|revoke| *revoke <= index) {
            self.revokes.remove(&id);
        }
        if let Some(changed) = &mut self.changed {
            changed.insert(id);
        }
        match (ttl, self.leases.get(&id).copied()) {
            // The entry was refused. After a Revoke, the lease has to be scheduled again.
            (Some(_), Some(lease)) => self.schedule(id, lease),
            (Some(ttl), None) if self.is_running => self.set(id, ttl, now),
            (Some(_), None) => {}
            (None, _) => {
                self.unschedule(id);
                self.leases.remove(&id);
            }
        }
    }

    /// Restarts the time of a lease, if it exists.
    pub(super) fn renew(&mut self, id: LeaseId, now: Instant) {
        if let Some(lease) = self.leases.get(&id) {
            self.set(id, lease.ttl, now);
        }
    }

    /// The time of a lease, if it exists.
    pub(super) fn time(&mut self, id: LeaseId, now: Instant) -> Option<LeaseTime> {
        let at = self.read(now);
        let lease = self.leases.get_mut(&id)?;
        lease.is_provisional = false;
        Some(LeaseTime { granted: lease.ttl, remaining: lease.deadline.saturating_sub(at).as_secs() })
    }

    /// The next lease to revoke. It is returned until [`Self::revoke_proposed`] is called.
    pub(super) fn expired(&mut self, now: Instant) -> Option<LeaseId> {
        let at = self.read(now);
        let (deadline, id) = self.by_deadline.first()?;
        (*deadline <= at && self.revokes.len() < REVOKES_MAX).then_some(*id)
    }

    /// The latest end of a sleep that begins now.
    pub(super) fn idle_until(&self, now: Instant) -> Instant {
        let remaining = self.by_deadline.first().map(|(deadline, _)| deadline.saturating_sub(self.elapsed));
        remaining.map_or(Instant::MAX, |remaining| now + remaining / 2)
    }

    pub(super) fn sleep(&mut self, until: Instant) {
        self.sleeps_until = Some(until);
    }

    pub(super) fn wake(&mut self, now: Instant) {
        self.read(now);
        self.sleeps_until = None;
        if self.planted.is(PlantedBug::LeaseNeverExpiresInSleep) {
            self.stop();
        }
    }

    /// Records a Revoke in the log.
    pub(super) fn revoke_proposed(&mut self, id: LeaseId, index: Index) {
        self.unschedule(id);
        self.revokes.insert(id, index);
    }

    /// The index of a Revoke of this lease that is not applied yet.
    pub(super) fn pending_revoke(&self, id: LeaseId) -> Option<Index> {
        self.revokes.get(&id).copied()
    }

    fn set(&mut self, id: LeaseId, ttl: u64, now: Instant) {
        let lease = Lease::starting(self.read(now), ttl);
        self.schedule(id, lease);
    }

    fn schedule(&mut self, id: LeaseId, lease: Lease) {
        self.unschedule(id);
        self.leases.insert(id, lease);
        if !self.revokes.contains_key(&id) {
            self.by_deadline.insert((lease.deadline, id));
        }
    }

    fn unschedule(&mut self, id: LeaseId) {
        if let Some(lease) = self.leases.get(&id) {
            self.by_deadline.remove(&(lease.deadline, id));
        }
    }

    fn read(&mut self, now: Instant) -> Duration {
        let planned = self.sleeps_until.map_or(Duration::ZERO, |until| until.since(self.read_at));
        self.elapsed += now.since(self.read_at).min(planned.max(GAP_MAX));
        self.read_at = now;
        self.elapsed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: LeaseId = LeaseId(7);

    fn at(ms: u64) -> Instant {
        Instant(0) + Duration::from_millis(ms)
    }

    fn running() -> LeaseClock {
        let mut clock = LeaseClock::new(at(0), Planted::NONE);
        clock.set_term(Some(Term(1)));
        clock.start([(ID, 2)].into_iter(), Duration::ZERO, at(0));
        clock
    }

    /// The first time in a span of milliseconds at which a lease is expired.
    fn expiry(clock: &mut LeaseClock, span: std::ops::Range<u64>) -> Option<u64> {
        span.step_by(100).find(|ms| clock.expired(at(*ms)).is_some())
    }

    #[test]
    fn lease_expires_one_ttl_after_its_renewal() {
        let mut clock = running();
        assert_eq!(expiry(&mut clock, 0..1500), None);
        clock.renew(ID, at(1500));
        assert_eq!(clock.time(ID, at(1600)), Some(LeaseTime { granted: 2, remaining: 1 }));
        assert_eq!(expiry(&mut clock, 1600..9000), Some(3500));
    }

    #[test]
    fn new_leader_extends_the_leases_of_earlier_terms_once() {
        let (mut clock, new) = (LeaseClock::new(at(0), Planted::NONE), LeaseId(8));
        clock.set_term(Some(Term(2)));
        clock.applied(new, Some(2), Index(5), at(0));
        clock.start([(ID, 2), (new, 2)].into_iter(), Duration::from_secs(1), at(0));
        let remaining: Vec<_> = clock.remaining(at(0)).map(|(id, time)| (id, time.as_secs())).collect();
        assert_eq!(remaining, [(new, 2), (ID, 3)]);
        clock.renew(ID, at(0));
        assert_eq!(clock.time(ID, at(0)), Some(LeaseTime { granted: 2, remaining: 2 }));
    }

    #[test]
    fn refused_grant_does_not_renew() {
        let mut clock = running();
        clock.applied(ID, Some(2), Index(5), at(400));
        assert_eq!(expiry(&mut clock, 400..9000), Some(2000));
    }

    #[test]
    fn stopped_process_expires_nothing() {
        assert_eq!(expiry(&mut running(), 60_000..70_000), Some(61_500));
    }

    #[test]
    fn lease_does_not_expire_behind_an_unapplied_revoke() {
        let mut clock = running();
        clock.revoke_proposed(ID, Index(5));
        clock.revoke_proposed(ID, Index(7));
        clock.applied(ID, None, Index(5), at(0));
        clock.applied(ID, Some(2), Index(6), at(0));
        assert_eq!(expiry(&mut clock, 0..5000), None);
        clock.applied(ID, None, Index(7), at(5000));
        clock.applied(ID, Some(2), Index(8), at(5000));
        assert_eq!(expiry(&mut clock, 5000..9000), Some(7000));
    }

    #[test]
    fn end_of_the_term_stops_the_clock() {
        let mut clock = running();
        clock.set_term(Some(Term(3)));
        assert!(!clock.is_running());
        assert_eq!(expiry(&mut clock, 0..9000), None);
    }
}
