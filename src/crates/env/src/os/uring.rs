//! io_uring: whether this process may use it.

use std::io;
use std::os::fd::{FromRawFd as _, OwnedFd};

/// The words of the kernel's `struct io_uring_params`.
const PARAMS_WORDS: usize = 30;

/// Creates a ring with one entry, and closes it.
///
/// # Errors
///
/// The kernel's error: `EPERM` if io_uring is disabled by a sysctl or a seccomp filter, `ENOSYS` if the
/// kernel does not have it or a filter pretends so.
pub fn probe() -> io::Result<()> {
    let mut params = [0_u32; PARAMS_WORDS];
    // SAFETY: the kernel reads and writes the struct of params, whose size the array has and which lives
    // through the call.
    let made = unsafe { libc::syscall(libc::SYS_io_uring_setup, 1, params.as_mut_ptr()) };
    let fd = i32::try_from(made).expect("a descriptor or -1");
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call succeeded, so the descriptor is open, and nothing else owns it.
    drop(unsafe { OwnedFd::from_raw_fd(fd) });
    Ok(())
}
