//! The pace at which an engine dials the connections of a fleet.

use std::future::poll_fn;

use tokio::net::TcpListener;

use super::*;
use crate::testing::server::TestServer;
use crate::testing::settings;

/// Two full groups of [`CONNECTING_MAX`], and a part of a third.
const CLIENTS: usize = 70;

fn fleet(endpoints: &str) -> Engine {
    let settings = settings(endpoints, &format!("--target health --clients {CLIENTS}"));
    let shared = Arc::new(Shared::new(Routing::any_of(&settings.endpoints)));
    Engine::new(&settings, EngineThread::ONLY, shared, SharedRecord::default()).expect("a timer")
}

/// A node that never completes a handshake, and its address.
async fn silent_node() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("it is bound").to_string();
    (listener, address)
}

#[tokio::test]
async fn all_clients_wait_for_a_silent_node_together() {
    let (server, (silent, address)) = (TestServer::start().await, silent_node().await);
    let mut engine = fleet(&format!("{},{address}", server.address));
    let mut sockets = Vec::new();
    while sockets.len() < CLIENTS {
        tokio::select! {
            accepted = silent.accept() => sockets.push(accepted.expect("a connection")),
            _ = poll_fn(|context| engine.poll_connect(context)) => break,
        }
    }
    assert_eq!(engine.clients.first_unsettled(), Some(0), "the first dial ended before the last began");
}

#[tokio::test]
async fn a_sweep_dials_a_limited_number_of_clients_in_rotation() {
    let (node, address) = silent_node().await;
    let mut engine = fleet(&address);
    // The sweeps are further apart than any backoff, so every client is due in each of them.
    for now_ns in [10, 20, 30].map(|seconds| seconds * 1_000_000_000) {
        engine.sweep(now_ns);
        let (mut dials, mut quiet_polls) = (0, 0);
        while dials < CONNECTING_MAX || quiet_polls < 20 {
            engine.poll_links(now_ns);
            // Dropping the socket fails the dial.
            match tokio::time::timeout(Duration::from_millis(10), node.accept()).await {
                Ok(_) => (dials, quiet_polls) = (dials + 1, 0),
                Err(_) => quiet_polls += 1,
            }
            assert!(quiet_polls < 1000, "only {dials} dials");
        }
        assert_eq!(dials, CONNECTING_MAX);
    }
    assert_eq!(engine.clients.first_unsettled(), None, "a client was never dialled");
}
