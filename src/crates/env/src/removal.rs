//! Removes large files gradually, so that the disk does not stall.
//!
//! On a file system that is mounted with `discard`, a removal reports the free blocks to the disk at once,
//! and many disks do nothing else meanwhile. Removing a log segment of 256 MiB delayed every write of three
//! nodes by 15 to 35 ms, several times in a row. So the name of a large file is removed at once, and a
//! separate thread truncates the file in steps. (RocksDB deletes in chunks for the same reason:
//! `bytes_max_delete_chunk`.)
//!
//! If free space is short, files are removed at once. Otherwise a writer that runs out of space, removes
//! its partial file and retries would each time find only the few blocks freed since, and wait for space
//! that its own files still use.
//!
//! Invariants:
//! - A file that has another name or is open elsewhere keeps its blocks. It is truncated after the last
//!   other descriptor is closed, or not at all. Waiting for one file does not delay others.
//! - At most [`FILES_MAX`] files with [`BYTES_MAX`] bytes wait. Further files, and those that still wait
//!   when the process ends, are removed at once.
//! - While less than [`FREE_MIN`] is free, a file only waits for its other descriptors.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use crate::BLOCK_BYTES;
use crate::os::disk;

/// Bytes that are freed at once: a disk took 0.3 ms for the smaller piece, and 1 ms for the larger one.
const PIECE_BYTES_MIN: u64 = 1 << 20;
const PIECE_BYTES_MAX: u64 = 4 << 20;
/// The number of pieces of a file, within the limits above: a segment of 256 MiB is gone in 0.7 s.
const PIECES: u64 = 64;
/// The pause between two pieces.
const REST: Duration = Duration::from_millis(10);
/// The interval between two checks whether a file is open elsewhere. The first check waits as well, so that a
/// process that has just found the name has opened the file.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// After this number of checks a file only waits while the queue has room for a log segment. The files of a
/// snapshot stay open for as long as a peer fetches it, which may be minutes.
const CHECKS_MAX: u32 = 100;
const LONG_WAIT_BYTES_MAX: u64 = BYTES_MAX - (256 << 20);
/// The most files that wait for truncation, and their most bytes. Each file counts with at least its share.
const FILES_MAX: u64 = 64;
const BYTES_MAX: u64 = 1 << 30;
/// With less free space than this, files are removed at once. It is four times the most that may wait.
const FREE_MIN: u64 = 4 * BYTES_MAX;

/// The bytes of the waiting files.
static BYTES_WAITING: AtomicU64 = AtomicU64::new(0);

/// A file without a name that waits for truncation.
struct Waiting {
    file: File,
    /// The bytes that it counts with.
    bytes: u64,
    /// The time of the next check.
    due: Instant,
    checks: u32,
    /// With less free space than this, it is freed at once.
    free_min: u64,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        BYTES_WAITING.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Waiting {
    /// Queues a file that has lost its name; `None`: it has to be removed at once.
    fn new(file: File, free_min: u64) -> Option<Self> {
        let metadata = file.metadata().ok()?;
        let free = disk::free_bytes_beside(&file).ok()?;
        if metadata.nlink() > 0 || metadata.len() <= PIECE_BYTES_MIN || free < free_min {
            return None;
        }
        let bytes = metadata.len().max(BYTES_MAX / FILES_MAX);
        let has_room = |waiting: u64| waiting.checked_add(bytes).filter(|sum| *sum <= BYTES_MAX);
        BYTES_WAITING.try_update(Ordering::Relaxed, Ordering::Relaxed, has_room).ok()?;
        Some(Self { file, bytes, due: Instant::now() + CHECK_EVERY, checks: 0, free_min })
    }
}

/// Removes a file. The name is gone when this returns, and the blocks are freed later.
///
/// # Errors
///
/// The errors of `std::fs::remove_file`.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    crate::copies::note_own(path);
    let file = OpenOptions::new().write(true).open(path);
    std::fs::remove_file(path)?;
    if let Ok(file) = file
        && let Some(waiting) = Waiting::new(file, FREE_MIN)
        && let Some(truncator) = truncator()
    {
        // If the thread has ended, the file is closed here, which removes it.
        let _ = truncator.send(waiting);
    }
    Ok(())
}

