//! A client made with the `h2` crate, for requests that a gRPC library never sends.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use distribkv_client::wire::v1;
use h2::client::{ResponseFuture, SendRequest};
use http::{HeaderMap, Request, Response};
use prost::Message as _;

use crate::support::TestEdge;

/// The timeout of a whole test.
pub const WAIT_MAX: Duration = Duration::from_secs(10);

pub fn run<F: Future<Output = ()>>(test: F) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime can be built").block_on(async {
        tokio::time::timeout(WAIT_MAX, test).await.expect("the test hangs");
    });
}

pub async fn connect(
    edge: &TestEdge,
) -> (SendRequest<Bytes>, tokio::task::JoinHandle<Result<(), h2::Error>>) {
    let socket = tokio::net::TcpStream::connect(edge.address).await.expect("the edge listens");
    let (client, connection) = h2::client::handshake(socket).await.expect("the HTTP/2 handshake succeeds");
    (client, tokio::spawn(connection))
}

pub fn request(path: &str, headers: &[(&'static str, &'static str)]) -> Request<()> {
    let mut request = Request::post(format!("http://x{path}"));
    let defaults = [("content-type", "application/grpc"), ("te", "trailers")];
    for (name, value) in defaults.iter().filter(|(name, _)| headers.iter().all(|(other, _)| name != other)) {
        request = request.header(*name, *value);
    }
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(()).expect("the request is well-formed")
}

pub fn frame(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(message.len() as u32);
    frame.put_slice(message);
    frame.freeze()
}

pub fn get(key: &str) -> Bytes {
    let key = Bytes::copy_from_slice(key.as_bytes());
    frame(&v1::GetRequest { key, consistency: 0 }.encode_to_vec())
}

/// Sends a call whose body consists of these parts, each in its own DATA frame.
pub async fn call(client: &SendRequest<Bytes>, request: Request<()>, parts: &[Bytes]) -> ResponseFuture {
    let mut client = client.clone().ready().await.expect("the connection is open");
    let (response, mut body) = client.send_request(request, parts.is_empty()).expect("a stream is free");
    for (at, part) in parts.iter().enumerate() {
        if body.send_data(part.clone(), at + 1 == parts.len()).is_err() {
            break;
        }
        tokio::task::yield_now().await;
    }
    response
}

/// The headers of a response that consists of headers alone.
pub async fn trailers_only(response: ResponseFuture) -> HeaderMap {
    let (head, body) = response.await.expect("the call is answered").into_parts();
    assert_eq!(head.status, 200);
    assert!(body.is_end_stream(), "data follows the headers");
    assert_eq!(head.headers["content-type"], "application/grpc");
    assert_eq!(head.headers["grpc-accept-encoding"], "identity,gzip");
    head.headers
}

/// Reads a whole response: its data and its trailers.
pub async fn whole(response: Response<h2::RecvStream>) -> (Vec<u8>, HeaderMap) {
    let (head, mut body) = response.into_parts();
    assert_eq!(head.status, 200);
    let mut bytes = Vec::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk.expect("the stream is not reset");
        body.flow_control().release_capacity(chunk.len()).expect("the bytes were received");
        bytes.extend_from_slice(&chunk);
    }
    (bytes, body.trailers().await.expect("the stream is not reset").expect("gRPC ends with trailers"))
}
