//! The limits on connections, and how connections over a limit are refused.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use distribkv_base::http2::frame::PREFACE;
use distribkv_edge::EdgeLimits;
use distribkv_edge::connection::accept::bind;
use distribkv_env::Env as _;

use crate::h2_client::{WAIT_MAX, call, connect, get, request, run, whole};
use crate::raw::assert_serves;
use crate::support::{Order, TestEdge, with_pipe};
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
    let edge =
        TestEdge::start_with(EdgeLimits { handshakes_max: 2, connections_max: 3, ..EdgeLimits::DEFAULT });
    let mut silent: Vec<_> =
        (0..5).map(|_| TcpStream::connect(edge.address).expect("the edge listens")).collect();
    assert_serves(&edge);
    assert!(
        time_to_close(&mut silent[0]) < Duration::from_secs(5),
        "the oldest silent connection must be closed"
    );
}

#[test]
fn silent_connections_of_one_listener_return_their_sockets_to_another() {
    let limits =
        EdgeLimits { handshake_timeout: Duration::from_secs(3600), ..EdgeLimits::for_connections(32) };
    with_pipe(limits, 1, async |env, edge, _| {
        let [first, second] = [(); 2].map(|()| {
            let mut bound = bind("127.0.0.1", 0, 1).expect("the loopback has a free port");
            let listener = bound.cores.remove(0).remove(0);
            let edge = edge.clone();
            env.spawn(async move { edge.accept(listener, drop).await });
            bound.addresses[0]
        });
        let open = |address, bytes: &[u8]| {
            let mut stream = TcpStream::connect(address).expect("the edge listens");
            stream.write_all(bytes).and_then(|()| stream.set_nonblocking(true)).expect("it is open");
            stream
        };
        let until_answered = async |stream: &TcpStream| {
            let start = env.now();
            while !stream.peek(&mut [0]).is_ok_and(|bytes| bytes > 0) {
                assert!(env.now().since(start) < WAIT_MAX, "a client gets no socket");
                env.sleep(Duration::from_millis(5)).await;
            }
        };
        let mut streams = Vec::from_iter((0..28).map(|_| open(first, b"")));
        // The first client is accepted after the silent connections. The others need their sockets.
        for address in [first].into_iter().chain([second; 24]) {
            let client = open(address, PREFACE);
            until_answered(&client).await;
            streams.push(client);
        }
    });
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
