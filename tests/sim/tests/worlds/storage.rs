//! Sorted runs and value files in whole clusters: planted bugs, transfers, damage and throttling.

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_env::metrics::Metric;
use distribkv_shard::route::{call, etcd};
use distribkv_state::engine::table::{Footer, PAGE_BYTES};
use distribkv_state::mvcc::{Command, LeaseId, Put};
use sim::cluster::ClusterConfig;
use sim::disk::{Crash, Latencies, Stall};
use sim::random::Random;
use sim::run::Options;
use sim::scenario::{LONG, Scenario};
use sim::storage::{self, Checked, Driver, ETCD, EtcdClient, FileKind, key, table_files, value};

/// Long enough for the jobs that are due to end.
const SETTLE: Duration = Duration::from_secs(3);

#[test]
fn a_seed_repeats_its_trace() {
    let hash = || storage::run(2, &Options::default()).expect("the seed passes").trace_hash;
    assert_eq!(hash(), hash());
}

/// As in `planted`, each search starts at a recorded seed and continues with the next ones.
#[test]
#[cfg(debug_assertions)]
fn seeds_detect_the_planted_bugs() {
    const TRIES: u64 = 150;
    const PLANTED: [(&str, u64); 9] = [
        ("NeededTombstoneDropped", 1),
        ("UnflushedCompactionUsed", 1),
        ("MarksAppliedToNewerFile", 1),
        ("WindowValueCollected", 1),
        ("FileNamedBeforeDurable", 1),
        ("RunsInWrongOrder", 2),
        ("CachedValueKeptAfterInstall", 5),
        ("FilesOfTwoNodesMixed", 1),
        ("PinnedHistoryDropped", 2),
    ];
    for (name, first) in PLANTED {
        let mut options = Options::default();
        sim::plant(&mut options, name).expect("the bug is known");
        let failure = |seed| {
            let outcome = std::panic::catch_unwind(|| storage::run(seed, &options).err());
            outcome.unwrap_or_else(|_| Some("an assertion failed".to_owned()))
        };
        let found = (first..first + TRIES).find_map(|seed| failure(seed).map(|how| (seed, how)));
        let Some((seed, how)) = found else { panic!("{name} is not detected from seed {first} on") };
        println!("{name}: seed {seed}: {}", how.lines().next().unwrap_or_default());
        let clean = storage::run(seed, &Options::default());
        assert!(clean.is_ok(), "seed {seed} fails even without {name}: {:?}", clean.err());
    }
}

/// Three nodes that flush after 2 kB, keep no log below a flush, and have neither cache nor scrub.
fn prepared(planted: Option<&str>, change: impl FnOnce(&mut ClusterConfig)) -> Scenario {
    Scenario::prepared_with(3, planted, |config| {
        (config.snapshot_bytes_max, config.snapshot_keep_entries) = (2000, 0);
        (config.block_cache_bytes, config.scrub_bytes_per_s) = (1, 0);
        change(config);
    })
}

/// A cluster whose etcd keyspace has 60 keys.
struct Story {
    driver: Driver,
    etcd: EtcdClient,
    random: Random,
    leader: NodeId,
    follower: NodeId,
}

impl Story {
    fn begin(scenario: Scenario) -> Checked<Self> {
        let mut driver = Driver::start(scenario)?;
        // Leaderships may still move after the first elections.
        driver.pass(SETTLE)?;
        driver.converge()?;
        let leader = driver.replica(NodeId(1), ETCD).and_then(|it| it.leader).expect("a leader is known");
        let [follower, _] = driver.scenario.others(leader);
        let mut story =
            Self { driver, etcd: EtcdClient::default(), random: Random::new(1), leader, follower };
        story.overwrite()?;
        story.driver.pass(SETTLE)?;
        Ok(story)
    }

    fn overwrite(&mut self) -> Checked {
        for number in 0..60 {
            self.etcd.put(&mut self.driver, key(number), value(&mut self.random, 200))?;
        }
        self.etcd.compact(&mut self.driver)
    }

