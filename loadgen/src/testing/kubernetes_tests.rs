//! Complete runs of `--workload kubernetes` against a server in the same process.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Parser as _;
use serde_json::Value;

use crate::args::{Args, Settings};
use crate::kubernetes::measure;
use crate::run::reach;
use crate::testing::server::{Fault, TestServer};

/// The JSON result of a run, or the message of its error.
async fn outcome(server: &TestServer, line: &str) -> Result<Value, String> {
    let line = format!("loadgen --endpoints {} --target etcd --workload kubernetes {line}", server.address);
    let mut settings = Settings::check(Args::parse_from(line.split_whitespace())).expect("good settings");
    settings.key_time_max = Duration::ZERO;
    let options = settings.kubernetes.as_ref().expect("the workload has options");
    let report = measure(&settings, options).await.map_err(|error| error.message(&settings))?;
    assert!(report.table().contains("own CPU"));
    Ok(report.json(&settings, options))
}

async fn run(server: &TestServer, line: &str) -> Value {
    outcome(server, line).await.expect("the run has a result")
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is not a number"))
}

#[tokio::test]
async fn all_phases_run_in_order_and_every_write_has_its_event() {
    let server = TestServer::start().await;
    let result = run(&server, "--keys 120 --duration 100ms --page-sizes 7,50").await;
    assert_eq!(result["failures"], Value::Array(Vec::new()));
    let phases = result["phases"].as_array().expect("an array");
    let names: Vec<_> = phases.iter().map(|phase| &phase["name"]).collect();
    assert_eq!(names, ["create", "update", "get", "list-7", "list-50", "keys"]);
    let of = |pointer| -> Vec<u64> {
        phases.iter().filter_map(|phase| phase.pointer(pointer)).map(number).collect()
    };
    let (objects, calls, updates) = (of("/objects"), of("/calls/operations"), of("/updates/operations"));
    assert_eq!((objects[0], &objects[3..], &calls[3..]), (120, &[120; 3][..], &[18, 3, 3][..]));
    assert!(updates[3] > 0 && updates[4] > 0, "{updates:?}");
    let writes = [120, calls[1], 0, updates[3], updates[4], 0];
    assert_eq!((of("/watch/events"), of("/watch/events_due")), (writes.to_vec(), writes.to_vec()));
    assert_eq!((of("/conflicts"), of("/errors")), (vec![0; 6], vec![0; 6]));
    assert_eq!(server.inspect(|inner| inner.revision), writes.iter().sum::<u64>());
    let pages = server.inspect(|inner| inner.pages.clone());
    for (list, limit, keys_only) in
        [(&pages[..18], 7, false), (&pages[18..21], 50, false), (&pages[21..], 50, true)]
    {
        assert_eq!(list[0].revision, 0);
        assert!(list[1..].iter().all(|page| page.revision == list[0].served_at), "{list:?}");
        assert!(list.iter().all(|page| (page.limit, page.keys_only) == (limit, keys_only)), "{list:?}");
    }
}

#[tokio::test]
async fn values_differ_and_have_the_incompressible_share() {
    for (percent, expected) in [(0, 0..30), (50, 2040..2080), (100, 4080..4097)] {
        let server = TestServer::start().await;
        run(&server, &format!("--keys 20 --phases create --incompressible-percent {percent}")).await;
        let values: BTreeSet<_> =
            server.inspect(|inner| inner.keys.values().map(|kv| kv.value.clone()).collect());
        assert_eq!(values.len(), 20);
        for value in values {
            // lz4 replaces repeated sequences of at least four bytes.
            let distinct = value.windows(4).collect::<BTreeSet<_>>().len();
            assert!(value.len() == 4096 && expected.contains(&distinct), "{percent} %: {distinct}");
        }
    }
}

#[tokio::test]
async fn a_later_run_learns_the_revisions() {
    let server = TestServer::start().await;
    let message = outcome(&server, "--keys 30 --phases update").await.expect_err("no objects");
    assert!(message.contains("run the phase create first"), "{message}");
    run(&server, "--keys 30 --phases create").await;
    let result =
        run(&server, "--keys 30 --phases update --duration 1ms --updates-per-key 5 --page-sizes 4").await;
    let update = &result["phases"][0];
    assert_eq!((number(&update["objects"]), number(&update["conflicts"])), (150, 0));
    let again = run(&server, "--keys 40 --phases create").await;
    assert_eq!((number(&again["phases"][0]["conflicts"]), server.keys()), (30, 40));
}

