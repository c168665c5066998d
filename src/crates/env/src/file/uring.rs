//! A file whose requests go through io_uring.
//!
//! Invariant: no request goes to glommio's polled ring. glommio sends it all reads and writes of a disk with
//! poll queues (`io/dma_file.rs:225` in glommio-ng 0.12.0), and has no option against that. On Linux 6.1 a
//! polled request that is larger than the disk's limit never completes, and its executor spins.

use std::os::fd::{AsFd as _, AsRawFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fs, io};

use glommio::io::{DmaBuffer, DmaFile, OpenOptions};
use rustix::fs::{OFlags, fcntl_setfl};

use super::{Span, flags_of, open_buffered};
use crate::executor::cause;
use crate::os::disk;
use crate::pool::blocking;
use crate::requests::uncancelled;
use crate::{OpenMode, busy_poll};

pub(super) struct UringFile(Rc<DmaFile>);

impl UringFile {
    pub(super) async fn open(path: PathBuf, mode: OpenMode) -> io::Result<Self> {
        let (first, is_polled) = blocking(move || open_first(&path, mode)).await?;
        let file = if is_polled { adopt(&first).await? } else { reopen(&first, mode).await? };
        Ok(Self(Rc::new(file)))
    }

    async fn request<T: 'static>(
        &self,
        request: impl AsyncFnOnce(&DmaFile) -> glommio::Result<T, ()> + 'static,
    ) -> io::Result<T> {
        let file = Rc::clone(&self.0);
        uncancelled(async move { request(&file).await }).await.map_err(cause)
    }

    pub(super) async fn write(&self, buf: Rc<DmaBuffer>, pos: u64) -> io::Result<usize> {
        busy_poll::note_request();
        self.request(async move |file| file.write_rc_at(buf, pos).await).await
    }

    /// Appends the wanted part of a span to `bytes`.
    pub(super) async fn read(&self, span: Span, mut bytes: Vec<u8>) -> io::Result<Vec<u8>> {
        busy_poll::note_request();
        let read =
            self.request(async move |file| file.read_at_aligned(span.start, span.bytes()).await).await?;
        bytes.extend_from_slice(span.part_of(&read));
        Ok(bytes)
    }

    pub(super) fn duplicate(&self) -> io::Result<fs::File> {
        Ok(self.0.as_fd().try_clone_to_owned()?.into())
    }

    pub(super) async fn sync(&self) -> io::Result<()> {
        busy_poll::note_request();
        self.request(async |file| file.fdatasync().await).await
    }

    pub(super) async fn allocate(&self, len: u64) -> io::Result<()> {
        self.request(async move |file| file.pre_allocate(len, false).await).await
    }

    pub(super) async fn punch_hole(&self, pos: u64, len: u64) -> io::Result<()> {
        self.request(async move |file| file.deallocate(pos, len).await).await
    }

    pub(super) async fn len(&self) -> io::Result<u64> {
        self.request(async |file| file.file_size().await).await
    }

    pub(super) async fn close(self) -> io::Result<()> {
        // If dropped requests still run, the last of them closes the file.
        let Some(file) = Rc::into_inner(self.0) else { return Ok(()) };
        uncancelled(file.close()).await.map_err(cause)
    }
}

/// Opens an open file again with glommio. That looks the path up once more afterwards, and panics if the file
/// was removed meanwhile. The name of an open descriptor stays.
async fn reopen(file: &impl AsRawFd, mode: OpenMode) -> io::Result<DmaFile> {
    let mut options = OpenOptions::new();
    options.read(true).write(mode != OpenMode::Read).custom_flags(flags_of(mode));
    options.dma_open(format!("/proc/self/fd/{}", file.as_raw_fd())).await.map_err(cause)
}

