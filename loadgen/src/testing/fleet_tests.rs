//! Complete runs with `--clients`.

use std::time::Duration;

use crate::protocol::status::ErrorKind;
use crate::testing::engine_tests::{run, tempfile};
use crate::testing::server::{ConnectionUse, Fault, TestServer};

/// A measurement of each connection that has carried calls of the load, in ascending order.
fn of_connections(server: &TestServer, measure: fn(&ConnectionUse) -> u64) -> Vec<u64> {
    let mut values: Vec<u64> = server.inspect(|inner| inner.connections.values().map(measure).collect());
    values.sort_unstable();
    values
}

/// A server that answers no call until every client has sent all that it may.
async fn stalling() -> TestServer {
    TestServer::faulty(Fault::Stall { at: 1, span: Duration::from_millis(500) }).await
}

#[tokio::test]
async fn each_client_has_one_call_in_flight_on_its_own_connection() {
    for target in ["kv", "batch", "clerk", "etcd"] {
        let server = stalling().await;
        let line = format!("--target {target} --clients 16 --in-flight 16 --load --keys 300 --timeout 60s");
        let total = run(&server, &line).await.total;
        assert_eq!((total.operations(), total.failures(), total.unconnected), (300, 0, 0), "{target}");
        assert_eq!(of_connections(&server, |it| it.in_flight_max), [1; 16], "{target}");
        assert!(server.inspect(|inner| inner.batches.iter().all(|keys| keys.len() == 1)), "{target}");
    }
}

#[tokio::test]
async fn an_uneven_division_differs_by_one_call() {
    let server = stalling().await;
    run(&server, "--clients 5 --threads 2 --in-flight 13 --load --keys 100 --timeout 60s").await;
    assert_eq!(of_connections(&server, |it| it.in_flight_max), [2, 2, 3, 3, 3]);
}

#[tokio::test]
async fn each_client_has_the_given_connections() {
    let server = TestServer::start().await;
    run(&server, "--clients 3 --connections 2 --in-flight 3 --load --keys 300 --timeout 60s").await;
    assert_eq!(of_connections(&server, |it| it.in_flight_max), [1; 6]);
}

#[tokio::test]
async fn the_clients_share_a_rate_equally() {
    for target in ["health", "pipeline", "clerk"] {
        let server = TestServer::start().await;
        let line = "--clients 6 --threads 4 --rate 600 --duration 200ms --warmup 0s --timeout 60s";
        run(&server, &format!("--target {target} {line}")).await;
        assert_eq!(of_connections(&server, |it| it.calls), [20; 6], "{target}");
    }
}

#[tokio::test]
async fn the_calls_of_a_stalled_client_wait_for_it() {
    let server = TestServer::faulty(Fault::DelayFirst(Duration::from_secs(1))).await;
    let line = "--target health --clients 8 --in-flight 8 --rate 800 --duration 1s --warmup 0s --timeout 60s";
    let total = run(&server, line).await.total;
    // Half of that client's calls are due at least 500 ms before the stall ends.
    let slow = total.latency_ns().count_between(500_000_000, u64::MAX);
    assert!(slow >= 50 && total.late_no_place >= 50, "{slow} slow, {} late", total.late_no_place);
    assert_eq!(of_connections(&server, |it| it.calls), [100; 8]);
}

#[tokio::test]
async fn only_a_stalled_client_drops_its_calls() {
    let server = TestServer::faulty(Fault::DelayFirst(Duration::from_secs(60))).await;
    let line = "--target health --clients 4 --in-flight 4 --rate 200 --duration 200ms --warmup 0s";
    let total = run(&server, &format!("{line} --timeout 2s")).await.total;
    assert_eq!(of_connections(&server, |it| it.calls), [1, 10, 10, 10]);
    assert_eq!(total.errors, [(ErrorKind::Timeout, 1), (ErrorKind::Dropped, 9)].into());
}

#[tokio::test]
async fn each_clerk_has_its_own_session_and_closes_it() {
    let (server, trace) = (TestServer::start().await, tempfile(&"put a 20\n".repeat(40)));
    let line = "--target clerk --clients 8 --in-flight 8 --trace-once --warmup 0s --timeout 60s --trace";
    run(&server, &format!("{line} {}", trace.display())).await;
    std::fs::remove_file(trace).expect("the file exists");
    assert_eq!(server.inspect(|inner| inner.sessions_closed), 8);
}

#[tokio::test]
async fn the_audit_of_a_fleet_finds_only_real_faults() {
    let trace = tempfile(&"put a 20\nget a\nappend b 20\nget b\n".repeat(50));
    for target in ["kv", "pipeline", "batch", "clerk", "clerk --batch-size 3"] {
        for (fault, passes) in [(Fault::UnknownEvery(7), true), (Fault::DoubleEvery(1), false)] {
            let server = TestServer::faulty(fault).await;
            let line =
                "--clients 5 --threads 2 --in-flight 17 --audit --trace-once --warmup 0s --timeout 60s";
            let total =
                run(&server, &format!("--target {target} {line} --trace {}", trace.display())).await.total;
            assert_eq!(total.operations() + total.failures(), 200, "{target}");
            let audit = total.audit.expect("--audit was given").json();
            assert_eq!(audit["passed"], passes, "{target}: {audit}");
        }
    }
    std::fs::remove_file(trace).expect("the file exists");
}

#[tokio::test]
async fn a_preload_gives_every_client_a_call() {
    let server = TestServer::start().await;
    let line = "--clients 70 --preload --keys 200 --workload get --rate 100 --duration 50ms --warmup 0s";
    let total = run(&server, line).await.total;
    assert_eq!((server.keys(), total.operations(), total.not_found, total.unconnected), (200, 5, 0, 0));
}
