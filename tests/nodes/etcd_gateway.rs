//! The JSON gateway, on the level of HTTP. `tests/clients` calls it with stock clients, TLS and logins.

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::processes::etcd::{get, kv, put};
use crate::processes::{Cluster, WAIT_MAX};

/// A persistent connection.
struct Client(BufReader<TcpStream>);

impl Client {
    async fn of(cluster: &Cluster) -> Self {
        Self(BufReader::new(TcpStream::connect(&cluster.node(1).address).await.expect("the node listens")))
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        let read = tokio::time::timeout(WAIT_MAX, self.0.read_line(&mut line)).await;
        assert!(read.expect("the node answers").expect("it is text") > 0, "the connection is closed");
        line.trim_end().to_owned()
    }

    async fn json(&mut self, length: usize) -> Value {
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).await.expect("the body follows");
        serde_json::from_slice(&body).expect("it is JSON")
    }

    /// Returns the status code, and the body unless it has chunks.
    async fn post(&mut self, path: &str, headers: &str, body: &str) -> (u16, Value) {
        let length = body.len();
        let text =
            format!("POST {path} HTTP/1.1\r\nHost: h\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
        self.0.write_all(text.as_bytes()).await.expect("it is open");
        let (code, mut length) = (self.line().await[9..12].parse().expect("a status code"), None);
        while let Some((name, value)) = self.line().await.split_once(": ") {
            length = length.or((name == "Content-Length").then(|| value.parse().expect("a number")));
        }
        (code, if let Some(length) = length { self.json(length).await } else { Value::Null })
    }

    async fn chunk(&mut self) -> Value {
        let length = usize::from_str_radix(&self.line().await, 16).expect("the size of a chunk");
        let mut message = self.json(length + 2).await;
        message["result"].take()
    }
}

#[tokio::test]
async fn calls_and_watches_have_the_json_of_etcd() {
    let cluster = Cluster::quick(1).await;
    let (mut client, mut watch) = (Client::of(&cluster).await, Client::of(&cluster).await);
    assert_eq!(watch.post("/v3/watch", "", r#"{"create_request":{"key":"YQ=="}}"#).await.0, 200);
    assert_eq!(watch.chunk().await["created"], true);
    let granted = client.post("/v3beta/lease/grant", "", r#"{"ID":9007199254740993,"TTL":"60"}"#).await.1;
    assert_eq!(granted["ID"], "9007199254740993");
    let body = r#"{"key":"YQ==","value":"Yg==\n","lease":"9007199254740993","prevKv":null,"unknown":1}"#;
    assert_eq!(client.post("/v3/kv/put", "", body).await.1["header"]["revision"], "2");
    let stored = json!({"key": "YQ==", "value": "Yg==", "create_revision": "2", "mod_revision": "2",
                        "version": "1", "lease": "9007199254740993"});
    assert_eq!(client.post("/v3/kv/range", "", r#"{"key":"YQ=="}"#).await.1["kvs"], json!([stored]));
    assert_eq!(watch.chunk().await["events"], json!([{ "kv": stored }]));
    kv(cluster.node(1)).put(put("a", vec![0; 1_200_000])).await.expect("it is served");
    assert_eq!(watch.chunk().await["events"][0]["kv"]["value"], "A".repeat(1_600_000));
    let list = client.post("/v3/kv/range", "", r#"{"key":"YQ==","range_end":"Yg=="}"#).await.1;
    assert!(list["count"] == "1" && list["kvs"][0]["value"] == "A".repeat(1_600_000), "a list in parts");
    assert_eq!(client.post("/v3/maintenance/status", "", "").await.1["version"], "3.7.4");
}

#[tokio::test]
async fn a_refused_request_names_the_cause_and_changes_nothing() {
    let cluster = Cluster::quick(1).await;
    let large = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(2_200_000));
    for (path, headers, body, code, cause) in [
        ("/v3/kv/put", "Origin: http://example.test\r\n", r#"{"key":"YQ=="}"#, 403, "Origin"),
        ("/v3/kv/put", "", r#"{"key":"YQ==""#, 400, "EOF"),
        ("/v3/kv/put", "", r#"{"key":"YQ==","value":"!"}"#, 400, "base64"),
        ("/v3/kv/put", "", r#"{"key":"YQ==","lease":5}"#, 404, "requested lease not found"),
        ("/v3/kv/put", "", &large, 400, "request is too large"),
        ("/v3/kv/none", "", "", 404, "Not Found"),
    ] {
        let (found, error) = Client::of(&cluster).await.post(path, headers, body).await;
        assert!(found == code && error["message"].to_string().contains(cause), "{cause}: {found} {error}");
    }
    assert_eq!(kv(cluster.node(1)).range(get("a")).await.expect("it is served").into_inner().count, 0);
}

#[tokio::test]
async fn an_error_does_not_quote_the_body() {
    let cluster = Cluster::quick(1).await;
    let text = format!("\"{}\"", "\x7f".repeat(3_000_000));
    for body in [format!(r#"{{"compare":{text}}}"#), format!(r#"{{"compare":[{text}]}}"#), text] {
        let (code, error) = Client::of(&cluster).await.post("/v3/kv/txn", "", &body).await;
        assert!(code == 400 && error["message"].to_string().len() < 200, "{code} {error}");
    }
}

#[tokio::test]
async fn the_login_is_checked_before_the_body() {
    let cluster = Cluster::quick(1).await;
    let (mut client, root) = (Client::of(&cluster).await, r#"{"name":"root","password":"secret"}"#);
    for (path, body) in
        [("user/add", root), ("user/grant", r#"{"user":"root","role":"root"}"#), ("enable", "")]
    {
        assert_eq!(client.post(&format!("/v3/auth/{path}"), "", body).await.0, 200, "{path}");
    }
    let token = client.post("/v3/auth/authenticate", "", root).await.1["token"].take();
    let login = format!("Authorization: {}\r\n", token.as_str().expect("a token"));
    for (headers, cause) in
        [("", "user name is empty"), ("Authorization: x\r\n", "auth token"), (&login, "JSON")]
    {
        let error = client.post("/v3/kv/txn", headers, &"?".repeat(1_000_000)).await.1;
        assert!(error["message"].to_string().contains(cause), "{cause}: {error}");
    }
}
