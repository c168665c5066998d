//! Tests of the disk: the remains of each kind of crash, faults and stalls. Most enumerate all choices.

use std::collections::BTreeSet;
use std::path::PathBuf;

use distribkv_base::ids::CoreId;
use distribkv_env::{Env, File, OpenMode};

use super::*;
use crate::env::{Machine, SimEnv, SimFile};
use crate::executor::{Order, Stop, World, WorldConfig};
use crate::random::{Exhausted, exhaust};

const NODE: NodeId = NodeId(1);
const LONG: Duration = Duration::from_secs(10);

/// A machine with the directory `/d`.
struct Bench {
    world: World,
    machine: Machine,
}

impl Bench {
    fn new(choices: Option<&Choices>, config: DiskConfig) -> Self {
        let world = World::new(WorldConfig { order: Order::Fifo, ..WorldConfig::seeded(5) });
        let machine = match choices {
            Some(choices) => Machine::with_choices(&world, NODE, config, choices.clone()),
            None => Machine::new(&world, NODE, config),
        };
        machine.disk().prepare_dir(Path::new("/d"));
        Self { world, machine }
    }

    /// A bench with few enough choices to enumerate: each block tears as a whole.
    fn scripted(choices: &Choices) -> Self {
        let latencies = Latencies::exactly(100);
        Self::new(Some(choices), DiskConfig { tear_sectors: 8, latencies, ..DiskConfig::default() })
    }

    /// Boots the node if it is down, and runs a task until it returns.
    fn run<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        task: impl FnOnce(SimEnv) -> F,
    ) -> Result<T, Stop> {
        let process = self.world.process_of(NODE).unwrap_or_else(|| self.machine.boot());
        let env = self.machine.env(CoreId(0));
        self.world.run(process, LONG, task(env))
    }

    /// The files of `/d`, each with one character per block: `a1 b-` is a file `a` with a block of ones and a
    /// file `b` with a block of zeros. `?` is a mixed block.
    fn files(&self) -> String {
        let files = self.machine.disk().files(Path::new("/d"));
        let mut words = Vec::new();
        for (name, bytes) in files {
            let blocks: String = bytes.chunks(BLOCK_BYTES).map(block_text).collect();
            words.push(name + &blocks);
        }
        words.join(" ")
    }
}

fn block_text(block: &[u8]) -> String {
    let kinds: BTreeSet<u8> = block.iter().copied().collect();
    match kinds.into_iter().collect::<Vec<_>>()[..] {
        [0] => "-".to_string(),
        [byte] => byte.to_string(),
        _ => "?".to_string(),
    }
}

fn path(name: &str) -> PathBuf {
    Path::new("/d").join(name)
}

/// Fills a block with one byte.
async fn fill(env: &SimEnv, file: &SimFile, block: u64, byte: u8) -> io::Result<()> {
    let mut buf = env.buf(BLOCK_BYTES);
    buf.as_mut().fill(byte);
    file.write_at(Rc::new(buf), block * BLOCK_BYTES as u64).await
}

/// Creates a durable file with two blocks of ones.
async fn begin(env: &SimEnv, name: &str) -> io::Result<SimFile> {
    let file = env.open(&path(name), OpenMode::CreateDurable).await?;
    fill(env, &file, 0, 1).await?;
    fill(env, &file, 1, 1).await?;
    env.sync_dir(Path::new("/d")).await?;
    Ok(file)
}

/// All possible contents of `/d` after a task and a crash.
fn left<F: Future<Output = io::Result<()>> + 'static>(
    crash: Crash,
    task: impl Fn(SimEnv) -> F,
) -> BTreeSet<String> {
    let mut left = BTreeSet::new();
    let ended = exhaust(100_000, |choices| {
        let bench = Bench::scripted(choices);
        let done = bench.run(&task);
        assert!(matches!(done, Ok(Ok(()))), "{done:?}");
        bench.machine.crash(crash);
        bench.world.run_for(LONG);
        left.insert(bench.files());
    });
    assert!(matches!(ended, Exhausted::All(_)), "{ended:?}");
    left
}

fn set(words: &[&str]) -> BTreeSet<String> {
    words.iter().map(|word| (*word).to_string()).collect()
}

