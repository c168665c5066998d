//! Requests in every form that gRPC allows: late end of stream, compression, large metadata, and many large
//! reads.

use std::io::Write as _;

use bytes::{BufMut as _, Bytes, BytesMut};
use distribkv_client::wire::v1;
use distribkv_edge::EdgeLimits;
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message as _;

use crate::h2_client::{call, connect, frame, get, request, run, trailers_only, whole};
use crate::support::TestEdge;

const GET: &str = "/distribkv.v1.KV/Get";
const PUT: &str = "/distribkv.v1.KV/Put";

fn put(key: &str, value: Vec<u8>) -> Vec<u8> {
    let request =
        v1::PutRequest { key: key.as_bytes().to_vec().into(), value: value.into(), ..Default::default() };
    request.encode_to_vec()
}

/// A message compressed with gzip, in its gRPC frame.
fn gzip_frame(message: &[u8]) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(message).expect("writing to a Vec succeeds");
    compressed_frame(&encoder.finish().expect("writing to a Vec succeeds"))
}

fn compressed_frame(bytes: &[u8]) -> Bytes {
    let mut frame = BytesMut::new();
    frame.put_u8(1);
    frame.put_u32(bytes.len() as u32);
    frame.put_slice(bytes);
    frame.freeze()
}

#[test]
fn a_unary_call_is_answered_only_after_its_request_has_ended() {
    let edge = TestEdge::start();
    run(async {
        let (client, _connection) = connect(&edge).await;
        for path in [GET, "/distribkv.v1.KV/Nothing"] {
            let mut client = client.clone().ready().await.expect("the connection is open");
            let (mut early, mut body) =
                client.send_request(request(path, &[]), false).expect("a stream is free");
            body.send_data(get("a"), false).expect("the connection is open");
            // Responses on one connection are sent in the order of their completion.
            for _ in 0..3 {
                let other = call(&client, request(GET, &[]), &[get("a")]).await;
                whole(other.await.expect("the call succeeds")).await;
            }
            let answered = futures_lite::future::poll_once(&mut early).await;
            assert!(answered.is_none(), "{path}: answered before the request ended: {answered:?}");
            body.send_data(Bytes::new(), true).expect("the connection is open");
            early.await.expect("the call is answered");
        }
    });
}

#[test]
fn compressed_requests_are_served() {
    let edge = TestEdge::start();
    run(async {
        let (client, _connection) = connect(&edge).await;
        let gzip = [("grpc-encoding", "gzip")];
        let values =
            [vec![], vec![7; 700_000], (0..200_000_u32).map(|n| (n.wrapping_mul(n) >> 7) as u8).collect()];
        for (at, value) in values.into_iter().enumerate() {
            let key = format!("key {at}");
            let whole_frame = gzip_frame(&put(&key, value.clone()));
            let parts: Vec<_> = whole_frame.chunks(9_999).map(Bytes::copy_from_slice).collect();
            let (_, trailers) =
                whole(call(&client, request(PUT, &gzip), &parts).await.await.expect("the call succeeds"))
                    .await;
            assert_eq!(trailers["grpc-status"], "0", "{trailers:?}");
            // A client with compression may still send single messages uncompressed.
            let got =
                call(&client, request(GET, &gzip), &[get(&key)]).await.await.expect("the call succeeds");
            let (bytes, _) = whole(got).await;
            let got = v1::GetResponse::decode(&bytes[5..])
                .expect("the response is complete")
                .kv
                .expect("the key exists");
            assert_eq!(got.value, value);
        }
    });
}

#[test]
fn invalid_or_oversized_gzip_messages_are_refused() {
    let edge = TestEdge::start();
    run(async {
        let (client, _connection) = connect(&edge).await;
        let good = gzip_frame(&put("k", vec![1; 100]));
        let bomb = gzip_frame(&vec![0; 64 << 20]);
        let longer = compressed_frame(&[&good[5..], b"more"].concat());
        let cases = [
            ("garbage", compressed_frame(b"not gzip at all"), "is not gzip"),
            ("cut", compressed_frame(&good[5..good.len() - 9]), "is not gzip"),
            ("followed by more", longer, "data after the end"),
            ("too large", bomb, "more bytes after decompression"),
            ("unknown flag", Bytes::from_static(&[2, 0, 0, 0, 0]), "flag 2"),
        ];
        for (name, body, message) in cases {
            let parts: Vec<_> = body.chunks(16_000).map(Bytes::copy_from_slice).collect();
            let headers =
                trailers_only(call(&client, request(PUT, &[("grpc-encoding", "gzip")]), &parts).await).await;
            assert_eq!(headers["grpc-status"], "3", "{name}: {headers:?}");
            let text = headers["grpc-message"].to_str().expect("the message is ASCII");
            assert!(text.contains(message), "{name}: {text}");
        }
    });
}

#[test]
fn oversized_metadata_is_refused_with_a_grpc_status() {
    let edge = TestEdge::start();
    run(async {
        let (client, _connection) = connect(&edge).await;
        let long: &'static str = "m".repeat(20_000).leak();
        let headers =
            trailers_only(call(&client, request(GET, &[("x-trace", long)]), &[get("a")]).await).await;
        assert_eq!(headers["grpc-status"], "3");
        let text = headers["grpc-message"].to_str().expect("the message is ASCII");
        assert!(text.starts_with("request metadata of 20") && text.ends_with("at most 16384"), "{text}");
        let web = [("x-trace", long), ("content-type", "text/plain")];
        let refused =
            call(&client, request(GET, &web), &[get("a")]).await.await.expect("the call is answered");
        assert_eq!(refused.status(), 431);
    });
}

#[test]
fn parallel_large_reads_wait_for_memory() {
    const VALUE_BYTES: usize = 300_000;
    const READS: usize = 40;
    let edge = TestEdge::start_with(EdgeLimits {
        message_bytes_max: 500_000,
        scan_bytes_max: 100_000,
        connection_bytes_max: 1_000_000,
        core_bytes_max: 1_000_000,
        ..EdgeLimits::DEFAULT
    });
    run(async {
        let (client, _connection) = connect(&edge).await;
        let body = frame(&put("large", vec![5; VALUE_BYTES]));
        let parts: Vec<_> = body.chunks(16_000).map(Bytes::copy_from_slice).collect();
        whole(call(&client, request(PUT, &[]), &parts).await.await.expect("the call succeeds")).await;
        let mut reads = Vec::new();
        for _ in 0..READS {
            let response = call(&client, request(GET, &[]), &[get("large")]).await;
            // All responses are read concurrently, because an unread one would occupy the connection's
            // window.
            reads.push(tokio::spawn(async { whole(response.await.expect("the call is answered")).await }));
        }
        for read in reads {
            let (bytes, trailers) = read.await.expect("the task does not panic");
            assert_eq!(trailers["grpc-status"], "0", "{trailers:?}");
            assert!(bytes.len() > VALUE_BYTES);
        }
    });
}
