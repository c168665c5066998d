//! The Clerk keeps a slow connection, and leaves a frozen one.

use std::time::Duration;

use distribkv::client::Config;

use super::{connect, put_all};
use crate::processes::relay::{Relay, Speed};
use crate::processes::stored::noise;

/// The uploads take 6 s at 20 Mbit/s, which is three times the timeout of an attempt.
#[tokio::test]
async fn slow_uploads_are_not_cancelled_and_resent() {
    const PUTS: usize = 62;
    const VALUE_BYTES: usize = 250_000;
    let (cluster, relay) = Relay::with_node(Speed::BytesPerSecond(2_500_000)).await;
    let clerk = connect(cluster.address(1), Config::default());
    put_all(&clerk, (0..PUTS).map(|number| format!("key/{number}")), &noise(0, VALUE_BYTES)).await;
    let (uploaded, needed) = (relay.moved_bytes(), PUTS * VALUE_BYTES);
    assert!(uploaded < needed * 5 / 4, "the Clerk uploaded {uploaded} bytes for values of {needed} bytes");
}

/// The relay acts as a load balancer whose backend freezes, and which sends new connections to a healthy one.
#[tokio::test]
async fn a_retry_behind_a_tcp_proxy_leaves_a_frozen_connection() {
    let (cluster, relay) = Relay::with_node(Speed::Full).await;
    let clerk = connect(cluster.address(1), Config::default());
    clerk.put("key", "before").await.expect("the call succeeds");
    relay.freeze_connections();
    // Keepalive pings end the connection only after 10 s.
    let put = clerk.with_timeout(Duration::from_secs(9)).put("key", "after").await;
    assert_eq!(put.expect("a retry uses a new connection").version, 2);
}
