//! A file whose requests go through io_uring.

use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fs, io};

use glommio::io::{DmaBuffer, DmaFile, OpenOptions};

use super::{Span, flags_of, open_buffered};
use crate::executor::cause;
use crate::pool::blocking;
use crate::requests::uncancelled;
use crate::{OpenMode, busy_poll};

pub(super) struct UringFile(Rc<DmaFile>);

impl UringFile {
    pub(super) async fn open(path: PathBuf, mode: OpenMode) -> io::Result<Self> {
        // glommio looks the path up once more after it has opened the file, and panics if the file was
        // removed meanwhile. The name of an open descriptor stays.
        let first = blocking(move || open_first(&path, mode)).await?;
        let mut options = OpenOptions::new();
        options.read(true).write(mode != OpenMode::Read).custom_flags(flags_of(mode));
        let opened = options.dma_open(format!("/proc/self/fd/{}", first.as_raw_fd())).await;
        Ok(Self(Rc::new(opened.map_err(cause)?)))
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

/// Opens or creates a file, and finds out whether glommio can read the properties of its disk: it panics if
/// there are some that it may not read.
fn open_first(path: &Path, mode: OpenMode) -> io::Result<fs::File> {
    let file = open_buffered(path, mode)?;
    let device = file.metadata()?.dev();
    let disk = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
    match fs::canonicalize(&disk) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io::Error::new(error.kind(), format!("{disk} of {}: {error}", path.display())))
        }
        _ => Ok(file),
    }
}
