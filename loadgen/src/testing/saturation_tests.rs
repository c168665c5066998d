//! Complete searches for the highest rate, against a server in the same process.

use std::sync::Arc;
use std::time::Duration;

use clap::Parser as _;
use tokio::sync::watch;

use crate::args::{Args, FindMax, Settings};
use crate::saturation::{Ended, Findings, Kind, Progress, find, page, report};
use crate::testing::server::{Fault, TestServer};

const SHORT: &str = "--duration 60ms --warmup 10ms --keys 50";

/// The arguments of a search.
struct Setup {
    settings: Arc<Settings>,
    find_max: FindMax,
}

fn settings(server: &TestServer, line: &str) -> Setup {
    let words = ["loadgen", "--endpoints", &server.address];
    let words = words.into_iter().chain(SHORT.split_whitespace()).chain(line.split_whitespace());
    let settings = Settings::check(Args::parse_from(words)).expect("good settings");
    let find_max = settings.find_max.clone().expect("--find-max was given");
    Setup { settings: Arc::new(settings), find_max: FindMax { pause: Duration::from_millis(1), ..find_max } }
}

/// Runs a search and interrupts it after `trials_max` trials.
async fn search(Setup { settings, find_max }: Setup, trials_max: usize) -> (Findings, Ended) {
    let (stop, stopped) = watch::channel(false);
    let mut trials = 0;
    let mut progress = |step: Progress<'_>| {
        trials += usize::from(matches!(step, Progress::TrialDone(_)));
        if trials == trials_max {
            stop.send_replace(true);
        }
    };
    find(&settings, &find_max, stopped, &mut progress).await
}

#[tokio::test]
async fn the_search_reports_that_no_rate_holds() {
    let server = TestServer::start().await;
    let (findings, ended) = search(settings(&server, "--find-max max<1us --preload"), usize::MAX).await;
    assert!(matches!(ended, Ended::Completed), "{ended:?}");
    assert_eq!((findings.confirmed_rate, server.keys()), (None, 50));
    assert_eq!((findings.trials[0].kind, findings.trials[0].rate), (Kind::Ceiling, None));
    let probes = &findings.trials[1..];
    // Every rate is tried twice, and each is half of the one before.
    assert!(probes.len() >= 4 && probes.len().is_multiple_of(2), "{}", probes.len());
    assert!(probes.iter().all(|trial| trial.verdict.as_ref().is_err_and(|why| why.contains("max is"))));
    assert_eq!((probes[0].rate, probes[1].rate), (probes[1].rate, probes[0].rate));
    assert_eq!(probes[2].rate, probes[0].rate.map(|rate| rate / 2));
    let (json, page) = (report::json(&findings), page::of(&findings));
    assert_eq!(json["find_max"]["rate_per_s"], serde_json::Value::Null);
    assert_eq!(json["find_max"]["trials"].as_array().map(Vec::len), Some(findings.trials.len()));
    assert_eq!(
        (&json["find_max"]["trials"][0]["holds"], &json["find_max"]["trials"][1]["holds"]),
        (&serde_json::Value::Null, &false.into())
    );
    assert!(report::table(&findings).starts_with("no rate was found that holds max<1us; "));
    assert!(page.contains("Latency by rate") && page.contains("max&lt;1us") && !page.contains("NaN"));
}

#[tokio::test]
async fn a_rate_that_holds_is_confirmed() {
    let server = TestServer::start().await;
    // Only the number of calls in flight limits the rate, so the search ends at that limit or at the
    // machine's. Whatever rate it finds must have been confirmed. The short timeout drops calls that cannot
    // be sent.
    let line = "--find-max p50<=1m --errors-max-percent 100 --in-flight 2 --timeout 20ms";
    let (findings, ended) = search(settings(&server, line), usize::MAX).await;
    assert!(matches!(ended, Ended::Completed), "{ended:?}");
    let last = findings.trials.last().expect("at least one trial");
    if let Some(found) = findings.confirmed_rate {
        assert_eq!((last.kind, last.rate, last.verdict.is_ok()), (Kind::Confirm, Some(found), true));
        assert!(report::table(&findings).starts_with(&format!("{found} op/s holds p50<=1m")));
        assert!(page::of(&findings).contains("the trial that confirmed it"));
        assert_eq!(report::json(&findings)["find_max"]["rate_per_s"], found);
    } else {
        assert!(last.verdict.is_err());
    }
}

#[tokio::test]
async fn failed_calls_exceed_every_limit() {
    let server = TestServer::faulty(Fault::RefuseEvery(3)).await;
    let line = "--find-max p90<1m --errors-max-percent 50";
    let (findings, ended) = search(settings(&server, line), 2).await;
    assert!(matches!(ended, Ended::Interrupted), "{ended:?}");
    assert_eq!((findings.trials.len(), findings.confirmed_rate), (2, None));
    let why = findings.trials[1].verdict.as_ref().expect_err("a third of the calls failed");
    assert!(why.contains("calls failed"), "{why}");
    assert_eq!(
        report::json(&findings)["find_max"]["trials"][1]["latency_us"]["p90"],
        serde_json::Value::Null
    );
}

#[tokio::test]
async fn an_unreachable_server_fails_the_search() {
    let server = TestServer::start().await;
    let Setup { settings, find_max } = settings(&server, "--find-max p99<5ms");
    let nowhere = Settings { endpoints: vec!["127.0.0.1:1".into()], ..(*settings).clone() };
    let (findings, ended) = search(Setup { settings: Arc::new(nowhere), find_max }, usize::MAX).await;
    let Ended::Failed(error) = ended else { panic!("{ended:?}") };
    assert_eq!((error.exit_code(), findings.trials.len()), (3, 0));
}

#[tokio::test]
async fn trials_draw_other_keys_and_missing_ones_are_reported() {
    let server = TestServer::start().await;
    let (findings, _) = search(settings(&server, "--find-max p99<1m --workload scan --seed 7"), 2).await;
    let json = report::json(&findings);
    for text in [page::of(&findings), json["find_max"]["warnings"].to_string()] {
        assert_eq!(text.matches("100 % of the calls found no key").count(), 1);
    }
    assert_eq!(json["run"]["settings"]["seed"], 8);
}