#[test]
fn durable_writes_survive_a_power_cut() {
    let seen = left(Crash::Power, async |env: SimEnv| {
        let file = begin(&env, "a").await?;
        fill(&env, &file, 1, 2).await?;
        fill(&env, &file, 2, 3).await?;
        file.close().await
    });
    assert_eq!(seen, set(&["a123"]));
}

#[test]
fn a_power_cut_leaves_any_combination_of_cached_blocks_and_lengths() {
    let task = async |env: SimEnv| {
        let file = env.open(&path("a"), OpenMode::Create).await?;
        fill(&env, &file, 0, 1).await?;
        file.sync().await?;
        env.sync_dir(Path::new("/d")).await?;
        fill(&env, &file, 0, 2).await?;
        fill(&env, &file, 0, 3).await?;
        fill(&env, &file, 1, 4).await
    };
    assert_eq!(left(Crash::Power, task), set(&["a1", "a2", "a3", "a1-", "a2-", "a3-", "a14", "a24", "a34"]));
    assert_eq!(left(Crash::Process, task), set(&["a34"]));
}

#[test]
fn sectors_of_a_block_are_kept_or_lost_independently() {
    let mut seen = BTreeSet::new();
    exhaust(1000, |choices| {
        let bench = Bench::new(Some(choices), DiskConfig::default());
        let done = bench.run(async |env: SimEnv| {
            let file = begin(&env, "a").await?;
            drop(file);
            let file = env.open(&path("b"), OpenMode::Create).await?;
            fill(&env, &file, 0, 1).await?;
            file.sync().await?;
            env.sync_dir(Path::new("/d")).await?;
            fill(&env, &file, 0, 2).await
        });
        assert!(matches!(done, Ok(Ok(()))), "{done:?}");
        bench.machine.crash(Crash::Power);
        let files = bench.machine.disk().files(Path::new("/d"));
        let sectors: Vec<u8> = files[1].1.chunks(SECTOR_BYTES).map(|sector| sector[0]).collect();
        assert!(seen.insert(sectors.clone()), "{sectors:?} twice");
    });
    assert_eq!(seen.len(), 256, "eight sectors are each kept or lost");
}

#[test]
fn a_torn_sector_can_contain_garbage() {
    let mut seen = BTreeSet::new();
    exhaust(1000, |choices| {
        let config = DiskConfig { tearing: Tearing::Garbage, tear_sectors: 8, ..DiskConfig::default() };
        let bench = Bench::new(Some(choices), config);
        let done = bench.run(async |env: SimEnv| {
            let file = env.open(&path("a"), OpenMode::Create).await?;
            env.sync_dir(Path::new("/d")).await?;
            fill(&env, &file, 0, 2).await
        });
        assert!(matches!(done, Ok(Ok(()))), "{done:?}");
        bench.machine.crash(Crash::Power);
        seen.insert(bench.files());
    });
    assert_eq!(seen, set(&["a", "a-", "a2", "a?"]));
}

#[test]
fn names_are_durable_only_after_a_sync_of_their_directory() {
    let unsynced = async |env: SimEnv| {
        let file = env.open(&path("a"), OpenMode::CreateDurable).await?;
        fill(&env, &file, 0, 1).await
    };
    assert_eq!(left(Crash::Power, unsynced), set(&["", "a1"]));
    assert_eq!(left(Crash::Process, unsynced), set(&["a1"]));

    let renamed = async |env: SimEnv| {
        drop(begin(&env, "a").await?);
        let file = env.open(&path("t"), OpenMode::CreateDurable).await?;
        fill(&env, &file, 0, 2).await?;
        env.rename(&path("t"), &path("a")).await
    };
    assert_eq!(left(Crash::Power, renamed), set(&["a11", "a11 t2", "a2"]));

    let removed = async |env: SimEnv| {
        drop(begin(&env, "a").await?);
        drop(begin(&env, "b").await?);
        env.remove(&path("a")).await?;
        env.sync_dir(Path::new("/d")).await?;
        env.remove(&path("b")).await
    };
    assert_eq!(left(Crash::Power, removed), set(&["", "b11"]));
}

