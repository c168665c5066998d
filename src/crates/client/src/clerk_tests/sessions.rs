//! Sessions of a Clerk whose cluster is replaced, or restored with other shards.

use std::sync::Arc;
use std::time::Duration;

use distribkv_base::slot::shard_of_key;
use tokio::sync::Notify;

use super::{Twist, address, connect, seen, start_node, twist, with};
use crate::error::Error;
use crate::rpc::with_deadline;
use crate::wire::v1;
use crate::wire::v1::cluster_client::ClusterClient;

fn key_of(shard: u32) -> String {
    let mut keys = (0..100).map(|number| number.to_string());
    keys.find(|key| shard_of_key(key.as_bytes(), 2).0 == shard).expect("each shard has some of the keys")
}

#[tokio::test]
async fn a_session_that_was_opened_on_the_wrong_shard_does_not_delay_that_shard() {
    let node = start_node().await;
    with(&node, |node| {
        node.has_two_shards = true;
        // The second answer is for the Open of shard 1.
        node.opened = [(70, 0), (71, 0), (72, 1), (73, 0)].into();
    });
    let clerk = connect(&[&address(&node)]);
    for shard in [0, 1] {
        clerk.put(key_of(shard), "v").await.expect("it is served");
    }

    let expired = Twist::Refuse(9, v1::Reason::SessionExpired);
    twist(&node, "Put", Twist::ServeAndReset);
    twist(&node, "Put", expired.clone());
    twist(&node, "KeepAlive", expired);
    let lost = clerk.put(key_of(0), "v").await;
    assert!(matches!(lost, Err(Error::CheckOutcome { .. })), "{lost:?}");
    clerk.put(key_of(0), "v").await.expect("the end of the first session is proven");
}

#[tokio::test]
async fn a_session_whose_open_overlaps_an_adoption_is_not_used() {
    let (node, member, release) = (start_node().await, start_node().await, Arc::new(Notify::new()));
    with(&node, |node| node.opened = [(70, 0), (71, 0)].into());
    twist(&node, "Open", Twist::Delay(Arc::clone(&release)));
    let clerk = connect(&[&address(&node)]);
    clerk.get("k").await.expect("the first cluster serves");
    let replace_cluster = async {
        for _ in (0..20_000).take_while(|_| seen(&node, "Open") == 0) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        with(&node, |node| node.cluster = 1);
        with(&member, |member| member.cluster = 1);
        // A new connection finds the other cluster.
        let channel = clerk.channels.to(&address(&member)).expect("an address");
        let request = with_deadline(v1::StatusRequest::default(), Duration::from_secs(20));
        ClusterClient::new(channel).status(request).await.expect("its cluster is adopted");
        release.notify_one();
    };
    tokio::join!(clerk.append("k", "v"), replace_cluster).0.expect("it is served");
    assert_eq!(with(&node, |node| node.answers.clone()), [((71, 1), 1)].into());
}
