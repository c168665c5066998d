//! The delay of a core's timers while blocks of a table are read: from a mapping, and by direct IO.
//!
//! ```text
//! cargo bench --bench page_faults -- --dir /on/the/disk
//! cargo bench --bench page_faults -- --dir /on/the/disk --busy-disk
//! ```
//!
//! One executor runs a timer every 100 µs, like the Raft timers of a core, and a reader of random blocks of a
//! large file. The delay of the timer shows how much the reader blocks all other tasks. A page fault blocks
//! the thread, and with it the timer; a read through io_uring does not. With `--busy-disk`, another thread
//! writes and syncs large chunks meanwhile, like the log and merges.

#[path = "support/runtime.rs"]
mod runtime;

use std::cell::{Cell, RefCell};
use std::io::{Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Parser;
use distribkv_env::os::map::Mapping;
use distribkv_env::ring::RingEnv;
use distribkv_env::{Env, File, MapOptions, OpenMode};

/// Measures the delay of timers during page faults and during direct reads.
#[derive(Clone, Debug, Parser)]
struct Args {
    /// Directory for the file, which is created in a temporary subdirectory.
    #[arg(long, default_value = "./data")]
    dir: PathBuf,
    /// Size of the file in MiB.
    #[arg(long, default_value_t = 1024)]
    mib: u64,
    /// Maximum reads per second: the reader pauses for the inverse of this rate after each read.
    #[arg(long, default_value_t = 2000)]
    rate: u64,
    /// Duration of each measurement in seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Write and sync in another thread meanwhile.
    #[arg(long)]
    busy_disk: bool,
    /// Passed by `cargo bench`, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

const BLOCK_BYTES: u64 = 16 << 10;
const PAGE_BYTES: u64 = 4096;
const TIMER: Duration = Duration::from_micros(100);
const WRITE_BYTES: usize = 1 << 20;

/// How blocks are read.
enum ReadMethod {
    /// No reads, as the baseline.
    Idle,
    Mapped(Mapping),
    Direct(<RingEnv as Env>::File),
}

fn main() -> ExitCode {
    let mut args = Args::parse();
    let own = runtime::temp_dir(&args.dir);
    args.dir = own.path().to_path_buf();
    let is_over = Arc::new(AtomicBool::new(false));
    let writer = args.busy_disk.then(|| {
        let (path, is_over) = (args.dir.join("busy"), Arc::clone(&is_over));
        std::thread::spawn(move || keep_busy(&path, &is_over))
    });
    let code = runtime::run_on_executor("bench-faults", move || measure(args));
    is_over.store(true, Ordering::SeqCst);
    writer.map(std::thread::JoinHandle::join);
    code
}

/// Writes and syncs 4 MiB repeatedly.
fn keep_busy(path: &Path, is_over: &AtomicBool) {
    let mut file = std::fs::File::create(path).expect("the file can be created");
    let bytes = vec![1; 4 << 20];
    while !is_over.load(Ordering::SeqCst) {
        file.seek(SeekFrom::Start(0)).and_then(|_| file.write_all(&bytes)).expect("a successful write");
        file.sync_data().expect("a successful sync");
        std::thread::sleep(Duration::from_millis(20));
    }
}

async fn measure(args: Args) {
    let env = RingEnv::new().expect("the kernel provides random numbers");
    let path = args.dir.join("table");
    create_file(&env, &path, args.mib).await.expect("the file can be created");
    println!("{:<30} {:>8}  {:>30}  {:>30}", "", "blocks/s", "timer delay, us", "read latency, us");
    println!("{:<30} {:>8}  {:>30}  {:>30}", "", "", "p50 / p99 / p99.9 / max", "p50 / p99 / p99.9 / max");
    measure_reads(&env, &args, "no reader", ReadMethod::Idle).await;
    let options = MapOptions { pos: 0, len: (args.mib << 20) as usize, fill: 0, lost: Arc::default() };
    let mapped = std::fs::File::open(&path).expect("the file exists");
    let map = || Mapping::open(&mapped, options.clone()).expect("the file can be mapped");
    let mut evicted = map();
    evicted.evict(&mapped).expect("the kernel evicts its pages");
    measure_reads(&env, &args, "mapped, evicted", ReadMethod::Mapped(evicted)).await;
    let file = env.open(&path, OpenMode::Read).await.expect("the file exists");
    measure_reads(&env, &args, "direct reads", ReadMethod::Direct(file)).await;
    measure_reads(&env, &args, "mapped, all in memory", ReadMethod::Mapped(map())).await;
}

async fn create_file(env: &RingEnv, path: &Path, mib: u64) -> std::io::Result<()> {
    let file = env.open(path, OpenMode::Create).await?;
    let buf = Rc::new(env.buf(WRITE_BYTES));
    for at in 0..mib {
        file.write_at(Rc::clone(&buf), at * WRITE_BYTES as u64).await?;
    }
    file.sync().await?;
    file.close().await
}

async fn measure_reads(env: &RingEnv, args: &Args, name: &str, method: ReadMethod) {
    let delays = Rc::new(RefCell::new(Vec::new()));
    let is_over = Rc::new(Cell::new(false));
    let (timer, timer_delays, timer_is_over) = (env.clone(), Rc::clone(&delays), Rc::clone(&is_over));
    env.spawn(async move {
        while !timer_is_over.get() {
            let due = timer.now() + TIMER;
            timer.sleep(TIMER).await;
            timer_delays.borrow_mut().push(timer.now().since(due));
        }
    });
    let (began, mut latencies) = (env.now(), Vec::new());
    let blocks = (args.mib << 20) / BLOCK_BYTES;
    let pause = Duration::from_micros(1_000_000 / args.rate.max(1));
    while env.now().since(began) < Duration::from_secs(args.seconds) {
        // The pause starts at the end of the previous read: a slow reader has no backlog, and does not starve
        // the other tasks.
        env.sleep(pause).await;
        let (at, started) = (env.random() % blocks * BLOCK_BYTES, env.now());
        match &method {
            ReadMethod::Idle => continue,
            ReadMethod::Mapped(mapping) => touch_pages(mapping, at..at + BLOCK_BYTES),
            ReadMethod::Direct(file) => {
                let read = file.read_at(at, BLOCK_BYTES as usize).await.expect("a successful read");
                assert_eq!(read.len() as u64, BLOCK_BYTES);
            }
        }
        latencies.push(env.now().since(started));
    }
    is_over.set(true);
    env.sleep(TIMER * 10).await;
    let rate = latencies.len() as u64 / args.seconds.max(1);
    let (delays, latencies) = (quantiles_text(&mut delays.borrow_mut()), quantiles_text(&mut latencies));
    println!("{name:<30} {rate:>8}  {delays:>30}  {latencies:>30}");
}

/// Reads one byte of every page in a range.
fn touch_pages(mapping: &Mapping, range: Range<u64>) {
    for at in range.step_by(PAGE_BYTES as usize) {
        std::hint::black_box(mapping.as_ref()[at as usize]);
    }
}

/// Formats the p50, p99, p99.9 and maximum of some times, in microseconds.
fn quantiles_text(times: &mut [Duration]) -> String {
    times.sort_unstable();
    let at = |quantile: f64| {
        let rank = (times.len() as f64 * quantile) as usize;
        times.get(rank.min(times.len().saturating_sub(1))).map_or(0, Duration::as_micros)
    };
    format!("{} / {} / {} / {}", at(0.5), at(0.99), at(0.999), at(1.0))
}
