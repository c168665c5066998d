//! Complete runs against a server in the same process: engines, connections and supervisor.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use clap::Parser as _;
use hdrhistogram::Histogram;

use crate::args::{Args, Settings};
use crate::engine::Engine;
use crate::engine::shared::Shared;
use crate::protocol::routing::Routing;
use crate::protocol::status::ErrorKind;
use crate::report::record::{self, Measurement, SharedRecord};
use crate::run::{RunError, reach, runtime, supervise};
use crate::testing::server::{Fault, TestServer};
use crate::workload::engine_thread::EngineThread;

pub(super) async fn run(server: &TestServer, line: &str) -> Measurement {
    outcome(&server.address, line).await.expect("the server is reachable")
}

/// Runs on a new server, with twice the duration each time, until more than 20 operations complete.
async fn run_enough(line: &str) -> (TestServer, Measurement) {
    for duration in (0..8).map(|doublings| 50 << doublings) {
        let server = TestServer::start().await;
        let measurement = run(&server, &format!("{line} --duration {duration}ms")).await;
        if measurement.total.operations() > 20 {
            return (server, measurement);
        }
    }
    panic!("{line}: too few operations");
}

async fn outcome(address: &str, line: &str) -> Result<Measurement, RunError> {
    supervise(&Arc::new(settings(address, line))).await
}

pub fn settings(address: &str, line: &str) -> Settings {
    let words = ["loadgen", "--endpoints", address].into_iter().chain(line.split_whitespace());
    Settings::check(Args::parse_from(words)).expect("good settings")
}

#[tokio::test]
async fn closed_loop_of_health_checks() {
    let server = TestServer::start().await;
    let measurement =
        run(&server, "--target health --in-flight 8 --duration 300ms --warmup 50ms --threads 2").await;
    assert!(measurement.total.operations() > 100, "{} operations", measurement.total.operations());
    assert_eq!(measurement.total.errors, [].into());
    assert!(measurement.duration_s > 0.29 && measurement.duration_s <= 0.3, "{} s", measurement.duration_s);
    assert!(measurement.total.latency_ns().min() > 1_000);
}

#[tokio::test]
async fn any_route_uses_the_given_endpoints_alone() {
    // The client uses another address than the one in the server's routing table.
    let server = TestServer::start().await;
    let port = server.address.rsplit_once(':').expect("it has a port").1;
    let endpoint = format!("localhost:{port}");
    for (route, expected) in [("any", &endpoint), ("leader", &server.address)] {
        let settings = Arc::new(settings(&endpoint, &format!("--workload put --route {route}")));
        let reached = reach(&settings).await.expect("the server is reachable");
        let addresses: Vec<_> = reached.routing.nodes.iter().map(|node| &node.address).collect();
        assert_eq!(addresses, [expected], "{route}");
    }
    let total = outcome(&endpoint, "--workload put --route any --duration 300ms")
        .await
        .expect("the server is reachable")
        .total;
    assert!(total.operations() > 0 && total.errors.is_empty(), "{:?}", total.errors);
}

/// The first question goes to the endpoint, and later ones also to the advertised address.
#[tokio::test]
async fn a_run_starts_while_the_nodes_learn_their_instance() {
    for target in ["clerk", "kv", "pipeline", "batch"] {
        for (first, last) in [(1, 1), (1, 2), (1, 3), (2, 2), (2, 5), (1, u64::MAX)] {
            let server = TestServer::faulty(Fault::NoInstance { first, last }).await;
            let endpoint = server.address.replace("127.0.0.1", "localhost");
            let line = format!("--target {target} --load --keys 20");
            let case = format!("{target}, no instance in answers {first} to {last}");
            let total = outcome(&endpoint, &line).await.expect(&case).total;
            assert_eq!((server.keys(), total.failures(), total.unconnected), (20, 0, 0), "{case}");
        }
    }
}