    /// Restarts the follower, with a slow disk, when it needs a snapshot. Returns when the transfer has
    /// begun.
    fn begin_transfer(&mut self) -> Checked {
        self.driver.cluster().crash(self.follower, Crash::Power);
        self.driver.pass(Duration::from_secs(1))?;
        self.overwrite()?;
        self.driver.pass(SETTLE)?;
        self.set_follower_latency(20_000);
        self.driver.cluster().boot(self.follower);
        self.driver.scenario.wait(|_| self.fetched_bytes().is_some());
        Ok(())
    }

    fn set_follower_latency(&self, us: u64) {
        let disk = self.driver.cluster().machine(self.follower).disk();
        disk.configure(|disk| disk.latencies = Latencies::exactly(us));
    }

    /// The bytes that the follower has of the snapshot that it fetches, and the size of that snapshot.
    fn fetched_bytes(&self) -> Option<(u64, u64)> {
        self.driver.replica(self.follower, ETCD)?.fetch.map(|fetch| (fetch.bytes_done, fetch.bytes_total))
    }

    fn follower_serves(&mut self) -> Checked<bool> {
        self.etcd.read_all(&mut self.driver, self.follower)
    }

    /// Checks that the follower has all keys, and that all data directories are intact.
    fn end(mut self) -> Checked {
        self.driver.converge()?;
        assert!(self.follower_serves()?);
        self.driver.verify_data_dirs()
    }

    /// The number of writes that the leader delays, of ten bursts in two seconds.
    fn throttled_of_bursts(&mut self) -> Checked<u64> {
        let before = self.driver.metric(self.leader, Metric::WritesThrottled);
        for _ in 0..10 {
            for number in 0..8 {
                let (value, lease) = (Some(value(&mut self.random, 100)), Some(LeaseId::NONE));
                let put = Command::Put(Put { key: key(number), value, lease, wants_previous: false });
                let request = call::Request::Ordered(Box::new(etcd::Request::Change(put)));
                drop(self.driver.cluster().call(self.leader.into(), ETCD, request, LONG));
            }
            self.driver.pass(Duration::from_millis(200))?;
        }
        Ok(self.driver.metric(self.leader, Metric::WritesThrottled) - before)
    }
}

/// The failed fetches of a follower, if merges replace most files of the leader during the transfer.
fn failed_fetches_during_merges(planted: Option<&str>) -> Checked<u64> {
    let mut story = Story::begin(prepared(planted, |_| {}))?;
    story.begin_transfer()?;
    let cluster = story.driver.cluster().clone();
    cluster.machine(story.follower).disk().stall(Stall::Writes);
    let (served, disk) = (table_files(&cluster, story.leader), cluster.machine(story.leader).disk());
    story.overwrite()?;
    story.driver.wait("the removal of most served files", LONG, |_| {
        served.iter().filter(|file| disk.contents(&file.path).is_none()).count() > served.len() / 2
    })?;
    cluster.machine(story.follower).disk().heal();
    story.set_follower_latency(100);
    story.driver.converge()?;
    assert!(story.driver.metric(story.follower, Metric::TableFetches) > 0);
    let failed = story.driver.metric(story.follower, Metric::TableFetchFailures);
    story.end().map(|()| failed)
}

#[test]
fn merges_do_not_disturb_a_transfer() {
    assert_eq!(failed_fetches_during_merges(None), Ok(0));
}

#[test]
#[cfg(debug_assertions)]
fn a_served_file_that_is_not_pinned_is_detected() -> Checked {
    assert!(failed_fetches_during_merges(Some("ServedFileNotPinned"))? > 0);
    Ok(())
}