#[test]
fn a_synced_directory_is_lost_with_its_own_unsynced_name() {
    let task = async |env: SimEnv| {
        env.create_dir(Path::new("/d/e")).await?;
        let file = env.open(Path::new("/d/e/a"), OpenMode::CreateDurable).await?;
        fill(&env, &file, 0, 1).await?;
        env.sync_dir(Path::new("/d/e")).await
    };
    let mut seen = BTreeSet::new();
    exhaust(100, |choices| {
        let bench = Bench::scripted(choices);
        let done = bench.run(task);
        assert!(matches!(done, Ok(Ok(()))), "{done:?}");
        bench.machine.crash(Crash::Power);
        let names = bench.run(async |env: SimEnv| env.list(Path::new("/d/e")).await.ok());
        seen.insert(names.ok().flatten());
    });
    assert_eq!(seen, BTreeSet::from([None, Some(vec!["a".to_string()])]));
}

#[test]
fn a_sync_does_not_cover_writes_that_complete_after_its_call() {
    let task = async |env: SimEnv| {
        let file = Rc::new(env.open(&path("a"), OpenMode::Create).await?);
        env.sync_dir(Path::new("/d")).await?;
        fill(&env, &file, 0, 1).await?;
        // The write is submitted just before the sync and has the same latency, so it is still in flight when
        // the sync is called.
        let (writer, writing) = (env.clone(), Rc::clone(&file));
        env.spawn(async move {
            let written = fill(&writer, &writing, 1, 2).await;
            assert!(written.is_ok(), "{written:?}");
        });
        env.sleep(Duration::ZERO).await;
        file.sync().await?;
        env.sleep(Duration::from_millis(1)).await;
        Ok(())
    };
    assert_eq!(left(Crash::Power, task), set(&["a1", "a1-", "a12"]));
}

/// Crashes a task at each of its crash points, and returns the possible contents of `/d` for each.
fn left_at_points<F: Future<Output = io::Result<()>> + 'static>(
    crash: Crash,
    task: impl Fn(SimEnv) -> F,
) -> Vec<BTreeSet<String>> {
    let mut of_points = Vec::new();
    loop {
        let (mut seen, mut crashed) = (BTreeSet::new(), false);
        let point = of_points.len() as u64 + 1;
        exhaust(100_000, |choices| {
            let bench = Bench::scripted(choices);
            bench.machine.disk().crash_at(point, crash);
            crashed = bench.run(&task).is_err();
            bench.world.run_for(LONG);
            seen.insert(bench.files());
        });
        if !crashed {
            return of_points;
        }
        of_points.push(seen);
    }
}

async fn overwrite(env: SimEnv) -> io::Result<()> {
    let file = begin(&env, "a").await?;
    fill(&env, &file, 1, 2).await
}

#[test]
fn a_power_cut_at_each_crash_point_leaves_the_expected_files() {
    let points = left_at_points(Crash::Power, overwrite);
    let expected: [&[&str]; 10] = [
        // Creating the file: in flight, then completed.
        &["", "a"],
        &["", "a"],
        // Writing the first and the second block.
        &["", "a", "a-", "a1"],
        &["", "a1"],
        &["", "a1", "a1-", "a11"],
        &["", "a11"],
        // Syncing the directory.
        &["", "a11"],
        &["a11"],
        // Overwriting the second block.
        &["a11", "a12"],
        &["a12"],
    ];
    assert_eq!(points, expected.map(set));
}

#[test]
fn a_write_of_a_killed_process_can_take_effect_during_the_next_start() {
    let (mut early, mut late) = (BTreeSet::new(), BTreeSet::new());
    exhaust(100_000, |choices| {
        let bench = Bench::scripted(choices);
        bench.machine.disk().crash_at(9, Crash::Process);
        assert!(bench.run(overwrite).is_err(), "crash point 9 is within the last write");
        early.insert(bench.files());
        let next = bench.run(async |env: SimEnv| {
            env.sleep(Duration::from_millis(8)).await;
        });
        assert!(next.is_ok(), "{next:?}");
        late.insert(bench.files());
        bench.machine.crash(Crash::Power);
        // The late write was not acknowledged, so a power cut may lose it.
        assert!(set(&["a11", "a12"]).contains(&bench.files()), "{}", bench.files());
    });
    assert_eq!(early, set(&["a11", "a12"]));
    assert_eq!(late, set(&["a11", "a12"]));
}

