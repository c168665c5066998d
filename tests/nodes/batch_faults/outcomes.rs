//! The outcomes of a slow Batch reach its client.

use std::time::Duration;

use distribkv::wire::v1;
use v1::operation::Operation as Op;

use super::{assert_all_ok, fill};
use crate::batch::{batch, run, value_of};
use crate::processes::relay::{Relay, Speed};
use crate::processes::{Cluster, SHARDS, WAIT_MAX, get, key_of, put};

/// A healthy cluster with a round trip of at least 70 ms between its nodes.
async fn distant_nodes() -> Cluster {
    let mut cluster = Cluster::new(3, &["--shards", "1"]);
    for id in 1..=3 {
        Relay::start(&mut cluster, id, Speed::Delayed(Duration::from_millis(35))).await;
    }
    cluster.start_all().await;
    cluster
}

/// One round trip for each key would exceed the deadline, so different keys must not wait for each other.
#[tokio::test]
async fn an_ordered_batch_returns_each_value_that_it_deletes() {
    let cluster = distant_nodes().await;
    for node in &cluster.nodes {
        let keys = Vec::from_iter((0..500).map(|number| format!("{}/{number}", node.id)));
        fill(&cluster, keys.clone(), "value").await;
        let take = |key: String| {
            [Op::Get(get(&key)), Op::Delete(v1::DeleteRequest { key: key.into(), ..Default::default() })]
        };
        let outcomes = run(node, WAIT_MAX, batch(keys.into_iter().flat_map(take))).await;
        assert_all_ok(&outcomes);
        assert!(outcomes.iter().step_by(2).all(|read| value_of(read) == b"value"));
    }
}

/// The chain takes longer than the 2 s after which a node suspects that an answer is lost.
#[tokio::test]
async fn a_long_chain_on_one_key_is_not_abandoned() {
    let cluster = distant_nodes().await;
    let chain_through = async |id: u32| {
        let key = format!("chain/{id}");
        let pair = |number: u8| [Op::Put(put(&key, [number])), Op::Get(get(&key))];
        let outcomes = run(cluster.node(id), WAIT_MAX, batch((0..32).flat_map(pair))).await;
        assert_all_ok(&outcomes);
        for (number, pair) in (0..).zip(outcomes.chunks(2)) {
            assert_eq!(value_of(&pair[1]), [number]);
        }
    };
    tokio::join!(chain_through(1), chain_through(2), chain_through(3));
}

/// grpcio rounds the timeout in its header up by as much as 3 %, but cancels the call at the exact time.
#[tokio::test]
async fn the_outcomes_reach_a_client_that_overstates_its_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(9);
    let mut cluster = Cluster::new(3, &[]);
    cluster.start_all().await;
    fill(&cluster, ["key".to_owned()], "value").await;
    cluster.wait_until_converged().await;
    // A put that was sent to a leader waits until the deadline. One without a leader would fail earlier.
    let puts = (0..SHARDS).map(|shard| Op::Put(put(&key_of(shard, "lost/"), "value")));
    for other in [2, 3] {
        cluster.node(other).process().signal("STOP");
    }
    let stale = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get("key") };
    let request = batch([Op::Get(stale)].into_iter().chain(puts));
    let outcomes = tokio::time::timeout(TIMEOUT, run(cluster.node(1), TIMEOUT * 103 / 100, request)).await;
    let outcomes = outcomes.expect("the answer arrives before the client cancels the call");
    assert_eq!(value_of(&outcomes[0]), b"value");
    assert!(outcomes[1..].iter().all(Result::is_err), "{outcomes:?}");
}
