//! The production [`Env`]: files, tasks and clock of one glommio executor, and threads for blocking calls.
//!
//! Files are opened with `O_DIRECT`, and with `O_DSYNC` if the mode is durable, so that a durable write is
//! one request. Calls that glommio does not have, or runs one at a time (list, create, rename, remove, the
//! sync of a directory), run on threads of their own, see [`blocking`].
//!
//! Each core has one; it belongs to the executor's thread. Cores share only the origin of the clock.
//!
//! Invariants:
//! - `write_at` submits the whole buffer as one request; a short write is [`io::ErrorKind::WriteZero`].
//! - An error carries the kernel's number (`raw_os_error`), so that a full disk can be told from a broken
//!   one. Only the error of a file system that cannot hold a log is replaced by an explanation.
//! - A request runs to its end, even if its future was dropped. It keeps its memory and its file until then.
//!
//! Nothing here retries, times out or falls back to buffered writes. If a file system refuses `O_DIRECT`,
//! the error explains it. The one exception is tmpfs, whose files are opened without the flag.

use std::cell::Cell;
use std::fs;
use std::future::Future;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use glommio::io::{DmaBuffer, DmaFile, OpenOptions};
use tokio::runtime::{Builder, Runtime};

use crate::executor::{cause, spawn};
use crate::os::map::Mapping;
use crate::os::{cpu, disk};
use crate::requests::uncancelled;
use crate::sleeps::{self, Sleeps};
use crate::{BLOCK_BYTES, Env, File, Instant, MapOptions, OpenMode, busy_poll, removal};

/// The largest single read request; larger reads are split.
const READ_BYTES_MAX: usize = 1 << 20;

/// The most blocking calls that run at a time. Further ones wait. A core has only a few, such as the name
/// resolution of each peer.
const BLOCKING_THREADS_MAX: usize = 512;

/// How long an idle thread for blocking calls is kept: a century. A node under load might not be allowed to
/// start new threads. A call then waits for an existing one, but tokio panics if there is none.
const BLOCKING_THREAD_IDLE_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The environment of one executor. It is created and used on the executor's own thread.
#[derive(Clone)]
pub struct RingEnv {
    random: Rc<Cell<u64>>,
    sleeps: Rc<Sleeps>,
}

impl RingEnv {
    /// Creates the environment of the executor on this thread.
    ///
    /// # Errors
    /// The kernel's random numbers cannot be read.
    /// Where the kernel's random numbers cannot be read.
    pub fn new() -> io::Result<Self> {
        let mut seed = [0; 8];
        fs::File::open("/dev/urandom")?.read_exact(&mut seed)?;
        Ok(Self { random: Rc::new(Cell::new(u64::from_le_bytes(seed))), sleeps: Sleeps::of_thread() })
    }
}

impl Env for RingEnv {
    type Buf = DmaBuffer;
    type File = RingFile;

    fn now(&self) -> Instant {
        sleeps::now()
    }

    /// SplitMix64 over a seed from the kernel: distinct on every core and in every process.
    fn random(&self) -> u64 {
        let state = self.random.get().wrapping_add(0x9E37_79B9_7F4A_7C15);
        self.random.set(state);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + 'static {
        self.sleeps.sleep(duration)
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        spawn(task);
    }

    fn buf(&self, len: usize) -> DmaBuffer {
        let mut buffer = self.dirty_buf(len);
        buffer.as_bytes_mut().fill(0);
        buffer
    }

    fn dirty_buf(&self, len: usize) -> DmaBuffer {
        assert!(len > 0 && len.is_multiple_of(BLOCK_BYTES), "a buffer of {len} bytes is not whole blocks");
        glommio::allocate_dma_buffer(len)
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<RingFile> {
        uncancelled(open(path.to_path_buf(), mode)).await
    }

    async fn offload<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        blocking(work).await
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let dir = dir.to_path_buf();
        blocking(move || list_names(&dir)).await
    }

    async fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = dir.to_path_buf();
        blocking(move || fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (from, to) = (from.to_path_buf(), to.to_path_buf());
        blocking(move || std::fs::rename(from, to)).await
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        let path = path.to_path_buf();
        blocking(move || removal::remove(&path)).await
    }

