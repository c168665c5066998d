//! gRPC over HTTP/2 in detail: requests that a stock client never sends, and details that it does not show.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use distribkv_client::wire::{health, v1};
use distribkv_edge::EdgeLimits;
use distribkv_edge::connection::accept;
use distribkv_edge::store::Serving;
use distribkv_env::Env as _;
use prost::Message as _;

use crate::h2_client::{WAIT_MAX, call, connect, frame, get, request, run, trailers_only, whole};
use crate::support::{Order, TestEdge, with_pipe};

#[test]
fn failures_before_the_first_message_are_sent_as_headers_only() {
    let edge = TestEdge::start();
    run(async {
        let (client, _connection) = connect(&edge).await;
        let get_path = "/distribkv.v1.KV/Get";
        let big = {
            let mut prefix = BytesMut::from(&[0][..]);
            prefix.put_u32(u32::MAX);
            prefix.freeze()
        };
        let compressed = Bytes::from_static(&[1, 0, 0, 0, 0]);
        let cases = [
            ("unknown method", request("/distribkv.v1.KV/Nothing", &[]), vec![get("a")], "12"),
            ("unknown service", request("/other.KV/Get", &[]), vec![get("a")], "12"),
            ("encoding", request(get_path, &[("grpc-encoding", "br")]), vec![get("a")], "12"),
            ("compressed", request(get_path, &[]), vec![compressed], "12"),
            ("two messages", request(get_path, &[]), vec![get("a"), get("b")], "12"),
            ("no message", request(get_path, &[]), vec![], "12"),
            ("oversized", request(get_path, &[]), vec![big], "3"),
            ("not protobuf", request(get_path, &[]), vec![frame(b"\xFF\xFF\xFF")], "3"),
            ("cut off", request(get_path, &[]), vec![get("a").slice(..6)], "3"),
            ("timeout", request(get_path, &[("grpc-timeout", "1y")]), vec![get("a")], "3"),
            ("no time", request(get_path, &[("grpc-timeout", "0m")]), vec![get("slow:a")], "4"),
            ("failure", request(get_path, &[]), vec![get("fail:no_leader")], "14"),
        ];
        for (name, request, parts, status) in cases {
            let headers = trailers_only(call(&client, request, &parts).await).await;
            assert_eq!(headers["grpc-status"], status, "{name}: {headers:?}");
            assert!(headers.contains_key("distribkv-error-bin"), "{name}");
            assert!(headers.contains_key("grpc-message"), "{name}");
        }
    });
}

/// Errors quote input of the client. The input here is as long as possible, with characters that grow when
/// they are escaped.
#[test]
fn errors_quote_a_limited_part_of_the_input() {
    let edge = TestEdge::start();
    run(async {
        let (client, _connection) = connect(&edge).await;
        let long: &'static str = "y".repeat(15_000).leak();
        let path = format!("/distribkv.v1.KV/{long}");
        let get_path = "/distribkv.v1.KV/Get";
        let service = frame(&health::HealthCheckRequest { service: "\u{1}".repeat(1 << 20) }.encode_to_vec());
        let service: Vec<Bytes> = service.chunks(16_000).map(Bytes::copy_from_slice).collect();
        let cases = [
            ("path", request(&path, &[]), vec![get("a")], "12"),
            ("encoding", request(get_path, &[("grpc-encoding", long)]), vec![get("a")], "12"),
            ("timeout", request(get_path, &[("grpc-timeout", long)]), vec![get("a")], "3"),
            ("service", request("/grpc.health.v1.Health/Check", &[]), service, "5"),
        ];
        for (name, request, parts, status) in cases {
            let headers = trailers_only(call(&client, request, &parts).await).await;
            assert_eq!(headers["grpc-status"], status, "{name}");
            let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
            assert!(bytes < 8 << 10, "{name}: {bytes} bytes of headers, more than clients accept");
        }
    });
}

