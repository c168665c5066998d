//! JSON, pages and refused watches on an HTTP/2 connection. `tests/clients` adds TLS, proxies and etcd.

use bytes::Bytes;
use distribkv::wire::etcdserverpb::WatchResponse;
use futures_lite::future::poll_once;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message as _;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::access::methods::request_of;
use crate::access::support::{add_users, as_root, token_of};
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, WAIT_MAX};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const JSON_WATCH: &str = r#"{"create_request":{"key":"YQ=="}}"#;
const KEY: &str = r#"{"key":"YQ=="}"#;
const INVALID: &str = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
const MISSING: &str = "rpc error: code = InvalidArgument desc = etcdserver: user name is empty";
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const JAVA: &str = "grpc-java-netty/1.70.0";

type Headers<'a> = &'a [(&'a str, &'a str)];

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(WAIT_MAX, work).await.expect("the node answers")
}

/// One connection. Its streams have the default window of 64 KiB.
#[derive(Clone)]
pub struct Client(SendRequest<Bytes>);

impl Client {
    async fn of(cluster: &Cluster) -> Self {
        Self::at(&cluster.node(1).address).await
    }

    pub async fn at(address: &str) -> Self {
        let socket = tokio::net::TcpStream::connect(address).await.expect("it listens");
        socket.set_nodelay(true).expect("it is open");
        let handshake = h2::client::Builder::new().initial_connection_window_size(1 << 24).handshake(socket);
        let (requests, connection) = handshake.await.expect("a handshake");
        tokio::spawn(connection);
        Self(requests)
    }

