//! The benchmarks of `kvserver tune`:
//! - the disk, with the writes of the log: durable overwrites of whole blocks;
//! - interruptions of a CPU, by counting rounds of constant work in short time slots;
//! - interruptions of the disk while all CPUs are busy, by counting writes in the same way.
//!
//! Invariants:
//! - The only file that is written is a new scratch file of [`SCRATCH_BYTES`]. The caller removes it.
//! - The disk benchmark takes at most twice the given time, plus the writes in flight. Measurements for which
//!   no time is left are omitted.

use std::cell::{Cell as StdCell, RefCell};
use std::hint::black_box;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use distribkv::tune::disk::{Cell, DEPTHS, Disk, SIZES};
use distribkv::tune::pace::{Pace, SLOT_US};
use distribkv_env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv_env::os::cpu;
use distribkv_env::ring::RingEnv;
use distribkv_env::signal::Signal;
use distribkv_env::{Env, File, Instant, OpenMode};

/// The size of the scratch file: each writer at the greatest depth has a region of its own, with the size of
/// the largest write.
pub const SCRATCH_BYTES: u64 = DEPTHS[DEPTHS.len() - 1] as u64 * REGION_BYTES;
/// Dependent multiplications between two reads of the clock, which take a few microseconds.
const ROUND_STEPS: u64 = 2000;
/// The size of the region that one writer overwrites: that of the largest write.
const REGION_BYTES: u64 = SIZES[SIZES.len() - 1] as u64;
/// The writers while all CPUs are busy: the number of lanes of a small cluster on one machine.
const WRITERS: u32 = 4;

/// Benchmarks the disk with a new scratch file, in about the given time.
pub fn disk(scratch: &Path, time: Duration) -> io::Result<Disk> {
    let scratch = scratch.to_path_buf();
    on_executor("tune-disk", move || async move { measure(RingEnv::new()?, scratch, time).await })
}

/// Keeps one CPU busy for the given time, and counts the rounds of work in each time slot. The kernel chooses
/// the CPU.
pub fn pace(time: Duration) -> io::Result<Pace> {
    on_executor("tune-pace", move || async move { Ok(work(&RingEnv::new()?, time)) })
}

/// Overwrites the scratch file that [`disk`] has created for the given time, while other threads keep all
/// CPUs busy, and counts the durable writes in each time slot.
pub fn disk_pace(scratch: &Path, time: Duration) -> io::Result<Pace> {
    let cpus = cpu::allowed()?;
    let is_over = AtomicBool::new(false);
    // The busy threads have the lowest priority. Otherwise they would delay the writers, and the result would
    // show the scheduler instead of the disk.
    let keep_busy = || {
        cpu::run_last()?;
        while !is_over.load(Ordering::Relaxed) {
            round();
        }
        Ok(())
    };
    thread::scope(|scope| {
        let start = |_| thread::Builder::new().name("tune-busy".into()).spawn_scoped(scope, keep_busy);
        let busy: io::Result<Vec<_>> = cpus.iter().map(start).collect();
        let pace = busy.and_then(|busy| Ok((busy, pace_of_writes(scratch, time)?)));
        is_over.store(true, Ordering::Relaxed);
        let (busy, pace) = pace?;
        for thread in busy {
            let ended: io::Result<()> =
                thread.join().map_err(|_| io::Error::other("a busy thread panicked"))?;
            ended?;
        }
        Ok(pace)
    })
}

fn pace_of_writes(scratch: &Path, time: Duration) -> io::Result<Pace> {
    let scratch = scratch.to_path_buf();
    on_executor("tune-disk", move || async move { count_writes(&RingEnv::new()?, &scratch, time).await })
}

