//! The errors of a read or a write that come from the kernel's scheduling, and never from the device.
//!
//! | error | cause |
//! |---|---|
//! | `EAGAIN` | A part of a large request found the device's queue full. Older kernels do not retry that. |
//! | `EINTR` | A signal has interrupted the request. |
//! | `ECANCELED` | io_uring could not start a worker thread, for example because a signal was pending. |
//!
//! Why a write of the log may be repeated after them: it has a fixed position, and its whole buffer goes to
//! the device again, past the page cache. So its success depends on no part of the earlier attempt.

use rustix::io::Errno;

/// The most attempts of one transfer. The error of the last one is its result.
pub(crate) const ATTEMPTS_MAX: u32 = 32;

pub(crate) fn is_transient(error: Errno) -> bool {
    matches!(error, Errno::AGAIN | Errno::INTR | Errno::CANCELED)
}

/// Repeats a blocking read or write at a fixed position.
pub(crate) fn repeat(mut transfer: impl FnMut() -> rustix::io::Result<usize>) -> rustix::io::Result<usize> {
    for _ in 1..ATTEMPTS_MAX {
        match transfer() {
            Err(error) if is_transient(error) => {}
            result => return result,
        }
    }
    transfer()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocking_transfer_is_repeated_only_after_a_transient_error() {
        let attempts = |error: Errno| {
            let mut count = 0;
            let fail = || {
                count += 1;
                Err(error)
            };
            assert_eq!(repeat(fail), Err(error));
            count
        };
        assert_eq!([Errno::AGAIN, Errno::INTR, Errno::CANCELED].map(attempts), [ATTEMPTS_MAX; 3]);
        assert_eq!([Errno::IO, Errno::NOSPC, Errno::TIMEDOUT].map(attempts), [1; 3]);
        let mut results = [Err(Errno::AGAIN), Ok(7)].into_iter();
        assert_eq!(repeat(|| results.next().expect("a success ends it")), Ok(7));
    }
}