#[tokio::test]
async fn an_advertised_node_that_never_learns_the_instance_gets_no_load() {
    let server = TestServer::faulty(Fault::NoInstance { first: 2, last: u64::MAX }).await;
    let result = outcome(&server.address.replace("127.0.0.1", "localhost"), "--load --keys 20").await;
    assert!(matches!(result, Err(RunError::NoConnection)), "{:?}", result.err());
    assert_eq!(server.calls(), 0);
}

#[tokio::test]
async fn calls_wait_if_a_connection_has_no_free_stream() {
    let server = TestServer::start().await;
    let line = "--target health --in-flight 4096 --connections 1 --duration 500ms --warmup 0s";
    let total = run(&server, line).await.total;
    assert_eq!(total.errors, [].into());
    assert!(total.operations() >= 4096, "{} operations", total.operations());
    // Three of four calls wait for a stream, which counts for their latency but not for their service time.
    let (latency_ns, service_ns) = (total.latency_ns().mean(), total.service_ns().mean());
    assert!(latency_ns > service_ns, "{latency_ns} ns, of which {service_ns} ns were service");
}

/// The number of values above `ms` milliseconds.
fn slower(times_ns: &Histogram<u64>, ms: u64) -> u64 {
    times_ns.len() - times_ns.count_between(0, ms * 1_000_000)
}

#[tokio::test]
async fn a_stall_shows_in_the_open_loop() {
    let server = TestServer::faulty(Fault::Stall { at: 100, span: Duration::from_secs(1) }).await;
    let line = "--target health --rate 200 --duration 2s --warmup 0s --in-flight 4 --connections 1";
    let total = run(&server, line).await.total;
    // All scheduled calls were made, although only four could be in flight.
    assert_eq!((total.operations(), total.failures()), (400, 0));
    // 200 calls were scheduled during the stall, 120 of them more than 400 ms before its end.
    let slow = slower(&total.latency_ns(), 400);
    assert!(slow >= 110, "{slow} calls took more than 400 ms");
    // Only the calls that were in flight had a long service time. The waiting time of the others counts only
    // for their latency.
    let served_slowly = slower(&total.service_ns(), 400);
    assert!((1..=4).contains(&served_slowly), "{served_slowly} calls were served in more than 400 ms");
    assert!(total.late >= 150, "{} calls were late", total.late);
    assert!(
        total.late_no_place >= 140,
        "{} of {} exceeded the calls in flight",
        total.late_no_place,
        total.late
    );
}

#[tokio::test]
async fn calls_that_wait_for_a_stream_are_counted_as_late() {
    let server = TestServer::faulty(Fault::Stall { at: 100, span: Duration::from_secs(1) }).await;
    let line = "--target health --rate 2500 --duration 1s --warmup 0s --in-flight 4096 --connections 1";
    let total = run(&server, line).await.total;
    assert_eq!((total.operations(), total.failures()), (2500, 0));
    // 2500 calls are scheduled during the stall, and 1024 of them are in flight.
    let (late, no_stream) = (total.late, total.late_no_stream);
    assert!(no_stream >= 1000 && total.late_no_place == 0, "{no_stream} of {late} found no stream");
}

#[tokio::test]
async fn the_reasons_of_late_calls_are_counted_separately() {
    let server = TestServer::faulty(Fault::Stall { at: 100, span: Duration::from_secs(1) }).await;
    let line = "--target health --rate 2500 --duration 1s --warmup 0s --in-flight 1500 --connections 1";
    let total = run(&server, line).await.total;
    let (no_place, no_stream) = (total.late_no_place, total.late_no_stream);
    assert!(
        no_stream >= 400 && no_place >= 500,
        "{no_stream} without a stream, {no_place} above the calls in flight"
    );
}

