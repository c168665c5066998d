//! The files of an executor.
//!
//! They are opened with `O_DIRECT`, and with `O_DSYNC` if the mode is durable, so that a durable write is one
//! request. Both backends ask the kernel for the same operations.
//!
//! Invariants:
//! - `write_at` submits the whole buffer as one request; a short write is [`io::ErrorKind::WriteZero`].
//! - An error carries the kernel's number (`raw_os_error`), so that a full disk can be told from a broken
//!   one. Only the error of a file system that cannot hold a log is replaced by an explanation.
//! - A request runs to its end, even if its future was dropped. It keeps its memory and its file until then.
//!
//! Nothing here retries, times out or falls back to buffered writes. If a file system refuses `O_DIRECT`,
//! the error explains it. The one exception is tmpfs, whose files are opened without the flag.

use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fs, io};

use bytes::Bytes;
use glommio::io::DmaBuffer;

use crate::backend::Backend;
use crate::os::disk;
use crate::os::map::Mapping;
use crate::pool::{Pool, blocking};
use crate::{BLOCK_BYTES, File, MapOptions, OpenMode};

mod pooled;
mod uring;

/// The largest single read request; larger reads are split.
pub(crate) const READ_BYTES_MAX: usize = 1 << 20;

/// An open file of a [`RingEnv`](crate::ring::RingEnv).
pub struct RingFile(Inner);

enum Inner {
    Uring(uring::UringFile),
    Pooled(pooled::PooledFile),
}

/// Evaluates an expression with the file of either backend.
macro_rules! either {
    ($inner:expr, $file:ident => $call:expr) => {
        match $inner {
            Inner::Uring($file) => $call,
            Inner::Pooled($file) => $call,
        }
    };
}

impl RingFile {
    pub(crate) async fn open(path: PathBuf, mode: OpenMode) -> io::Result<Self> {
        let opened = match Backend::of_thread() {
            Backend::IoUring => uring::UringFile::open(path.clone(), mode).await.map(Inner::Uring),
            Backend::Epoll => pooled::PooledFile::open(path.clone(), mode).await.map(Inner::Pooled),
        };
        opened.map(Self).map_err(|error| name_direct_io(error, &path))
    }
}

impl File for RingFile {
    type Buf = DmaBuffer;

    async fn write_at(&self, buf: Rc<DmaBuffer>, pos: u64) -> io::Result<()> {
        let len = buf.len();
        assert!(pos.is_multiple_of(BLOCK_BYTES as u64), "a write at {pos} does not start on a block");
        let written = either!(&self.0, file => file.write(buf, pos).await).map_err(disk::explain_block_io)?;
        if written == len {
            return Ok(());
        }
        let text = format!("a write of {len} bytes at {pos} wrote {written}");
        Err(io::Error::new(io::ErrorKind::WriteZero, text))
    }

    /// Reads the whole blocks around the range, and continues after a short read: glommio's own unaligned
    /// read returns a wrong length at the end of a file.
    async fn read_at(&self, pos: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let done = bytes.len();
            let span = Span::around(pos + done as u64, len - done);
            bytes = either!(&self.0, file => file.read(span, bytes).await).map_err(disk::explain_block_io)?;
            if bytes.len() == done {
                break;
            }
        }
        Ok(bytes)
    }

    async fn map(&self, options: MapOptions) -> io::Result<Bytes> {
        let file = either!(&self.0, file => file.duplicate())?;
        blocking(move || map(&file, options)).await
    }

    async fn sync(&self) -> io::Result<()> {
        either!(&self.0, file => file.sync().await)
    }

    async fn allocate(&self, len: u64) -> io::Result<()> {
        either!(&self.0, file => file.allocate(len).await).map_err(disk::explain_allocation)
    }

    async fn free_from(&self, pos: u64) -> io::Result<()> {
        let len = self.len().await?.saturating_sub(pos);
        if len == 0 {
            return Ok(());
        }
        either!(&self.0, file => file.punch_hole(pos, len).await)
    }

    async fn len(&self) -> io::Result<u64> {
        either!(&self.0, file => file.len().await)
    }

    async fn close(self) -> io::Result<()> {
        either!(self.0, file => file.close().await)
    }
}

/// The blocks of one read request, and the wanted bytes in them.
#[derive(Clone, Copy)]
struct Span {
    start: u64,
    skipped: usize,
    wanted: usize,
}

impl Span {
    fn around(pos: u64, len: usize) -> Self {
        let skipped = (pos % BLOCK_BYTES as u64) as usize;
        Self { start: pos - skipped as u64, skipped, wanted: len.min(READ_BYTES_MAX - BLOCK_BYTES) }
    }

    fn bytes(self) -> usize {
        (self.skipped + self.wanted).next_multiple_of(BLOCK_BYTES)
    }

    /// The wanted part of the result, which may be short.
    fn part_of(self, read: &[u8]) -> &[u8] {
        let part = read.get(self.skipped..).unwrap_or_default();
        &part[..part.len().min(self.wanted)]
    }
}

/// Opens or creates a file, still without `O_DIRECT`. Blocks.
fn open_buffered(path: &Path, mode: OpenMode) -> io::Result<fs::File> {
    crate::copies::note_own(path);
    let is_new = matches!(mode, OpenMode::Create | OpenMode::CreateDurable);
    let mut options = fs::OpenOptions::new();
    options.read(true).write(mode != OpenMode::Read).create_new(is_new).mode(0o640);
    options.custom_flags(flags_of(mode)).open(path)
}

fn flags_of(mode: OpenMode) -> i32 {
    if mode.is_durable() { libc::O_DSYNC } else { 0 }
}

/// Maps a part of a file, or copies it if the limit on locked memory does not allow to lock it.
///
/// The pages have to be locked. Access to an evicted page would block the core until the disk has answered,
/// and the new contents of the page would be used without verification.
fn map(file: &fs::File, options: MapOptions) -> io::Result<Bytes> {
    let lost = Arc::clone(&options.lost);
    let mapping = Mapping::open(file, options)?;
    if mapping.is_locked() {
        return Ok(Bytes::from_owner(UnmappedElsewhere(Some(mapping))));
    }
    let copy = Bytes::copy_from_slice(mapping.as_ref());
    if lost.load(Ordering::SeqCst) { Err(io::Error::from_raw_os_error(libc::EIO)) } else { Ok(copy) }
}

/// A mapping that another thread unmaps: that takes the kernel milliseconds if the mapping is large.
struct UnmappedElsewhere(Option<Mapping>);

impl AsRef<[u8]> for UnmappedElsewhere {
    fn as_ref(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], Mapping::as_ref)
    }
}

impl Drop for UnmappedElsewhere {
    fn drop(&mut self) {
        let mapping = self.0.take();
        Pool::General.detach(move || drop(mapping));
    }
}

/// Explains a refused `O_DIRECT` to the operator.
fn name_direct_io(error: io::Error, path: &Path) -> io::Error {
    if error.raw_os_error() != Some(libc::EINVAL) {
        return error;
    }
    let text = format!(
        "{}: this file system refuses direct IO (O_DIRECT); put the data directory on ext4 or xfs",
        path.display()
    );
    io::Error::new(io::ErrorKind::Unsupported, text)
}
