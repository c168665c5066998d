//! The entries that nodes keep for an archiver that does not read them.

use std::time::Duration;

use distribkv_base::ids::{Index, NodeId};
use distribkv_edge::members::LogArchive;
use distribkv_env::Env;
use distribkv_shard::route::call::{Body, Request};
use distribkv_shard::route::log::{LogAnswer, LogRange, LogRequest};
use distribkv_state::kv::{Command, Previous, Write};
use sim::disk::Crash;
use sim::scenario::{LONG, Scenario};

const HELD: u64 = 2;
/// Four times the simulator's `log_segments_max`.
const SEGMENTS_MAX: u64 = 12;
const PUTS_IN_A_SEGMENT: u64 = 8;

fn holding(planted: Option<&str>) -> Scenario {
    let scenario = Scenario::with_spares(3, 1, planted, |config| {
        (config.snapshot_bytes_max, config.snapshot_keep_entries) = (40_000, 0);
    });
    scenario.cluster.finalize_at_founding();
    scenario.cluster.expect_archivers();
    scenario.cluster.nodes().into_iter().for_each(|node| scenario.cluster.boot(node));
    scenario.wait(|scenario| scenario.leader().is_some());
    scenario.pass(Duration::from_secs(1));
    report(&scenario, HELD);
    scenario
}

fn report(scenario: &Scenario, stored: u64) {
    let (env, store) = scenario.cluster.store(NodeId(1).into()).expect("the node is up");
    let process = scenario.world.process_of(NodeId(1)).expect("the node is up");
    let hold = async move {
        LogArchive { env: &env, store: &store, deadline: env.now() + LONG }.hold("url", &[stored]).await
    };
    assert!(matches!(scenario.world.run(process, LONG, hold), Ok(Ok(_))), "the hold is recorded");
    scenario.pass(Duration::from_secs(3));
}

fn fill_segments(scenario: &Scenario, segments: u64) {
    for _ in 0..segments * PUTS_IN_A_SEGMENT {
        let (key, value) = ("k".into(), vec![7; 12_000].into());
        let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
        let outcome = scenario.call(NodeId(1), Request::Command(Command::Write { id: None, write }), LONG);
        assert!(matches!(outcome, Some(Ok(_))), "{outcome:?}");
    }
    scenario.pass(Duration::from_secs(3));
}

/// The number of nodes that have the first held entry.
fn holders(scenario: &Scenario) -> usize {
    let range = LogRange { first: Index(HELD + 1), last: Index(HELD + 1), offset: 0 };
    let has_entry = |node: &NodeId| {
        let outcome = scenario.call(*node, Request::Log(LogRequest::Entries(*node, range)), LONG);
        matches!(outcome.expect("an answer").expect("an answer").body, Body::Log(LogAnswer::Entries(_)))
    };
    scenario.cluster.nodes().into_iter().filter(has_entry).count()
}

fn most_segments(scenario: &Scenario) -> u64 {
    let reports = scenario.cluster.reports();
    reports.iter().flat_map(|(_, core)| &core.lanes).map(|lane| lane.segments).max().expect("a lane")
}

#[test]
fn every_replica_keeps_held_entries_also_after_a_restart() {
    for (planted, expected) in [(None, 3), (Some("FollowerIgnoresHold"), 1)] {
        let scenario = holding(planted);
        fill_segments(&scenario, SEGMENTS_MAX / 2);
        assert_eq!(holders(&scenario), expected, "{planted:?}");
        if planted.is_some() {
            continue;
        }
        scenario.cluster.nodes().into_iter().for_each(|node| scenario.cluster.crash(node, Crash::Power));
        (1..=3).for_each(|node| scenario.boot(node));
        scenario.wait(|scenario| scenario.leader().is_some());
        fill_segments(&scenario, 2);
        assert_eq!(holders(&scenario), 3, "after the restart");

        report(&scenario, (SEGMENTS_MAX / 2 + 2) * PUTS_IN_A_SEGMENT);
        fill_segments(&scenario, 1);
        assert_eq!(holders(&scenario), 0, "after a report");
    }
}

#[test]
fn a_hold_has_a_limit_of_segments() {
    for planted in [None, Some("HoldUnbounded")] {
        let scenario = holding(planted);
        fill_segments(&scenario, 3 * SEGMENTS_MAX);
        let segments = most_segments(&scenario);
        assert_eq!(segments <= SEGMENTS_MAX + 1, planted.is_none(), "{planted:?}: {segments} segments");
    }
}

#[test]
fn a_hold_ends_an_hour_after_its_report() {
    let scenario = holding(None);
    fill_segments(&scenario, SEGMENTS_MAX / 2);
    for (minutes, expected) in [(59, 3), (2, 0)] {
        for node in scenario.cluster.nodes() {
            scenario.world.jump_clock(node, Duration::from_secs(60 * minutes));
        }
        scenario.pass(Duration::from_secs(3));
        fill_segments(&scenario, 1);
        assert_eq!(holders(&scenario), expected, "after {minutes} further minutes");
    }
}
