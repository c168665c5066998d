//! Plain gRPC through holders and other nodes. No call has a request id, and none is repeated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distribkv::wire::v1;
use distribkv_base::ids::ShardId;
use distribkv_base::slot::slots_of;
use tokio::task::JoinHandle;
use tonic::Status;
use tonic::transport::Channel;
use v1::Consistency::{Linearizable, Stale};
use v1::kv_client::KvClient;

use crate::processes::wait::wait_until;
use crate::processes::{Cluster, SHARDS, WAIT_MAX, get, key_of, put, within};

/// Moves are quick, and a busy host causes no election.
const STABLE_LEADERS: [&str; 4] = ["--election-timeout-ms", "3000", "--heartbeat-ms", "50"];
/// The prefix of one key in each shard that never changes.
const FIXED: &str = "fixed/";

/// One caller for each shard, through one node.
struct Callers {
    node: u32,
    is_stopping: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<Result<(), Status>>>,
}

impl Callers {
    fn start(cluster: &Cluster, node: u32) -> Self {
        let (kv, is_stopping) = (cluster.node(node).kv(), Arc::new(AtomicBool::new(false)));
        let start = |shard| tokio::spawn(keep_calling(kv.clone(), node, shard, Arc::clone(&is_stopping)));
        Self { node, tasks: (0..SHARDS).map(start).collect(), is_stopping }
    }

    async fn stop_and_check(self, cluster: &Cluster) {
        self.is_stopping.store(true, Ordering::Relaxed);
        for (shard, task) in self.tasks.into_iter().enumerate() {
            if let Err(status) = task.await.expect("the answers are right") {
                let log = cluster.node(self.node).process().output();
                panic!("{log}\nshard {shard} through node {}: {status:?}", self.node);
            }
        }
    }
}

async fn keep_calling(
    mut kv: KvClient<Channel>,
    node: u32,
    shard: u32,
    is_stopping: Arc<AtomicBool>,
) -> Result<(), Status> {
    let key = key_of(shard, &format!("node-{node}/"));
    let stale_get = v1::GetRequest { consistency: Stale.into(), ..get(&key_of(shard, FIXED)) };
    for version in 1..u64::MAX {
        kv.put(within(WAIT_MAX, put(&key, "value"))).await?;
        let found = kv.get(within(WAIT_MAX, get(&key))).await?.into_inner().kv;
        assert_eq!(found.map(|it| it.version), Some(version), "each put of {key} is executed once");
        let found = kv.get(within(WAIT_MAX, stale_get.clone())).await?.into_inner().kv;
        assert!(found.is_some(), "node {node} has read an incomplete replica of shard {shard}");
        // A scan reads all shards, so two callers are enough.
        if let Some(consistency) = [Linearizable, Stale].get(shard as usize) {
            assert_eq!(count_fixed(&mut kv, *consistency, WAIT_MAX).await?, SHARDS, "{consistency:?}");
        }
        if is_stopping.load(Ordering::Relaxed) {
            break;
        }
    }
    Ok(())
}

async fn count_fixed(
    kv: &mut KvClient<Channel>,
    consistency: v1::Consistency,
    limit: Duration,
) -> Result<u32, Status> {
    let (start, end) = (FIXED.into(), format!("{FIXED}~").into());
    let scan = v1::ScanRequest { start, end, consistency: consistency.into(), ..Default::default() };
    let mut pages = kv.scan(within(limit, scan)).await?.into_inner();
    let mut count = 0;
    while let Some(page) = pages.message().await? {
        count += page.kvs.len() as u32;
    }
    Ok(count)
}

#[tokio::test]
async fn planned_moves_fail_no_call() {
    let mut cluster = Cluster::new_zoned(4, &STABLE_LEADERS);
    cluster.start_all().await;
    for shard in 0..SHARDS {
        cluster.kvctl(&format!("put {} value", key_of(shard, FIXED))).await.assert_prints(&[]);
    }
    cluster.wait_until_converged().await;
    let mut callers: Vec<_> = (1..=4).map(|id| Callers::start(&cluster, id)).collect();
    cluster.place("3").await;
    assert_eq!(cluster.local_shards(4).await.len(), 4);

    let joined = cluster.join().await;
    callers.push(Callers::start(&cluster, joined));
    cluster.settle().await;
    assert_eq!(cluster.local_shards(joined).await.len(), 4);

    // Four shards return to node 4.
    callers.remove(0).stop_and_check(&cluster).await;
    cluster.kvctl("member remove 1").await.assert_prints(&[]);
    cluster.exit_of(1).await.assert_prints(&["was removed from its cluster"]);
    cluster.settle().await;
    assert_eq!(cluster.local_shards(4).await.len(), 8);
    for of_node in callers {
        of_node.stop_and_check(&cluster).await;
    }
}

#[tokio::test]
async fn a_shard_without_a_quorum_stops_only_its_own_keys() {
    const SHORT: Duration = Duration::from_millis(100);
    let mut cluster = Cluster::placed(5).await;
    let holders = cluster.holders(1).await;
    // Node 3 is alone in its zone, so it holds every shard. Node 1 holds half of them.
    let (stopped, served): (Vec<_>, Vec<_>) = (0..SHARDS).partition(|it| holders[*it as usize].contains(&1));
    assert_eq!(stopped.len(), served.len(), "{holders:?}");
    cluster.kill(1);
    cluster.kill(3);
    for id in cluster.running() {
        let mut kv = cluster.node(id).kv();
        for key in stopped.iter().map(|shard| key_of(*shard, FIXED)) {
            kv.put(within(SHORT, put(&key, "value"))).await.expect_err("the shard has no quorum");
        }
        write_and_read(&cluster, id, &served).await;
        count_fixed(&mut kv, Linearizable, SHORT).await.expect_err("a scan omits no shard");
        let count = async || count_fixed(&mut kv, Stale, WAIT_MAX).await.is_ok_and(|count| count == 4);
        wait_until("the last holders serve a stale scan", count).await;
    }
    let slots = stopped.iter().map(|shard| slots_of(ShardId(*shard), SHARDS));
    let slots: Vec<_> = slots.map(|it| format!("{}-{}", it.start().0, it.end().0)).collect();
    let text = format!("the keys of slots {} are unavailable", slots.join(","));
    cluster.kvctl_flags = "--timeout 2s".into();
    let status = async || cluster.kvctl_at(2, "status").await.observe(1, &text);
    let status = wait_until("the status names the slots", status).await;
    assert!(status.output.contains("recovery/lost-majority.md"), "{}", status.output);
    let shards = Vec::from_iter(stopped.iter().map(u32::to_string)).join(",");
    let cause = format!("no leader in shards {shards}, and these members are down: 1,3.");
    for line in ["backup outage.backup", "backup -"] {
        let mut command = cluster.kvctl_command(line);
        let output = command.output().expect("kvctl was built");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(3) && errors.contains(&cause), "{line}: {errors}");
    }
    cluster.start_ready(&[1, 3]).await;
    for id in cluster.running() {
        write_and_read(&cluster, id, &stopped).await;
    }
}

/// Waits until a node serves these shards, which may need an election first.
async fn write_and_read(cluster: &Cluster, id: u32, shards: &[u32]) {
    let mut kv = cluster.node(id).kv();
    for key in shards.iter().map(|shard| key_of(*shard, FIXED)) {
        let both = async || {
            kv.put(within(WAIT_MAX, put(&key, "value"))).await?;
            kv.get(within(WAIT_MAX, get(&key))).await
        };
        assert!(wait_until(&format!("node {id} serves {key}"), both).await.into_inner().kv.is_some());
    }
}