#[test]
fn requests_that_are_not_grpc_get_an_http_status() {
    let edge = TestEdge::start();
    run(async {
        let (client, _connection) = connect(&edge).await;
        let json = request("/distribkv.v1.KV/Get", &[("content-type", "application/json")]);
        assert_eq!(call(&client, json, &[]).await.await.expect("the call is answered").status(), 415);
        let mut read = request("/distribkv.v1.KV/Get", &[]);
        *read.method_mut() = http::Method::GET;
        assert_eq!(call(&client, read, &[]).await.await.expect("the call is answered").status(), 405);
    });
}

#[test]
fn a_message_may_be_split_anywhere() {
    let edge = TestEdge::start();
    run(async {
        let (client, _connection) = connect(&edge).await;
        let key = Bytes::from_static(b"pieces");
        let put = v1::PutRequest { key, value: vec![5; 300].into(), ..Default::default() };
        let whole_frame = frame(&put.encode_to_vec());
        for size in [1, 3, 5, 6, 100, 1000] {
            let parts: Vec<Bytes> = whole_frame.chunks(size).map(Bytes::copy_from_slice).collect();
            let response = call(&client, request("/distribkv.v1.KV/Put", &[]), &parts).await;
            let (bytes, trailers) = whole(response.await.expect("the call is answered")).await;
            assert_eq!(trailers["grpc-status"], "0", "{size}");
            let response = v1::PutResponse::decode(&bytes[5..]).expect("the response can be decoded");
            assert!(response.succeeded, "{size}");
        }
    });
}

#[test]
fn a_large_response_waits_for_the_clients_window() {
    let edge = TestEdge::start();
    run(async {
        let socket = tokio::net::TcpStream::connect(edge.address).await.expect("the edge listens");
        let mut builder = h2::client::Builder::new();
        let handshake = builder.initial_window_size(10_000).handshake::<_, Bytes>(socket);
        let (client, connection) = handshake.await.expect("the HTTP/2 handshake succeeds");
        tokio::spawn(connection);
        let value = Bytes::from(vec![9; 1 << 20]);
        let put = v1::PutRequest { key: Bytes::from_static(b"w"), value, ..Default::default() };
        let parts: Vec<Bytes> =
            frame(&put.encode_to_vec()).chunks(16_000).map(Bytes::copy_from_slice).collect();
        let response = call(&client, request("/distribkv.v1.KV/Put", &[]), &parts).await;
        assert_eq!(whole(response.await.expect("the call is answered")).await.1["grpc-status"], "0");
        let response = call(&client, request("/distribkv.v1.KV/Get", &[]), &[get("w")]).await;
        let response = response.await.expect("the call is answered");
        tokio::time::sleep(Duration::from_millis(50)).await;
        let (bytes, trailers) = whole(response).await;
        assert_eq!(trailers["grpc-status"], "0");
        assert!(bytes.len() > 1 << 20);
    });
}

#[test]
fn received_bytes_are_bounded() {
    let limits = EdgeLimits {
        connection_bytes_max: 4 << 20,
        core_bytes_max: 4 << 20,
        connection_window_bytes: 8 << 20,
        stream_window_bytes: 1 << 20,
        ..EdgeLimits::DEFAULT
    };
    let edge = TestEdge::start_with(limits);
    run(async {
        let (client, _connection) = connect(&edge).await;
        let prefix = |length: u32| {
            let mut prefix = BytesMut::from(&[0][..]);
            prefix.put_u32(length);
            prefix.freeze()
        };
        let begin = async |first: Bytes| {
            let mut client = client.clone().ready().await.expect("the connection is open");
            let put = request("/distribkv.v1.KV/Put", &[]);
            let (response, mut body) = client.send_request(put, false).expect("a stream is free");
            body.send_data(first, false).expect("the connection is open");
            (response, body)
        };
        let announced = [begin(prefix(4 << 20)).await, begin(prefix(4 << 20)).await];
        let response = call(&client, request("/distribkv.v1.KV/Get", &[]), &[get("a")]).await;
        let answered = whole(response.await.expect("the call is answered")).await;
        assert_eq!(answered.1["grpc-status"], "0", "announced lengths must not count towards the limit");
        drop(announced);
        let all_but_one_byte = [&prefix(3 << 20)[..], &vec![0; (3 << 20) - 1]].concat();
        let (first, mut first_body) = begin(all_but_one_byte.clone().into()).await;
        let (second, mut second_body) = begin(all_but_one_byte.into()).await;
        for body in [&mut first_body, &mut second_body] {
            body.send_data(Bytes::from_static(&[0]), true).expect("the connection is open");
        }
        let statuses = [trailers_only(first).await, trailers_only(second).await];
        let refused = statuses.iter().filter(|headers| headers["grpc-status"] == "8").count();
        assert_eq!(refused, 1, "received bytes must count towards the limit: {statuses:?}");
        let response = call(&client, request("/distribkv.v1.KV/Get", &[]), &[get("a")]).await;
        assert_eq!(whole(response.await.expect("the call is answered")).await.1["grpc-status"], "0");
    });
}