#[test]
fn a_late_write_is_durable_only_after_a_sync() {
    for synced in [Kind::Sync, Kind::Close] {
        let mut seen = BTreeSet::new();
        exhaust(100_000, |choices| {
            let bench = Bench::scripted(choices);
            bench.machine.disk().crash_at(9, Crash::Process);
            assert!(bench.run(overwrite).is_err(), "crash point 9 is within the last write");
            let found = bench.run(async move |env: SimEnv| {
                env.sleep(Duration::from_millis(8)).await;
                let file = env.open(&path("a"), OpenMode::Durable).await?;
                let found = file.read_at(BLOCK_BYTES as u64, 1).await?;
                match synced {
                    Kind::Sync => file.sync().await?,
                    _ => file.close().await?,
                }
                io::Result::Ok(found[0])
            });
            bench.machine.crash(Crash::Power);
            let found = found.map(|found| found.unwrap_or(0)).unwrap_or(0);
            seen.insert((found, bench.files()));
        });
        let kept = BTreeSet::from([(1, "a11".to_string()), (2, "a12".to_string())]);
        match synced {
            Kind::Sync => assert_eq!(seen, kept),
            _ => assert!(seen.contains(&(2, "a11".to_string())), "{seen:?}"),
        }
    }
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err().and_then(|error| error.raw_os_error())
}

#[test]
fn injected_errors_hit_the_chosen_operations() {
    let bench = Bench::new(None, DiskConfig::default());
    bench.machine.disk().fail(Fault::Once { kind: Kind::Write, after: 2 });
    bench.machine.disk().fail(Fault::Once { kind: Kind::Read, after: 0 });
    let seen = bench.run(async |env: SimEnv| {
        let file = begin(&env, "a").await?;
        let third = errno(fill(&env, &file, 1, 2).await);
        let fourth = errno(fill(&env, &file, 1, 2).await);
        let reads = [errno(file.read_at(0, 8).await), errno(file.read_at(0, 8).await)];
        let names = [
            errno(env.open(&path("a"), OpenMode::Create).await),
            errno(env.open(&path("b"), OpenMode::Read).await),
            errno(env.rename(&path("b"), &path("a")).await),
            errno(env.rename(&path("a"), Path::new("/a")).await),
            errno(env.remove(Path::new("/d")).await),
        ];
        io::Result::Ok((third, fourth, reads, names))
    });
    let seen = seen.map(|seen| seen.map_err(|error| error.kind()));
    let names = [Some(EEXIST), Some(ENOENT), Some(ENOENT), Some(EXDEV), Some(EISDIR)];
    assert_eq!(seen, Ok(Ok((Some(EIO), None, [Some(EIO), None], names))));
}

#[test]
fn a_failed_write_can_be_partly_written() {
    let mut seen = BTreeSet::new();
    exhaust(100, |choices| {
        let bench = Bench::scripted(choices);
        bench.machine.disk().fail(Fault::Once { kind: Kind::Write, after: 2 });
        assert!(matches!(bench.run(overwrite), Ok(Err(_))), "the third write fails");
        seen.insert(bench.files());
    });
    assert_eq!(seen, set(&["a11", "a12"]));
}

#[test]
fn a_sync_does_not_write_pages_whose_earlier_sync_failed() {
    for (failed_sync, kept) in [(FailedSync::MarksClean, "a"), (FailedSync::KeepsDirty, "a1")] {
        let mut seen = BTreeSet::new();
        exhaust(100, |choices| {
            let bench = Bench::scripted(choices);
            bench.machine.disk().configure(|config| config.failed_sync = failed_sync);
            bench.machine.disk().fail(Fault::Once { kind: Kind::Sync, after: 0 });
            let done = bench.run(async |env: SimEnv| {
                let file = env.open(&path("a"), OpenMode::Create).await?;
                env.sync_dir(Path::new("/d")).await?;
                fill(&env, &file, 0, 1).await?;
                let first = file.sync().await;
                assert!(first.is_err(), "the first sync fails");
                file.sync().await
            });
            assert!(matches!(done, Ok(Ok(()))), "{done:?}");
            bench.machine.crash(Crash::Power);
            seen.insert(bench.files());
        });
        assert!(seen.iter().all(|files| files.starts_with(kept)), "{failed_sync:?} leaves {seen:?}");
        assert_eq!(seen.contains("a-"), failed_sync == FailedSync::MarksClean, "{seen:?}");
    }
}

