//! Long reads of the etcd keyspace: their pins, the limits of pins, and their order under overload.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use distribkv_base::ids::{Index, NodeId};
use distribkv_env::Env;
use distribkv_env::metrics::Metric;
use distribkv_shard::route::call::{self, Failure, FailureKind};
use distribkv_shard::route::etcd::{After, Body, Request};
use distribkv_state::mvcc::{Command, KeyRange, LeaseId, Op, Put, Query, Range, Sort, SortTarget, Txn};
use sim::executor::WorldHandle;
use sim::marks::Mark;
use sim::random::Random;
use sim::scenario::{LONG, Scenario};
use sim::storage::{Checked, Driver, ETCD, EtcdClient, PinnedReader, ReaderKind, ReaderStep, key};

const NODE: NodeId = NodeId(1);
/// Long enough for the jobs that are due to end.
const SETTLE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy)]
struct Sizes {
    keys: u64,
    value_bytes: u64,
    memtable_bytes: u64,
    cache_bytes: u64,
}

/// Without a cache, every read needs its files.
const TINY: Sizes = Sizes { keys: 60, value_bytes: 200, memtable_bytes: 2000, cache_bytes: 1 };

/// One node with keys.
struct Story {
    driver: Driver,
    etcd: EtcdClient,
    random: Random,
    sizes: Sizes,
    readers: Vec<PinnedReader>,
}

impl Story {
    fn begin(sizes: Sizes, planted: Option<&str>) -> Checked<Self> {
        let mut driver = Driver::start(Scenario::prepared_with(1, planted, |config| {
            (config.snapshot_bytes_max, config.snapshot_keep_entries) = (sizes.memtable_bytes, 0);
            (config.block_cache_bytes, config.scrub_bytes_per_s) = (sizes.cache_bytes, 0);
            // Rare ticks make an idle hour cheap.
            config.election = Duration::from_secs(2);
        }))?;
        driver.converge()?;
        let mut story =
            Self { driver, etcd: EtcdClient::default(), random: Random::new(1), sizes, readers: Vec::new() };
        story.write(0..sizes.keys)?;
        story.driver.pass(SETTLE)?;
        Ok(story)
    }

    fn write(&mut self, numbers: impl Iterator<Item = u64>) -> Checked {
        for number in numbers {
            let value = (0..self.sizes.value_bytes).map(|_| self.random.draw() as u8).collect();
            self.etcd.put(&mut self.driver, key(number), value)?;
        }
        Ok(())
    }

    /// Starts a reader of each kind, and removes their history from the node's current files.
    fn overtake_readers(&mut self) -> Checked {
        for kind in ReaderKind::ALL {
            let reader = PinnedReader::begin(kind, NODE, &self.etcd, &mut self.driver)?;
            self.readers.push(reader.expect("the node answers"));
        }
        let before = self.driver.cluster().marks().counts();
        for _ in 0..3 {
            // A third of each value file stays alive, so it needs a collection.
            self.write((0..self.sizes.keys).filter(|number| !number.is_multiple_of(3)))?;
            self.etcd.compact(&mut self.driver)?;
        }
        self.driver.wait("a full merge and a collection", 2 * LONG, |driver| {
            let has_grown = |mark| driver.cluster().marks().count(mark) > before.of(mark);
            has_grown(Mark::FullMerge) && has_grown(Mark::Collection)
        })?;
        self.driver.pass(SETTLE)
    }

    fn assert_readers_end(&mut self, wanted: ReaderStep) -> Checked {
        for reader in &mut self.readers {
            assert_eq!(reader.finish(&self.etcd, &mut self.driver)?, wanted, "{:?}", reader.kind);
        }
        Ok(())
    }

    fn has_pinned_files(&self) -> bool {
        self.driver.metric(NODE, Metric::PinnedBytes) > 0
    }

    fn wait_for_release(&mut self) -> Checked {
        self.driver.wait("the release of the views", SETTLE, |it| it.metric(NODE, Metric::PinnedBytes) == 0)
    }

    /// Sets the free space to a percentage of the watermark.
    fn leave_free(&self, percent: u64) {
        let (runner, ..) = self.driver.cluster().runner_at(NODE, 0).expect("the node runs");
        let disk = self.driver.cluster().machine(NODE).disk();
        let capacity = disk.bytes_used_and_cached().0 + runner.disk_watermark() * percent / 100;
        disk.configure(|disk| disk.capacity_bytes = capacity);
    }

    fn end(mut self) -> Checked {
        assert!(self.etcd.read_all(&mut self.driver, NODE)?);
        self.driver.verify_data_dirs()
    }
}

#[test]
fn pins_outlast_compactions_merges_and_collections() -> Checked {
    let mut story = Story::begin(TINY, None)?;
    story.overtake_readers()?;
    story.assert_readers_end(ReaderStep::Complete)?;
    assert!(story.has_pinned_files());
    story.readers.clear();
    story.wait_for_release()?;
    story.end()
}

