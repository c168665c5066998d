//! The watch hub alone, in simulated time, over a mock replica.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{CoreId, NodeId, Revision};
use distribkv_base::planted::Planted;
use distribkv_edge::watch::{Body, Create, Hub, Response, WatchId, WatchLimits, WatchStream};
use distribkv_env::Env;
use distribkv_shard::route::call::FailureKind;
use distribkv_state::mvcc::KeyRange;
use futures_lite::future::or;
use sim::disk::DiskConfig;
use sim::env::{Machine, SimEnv};
use sim::executor::{Stop, World, WorldConfig};

mod replica;
mod schedules;

use replica::Replica;

type Stream = WatchStream<SimEnv, Replica>;

#[derive(Clone)]
struct Bench {
    env: SimEnv,
    replica: Replica,
    hub: Hub<SimEnv, Replica>,
}

impl Bench {
    async fn sleep(&self, millis: u64) {
        self.env.sleep(Duration::from_millis(millis)).await;
    }

    async fn next_within(&self, stream: &mut Stream, millis: u64) -> Option<Response> {
        let timeout = async {
            self.sleep(millis).await;
            None
        };
        or(async { Some(next(stream).await) }, timeout).await
    }

    async fn watch(&self, create: Create) -> Stream {
        let mut stream = self.hub.open();
        stream.create(create);
        assert!(matches!(next(&mut stream).await.body, Body::Created));
        stream
    }
}

async fn next(stream: &mut Stream) -> Response {
    stream.next().await.expect("the replica is intact")
}

fn count(response: &Response) -> usize {
    if let Body::Events(events) = &response.body { events.count() } else { 0 }
}

fn key(number: usize) -> Bytes {
    format!("{number:05}").into()
}

fn of_key(number: usize) -> Create {
    Create::of(KeyRange::single(key(number)))
}

/// Runs a test, and checks that the hub then stops its tasks and releases its memory.
fn simulate<T: 'static>(
    seed: u64,
    limits: WatchLimits,
    planted: Planted,
    test: impl AsyncFnOnce(Bench) -> T + 'static,
) -> T {
    let world = World::new(WorldConfig::seeded(seed));
    let machine = Machine::new(&world, NodeId(1), DiskConfig::default());
    let (process, env) = (machine.boot(), machine.env(CoreId(0)));
    let replica = Replica::new(env.clone());
    let hub = Hub::new(env.clone(), replica.clone(), limits, planted);
    let bench = Bench { env, replica, hub: hub.clone() };
    let outcome = world.run(process, Duration::from_secs(400), async move { test(bench).await });
    let value = outcome.expect("the test finishes");
    assert_eq!(world.run_until(world.time() + Duration::from_secs(10), || false), Stop::Quiescent);
    assert_eq!((hub.streams(), hub.watchers(), hub.event_bytes()), (0, 0, 0));
    value
}

#[test]
fn a_stalled_stream_holds_no_events_and_an_idle_one_survives_compaction() {
    simulate(1, WatchLimits::TINY, Planted::NONE, async |bench| {
        let (mut early, mut late) = (bench.watch(of_key(0)).await, bench.watch(of_key(0)).await);
        let (mut reading, mut idle) = (bench.watch(of_key(0)).await, bench.watch(of_key(1)).await);
        for _ in 0..500 {
            assert_eq!(bench.replica.write([key(0)], 100), next(&mut reading).await.revision);
            assert!(bench.hub.event_bytes() <= WatchLimits::TINY.window_bytes_max);
        }
        assert_eq!((bench.hub.slow_watchers(), bench.replica.state.borrow().history_reads), (2, 0));
        for revision in 2..502 {
            assert_eq!(next(&mut early).await.revision, Revision(revision));
        }
        bench.replica.state.borrow_mut().compacted = Revision(501);
        assert!(matches!(next(&mut late).await.body, Body::Compacted(Revision(501))));
        bench.replica.write([key(1)], 1);
        assert_eq!(count(&next(&mut idle).await), 1);
    });
}

#[test]
fn resuming_watchers_share_their_reads() {
    simulate(2, WatchLimits::DEFAULT, Planted::NONE, async |bench| {
        let mut stream = bench.hub.open();
        for number in 0..10_000 {
            bench.replica.write([key(number)], 256);
            stream.create(Create { start: Some(Revision(1 + number as u64 / 2)), ..of_key(number) });
        }
        let mut events = 0;
        while events < 10_000 {
            events += count(&next(&mut stream).await);
        }
        let reads = bench.replica.state.borrow().reads;
        assert!(reads < 100, "{reads} reads for a history of 11 pages");
    });
}

#[test]
fn a_watcher_that_is_created_during_the_read_of_a_large_revision_loses_nothing() {
    // The feed takes 100 reads, and narrows its keys after the first few.
    for reads_before in (0..10).chain([50]).chain(95..100) {
        simulate(reads_before as u64, WatchLimits::TINY, Planted::NONE, async move |bench| {
            let early = [bench.watch(of_key(0)).await, bench.watch(of_key(199)).await];
            let reads = || bench.replica.state.borrow().reads;
            let due = reads() + reads_before;
            let large = bench.replica.write((0..200).map(key), 100);
            let small = bench.replica.write([key(1)], 1);
            while reads() < due {
                bench.env.sleep(Duration::from_micros(10)).await;
            }
            let between = Create::of(KeyRange { key: key(1), end: key(199) });
            let mut late = bench.watch(Create { start: Some(large), ..between }).await;
            for wanted in [(large, 198), (small, 1)] {
                let response = next(&mut late).await;
                assert_eq!((response.revision, count(&response)), wanted, "after {reads_before} reads");
            }
            if reads_before >= 50 {
                assert!(bench.replica.state.borrow().history_reads > 0, "the feed has read unwatched keys");
            }
            for mut stream in early {
                assert_eq!(count(&next(&mut stream).await), 1);
            }
        });
    }
}