#[tokio::test]
async fn the_keys_of_other_programs_get_no_pods_and_no_compaction() {
    for key in ["/a", "/registry/pods/default/web", "/registry/secrets/shop/token", "key-7", "users/1"] {
        let server = TestServer::start().await;
        run(&server, "--keys 120 --phases create --value-size 8").await;
        server.inspect(|inner| _ = inner.put(key.into(), "real".into()));
        let message = outcome(&server, "--keys 130 --phases create").await.expect_err(key);
        assert!(message.contains(&format!("{key:?} is not from loadgen")), "{message}");

        let line = format!("loadgen --endpoints {} --target etcd --compact 5", server.address);
        let settings = Settings::check(Args::parse_from(line.split_whitespace())).expect("good settings");
        assert_eq!(reach(&settings).await.err().map(|error| error.exit_code()), Some(2));
        assert_eq!(server.inspect(|inner| inner.revision), 121);
    }
}

#[tokio::test]
async fn a_rate_limits_the_updates_and_compactions_lag_behind() {
    let server = TestServer::start().await;
    let pace =
        "--rate 200 --duration 1ms --updates-per-key 10 --compact-interval 100ms --report-interval 100ms";
    let result = run(&server, &format!("--keys 10 --phases create,update {pace}")).await;
    let update = &result["phases"][1];
    assert!(update["duration_s"].as_f64() >= Some(0.49), "{update}");
    assert!(update["series"][0]["rate_per_s"].is_number(), "{update}");
    let compactions = server.inspect(|inner| inner.compactions.clone());
    assert!(!compactions.is_empty());
    assert!(
        compactions.windows(2).all(|pair| pair[0].0 < pair[1].0 && pair[1].0 <= pair[0].1),
        "{compactions:?}"
    );
}

#[tokio::test]
async fn refused_creates_and_pages_are_counted_and_retried() {
    let server = TestServer::faulty(Fault::RefuseEvery(5)).await;
    let result = run(&server, "--keys 50 --phases create,keys --page-sizes 5").await;
    for phase in [&result["phases"][0], &result["phases"][1]] {
        assert_eq!(number(&phase["objects"]), 50);
        assert!(number(&phase["calls"]["errors_by_kind"]["UNAVAILABLE (NO_LEADER)"]) >= 2, "{phase}");
    }
    assert!(result["failures"][0].to_string().contains("% of the calls failed"), "{result}");
}

#[tokio::test]
async fn a_stall_times_out_and_ends_the_run() {
    let server = TestServer::faulty(Fault::Stall { at: 10, span: Duration::from_secs(60) }).await;
    let result = run(&server, "--keys 50 --in-flight 2 --timeout 300ms").await;
    let create = &result["phases"][0];
    assert!(number(&create["calls"]["errors_by_kind"]["timeout"]) >= 2, "{create}");
    assert!(create["calls"]["longest_us"].as_f64() >= Some(300_000.0), "{create}");
    assert_eq!(result["failures"][0], "create: no call succeeded for 300ms");
    assert!(result["phases"][1].is_null());
}

#[tokio::test]
async fn a_skipped_event_fails_the_run() {
    let server = TestServer::start().await;
    server.inspect(|inner| inner.watchers.skip_revision = 7);
    let result = run(&server, "--keys 20 --phases create").await;
    assert_eq!(result["failures"], serde_json::json!(["create: 1 watch events were not delivered"]));
}

#[tokio::test]
async fn a_cancelled_watcher_resumes_and_fails_the_run() {
    let server = TestServer::start().await;
    server.inspect(|inner| inner.watchers.cancel_revision = 20);
    let result = run(&server, "--keys 20 --phases create --timeout 1s").await;
    assert_eq!(result["failures"][0], "create: a watcher ended 1 time(s)");
    assert_eq!(server.inspect(|inner| inner.watchers.start_revisions.clone()), [0, 20]);
}
