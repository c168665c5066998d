//! A node whose heap is almost full serves large values, but caches none. Unread answers may pin the values
//! that a new one would evict, so the heap would grow by up to the size of the cache.

use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_base::node_memory::HeapPressure;
use distribkv_env::metrics::Metric;
use distribkv_shard::route::call::Request;
use distribkv_state::kv::{Command, Previous, Write};
use sim::scenario::{LONG, Scenario, replica};

const NODE: NodeId = NodeId(1);
const VALUE_BYTES: usize = 20_000;

#[test]
fn the_cache_takes_no_value_while_the_heap_is_full() {
    let story = &Scenario::prepared_with(1, None, |config| {
        (config.memory_bytes, config.block_cache_bytes) = (256 << 20, 1 << 20);
    });
    story.boot(NODE.0);
    story.wait(|story| story.leader().is_some());
    story.cluster.set_pressure(NODE, HeapPressure::Full);

    let value = vec![7; VALUE_BYTES].into();
    let write = Write::Put { key: "k".into(), value, if_mod_revision: None, return_previous: Previous::Omit };
    let outcome = story.call(NODE, Request::Command(Command::Write { id: None, write }), LONG);
    assert!(matches!(outcome, Some(Ok(_))), "{outcome:?}");
    // Reports lag behind the replicas.
    story.pass(Duration::from_secs(1));
    let written = replica(story, NODE).expect("it runs").last_index;
    story.wait(|story| replica(story, NODE).is_some_and(|it| it.snapshot_index >= written));

    let loads_of_two_reads = || {
        let before = story.cluster.metric(NODE, Metric::ValueCacheMisses);
        for _ in 0..2 {
            assert_eq!(story.value(NODE).map(|value| value.len()), Some(VALUE_BYTES));
        }
        story.cluster.metric(NODE, Metric::ValueCacheMisses) - before
    };
    assert_eq!(loads_of_two_reads(), 2);
    assert_eq!(story.cluster.metric(NODE, Metric::ValueCacheBytes), 0);
    story.cluster.set_pressure(NODE, HeapPressure::Normal);
    assert_eq!(loads_of_two_reads(), 1);
}
