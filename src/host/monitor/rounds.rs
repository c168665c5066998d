//! Lets concurrent callers share the work of gathering, so that its cost does not grow with their number.
//!
//! Invariant: a caller gets the result of a round that began after its call. A later caller therefore never
//! sees older values than an earlier one, on whichever core it is.

use std::cell::Cell;
use std::time::Duration;

use distribkv_env::{Env, Instant};
use tokio::sync::Mutex;

/// The shortest time between the end of a round and the start of the next.
const PAUSE: Duration = Duration::from_millis(25);

/// Runs one round at a time.
pub(super) struct Rounds<T> {
    begun: Cell<u64>,
    last: Mutex<Option<Round<T>>>,
}

struct Round<T> {
    number: u64,
    ended: Instant,
    result: T,
}

impl<T: Clone> Rounds<T> {
    pub(super) fn new() -> Self {
        Self { begun: Cell::new(0), last: Mutex::new(None) }
    }

    /// Returns the result of the next round. `gather` runs only if no other caller runs that round.
    pub(super) async fn next(&self, env: &impl Env, gather: impl Future<Output = T>) -> T {
        let before = self.begun.get();
        let mut last = self.last.lock().await;
        match &*last {
            Some(round) if round.number > before => return round.result.clone(),
            Some(round) => env.sleep((round.ended + PAUSE).since(env.now())).await,
            None => {}
        }
        self.begun.set(self.begun.get() + 1);
        let result = gather.await;
        *last = Some(Round { number: self.begun.get(), ended: env.now(), result: result.clone() });
        result
    }
}
