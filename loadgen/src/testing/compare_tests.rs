//! Complete comparisons of servers in the same process.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser as _;
use tokio::sync::watch;

use crate::args::{Args, CompareSettings, Settings};
use crate::compare::{Comparison, Ended, Progress, compare, json, page};
use crate::testing::engine_tests;
use crate::testing::server::{Fault, TestServer};

/// The arguments of a comparison.
struct Setup {
    sides: [Arc<Settings>; 2],
    compare_settings: CompareSettings,
}

/// The settings of both sides, with a minimal pause.
fn sides(one: &str, other: &str, line: &str) -> Setup {
    let words =
        ["loadgen", "--endpoints", one, "--compare", other].into_iter().chain(line.split_whitespace());
    let settings = Settings::check(Args::parse_from(words)).expect("good settings");
    let compare_settings = settings.compare.clone().expect("--compare was given");
    let compare_settings = CompareSettings { pause: Duration::from_millis(1), ..compare_settings };
    Setup { sides: [Arc::new(settings), Arc::clone(&compare_settings.other)], compare_settings }
}

/// Runs a comparison and interrupts it after the step `until`. Returns it with all its steps.
async fn run(
    Setup { sides, compare_settings }: Setup,
    until: Option<Progress>,
) -> (Comparison, Ended, Vec<Progress>) {
    let (stop, stopped) = watch::channel(false);
    let mut steps = Vec::new();
    let mut progress = |_: &Comparison, step: Progress| {
        steps.push(step);
        if until == Some(step) {
            stop.send_replace(true);
        }
    };
    let (comparison, ended) = compare(sides, &compare_settings, stopped, &mut progress).await;
    (comparison, ended, steps)
}

#[tokio::test]
async fn an_unreachable_node_causes_a_warning() {
    let (one, other) = (TestServer::start().await, TestServer::start().await);
    // Nothing listens at port 1.
    let missing = format!("etcd@{},127.0.0.1:1", other.address);
    let line = format!("--workload put --rounds 1 --preload {SHORT}");
    let (comparison, ended, _) = run(sides(&one.address, &missing, &line), None).await;
    assert!(matches!(ended, Ended::Completed), "{ended:?}");
    let warnings = comparison.warnings();
    assert!(warnings.iter().any(|why| why.contains("1 connections could not be made")), "{warnings:?}");
}

const SHORT: &str = "--duration 100ms --warmup 10ms --keys 50 --in-flight 4";

fn runs(side: usize, round: usize) -> Progress {
    Progress::Running { side, round }
}

#[tokio::test]
async fn the_sides_alternate_and_so_does_the_first_one() {
    let [kv, etcd] = [TestServer::start().await, TestServer::start().await];
    let line = format!("{SHORT} --workload mixed:50 --preload --rounds 3 --output json");
    let settings = sides(&kv.address, &format!("etcd@{}", etcd.address), &line);
    let compare_settings = settings.compare_settings.clone();
    let (comparison, ended, steps) = run(settings, None).await;
    assert!(matches!(ended, Ended::Completed), "{ended:?}");
    let round =
        |round: usize, [one, other]: [usize; 2]| [runs(one, round), runs(other, round), Progress::RoundDone];
    let want = [round(1, [0, 1]), round(2, [1, 0]), round(3, [0, 1])].concat();
    assert_eq!(steps, [&[Progress::Reached, Progress::Started], &want[..]].concat());
    // Both were loaded, and each has only its own keys.
    assert_eq!((kv.keys(), etcd.keys()), (50, 50));
    let json = json::of(&comparison, &compare_settings);
    for (side, operations) in [("a", ["get", "put"]), ("b", ["get", "put"])] {
        let side = &json["compare"][side];
        let all = side["runs"].as_array().expect("a list");
        assert_eq!(all.len(), 3);
        for run in all {
            assert_eq!((&run["errors"], &run["not_found"]), (&0.into(), &0.into()), "{run}");
            assert!(run["operations"].as_u64() > Some(0), "{run}");
            assert!(operations.iter().all(|name| run["by_operation"][name].is_object()), "{run}");
        }
    }
    assert_eq!(
        (&json["compare"]["a"]["label"], &json["compare"]["b"]["label"]),
        (&"kv".into(), &"etcd".into())
    );
    assert_eq!(json["compare"]["a"]["server"]["version"], "9.8");
    assert!(json["compare"]["ratios"]["throughput_per_s"]["median"].as_f64() > Some(0.0));
    assert!(page::of(&comparison).contains("kv / etcd"));
}

#[tokio::test]
async fn the_clerk_is_compared_with_batches() {
    let server = TestServer::start().await;
    let line = "--target clerk --batch-size 7 --keys 50 --preload --rate 100 --duration 100ms --warmup 0s \
                --rounds 1 --output json";
    let settings = sides(&server.address, &format!("batch@{}", server.address), line);
    let compare_settings = settings.compare_settings.clone();
    let (comparison, ended, _) = run(settings, None).await;
    assert!(matches!(ended, Ended::Completed), "{ended:?}");
    let json = json::of(&comparison, &compare_settings);
    for (side, label, batch_size) in [("a", "clerk", None), ("b", "batch", Some(7))] {
        let side = &json["compare"][side];
        assert_eq!((&side["label"], side["settings"]["batch_size"].as_u64()), (&label.into(), batch_size));
        assert_eq!((&side["runs"][0]["operations"], &side["runs"][0]["errors"]), (&10.into(), &0.into()));
    }
}