#[test]
fn a_full_disk_rejects_only_writes_that_extend_a_file() {
    let config = DiskConfig { capacity_bytes: 3 * BLOCK_BYTES as u64, ..DiskConfig::default() };
    let bench = Bench::new(None, config);
    let seen = bench.run(async |env: SimEnv| {
        let file = begin(&env, "a").await?;
        let other = env.open(&path("b"), OpenMode::Create).await?;
        other.allocate(BLOCK_BYTES as u64).await?;
        let full = [errno(fill(&env, &file, 2, 2).await), errno(other.allocate(1 << 20).await)];
        fill(&env, &file, 1, 3).await?;
        fill(&env, &other, 0, 3).await?;
        drop(other);
        env.remove(&path("b")).await?;
        env.sync_dir(Path::new("/d")).await?;
        fill(&env, &file, 2, 4).await?;
        io::Result::Ok(full)
    });
    assert!(matches!(seen, Ok(Ok([Some(ENOSPC), Some(ENOSPC)]))), "{seen:?}");
    assert_eq!(bench.files(), "a134");
}

#[test]
fn a_stalled_disk_hangs_until_it_is_released() {
    let bench = Bench::new(None, DiskConfig::default());
    let disk = bench.machine.disk().clone();
    let began = bench.run(async |env: SimEnv| begin(&env, "a").await.map(drop));
    assert!(matches!(began, Ok(Ok(()))), "{began:?}");
    disk.stall(Stall::Writes);
    let done = Rc::new(RefCell::new(Vec::new()));
    let process = bench.world.process_of(NODE);
    for kind in ["write", "read"] {
        let (env, done) = (bench.machine.env(CoreId(0)), Rc::clone(&done));
        env.clone().spawn(async move {
            let mode = if kind == "read" { OpenMode::Read } else { OpenMode::Durable };
            // Opening a file hangs as well, although it only resolves a name.
            let Ok(file) = env.open(&path("a"), mode).await else { return };
            let result = match kind {
                "read" => file.read_at(0, 1).await.map(drop),
                _ => fill(&env, &file, 0, 2).await,
            };
            done.borrow_mut().push((kind, result.is_ok()));
        });
    }
    assert_eq!(bench.world.run_for(LONG), Stop::Quiescent);
    assert_eq!(*done.borrow(), []);
    disk.stall(Stall::Nothing);
    bench.world.run_for(LONG);
    assert_eq!(done.borrow().len(), 2, "both operations completed: {:?}", done.borrow());
    assert_eq!((bench.files().as_str(), bench.world.process_of(NODE)), ("a21", process));
}

#[test]
fn a_flipped_bit_is_visible_and_durable() {
    let bench = Bench::new(None, DiskConfig::default());
    let began = bench.run(async |env: SimEnv| begin(&env, "a").await.map(drop));
    assert!(matches!(began, Ok(Ok(()))), "{began:?}");
    bench.machine.disk().flip_bit(&path("a"), 4097, 3);
    let files = bench.machine.disk().files(Path::new("/d"));
    assert_eq!(files[0].1[4095..4099], [1, 1, 9, 1]);
    bench.machine.crash(Crash::Power);
    assert_eq!(bench.machine.disk().files(Path::new("/d")), files);
}

/// Injects a silent fault into one of three writes to a file with two blocks of ones. Returns the contents
/// and the number of silent faults.
fn with_silent_fault(fault: SilentFault) -> (String, u64) {
    let bench = Bench::new(None, DiskConfig::default());
    let disk = bench.machine.disk().clone();
    let done = bench.run(async move |env: SimEnv| {
        let file = begin(&env, "a").await?;
        disk.fail(Fault::SilentWrite { fault, after: 1 });
        fill(&env, &file, 2, 2).await?;
        fill(&env, &file, 1, 3).await?;
        fill(&env, &file, 0, 4).await
    });
    assert!(matches!(done, Ok(Ok(()))), "every write is acknowledged: {done:?}");
    bench.machine.crash(Crash::Power);
    (bench.files(), bench.machine.disk().silent_faults())
}

