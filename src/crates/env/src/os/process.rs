//! Processes: parent and child, signals and limits.

use std::io;

/// Asks the kernel to end this process when the thread that started it ends. `parent` is the process id of
/// the starter; a different parent means that it has ended already, which is an error.
///
/// The new parent of an orphan proves nothing: it is process 1 or any subreaper, and process 1 of a
/// container may be the real parent.
///
/// # Errors
///
/// The parent is gone, or the kernel refuses.
pub fn die_with_parent(parent: u32) -> io::Result<()> {
    // SAFETY: PR_SET_PDEATHSIG takes a signal number and touches no memory of ours.
    let result = unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: getppid has no arguments and cannot fail.
    let found = unsafe { libc::getppid() };
    if u32::try_from(found) != Ok(parent) {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the process that started this one has ended"));
    }
    Ok(())
}

/// Asks a process to end (SIGTERM). Does nothing if there is none.
pub fn terminate(pid: u32) {
    let Ok(pid) = libc::pid_t::try_from(pid) else { return };
    assert!(pid > 0, "{pid} is a process group, not a process");
    // SAFETY: kill takes two numbers and touches no memory of ours.
    let result = unsafe { libc::kill(pid, libc::SIGTERM) };
    // The process may have ended a moment ago.
    let _ = result;
}

/// Makes a write beyond the limit on file sizes (`RLIMIT_FSIZE`) fail with `EFBIG` or end short, instead of
/// ending the process by SIGXFSZ. Call it first in `main`; child processes inherit it.
///
/// # Errors
///
/// The kernel's error.
pub fn ignore_file_size_signal() -> io::Result<()> {
    // SAFETY: SIG_IGN is no handler: no code of ours runs inside the signal.
    let before = unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
    if before == libc::SIG_ERR { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Raises the limit on locked memory as far as this process may, and returns it in bytes. `u64::MAX` means
/// that there is none.
///
/// # Errors
///
/// The kernel's error; it has no reason for one.
pub fn raise_locked_limit() -> io::Result<u64> {
    let before = limits(libc::RLIMIT_MEMLOCK)?;
    // The first succeeds with CAP_SYS_RESOURCE alone.
    for max in [libc::RLIM_INFINITY, before.rlim_max] {
        let raised = libc::rlimit { rlim_cur: max, rlim_max: max };
        // SAFETY: the kernel reads the struct, which lives through the call.
        if unsafe { libc::setrlimit(libc::RLIMIT_MEMLOCK, &raw const raised) } == 0 {
            return Ok(max);
        }
    }
    Ok(before.rlim_cur)
}

/// Whether this process may exceed its limit on locked memory.
#[must_use]
pub fn may_exceed_locked_limit() -> bool {
    // In another user namespace the capability does not count, and ids are mapped.
    let ids = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    has_capability(CAP_IPC_LOCK) && ids.split_whitespace().eq(["0", "0", "4294967295"])
}

/// The capability to exceed the limit on locked memory, by its number.
const CAP_IPC_LOCK: u32 = 14;

/// Whether this process has an effective capability; false if the kernel does not list them.
fn has_capability(number: u32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    effective.is_some_and(|bits| bits >> number & 1 == 1)
}

/// The limit on open files after [`raise_open_files`].
///
/// # Errors
///
/// The kernel's error.
pub fn open_files_max() -> io::Result<u64> {
    limits(libc::RLIMIT_NOFILE).map(|limit| limit.rlim_max)
}

/// Raises the limit on open files to the maximum, and returns it. The lower default protects programs that
/// use select(2), which nothing here does.
///
/// # Errors
///
/// The kernel's error.
pub fn raise_open_files() -> io::Result<u64> {
    let before = limits(libc::RLIMIT_NOFILE)?;
    let limit = libc::rlimit { rlim_cur: before.rlim_max, ..before };
    // SAFETY: the kernel reads the struct, which lives through the call.
    let result = unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) };
    // Refused if the machine allows fewer files than this process was given before: the old limit stays.
    Ok(if result == 0 { limit.rlim_cur } else { before.rlim_cur })
}

fn limits(of: libc::__rlimit_resource_t) -> io::Result<libc::rlimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel fills the struct, which lives through the call.
    let result = unsafe { libc::getrlimit(of, &raw mut limit) };
    if result == 0 { Ok(limit) } else { Err(io::Error::last_os_error()) }
}
