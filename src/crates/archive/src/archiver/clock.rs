//! The archiver's time. It advances with the monotonic clock, and follows a step of the host's clock only if
//! the store or the cluster has confirmed that step for a minute. Pure.
//!
//! Each clock is kept as its offset from the monotonic one, in milliseconds.

use std::time::Duration;

use crate::time::Time;

/// A larger change of the host's offset is a step.
const STEP_MIN_MS: u64 = 250;
/// Two clocks agree if they differ by less than this and the uncertainty of their reading.
pub(super) const TOLERANCE: Duration = Duration::from_secs(2);
/// How long all other clocks must contradict the archiver's before it follows them.
const DISPUTE_TIME: Duration = Duration::from_secs(60);

/// The clocks of this host at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    pub monotonic: Duration,
    pub host: Time,
}

impl Reading {
    fn offset_of(self, time: Time) -> i64 {
        time.0.min(1 << 62).cast_signed() - self.monotonic.as_millis() as i64
    }

    fn time_of(self, offset: i64) -> Time {
        Time((offset + self.monotonic.as_millis() as i64).max(0).cast_unsigned())
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Witness {
    Bucket,
    /// Unless its time differs, it is probably that of this host.
    Directory,
    Node,
}

/// The possible offsets of another clock.
#[derive(Clone, Copy, Debug)]
struct Observed {
    low: i64,
    high: i64,
}

impl Observed {
    fn agrees(self, offset: i64) -> bool {
        offset.clamp(self.low, self.high).abs_diff(offset) <= TOLERANCE.as_millis() as u64
    }
}

#[derive(Debug)]
pub struct Clock {
    own: i64,
    host: i64,
    /// Both are observed since the host's last step. A suspend stops the monotonic clock, so earlier
    /// observations prove nothing.
    store: Option<Observed>,
    node: Option<Observed>,
    disputed_since: Option<Duration>,
    /// A time that has certainly passed, and the monotonic time of that finding.
    passed: (Time, Duration),
}

impl Clock {
    #[must_use]
    pub fn new(at: Reading) -> Self {
        let host = at.offset_of(at.host);
        Self {
            own: host,
            host,
            store: None,
            node: None,
            disputed_since: None,
            passed: (at.host, at.monotonic),
        }
    }

    /// Notes the time in the answer to a request that began at `asked`.
    pub fn observe(&mut self, witness: Witness, time: Time, asked: Reading, at: Reading) {
        self.follow_host(at);
        if asked.offset_of(asked.host).abs_diff(self.host) > STEP_MIN_MS {
            return;
        }
        let seen = Observed { low: at.offset_of(time), high: asked.offset_of(time) };
        match witness {
            // S3 rounds down to a second.
            Witness::Bucket => self.store = Some(Observed { high: seen.high + 1000, ..seen }),
            Witness::Directory => self.store = (!seen.agrees(self.host)).then_some(seen),
            Witness::Node => self.node = Some(seen),
        }
    }

    /// Chooses the first time, after the first observations. `written`: the last time of an earlier run.
    pub fn start(&mut self, written: Option<Time>, at: Reading) {
        self.follow_host(at);
        let written = written.map(|time| at.offset_of(time));
        self.own = self.majority();
        // With only two clocks, the right one is probably the first that follows the earlier run.
        if let (None, Some(node), Some(written)) = (self.store, self.node, written)
            && !node.agrees(self.host)
        {
            let later = [self.host, node.high].into_iter().filter(|it| *it >= written);
            self.own = later.min().unwrap_or(self.host);
        }
        self.disputed_since = None;
        self.passed = (at.time_of(written.map_or(self.own, |it| it.min(self.own))), at.monotonic);
    }

    pub fn now(&mut self, at: Reading) -> Time {
        self.follow_host(at);
        let majority = self.majority();
        if majority.abs_diff(self.own) <= TOLERANCE.as_millis() as u64 {
            self.disputed_since = None;
            if majority == self.host {
                self.own = self.host;
            }
        } else if self.is_confirmed(self.own) {
            self.disputed_since = None;
        } else if at.monotonic >= *self.disputed_since.get_or_insert(at.monotonic) + DISPUTE_TIME {
            self.disputed_since = None;
            self.own = majority;
        }
        at.time_of(self.own)
    }

    /// Whether no other clock supported the last result of [`Self::now`].
    #[must_use]
    pub fn is_disputed(&self) -> bool {
        self.disputed_since.is_some()
    }

    /// The time from which the retention counts. All clocks may be those of one host, so it catches up with a
    /// step or an outage only at twice the normal rate.
    pub fn passed(&mut self, at: Reading) -> Time {
        let earliest = self.now(at).min(at.host).min(self.store.map_or(at.host, |it| at.time_of(it.high)));
        let (last, last_at) = self.passed;
        let elapsed = at.monotonic.saturating_sub(last_at).as_millis() as u64;
        let passed = earliest.min(Time(last.0 + 2 * elapsed));
        // A clock that is behind for a moment must not delay the expiry for good.
        self.passed = (passed.max(last), at.monotonic);
        passed
    }

    fn follow_host(&mut self, at: Reading) {
        let host = at.offset_of(at.host);
        if host.abs_diff(self.host) > STEP_MIN_MS {
            (self.store, self.node) = (None, None);
        }
        self.host = host;
    }

    fn is_confirmed(&self, offset: i64) -> bool {
        [self.store, self.node].into_iter().flatten().any(|it| it.agrees(offset))
    }

    /// The host's clock, unless the store contradicts it and the node does not support it.
    fn majority(&self) -> i64 {
        if self.is_confirmed(self.host) {
            return self.host;
        }
        let Some(store) = self.store else { return self.host };
        self.node.filter(|node| store.agrees(node.high)).unwrap_or(store).high
    }
}