    async fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = dir.to_path_buf();
        blocking(move || std::fs::File::open(dir)?.sync_all()).await
    }

    async fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let dir = dir.to_path_buf();
        blocking(move || disk::free_bytes(&dir)).await
    }
}

/// An open file of a [`RingEnv`].
pub struct RingFile {
    file: Rc<DmaFile>,
}

impl RingFile {
    /// Makes a request for this file.
    async fn request<T: 'static>(
        &self,
        request: impl AsyncFnOnce(&DmaFile) -> glommio::Result<T, ()> + 'static,
    ) -> io::Result<T> {
        let file = Rc::clone(&self.file);
        uncancelled(async move { request(&file).await }).await.map_err(cause)
    }
}

impl File for RingFile {
    type Buf = DmaBuffer;

    async fn write_at(&self, buf: Rc<DmaBuffer>, pos: u64) -> io::Result<()> {
        let len = buf.len();
        assert!(pos.is_multiple_of(BLOCK_BYTES as u64), "a write at {pos} does not start on a block");
        busy_poll::note_request();
        let written = self.request(async move |file| file.write_rc_at(buf, pos).await).await;
        let written = written.map_err(disk::explain_block_io)?;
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
            let wanted_pos = pos + bytes.len() as u64;
            let skipped = (wanted_pos % BLOCK_BYTES as u64) as usize;
            let wanted = (len - bytes.len()).min(READ_BYTES_MAX - BLOCK_BYTES);
            let span = (skipped + wanted).next_multiple_of(BLOCK_BYTES);
            busy_poll::note_request();
            let start = wanted_pos - skipped as u64;
            let read = self.request(async move |file| file.read_at_aligned(start, span).await).await;
            let read = read.map_err(disk::explain_block_io)?;
            let part = read.get(skipped..).unwrap_or_default();
            let part = &part[..part.len().min(wanted)];
            if part.is_empty() {
                break;
            }
            bytes.extend_from_slice(part);
        }
        Ok(bytes)
    }

    async fn map(&self, options: MapOptions) -> io::Result<Bytes> {
        let file = fs::File::from(self.file.as_fd().try_clone_to_owned()?);
        blocking(move || map(&file, options)).await
    }

    async fn sync(&self) -> io::Result<()> {
        busy_poll::note_request();
        self.request(async |file| file.fdatasync().await).await
    }

    async fn allocate(&self, len: u64) -> io::Result<()> {
        let allocated = self.request(async move |file| file.pre_allocate(len, false).await).await;
        allocated.map_err(disk::explain_allocation)
    }

    async fn free_from(&self, pos: u64) -> io::Result<()> {
        let len = self.len().await?.saturating_sub(pos);
        if len == 0 {
            return Ok(());
        }
        self.request(async move |file| file.deallocate(pos, len).await).await
    }

    async fn len(&self) -> io::Result<u64> {
        self.request(async |file| file.file_size().await).await
    }

    async fn close(self) -> io::Result<()> {
        // If dropped requests still run, the last of them closes the file.
        let Some(file) = Rc::into_inner(self.file) else { return Ok(()) };
        uncancelled(file.close()).await.map_err(cause)
    }
}

/// Opens a file for direct IO.
async fn open(path: PathBuf, mode: OpenMode) -> io::Result<RingFile> {
    // glommio looks the path up once more after it has opened the file, and panics if the file was removed
    // meanwhile. The name of an open descriptor stays.
    let first = {
        let path = path.clone();
        blocking(move || open_first(&path, mode)).await?
    };
    let mut options = OpenOptions::new();
    options.read(true).write(mode != OpenMode::Read);
    if mode.is_durable() {
        options.custom_flags(libc::O_DSYNC);
    }
    let opened = options.dma_open(format!("/proc/self/fd/{}", first.as_raw_fd())).await;
    Ok(RingFile { file: Rc::new(opened.map_err(|error| name_direct_io(cause(error), &path))?) })
}

