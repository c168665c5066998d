//! Processes: parent and child, signals and limits.

use std::io;

use rustix::process::{self, Pid, Resource, Rlimit, Signal, getrlimit, setrlimit};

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
    process::set_parent_process_death_signal(Some(Signal::KILL))?;
    if u32::try_from(Pid::as_raw(process::getppid())) != Ok(parent) {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the process that started this one has ended"));
    }
    Ok(())
}

/// Asks a process to end (SIGTERM). Does nothing if there is none.
pub fn terminate(pid: u32) {
    let Ok(pid) = i32::try_from(pid) else { return };
    let pid = Pid::from_raw(pid).expect("0 is a process group, not a process");
    // The process may have ended a moment ago.
    let _ = process::kill_process(pid, Signal::TERM);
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
pub fn raise_locked_limit() -> io::Result<u64> {
    let before = getrlimit(Resource::Memlock);
    // The first succeeds with CAP_SYS_RESOURCE alone.
    let raised = [None, before.maximum].into_iter().find(|max| set_limit(Resource::Memlock, *max));
    Ok(raised.unwrap_or(before.current).unwrap_or(u64::MAX))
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
pub fn open_files_max() -> io::Result<u64> {
    Ok(getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX))
}

/// Raises the limit on open files to the maximum, and returns it. The lower default protects programs that
/// use select(2), which nothing here does.
pub fn raise_open_files() -> io::Result<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // Refused if the machine allows fewer files than this process was given before: the old limit stays.
    let limit = if set_limit(Resource::Nofile, maximum) { maximum } else { current };
    Ok(limit.unwrap_or(u64::MAX))
}

/// Sets the soft and the hard limit; `None` is no limit. Returns whether the kernel allows it.
fn set_limit(resource: Resource, limit: Option<u64>) -> bool {
    setrlimit(resource, Rlimit { current: limit, maximum: limit }).is_ok()
}