/// The sizes of the follower's part files that end with a footer.
fn complete_parts(story: &Story) -> Vec<u64> {
    let cluster = story.driver.cluster();
    let files =
        cluster.machine(story.follower).disk().files(&cluster.data_dir(story.follower).join("lane-0"));
    let complete = files.into_iter().filter(|(name, _)| name.ends_with(".part")).filter_map(|(_, bytes)| {
        let page = bytes[bytes.len().checked_sub(PAGE_BYTES)?..].to_vec();
        Footer::decode(&page.into(), bytes.len() as u64).ok()
    });
    complete.map(|footer| footer.file_length).collect()
}

#[test]
fn an_interrupted_transfer_does_not_fetch_its_complete_files_again() -> Checked {
    let mut story = Story::begin(prepared(None, |_| {}))?;
    story.begin_transfer()?;
    story.driver.scenario.wait(|_| story.fetched_bytes().is_some_and(|(done, total)| done > total / 2));
    story.driver.cluster().crash(story.follower, Crash::Process);
    story.driver.pass(Duration::from_millis(100))?;
    let kept = complete_parts(&story);
    story.driver.cluster().boot(story.follower);
    story.driver.scenario.wait(|_| story.fetched_bytes().is_some());
    let (resumed_at, total) = story.fetched_bytes().expect("the transfer runs");
    // The last eighth counts after the verification.
    let kept_bytes = kept.iter().sum::<u64>() / 8 * 7;
    assert!(kept.len() >= 2 && (kept_bytes..total).contains(&resumed_at), "{resumed_at} of {kept:?}");
    // Every received part counts, so a file that arrives again would exceed the total.
    let (world, mut received) = (&story.driver.scenario.world, 0);
    world.run_until(world.time() + LONG, || story.fetched_bytes().map(|(done, _)| received = done).is_none());
    assert_eq!(received, total);
    story.set_follower_latency(100);
    story.end()
}

#[test]
fn a_flipped_bit_in_a_value_file_is_never_served_and_is_repaired() -> Checked {
    for has_scrub in [false, true] {
        let mut story = Story::begin(prepared(None, |config| {
            (config.scrub_bytes_per_s, config.scrub_interval_s) = (if has_scrub { 4 << 20 } else { 0 }, 1);
        }))?;
        let (cluster, follower) = (story.driver.cluster().clone(), story.follower);
        let mut files = table_files(&cluster, follower).into_iter();
        let file = files.find(|file| matches!(&file.kind, FileKind::Values { ids, .. } if ids.start == 0));
        // The first record follows the header page.
        let path = file.expect("the first values are in a value file").path;
        cluster.machine(follower).disk().flip_bit(&path, PAGE_BYTES as u64 + 80, 3);
        story.driver.corrupted = Some(follower);
        story.driver.pass(SETTLE)?;
        assert_eq!(story.driver.metric(follower, Metric::DamagesFound), u64::from(has_scrub));
        // The client fails on a wrong value. The node may refuse the read, or answer it after the repair.
        story.follower_serves()?;
        story
            .driver
            .wait("the repair", LONG, |driver| driver.metric(follower, Metric::DamagesRepaired) == 1)?;
        story.driver.pass(SETTLE)?;
        assert!(cluster.machine(follower).disk().contents(&path).is_none());
        story.end()?;
    }
    Ok(())
}

#[test]
fn a_slow_follower_throttles_writers_until_it_is_stopped() -> Checked {
    let mut story = Story::begin(prepared(None, |config| {
        (config.snapshot_bytes_max, config.snapshot_keep_entries) = (4000, 10_000);
    }))?;
    assert_eq!(story.throttled_of_bursts()?, 0);
    story.set_follower_latency(300_000);
    story.throttled_of_bursts()?;
    assert!(story.throttled_of_bursts()? > 0);
    story.driver.cluster().crash(story.follower, Crash::Process);
    // The rate rises in steps.
    story.throttled_of_bursts()?;
    story.throttled_of_bursts()?;
    let revision = |story: &Story| story.driver.metric(story.leader, Metric::Revision);
    let before = revision(&story);
    assert_eq!(story.throttled_of_bursts()?, 0);
    assert!(revision(&story) > before);
    Ok(())
}