#[test]
fn a_drain_finishes_running_calls_and_accepts_no_others() {
    let edge = TestEdge::start();
    run(async {
        let (client, connection) = connect(&edge).await;
        let slow = request("/distribkv.v1.KV/Get", &[("grpc-timeout", "300m")]);
        let slow = call(&client, slow, &[get("slow:x")]).await;
        let mut pipeline = client.clone().ready().await.expect("the connection is open");
        let path = request("/distribkv.v1.KV/Pipeline", &[]);
        let (response, body) = pipeline.send_request(path, false).expect("a stream is free");
        let pipeline = response.await.expect("the stream is open");
        edge.order(Order::Drain(Duration::from_secs(5)));
        assert_eq!(
            whole(pipeline).await.1["grpc-status"],
            "14",
            "unread operations must be reported as not executed"
        );
        assert_eq!(trailers_only(slow).await["grpc-status"], "2", "the running call must get its response");
        drop((client, body));
        connection.await.expect("the task does not panic").expect("the connection ends without an error");
        let late = tokio::net::TcpStream::connect(edge.address).await;
        assert!(late.is_err(), "the edge must not listen any more");
    });
    edge.join();
}

#[test]
fn a_drain_cancels_calls_at_its_timeout() {
    let edge = TestEdge::start();
    run(async {
        let (client, connection) = connect(&edge).await;
        let slow = call(&client, request("/distribkv.v1.KV/Get", &[]), &[get("slow:x")]).await;
        let started = Instant::now();
        edge.order(Order::Drain(Duration::from_millis(100)));
        slow.await.expect_err("the call is cancelled");
        assert!(started.elapsed() < Duration::from_secs(5));
        drop(client);
        connection.await.expect("the task does not panic").ok();
    });
    edge.join();
}

#[test]
fn a_cancelled_call_does_not_delay_a_drain() {
    let edge = TestEdge::start();
    let started = Instant::now();
    run(async {
        let (client, connection) = connect(&edge).await;
        let slow = call(&client, request("/distribkv.v1.KV/Get", &[]), &[get("slow:x")]).await;
        let answer = call(&client, request("/distribkv.v1.KV/Get", &[]), &[get("a")]).await;
        answer.await.expect("the edge has received both calls");
        drop(slow);
        edge.order(Order::Drain(Duration::from_secs(9)));
        drop(client);
        connection.await.expect("the task does not panic").ok();
    });
    edge.join();
    assert!(started.elapsed() < Duration::from_secs(5), "the drain waited for a cancelled call");
}

#[test]
fn connections_without_the_http2_preface_are_passed_on() {
    let edge = TestEdge::start();
    for first in [&b"DKVP\x01rest"[..], b"PRI * HTTP/1.1\r\n", b"GETS / HTTP/1.1\r\n"] {
        let mut socket = TcpStream::connect(edge.address).expect("the edge listens");
        socket.write_all(first).expect("the connection is open");
        let handed = edge.peers.recv_timeout(WAIT_MAX).expect("the connection is passed on");
        assert!(!handed.is_empty() && first.starts_with(&handed), "{handed:?}");
    }
}