/// The queue of the truncating thread; `None`: the thread could not be started.
fn truncator() -> Option<&'static Sender<Waiting>> {
    static TRUNCATOR: OnceLock<Option<Sender<Waiting>>> = OnceLock::new();
    let start = || {
        let (sender, files) = channel();
        let truncating = thread::Builder::new().name("removal".into()).spawn(move || truncate_all(&files));
        truncating.ok().map(|_| sender)
    };
    TRUNCATOR.get_or_init(start).as_ref()
}

fn truncate_all(files: &Receiver<Waiting>) {
    let mut waiting: Vec<Waiting> = Vec::new();
    loop {
        let next = waiting.iter().map(|file| file.due).min();
        let received = match next {
            None => files.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(due) => files.recv_timeout(due.saturating_duration_since(Instant::now())),
        };
        match received {
            Ok(file) => waiting.push(file),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        waiting.retain_mut(|file| file.due > Instant::now() || check(file));
    }
}

/// Checks a file, and truncates it if it is not open elsewhere. Returns whether it has to be checked again.
/// Otherwise it is closed, and removed with its last descriptor.
fn check(waiting: &mut Waiting) -> bool {
    match disk::is_open_here_alone(&waiting.file) {
        Ok(false) if may_wait(waiting.checks, BYTES_WAITING.load(Ordering::Relaxed)) => {
            waiting.checks = waiting.checks.saturating_add(1);
            waiting.due = Instant::now() + CHECK_EVERY;
            true
        }
        Ok(true) => {
            let _ = truncate(&waiting.file, waiting.free_min);
            false
        }
        Ok(false) | Err(_) => false,
    }
}

fn may_wait(checks: u32, bytes_waiting: u64) -> bool {
    checks < CHECKS_MAX || bytes_waiting <= LONG_WAIT_BYTES_MAX
}

/// Truncates a file in steps, as long as there is enough free space.
fn truncate(file: &File, free_min: u64) -> io::Result<()> {
    let mut left = file.metadata()?.len();
    let piece = (left / PIECES).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX).next_multiple_of(BLOCK_BYTES as u64);
    while left > piece && disk::free_bytes_beside(file)? >= free_min {
        // A block is never split: the kernel would overwrite the rest of it with zeros.
        left = (left - piece).next_multiple_of(BLOCK_BYTES as u64);
        file.set_len(left)?;
        thread::sleep(REST);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::time::Instant;

    use super::*;

    fn made(path: &Path) -> File {
        let mut file = File::create(path).expect("a file is made");
        file.write_all(&vec![7; 3 * PIECE_BYTES_MIN as usize]).expect("it is written");
        file
    }

    fn len(file: &File) -> u64 {
        file.metadata().expect("it is open").len()
    }

    /// A child process of another test has copies of all descriptors until its `exec`.
    fn wait_until_alone(file: &File) {
        let began = Instant::now();
        while !disk::is_open_here_alone(file).expect("the file system has leases") {
            assert!(began.elapsed() < 100 * CHECK_EVERY, "the file stays open elsewhere");
            thread::sleep(REST);
        }
    }

    #[test]
    fn a_file_is_truncated_in_steps() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("removed");
        drop(made(&path));
        let file = File::options().write(true).open(&path).expect("it is there");
        std::fs::remove_file(&path).expect("it is there");
        truncate(&file, u64::MAX).expect("it can be truncated");
        assert_eq!(len(&file), 3 * PIECE_BYTES_MIN, "free space is below this limit");
        truncate(&file, 0).expect("it can be truncated");
        assert_eq!(len(&file), PIECE_BYTES_MIN);
    }

    #[test]
    fn an_open_file_keeps_its_contents() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("read");
        drop(made(&path));
        let reader = File::open(&path).expect("it is there");
        let file = File::options().write(true).open(&path).expect("it is there");
        assert!(!disk::is_open_here_alone(&file).expect("the file system has leases"));
        drop(reader);
        wait_until_alone(&file);
        let began = Instant::now();
        let reader = File::open(&path).expect("the lease does not prevent opening it");
        assert!(began.elapsed() < Duration::from_secs(1));
        remove(&path).expect("it is there");
        assert!(!path.exists());
        thread::sleep(3 * CHECK_EVERY);
        assert_eq!(len(&reader), 3 * PIECE_BYTES_MIN);
    }

    #[test]
    fn the_queue_is_limited_by_bytes_and_free_space() {
        let file = |bytes| {
            let file = tempfile::tempfile().expect("a file without a name");
            file.set_len(bytes).expect("a hole");
            file
        };
        assert!(Waiting::new(file(PIECE_BYTES_MIN), 0).is_none(), "it is a single piece");
        assert!(Waiting::new(file(2 * PIECE_BYTES_MIN), u64::MAX).is_none(), "free space is short");
        assert!(Waiting::new(file(BYTES_MAX + 1), 0).is_none(), "it exceeds the limit");
        // Other tests remove files of a few megabytes at the same time.
        let half = Waiting::new(file(BYTES_MAX / 2), 0).expect("it is within the limit");
        assert!(Waiting::new(file(BYTES_MAX / 2 + 1), 0).is_none());
        drop(half);
        assert!(Waiting::new(file(BYTES_MAX / 2 + 1), 0).is_some());
    }

    #[test]
    fn an_open_file_does_not_delay_others() {
        let dir = tempfile::tempdir().expect("a directory");
        let waiting = |name: &str| {
            let path = dir.path().join(name);
            drop(made(&path));
            let reader = File::open(&path).expect("it is there");
            let file = File::options().write(true).open(&path).expect("it is there");
            std::fs::remove_file(&path).expect("it is there");
            (reader, Waiting::new(file, 0).expect("there is room"))
        };
        let (sender, files) = channel();
        let ((reader, first), (other, second)) = (waiting("read"), waiting("other"));
        drop(other);
        [first, second].into_iter().for_each(|file| sender.send(file).expect("the receiver exists"));
        let truncating = thread::spawn(move || truncate_all(&files));
        let is_open = |name: &str| {
            // Other tests of this process use the same names in their own directories.
            let name =
                format!("{}/{name} (deleted)", dir.path().file_name().expect("it has a name").display());
            let open = std::fs::read_dir("/proc/self/fd").expect("this is Linux").flatten();
            let names = open.filter_map(|fd| std::fs::read_link(fd.path()).ok());
            names.filter(|path| path.to_string_lossy().ends_with(&name)).count()
        };
        let began = Instant::now();
        while is_open("other") > 0 {
            assert!(began.elapsed() < 20 * CHECK_EVERY, "it waits for the open file");
            thread::sleep(REST);
        }
        assert_eq!((is_open("read"), len(&reader)), (2, 3 * PIECE_BYTES_MIN));
        drop((reader, sender));
        truncating.join().expect("it ends with its sender");
    }

    /// A snapshot stays open for as long as a peer fetches it.
    #[test]
    fn a_file_that_stays_open_for_long_is_still_truncated_in_steps() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("served");
        drop(made(&path));
        let reader = File::open(&path).expect("it is there");
        let file = File::options().write(true).open(&path).expect("it is there");
        std::fs::remove_file(&path).expect("it is there");
        let mut waiting = Waiting::new(file, 0).expect("there is room");
        assert!((0..10 * CHECKS_MAX).all(|_| check(&mut waiting)), "it is freed at once by its reader");
        assert_eq!(len(&reader), 3 * PIECE_BYTES_MIN);
        drop(reader);
        wait_until_alone(&waiting.file);
        assert!(!check(&mut waiting));
        assert_eq!(len(&waiting.file), PIECE_BYTES_MIN);
    }

    #[test]
    fn files_that_stay_open_for_long_leave_room_for_others() {
        assert!(may_wait(CHECKS_MAX - 1, BYTES_MAX));
        assert!(!may_wait(CHECKS_MAX, BYTES_MAX));
    }

    #[test]
    fn a_file_with_another_name_keeps_its_contents() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, other) = (dir.path().join("one"), dir.path().join("other"));
        drop(made(&path));
        std::fs::hard_link(&path, &other).expect("a second name");
        remove(&path).expect("it is there");
        thread::sleep(2 * CHECK_EVERY);
        assert_eq!(std::fs::metadata(&other).expect("it is there").len(), 3 * PIECE_BYTES_MIN);
    }

    #[test]
    fn a_missing_file_is_an_error() {
        let dir = tempfile::tempdir().expect("a directory");
        let error = remove(&dir.path().join("none")).expect_err("there is none");
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
