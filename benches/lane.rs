//! The throughput of a lane's log: durable batches per second, compared with fio and with a plain writer of
//! the same blocks.
//!
//! ```text
//! cargo bench --bench lane -- --dir /on/the/disk --bytes 3800 --writers 1
//! cargo bench --bench lane -- --dir /on/the/disk --batch-kib 4,64,256
//! ```
//!
//! Each writer appends an entry, waits until it is durable, and appends the next. Entries that arrive while a
//! batch is in flight join the next batch. Durable entries are released, so that segments are reused, as in a
//! node that writes tables.
//!
//! With `--batch-kib` there are two writers, and each entry fills a batch of the given size. So one write is
//! in flight (direct, `O_DSYNC`, overwriting existing blocks) and the next one is waiting, as with fio. An
//! entry therefore waits for two writes. If fio is on the `PATH`, it runs the same load in the same
//! directory, in rounds that alternate with those of the lane. The result is the ratio of each pair of
//! rounds, because a disk that is temporarily slow affects both. The command of fio:
//!
//! ```text
//! fio --name=log --directory=/on/the/disk --rw=write --bs=4k --iodepth=1 --direct=1 --sync=dsync
//!     --ioengine=io_uring --overwrite=1 --size=64m --time_based --runtime=5 --ramp_time=1
//! ```
//!
//! The plain writer overwrites the same kind of file through the executor of a lane, and does nothing else.
//! Its difference to fio is the cost of the executor, and its difference to the lane is the cost of the lane.
//!
//! The lane does more than both: checksums, records of released entries, a new segment every 64 MiB. The
//! measurement starts when the lane reuses its segments, as a node does after its first minutes: the creation
//! of segments uses a part of the disk's throughput, and fio creates its file before its measurement.

#[allow(dead_code, reason = "each benchmark uses only a part of the module")]
#[path = "support/runtime.rs"]
mod runtime;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use distribkv_base::ids::{Index, LaneId, ShardId, Term};
use distribkv_base::planted::Planted;
use distribkv_env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv_env::ring::RingEnv;
use distribkv_env::signal::{AnswerSender, answer};
use distribkv_env::{BLOCK_BYTES, Env, File, Instant, OpenMode};
use distribkv_log::{Append, Lane, LaneConfig};
use distribkv_raft::Entry;