#[test]
fn lost_and_misdirected_writes_are_acknowledged() {
    assert_eq!(with_silent_fault(SilentFault::Lost), ("a412".to_string(), 1));
    assert_eq!(
        with_silent_fault(SilentFault::Misdirected(0)),
        ("a413".to_string(), 1),
        "stored in the next block"
    );
    assert_eq!(
        with_silent_fault(SilentFault::Misdirected(1)),
        ("a412".to_string(), 1),
        "stored in the block after that, and then overwritten"
    );
}

#[test]
fn a_lost_write_still_extends_its_file() {
    let bench = Bench::new(None, DiskConfig::default());
    let disk = bench.machine.disk().clone();
    let done = bench.run(async move |env: SimEnv| {
        let file = begin(&env, "a").await?;
        disk.fail(Fault::SilentWrite { fault: SilentFault::Lost, after: 0 });
        fill(&env, &file, 2, 2).await
    });
    assert!(matches!(done, Ok(Ok(()))), "{done:?}");
    assert_eq!(bench.files(), "a11-");
}

#[test]
fn a_deleted_file_is_readable_only_through_open_handles() {
    let bench = Bench::new(None, DiskConfig::default());
    let disk = bench.machine.disk().clone();
    let read = bench.run(async move |env: SimEnv| {
        let file = begin(&env, "a").await?;
        begin(&env, "b").await?;
        disk.lose_file(&path("a"));
        assert_eq!(errno(env.open(&path("a"), OpenMode::Read).await), Some(ENOENT));
        file.read_at(0, 1).await
    });
    assert_eq!(read.map(Result::ok), Ok(Some(vec![1])));
    bench.machine.crash(Crash::Power);
    assert_eq!(bench.files(), "b11");
}

#[test]
fn corrupting_a_sector_changes_all_of_its_bytes() {
    let bench = Bench::new(None, DiskConfig::default());
    let done = bench.run(async move |env: SimEnv| begin(&env, "a").await.map(|_| ()));
    assert!(matches!(done, Ok(Ok(()))), "{done:?}");
    bench.machine.disk().corrupt_sector(&path("a"), 4096 + 700);
    let files = bench.machine.disk().files(Path::new("/d"));
    let corrupted: Vec<usize> = (0..8192).filter(|at| files[0].1[*at] != 1).collect();
    assert_eq!(corrupted, (4096 + 512..4096 + 1024).collect::<Vec<_>>());
}

#[test]
fn reads_end_at_the_end_of_the_file() {
    let bench = Bench::new(None, DiskConfig::default());
    let read = bench.run(async |env: SimEnv| {
        let file = begin(&env, "a").await?;
        let reads =
            [file.read_at(8190, 10).await?, file.read_at(510, 4).await?, file.read_at(9000, 1).await?];
        io::Result::Ok((reads, file.len().await?))
    });
    assert!(
        matches!(read, Ok(Ok((ref reads, 8192))) if *reads == [vec![1; 2], vec![1; 4], vec![]]),
        "{read:?}"
    );
}

#[test]
#[should_panic(expected = "is in flight")]
fn overlapping_writes_in_flight_panic() {
    let bench = Bench::new(None, DiskConfig::default());
    let done = bench.run(async |env: SimEnv| {
        let file = Rc::new(begin(&env, "a").await?);
        let (writer, writing) = (env.clone(), Rc::clone(&file));
        env.spawn(async move { drop(fill(&writer, &writing, 1, 2).await) });
        fill(&env, &file, 1, 3).await
    });
    assert!(done.is_err(), "{done:?}");
}

