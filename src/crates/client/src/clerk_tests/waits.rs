//! Waits that a node refuses for overload.

use std::time::{Duration, Instant};

use prost::Message as _;

use super::{Shared, Twist, address, connect, seen, start_node, twist};
use crate::error::Error;
use crate::wait::Refusals;
use crate::wire::v1;

const MOMENT: Duration = Duration::from_millis(5);

async fn overloaded_node(retry_after_ms: u64) -> Shared {
    let node = start_node().await;
    let error = v1::Error { reason: v1::Reason::Overloaded.into(), retry_after_ms, ..Default::default() };
    for _ in 0..100 {
        twist(&node, "Wait", Twist::Trailer(8, error.encode_to_vec()));
    }
    node
}

#[tokio::test]
async fn refused_waits_back_off_until_the_clerk_is_closed() {
    let node = overloaded_node(0).await;
    let (clerk, began) = (connect(&[&address(&node)]), Instant::now());
    let close = async {
        while seen(&node, "Wait") < 4 {
            tokio::time::sleep(MOMENT).await;
        }
        assert!(began.elapsed() >= Duration::from_millis(125 + 250 + 500), "{:?}", began.elapsed());
        clerk.clone().close().await;
    };
    let (ended, ()) = futures_lite::future::zip(clerk.wait_for_change("k", None), close).await;
    assert_eq!(ended, Err(Error::Reconnect));
}

#[tokio::test]
async fn the_pause_that_a_node_asks_for_outlasts_the_short_waits_of_a_lock() {
    let node = overloaded_node(10_000).await;
    let (clerk, mut refusals) = (connect(&[&address(&node)]), Refusals::default());
    clerk.get("k").await.expect("a get");
    for _ in 0..60 {
        assert_eq!(clerk.wait_once("k".into(), None, MOMENT, &mut refusals).await, None);
    }
    assert_eq!(seen(&node, "Wait"), 1);
}