#[test]
fn fan_out_is_throttled_under_load_and_a_light_watcher_overtakes_it() {
    simulate(3, WatchLimits::DEFAULT, Planted::NONE, async |bench| {
        let sent = std::rc::Rc::new(std::cell::Cell::new(0));
        for _ in 0..200 {
            let (mut stream, bench, sent) = (bench.watch(of_key(0)).await, bench.clone(), sent.clone());
            bench.env.clone().spawn(async move {
                while let Some(response) = bench.next_within(&mut stream, 2000).await {
                    sent.set(sent.get() + count(&response));
                }
            });
        }
        let mut light = bench.watch(of_key(1)).await;
        for round in 0..100 {
            (0..200).for_each(|_| _ = bench.replica.write([key(0)], 256));
            bench.replica.write([key(1)], 1);
            let pause = bench.env.sleep(Duration::from_millis(10));
            assert!(bench.next_within(&mut light, 20).await.is_some(), "late in round {round}");
            pause.await;
        }
        assert!((100_000..600_000).contains(&sent.get()), "{} events in a second", sent.get());
        bench.sleep(5000).await;
        assert_eq!(sent.get(), 200 * 20_000);
    });
}

#[test]
fn progress_waits_until_a_lagging_replica_has_reached_a_resumed_watcher() {
    simulate(4, WatchLimits::TINY, Planted::NONE, async |bench| {
        bench.replica.state.borrow_mut().is_lagging = true;
        let seen = bench.replica.write([key(0)], 1);
        let resumed = Create { start: Some(seen.next()), wants_progress: true, ..of_key(0) };
        let mut stream = bench.watch(resumed).await;
        stream.request_progress();
        assert!(bench.next_within(&mut stream, 1000).await.is_none());
        bench.replica.state.borrow_mut().applied = seen;
        for watch in [WatchId::NONE, WatchId(0), WatchId(0)] {
            let response = next(&mut stream).await;
            assert!(matches!(response.body, Body::Progress));
            assert_eq!((response.watch, response.revision), (watch, seen));
        }
    });
}

#[test]
fn limits_reject_watchers_and_report_unsent_responses() {
    let limits = WatchLimits { watcher_bytes_max: 1000, event_bytes_max: 50_000, ..WatchLimits::TINY };
    simulate(5, limits, Planted::NONE, async |bench| {
        let mut stream = bench.watch(of_key(0)).await;
        stream.create(of_key(1));
        stream.create(Create::of(KeyRange::single(vec![1; 70_000].into())));
        for cause in ["too many watchers", "64 KiB"] {
            assert!(matches!(next(&mut stream).await.body, Body::Rejected(reason) if reason.contains(cause)));
        }
        bench.replica.write([key(0)], 3 << 20);
        let unsent = next(&mut stream).await;
        bench.replica.write([key(0)], 1);
        next(&mut stream).await;
        assert!(bench.hub.is_short_of_memory());
        drop(unsent);
        assert!(!bench.hub.is_short_of_memory());
    });
}

#[test]
fn a_repair_ends_the_streams() {
    simulate(6, WatchLimits::DEFAULT, Planted::NONE, async |bench| {
        let (old, mut new) = (bench.watch(of_key(0)).await, bench.hub.open());
        bench.replica.state.borrow_mut().is_damaged = true;
        new.create(of_key(0));
        for mut stream in [old, new] {
            assert_eq!(stream.next().await.expect_err("the stream ends").kind, FailureKind::Damaged);
        }
        bench.replica.state.borrow_mut().is_damaged = false;
        let mut stream = bench.watch(of_key(0)).await;
        assert_eq!(bench.replica.write([key(0)], 1), next(&mut stream).await.revision);
    });
}

#[test]
fn too_many_previous_values_cancel_only_the_watchers_that_need_them() {
    let limits = WatchLimits { event_bytes_max: 3000, ..WatchLimits::TINY };
    simulate(1, limits, Planted::NONE, async |bench| {
        bench.replica.write((0..200).map(key), 100);
        let mut plain = bench.watch(Create::of(KeyRange::all())).await;
        let mut large = bench.watch(Create { wants_previous: true, ..Create::of(KeyRange::all()) }).await;
        let mut quiet = bench.watch(Create { wants_previous: true, ..of_key(200) }).await;
        let revision = bench.replica.write((0..200).map(key), 100);
        bench.replica.write([key(200)], 1);
        assert_eq!(count(&next(&mut plain).await), 200);
        assert!(matches!(next(&mut large).await.body, Body::Compacted(at) if at == revision.next()));
        assert_eq!(count(&next(&mut quiet).await), 1);
        let mut resumed = bench.hub.open();
        for create in [Create::of(KeyRange::all()), of_key(200)] {
            resumed.create(Create { wants_previous: true, start: Some(revision), ..create });
        }
        let mut events = 0;
        for _ in 0..4 {
            events += count(&next(&mut resumed).await);
        }
        assert_eq!(events, 1);
    });
}
