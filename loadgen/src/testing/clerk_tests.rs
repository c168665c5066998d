//! Complete runs with `--target clerk`. The tests of all targets are in `engine_tests`.

use distribkv_client::Clerk;

use crate::protocol::status::{ClerkError, ErrorKind};
use crate::report::record::Total;
use crate::testing::engine_tests::{run, tempfile};
use crate::testing::server::{Fault, TestServer};

/// Replays a trace once through the Clerk, with an audit.
async fn replay(server: &TestServer, trace: &str, more: &str) -> Total {
    let trace = tempfile(trace);
    let line = format!("--target clerk --trace {} --trace-once --warmup 0s --audit", trace.display());
    let total = run(server, &format!("{line} --duration 1h {more}")).await.total;
    std::fs::remove_file(trace).expect("the file exists");
    total
}

fn assert_audit_passes(total: &Total) {
    let audit = total.audit.as_ref().expect("--audit was given").json();
    assert_eq!(audit["passed"], true, "{audit}");
}

#[tokio::test]
async fn the_clerk_hides_refusals_and_lost_answers() {
    for fault in [Fault::RefuseEvery(5), Fault::UnknownEvery(5)] {
        for pace in ["--in-flight 16", "--rate 2000"] {
            let server = TestServer::faulty(fault).await;
            let trace = "append a 20\nget a\nappend b 20\n".repeat(50);
            let total = replay(&server, &trace, &format!("--timeout 60s {pace}")).await;
            assert_eq!((total.operations(), total.failures()), (150, 0), "{pace}: {:?}", total.errors);
            assert!(server.calls() > 180, "{pace}: {} calls with the retries", server.calls());
            assert_eq!(server.inspect(|inner| inner.revision), 100, "{pace}: each append is executed once");
            assert_audit_passes(&total);
        }
    }
}

#[tokio::test]
async fn calls_with_many_keys_pass_the_audit() {
    let server = TestServer::faulty(Fault::UnknownEvery(9)).await;
    let trace = "put a 20\nget a\nput b 20\nget b\nget missing\nappend c 20\n".repeat(25);
    let total = replay(&server, &trace, "--batch-size 4 --in-flight 21 --timeout 60s").await;
    assert_eq!((total.operations(), total.failures()), (150, 0), "{:?}", total.errors);
    assert_eq!(server.inspect(|inner| inner.revision), 75, "each write is executed once");
    assert_audit_passes(&total);
}

#[tokio::test]
async fn an_error_of_the_clerk_is_counted_by_its_name() {
    let server = TestServer::start().await;
    let total = replay(&server, &"append a 600000\n".repeat(3), "--in-flight 1 --timeout 60s").await;
    assert_eq!(total.errors, [(ErrorKind::Clerk(ClerkError::ChangeRequest), 2)].into());
    assert_eq!((total.operations(), total.timeouts()), (1, 0));
    assert_audit_passes(&total);
}

#[tokio::test]
async fn a_write_that_is_never_confirmed_times_out() {
    let server = TestServer::faulty(Fault::UnknownEvery(1)).await;
    let line = "--target clerk --rate 100 --duration 50ms --warmup 0s --timeout 300ms";
    let total = run(&server, line).await.total;
    assert_eq!((total.operations(), total.timeouts()), (0, 5), "{:?}", total.errors);
}

#[tokio::test]
async fn each_thread_has_its_own_sessions_and_closes_them() {
    let server = TestServer::start().await;
    let total = run(&server, "--target clerk --load --keys 200 --threads 2 --timeout 60s").await.total;
    assert_eq!((total.operations(), total.failures(), total.unconnected), (200, 0, 0));
    // Two threads write to two shards.
    let closed = server.inspect(|inner| inner.sessions_closed);
    assert!(closed >= 4, "{closed} sessions were closed");
}

#[tokio::test]
async fn a_status_waits_briefly_until_a_node_has_learned_its_instance() {
    // The endpoint gets the first question. The next ones are one check of the advertised address.
    for (last, is_confirmed) in [(4, true), (u64::MAX, false)] {
        let server = TestServer::faulty(Fault::NoInstance { first: 2, last }).await;
        let clerk = Clerk::connect([server.address.replace("127.0.0.1", "localhost")]).expect("an address");
        let nodes = clerk.status().await;
        let answered: Vec<bool> = nodes.iter().map(|node| node.status.is_ok()).collect();
        assert_eq!(answered, [true, is_confirmed], "{nodes:?}");
    }
}
