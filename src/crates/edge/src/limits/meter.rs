//! Counts the work of a created keyspace on one core, and charges it to the keyspace's rate limits.
//!
//! Without limits, a call takes no lock and allocates nothing here.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use distribkv_env::metrics::keyspaces::{KeyspaceWork, RateLimits};
use distribkv_env::{Env, Instant};

use super::rate_limit::{Cost, RateLimiter, RateLimiters, Work};

/// The longest answer to a health check that is exempt from waiting.
const PROBE_BYTES_MAX: u64 = 1 << 10;

/// The meter of a keyspace.
pub(crate) struct Meter {
    clock: Box<dyn Fn() -> Instant>,
    pub(crate) work: RefCell<KeyspaceWork>,
    limiter: RefCell<Option<Arc<RateLimiter>>>,
    /// The key that health checks read has a large value, so these reads have to wait like others.
    pub(crate) is_probe_large: Cell<bool>,
}

impl Meter {
    pub(crate) fn new(env: impl Env) -> Rc<Self> {
        let (work, limiter, is_probe_large) = Default::default();
        Rc::new(Self { clock: Box::new(move || env.now()), work, limiter, is_probe_large })
    }

    /// Follows the limits of the keyspace with this id. They also apply to open streams and waiting calls.
    pub(crate) fn set_limits(&self, limiters: &RateLimiters, keyspace: u64, limits: RateLimits) {
        let is_limited = limits != RateLimits::default();
        let limiter = self.limiter.take().or_else(|| is_limited.then(|| limiters.of(keyspace)));
        if let Some(limiter) = &limiter {
            limiter.set(limits);
        }
        self.limiter.replace(if is_limited { limiter } else { None });
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.limiter.borrow().is_some()
    }

    /// Charges work that need not wait, and returns its prepaid bytes.
    pub(crate) fn try_take(&self, cost: Cost) -> Option<u64> {
        self.limiter.borrow().as_ref().map_or(Some(0), |limiter| limiter.try_take(cost, (self.clock)()))
    }

    pub(crate) fn exempts_health_check(&self) -> bool {
        self.limiter.borrow().as_ref().is_none_or(|limiter| limiter.exempts_health_check((self.clock)()))
    }

    /// Like [`Self::try_take`], but waits for the limits.
    pub(crate) async fn take(&self, env: &impl Env, cost: Cost) -> u64 {
        let Some(limiter) = self.limiter.borrow().clone() else { return 0 };
        let _waiting = Waiting { meter: self, since: env.now() };
        limiter.take(env, cost).await
    }

    /// Counts a call that names keys.
    pub(crate) fn record_latency(&self, began: Instant) {
        self.work.borrow_mut().record_latency((self.clock)().since(began));
    }
}

/// Also counts a wait that its client cancels.
struct Waiting<'a> {
    meter: &'a Meter,
    since: Instant,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let waited = (self.meter.clock)().since(self.since);
        let mut work = self.meter.work.borrow_mut();
        work.delays += 1;
        work.delay_micros += waited.as_micros() as u64;
    }
}

/// The meter of one call.
pub(crate) struct CallMeter {
    pub(crate) keyspace: Rc<Meter>,
    /// The debt to which its answers add. `None`: they do not count against the limit.
    pub(crate) charged_to: Option<Work>,
    /// Whether it reads the key of health checks.
    pub(crate) is_probe: bool,
    pub(crate) prepaid: Option<u64>,
    /// Only a successful call gets a refund. A cancelled list has done its work without sending it.
    pub(crate) has_succeeded: bool,
    sent: u64,
}

impl CallMeter {
    pub(crate) fn new(keyspace: &Rc<Meter>) -> Self {
        Self {
            keyspace: Rc::clone(keyspace),
            charged_to: None,
            is_probe: false,
            prepaid: None,
            has_succeeded: false,
            sent: 0,
        }
    }

    pub(crate) fn add_sent(&mut self, bytes: usize) {
        let paid = self.sent.max(self.prepaid.unwrap_or(0));
        self.sent += bytes as u64;
        self.keyspace.work.borrow_mut().sent_bytes += bytes as u64;
        if let Some(work) = self.charged_to
            && self.sent > paid
            && let Some(limiter) = &*self.keyspace.limiter.borrow()
        {
            limiter.charge(work, self.sent - paid, (self.keyspace.clock)());
        }
    }
}

impl Drop for CallMeter {
    fn drop(&mut self) {
        if self.is_probe && self.sent > 0 {
            self.keyspace.is_probe_large.set(self.sent > PROBE_BYTES_MAX);
        }
        if self.has_succeeded
            && let Some(prepaid) = self.prepaid
            && let Some(limiter) = &*self.keyspace.limiter.borrow()
        {
            limiter.settle(prepaid, self.sent);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    #[test]
    fn a_cancelled_call_gets_no_refund() {
        for has_succeeded in [false, true] {
            let (work, limiter, is_probe_large) = Default::default();
            let meter = Rc::new(Meter { clock: Box::new(|| Instant(0)), work, limiter, is_probe_large });
            let limits = RateLimits { calls: None, bytes: NonZeroU64::new(1000) };
            meter.set_limits(&RateLimiters::default(), 1, limits);
            assert!(meter.try_take(Cost { request_bytes: 1000, ..Cost::default() }).is_some());
            let mut call = CallMeter::new(&meter);
            (call.prepaid, call.has_succeeded) = (Some(1000), has_succeeded);
            drop(call);
            assert_eq!(meter.try_take(Cost::default()).is_some(), has_succeeded);
        }
    }
}