/// Opens or creates a file, and finds out whether glommio can read the properties of its disk: it panics if
/// there are some that it may not read.
fn open_first(path: &Path, mode: OpenMode) -> io::Result<fs::File> {
    let is_new = matches!(mode, OpenMode::Create | OpenMode::CreateDurable);
    let mut options = fs::OpenOptions::new();
    let file = options.read(true).write(mode != OpenMode::Read).create_new(is_new).mode(0o640).open(path)?;
    let device = file.metadata()?.dev();
    let disk = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
    match fs::canonicalize(&disk) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io::Error::new(error.kind(), format!("{disk} of {}: {error}", path.display())))
        }
        _ => Ok(file),
    }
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

/// The names in a directory, sorted. A name that is not UTF-8 is an error, because none of our files has
/// one.
fn list_names(dir: &PathBuf) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name().into_string().map_err(|name| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{}: {name:?} is not UTF-8", dir.display()))
        })?;
        names.push(name);
    }
    names.sort_unstable();
    Ok(names)
}

/// Runs a blocking call on a separate thread, which may use every CPU of the process.
///
/// The threads are tokio's, because its pool grows with the calls, so that a slow name server or disk does
/// not delay other calls. (glommio's pool has a fixed number of threads for each executor.)
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match blocking_threads().spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

