//! The production [`Env`]: files, tasks and clock of one executor, on either [backend](crate::backend).
//!
//! Calls on directories and names run on other threads, see [`blocking`].
//!
//! Each core has one; it belongs to the executor's thread. Cores share only the origin of the clock.
//!
//! Invariant: a blocking call runs in [`blocking`], never on the thread of an executor.

use std::cell::Cell;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use glommio::io::DmaBuffer;

use crate::executor::{next_turn, spawn};
pub use crate::file::RingFile;
use crate::os::{cpu, disk};
pub use crate::pool::blocking;
use crate::sleeps::{self, Sleeps};
use crate::{BLOCK_BYTES, Env, Instant, OpenMode, removal};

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

    fn raw_now(&self) -> Instant {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::MonotonicRaw);
        Instant(0) + Duration::try_from(time).expect("a monotonic time is not negative")
    }

    fn cpu_time(&self) -> Option<Duration> {
        rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().ok()
    }

    fn awake_time(&self) -> Option<Duration> {
        cpu::awake_time().or_else(|| self.cpu_time())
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

    fn poll_io(&self) -> impl Future<Output = ()> + 'static {
        next_turn()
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
        glommio::allocate_dma_buffer_global(len)
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<RingFile> {
        RingFile::open(path.to_path_buf(), mode).await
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

    fn is_being_copied(&self) -> bool {
        crate::copies::is_running()
    }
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

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::pin::pin;
    use std::sync::Arc;

    use tokio::sync::RwLock;

    use super::*;
    use crate::executor::{CorePlacement, ExecutorError, ExecutorOptions, start_executor};
    use crate::file::READ_BYTES_MAX;
    use crate::pool::{Pool, READ_THREADS_MAX};
    use crate::testing::{backends, run_on};
    use crate::{File, MapOptions};

    /// Runs a test on each backend, with a new directory in `parent`.
    fn run<F: Future<Output = io::Result<()>> + 'static>(
        test: impl FnOnce(RingEnv, tempfile::TempDir) -> F + Send + Copy + 'static,
        parent: impl AsRef<Path>,
    ) {
        for backend in backends() {
            let dir = tempfile::tempdir_in(&parent).expect("a temporary directory");
            run_on(backend, move |env| test(env, dir))
                .expect("the test did not panic")
                .expect("its IO worked");
        }
    }

    #[test]
    fn a_durable_write_has_its_flags_and_does_not_wait_for_reads() {
        let test = |env: RingEnv, dir: tempfile::TempDir| async move {
            let path = dir.path().canonicalize()?.join("log");
            let file = env.open(&path, OpenMode::CreateDurable).await?;
            let mut open = fs::read_dir("/proc/self/fd")?.flatten();
            let own = open.find(|fd| fd.path().read_link().is_ok_and(|it| it == path)).expect("it is open");
            let info = fs::read_to_string(Path::new("/proc/self/fdinfo").join(own.file_name()))?;
            let flags =
                info.lines().find_map(|line| i32::from_str_radix(line.strip_prefix("flags:\t")?, 8).ok());
            let is_tmpfs = i128::from(rustix::fs::statfs(&path)?.f_type) == i128::from(libc::TMPFS_MAGIC);
            let wanted = libc::O_DSYNC | if is_tmpfs { 0 } else { libc::O_DIRECT };
            assert_eq!(flags.map(|flags| flags & wanted), Some(wanted), "{info}");

            let gate = Arc::new(RwLock::new(()));
            let _closed = gate.write().await;
            for gate in vec![Arc::clone(&gate); 2 * READ_THREADS_MAX] {
                Pool::Reads.detach(move || drop(gate.blocking_read()));
            }
            let late = async {
                env.sleep(Duration::from_secs(30)).await;
                Err(io::ErrorKind::TimedOut.into())
            };
            futures_lite::future::or(file.write_at(Rc::new(env.buf(BLOCK_BYTES)), 0), late).await
        };
        run(test, std::env::temp_dir());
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
        run(write_read_rename, std::env::temp_dir());
    }

    #[test]
    fn files_on_tmpfs() {
        run(write_read_rename, "/dev/shm");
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
            assert_eq!(bytes.len(), 3 * READ_BYTES_MAX - 1);
            let expected = |index: usize| ((index + 1) % 251) as u8;
            assert!(bytes.iter().enumerate().all(|(index, byte)| *byte == expected(index)));
            Ok(())
        };
        run(read, std::env::temp_dir());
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
        run(test, std::env::temp_dir());
    }

    #[test]
    fn sleeps_end_in_order_and_leave_nothing_behind() {
        let test = |env: RingEnv, _dir: tempfile::TempDir| async move {
            let ended = Rc::new(RefCell::new(Vec::new()));
            // A sleep starts when it is created, so these are due in this order even if the thread stalls.
            let [a, b, c, d] = [1, 10, 20, 30].map(|ms| (ms, env.sleep(Duration::from_millis(ms))));
            for (millis, sleep) in [d, b, c, a] {
                let ended = Rc::clone(&ended);
                env.spawn(async move {
                    let (mut sleep, mut polls) = (pin!(sleep), 0);
                    let counted = std::future::poll_fn(|context| {
                        polls += 1;
                        sleep.as_mut().poll(context)
                    });
                    counted.await;
                    ended.borrow_mut().push((polls > 1).then_some(millis));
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
            // After a stall, that sleep may have ended before the tasks had their turn.
            env.poll_io().await;
            let ended = ended.take();
            assert_eq!(ended.len(), 4);
            assert!(ended.iter().flatten().is_sorted(), "those that had to wait end in order: {ended:?}");
            assert!(env.sleeps.len() == 0, "ended or dropped, nothing is left");
            Ok(())
        };
        run(test, std::env::temp_dir());
    }

    #[test]
    fn a_cpu_that_does_not_exist_is_refused() {
        let options = ExecutorOptions::new("env-test", CorePlacement::Pinned(4095));
        let refused = start_executor(options, || async {}).err().expect("there are fewer CPUs");
        assert!(matches!(refused, ExecutorError::Cpu(_)), "{refused}");
    }
}
