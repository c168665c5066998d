//! A file whose requests are system calls on the threads of a [`Pool`].

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use glommio::io::DmaBuffer;
use rustix::fs::{FallocateFlags, OFlags, fallocate, fcntl_setfl, fdatasync, fstat, fstatfs};
use rustix::io::{pread, pwrite, retry_on_intr};

use super::{Span, open_buffered};
use crate::OpenMode;
use crate::os::disk;
use crate::os::lend::lend;
use crate::pool::{Pool, blocking};
use crate::requests::uncancelled;

pub(super) struct PooledFile {
    /// `None` once it is closed.
    file: Option<Arc<File>>,
    writes: Pool,
}

impl PooledFile {
    pub(super) async fn open(path: PathBuf, mode: OpenMode) -> io::Result<Self> {
        let writes = if mode.is_durable() { Pool::DurableWrites } else { Pool::General };
        blocking(move || {
            let file = open_buffered(&path, mode)?;
            if i128::from(fstatfs(&file)?.f_type) != i128::from(libc::TMPFS_MAGIC) {
                // This call cannot change `O_DSYNC`.
                fcntl_setfl(&file, OFlags::DIRECT)?;
            }
            Ok(Self { file: Some(Arc::new(file)), writes })
        })
        .await
    }

    fn file(&self) -> Arc<File> {
        self.file.clone().expect("closing consumes the value")
    }

    async fn request<T: Send + 'static>(
        &self,
        call: impl Fn(&File) -> rustix::io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let file = self.file();
        Ok(blocking(move || retry_on_intr(|| call(&file))).await?)
    }

    pub(super) async fn write(&self, buf: Rc<DmaBuffer>, pos: u64) -> io::Result<usize> {
        let file = self.file();
        let write = move |bytes: &[u8]| retry_on_intr(|| pwrite(&file, bytes, pos));
        Ok(uncancelled(lend(self.writes.threads(), buf, write)).await??)
    }

    /// Appends the wanted part of a span to `bytes`.
    pub(super) async fn read(&self, span: Span, mut bytes: Vec<u8>) -> io::Result<Vec<u8>> {
        let file = self.file();
        let read = move || {
            let mut blocks = glommio::allocate_dma_buffer_global(span.bytes());
            let length = retry_on_intr(|| pread(&file, blocks.as_bytes_mut(), span.start))?;
            bytes.extend_from_slice(span.part_of(&blocks.as_bytes()[..length]));
            Ok(bytes)
        };
        Pool::Reads.run(read).await
    }

    pub(super) fn duplicate(&self) -> io::Result<File> {
        self.file().try_clone()
    }

    pub(super) async fn sync(&self) -> io::Result<()> {
        self.request(|file| fdatasync(file)).await
    }

    pub(super) async fn allocate(&self, len: u64) -> io::Result<()> {
        self.request(move |file| fallocate(file, FallocateFlags::empty(), 0, len)).await
    }

    pub(super) async fn punch_hole(&self, pos: u64, len: u64) -> io::Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        self.request(move |file| fallocate(file, flags, pos, len)).await
    }

    pub(super) async fn len(&self) -> io::Result<u64> {
        Ok(self.request(|file| fstat(file)).await?.st_size.cast_unsigned())
    }

    pub(super) async fn close(mut self) -> io::Result<()> {
        // If dropped requests still run, the last of them closes the file.
        let Some(file) = self.file.take().and_then(Arc::into_inner) else { return Ok(()) };
        blocking(move || disk::close(file)).await
    }
}

impl Drop for PooledFile {
    /// Closing a removed file frees its blocks, which may take long.
    fn drop(&mut self) {
        if let Some(file) = self.file.take() {
            Pool::General.detach(move || drop(file));
        }
    }
}