fn blocking_threads() -> &'static Runtime {
    static THREADS: OnceLock<Runtime> = OnceLock::new();
    THREADS.get_or_init(|| {
        Builder::new_current_thread()
            .thread_name("blocking")
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .thread_keep_alive(BLOCKING_THREAD_IDLE_MAX)
            .on_thread_start(cpu::unpin)
            .build()
            .expect("a runtime without drivers asks the kernel for nothing")
    })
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
        drop(blocking_threads().spawn_blocking(move || drop(mapping)));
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

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::pin::pin;

    use super::*;
    use crate::executor::{CorePlacement, ExecutorError, ExecutorOptions, start_executor};

    fn run<T: Send + 'static, F: Future<Output = io::Result<T>> + 'static>(
        test: impl FnOnce(RingEnv, tempfile::TempDir) -> F + Send + 'static,
        dir: tempfile::TempDir,
    ) -> T {
        let options = ExecutorOptions::new("env-test", CorePlacement::Anywhere);
        let core = start_executor(options, move || async move { test(RingEnv::new()?, dir).await })
            .expect("io_uring works where the tests run");
        core.join().expect("the test did not panic").expect("the test's IO worked")
    }

    async fn write_read_rename(env: RingEnv, dir: tempfile::TempDir) -> io::Result<()> {
        let root = dir.path().join("a").join("b");
        env.create_dir(&root).await?;
        env.create_dir(&root).await?;
        let (first, second) = (root.join("first"), root.join("second"));
        let file = env.open(&first, OpenMode::CreateDurable).await?;
        file.allocate(3 * BLOCK_BYTES as u64).await?;
        let mut block = env.buf(2 * BLOCK_BYTES);
        assert!(block.as_ref().iter().all(|byte| *byte == 0), "a new buffer is zeroed");
        block.as_mut()[5] = 7;
        block.as_mut()[2 * BLOCK_BYTES - 1] = 9;
        file.write_at(Rc::new(block), BLOCK_BYTES as u64).await?;
        assert_eq!(file.len().await?, 3 * BLOCK_BYTES as u64);
        assert_eq!(file.read_at(BLOCK_BYTES as u64 + 5, 2).await?, [7, 0]);
        assert_eq!(file.read_at(3 * BLOCK_BYTES as u64 - 1, 100).await?, [9], "the file ends there");
        assert_eq!(file.read_at(1 << 30, 1).await?, [0_u8; 0]);
        let options = MapOptions { pos: BLOCK_BYTES as u64, len: BLOCK_BYTES, fill: 0, lost: Arc::default() };
        let mapped = file.map(options).await?;
        assert_eq!(mapped[..], file.read_at(BLOCK_BYTES as u64, BLOCK_BYTES).await?[..]);
        drop(mapped);
        file.free_from(2 * BLOCK_BYTES as u64).await?;
        assert_eq!(file.len().await?, 3 * BLOCK_BYTES as u64, "it stays as long");
        assert_eq!(file.read_at(BLOCK_BYTES as u64 + 5, 1).await?, [7]);
        assert_eq!(file.read_at(3 * BLOCK_BYTES as u64 - 1, 1).await?, [0], "the nine is gone");
        file.close().await?;

        let again = env.open(&first, OpenMode::Create).await.err().expect("it exists");
        assert_eq!(again.kind(), io::ErrorKind::AlreadyExists);
        let missing = env.open(&second, OpenMode::Read).await.err().expect("it does not exist");
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);

        env.rename(&first, &second).await?;
        env.sync_dir(&root).await?;
        assert_eq!(env.list(&root).await?, ["second"]);
        let file = env.open(&second, OpenMode::Read).await?;
        assert_eq!(file.read_at(0, 3 * BLOCK_BYTES).await?.len(), 3 * BLOCK_BYTES);
        file.close().await?;
        env.remove(&second).await?;
        assert!(env.list(&root).await?.is_empty());
        Ok(())
    }

    #[test]
    fn files_on_a_disk() {
        run(write_read_rename, tempfile::tempdir().expect("a temporary directory"));
    }

    #[test]
    fn files_on_tmpfs() {
        run(write_read_rename, tempfile::tempdir_in("/dev/shm").expect("a directory on tmpfs"));
    }

    #[test]
    fn a_read_larger_than_one_request() {
        let read = |env: RingEnv, dir: tempfile::TempDir| async move {
            let file = env.open(&dir.path().join("large"), OpenMode::Create).await?;
            let mut buffer = env.buf(3 * READ_BYTES_MAX);
            for (index, byte) in buffer.as_mut().iter_mut().enumerate() {
                *byte = (index % 251) as u8;
            }
            file.write_at(Rc::new(buffer), 0).await?;
            file.sync().await?;
            let bytes = file.read_at(1, 3 * READ_BYTES_MAX).await?;
            file.close().await?;
            Ok(bytes)
        };
        let bytes = run(read, tempfile::tempdir().expect("a temporary directory"));
        assert_eq!(bytes.len(), 3 * READ_BYTES_MAX - 1);
        let expected = |index: usize| ((index + 1) % 251) as u8;
        assert!(bytes.iter().enumerate().all(|(index, byte)| *byte == expected(index)));
    }

    #[test]
    fn clock_and_random_numbers() {
        let test = |env: RingEnv, _dir: tempfile::TempDir| async move {
            let before = env.now();
            env.sleep(Duration::from_millis(2)).await;
            assert!(env.now().since(before) >= Duration::from_millis(2));
            assert_ne!(env.random(), env.random());
            Ok(())
        };
        run(test, tempfile::tempdir().expect("a temporary directory"));
    }

    #[test]
    fn sleeps_end_in_order_and_leave_nothing_behind() {
        let test = |env: RingEnv, _dir: tempfile::TempDir| async move {
            let ended = Rc::new(RefCell::new(Vec::new()));
            for millis in [30, 10, 20, 1] {
                let (task_env, ended) = (env.clone(), Rc::clone(&ended));
                env.spawn(async move {
                    task_env.sleep(Duration::from_millis(millis)).await;
                    ended.borrow_mut().push(millis);
                });
            }
            {
                let mut long = pin!(env.sleep(Duration::from_secs(3600)));
                for _ in 0..1000 {
                    assert!(futures_lite::future::poll_once(long.as_mut()).await.is_none());
                }
                assert!(env.sleeps.len() <= 5, "one entry each, however often polled");
            }
            env.sleep(Duration::from_millis(60)).await;
            assert_eq!(*ended.borrow(), [1, 10, 20, 30]);
            assert!(env.sleeps.len() == 0, "ended or dropped, nothing is left");
            Ok(())
        };
        run(test, tempfile::tempdir().expect("a temporary directory"));
    }

    #[test]
    fn a_cpu_that_does_not_exist_is_refused() {
        let options = ExecutorOptions::new("env-test", CorePlacement::Pinned(4095));
        let refused = start_executor(options, || async {}).err().expect("there are fewer CPUs");
        assert!(matches!(refused, ExecutorError::Cpu(_)), "{refused}");
    }
}
