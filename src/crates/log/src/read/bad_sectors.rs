//! Read errors of the disk: blocks or whole files that stay unreadable after several retries.
//!
//! Their contents are unknown. An unreadable block is therefore damage if it may have held a batch, or a
//! batch that covers another one, and never a torn tail: see `recovery::pass`.
//!
//! Invariants:
//! - Data counts as unreadable only if every retry failed.
//! - Errors that do not concern the stored data, such as too many open files, are returned as failures.
//!
//! The kernel retries a bad sector for seconds before it reports an error. A network volume, or a disk
//! behind a failed path, reports the same error for intact blocks and recovers after a moment. The retries
//! here outlast such an interruption before the data is treated as damaged.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use distribkv_env::Env;
use distribkv_env::os::disk::is_bad_medium;

/// The error number with which the system reported unreadable data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", io::Error::from_raw_os_error(self.0))]
pub struct BadSectorError(i32);

impl BadSectorError {
    /// `None` if the error does not concern the stored data.
    fn of(error: &io::Error) -> Option<Self> {
        if is_bad_medium(error) { error.raw_os_error().map(Self) } else { None }
    }
}

/// An unreadable block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadBlock<E = BadSectorError> {
    /// Offset in the file.
    pub offset: u64,
    /// The error of the last attempt.
    pub error: E,
}

/// The pauses left for retries, shared by related reads.
#[derive(Debug, Default)]
pub struct RetryBudget {
    used: Cell<usize>,
}

/// Pauses before the retries. The first retry is immediate.
const PAUSES: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(50),
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_secs(2),
];

impl RetryBudget {
    fn next_pause(&self) -> Option<Duration> {
        let used = self.used.get();
        self.used.set(used + 1);
        PAUSES.get(used).copied()
    }
}

/// Calls `read` and retries it after read errors of the disk, until the budget is used up but at least
/// once. Because the budget is shared, only the first bad block of a damaged region causes the long pauses.
pub async fn read_with_retries<E: Env, T>(
    env: &E,
    retries: &RetryBudget,
    read: impl AsyncFn() -> io::Result<T>,
) -> io::Result<Result<T, BadSectorError>> {
    let mut is_again = false;
    loop {
        let error = match read().await {
            Err(error) if is_bad_medium(&error) => error,
            result => return result.map(Ok),
        };
        match retries.next_pause() {
            Some(Duration::ZERO) => {}
            Some(pause) => env.sleep(pause).await,
            None if is_again => return BadSectorError::of(&error).map(Err).ok_or(error),
            None => {}
        }
        is_again = true;
    }
}

#[cfg(test)]
mod tests {
    use distribkv_env::executor::{CorePlacement, ExecutorOptions, start_executor};
    use distribkv_env::ring::RingEnv;

    use super::*;

    /// The result of a read that fails `failures` times, and the number of attempts.
    async fn after_failures(retries: &RetryBudget, failures: usize) -> (Result<(), BadSectorError>, usize) {
        let env = RingEnv::new().expect("the kernel provides random numbers");
        let tries = Cell::new(0);
        let read = async || {
            tries.set(tries.get() + 1);
            if tries.get() > failures { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EIO)) }
        };
        let result = read_with_retries(&env, retries, read).await;
        (result.expect("EIO is a read error of the disk"), tries.get())
    }

    #[test]
    fn a_read_that_succeeds_after_retries_is_no_damage() {
        let options = ExecutorOptions::new("bad-sectors", CorePlacement::Anywhere);
        let reading = start_executor(options, || async {
            let retries = RetryBudget::default();
            assert_eq!(after_failures(&retries, 3).await, (Ok(()), 4));
            let lost = Err(BadSectorError(libc::EIO));
            retries.used.set(PAUSES.len());
            assert_eq!(after_failures(&retries, 9).await, (lost, 2), "the next bad block causes no pauses");
        });
        reading.expect("io_uring works here").join().expect("it does not panic");
    }
}
