//! Keeps tokens valid while they are in use, on all nodes.
//!
//! ```text
//! use of a token ─► table of its node ─ merge, compare-and-swap ─► auth/renewals in the system group
//! expired token  ─► waits for one read of that value ─► table of its node ─► accepted or refused
//! ```
//!
//! `token_exchange` does the reads and the writes.
//!
//! Invariants:
//! - A use extends only a token that has not expired.
//! - No call waits for a write. A renewal that a crash loses leaves the token with its previous expiry.
//! - A renewal lasts an eighth longer than the TTL, so a token takes at most eight writes in a TTL.
//! - Without renewals and expired tokens, nothing is read or written.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use distribkv_env::Env;
use distribkv_env::os::time::unix_time_ms;
use distribkv_state::auth::{Claims, Renewals, TokenId};
use futures_lite::future::or;
use tokio::sync::{Notify, watch};

/// Uses within this time after the login renew nothing, so the token of a single command takes no entry.
const UNCOUNTED_MS_MAX: u64 = 1000;
/// How long a call with an expired token waits for the renewals of other nodes.
const REFRESH_WAIT_MAX: Duration = Duration::from_secs(2);

/// The lifetime of tokens, as one node knows it.
pub(crate) struct Tokens {
    ttl_ms: u64,
    table: Mutex<Renewals>,
    /// The table has renewals that are not stored yet.
    pub(super) renewed: Notify,
    /// The number of requested reads, their signal, and the number of those that are complete.
    pub(super) reads_requested: AtomicU64,
    pub(super) read_wanted: Notify,
    pub(super) reads_done: watch::Sender<u64>,
}

impl Tokens {
    pub(super) fn new(ttl: Duration) -> Self {
        Self {
            ttl_ms: ttl.as_secs().saturating_mul(1000),
            table: Mutex::default(),
            renewed: Notify::new(),
            reads_requested: AtomicU64::new(0),
            read_wanted: Notify::new(),
            reads_done: watch::Sender::new(0),
        }
    }

    /// The expiry of a token that is issued now.
    pub(super) fn first_expiry_ms(&self) -> u64 {
        unix_time_ms().saturating_add(self.ttl_ms)
    }

    /// Counts a use of a token, and returns its expiry. `None`: it has expired. `known_ms` is an earlier
    /// result, or 0; it saves the lock for most uses.
    pub(super) fn renew(&self, claims: &Claims, known_ms: u64) -> Option<u64> {
        let now_ms = unix_time_ms();
        let (needed_ms, slack_ms) = (now_ms.saturating_add(self.ttl_ms), self.ttl_ms / 8);
        let known_ms = known_ms.max(claims.expires_ms);
        let is_new = needed_ms.saturating_sub(slack_ms.min(UNCOUNTED_MS_MAX)) < claims.expires_ms;
        if is_new || needed_ms < known_ms {
            return Some(known_ms);
        }
        let (token, mut table) = (TokenId::of(claims), self.table());
        let expiry_ms = table.expiry_ms(token).max(known_ms);
        if expiry_ms <= now_ms {
            return None;
        }
        if needed_ms < expiry_ms {
            return Some(expiry_ms);
        }
        let renewed_ms = needed_ms.saturating_add(slack_ms);
        table.extend(token, renewed_ms, now_ms);
        self.renewed.notify_one();
        Some(renewed_ms)
    }

    /// Waits a short time for a read of the stored table that begins after this call.
    pub(crate) async fn refresh(&self, env: &impl Env) {
        let number = self.reads_requested.fetch_add(1, Ordering::SeqCst) + 1;
        self.read_wanted.notify_one();
        let mut done = self.reads_done.subscribe();
        or(async { drop(done.wait_for(|done| *done >= number).await) }, env.sleep(REFRESH_WAIT_MAX)).await;
    }

    pub(super) fn table(&self) -> MutexGuard<'_, Renewals> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