#[tokio::test]
async fn a_store_is_compared_with_health_checks() {
    let server = TestServer::start().await;
    let line = format!("{SHORT} --workload get --preload --rounds 1");
    let settings = sides(&server.address, &format!("health@{}", server.address), &line);
    let (comparison, ended, _) = run(settings, None).await;
    assert!(matches!(ended, Ended::Completed), "{ended:?}");
    let kinds = |side: usize| -> Vec<_> {
        comparison.sides[side].sum.total.by_operation().map(|(name, _)| name).collect()
    };
    assert_eq!((kinds(0), kinds(1)), (vec!["get"], vec!["check"]));
    assert_eq!((comparison.rounds(), comparison.sides[0].sum.total.not_found), (1, 0));
}

#[tokio::test]
async fn an_interruption_keeps_the_completed_rounds() {
    let [one, other] = [TestServer::start().await, TestServer::start().await];
    let settings = || sides(&one.address, &other.address, &format!("{SHORT} --rounds 9"));
    // The second round is interrupted after its first run has started.
    let (comparison, ended, _) = run(settings(), Some(runs(0, 2))).await;
    assert!(matches!(ended, Ended::Interrupted), "{ended:?}");
    assert_eq!((comparison.rounds(), comparison.sides[1].runs.len()), (1, 1));
    assert_eq!(
        comparison.warnings().first().map(String::as_str),
        Some("it ended early: 1 of 9 rounds were made")
    );
    let (comparison, ended, steps) = run(settings(), Some(Progress::Reached)).await;
    assert!(matches!(ended, Ended::Interrupted), "{ended:?}");
    assert_eq!((comparison.rounds(), steps), (0, vec![Progress::Reached, Progress::Started, runs(0, 1)]));
}

#[tokio::test]
async fn the_first_failed_run_ends_the_comparison() {
    let [one, other] = [TestServer::start().await, TestServer::faulty(Fault::RefuseEvery(3)).await];
    let line = format!("{SHORT} --workload put --rounds 3");
    let (comparison, ended, steps) = run(sides(&one.address, &other.address, &line), None).await;
    let Ended::Failed(failed) = ended else { panic!("{ended:?}") };
    assert_eq!((failed.side, failed.round, failed.exit_code()), (1, Some(1), 1));
    let description = failed.description(&comparison);
    assert!(description.contains(&format!("kv {}, round 1: ", other.address)), "{description}");
    assert!(
        description.contains("more than 1 %") && description.contains("UNAVAILABLE (NO_LEADER)"),
        "{description}"
    );
    assert_eq!((comparison.rounds(), steps.len()), (0, 4));
    // If this many errors are allowed, they only cause a warning.
    let line = format!("{line} --errors-max-percent 90");
    let (comparison, ended, _) = run(sides(&one.address, &other.address, &line), None).await;
    assert!(matches!(ended, Ended::Completed), "{ended:?}");
    let warnings = comparison.warnings().join("\n");
    assert!(warnings.contains("calls failed") && warnings.contains("in 3 of 3 rounds"), "{warnings}");
}

#[tokio::test]
async fn an_unreachable_side_fails_the_comparison() {
    let server = TestServer::start().await;
    let settings = sides(&server.address, "health@127.0.0.1:1", SHORT);
    let (comparison, ended, steps) = run(settings, None).await;
    let Ended::Failed(failed) = ended else { panic!("{ended:?}") };
    assert_eq!((failed.side, failed.round, failed.exit_code()), (1, None, 3));
    assert!(failed.description(&comparison).contains("none of 127.0.0.1:1 could be reached"));
    assert!(steps.is_empty());
}

#[tokio::test]
async fn each_run_draws_other_keys() {
    for distribution in ["uniform", "sequential"] {
        let server = TestServer::start().await;
        let line = format!(
            "--target batch --workload get --keys 1000000000 --key-distribution {distribution} --rate 100 \
             --duration 100ms --warmup 0s --rounds 2"
        );
        let (_, ended, _) = run(sides(&server.address, &server.address, &line), None).await;
        assert!(matches!(ended, Ended::Completed), "{ended:?}");
        let keys = server.inspect(|inner| inner.batches.concat());
        assert_eq!((keys.len(), BTreeSet::from_iter(&keys).len()), (40, 40), "{distribution}");
    }
}

#[tokio::test]
async fn an_empty_side_causes_the_warning_about_missing_keys() {
    let [full, empty] = [TestServer::start().await, TestServer::start().await];
    engine_tests::run(&full, "--load --keys 50").await;
    for workload in ["get", "scan"] {
        let line = format!("{SHORT} --workload {workload} --rounds 1");
        let (comparison, ..) = run(sides(&full.address, &empty.address, &line), None).await;
        let warnings =
            Vec::from_iter(comparison.warnings().into_iter().filter(|it| it.contains("--preload")));
        let expected = format!("kv {}, 1 of 1 rounds: 100 % of the calls found no key", empty.address);
        assert!(warnings.len() == 1 && warnings[0].starts_with(&expected), "{workload}: {warnings:?}");
    }
}
