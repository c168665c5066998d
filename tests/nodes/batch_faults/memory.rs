//! Reads of large values that are not cached stay within the memory of the node.

use distribkv::client::{Clerk, Config, Error};
use distribkv::wire::etcdserverpb as pb;
use distribkv::wire::v1::{self, Reason};
use v1::operation::Operation as Op;

use super::{assert_all_ok, concurrently, connect, put_all};
use crate::batch::{batch, run, value_of};
use crate::footprint::status_of;
use crate::processes::stored::noise;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, WAIT_MAX, etcd, get, within};

const MEMORY_MIB: u64 = 256;
const KEYS: usize = 600;
const VALUE_BYTES: usize = 500_000;
const TAGS: usize = 6;

/// The keys sort by their numbers, and neighbours have different tags.
fn key(number: usize) -> String {
    format!("{number:03}{{{}}}", number % TAGS)
}

/// A restarted node whose tables are larger than its memory, and a Clerk for it.
async fn cold_node() -> (Cluster, Clerk) {
    let mut cluster = Cluster::new(1, &["--memory-bytes", &format!("{MEMORY_MIB}MiB")]);
    cluster.start_all().await;
    let writer = connect(cluster.address(1), Config::default());
    for first in (0..KEYS).step_by(TAGS) {
        put_all(&writer, (first..first + TAGS).map(key), &noise(first, VALUE_BYTES)).await;
    }
    writer.close().await;
    let flush = within(WAIT_MAX, v1::SnapshotRequest::default());
    cluster.node(1).maintenance().snapshot(flush).await.expect("the tables are written");
    cluster.kill(1);
    cluster.start_all().await;
    assert_within_memory(&cluster, "the start");
    let clerk = connect(cluster.address(1), Config::default());
    (cluster, clerk)
}

/// The pages of files do not count, because the kernel can evict them.
fn assert_within_memory(cluster: &Cluster, what: &str) {
    let process = cluster.node(1).process().id();
    let peak = status_of(process, "VmHWM:").saturating_sub(status_of(process, "RssFile:")) >> 10;
    println!("peak after {what}: {peak} MiB");
    assert!(peak < MEMORY_MIB, "{what} took {peak} MiB of a node with {MEMORY_MIB} MiB");
}

/// Reads consecutive keys of one tag in a Txn.
async fn read_in_txn(clerk: Clerk, first: usize, count: usize) -> Result<(), Error> {
    let gets = (first..).step_by(TAGS).take(count).map(|number| Op::Get(get(&key(number))));
    let answer = clerk.txn(v1::TxnRequest { then: batch(gets).operations, ..Default::default() }).await?;
    assert_eq!(answer.results.len(), count);
    Ok(())
}

#[tokio::test]
async fn one_batch_of_gets_stays_within_the_memory() {
    let (cluster, _) = cold_node().await;
    let gets = batch((0..KEYS).map(|number| Op::Get(get(&key(number)))));
    let outcomes = run(cluster.node(1), WAIT_MAX, gets).await;
    assert_within_memory(&cluster, "the Batch");
    assert!(outcomes.iter().any(Result::is_ok), "no get succeeded: {:?}", outcomes[0]);
    for outcome in &outcomes {
        match outcome {
            Ok(_) => assert_eq!(value_of(outcome).len(), VALUE_BYTES),
            Err(error) => assert_eq!(error.reason(), Reason::Overloaded, "{error:?}"),
        }
    }
}

#[tokio::test]
async fn concurrent_gets_stay_within_the_memory() {
    let (cluster, clerk) = cold_node().await;
    // A Clerk combines the most gets when it has the routing table, and has seen only short answers.
    clerk.put("short", "").await.expect("the call succeeds");
    let read = |clerk: Clerk, number| async move {
        let kv = clerk.get(key(number)).await?.kv;
        assert_eq!(kv.map(|kv| kv.value.len()), Some(VALUE_BYTES));
        Ok::<_, Error>(())
    };
    let results = concurrently((0..KEYS).map(|number| read(clerk.clone(), number))).await;
    assert_within_memory(&cluster, "the gets");
    assert_all_ok(&results);
}

