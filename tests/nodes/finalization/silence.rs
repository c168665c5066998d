//! Finalizations beside a silent member, and nodes that may have missed one.

use distribkv::client::Clerk;
use distribkv::wire::v1;
use distribkv_base::level::Level;
use tokio::task::JoinSet;
use tonic::Code;

use super::{assert_level, restored, restored_from_fixture};
use crate::access::support::code_of;
use crate::clerk_calls::{connect, write_and_read};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, get};
use crate::shard_batch::{SHARD_BATCH, shard_batch};

#[tokio::test]
async fn a_frozen_member_refuses_the_finalization_while_its_links_are_open() {
    let cluster = restored(Cluster::new_elastic(3, &["--shards", "1"]), "backup-1").await;
    // The first leader hands over to the preferred one, so a ready node may know none for a moment.
    let known = async || cluster.groups(1).await.last().expect("the system group").leader;
    let leader = wait_until("node 1 knows the leader", async || observe(known().await, |it| *it != 0)).await;
    let frozen = leader % 3 + 1;
    cluster.node(frozen).process().signal("STOP");
    let refused = cluster.node(leader).maintenance().finalize(v1::FinalizeRequest {}).await;
    let refused = refused.expect_err("a member is silent");
    assert!(refused.message().contains(&format!("member {frozen} is not reachable")), "{refused}");
    cluster.node(frozen).process().signal("CONT");
    assert_eq!(cluster.back_up(frozen).await, 1);
    assert_level(&cluster, Level::UNFINALIZED).await;
}

#[tokio::test]
async fn after_the_record_a_silent_member_is_only_named() {
    let mut cluster = Cluster::quick(3).await;
    cluster.terminate(3).await.assert_prints(&[]);
    // A new run of node 1 has no link that is left from node 3.
    cluster.kill(1);
    cluster.start_ready(&[1]).await;
    let finalized = cluster.node(1).maintenance().finalize(v1::FinalizeRequest {}).await;
    assert_eq!(finalized.expect("it has a record").get_ref().obstacles, ["member 3 has not confirmed"]);
    cluster.kvctl("cluster finalize").await.assert_prints(&["ok finalized", "member 3 has not confirmed"]);
}

#[tokio::test]
async fn a_node_without_a_leader_denies_no_finalization_and_serves_stale_reads() {
    let mut cluster = restored_from_fixture(3, "backup-1").await;
    write_and_read(&connect(&cluster, None), "key", 20, 20).await;
    // The backup waits until the node has applied the keys.
    cluster.back_up(3).await;
    cluster.kill(1);
    cluster.kill(2);
    let read = shard_batch(None, [v1::shard_operation::Operation::Get(get("key/0"))]);
    assert_eq!(code_of(cluster.node(3), "", SHARD_BATCH, &read).await, Code::Unavailable);
    assert_eq!(code_of(cluster.node(3), "", SHARD_BATCH, &()).await, Code::Unknown);
    assert_eq!(code_of(cluster.node(3), "", "/distribkv.v1.KV/Exchange", &()).await, Code::Unknown);
    cluster.kvctl_flags = "--timeout 3s".into();
    cluster.kvctl("cluster finalize").await.observe(3, "").expect("it is not executed");

    let clerk = Clerk::connect([cluster.address(3)]).expect("a valid address");
    // The second round has the routing table, and so forms shard batches.
    for _ in 0..2 {
        let reads = JoinSet::from_iter((0..200).map(|number| {
            let (clerk, consistency) = (clerk.clone(), v1::Consistency::Stale.into());
            let request = v1::GetRequest { consistency, ..get(&format!("key/{}", number % 20)) };
            async move { clerk.get_with(request).await }
        }));
        for read in reads.join_all().await {
            assert!(read.expect("a stale read").kv.is_some());
        }
    }
}
