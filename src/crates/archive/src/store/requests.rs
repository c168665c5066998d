//! Repeats the requests of a store, and words their errors.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::backend::{Fault, FaultKind};
use crate::error::ArchiveError;

/// How long a request is repeated: without a reporter, and with one.
const SHORT: Duration = Duration::from_secs(2);
const LONG: Duration = Duration::from_secs(300);
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct Requests {
    url: Arc<str>,
    reporter: Option<Arc<dyn Fn(String) + Send + Sync>>,
    /// Whether an error that no retry can help counts as one of the settings.
    is_strict: bool,
}

impl Requests {
    pub(super) fn new(url: &str) -> Self {
        Self { url: url.into(), reporter: None, is_strict: false }
    }

    pub(super) fn with_strict(&self, is_strict: bool) -> Self {
        Self { is_strict, ..self.clone() }
    }

    pub(super) fn with_retries(&self, on_retry: impl Fn(String) + Send + Sync + 'static) -> Self {
        // Concurrent requests fail together, and share one line.
        let reported_at = Mutex::new(None::<Instant>);
        let reporter = move |line| {
            let mut reported_at = reported_at.lock().unwrap_or_else(PoisonError::into_inner);
            if reported_at.is_none_or(|it| it.elapsed() >= REPORT_INTERVAL) {
                *reported_at = Some(Instant::now());
                on_retry(line);
            }
        };
        Self { reporter: Some(Arc::new(reporter)), ..self.clone() }
    }

    pub(super) fn url_of(&self, path: &str) -> String {
        if path.is_empty() { self.url.to_string() } else { format!("{}/{path}", self.url) }
    }

    /// Each attempt is signed again, so it has the current time and credentials.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Fault>>>(
        &self,
        verb: &str,
        path: &str,
        attempt: impl Fn() -> F,
    ) -> Result<T, ArchiveError> {
        let started = Instant::now();
        let (mut first_failure, mut pause) = (None, PAUSE_MIN);
        loop {
            let fault = match attempt().await {
                Ok(result) => return Ok(result),
                Err(fault) => fault,
            };
            // A slow transfer may have taken minutes before it failed.
            let left = LONG.saturating_sub(first_failure.get_or_insert_with(Instant::now).elapsed());
            let error = self.failed(verb, path, &fault);
            match (fault.kind, &self.reporter) {
                (FaultKind::Transient, Some(report)) if !left.is_zero() => {
                    report(format!("{error}; retrying for up to {:.0} s", left.as_secs_f64()));
                }
                // Only a server that has answered gets another attempt after a long silence.
                (FaultKind::Transient, None) if pause == PAUSE_MIN => {}
                (FaultKind::Transient | FaultKind::Unreachable, _) if started.elapsed() < SHORT => {}
                _ => return Err(error),
            }
            let percent = 50 + RandomState::new().hash_one(path) % 51;
            sleep(pause * percent as u32 / 100).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }

    pub(crate) fn failed(&self, verb: &str, path: &str, fault: &Fault) -> ArchiveError {
        let text = format!("cannot {verb} {}: {}", self.url_of(path), fault.cause);
        match fault.kind {
            FaultKind::Refused => ArchiveError::Settings(text),
            FaultKind::Other if self.is_strict => ArchiveError::Settings(text),
            FaultKind::Missing if matches!(verb, "read" | "delete from") => {
                ArchiveError::NotFound(self.url_of(path))
            }
            _ => ArchiveError::Store(text),
        }
    }
}
