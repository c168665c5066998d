//! The files of an executor.
//!
//! They are opened with `O_DIRECT`, and with `O_DSYNC` if the mode is durable, so that a durable write is one
//! request. On io_uring, reads and writes go to the executor's ring. All other requests are system calls on
//! the threads of a [`Pool`].
//!
//! Invariants:
//! - `write_at` submits the whole buffer as one request; a short write is [`io::ErrorKind::WriteZero`].
//! - An error carries the kernel's number (`raw_os_error`), so that a full disk can be told from a broken
//!   one. Only the error of a file system that cannot hold a log is replaced by an explanation.
//! - A request runs to its end, even if its future was dropped. It keeps its memory and its file until then.
//!
//! A transfer is repeated only after a [`transient`] error. Nothing here times out or falls back to buffered
//! writes. If a file system refuses `O_DIRECT`, the error explains it. The one exception is tmpfs, whose
//! files are opened without the flag.

use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fs, io};

use bytes::Bytes;
use glommio::io::DmaBuffer;
use rustix::fs::{FallocateFlags, OFlags, fallocate, fcntl_setfl, fdatasync, fstat, fstatfs};
use rustix::io::{pread, pwrite, retry_on_intr};

use crate::backend::Backend;
use crate::os::disk;
use crate::os::lend::lend;
use crate::os::map::Mapping;
use crate::pool::{Pool, blocking};
use crate::uncancelled::uncancelled;
use crate::uring::{self, with_ring};
use crate::{BLOCK_BYTES, File, MapOptions, OpenMode, transient};

/// The largest single read request; larger reads are split.
pub(crate) const READ_BYTES_MAX: usize = 1 << 20;

/// An open file of a [`RingEnv`](crate::ring::RingEnv).
pub struct RingFile {
    file: Arc<DroppedElsewhere<fs::File>>,
    is_durable: bool,
}

impl RingFile {
    pub(crate) async fn open(path: PathBuf, mode: OpenMode) -> io::Result<Self> {
        let open = move || open_direct(&path, mode).map_err(|error| name_direct_io(error, &path));
        let file = Arc::new(DroppedElsewhere(Some(blocking(open).await?)));
        Ok(Self { file, is_durable: mode.is_durable() })
    }

    async fn call<T: Send + 'static>(
        &self,
        call: impl Fn(BorrowedFd<'_>) -> rustix::io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let file = Arc::clone(&self.file);
        Ok(blocking(move || retry_on_intr(|| call(file.as_fd()))).await?)
    }

    async fn write(&self, buf: Rc<DmaBuffer>, pos: u64) -> io::Result<usize> {
        let file = Arc::clone(&self.file);
        if Backend::of_thread() == Backend::IoUring {
            let written = with_ring(|ring| ring.write(file, pos, buf));
            if self.is_durable {
                // A write of the log does not wait for the other tasks of this round.
                uring::enter(false);
            }
            return written.await.expect("the ring answers each request");
        }
        let pool = if self.is_durable { Pool::DurableWrites } else { Pool::General };
        let write = move |bytes: &[u8]| transient::repeat(|| pwrite(&file, bytes, pos));
        Ok(uncancelled(lend(pool.threads(), buf, write)).await??)
    }

    /// Appends the wanted part of a span to `bytes`.
    async fn read(&self, span: Span, mut bytes: Vec<u8>) -> io::Result<Vec<u8>> {
        let file = Arc::clone(&self.file);
        if Backend::of_thread() == Backend::IoUring {
            let read = with_ring(|ring| ring.read(file, span.start, span.buffer()));
            let blocks = read.await.expect("the ring answers each request")?;
            bytes.extend_from_slice(span.part_of(blocks.as_bytes()));
            return Ok(bytes);
        }
        let read = move || {
            let mut blocks = span.buffer();
            let length = transient::repeat(|| pread(&file, blocks.as_bytes_mut(), span.start))?;
            bytes.extend_from_slice(span.part_of(&blocks.as_bytes()[..length]));
            Ok(bytes)
        };
        Pool::Reads.run(read).await
    }
}

impl File for RingFile {
    type Buf = DmaBuffer;

    async fn write_at(&self, buf: Rc<DmaBuffer>, pos: u64) -> io::Result<()> {
        let len = buf.len();
        assert!(pos.is_multiple_of(BLOCK_BYTES as u64), "a write at {pos} does not start on a block");
        let written = self.write(buf, pos).await.map_err(disk::explain_block_io)?;
        if written == len {
            return Ok(());
        }
        let text = format!("a write of {len} bytes at {pos} wrote {written}");
        Err(io::Error::new(io::ErrorKind::WriteZero, text))
    }

