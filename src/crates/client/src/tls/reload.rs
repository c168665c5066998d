//! The thread that reloads the certificates of a node, checks its open connections against them, and warns
//! about weaknesses and expiries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use rustls::pki_types::UnixTime;

use super::certificate::{DAY_SECONDS, date, now};
use super::error::TlsError;
use super::node::{Expiry, NodeTls, Side};

const LOG_TARGET: &str = "distribkv::tls::reload";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks after which a lasting failure is logged again.
const CHECKS_PER_REMINDER: u64 = 600;

/// The warnings start this number of days before an expiry.
const WARNING_DAYS: i64 = 30;

/// Starts the thread, if the node has certificates. It runs until the process exits.
///
/// # Errors
/// No thread can be started.
pub fn start_reloading(tls: &NodeTls) -> io::Result<()> {
    let mut watched: Vec<_> = tls.sides().map(|side| (Arc::clone(side), Reports::default())).collect();
    if watched.is_empty() {
        return Ok(());
    }
    let (tls, mut logged) = (tls.clone(), Vec::new());
    let run = move || {
        loop {
            for (side, reports) in watched.iter_mut() {
                check(side, reports);
            }
            let warnings = tls.warnings();
            for new in warnings.iter().filter(|new| !logged.contains(*new)) {
                tracing::warn!(target: LOG_TARGET, "{new}");
            }
            logged = warnings;
            thread::sleep(CHECK_INTERVAL);
        }
    };
    thread::Builder::new().name("tls-reload".into()).spawn(run).map(drop)
}

fn check(side: &Side, reports: &mut Reports) {
    let remote = side.explainer.remote;
    let reloaded = side.configs.reload();
    if reloaded == Ok(true) {
        tracing::info!(target: LOG_TARGET, "reloaded the TLS files for {remote}s");
    }
    if let Some(error) = reports.failure_to_log(reloaded.err()) {
        tracing::error!(
            target: LOG_TARGET, "cannot reload the files for {remote}s, keeping the previous ones: {error}"
        );
    }
    for fault in side.close_refused(UnixTime::now()) {
        tracing::warn!(target: LOG_TARGET, "closing the connections of a {remote} whose certificate {fault}");
    }
    for expiry in &side.configs.current().expiries {
        let Some(days) = reports.days_to_log(expiry, now()) else { continue };
        let (file, date) = (expiry.path.display(), date(expiry.not_after));
        match days {
            0.. => {
                tracing::warn!(
                    target: LOG_TARGET, days, "the certificate {file} expires on {date}; replace the file"
                )
            }
            _ => {
                tracing::error!(
                    target: LOG_TARGET, "the certificate {file} expired on {date}; replace the file"
                )
            }
        }
    }
}

/// Decides which findings are logged.
#[derive(Default)]
struct Reports {
    failure: Option<TlsError>,
    /// The checks that have repeated `failure`.
    repeats: u64,
    /// The remaining days of each setting at the last check.
    days: BTreeMap<&'static str, i64>,
}

impl Reports {
    /// A failure is logged at its second check: the first may see a new certificate with the old key.
    fn failure_to_log(&mut self, failure: Option<TlsError>) -> Option<&TlsError> {
        self.repeats = if failure == self.failure { self.repeats + 1 } else { 0 };
        self.failure = failure;
        if self.repeats % CHECKS_PER_REMINDER == 1 { self.failure.as_ref() } else { None }
    }

    /// The remaining whole days, once a day. Negative after the expiry.
    fn days_to_log(&mut self, expiry: &Expiry, now: u64) -> Option<i64> {
        let days = (expiry.not_after.cast_signed() - now.cast_signed()).div_euclid(DAY_SECONDS.cast_signed());
        (self.days.insert(expiry.setting, days) != Some(days) && days < WARNING_DAYS).then_some(days)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_failure_is_logged() {
        let mut reports = Reports::default();
        let failures = [Some("a"), None, None, Some("a"), Some("a"), Some("a"), Some("b"), Some("b")];
        let logged = failures.map(|text| reports.failure_to_log(text.map(TlsError::new)).is_some());
        assert_eq!(logged, [false, false, false, false, true, false, false, true]);
    }

    #[test]
    fn an_expiry_is_logged_daily_from_thirty_days_ahead() {
        let mut reports = Reports::default();
        let expiry = Expiry { setting: "cert_file", path: "a".into(), not_after: 40 * DAY_SECONDS };
        let hours = (0..42 * 24).map(|hour| hour * 3600);
        let logged: Vec<_> = hours.filter_map(|now| reports.days_to_log(&expiry, now)).collect();
        assert_eq!(logged, (-2..30).rev().collect::<Vec<_>>());
    }
}