/// Runs a benchmark on a new executor, and waits for its result.
fn on_executor<T: Send + 'static, F: Future<Output = io::Result<T>> + 'static>(
    name: &str,
    benchmark: impl FnOnce() -> F + Send + 'static,
) -> io::Result<T> {
    let core = start_executor(ExecutorOptions::new(name, CorePlacement::Anywhere), benchmark);
    let core = core.map_err(|error| io::Error::other(error.to_string()))?;
    core.join().ok_or_else(|| io::Error::other("the benchmark's thread panicked"))?
}

async fn count_writes<E: Env>(env: &E, scratch: &Path, time: Duration) -> io::Result<Pace> {
    let file = Rc::new(env.open(scratch, OpenMode::Durable).await?);
    let began = env.now();
    let writers = start_writers(env, &file, SIZES[0], WRITERS, time);
    writers.wait().await?;
    let mut pace = empty_slots(time);
    for ended in writers.ends.take() {
        let slot = ended.since(began).as_micros() / u128::from(SLOT_US);
        if let Some(done) = usize::try_from(slot).ok().and_then(|slot| pace.slots.get_mut(slot)) {
            *done += 1;
        }
    }
    Ok(pace)
}

fn empty_slots(time: Duration) -> Pace {
    let slots = time.as_micros() / u128::from(SLOT_US);
    Pace { slots: vec![0; usize::try_from(slots).expect("at most one minute")] }
}

/// Works in rounds of a few microseconds, and counts the rounds in each slot.
fn work<E: Env>(env: &E, time: Duration) -> Pace {
    let mut pace = empty_slots(time);
    let began = env.now();
    loop {
        let slot = env.now().since(began).as_micros() / u128::from(SLOT_US);
        let Some(done) = usize::try_from(slot).ok().and_then(|slot| pace.slots.get_mut(slot)) else {
            return pace;
        };
        *done += 1;
        round();
    }
}

fn round() {
    black_box((0..ROUND_STEPS).fold(1_u64, |sum, step| black_box(sum).wrapping_mul(step | 1)));
}

async fn measure<E: Env>(env: E, scratch: PathBuf, time: Duration) -> io::Result<Disk> {
    let file = env.open(&scratch, OpenMode::CreateDurable).await?;
    file.allocate(SCRATCH_BYTES).await?;
    let file = Rc::new(file);
    let began = env.now();
    let region = Rc::new(random_buf(&env, REGION_BYTES as usize));
    for at in 0..SCRATCH_BYTES / REGION_BYTES {
        file.write_at(Rc::clone(&region), at * REGION_BYTES).await?;
    }
    let fill_time = env.now().since(began);
    // A quarter of the time is for single small writes, the latency of one client's put. The other
    // combinations share the rest.
    let others = u32::try_from(SIZES.len() * DEPTHS.len() - 1).expect("a small number");
    let limit = env.now() + time.max(fill_time) * 2;
    let mut disk = Disk::default();
    for depth in DEPTHS {
        for bytes in SIZES {
            let is_single = (bytes, depth) == (SIZES[0], DEPTHS[0]);
            let share = if is_single { time / 4 } else { time * 3 / 4 / others };
            if env.now() < limit {
                disk.cells.push(measure_cell(&env, &file, bytes, depth, share).await?);
            }
        }
    }
    let file = Rc::into_inner(file).ok_or_else(|| io::Error::other("a writer is still running"))?;
    file.close().await?;
    Ok(disk)
}

/// A buffer of random bytes, which no device can compress or deduplicate.
fn random_buf<E: Env>(env: &E, len: usize) -> E::Buf {
    let mut buf = env.buf(len);
    for word in buf.as_mut().as_chunks_mut().0 {
        *word = env.random().to_le_bytes();
    }
    buf
}

/// The shared state of concurrent writers.
struct Writers<F> {
    file: Rc<F>,
    until: Instant,
    running: StdCell<u32>,
    /// The latency of each write.
    writes_us: RefCell<Vec<u64>>,
    /// The time at which each of these writes was durable.
    ends: RefCell<Vec<Instant>>,
    failed: RefCell<Option<io::Error>>,
    all_done: Signal,
}