/// Gives glommio a file without showing it the disk. glommio chooses the ring when it opens a file, and uses
/// only the descriptor afterwards. So it opens a pipe, which has no disk, and the file then takes its place.
async fn adopt(file: &fs::File) -> io::Result<DmaFile> {
    // This call cannot change `O_DSYNC`.
    fcntl_setfl(file, OFlags::DIRECT)?;
    // Opening one end of a pipe waits unless the other is open.
    let (reader, _writer) = io::pipe()?;
    let adopted = reopen(&reader, OpenMode::Read).await?;
    disk::redirect(adopted.as_fd(), file)?;
    Ok(adopted)
}

/// Opens or creates a file, and returns whether its disk has poll queues. Fails if glommio may not read the
/// properties of the disk, because it would panic.
fn open_first(path: &Path, mode: OpenMode) -> io::Result<(fs::File, bool)> {
    let file = open_buffered(path, mode)?;
    let device = file.metadata()?.dev();
    let disk = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
    match fs::canonicalize(&disk) {
        Ok(dir) => Ok((file, has_poll_queues(&dir))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok((file, false)),
        Err(error) => Err(io::Error::new(error.kind(), format!("{disk} of {}: {error}", path.display()))),
    }
}

/// Reads the directory of a block device in sysfs. The queue of a partition is in that of its disk.
fn has_poll_queues(device: &Path) -> bool {
    let value = device.ancestors().take(2).find_map(|dir| fs::read_to_string(dir.join("queue/io_poll")).ok());
    value.is_some_and(|value| value.trim() != "0")
}

#[cfg(test)]
mod tests {
    use rustix::fs::fcntl_getfl;
    use rustix::io::{FdFlags, fcntl_getfd};

    use super::*;
    use crate::BLOCK_BYTES;
    use crate::backend::{self, Backend};
    use crate::executor::{CorePlacement, ExecutorOptions, start_on};

    #[test]
    fn a_partition_has_the_poll_queues_of_its_disk() {
        let disk = tempfile::tempdir().expect("a temporary directory");
        let (partition, queue) = (disk.path().join("nvme0n1p1"), disk.path().join("queue"));
        fs::create_dir(&queue).expect("it is new");
        assert!(!has_poll_queues(&partition));
        for (value, expected) in [("0\n", false), ("1\n", true)] {
            fs::write(queue.join("io_poll"), value).expect("it is writable");
            assert_eq!((has_poll_queues(disk.path()), has_poll_queues(&partition)), (expected, expected));
        }
    }

    #[test]
    fn an_adopted_file_is_direct_and_durable() {
        let test = async || -> io::Result<()> {
            let dir = tempfile::tempdir()?;
            let path = dir.path().join("log");
            let file = UringFile(Rc::new(adopt(&open_buffered(&path, OpenMode::CreateDurable)?).await?));
            let flags = fcntl_getfl(&*file.0)?.bits().cast_signed();
            assert_eq!(flags & (libc::O_DIRECT | libc::O_DSYNC), libc::O_DIRECT | libc::O_DSYNC);
            assert_eq!(fcntl_getfd(&*file.0)?, FdFlags::CLOEXEC);

            file.allocate(2 * BLOCK_BYTES as u64).await?;
            let mut block = glommio::allocate_dma_buffer(BLOCK_BYTES);
            block.as_bytes_mut().fill(7);
            assert_eq!(file.write(Rc::new(block), BLOCK_BYTES as u64).await?, BLOCK_BYTES);
            assert_eq!(file.len().await?, 2 * BLOCK_BYTES as u64);
            assert_eq!(file.read(Span::around(BLOCK_BYTES as u64 - 1, 2), Vec::new()).await?, [0, 7]);
            file.close().await?;
            assert_eq!(fs::read(&path)?.last(), Some(&7));
            Ok(())
        };
        for backend in backend::available().into_iter().filter(|backend| *backend == Backend::IoUring) {
            let core =
                start_on(Some(backend), ExecutorOptions::new("env-test", CorePlacement::Anywhere), test);
            core.expect("it is available").join().expect("the test did not panic").expect("its IO worked");
        }
    }
}