/// Measures the throughput of a lane's log.
#[derive(Clone, Debug, Parser)]
struct Args {
    /// Directory for the lane, which is created in a temporary subdirectory.
    #[arg(long, default_value = "./data")]
    dir: PathBuf,
    /// Size of an entry in bytes.
    #[arg(long, default_value_t = 300)]
    bytes: usize,
    /// Number of concurrent writers.
    #[arg(long, default_value_t = 64)]
    writers: u64,
    /// Duration of each measurement in seconds, without the warm-up.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Compare batches of these sizes in KiB with fio and a plain writer.
    #[arg(long, value_delimiter = ',', value_parser = whole_blocks_kib)]
    batch_kib: Vec<u32>,
    /// With --batch-kib, the number of alternating rounds for each size.
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Passed by `cargo bench`, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

fn whole_blocks_kib(text: &str) -> Result<u32, String> {
    let kib: u32 = text.parse().map_err(|error| format!("{error}"))?;
    let is_valid = kib.is_multiple_of(BLOCK_BYTES as u32 / 1024) && (4..=4096).contains(&kib);
    if is_valid { Ok(kib) } else { Err("it must be a multiple of 4, up to 4096".into()) }
}

const SHARD: ShardId = ShardId(0);
const TERM: Term = Term(1);

/// The size of a segment, and of fio's file.
const SEGMENT_BYTES: u64 = 64 << 20;

/// The number of segments that a lane creates before it reuses them: one in use, one preallocated, one
/// released.
const WARMUP_SEGMENTS: u64 = 3;

/// The maximum size of a batch without `--batch-kib`.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// Durable entries are released in steps of this size.
const RELEASE_BYTES: u64 = 16 << 20;

/// The load of a measurement.
#[derive(Clone, Debug)]
struct Load {
    dir: PathBuf,
    /// The size of an entry.
    bytes: usize,
    batch_bytes_max: usize,
    writers: u64,
    seconds: u64,
}

/// The result of a lane, a plain writer or fio.
#[derive(Clone, Copy, Debug)]
struct Measured {
    /// With `--batch-kib`, each batch has one entry.
    entries_per_s: f64,
    batches_per_s: f64,
    /// The latency of an entry, from its append until it is durable.
    p50_us: f64,
    p99_us: f64,
}

/// The shared state of the writers.
struct Writers {
    lane: Lane<RingEnv>,
    /// The writers that wait for an entry, by its index.
    pending: RefCell<BTreeMap<u64, AnswerSender<()>>>,
    last: RefCell<Index>,
    latencies_us: RefCell<Vec<u32>>,
    /// The number of entries after which durable ones are released.
    release_every: u64,
    /// Whether the lane is being closed, and accepts no more entries.
    is_over: Cell<bool>,
}

fn main() -> ExitCode {
    let mut args = Args::parse();
    let own = runtime::temp_dir(&args.dir);
    args.dir = own.path().to_path_buf();
    let result = match args.batch_kib.is_empty() {
        true => measure_concurrent_writers(&args),
        false => args.batch_kib.iter().try_for_each(|kib| compare_with_fio(&args, *kib)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn measure_concurrent_writers(args: &Args) -> Result<(), String> {
    let Args { bytes, writers, seconds, .. } = *args;
    let load = Load { dir: args.dir.join("lane"), bytes, batch_bytes_max: BATCH_BYTES_MAX, writers, seconds };
    let Measured { entries_per_s, batches_per_s, p50_us, p99_us } = measure_with(&load, measure)?;
    println!(
        "{writers} writers of {bytes} bytes: {entries_per_s:.0} entries/s, {batches_per_s:.0} batches/s, \
         {:.1} entries per batch, {:.1} MB/s of entries, p50 {p50_us:.0} us, p99 {p99_us:.0} us",
        entries_per_s / batches_per_s.max(1.0),
        entries_per_s * bytes as f64 / 1e6,
    );
    Ok(())
}

/// Measures batches of one size with a lane, a plain writer and fio, in alternating rounds.
fn compare_with_fio(args: &Args, kib: u32) -> Result<(), String> {
    let batch_bytes = kib as usize * 1024;
    let (dir, seconds) = (args.dir.join("lane"), args.seconds);
    // An entry of the maximum size fills a batch. With two writers, an entry is always waiting when the
    // previous batch becomes durable.
    let bytes = config(batch_bytes).entry_bytes_max();
    let load = Load { dir, bytes, batch_bytes_max: batch_bytes, writers: 2, seconds };
    let has_fio = Command::new("fio").arg("--version").output().is_ok();
    let (mut lanes, mut plains, mut fios) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..args.rounds.max(1) {
        // fio runs first in every second round, so that a gradual change of the disk's speed favours no side.
        if has_fio && round % 2 == 1 {
            fios.push(measure_fio(&args.dir, kib, args.seconds)?);
        }
        lanes.push(measure_with(&load, measure)?);
        plains.push(measure_with(&load, move |load| measure_plain(load, batch_bytes))?);
        if has_fio && round % 2 == 0 {
            fios.push(measure_fio(&args.dir, kib, args.seconds)?);
        }
    }
    println!("batches of {kib} KiB, {} rounds of {} s: lane {}", lanes.len(), args.seconds, summary(&lanes));
    println!("    plain writer {}", summary(&plains));
    print_ratio("lane / plain writer", &lanes, &plains);
    if !has_fio {
        println!("    no comparison with fio: it is not on the PATH");
        return Ok(());
    }
    println!("    fio {}", summary(&fios));
    print_ratio("plain writer / fio", &plains, &fios);
    print_ratio("lane / fio", &lanes, &fios);
    Ok(())
}

/// Prints the median and the range of the ratios of the rates in each round.
fn print_ratio(name: &str, numerators: &[Measured], denominators: &[Measured]) {
    let rounds = numerators.iter().zip(denominators);
    let mut ratios: Vec<f64> = rounds.map(|(one, other)| one.entries_per_s / other.entries_per_s).collect();
    ratios.sort_unstable_by(f64::total_cmp);
    let (min, max) = (ratios[0], ratios[ratios.len() - 1]);
    println!("    rate of {name}: {:.3} ({min:.3} to {max:.3})", median_of(&ratios));
}

/// Formats the medians of all rounds.
fn summary(rounds: &[Measured]) -> String {
    let median = |of: fn(&Measured) -> f64| {
        let mut values: Vec<f64> = rounds.iter().map(of).collect();
        values.sort_unstable_by(f64::total_cmp);
        median_of(&values)
    };
    let rate = median(|round| round.entries_per_s);
    let (p50, p99) = (median(|round| round.p50_us), median(|round| round.p99_us));
    format!("{rate:.0}/s, p50 {p50:.0} us, p99 {p99:.0} us")
}

fn median_of(sorted: &[f64]) -> f64 {
    let (below, above) = (sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2]);
    below.midpoint(above)
}

/// Runs fio with the same block size, queue depth and flags.
fn measure_fio(dir: &Path, kib: u32, seconds: u64) -> Result<Measured, String> {
    let (bs, size) = (format!("--bs={kib}k"), format!("--size={SEGMENT_BYTES}"));
    let (dir, runtime) = (format!("--directory={}", dir.display()), format!("--runtime={seconds}"));
    let fixed = "--name=log --rw=write --iodepth=1 --direct=1 --sync=dsync --ioengine=io_uring \
                 --overwrite=1 --time_based --ramp_time=1 --lat_percentiles=1 --output-format=json";
    let run = Command::new("fio").args(fixed.split_whitespace()).args([dir, bs, size, runtime]).output();
    let output = run.map_err(|error| format!("fio: {error}"))?;
    if !output.status.success() {
        return Err(format!("fio: {}", String::from_utf8_lossy(&output.stderr)));
    }
    let report: serde_json::Value =
        serde_json::from_slice(&output.stdout).map_err(|error| format!("invalid output of fio: {error}"))?;
    let write = &report["jobs"][0]["write"];
    let number =
        |value: &serde_json::Value| value.as_f64().ok_or_else(|| format!("invalid output of fio: {report}"));
    let percentile = |of: &str| number(&write["lat_ns"]["percentile"][of]).map(|ns| ns / 1e3);
    let per_s = number(&write["iops"])?;
    let (p50_us, p99_us) = (percentile("50.000000")?, percentile("99.000000")?);
    Ok(Measured { entries_per_s: per_s, batches_per_s: per_s, p50_us, p99_us })
}

/// Runs a measurement on a new executor, and removes its directory afterwards.
fn measure_with<F>(load: &Load, run: impl FnOnce(Load) -> F + Send + 'static) -> Result<Measured, String>
where
    F: Future<Output = Result<Measured, String>> + 'static,
{
    let options = ExecutorOptions::new("bench-lane", CorePlacement::Anywhere);
    let executor_load = load.clone();
    let started = start_executor(options, move || run(executor_load)).map_err(|error| error.to_string())?;
    let measured = started.join().ok_or("the benchmark panicked")??;
    std::fs::remove_dir_all(&load.dir).map_err(|error| format!("{}: {error}", load.dir.display()))?;
    Ok(measured)
}

/// Measures a plain writer, which overwrites one file from start to end, with one write in flight.
async fn measure_plain(load: Load, batch_bytes: usize) -> Result<Measured, String> {
    let env = RingEnv::new().expect("the kernel provides random numbers");
    let of_dir = |error: std::io::Error| format!("{}: {error}", load.dir.display());
    env.create_dir(&load.dir).await.map_err(of_dir)?;
    let file = env.open(&load.dir.join("plain"), OpenMode::CreateDurable).await.map_err(of_dir)?;
    let zeros = Rc::new(env.buf(1 << 20));
    for at in (0..SEGMENT_BYTES).step_by(1 << 20) {
        file.write_at(Rc::clone(&zeros), at).await.map_err(of_dir)?;
    }
    let mut block = env.buf(batch_bytes);
    block.as_mut().fill(b'v');
    let (block, step, mut at) = (Rc::new(block), batch_bytes as u64, 0);
    // The first second is a warm-up, as with fio.
    let (began, mut latencies) = (env.now() + Duration::from_secs(1), Vec::new());
    let until = began + Duration::from_secs(load.seconds);
    while env.now() < until {
        let started = env.now();
        file.write_at(Rc::clone(&block), at).await.map_err(of_dir)?;
        at = if at + 2 * step <= SEGMENT_BYTES { at + step } else { 0 };
        if started >= began {
            latencies.push(u32::try_from(env.now().since(started).as_micros()).unwrap_or(u32::MAX));
        }
    }
    let (elapsed, writes) = (env.now().since(began), latencies.len() as u64);
    file.close().await.map_err(of_dir)?;
    Ok(Measured::of(latencies, writes, elapsed))
}

fn config(batch_bytes_max: usize) -> LaneConfig {
    LaneConfig {
        lane: LaneId(0),
        segment_bytes: SEGMENT_BYTES,
        batch_bytes_max,
        batch_delay: Duration::ZERO,
        queue_bytes_max: 64 << 20,
        seal_after: Duration::from_millis(10),
        was_there: false,
        damage: distribkv_log::OnDamage::Stop,
        planted: Planted::NONE,
    }
}

/// Measures a new lane.
async fn measure(load: Load) -> Result<Measured, String> {
    let env = RingEnv::new().expect("the kernel provides random numbers");
    let lane = Lane::open(env.clone(), &load.dir, config(load.batch_bytes_max)).await;
    let (lane, _) = lane.map_err(|error| format!("{}: {error}", load.dir.display()))?;
    let (ended, end) = answer();
    let running = lane.clone().run();
    env.spawn(async move {
        running.await;
        ended.send(());
    });
    let writers = Rc::new(Writers {
        lane: lane.clone(),
        pending: RefCell::default(),
        last: RefCell::new(Index(0)),
        latencies_us: RefCell::default(),
        release_every: (RELEASE_BYTES / load.bytes.max(1) as u64).clamp(1, 4096),
        is_over: Cell::new(false),
    });
    env.spawn(complete(Rc::clone(&writers)));
    let data = Bytes::from(vec![b'v'; load.bytes]);
    for _ in 0..load.writers {
        env.spawn(write(env.clone(), Rc::clone(&writers), data.clone()));
    }
    // Warm-up: wait until the lane reuses its segments.
    while lane.tallies().1.items < WARMUP_SEGMENTS * SEGMENT_BYTES {
        env.sleep(Duration::from_millis(100)).await;
    }
    writers.latencies_us.borrow_mut().clear();
    let (began, before) = (env.now(), lane.status().batches);
    env.sleep(Duration::from_secs(load.seconds)).await;
    let (elapsed, batches) = (env.now().since(began), lane.status().batches - before);
    writers.is_over.set(true);
    lane.close();
    end.await.ok_or("the lane ended early")?;
    Ok(Measured::of(writers.latencies_us.take(), batches, elapsed))
}

impl Measured {
    /// Computes the result from the latency of each entry.
    fn of(mut latencies_us: Vec<u32>, batches: u64, elapsed: Duration) -> Self {
        latencies_us.sort_unstable();
        let entries = latencies_us.len() as f64;
        let at =
            |quantile: f64| latencies_us.get((entries * quantile) as usize).copied().map_or(0.0, f64::from);
        let rate = |count: f64| count / elapsed.as_secs_f64();
        Self {
            entries_per_s: rate(entries),
            batches_per_s: rate(batches as f64),
            p50_us: at(0.5),
            p99_us: at(0.99),
        }
    }
}

/// Appends entries, and waits for each of them.
async fn write(env: RingEnv, writers: Rc<Writers>, data: Bytes) {
    while !writers.is_over.get() {
        let index = writers.last.borrow().next();
        *writers.last.borrow_mut() = index;
        let (sender, receiver) = answer();
        writers.pending.borrow_mut().insert(index.0, sender);
        let entries = vec![Entry { index, term: TERM, data: data.clone() }];
        let append = Append { shard: SHARD, number: index.0, entries, ..Append::default() };
        let began: Instant = env.now();
        assert!(writers.lane.append(append).is_ok(), "the queue has room for every writer");
        if receiver.await.is_none() {
            return;
        }
        let us = u32::try_from(env.now().since(began).as_micros()).unwrap_or(u32::MAX);
        writers.latencies_us.borrow_mut().push(us);
    }
}

/// Notifies the writers of durable entries, and releases these entries.
async fn complete(writers: Rc<Writers>) {
    let progress = writers.lane.on_progress();
    while writers.lane.failed().is_none() {
        for completed in writers.lane.completions() {
            if let Some(writer) = writers.pending.borrow_mut().remove(&completed.number) {
                writer.send(());
            }
            if completed.number.is_multiple_of(writers.release_every) && !writers.is_over.get() {
                let released = writers.lane.release(SHARD, Index(completed.number), TERM);
                assert!(released.is_ok(), "the queue has room for a release record");
            }
        }
        progress.wait().await;
    }
}