impl<F> Writers<F> {
    /// Waits until all writers have ended.
    async fn wait(&self) -> io::Result<()> {
        while self.running.get() > 0 {
            self.all_done.wait().await;
        }
        self.failed.take().map_or(Ok(()), Err)
    }
}

/// Starts `depth` writers with writes of `bytes`. Each of them overwrites its own region repeatedly, from
/// start to end.
fn start_writers<E: Env>(
    env: &E,
    file: &Rc<E::File>,
    bytes: u32,
    depth: u32,
    time: Duration,
) -> Rc<Writers<E::File>> {
    let writers = Rc::new(Writers {
        file: Rc::clone(file),
        until: env.now() + time,
        running: StdCell::new(depth),
        writes_us: RefCell::default(),
        ends: RefCell::default(),
        failed: RefCell::default(),
        all_done: Signal::default(),
    });
    for writer in 0..u64::from(depth) {
        let region = writer * REGION_BYTES;
        env.spawn(write(env.clone(), Rc::clone(&writers), bytes, region));
    }
    writers
}

async fn measure_cell<E: Env>(
    env: &E,
    file: &Rc<E::File>,
    bytes: u32,
    depth: u32,
    time: Duration,
) -> io::Result<Cell> {
    let began = env.now();
    let writers = start_writers(env, file, bytes, depth, time);
    writers.wait().await?;
    let elapsed = env.now().since(began);
    let elapsed_us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
    Ok(Cell::of(bytes, depth, elapsed_us, writers.writes_us.take()))
}

async fn write<E: Env>(env: E, writers: Rc<Writers<E::File>>, bytes: u32, region: u64) {
    let buf = Rc::new(random_buf(&env, bytes as usize));
    let mut at = 0;
    loop {
        let began = env.now();
        if let Err(error) = writers.file.write_at(Rc::clone(&buf), region + at).await {
            writers.failed.replace(Some(error));
            break;
        }
        let ended = env.now();
        let us = u64::try_from(ended.since(began).as_micros()).unwrap_or(u64::MAX);
        writers.writes_us.borrow_mut().push(us);
        writers.ends.borrow_mut().push(ended);
        if ended >= writers.until || writers.failed.borrow().is_some() {
            break;
        }
        at = (at + u64::from(bytes)) % REGION_BYTES;
    }
    writers.running.set(writers.running.get() - 1);
    writers.all_done.raise();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_counted_in_slots() {
        let pace = pace(Duration::from_millis(100)).expect("an executor can be started");
        assert_eq!(pace.slots.len(), 10);
        assert!(pace.slots.iter().any(|&done| done > 0), "{pace:?}");
    }

    #[test]
    fn every_cell_is_measured_and_only_the_scratch_file_is_written() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let scratch = dir.path().join("scratch");
        let disk = disk(&scratch, Duration::from_millis(60)).expect("the disk accepts writes");
        let pace = disk_pace(&scratch, Duration::from_millis(50)).expect("the disk accepts more writes");
        assert!(pace.slots.len() == 5 && pace.slots.iter().any(|&writes| writes > 0), "{pace:?}");
        assert!(disk.alone().is_some_and(|cell| cell.p50_us <= cell.p99_us && cell.rate() > 0));
        let names: Vec<_> = std::fs::read_dir(dir.path()).expect("the directory exists").flatten().collect();
        assert_eq!(names.len(), 1);
        assert_eq!(std::fs::metadata(&scratch).expect("the file exists").len(), SCRATCH_BYTES);
    }

    #[test]
    fn an_existing_file_is_not_overwritten() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let scratch = dir.path().join("scratch");
        std::fs::write(&scratch, "existing").expect("a new file");
        let error = disk(&scratch, Duration::from_millis(10)).expect_err("the file exists");
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read_to_string(&scratch).expect("the file exists"), "existing");
    }
}
