//! Complete runs with `--target batch`. The tests of all targets are in `engine_tests`.

use std::sync::Arc;
use std::time::Duration;

use crate::args::Settings;
use crate::report::Report;
use crate::run::supervise;
use crate::testing::engine_tests::{run, settings, tempfile};
use crate::testing::server::{Fault, TestServer, shard_of};
use crate::workload::keys::format_key;

#[tokio::test]
async fn the_ready_operations_of_a_shard_share_a_call() {
    for more in ["", "--connections 3", "--route any"] {
        let server = TestServer::start().await;
        // All operations are ready in the first turn.
        let line = format!("--target batch --load --keys 500 --in-flight 500 --batch-size 40 {more}");
        let total = run(&server, &line).await.total;
        assert_eq!((total.operations(), total.failures(), server.keys()), (500, 0, 500), "{line}");
        let mut sizes = [Vec::new(), Vec::new()];
        for keys in server.inspect(|inner| inner.batches.clone()) {
            let shards: Vec<_> = keys.iter().map(|key| shard_of(key) as usize).collect();
            assert!(shards.iter().all(|shard| *shard == shards[0]), "{line}: {keys:?}");
            sizes[shards[0]].push(keys.len());
        }
        for mut sizes in sizes {
            sizes.sort_unstable();
            assert!(sizes[0] <= 40 && sizes[1..].iter().all(|size| *size == 40), "{line}: {sizes:?}");
        }
    }
}

#[tokio::test]
async fn requests_and_answers_fit_into_a_message() {
    let server = TestServer::start().await;
    let line = "--target batch --load --keys 20 --value-size 1000000 --timeout 60s";
    let total = run(&server, line).await.total;
    assert_eq!((total.operations(), total.failures()), (20, 0));
    // The put tells the run how large the values are.
    let get = format!("get {}\n", format_key(1).escape_ascii());
    let trace = tempfile(&format!("put other 1000000\n{}", get.repeat(10)));
    let line = format!("--target batch --trace {} --trace-once --warmup 0s --timeout 60s", trace.display());
    let total = run(&server, &line).await.total;
    std::fs::remove_file(&trace).expect("the file exists");
    assert_eq!((total.operations(), total.failures(), total.not_found), (11, 0, 0));
}

#[tokio::test]
async fn a_refused_operation_fails_alone() {
    let server = TestServer::faulty(Fault::RefuseEvery(7)).await;
    let total = run(&server, "--target batch --load --keys 600 --in-flight 200").await.total;
    assert_eq!((total.operations(), server.keys()), (600, 600));
    let errors: Vec<_> = total.errors.iter().map(|(kind, count)| (kind.to_string(), *count)).collect();
    // The 699th operation is the 600th that is not refused.
    assert_eq!(errors, [("UNAVAILABLE (NO_LEADER)".to_owned(), 99)]);
}

#[tokio::test]
async fn the_operations_of_an_unanswered_call_time_out() {
    let server = TestServer::faulty(Fault::Stall { at: 1, span: Duration::from_secs(3600) }).await;
    let line = "--target batch --rate 1000 --duration 50ms --warmup 0s --timeout 500ms";
    let total = run(&server, line).await.total;
    assert_eq!((total.operations(), total.timeouts()), (0, 50), "{:?}", total.errors);
}

#[tokio::test]
async fn a_server_without_batch_is_named_as_the_cause() {
    const HINT: &str = "--target batch needs distribKV 0.4.0";
    let server = TestServer::faulty(Fault::NoBatch).await;
    let line = "--target batch --audit --keys 10 --rate 500 --duration 100ms --warmup 0s";
    let (settings, measurement) = (settings(&server.address, line), run(&server, line).await);
    let report = Report { settings: &settings, measurement: &measurement };
    assert!(report.notes().contains(HINT), "{}", report.notes());
    assert_eq!(report.verdict(), Err("no measured operation succeeded".into()));
    let audit = measurement.total.audit.as_ref().expect("--audit was given").verdict();
    assert!(audit.as_ref().is_err_and(|why| why.contains("has a known outcome")), "{audit:?}");

    let settings = Arc::new(Settings { preload: true, key_time_max: Duration::from_millis(50), ..settings });
    let message = supervise(&settings).await.expect_err("nothing is written").message(&settings);
    assert!(message.contains(HINT), "{message}");
}