#[tokio::test]
async fn a_stall_shows_in_the_service_time_if_calls_can_be_sent() {
    let server = TestServer::faulty(Fault::Stall { at: 100, span: Duration::from_secs(1) }).await;
    let total = run(&server, "--target health --rate 200 --duration 2s --warmup 0s").await.total;
    assert_eq!((total.operations(), total.failures()), (400, 0));
    for (name, times) in [("latency", total.latency_ns()), ("service time", total.service_ns())] {
        let slow = slower(&times, 400);
        assert!(slow >= 110, "{name}: {slow} calls took more than 400 ms");
    }
}

#[tokio::test]
async fn answers_after_the_measured_time_are_no_throughput() {
    for pace in ["--in-flight 8", "--rate 80"] {
        let server = TestServer::faulty(Fault::Stall { at: 1, span: Duration::from_millis(400) }).await;
        let line = format!("--target health --duration 100ms --warmup 0s {pace}");
        let measurement = run(&server, &line).await;
        assert_eq!((measurement.total.operations(), measurement.total.finished), (8, 0), "{pace}");
        assert!(measurement.total.latency_ns().min() > 250_000_000, "{pace}: the waiting time counts");
        assert_eq!((measurement.duration_s, measurement.throughput_per_s()), (0.1, 0.0), "{pace}");
    }
}

#[tokio::test]
async fn a_stall_is_a_single_slow_call_in_a_closed_loop() {
    let server = TestServer::faulty(Fault::Stall { at: 100, span: Duration::from_secs(1) }).await;
    let line = "--target health --duration 2s --warmup 0s --in-flight 1 --connections 1";
    let total = run(&server, line).await.total;
    for (name, times) in [("latency", total.latency_ns()), ("service time", total.service_ns())] {
        assert_eq!(slower(&times, 900), 1, "{name}: a stall of a second is one call");
    }
    assert_eq!((total.late, total.failures()), (0, 0));
}

#[tokio::test]
async fn the_series_holds_every_call() {
    let server = TestServer::start().await;
    let line = "--target health --rate 500 --duration 1500ms --warmup 1s";
    let Measurement { total, series, .. } = run(&server, line).await;
    let points = series.points();
    assert_eq!(points.iter().map(|point| point.operations).sum::<u64>(), 1250);
    assert_eq!(total.operations(), 750);
    assert!(points[0].is_warmup && !points[points.len() - 1].is_warmup, "{} points", points.len());
    assert!(points[0].usage.cpu_ns > 0 && points[0].latency.p50 > 0.0);
}

#[tokio::test]
async fn calls_that_cannot_be_sent_in_time_are_dropped() {
    let server = TestServer::faulty(Fault::Stall { at: 1, span: Duration::from_millis(1500) }).await;
    let line = "--target health --rate 100 --duration 1s --warmup 0s --in-flight 2 --timeout 300ms";
    let total = run(&server, line).await.total;
    assert_eq!(total.operations() + total.failures(), 100, "{:?}", total.errors);
    assert!(total.errors[&ErrorKind::Dropped] > 50, "{:?}", total.errors);
    assert!(total.errors[&ErrorKind::Timeout] >= 2, "{:?}", total.errors);
    assert_eq!((total.timeout_ns.len(), total.error_ns.len()), (total.failures(), 0));
    assert!(total.timeout_ns.min() >= 299_000_000, "{}", total.timeout_ns.min());
}

#[tokio::test]
async fn load_then_get() {
    let server = TestServer::start().await;
    let missing = run(&server, "--workload get --keys 1000 --duration 100ms --warmup 0s").await.total;
    assert!(missing.operations() > 0 && missing.not_found == missing.operations());
    let loaded = run(&server, "--load --keys 1000 --threads 2").await.total;
    assert_eq!((loaded.operations(), loaded.failures(), server.keys()), (1000, 0, 1000));
    let found = run(&server, "--workload get --keys 1000 --duration 100ms --warmup 0s").await.total;
    assert!(found.operations() > 0 && found.not_found == 0, "{} not found", found.not_found);
    let line = "--workload mixed:50 --key-distribution zipfian --keys 1000 --duration 100ms --warmup 0s";
    assert!(run(&server, line).await.total.operations() > 0);
}