#[test]
#[should_panic(expected = "dropped in flight")]
fn dropping_a_write_in_flight_panics() {
    let bench = Bench::new(None, DiskConfig::default());
    let done = bench.run(async |env: SimEnv| {
        let file = begin(&env, "a").await?;
        let mut write = Box::pin(fill(&env, &file, 1, 2));
        let first = std::future::poll_fn(|context| Poll::Ready(write.as_mut().poll(context))).await;
        assert!(first.is_pending(), "a write takes time");
        drop(write);
        Ok(())
    });
    let done: Result<io::Result<()>, Stop> = done;
    assert!(done.is_err(), "{done:?}");
}

/// Runs random writes and a power cut. Returns the remaining files and the trace hash.
fn seeded(seed: u64) -> (String, u64) {
    let world = World::new(WorldConfig::seeded(seed));
    let machine = Machine::new(&world, NODE, DiskConfig::default());
    machine.disk().prepare_dir(Path::new("/d"));
    let bench = Bench { world, machine };
    let process = bench.machine.boot();
    for name in ["a", "b", "c"] {
        let env = bench.machine.env(CoreId(0));
        env.clone().spawn(async move {
            let Ok(file) = env.open(&path(name), OpenMode::Create).await else { return };
            for block in 0..20 {
                let byte = u8::try_from(env.random() % 9 + 1).unwrap_or(0);
                let written = fill(&env, &file, block, byte).await;
                assert!(written.is_ok(), "{written:?}");
                env.sleep(Duration::from_micros(env.random() % 300)).await;
            }
        });
    }
    bench.world.run_for(Duration::from_millis(4));
    assert!(bench.world.is_alive(process), "the node is still running");
    bench.machine.crash(Crash::Power);
    (bench.files(), bench.world.trace().hash())
}

#[test]
fn equal_seeds_give_equal_disks_and_traces() {
    let mut hashes = BTreeSet::new();
    for seed in 0..20 {
        let first = seeded(seed);
        assert_eq!(first, seeded(seed), "seed {seed}");
        hashes.insert(first.1);
    }
    assert_eq!(hashes.len(), 20, "seeds differ");
}

#[test]
fn a_bad_block_is_unreadable_until_it_is_rewritten() {
    let bench = Bench::new(None, DiskConfig::default());
    let disk = bench.machine.disk().clone();
    let done = bench.run(|env| async move {
        let file = env.open(&path("a"), OpenMode::CreateDurable).await?;
        for block in 0..3 {
            fill(&env, &file, block, 1).await?;
        }
        disk.mark_block_bad(&path("a"), BLOCK_BYTES as u64 + 7);
        let block = async |number: usize| file.read_at((number * BLOCK_BYTES) as u64, BLOCK_BYTES).await;
        for bad in [block(1).await, block(1).await, file.read_at(0, 3 * BLOCK_BYTES).await] {
            assert_eq!(bad.map_err(|error| error.raw_os_error()), Err(Some(EIO)));
        }
        assert!(block(0).await.is_ok() && block(2).await.is_ok());
        fill(&env, &file, 1, 2).await?;
        assert_eq!(block(1).await?, vec![2; BLOCK_BYTES]);
        io::Result::Ok(())
    });
    assert!(matches!(done, Ok(Ok(()))), "{done:?}");
}

#[test]
fn a_block_stays_bad_if_its_rewrite_is_lost() {
    let kept = exhaust(8, |choices| {
        let bench = Bench::scripted(choices);
        let disk = bench.machine.disk().clone();
        let done = bench.run(|env| async move {
            let file = env.open(&path("a"), OpenMode::Create).await?;
            fill(&env, &file, 0, 1).await?;
            file.sync().await?;
            env.sync_dir(Path::new("/d")).await?;
            disk.mark_block_bad(&path("a"), 0);
            fill(&env, &file, 0, 2).await?;
            assert_eq!(file.read_at(0, BLOCK_BYTES).await?, vec![2; BLOCK_BYTES]);
            io::Result::Ok(())
        });
        assert!(matches!(done, Ok(Ok(()))), "{done:?}");
        bench.machine.crash(Crash::Power);
        let read = bench.machine.disk().read_now(&path("a"), 0, 1);
        assert!(read.as_ref().map_or_else(|error| error.raw_os_error() == Some(EIO), |byte| *byte == [2]));
    });
    assert_eq!(kept, Exhausted::All(2));
}
