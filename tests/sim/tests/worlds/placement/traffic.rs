//! The messages of the busiest node as a cluster grows. src/README.md has the printed table.

use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_cluster::members::placement::{PlacementChange, Replicas};
use distribkv_shard::route::call::Request;
use distribkv_state::kv::{Command, Previous, Write};
use futures_lite::future::{block_on, poll_once};
use sim::scenario::{LONG, Scenario};

const SHARDS: u32 = 48;
const SECONDS: u32 = 4;
/// The puts of 256 bytes that each shard gets in a second. They are too few to share a message.
const PUTS: u32 = 20;
const ZONES: [&str; 3] = ["a", "b", "c"];

/// The most messages and the most bytes that a node sends and receives in a second.
fn measure(story: &Scenario, is_busy: bool) -> (u64, u64) {
    story.cluster.take_traffic();
    let mut answers = Vec::new();
    for _ in 0..SECONDS * PUTS {
        for shard in (0..if is_busy { SHARDS } else { 0 }).map(ShardId) {
            let (key, value) = ("key".into(), vec![b'v'; 256].into());
            let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
            let request = Request::Command(Command::Write { id: None, write });
            answers.push(story.cluster.call(story.holders(shard)[0].into(), shard, request, LONG));
        }
        story.pass(Duration::from_secs(1) / PUTS);
    }
    let (messages, bytes): (Vec<_>, Vec<_>) = story.cluster.take_traffic().into_values().unzip();
    assert!(answers.into_iter().all(|answer| matches!(block_on(poll_once(answer)), Some(Some(Ok(_))))));
    let busiest = |counts: Vec<u64>| counts.into_iter().max().unwrap_or(0) / u64::from(SECONDS);
    (busiest(messages), busiest(bytes))
}

#[test]
#[ignore = "simulates 16 members with 48 shards"]
fn the_busiest_node_has_less_traffic_with_more_members() {
    let story = Scenario::with_spares(3, 13, None, |config| {
        (config.shards, config.election, config.segment_bytes) = (SHARDS, Duration::from_secs(1), 4 << 20);
    });
    story.found_in(&ZONES);
    story.place(PlacementChange::to(Replicas::Three));
    println!("|members|idle: messages|bytes|busy: messages|bytes|");
    let busy_bytes = [3, 9, 16].map(|members| {
        for number in story.cluster.nodes().len()..members {
            story.add_member(ZONES[number % 3]);
        }
        story.place(PlacementChange::Resume);
        story.pass(LONG * 2);
        story.settle();
        let (idle, busy) = (measure(&story, false), measure(&story, true));
        println!("|{members}|{}|{}|{}|{}|", idle.0, idle.1, busy.0, busy.1);
        busy.1
    });
    assert!(busy_bytes[1] * 2 < busy_bytes[0] && busy_bytes[2] < busy_bytes[1], "{busy_bytes:?}");
}