#[tokio::test]
async fn a_load_retries_refused_writes() {
    let server = TestServer::faulty(Fault::RefuseEvery(5)).await;
    let total = run(&server, "--load --keys 200 --in-flight 10").await.total;
    assert_eq!((total.operations(), server.keys()), (200, 200));
    assert_eq!(total.errors.len(), 1);
    let (kind, count) = total.errors.first_key_value().expect("one kind");
    assert_eq!(kind.to_string(), "UNAVAILABLE (NO_LEADER)");
    assert!((49..=50).contains(count), "{count} refusals");
}

#[tokio::test]
async fn a_load_ends_with_the_first_key_that_cannot_be_written() {
    let server = TestServer::faulty(Fault::RefuseEvery(1)).await;
    let key_time_max = Duration::from_millis(100);
    let settings = settings(&server.address, "--load --keys 1000000 --in-flight 4 --threads 2");
    let measurement = supervise(&Arc::new(Settings { key_time_max, ..settings })).await;
    let total = measurement.expect("the server is reachable").total;
    assert_eq!(total.operations(), 0);
    assert!(total.errors[&ErrorKind::Unwritten] > 0, "{:?}", total.errors);
}

#[tokio::test]
async fn pipelines_carry_every_workload() {
    let server = TestServer::faulty(Fault::RefuseEvery(7)).await;
    let load = "--target pipeline --load --keys 1000 --threads 2";
    let loaded = run(&server, load).await.total;
    assert_eq!((loaded.operations(), server.keys()), (1000, 1000));
    let kinds: Vec<String> = loaded.errors.keys().map(ToString::to_string).collect();
    assert_eq!(kinds, ["UNAVAILABLE (NO_LEADER)"]);

    let server = TestServer::start().await;
    let line = "--target pipeline --workload mixed:50 --keys 100 --in-flight 50 --duration 200ms --warmup 0s";
    let total = run(&server, line).await.total;
    assert!(total.operations() > 1000 && total.failures() == 0, "{total:?}");
    assert!(total.not_found > 0 && total.not_found < total.operations(), "{} not found", total.not_found);
    let line = "--target pipeline --load --keys 20 --value-size 1000000 --in-flight 8 --connections 1";
    assert_eq!(run(&server, line).await.total.operations(), 20);
    let line = "--target pipeline --workload get --keys 20 --in-flight 4 --duration 300ms --warmup 0s";
    let total = run(&server, line).await.total;
    assert!(total.operations() > 20 && total.failures() == 0, "{:?}", total.errors);
}

#[tokio::test]
async fn the_cpu_usage_of_the_engines_is_measured() {
    let server = TestServer::start().await;
    let line = "--target health --in-flight 8 --duration 300ms --warmup 0s --threads 2";
    let total = run(&server, line).await.total;
    assert_eq!(total.usage.len(), 2);
    for usage in &total.usage {
        assert!(usage.cpu_ns > 0 && usage.operations > 0 && usage.wall_ns >= 200_000_000, "{usage:?}");
    }
}

#[tokio::test]
async fn large_values_are_written_and_read() {
    let server = TestServer::start().await;
    let line = "--load --keys 20 --value-size 1000000 --in-flight 4";
    assert_eq!(run(&server, line).await.total.operations(), 20);
    let line = "--workload get --keys 20 --in-flight 4 --duration 300ms --warmup 0s";
    let total = run(&server, line).await.total;
    assert!(total.operations() > 20 && total.not_found == 0 && total.failures() == 0, "{:?}", total.errors);
    let line = "--workload append --keys 20 --value-size 100000 --duration 100ms --warmup 0s --in-flight 1";
    let total = run(&server, line).await.total;
    let limit = total.errors.keys().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(limit, ["FAILED_PRECONDITION (LIMIT)"]);
}

