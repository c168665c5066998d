//! Clients that are refused because of a limit: the response to the client, and the log line for the
//! operator.
//!
//! ```text
//! limit                                response
//! ─────────────────────────────────────────────────────────────────────────────────────────────
//! connections of a core                GOAWAY with ENHANCE_YOUR_CALM and the reason as debug data
//! node is shutting down                GOAWAY with NO_ERROR and the reason
//! streams of a connection              REFUSED_STREAM, after SETTINGS announced the limit
//! memory of long-lived calls           RESOURCE_EXHAUSTED with reason OVERLOADED
//! bytes in flight, calls, backups      RESOURCE_EXHAUSTED with reason OVERLOADED (see `status`)
//! ```
//!
//! Invariant: each reason is logged at most once in [`LOG_PAUSE`], with the number of refusals since the
//! last line.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use distribkv_env::Instant;

const LOG_TARGET: &str = "distribkv::edge::refusals";

/// The shortest interval between two log lines with the same reason.
const LOG_PAUSE: Duration = Duration::from_secs(10);

/// The most reasons that are counted at once. A reason is a fixed text. If it contains a number, each value
/// is a separate reason.
const REASONS_MAX: usize = 32;

/// The refusals of a core, counted by reason.
#[derive(Default)]
pub(crate) struct Refusals {
    by_reason: RefCell<BTreeMap<Cow<'static, str>, RefusalCount>>,
    total: Cell<u64>,
    /// How often a connection has reached its limit of concurrent calls.
    full_connections: Cell<u64>,
}

struct RefusalCount {
    logged: Instant,
    since_logged: u64,
}

impl Refusals {
    /// The number of refusals since the start.
    pub(crate) fn total(&self) -> u64 {
        self.total.get()
    }

    /// Counts a refusal. If a log line is due, returns the number of refusals since the last one.
    fn count(&self, reason: Cow<'static, str>, now: Instant) -> Option<u64> {
        self.total.set(self.total.get() + 1);
        self.count_for_log(reason, now)
    }

    pub(crate) fn full_connections(&self) -> u64 {
        self.full_connections.get()
    }

    fn count_for_log(&self, reason: Cow<'static, str>, now: Instant) -> Option<u64> {
        let mut by_reason = self.by_reason.borrow_mut();
        if !by_reason.contains_key(&reason) && by_reason.len() >= REASONS_MAX {
            by_reason.retain(|_, count| now.since(count.logged) < LOG_PAUSE);
            if by_reason.len() >= REASONS_MAX {
                return None;
            }
        }
        match by_reason.get_mut(&reason) {
            None => {
                by_reason.insert(reason, RefusalCount { logged: now, since_logged: 0 });
                Some(1)
            }
            Some(count) if now.since(count.logged) < LOG_PAUSE => {
                count.since_logged += 1;
                None
            }
            Some(count) => {
                count.logged = now;
                Some(std::mem::take(&mut count.since_logged) + 1)
            }
        }
    }

    /// Counts a refused client, and logs the reason if a log line is due.
    pub(super) fn log(&self, reason: Cow<'static, str>, now: Instant) {
        if let Some(refused) = self.count(reason.clone(), now) {
            tracing::warn!(target: LOG_TARGET, refused, "refusing clients: {reason}");
        }
    }

    /// Like [`Self::log`], for a client or a peer whose TLS settings do not fit.
    pub(crate) fn log_connection(&self, from: IpAddr, reason: String, now: Instant) {
        if let Some(refused) = self.count(reason.clone().into(), now) {
            tracing::warn!(target: LOG_TARGET, refused, %from, "connection failed: {reason}");
        }
    }

    /// Counts and logs a connection that has reached its limit of concurrent calls. Nothing is refused.
    pub(crate) fn log_full_connection(&self, limit: u32, now: Instant) {
        const TEXT: &str = "a connection is at its limit of concurrent calls: its client queues further ones";
        self.full_connections.update(|full| full + 1);
        if let Some(times) = self.count_for_log(TEXT.into(), now) {
            tracing::info!(target: LOG_TARGET, times, limit, "{TEXT}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_reasons_are_counted_between_log_lines() {
        let refusals = Refusals::default();
        let at = |seconds| Instant(0) + Duration::from_secs(seconds);
        assert_eq!(refusals.count("full".into(), at(1)), Some(1));
        assert_eq!(refusals.count("full".into(), at(2)), None);
        assert_eq!(refusals.count("busy".into(), at(2)), Some(1), "another reason");
        assert_eq!(refusals.count("full".into(), at(10)), None);
        assert_eq!(refusals.count("full".into(), at(11)), Some(3));
    }

    #[test]
    fn the_number_of_reasons_is_limited() {
        let refusals = Refusals::default();
        let at = |seconds| Instant(0) + Duration::from_secs(seconds);
        for number in 0..1000 {
            refusals.count(number.to_string().into(), at(1));
        }
        assert_eq!(refusals.by_reason.borrow().len(), REASONS_MAX);
        assert_eq!(refusals.count("new".into(), at(30)), Some(1), "old reasons must be removed");
    }
}
