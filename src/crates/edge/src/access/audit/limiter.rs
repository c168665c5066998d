//! The rate limits of a core's audit lines: a leaky bucket for each keyspace, topic and outcome.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use distribkv_env::Env;

use super::line::{LOG_TARGET, Outcome};
use super::topic::Topic;

const LOG_READER_SECONDS: u32 = 600;

#[derive(Default)]
pub(crate) struct Limiter {
    /// Empty buckets are removed.
    buckets: RefCell<BTreeMap<(String, Topic, Outcome), Bucket>>,
    /// For each user who reads the logs of the shards, the seconds until the next line.
    log_readers: RefCell<BTreeMap<String, u32>>,
    is_leaking: Cell<bool>,
    suppressed: Cell<u64>,
}

#[derive(Default)]
struct Bucket {
    lines: u32,
    /// The suppressed lines since the last report.
    suppressed: u64,
}

struct Rate {
    burst_max: u32,
    per_second: u32,
}

impl Rate {
    fn of(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Ok | Outcome::Unknown => Self { burst_max: 1000, per_second: 100 },
            // A client needs no login for these.
            Outcome::Abandoned | Outcome::Refused => Self { burst_max: 50, per_second: 2 },
        }
    }
}

impl Limiter {
    /// Returns a handle for a call. A task empties the buckets while a handle or a bucket exists.
    pub(super) fn handle(self: &Rc<Self>, env: &impl Env) -> Rc<Self> {
        let handle = Rc::clone(self);
        if !self.is_leaking.replace(true) {
            let (limiter, timers) = (Rc::clone(self), env.clone());
            env.spawn(async move {
                // The edge and this task have one reference each.
                while Rc::strong_count(&limiter) > 2 || !limiter.is_empty() {
                    timers.sleep(Duration::from_secs(1)).await;
                    limiter.leak();
                }
                limiter.is_leaking.set(false);
            });
        }
        handle
    }

    fn is_empty(&self) -> bool {
        self.buckets.borrow().is_empty() && self.log_readers.borrow().is_empty()
    }

    /// An archiver reads the logs many times a second. Returns whether this read gets a line.
    pub(super) fn admit_log_reader(&self, user: &str) -> bool {
        let mut readers = self.log_readers.borrow_mut();
        !readers.contains_key(user) && readers.insert(user.into(), LOG_READER_SECONDS).is_none()
    }

    /// Counts a line. Returns whether it may be written.
    pub(super) fn admit(&self, keyspace: &str, topic: Topic, outcome: Outcome) -> bool {
        let mut buckets = self.buckets.borrow_mut();
        let bucket = buckets.entry((keyspace.to_owned(), topic, outcome)).or_default();
        if bucket.lines < Rate::of(outcome).burst_max {
            bucket.lines += 1;
            return true;
        }
        bucket.suppressed += 1;
        self.suppressed.update(|total| total + 1);
        false
    }

    /// Reports the suppressed lines, and makes room for the lines of one second.
    pub(crate) fn leak(&self) {
        let mut buckets = self.buckets.borrow_mut();
        for ((keyspace, topic, outcome), bucket) in buckets.iter_mut() {
            bucket.lines = bucket.lines.saturating_sub(Rate::of(*outcome).per_second);
            let suppressed = std::mem::take(&mut bucket.suppressed);
            if suppressed > 0 {
                tracing::warn!(
                    target: LOG_TARGET, topic = topic.name(), result = outcome.name(), keyspace, suppressed,
                    "audit lines suppressed"
                );
            }
        }
        buckets.retain(|_, bucket| bucket.lines > 0);
        self.log_readers.borrow_mut().retain(|_, seconds| {
            *seconds -= 1;
            *seconds > 0
        });
    }

    /// The suppressed lines since the start.
    pub(crate) fn suppressed(&self) -> u64 {
        self.suppressed.get()
    }
}
