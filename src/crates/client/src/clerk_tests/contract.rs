//! The cases that the Clerks of all languages pass.

use std::time::Duration;

use distribkv_base::slot::slot_of;
use prost::Message as _;
use serde_json::{Value, json};

use super::{Twist, address, connect, finalized, seen, start_node, twist};
use crate::clerk::Clerk;
use crate::error::ErrorKind;
use crate::message::{Action, Event, Kind, Request, Route, Spec};
use crate::policy::{Config, Policy};
use crate::status::{Verdict, judge};
use crate::wire::{ttl_ms, v1};

pub(crate) fn cases(list: &str) -> Vec<Value> {
    let all: Value = serde_json::from_str(include_str!("../../proto/clerk-cases.json")).expect("it is JSON");
    all[list].as_array().filter(|cases| !cases.is_empty()).expect("a list of cases").clone()
}

fn from_hex(text: &Value) -> Option<Vec<u8>> {
    let text = text.as_str()?;
    Some(
        (0..text.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&text[at..at + 2], 16).expect("hex"))
            .collect(),
    )
}

async fn check_status(case: Value) {
    let code = case["code"].as_i64().expect("a number") as i32;
    let status = from_hex(&case["trailer"]).map_or(Twist::Proxy(code), |bytes| Twist::Trailer(code, bytes));
    let (node, clerk) = finalized().await;
    twist(&node, "Append", status.clone());
    let result = clerk.append("k", "v").await;
    let next = match (seen(&node, "Append"), seen(&node, "Open"), result.is_ok()) {
        (1, 1, false) => "fail",
        (2, 1, true) => "retry",
        (2, 2, true) => "new_session",
        other => panic!("{case}: {other:?}"),
    };
    assert_eq!(case["next"], next, "{case}");

    // No pause fits into this timeout, so the call ends with its status.
    let mut options = crate::Options::default();
    options.policy.backoff.first = 4 * options.timeout;
    options.policy.backoff.most = 4 * options.timeout;
    let clerk = Clerk::connect_with([address(&node)], options).expect("an endpoint");
    twist(&node, "Append", status.clone());
    twist(&node, "Append", status);
    let kind = clerk.append("k", "v").await.expect_err("each attempt fails").kind();
    let expected = case["error"].as_str().expect("a name").replace('_', "");
    assert_eq!(format!("{kind:?}").to_lowercase(), expected, "{case}");
}

#[tokio::test]
async fn statuses() {
    tokio::task::JoinSet::from_iter(cases("statuses").into_iter().map(check_status)).join_all().await;
}

#[tokio::test]
async fn a_method_that_a_proxy_lacks_is_named() {
    for method in ["Shards", "Open", "ShardBatch"] {
        let node = start_node().await;
        twist(&node, method, Twist::Proxy(12));
        let error = connect(&[&address(&node)]).increment("k", 1).await.expect_err("it is not served");
        let text = error.to_string();
        assert_eq!(error.kind(), ErrorKind::NotFinalized, "{text}");
        assert!(text.contains(&format!(".{method}; a proxy")) && !text.contains("finaliz"), "{text}");
    }
}

#[tokio::test]
async fn a_server_that_is_no_node_fails_only_its_attempt() {
    let node = start_node().await;
    twist(&node, "Identify", Twist::Proxy(12));
    twist(&node, "Get", Twist::Proxy(12));
    connect(&[&address(&node)]).get("k").await.expect("the second attempt succeeds");
}

#[tokio::test]
async fn endpoints() {
    for case in cases("endpoints") {
        let clerk = Clerk::connect(case["text"].as_str()).ok();
        assert_eq!(json!(clerk.as_ref().map(Clerk::endpoints)), case["addresses"], "{case}");
        assert_eq!(clerk.is_some_and(|it| it.channels.security.has_tls()), case["tls"], "{case}");
    }
}

#[test]
fn slots() {
    for case in cases("slots") {
        assert_eq!(slot_of(&from_hex(&case["key"]).expect("a key")).0, case["slot"], "{case}");
    }
}

#[test]
fn times() {
    const ACCEPTED_BY_NODES: std::ops::RangeInclusive<u64> = 1..=3_155_760_000_000;
    for case in cases("times") {
        // A `Duration` cannot be negative.
        let Some(micros) = case["microseconds"].as_u64() else { continue };
        let sent = ttl_ms(Duration::from_micros(micros));
        assert_eq!(ACCEPTED_BY_NODES.contains(&sent).then_some(sent), case["ttl_ms"].as_u64(), "{case}");
    }
}

#[test]
fn pauses() {
    const HOUR: Duration = Duration::from_secs(3600);
    for case in cases("pauses") {
        let config = Config { attempt_timeout: HOUR, ..Config::default() };
        let backoff = config.backoff.first;
        let mut policy = Policy::<(), ()>::new(config, &["n:1".to_owned()]);
        policy.start(
            Duration::ZERO,
            0,
            Spec { kind: Kind::Read, route: Route::Anywhere, payload: (), timeout: HOUR },
        );
        let retry_after_ms = case["retry_after_ms"].as_u64().expect("a number");
        let trailer = v1::Error { retry_after_ms, ..Default::default() }.encode_to_vec();
        while let Some(action) = policy.next_action() {
            if let Action::Send { attempt, request: Request::Call { .. }, .. } = action
                && let Verdict::Refused(refusal) = judge(8, "", Some(&trailer))
            {
                policy.event(Duration::ZERO, 0, Event::Refused { attempt, refusal });
            }
        }
        let expected = Duration::from_millis(case["pause_ms"].as_u64().expect("a number"));
        assert_eq!(policy.wake_at().map(|at| at.max(backoff)), Some(expected.max(backoff)), "{case}");
    }
}
