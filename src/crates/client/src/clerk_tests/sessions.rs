//! Sessions of a Clerk whose routing table is outdated, as after a restore with other shards.

use distribkv_base::slot::shard_of_key;

use super::{Twist, address, connect, start_node, twist, with};
use crate::error::Error;
use crate::wire::v1;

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