    /// Reads the whole blocks around the range, and continues after a short read.
    async fn read_at(&self, pos: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let done = bytes.len();
            let span = Span::around(pos + done as u64, len - done);
            bytes = self.read(span, bytes).await.map_err(disk::explain_block_io)?;
            if bytes.len() == done {
                break;
            }
        }
        Ok(bytes)
    }

    async fn map(&self, options: MapOptions) -> io::Result<Bytes> {
        let file = fs::File::from(self.file.as_fd().try_clone_to_owned()?);
        blocking(move || map(&file, options)).await
    }

    async fn sync(&self) -> io::Result<()> {
        self.call(|file| fdatasync(file)).await
    }

    async fn allocate(&self, len: u64) -> io::Result<()> {
        let allocated = self.call(move |file| fallocate(file, FallocateFlags::empty(), 0, len)).await;
        allocated.map_err(disk::explain_allocation)
    }

    async fn free_from(&self, pos: u64) -> io::Result<()> {
        let len = self.len().await?.saturating_sub(pos);
        if len == 0 {
            return Ok(());
        }
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        self.call(move |file| fallocate(file, flags, pos, len)).await
    }

    async fn len(&self) -> io::Result<u64> {
        Ok(self.call(|file| fstat(file)).await?.st_size.cast_unsigned())
    }

    async fn close(self) -> io::Result<()> {
        // If dropped requests still run, the last of them closes the file.
        let Some(file) = Arc::into_inner(self.file).and_then(|mut last| last.0.take()) else { return Ok(()) };
        blocking(move || disk::close(file)).await
    }
}

/// A value that another thread drops. The kernel takes long to unmap a large mapping, and to close a removed
/// file, whose blocks it frees.
struct DroppedElsewhere<T: Send + 'static>(Option<T>);

impl AsFd for DroppedElsewhere<fs::File> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_ref().expect("closing consumes the value").as_fd()
    }
}

impl AsRef<[u8]> for DroppedElsewhere<Mapping> {
    fn as_ref(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], Mapping::as_ref)
    }
}

impl<T: Send + 'static> Drop for DroppedElsewhere<T> {
    fn drop(&mut self) {
        if let Some(value) = self.0.take() {
            Pool::General.detach(move || drop(value));
        }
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

    fn buffer(self) -> DmaBuffer {
        glommio::allocate_dma_buffer_global((self.skipped + self.wanted).next_multiple_of(BLOCK_BYTES))
    }

    /// The wanted part of the result, which may be short.
    fn part_of(self, read: &[u8]) -> &[u8] {
        let part = read.get(self.skipped..).unwrap_or_default();
        &part[..part.len().min(self.wanted)]
    }
}

/// Opens or creates a file. Blocks.
fn open_direct(path: &Path, mode: OpenMode) -> io::Result<fs::File> {
    crate::copies::note_own(path);
    let is_new = matches!(mode, OpenMode::Create | OpenMode::CreateDurable);
    let mut options = fs::OpenOptions::new();
    options.read(true).write(mode != OpenMode::Read).create_new(is_new).mode(0o640);
    let file = options.custom_flags(if mode.is_durable() { libc::O_DSYNC } else { 0 }).open(path)?;
    if i128::from(fstatfs(&file)?.f_type) != i128::from(libc::TMPFS_MAGIC) {
        // This call cannot change `O_DSYNC`.
        fcntl_setfl(&file, OFlags::DIRECT)?;
    }
    Ok(file)
}

/// Maps a part of a file, or copies it if the limit on locked memory does not allow to lock it.
///
/// The pages have to be locked. Access to an evicted page would block the core until the disk has answered,
/// and the new contents of the page would be used without verification.
fn map(file: &fs::File, options: MapOptions) -> io::Result<Bytes> {
    let lost = Arc::clone(&options.lost);
    let mapping = Mapping::open(file, options)?;
    if mapping.is_locked() {
        return Ok(Bytes::from_owner(DroppedElsewhere(Some(mapping))));
    }
    let copy = Bytes::copy_from_slice(mapping.as_ref());
    if lost.load(Ordering::SeqCst) { Err(io::Error::from_raw_os_error(libc::EIO)) } else { Ok(copy) }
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