#[tokio::test]
async fn concurrent_txns_stay_within_the_memory() {
    const GETS: usize = 4;
    let (cluster, clerk) = cold_node().await;
    let firsts = (0..KEYS).filter(|number| number % (GETS * TAGS) < TAGS);
    let results = concurrently(firsts.map(|first| read_in_txn(clerk.clone(), first, GETS))).await;
    assert_within_memory(&cluster, "the Txns");
    assert_all_ok(&results);
}

#[tokio::test]
async fn txns_with_oversized_answers_stay_within_the_memory() {
    let (cluster, clerk) = cold_node().await;
    let results = concurrently((0..TAGS).map(|first| read_in_txn(clerk.clone(), first, KEYS / TAGS))).await;
    assert_within_memory(&cluster, "the Txns");
    assert!(results.iter().all(|it| matches!(it, Err(Error::ChangeRequest { .. }))), "{results:?}");
}

#[tokio::test]
async fn concurrent_scans_stay_within_the_memory() {
    let (cluster, clerk) = cold_node().await;
    let read = |clerk: Clerk, first| async move {
        let request = v1::ScanRequest { start: key(first).into(), limit: 1, ..Default::default() };
        let kvs = clerk.scan(request).next().await?.expect("the range has keys");
        assert_eq!(kvs[0].key, key(first));
        Ok::<_, Error>(())
    };
    let results = concurrently((0..KEYS).step_by(4).map(|first| read(clerk.clone(), first))).await;
    assert_within_memory(&cluster, "the Scans");
    assert_all_ok(&results);
}

#[tokio::test]
async fn unread_answers_of_a_pipeline_stay_within_the_memory() {
    let (cluster, _) = cold_node().await;
    let node = cluster.node(1);
    let marks = Vec::from_iter((KEYS..KEYS + TAGS).map(key));
    let gets = (0..KEYS).map(|number| v1::Operation::get(key(number)));
    // The put of each tag runs after its gets.
    let puts = marks.iter().map(|mark| v1::Operation::put(mark.clone(), ""));
    let requests =
        (0..).zip(gets.chain(puts)).map(|(tag, it)| v1::PipelineRequest { tag, operation: Some(it) });
    let requests = within(2 * WAIT_MAX, futures_lite::stream::iter(Vec::from_iter(requests)));
    let mut answers = node.kv().pipeline(requests).await.expect("the stream opens").into_inner();
    for mark in &marks {
        let is_put = async || node.kv().get(get(mark)).await.is_ok_and(|it| it.get_ref().kv.is_some());
        wait_until("the gets have run", is_put).await;
    }
    assert_within_memory(&cluster, "the Pipeline");
    for _ in 0..KEYS + TAGS {
        let answer = answers.message().await.expect("the stream goes on").expect("each has an answer");
        if let Some(v1::pipeline_response::Outcome::Error(error)) = answer.outcome {
            assert!(error.reason() == Reason::OutcomeUnknown && answer.tag < KEYS as u64, "{error:?}");
        }
    }
}

#[tokio::test]
async fn concurrent_comparisons_of_etcd_values_stay_within_the_memory() {
    const VALUES: usize = 250;
    let mut cluster = Cluster::new(1, &["--memory-bytes", &format!("{MEMORY_MIB}MiB")]);
    cluster.start_all().await;
    let mut kv = etcd::kv(cluster.node(1));
    for number in 0..VALUES {
        kv.put(etcd::put(&key(number), vec![7; 1 << 20])).await.expect("the value is stored");
    }
    cluster.kill(1);
    cluster.start_all().await;
    let kv = etcd::kv(cluster.node(1));
    let is_greater = |number| pb::Compare {
        key: key(number % VALUES).into(),
        result: pb::compare::CompareResult::Greater.into(),
        target: pb::compare::CompareTarget::Value.into(),
        target_union: Some(pb::compare::TargetUnion::Value(vec![7].into())),
        ..Default::default()
    };
    let compare = |first| {
        let txn =
            pb::TxnRequest { compare: vec![is_greater(first), is_greater(first + 99)], ..Default::default() };
        let mut kv = kv.clone();
        async move { kv.txn(within(WAIT_MAX, txn)).await.map(|answer| assert!(answer.get_ref().succeeded)) }
    };
    let results = concurrently((0..VALUES).map(compare)).await;
    assert_within_memory(&cluster, "the Txns");
    assert_all_ok(&results);
}
