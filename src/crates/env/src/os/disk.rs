//! File systems and disks: free space, open files, and the errors of a bad medium.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::fs::{StatVfs, fstatvfs, statfs, statvfs};

use crate::BLOCK_BYTES;

/// The free bytes for unprivileged processes on the file system of `dir`, without regard to quotas.
///
/// # Errors
///
/// The kernel's error.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    Ok(free_bytes_of(&statvfs(dir)?))
}

/// The same for the file system of an open file, which may have lost its name.
///
/// # Errors
///
/// The kernel's error.
pub fn free_bytes_beside(file: &File) -> io::Result<u64> {
    Ok(free_bytes_of(&fstatvfs(file)?))
}

/// The size of the file system of `dir`, without the free space that only privileged processes may use.
///
/// # Errors
///
/// The kernel's error.
pub fn size_bytes(dir: &Path) -> io::Result<u64> {
    let found = statvfs(dir)?;
    let used = found.f_blocks.saturating_sub(found.f_bfree).saturating_mul(found.f_frsize);
    Ok(used.saturating_add(free_bytes_of(&found)))
}

/// The type of the file system of `dir`, a number of the kernel's `magic.h`.
///
/// # Errors
///
/// The kernel's error.
pub fn file_system_magic(dir: &Path) -> io::Result<u64> {
    // The kernel's numbers have 32 bits, and may be sign-extended in a wider word.
    #[allow(clippy::unnecessary_cast, reason = "its type differs between platforms")]
    Ok(statfs(dir)?.f_type as u64 & 0xFFFF_FFFF)
}

fn free_bytes_of(found: &StatVfs) -> u64 {
    found.f_bavail.saturating_mul(found.f_frsize)
}

/// Whether no other descriptor, of any process, has a file open: only then the kernel grants a write lease,
/// which is returned at once. (A mapped file is open. On overlayfs a mapping may not count.)
///
/// # Errors
///
/// The kernel's error, if the file system has no leases or the file belongs to another user.
pub fn is_open_here_alone(file: &File) -> io::Result<bool> {
    // The crate has this number of the kernel only for some platforms.
    const F_SETSIG: libc::c_int = 10;
    // Opening the file at this moment breaks the lease, which the kernel signals: by default with SIGIO,
    // which ends the process. SIGURG is ignored by default.
    lease(file, F_SETSIG, libc::SIGURG)?;
    if let Err(error) = lease(file, libc::F_SETLEASE, libc::F_WRLCK) {
        return if error.kind() == io::ErrorKind::WouldBlock { Ok(false) } else { Err(error) };
    }
    let held = lease(file, libc::F_GETLEASE, 0);
    lease(file, libc::F_SETLEASE, libc::F_UNLCK)?;
    // A lease that is being broken has another type.
    Ok(held? == libc::F_WRLCK)
}

/// Closes a file, and returns the error that dropping it would ignore.
pub(crate) fn close(file: File) -> io::Result<()> {
    // SAFETY: `file` alone owned the descriptor, and gives it up here.
    let result = unsafe { libc::close(std::os::fd::IntoRawFd::into_raw_fd(file)) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Makes one of the lease calls.
fn lease(file: &File, call: libc::c_int, argument: libc::c_int) -> io::Result<libc::c_int> {
    // SAFETY: the descriptor is open for as long as the file is borrowed, and the calls take no pointers.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), call, argument) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Preallocates and writes one block of a file that was opened with `O_DIRECT`, as the log does.
///
/// # Errors
///
/// [`io::ErrorKind::Unsupported`] if the file system cannot hold a log, otherwise the kernel's error.
#[doc(hidden)]
pub fn try_log_write(file: &File) -> io::Result<()> {
    let allocated = rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, BLOCK_BYTES as u64);
    allocated.map_err(|errno| explain_allocation(errno.into()))?;
    let zeros = vec![0_u8; 2 * BLOCK_BYTES];
    let aligned = &zeros[zeros.as_ptr().align_offset(BLOCK_BYTES)..][..BLOCK_BYTES];
    file.write_all_at(aligned, 0).map_err(explain_block_io)
}

/// Names the cause if `fallocate` failed because the file system lacks it.
pub(crate) fn explain_allocation(error: io::Error) -> io::Error {
    let cause = "the file system cannot preallocate files (fallocate), like ext2 and ext3";
    explain(error, libc::EOPNOTSUPP, cause)
}

/// Names the cause if direct IO of whole blocks was refused as misaligned.
pub(crate) fn explain_block_io(error: io::Error) -> io::Error {
    explain(error, libc::EINVAL, "the disk refuses direct IO in blocks of 4 KiB: its sectors may be larger")
}

fn explain(error: io::Error, number: i32, cause: &str) -> io::Error {
    if error.raw_os_error() != Some(number) {
        return error;
    }
    let text = format!("{cause}; use ext4 or xfs with sectors of at most 4 KiB");
    io::Error::new(io::ErrorKind::Unsupported, text)
}

/// Whether a read error means that the stored data is lost: a bad sector, or a wrong checksum of the device
/// or the file system.
#[must_use]
pub fn is_bad_medium(error: &io::Error) -> bool {
    // A bad sector is EIO to a read through the page cache, ENODATA to a direct one.
    const NUMBERS: [i32; 6] =
        [libc::EIO, libc::ENODATA, libc::EREMOTEIO, libc::EILSEQ, libc::EBADMSG, libc::EUCLEAN];
    error.raw_os_error().is_some_and(|number| NUMBERS.contains(&number))
}

/// Whether the process or the host has too many open files.
#[must_use]
pub fn is_out_of_file_handles(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_medium_count_as_a_bad_medium() {
        let is_bad = |number| is_bad_medium(&io::Error::from_raw_os_error(number));
        assert!(is_bad(libc::EIO) && is_bad(libc::ENODATA) && is_bad(libc::EUCLEAN));
        assert!(!is_bad(libc::ENOENT) && !is_bad(libc::EMFILE) && !is_bad(libc::ENOMEM));
        assert!(!is_bad_medium(&io::ErrorKind::UnexpectedEof.into()));
    }

    #[test]
    fn free_space_and_type_of_a_file_system_can_be_read() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        assert!(free_bytes(dir.path()).expect("it is there") > 0);
        assert_ne!(file_system_magic(dir.path()).expect("it is there"), 0);
        assert_eq!(file_system_magic(Path::new("/proc")).expect("this is Linux"), 0x9FA0);
        let missing = free_bytes(&dir.path().join("missing")).expect_err("there is no such directory");
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
        let file = tempfile::tempfile().expect("a temporary file");
        assert!(free_bytes_beside(&file).expect("it is open") > 0);
    }
}
