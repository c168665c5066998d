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

use distribkv_base::http2::frame::{self, Code};
use distribkv_client::wire::v1::Reason;
use distribkv_env::{Env, Instant};
use futures_lite::future::{or, poll_once};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::Edge;
use crate::connection::graceful_close::close_gracefully;
use crate::grpc::status::Status;
use crate::keyspace::Store;

const LOG_TARGET: &str = "distribkv::edge::refusals";

/// The shortest interval between two log lines with the same reason.
const LOG_PAUSE: Duration = Duration::from_secs(10);

/// The most reasons that are counted at once. A reason is a fixed text. If it contains a number, each value
/// is a separate reason.
const REASONS_MAX: usize = 32;

/// Refused connections that stay open until the client has read its GOAWAY. Further ones are closed right
/// after it is written, because each takes a file descriptor.
const GO_AWAYS_MAX: usize = 64;

/// The size of the buffer that discards the data of a refused client.
const READ_BYTES: usize = 4 << 10;

/// The refusals of a core, counted by reason.
#[derive(Default)]
pub(crate) struct Refusals {
    by_reason: RefCell<BTreeMap<Cow<'static, str>, RefusalCount>>,
    go_aways: Cell<usize>,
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
}

impl<E: Env, S: Store> Edge<E, S> {
    /// Counts a refused client, and logs the reason if a log line is due.
    pub(crate) fn log_refusal(&self, reason: impl Into<Cow<'static, str>>) {
        let reason = reason.into();
        if let Some(refused) = self.inner.refusals.count(reason.clone(), self.env().now()) {
            tracing::warn!(target: LOG_TARGET, refused, "refusing clients: {reason}");
        }
    }

    /// Logs that the core has too many connections, and returns the reason for the client.
    pub(crate) fn log_no_slot(&self) -> String {
        let reason = format!("{} connections on this core: no more are accepted", self.connections());
        self.log_refusal(reason.clone());
        reason
    }

    /// Like [`Self::log_refusal`], for a client or a peer whose TLS settings do not fit.
    pub(crate) fn log_refused_connection(&self, from: IpAddr, reason: String) {
        if let Some(refused) = self.inner.refusals.count(reason.clone().into(), self.env().now()) {
            tracing::warn!(target: LOG_TARGET, refused, %from, "connection failed: {reason}");
        }
    }

    /// Counts and logs a connection that has reached its limit of concurrent calls. Nothing is refused.
    pub(crate) fn log_full_connection(&self) {
        const TEXT: &str = "a connection is at its limit of concurrent calls: its client queues further ones";
        let refusals = &self.inner.refusals;
        refusals.full_connections.set(refusals.full_connections.get() + 1);
        if let Some(times) = refusals.count_for_log(TEXT.into(), self.env().now()) {
            tracing::info!(target: LOG_TARGET, times, limit = self.limits().streams_max, "{TEXT}");
        }
    }

    /// Counts and logs the answer to a write that is dropped, because the budget is overdrawn.
    pub(crate) fn log_dropped_answer(&self) {
        self.log_refusal("too many unread answers: long answers to writes are dropped");
    }

    /// Logs a failure if a limit of this node is its cause.
    pub(crate) fn log_if_overloaded(&self, status: &Status) {
        if status.error().reason() == Reason::Overloaded {
            self.log_refusal(status.error().message.clone());
        }
    }

    /// Closes a connection with a GOAWAY that contains the reason.
    pub(crate) async fn refuse_connection<IO>(&self, mut io: IO, code: Code, reason: &str)
    where
        IO: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let mut out = Vec::new();
        frame::write_settings(&[], &mut out);
        frame::write_go_away(0, code, reason.as_bytes(), &mut out);
        let go_aways = &self.inner.refusals.go_aways;
        if go_aways.get() >= GO_AWAYS_MAX.min(self.limits().spare_sockets().div_ceil(4)) {
            // Neither call waits. Unread bytes would turn the close into a reset.
            let _ = poll_once(io.write_all(&out)).await;
            let _ = poll_once(io.read_exact(&mut vec![0; READ_BYTES])).await;
            return;
        }
        go_aways.set(go_aways.get() + 1);
        let timeout = async {
            self.env().sleep(self.limits().close_timeout).await;
            Err(std::io::ErrorKind::TimedOut.into())
        };
        if or(io.write_all(&out), timeout).await.is_ok() {
            close_gracefully(self, io, vec![0; READ_BYTES].into()).await;
        }
        go_aways.set(go_aways.get() - 1);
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
