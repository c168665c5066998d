//! A client meets nodes of another cluster at the addresses that it has discovered.

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_client::{Config, Kind, Route, Spec};
use distribkv_state::kv::Write;
use sim::clerk::{Payload, SimClerk};
use sim::disk::Crash;
use sim::scenario::Scenario;
use sim::strangers::{Connections, ENDPOINT, Tally};
use sim::strays::{Past, Strays};

const SEEDS: std::ops::Range<u64> = 0..4;

/// A client writes while strays come and go. In some visits its endpoint is down.
fn visits(seed: u64, planted: Option<&str>) -> Tally {
    let scenario = Scenario::with_spares(3, 1, planted, |_| {});
    let Scenario { world, cluster } = &scenario;
    let mut strays = Strays::found(world, cluster, Past::default());
    cluster.nodes().into_iter().for_each(|node| cluster.boot(node));
    let has_instance =
        |node| cluster.runner_at(node, 0).is_some_and(|(runner, ..)| runner.instance().is_some());
    scenario.wait(|_| cluster.nodes().into_iter().all(has_instance));

    let (tally, process, handle) = (Rc::default(), world.start(NodeId(1000)), world.handle());
    let connections = Connections::new(cluster, strays.cluster(), world.random(2 * seed), Rc::clone(&tally));
    let mut clerk = SimClerk::discovering(&handle, cluster, process, Config::default(), connections);
    world.spawn(process, async move {
        loop {
            let payload =
                Payload::Write(Write::Append { key: "k".into(), value: "v".into(), if_mod_revision: None });
            let timeout = Duration::from_millis(300);
            drop(
                clerk.call(Spec { kind: Kind::Write, route: Route::Key("k".into()), payload, timeout }).await,
            );
            handle.sleep(process, Duration::from_millis(50)).await;
        }
    });
    let mut random = world.random(2 * seed + 1);
    for _ in 0..5 {
        scenario.pass(Duration::from_secs(2));
        for node in [&[2][..], &[3], &[2, 3]][random.index(3)] {
            strays.start_in_place(NodeId(*node));
        }
        if random.index(2) == 0 {
            cluster.crash(ENDPOINT, Crash::Process);
        }
        scenario.pass(Duration::from_millis(random.between(500, 1500)));
        strays.leave();
        if !cluster.is_running(ENDPOINT) {
            cluster.boot(ENDPOINT);
        }
    }
    tally.take()
}

#[test]
fn a_stranger_at_a_discovered_address_gets_no_request() {
    for seed in SEEDS {
        let tally = visits(seed, None);
        assert!(
            tally.to_strangers == 0 && tally.to_members > 0 && tally.withheld > 0,
            "seed {seed}: {tally:?}"
        );
    }
}

#[test]
fn a_clerk_that_checks_after_sending_is_detected() {
    assert!(SEEDS.into_iter().any(|seed| visits(seed, Some("ClerkChecksAfterSending")).to_strangers > 0));
}