#[test]
#[cfg(debug_assertions)]
fn each_kind_of_reader_detects_dropped_history() -> Checked {
    for (at, kind) in ReaderKind::ALL.into_iter().enumerate() {
        let mut story = Story::begin(TINY, Some("PinnedHistoryDropped"))?;
        story.overtake_readers()?;
        let reading =
            std::panic::AssertUnwindSafe(|| story.readers[at].finish(&story.etcd, &mut story.driver));
        assert!(!matches!(std::panic::catch_unwind(reading), Ok(Ok(ReaderStep::Complete))), "{kind:?}");
    }
    Ok(())
}

#[test]
fn a_view_is_released_after_an_hour() -> Checked {
    let mut story = Story::begin(TINY, None)?;
    story.overtake_readers()?;
    story.driver.scenario.pass(Duration::from_secs(3500));
    assert!(story.has_pinned_files());
    story.driver.scenario.pass(Duration::from_secs(200));
    story.assert_readers_end(ReaderStep::Compacted)?;
    story.end()
}

#[test]
fn a_full_disk_releases_the_views_and_deletes_free_it() -> Checked {
    let mut story =
        Story::begin(Sizes { keys: 400, value_bytes: 4000, memtable_bytes: 64 << 10, ..TINY }, None)?;
    story.overtake_readers()?;
    assert!(story.has_pinned_files());
    story.leave_free(50);
    story.wait_for_release()?;
    story.assert_readers_end(ReaderStep::Compacted)?;

    // Another program takes the space that the views, the log and the merges return.
    for _ in 0..10 {
        story.leave_free(90);
        story.driver.pass(Duration::from_millis(500))?;
    }
    let put = Put { key: key(0), value: Some("v".into()), lease: Some(LeaseId::NONE), wants_previous: false };
    let request = call::Request::Ordered(Box::new(Request::Change(Command::Put(put))));
    let refused = story.driver.call(NODE, ETCD, request)?;
    assert!(matches!(refused, Some(Err(Failure { kind: FailureKind::DiskFull { .. }, .. }))), "{refused:?}");

    // A new reader cannot keep the deleted values either.
    let reader = PinnedReader::begin(ReaderKind::Snapshot, NODE, &story.etcd, &mut story.driver)?;
    story.readers = vec![reader.expect("reads are served")];
    story.etcd.delete_all(&mut story.driver)?;
    story.driver.pass(LONG)?;
    story.write(0..1)?;
    story.assert_readers_end(ReaderStep::Compacted)?;
    story.end()
}

/// A read that takes more than ten steps with 400 keys.
fn long_read() -> call::Request {
    let sort = Sort { target: SortTarget::Version, is_descending: false };
    let scan = Op::Range(Range { keys: KeyRange::all(), limit: 1, sort, ..Range::default() });
    let query = Query::Txn { txn: Txn { then: vec![scan; 100], ..Txn::default() }, bytes_max: 1 << 20 };
    call::Request::Ordered(Box::new(Request::Read { query, after: After::Applied(Index(0)) }))
}

#[test]
fn of_equal_long_reads_the_oldest_are_answered_first() -> Checked {
    const READS: usize = 12;
    let story = Story::begin(
        Sizes { keys: 400, value_bytes: 8, memtable_bytes: 1 << 20, cache_bytes: 1 << 20 },
        None,
    )?;
    let (runner, env, process) = story.driver.cluster().runner_at(NODE, 0).expect("the node runs");
    let world = WorldHandle::clone(&story.driver.scenario.world);
    let reading = async move {
        // All reads arrive in one turn, as they do when the turns of an overloaded node are long.
        let start = |number| (number, Box::pin(runner.call(ETCD, long_read(), env.now() + LONG)));
        let mut reads: Vec<_> = (0..READS).map(start).collect();
        let (began, mut answers) = (world.polls(NODE), Vec::new());
        poll_fn(|context| {
            reads.retain_mut(|(number, read)| {
                let Poll::Ready(outcome) = read.as_mut().poll(context) else { return true };
                let body = outcome.expect("the read is answered").body;
                assert!(
                    matches!(&body, call::Body::Ordered(it) if matches!(**it, Body::Read(Ok(_)))),
                    "{body:?}"
                );
                answers.push((*number, world.polls(NODE) - began));
                false
            });
            if reads.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        answers
    };
    let answers = story.driver.scenario.world.run(process, LONG, reading).expect("the reads end");
    let (order, polls): (Vec<_>, Vec<_>) = answers.into_iter().unzip();
    assert!(order.starts_with(&[0, 1, 2, 3, 4, 5]), "{order:?}");
    // With equal shares, all reads end at about the same time.
    assert!(polls[0] < polls[READS - 1] / 4 && polls[3] < polls[READS - 1] / 2, "{polls:?}");
    Ok(())
}
