//! Many groups on one core, which share its log and its memory.

use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_env::metrics::Metric;
use distribkv_shard::route::call::Request;
use distribkv_state::kv::{Command, Previous, Write};
use sim::disk::{Crash, Latencies};
use sim::scenario::{LONG, Scenario};

use crate::groups::{put, start, succeed, within};

const NODE: NodeId = NodeId(1);
const SHARDS: u32 = 100;
const FULL_BYTES: u64 = 256 << 10;

fn begin(memory_bytes: u64, segment_bytes: u64) -> Scenario {
    let story = Scenario::prepared_with(1, None, |config| {
        config.shards = SHARDS;
        config.snapshot_bytes_max = FULL_BYTES;
        config.memory_bytes = memory_bytes;
        config.segment_bytes = segment_bytes;
        config.scrub_bytes_per_s = 0;
        config.disk.latencies = Latencies::exactly(1000);
    });
    story.boot(NODE.0);
    story
}

fn native_put(key: usize, bytes: usize) -> Request {
    let (key, value) = (key.to_string().into(), vec![7; bytes].into());
    let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
    Request::Command(Command::Write { id: None, write })
}

#[test]
fn a_busy_group_is_not_refused_while_the_others_release_the_log() {
    let story = begin(0, 128 << 10);
    for shard in (0..SHARDS).map(ShardId) {
        succeed(&story, NODE, shard, native_put(0, 10));
    }
    for key in 0..1000 {
        succeed(&story, NODE, ShardId(SHARDS), put(&key.to_string(), 4000));
        story.pass(Duration::from_millis(3));
    }
    let segments = story.cluster.metric(NODE, Metric::LogSegments);
    assert!(segments <= 8, "{segments} of 60 segments are kept");
}

#[test]
fn the_memtables_of_all_groups_stay_within_the_budget() {
    let memory_bytes = 8 * FULL_BYTES;
    let story = begin(memory_bytes, 16 << 20);
    let mut written = 0;
    for key in 0..40 {
        let calls: Vec<_> =
            (0..SHARDS).map(|shard| start(&story, NODE, ShardId(shard), native_put(key, 1000))).collect();
        for call in calls {
            written += u64::from(matches!(within(&story, LONG, call), Some(Ok(_))));
        }
        let bytes = story.cluster.metric(NODE, Metric::MemtableBytes);
        assert!(bytes <= memory_bytes / 2, "{bytes} bytes after {written} puts");
        story.pass(Duration::from_millis(20));
    }
    assert!(written * 1000 > memory_bytes, "only {written} puts succeeded");
    story.cluster.crash(NODE, Crash::Power);
    story.boot(NODE.0);
    assert_eq!(story.cluster.metric(NODE, Metric::Keys), written + 1, "the system group has the instance");
}