#[tokio::test]
async fn an_unreachable_server_is_an_error() {
    let started = outcome("127.0.0.1:1", "--target health --duration 100ms").await;
    assert!(matches!(started, Err(RunError::Unreachable(_))));
}

#[tokio::test]
async fn lost_connections_are_counted() {
    let (sender, address) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        runtime().expect("a runtime").block_on(async {
            let server = TestServer::start().await;
            sender.send(server.address.clone()).expect("the test waits for it");
            while server.calls() < 10 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
    });
    let line = "--target health --connections 3 --duration 300ms --warmup 0s --timeout 50ms";
    let total = outcome(&address.await.expect("the server has started"), line)
        .await
        .expect("the server was reachable")
        .total;
    assert_eq!((total.unconnected, total.lost), (0, 3));
}

#[tokio::test]
async fn every_target_runs_its_workloads() {
    let shared =
        ["put", "get", "delete", "mixed:50", "cas", "ycsb-a", "ycsb-b", "ycsb-c", "ycsb-d", "ycsb-f"];
    let with = |more: &[&'static str]| [&shared[..], more].concat();
    let targets = [
        ("kv", with(&["append", "scan", "ycsb-e"])),
        ("pipeline", with(&["append"])),
        ("batch", with(&["append"])),
        ("clerk", with(&["append", "scan", "ycsb-e"])),
        ("etcd", with(&["scan", "ycsb-e"])),
    ];
    for (target, workloads) in targets {
        for workload in workloads {
            let line = format!(
                "--target {target} --workload {workload} --preload --keys 50 --value-size 8..64 \
                 --in-flight 4 --warmup 0s --threads 2"
            );
            let (server, Measurement { total, .. }) = run_enough(&line).await;
            assert_eq!(total.errors, [].into(), "{line}");
            assert!(server.keys() >= 50 || workload == "delete", "{line}: {} keys", server.keys());
            let scans = ["scan", "ycsb-e"].contains(&workload);
            assert_eq!(total.outcomes.rows > 20, scans, "{line}: {:?}", total.outcomes);
            // Loaded keys exist, and so do inserted keys after the answer to their insert.
            assert!(total.not_found == 0 || workload == "delete", "{line}: {}", total.not_found);
        }
    }
}

#[tokio::test]
async fn compare_and_swaps_learn_the_current_revision() {
    for target in ["kv", "pipeline", "batch", "clerk", "etcd"] {
        let line = format!(
            "--target {target} --workload cas --preload --keys 10 --key-distribution sequential \
             --in-flight 1 --warmup 0s"
        );
        let total = run_enough(&line).await.1.total;
        // With one call at a time, the first compare-and-swap of each key fails and returns the revision; all
        // further ones succeed.
        assert_eq!(total.outcomes.conflicts, 10, "{target}: of {}", total.operations());
    }
}

#[tokio::test]
async fn a_read_modify_write_that_cannot_write_fails_once() {
    let server = TestServer::faulty(Fault::RefuseEvery(3)).await;
    let line = "--workload ycsb-f --keys 10 --in-flight 3 --duration 300ms --warmup 0s";
    let total = run(&server, line).await.total;
    assert!(total.operations() > 0 && total.failures() > 0);
    assert_eq!(total.errors.len(), 1, "{:?}", total.errors);
}

#[tokio::test]
async fn read_modify_writes_are_counted_separately() {
    for target in ["kv", "pipeline", "batch", "clerk", "etcd"] {
        let server = TestServer::start().await;
        let line = format!("--target {target} --workload ycsb-f --keys 10 --duration 50ms --warmup 0s");
        let total = run(&server, &line).await.total;
        let names: Vec<_> = total.by_operation().map(|(name, _)| name).collect();
        assert_eq!(names, ["get", "get+put"], "{target}");
    }
}

#[tokio::test]
async fn poisson_arrivals_keep_their_rate() {
    let server = TestServer::start().await;
    let line = "--target health --rate 1000 --arrivals poisson --threads 2 --duration 1s --warmup 0s";
    let total = run(&server, line).await.total;
    // The seed determines the number of calls: 1000 are expected, with a standard deviation of 32.
    assert!((870..1130).contains(&(total.operations() + total.failures())), "{}", total.operations());
}

#[tokio::test]
async fn an_engine_wakes_once_per_batch_of_sends() {
    // No call is answered during the 100 ms in which 1000 calls are scheduled, so only sends can wake the
    // engine.
    let server = TestServer::faulty(Fault::Stall { at: 1, span: Duration::from_millis(300) }).await;
    let line = "--target health --rate 10000 --gather 1ms --duration 100ms --warmup 0s --connections 1";
    let settings = settings(&server.address, line);
    let shared = Arc::new(Shared::new(Routing::any_of(&settings.endpoints)));
    let record = SharedRecord::default();
    let mut engine = Engine::new(&settings, EngineThread::ONLY, Arc::clone(&shared), Arc::clone(&record))
        .expect("a timer");
    poll_fn(|context| engine.poll_connect(context)).await.expect("the engine connects");
    let start_ns = shared.now_ns();
    engine.begin(&settings, start_ns);
    let mut polls = 0;
    let run = poll_fn(|context| {
        polls += u64::from(shared.now_ns() < start_ns + 100_000_000);
        engine.poll_run(context)
    });
    run.await.expect("the run succeeds");
    let total = &record::lock(&record).total;
    assert_eq!((total.operations(), total.failures()), (1000, 0));
    // 100 timer events, each of which may cause two polls, and some frames of the connection itself.
    assert!(polls <= 250, "the engine was polled {polls} times");
}

#[tokio::test]
async fn a_trace_is_replayed_once() {
    let lines: String = (0..500).map(|n| format!("put replayed-{n} {n}\nget replayed-{n}\n")).collect();
    let path = tempfile(&lines);
    let server = TestServer::start().await;
    let line = format!("--trace {} --trace-once --in-flight 1 --connections 1 --warmup 0s", path.display());
    let total = run(&server, &line).await.total;
    std::fs::remove_file(&path).expect("the file exists");
    assert_eq!((total.operations(), total.failures(), total.not_found), (1000, 0, 0));
    assert_eq!(server.keys(), 500);
}

#[tokio::test]
async fn the_schedule_ends_with_the_trace() {
    let trace = tempfile(&"put key 16\n".repeat(100));
    let line = format!("--trace {} --trace-once --rate 1000 --timeout 100ms --warmup 0s", trace.display());
    for at in [10, 100] {
        let server = TestServer::faulty(Fault::Stall { at, span: Duration::from_millis(900) }).await;
        let total = run(&server, &format!("{line} --in-flight 8")).await.total;
        assert_eq!(total.operations() + total.failures(), 100, "{:?}", total.errors);
    }
    std::fs::remove_file(&trace).expect("the file exists");
}

/// Audits runs, with twice the duration each time, until one has a violation or enough operations for every
/// fault to show.
async fn audited(server: &TestServer, line: &str) -> serde_json::Value {
    for duration in (0..8).map(|doublings| 200 << doublings) {
        let line = format!("{line} --audit --in-flight 8 --duration {duration}ms --warmup 0s --threads 2");
        let audit = run(server, &line).await.total.audit.expect("--audit was given").json();
        assert_eq!(audit["unread"], 0, "{line}: {audit}");
        if audit["violations_total"] != 0 || audit["operations"].as_u64() > Some(250) {
            return audit;
        }
    }
    panic!("{line}: too few operations");
}

#[tokio::test]
async fn an_audit_passes_on_a_correct_server() {
    let shared = ["put", "mixed:50", "cas", "ycsb-d", "ycsb-f", "delete --preload"];
    let targets = [
        ("kv", [&shared[..], &["append", "ycsb-e", "put --trace"]].concat()),
        ("pipeline", [&shared[..], &["append"]].concat()),
        ("batch", [&shared[..], &["append", "put --trace"]].concat()),
        ("clerk", [&shared[..], &["append", "put --trace"]].concat()),
        ("etcd", shared.to_vec()),
    ];
    let trace = tempfile("put a 30\nget a\nappend a 20\ndelete b\nappend b 40\nget b\nput c 99\n");
    for (target, workloads) in targets {
        for workload in workloads {
            let server = TestServer::start().await;
            let line = match workload {
                "put --trace" => format!("--target {target} --trace {}", trace.display()),
                workload => format!("--target {target} --workload {workload} --keys 10 --value-size 16..64"),
            };
            let audit = audited(&server, &line).await;
            assert_eq!(audit["passed"], true, "{line}: {audit}");
            assert!(audit["operations"].as_u64() > Some(20), "{line}: {audit}");
            let whole = audit["sampled_percent"].as_f64().expect("a number");
            assert!((99.9..=100.0).contains(&whole) || workload == "ycsb-e", "{line}: {audit}");
        }
    }
    std::fs::remove_file(trace).expect("the file exists");
}

#[tokio::test]
async fn an_audit_fails_on_wrong_answers() {
    let cases = [
        (Fault::StaleEvery(50), "--workload mixed:50 --keys 4", "stale read"),
        (Fault::LoseEvery(100), "--workload mixed:50 --keys 4", "acknowledged write lost"),
        (Fault::DoubleEvery(100), "--workload append --value-size 20 --keys 4", "write executed twice"),
    ];
    for target in ["kv", "pipeline", "batch", "clerk"] {
        for (fault, line, kind) in cases {
            assert_audit_finds(fault, &format!("--target {target} {line}"), kind).await;
        }
    }
}

/// One run must fail and name this kind. A lost write that is overwritten before any read shows only as two
/// writes of one revision. A slow run has few faults, and none of them may change an answer.
async fn assert_audit_finds(fault: Fault, line: &str, kind: &str) {
    for _ in 0..10 {
        let audit = audited(&TestServer::faulty(fault).await, line).await;
        let violations = audit["violations"].as_array().expect("a list");
        assert_eq!(audit["passed"], violations.is_empty(), "{line}: {audit}");
        if violations.iter().any(|one| one["kind"] == kind) {
            return;
        }
    }
    panic!("{line}: no run finds: {kind}");
}

#[tokio::test]
async fn an_audit_passes_with_failed_calls_and_retries() {
    let server = TestServer::faulty(Fault::RefuseEvery(5)).await;
    let audit = audited(&server, "--workload mixed:50 --keys 4").await;
    assert_eq!(audit["passed"], true, "{audit}");
    let server = TestServer::faulty(Fault::Stall { at: 100, span: Duration::from_millis(700) }).await;
    let audit = audited(&server, "--workload mixed:50 --keys 4 --timeout 50ms").await;
    assert_eq!(audit["passed"], true, "{audit}");
    let server = TestServer::faulty(Fault::RefuseEvery(5)).await;
    let load = run(&server, "--load --keys 300 --audit").await.total.audit.expect("--audit was given");
    assert!(load.verdict().is_ok(), "{}", load.text());
    // A write that was refused with error details takes no effect later.
    let audit = audited(&server, "--workload mixed:50 --keys 40 --preload").await;
    assert_eq!((&audit["passed"], &audit["has_strays"]), (&true.into(), &false.into()), "{audit}");
}

/// Creates a new temporary file with this content.
pub(super) fn tempfile(text: &str) -> std::path::PathBuf {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let (process, number) = (std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let path = std::env::temp_dir().join(format!("loadgen-{process}-{number}.trace"));
    std::fs::write(&path, text).expect("the temporary directory is writable");
    path
}