    /// `line` has the method and the path.
    async fn open(&self, line: &str, headers: Headers<'_>) -> (ResponseFuture, SendStream<Bytes>) {
        let (method, path) = line.split_once(' ').expect("two words");
        let mut request = http::Request::builder().method(method).uri(format!("http://node{path}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut requests = in_time(self.0.clone().ready()).await.expect("it is open");
        requests.send_request(request.body(()).expect("a valid request"), false).expect("it is open")
    }

    pub async fn send(&self, line: &str, headers: Headers<'_>, body: &str) -> ResponseFuture {
        let (response, mut stream) = self.open(line, headers).await;
        stream.send_data(body.to_owned().into(), true).expect("it is open");
        response
    }

    /// The status, the header fields and the first line of a response.
    async fn ask(&self, line: &str, headers: Headers<'_>, body: &str) -> String {
        let (head, mut body) = in_time(self.send(line, headers, body).await).await.expect(line).into_parts();
        format!("{} {:?} {}", head.status.as_str(), head.headers, next_line(&mut body).await)
    }

    /// Opens a multiple of 100 streams, in concurrent rounds.
    async fn many<F>(&self, count: usize, open: impl Fn(Self) -> F) -> Vec<RecvStream>
    where
        F: Future<Output = RecvStream> + Send + 'static,
    {
        let mut streams = Vec::new();
        while streams.len() < count {
            let round: JoinSet<_> = (0..100).map(|_| open(self.clone())).collect();
            streams.extend(round.join_all().await);
        }
        streams
    }

    /// Asks for a watcher over gRPC, expects its cancellation, and ends the requests as jetcd does.
    async fn cancelled_watch(&self, user_agent: &str, token: &str, reason: &str) -> RecvStream {
        let headers = [("content-type", "application/grpc"), ("user-agent", user_agent), ("token", token)];
        let (response, mut requests) = self.open(&format!("POST {WATCH}"), &headers).await;
        let create = request_of(WATCH, "secret", 0).expect("the method names a key");
        let prefix = [0, 0, 0, 0, u8::try_from(create.len()).expect("a short request")];
        requests.send_data([&prefix[..], &create].concat().into(), false).expect("it is open");
        let mut body = body_of(response).await;
        let frame = in_time(body.data()).await.expect("a response, not a status").expect("no reset");
        let answer = WatchResponse::decode(&frame[prefix.len()..]).expect("a whole message");
        assert_eq!((answer.watch_id, answer.created, answer.canceled), (-1, true, true));
        assert_eq!(answer.cancel_reason, reason);
        assert!(reason == DENIED || answer.header.is_some_and(|header| header.revision == 0));
        requests.send_data(Bytes::new(), true).expect("it is open");
        body
    }
}

pub async fn body_of(response: ResponseFuture) -> RecvStream {
    let response = in_time(response).await.expect("a response");
    assert_eq!(response.status(), 200);
    response.into_body()
}

/// Reads until a frame ends with a line break, or the body ends.
async fn next_line(body: &mut RecvStream) -> String {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        let data = match in_time(body.data()).await {
            None => break,
            // The response was complete before the request.
            Some(Err(error)) if error.reason() == Some(h2::Reason::NO_ERROR) => break,
            Some(data) => data.expect("no reset"),
        };
        body.flow_control().release_capacity(data.len()).expect("it was received");
        line.extend_from_slice(&data);
    }
    String::from_utf8(line).expect("it is text")
}

async fn status_of(stream: &mut RecvStream) -> http::HeaderValue {
    in_time(stream.trailers()).await.expect("no reset").expect("trailers")["grpc-status"].clone()
}

#[tokio::test]
async fn json_streams_share_a_connection_without_blocking_it() {
    let cluster = Cluster::quick(1).await;
    let client = Client::of(&cluster).await;
    let mut stalled = body_of(client.send("POST /v3/watch", &[], JSON_WATCH).await).await;
    assert!(next_line(&mut stalled).await.contains(r#""created":true"#));
    // More than the limit of concurrent streams.
    let watch = |client: Client| async move {
        body_of(client.send("POST /v3/watch", &[], r#"{"create_request":{"key":"Yg=="}}"#).await).await
    };
    let _idle = client.many(1100, watch).await;
    let value = "A".repeat(1_600_000);
    let put = client.ask("POST /v3/kv/put", &[], &format!(r#"{{"key":"YQ==","value":"{value}"}}"#)).await;
    assert!(put.starts_with("200"), "{put}");
    assert!(client.ask("POST /v3/kv/range", &[], KEY).await.contains(&value));
    // More than the places of HTTP connections.
    let mut probes = Vec::new();
    for _ in 0..200 {
        probes.push(client.send("GET /version", &[], "").await);
    }
    for probe in probes {
        assert!(next_line(&mut body_of(probe).await).await.contains("etcdserver"));
    }
    let event: Value = serde_json::from_str(&next_line(&mut stalled).await).expect("one line of JSON");
    assert!(event["result"]["events"][0]["kv"]["value"] == value);
    drop(stalled);
    let is_cancelled = async || {
        let response = in_time(client.send("GET /metrics", &[], "").await).await;
        let mut metrics = response.expect("a response").into_body();
        loop {
            let lines = next_line(&mut metrics).await;
            if lines.is_empty() || lines.contains("distribkv_mvcc_watch_streams 1100\n") {
                return !lines.is_empty();
            }
        }
    };
    wait_until("the reset ends its watch alone", is_cancelled).await;
}

#[tokio::test]
async fn each_request_has_its_own_login() {
    let cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    let (client, root) = (Client::of(&cluster).await, token_of(cluster.node(1), "root").await);
    let (bearer, large) = (format!("Bearer {root}"), " ".repeat(3_200_000));
    let login = ("authorization", bearer.as_str());
    let cases: &[(&str, Headers<'_>, &str, &str, &str)] = &[
        ("POST /v3/kv/put", &[login, ("expect", "100-continue")], KEY, "200", "revision"),
        ("POST /v3/kv/put", &[], KEY, "400", "user name is empty"),
        ("POST /v3/kv/put", &[login, ("grpc-metadata-token", "x")], "?", "401", "invalid auth token"),
        ("POST /v3/kv/put", &[login, ("origin", "null")], KEY, "403", "Origin"),
        ("POST /v3/kv/put", &[login, ("grpc-timeout", "soon")], KEY, "400", "grpc-timeout"),
        ("POST /v3/kv/put", &[login], &large, "429", "too large"),
        ("GET /v3/kv/put", &[login], "", "501", "use POST"),
        ("POST /v3/watch", &[("authorization", "x")], JSON_WATCH, "200", INVALID),
        ("POST /v3/watch", &[], JSON_WATCH, "200", MISSING),
        ("GET /", &[login], "", "200", "content-security-policy"),
        ("GET /", &[("authorization", "Basic cm9vdDpyb290LXNlY3JldA==")], "", "200", "text/html"),
        ("GET /", &[], "", "401", "www-authenticate"),
        ("HEAD /version", &[], "", "200", "content-length"),
        ("PUT /version", &[], "", "405", "GET, HEAD"),
    ];
    for (line, headers, body, status, part) in cases {
        let found = client.ask(line, headers, body).await;
        assert!(found.starts_with(status) && found.contains(part), "{line} {headers:?}: {found:.600}");
    }
}

#[tokio::test]
async fn a_watcher_without_a_login_is_cancelled_and_jetcd_sees_no_status() {
    let cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    let (client, app) = (Client::of(&cluster).await, token_of(cluster.node(1), "app").await);
    let mut parked = Vec::new();
    for (token, reason, status) in [("x", INVALID, "16"), ("", MISSING, "3"), (&app, DENIED, "1")] {
        parked.push(client.cancelled_watch(JAVA, token, reason).await);
        assert_eq!(status_of(&mut client.cancelled_watch("grpc-go/1.70", token, reason).await).await, status);
    }
    // A connection keeps 4096 of them, which exceeds its limit of concurrent streams.
    let refused = |client: Client| async move { client.cancelled_watch(JAVA, "x", INVALID).await };
    let _kept = client.many(4000, refused).await;
    for stream in &mut parked {
        assert!(poll_once(stream.data()).await.is_none(), "it has neither data nor an end");
    }
    let _newest = client.many(100, refused).await;
    assert_eq!(status_of(&mut parked[0]).await, "0");
}
