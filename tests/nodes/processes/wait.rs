//! Repeats a probe until it finds what a test waits for. The tests of the edge and of loadgen use it too.
//!
//! Invariants:
//! - The time limit is checked only after a failed probe, so a slow probe that succeeds fails no test.
//! - The message of a timeout has the last observation.

use std::fmt::Debug;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// The timeout for every expected event.
pub const WAIT_MAX: Duration = Duration::from_secs(30);
/// The default time limit and pause.
pub const WAIT: Wait = Wait { limit: WAIT_MAX, pause: Duration::from_millis(50) };
/// For cheap probes, and for tests that have to act soon after the event.
pub const OFTEN: Wait = WAIT.every_ms(5);

/// The result of a probe. `Ok` and `true` end the wait.
pub trait Observation {
    type Found;
    type Seen: Debug;

    fn into_result(self) -> Result<Self::Found, Self::Seen>;
}

impl<T, E: Debug> Observation for Result<T, E> {
    type Found = T;
    type Seen = E;

    fn into_result(self) -> Self {
        self
    }
}

impl Observation for bool {
    type Found = ();
    type Seen = bool;

    fn into_result(self) -> Result<(), bool> {
        self.then_some(()).ok_or(false)
    }
}

/// Ends a wait with a value if it is as expected. Otherwise a timeout shows it.
pub fn observe<T>(value: T, is_expected: impl FnOnce(&T) -> bool) -> Result<T, T> {
    if is_expected(&value) { Ok(value) } else { Err(value) }
}

/// Waits with the default time limit and pause.
pub fn wait_until<O: Observation>(
    what: &str,
    probe: impl AsyncFnMut() -> O,
) -> impl Future<Output = O::Found> {
    WAIT.until(what, probe)
}

/// A time limit, and the pause between two probes.
#[derive(Clone, Copy)]
pub struct Wait {
    limit: Duration,
    pause: Duration,
}

impl Wait {
    pub const fn within(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    pub const fn every_ms(self, pause: u64) -> Self {
        Self { pause: Duration::from_millis(pause), ..self }
    }

    /// Pauses with the timer of any runtime. At the time limit it returns the last observation.
    pub async fn try_until<O: Observation, F: Future>(
        self,
        sleep: impl Fn(Duration) -> F,
        mut probe: impl AsyncFnMut() -> O,
    ) -> Result<O::Found, O::Seen> {
        let started = Instant::now();
        loop {
            // The box keeps the futures of nested waits small.
            match Box::pin(probe()).await.into_result() {
                Err(_) if started.elapsed() < self.limit => {}
                outcome => return outcome,
            }
            sleep(self.pause).await;
        }
    }

    /// Like [`Self::try_until`], but blocks the thread.
    pub fn try_block<O: Observation>(self, mut probe: impl FnMut() -> O) -> Result<O::Found, O::Seen> {
        let wait = self.try_until(async |pause: Duration| std::thread::sleep(pause), async || probe());
        match pin!(wait).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(outcome) => outcome,
            Poll::Pending => unreachable!("neither the probe nor the pause yields"),
        }
    }

    /// Returns what the probe finds, and panics at the time limit.
    pub async fn until<O: Observation>(self, what: &str, probe: impl AsyncFnMut() -> O) -> O::Found {
        self.try_until(tokio::time::sleep, probe).await.unwrap_or_else(|seen| self.fail(what, &seen))
    }

    /// Like [`Self::until`], but blocks the thread.
    pub fn block_until<O: Observation>(self, what: &str, probe: impl FnMut() -> O) -> O::Found {
        self.try_block(probe).unwrap_or_else(|seen| self.fail(what, &seen))
    }

    fn fail(self, what: &str, seen: &dyn Debug) -> ! {
        // Many observations have the log of a process.
        let seen = format!("{seen:?}").replace("\\n", "\n");
        panic!("timeout after {:?}: {what}. Last observation: {seen}", self.limit)
    }
}
