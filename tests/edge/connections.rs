//! The limits on connections, and how connections over a limit are refused.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use distribkv_edge::EdgeLimits;

use crate::h2_client::{WAIT_MAX, call, connect, get, request, run, whole};
use crate::raw::assert_serves;
use crate::support::{Order, TestEdge};
use crate::wait::wait_until;
use crate::wire::time_to_close;

const GET: &str = "/distribkv.v1.KV/Get";

#[test]
fn a_burst_of_clients_is_served_despite_the_handshake_limit() {
    let edge = TestEdge::start_with(EdgeLimits { handshakes_max: 3, ..EdgeLimits::DEFAULT });
    run(async {
        let clients: Vec<_> = (0..200)
            .map(|_| {
                let address = edge.address;
                tokio::spawn(async move {
                    let socket = tokio::net::TcpStream::connect(address).await.expect("the edge accepts");
                    let (client, connection) =
                        h2::client::handshake(socket).await.expect("the HTTP/2 handshake succeeds");
                    tokio::spawn(connection);
                    let response = call(&client, request(GET, &[]), &[get("a")]).await;
                    whole(response.await.expect("the call succeeds")).await.1["grpc-status"].clone()
                })
            })
            .collect();
        for client in clients {
            assert_eq!(client.await.expect("the task does not panic"), "0");
        }
    });
}

#[test]
fn silent_connections_are_closed_in_favour_of_new_ones() {
    let edge = TestEdge::start_with(EdgeLimits { handshakes_max: 2, ..EdgeLimits::DEFAULT });
    let mut silent: Vec<_> =
        (0..5).map(|_| TcpStream::connect(edge.address).expect("the edge listens")).collect();
    assert_serves(&edge);
    assert!(
        time_to_close(&mut silent[0]) < Duration::from_secs(5),
        "the oldest silent connection must be closed"
    );
}

#[test]
fn a_peer_can_connect_at_the_limit_of_client_connections() {
    let edge = TestEdge::start_with(EdgeLimits { connections_max: 1, ..EdgeLimits::DEFAULT });
    run(async {
        let (client, _connection) = connect(&edge).await;
        let response = call(&client, request(GET, &[]), &[get("a")]).await;
        whole(response.await.expect("the call succeeds")).await;
        let mut peer = TcpStream::connect(edge.address).expect("the edge listens");
        peer.write_all(b"a link").expect("the connection is open");
        assert_eq!(
            edge.peers.recv_timeout(WAIT_MAX).expect("the connection is passed to the peer handler"),
            "a link"
        );
    });
}

/// Returns the error of a connection that the edge closes before it serves a call.
async fn refusal(edge: &TestEdge) -> h2::Error {
    let socket =
        tokio::net::TcpStream::connect(edge.address).await.expect("the kernel accepts the connection");
    let (client, connection) =
        h2::client::handshake::<_>(socket).await.expect("the client preface is written");
    let end = tokio::spawn(connection);
    let called = call(&client, request(GET, &[]), &[get("a")]).await.await;
    called.expect_err("the call is refused");
    end.await.expect("the task does not panic").expect_err("the connection ends with an error")
}

#[test]
fn a_client_over_the_connection_limit_gets_the_reason() {
    let edge = TestEdge::start_with(EdgeLimits { connections_max: 2, ..EdgeLimits::DEFAULT });
    run(async {
        let (first, _one) = connect(&edge).await;
        let (second, _two) = connect(&edge).await;
        for client in [&first, &second] {
            let answer = call(client, request(GET, &[]), &[get("a")]).await.await;
            answer.expect("the call succeeds");
        }
        let error = refusal(&edge).await;
        assert!(error.is_remote() && error.is_go_away(), "{error}");
        assert_eq!(error.reason(), Some(h2::Reason::ENHANCE_YOUR_CALM));
        let text = format!("{error:?}");
        assert!(text.contains("2 connections on this core: no more are accepted"), "{text}");
        drop(first);
        // A new client is accepted once the edge has noticed that the first connection is closed.
        wait_until("a new client is accepted", async || {
            let (client, _connection) = connect(&edge).await;
            call(&client, request(GET, &[]), &[get("a")]).await.await.map(drop)
        })
        .await;
    });
    edge.order(Order::Drain(Duration::ZERO));
}

#[test]
fn every_client_of_a_burst_over_the_limit_gets_the_reason() {
    use std::io::{Read as _, Write as _};

    let edge = TestEdge::start_with(EdgeLimits { connections_max: 1, ..EdgeLimits::DEFAULT });
    run(async {
        let (first, _connection) = connect(&edge).await;
        call(&first, request(GET, &[]), &[get("a")]).await.await.expect("the call succeeds");
        let open = |_| {
            let mut stream = std::net::TcpStream::connect(edge.address).expect("the edge listens");
            stream.set_read_timeout(Some(WAIT_MAX)).expect("the socket is open");
            stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").expect("the socket is open");
            stream
        };
        for (number, stream) in (0..100).map(open).collect::<Vec<_>>().iter_mut().enumerate() {
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer).expect("the edge closes the connection");
            assert!(answer.ends_with(b"no more are accepted"), "client {number}: {answer:?}");
        }
    });
    edge.order(Order::Drain(Duration::ZERO));
}