/// Reads until the other side closes the connection, and returns how long that took.
pub fn time_to_close(socket: &mut TcpStream) -> Duration {
    let started = Instant::now();
    socket.set_read_timeout(Some(WAIT_MAX)).expect("the timeout is not zero");
    let mut rest = Vec::new();
    // The server may also close with a TCP reset.
    if let Err(error) = socket.read_to_end(&mut rest) {
        assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "the connection is not closed");
    }
    started.elapsed()
}

fn short_timeouts() -> EdgeLimits {
    EdgeLimits {
        handshake_timeout: Duration::from_millis(60),
        idle_timeout: Duration::from_millis(300),
        keepalive_interval: Duration::from_millis(60),
        keepalive_timeout: Duration::from_millis(60),
        ..EdgeLimits::DEFAULT
    }
}

#[test]
fn silent_connections_are_closed() {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    let edge = TestEdge::start_with(short_timeouts());
    let open = || TcpStream::connect(edge.address).expect("the edge listens");
    let mut silent = open();
    let mut half_preface = open();
    half_preface.write_all(&PREFACE[..20]).expect("the connection is open");
    let mut ignores_pings = open();
    ignores_pings.write_all(&[PREFACE, SETTINGS].concat()).expect("the connection is open");
    for socket in [&mut silent, &mut half_preface, &mut ignores_pings] {
        assert!(time_to_close(socket) < Duration::from_secs(5));
    }
}

#[test]
fn only_connections_without_streams_are_closed_when_idle() {
    let edge = TestEdge::start_with(short_timeouts());
    run(async {
        let (client, connection) = connect(&edge).await;
        let watch = frame(&health::HealthCheckRequest { service: String::new() }.encode_to_vec());
        let watching = call(&client, request("/grpc.health.v1.Health/Watch", &[]), &[watch]).await;
        let mut watching = watching.await.expect("the call is answered").into_body();
        let (_idle_client, idle_connection) = connect(&edge).await;
        idle_connection.await.expect("the task does not panic").ok();
        assert!(watching.data().await.expect("a status").is_ok());
        edge.order(Order::Serve("", Serving::No));
        assert!(
            watching.data().await.expect("the next status").is_ok(),
            "the connection with a stream must stay open"
        );
        drop((client, watching));
        connection.await.expect("the task does not panic").ok();
    });
}

#[test]
fn an_in_memory_pipe_can_serve_as_a_connection() {
    with_pipe(EdgeLimits::DEFAULT, 1000, async |env, edge, ours| {
        let (client, connection) = h2::client::handshake(ours).await.expect("the HTTP/2 handshake succeeds");
        env.spawn(async move {
            connection.await.ok();
        });
        for _ in 0..100 {
            let mut client = client.clone().ready().await.expect("the connection is open");
            let path = request("/distribkv.v1.KV/Get", &[]);
            let (response, mut body) = client.send_request(path, false).expect("a stream is free");
            body.send_data(get("a"), true).expect("the connection is open");
            let (_, trailers) = whole(response.await.expect("the call is answered")).await;
            assert_eq!(trailers["grpc-status"], "0");
        }
        drop(client);
        edge.drain(Duration::from_secs(5)).await;
        assert_eq!(edge.connections(), 0);
    });
}

#[test]
fn bind_errors_name_the_address() {
    // An address reserved for documentation (RFC 5737), which no machine has.
    let refused = accept::bind("203.0.113.1", 0, 1).expect_err("no interface has the address").to_string();
    assert!(refused.starts_with("cannot listen on 203.0.113.1:0: "), "{refused}");
    let first = accept::bind("127.0.0.1", 0, 2).expect("the loopback has a free port");
    let taken =
        accept::bind("127.0.0.1", first.addresses[0].port(), 1).expect_err("the port is in use").to_string();
    assert_eq!(taken, format!("{} is in use by another process; choose another port", first.addresses[0]));
    assert_eq!(first.cores.iter().map(Vec::len).collect::<Vec<_>>(), [1, 1]);
}
