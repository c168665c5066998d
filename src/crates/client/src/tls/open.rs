//! The certificates of the open connections, so that one that loses its trust also loses its connections.
//!
//! The thread that reloads the files checks them, and an executor only reads a flag. A connection fails at
//! its next read or write, so it gets no further byte.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::certificate::Certificate;
use super::trust::{Presented, Purpose};
use super::verifier::Verifier;

/// The verified certificate of one connection.
pub(super) struct Verified {
    chain: Vec<CertificateDer<'static>>,
    purpose: Purpose,
    opened_at: UnixTime,
    /// Set if the connection ends when the certificate expires.
    not_after: Option<u64>,
    /// The last verifier that has accepted it.
    checked_by: Mutex<Weak<Verifier>>,
    is_refused: AtomicBool,
}

impl Verified {
    #[inline]
    pub(super) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    /// The time for which `verifier` has to check the certificate, if it has to.
    fn due_check(&self, verifier: &Arc<Verifier>, now: UnixTime) -> Option<UnixTime> {
        let before = std::mem::replace(&mut *lock(&self.checked_by), Arc::downgrade(verifier));
        if self.is_refused() {
            return None;
        }
        if self.not_after.is_some_and(|not_after| now.as_secs() > not_after) {
            return Some(now);
        }
        let time = if self.not_after.is_some() { now } else { self.opened_at };
        (before.as_ptr() != Arc::as_ptr(verifier)).then_some(time)
    }
}

/// The open connections of clients, or those of peers.
pub(super) struct OpenConnections {
    /// Not for links: the certificates of all nodes tend to expire together, and the cluster would stop.
    ends_at_expiry: bool,
    all: Mutex<Vec<Weak<Verified>>>,
}

impl OpenConnections {
    pub(super) fn new(ends_at_expiry: bool) -> Self {
        Self { ends_at_expiry, all: Mutex::default() }
    }

    /// Adds a connection whose chain this verifier has accepted. The connection has to keep the result.
    pub(super) fn add(
        &self,
        chain: &[CertificateDer<'static>],
        purpose: Purpose,
        verifier: &Arc<Verifier>,
    ) -> Option<Arc<Verified>> {
        let not_after = Certificate::parse(chain.first()?).map_or(0, |leaf| leaf.not_after);
        let verified = Arc::new(Verified {
            chain: chain.to_vec(),
            purpose,
            opened_at: UnixTime::now(),
            not_after: self.ends_at_expiry.then_some(not_after),
            checked_by: Mutex::new(Arc::downgrade(verifier)),
            is_refused: AtomicBool::new(false),
        });
        let mut all = lock(&self.all);
        if all.len() == all.capacity() {
            all.retain(|open| open.strong_count() > 0);
        }
        all.push(Arc::downgrade(&verified));
        Some(verified)
    }

    /// Ends the connections that the verifier refuses. Returns one fault for each of their certificates.
    pub(super) fn check(&self, verifier: &Arc<Verifier>, now: UnixTime) -> Vec<CertificateError> {
        let all: Vec<_> = lock(&self.all).iter().filter_map(Weak::upgrade).collect();
        let mut outcomes = BTreeMap::new();
        for open in &all {
            let Some(now) = open.due_check(verifier, now) else { continue };
            let presented = Presented { leaf: &open.chain[0], intermediates: &open.chain[1..], now };
            let chain: Vec<&[u8]> = open.chain.iter().map(AsRef::as_ref).collect();
            let outcome = outcomes
                .entry((chain, open.purpose == Purpose::Server))
                .or_insert_with(|| verifier.check_trust(presented, open.purpose));
            open.is_refused.store(outcome.is_err(), Ordering::Relaxed);
        }
        outcomes.into_values().filter_map(Result::err).collect()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
