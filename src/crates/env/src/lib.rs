//! The interface between distribKV and the outside world: clock, randomness, tasks and files.
//!
//! Production ([`ring`]) and the simulator (`tests/sim`) implement [`Env`]. All code from the log to the
//! sessions runs unchanged on both. The network has no trait: messages are data, which links carry in
//! production, and a packet network in the simulator. Everything that decides about replication takes its
//! time and its random numbers from here. Access control does not: tokens expire by the wall clock
//! ([`os::time`]), salts and secrets come from the kernel, and TLS has its own clock and randomness.
//!
//! Invariants:
//! - `write_at` writes the whole buffer or fails; a short write is an error.
//! - `sync` covers the writes that had completed when it was called, no later ones.
//! - A file opened [`OpenMode::is_durable`] is durable, data and length, when its `write_at` returns.
//! - Only a request that the kernel has interrupted or turned away is repeated here, never one that the
//!   device has failed.
//! - A write whose future is dropped may or may not happen, so it never goes into a select or a timeout.
//! - The clock also counts the time in which the host is suspended. To a node that is the same as a process
//!   that was stopped: the time jumps, and all sleeps that are overdue end.
//!
//! Only this crate uses glommio, and only its executor and its buffers: `uring` has the reason. The crate
//! also has the [`metrics`] of a node.

use std::future::Future;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;

pub mod signal;
pub mod occupancy;
pub mod stages;
pub mod ring;
pub mod backend;
pub mod copies;
pub mod journal;
mod epoll;
mod uring;
mod file;
mod pool;
mod busy_poll;
mod sleeps;
mod timers;
mod transient;
mod uncancelled;
mod watched;
pub mod socket;
pub mod executor;
mod removal;
pub mod os;
pub mod metrics;
#[cfg(test)]
mod testing;

/// The size and alignment of all log writes: a constant of the format.
pub const BLOCK_BYTES: usize = 4096;

/// A point of the environment's monotonic clock, in microseconds since some start of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(pub u64);

impl Instant {
    /// A point that is never reached.
    pub const MAX: Self = Self(u64::MAX);

    /// The time from `earlier` to this, zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl std::ops::Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)))
    }
}

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// A file that exists, for reading alone.
    Read,
    /// A new file (an error if it exists), for reading and writing; writes are durable after a `sync`.
    Create,
    /// A file that exists, for reading and writing; a write is durable when it returns (`O_DSYNC`).
    Durable,
    /// A new file (an error if it exists); a write is durable when it returns (`O_DSYNC`).
    CreateDurable,
}

impl OpenMode {
    /// Whether a write is durable when it returns.
    #[must_use]
    pub fn is_durable(self) -> bool {
        matches!(self, Self::Durable | Self::CreateDurable)
    }
}

/// A part of a file to map, and the handling of lost pages.
#[derive(Clone, Debug)]
pub struct MapOptions {
    /// The offset of the part in the file.
    pub pos: u64,
    /// Its length in bytes, more than 0. The file has to have them.
    pub len: usize,
    /// The bytes of a lost page read as this one.
    pub fill: u8,
    /// Set when the first page is lost.
    pub lost: Arc<AtomicBool>,
}

/// Clock, randomness, tasks and files of one core. This is a handle, which is cheap to clone.
#[allow(async_fn_in_trait, reason = "one thread a core: no future is ever sent to another")]
pub trait Env: Clone + 'static {
    /// Memory aligned to [`BLOCK_BYTES`], as direct IO requires.
    type Buf: AsRef<[u8]> + AsMut<[u8]> + 'static;
    /// An open file.
    type File: File<Buf = Self::Buf>;

    /// The monotonic clock, which includes the time in which the host was suspended.
    fn now(&self) -> Instant;
    /// A monotonic clock whose rate no time service adjusts. It has an origin of its own.
    fn raw_now(&self) -> Instant {
        self.now()
    }
    /// The CPU time that this core has used, if it is measured.
    fn cpu_time(&self) -> Option<Duration> {
        None
    }

    /// The time that this core has run or waited for a CPU, if it is measured.
    fn awake_time(&self) -> Option<Duration> {
        self.cpu_time()
    }

    /// A random number; in the simulator, derived from the seed.
    fn random(&self) -> u64;
    /// Waits.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + 'static;
    /// Waits until the other runnable tasks have run, and the executor has submitted their requests and taken
    /// its completions. A yield does not achieve the latter.
    fn poll_io(&self) -> impl Future<Output = ()> + 'static {
        self.sleep(Duration::from_micros(20))
    }
    /// Runs a task on this core until it ends.
    fn spawn(&self, task: impl Future<Output = ()> + 'static);
    /// Runs a computation that would block this core's other tasks on another thread.
    async fn offload<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T;
    /// A zeroed buffer of `len` bytes, a multiple of [`BLOCK_BYTES`].
    fn buf(&self, len: usize) -> Self::Buf;
    /// The same with arbitrary contents, for callers that overwrite all of it.
    fn dirty_buf(&self, len: usize) -> Self::Buf;

    /// Opens or creates a file.
    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Self::File>;
    /// The names in a directory, sorted.
    async fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates a directory and its missing parents.
    async fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Renames a file, and replaces an existing one. Durable after `sync_dir`.
    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. Durable after `sync_dir`.
    async fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes creations, renames and removals in a directory durable.
    async fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// The free bytes on the file system of a directory, at this moment.
    async fn free_bytes(&self, dir: &Path) -> io::Result<u64>;
    /// Whether another process seems to copy the data directory, so that files should keep their names.
    fn is_being_copied(&self) -> bool {
        false
    }
}

/// An open file. Positions and lengths of writes are multiples of [`BLOCK_BYTES`]; reads have no such
/// restriction.
#[allow(async_fn_in_trait, reason = "one thread a core: no future is ever sent to another")]
#[allow(clippy::len_without_is_empty, reason = "it would have no caller")]
pub trait File: 'static {
    /// The buffer of a write.
    type Buf;

    /// Writes the whole buffer at `pos`, or fails.
    async fn write_at(&self, buf: Rc<Self::Buf>, pos: u64) -> io::Result<()>;
    /// Reads `len` bytes at `pos`; fewer only at the end of the file.
    async fn read_at(&self, pos: u64, len: usize) -> io::Result<Vec<u8>>;
    /// Maps a part of the file into memory, all of it read and locked there; beyond the limit on locked
    /// memory it is a copy. The file must not change as long as the bytes are in use.
    async fn map(&self, options: MapOptions) -> io::Result<Bytes>;
    /// Makes every write that has completed durable, data and length.
    async fn sync(&self) -> io::Result<()>;
    /// Reserves space to `len` and makes the file that long; unwritten parts read as zeros.
    async fn allocate(&self, len: u64) -> io::Result<()>;
    /// Frees the space from `pos`, a multiple of [`BLOCK_BYTES`], to the end of a file that was opened for
    /// writing. The length stays, and the part reads as zeros.
    async fn free_from(&self, pos: u64) -> io::Result<()>;
    /// The length in bytes.
    async fn len(&self) -> io::Result<u64>;
    /// Closes the file and returns its error.
    async fn close(self) -> io::Result<()>;
}
