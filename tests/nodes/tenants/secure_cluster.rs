//! A cluster with TLS, and clients that reach its keyspaces in every way.

use std::error::Error;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use distribkv::client::Security;
use distribkv::tls::{ClientTls, Files, Subject};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use serde_json::{Value, json};
use tonic::Status;
use tonic::transport::Channel;

use crate::access::support::Stream;
use crate::conformance::schema::Method;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, WAIT_MAX, free_port};

/// No test resolves a name below it: clients connect to the loopback address.
pub const DOMAIN: &str = "keyspaces.test";
const HOSTS: [&str; 5] =
    ["127.0.0.1", "otherkeyspaces.test", "*.keyspaces.test", "*.node-1.keyspaces.test", DOMAIN];
/// A watch may be open during a whole test.
const STREAM_TIMEOUT: Duration = Duration::from_secs(240);

type Failure = Box<dyn Error>;

impl Cluster {
    /// A running cluster with TLS, in which node n adds n - 1 to the ports of keyspaces. `root`, `holder` and
    /// `nobody` have certificates, and kvctl runs as `root`.
    pub async fn secure(nodes: u32) -> Self {
        let mut cluster = Self::new(nodes, &["--shards", "2", "--cores", "2", "--no-pin"]);
        for name in ["node", "root", "holder", "nobody"] {
            cluster.issue(name, Subject { name, hosts: &HOSTS, days: 90 });
        }
        let tls = "--cert-file node.crt --key-file node.key --trusted-ca-file ca.crt --client-cert-auth";
        for node in &mut cluster.nodes {
            node.flags = format!("{tls} --keyspace-port-offset={}", node.id - 1);
        }
        cluster.kvctl_flags = "--timeout 25s --cacert ca.crt --cert root.crt --key root.key".into();
        cluster.start_all().await;
        cluster.kvctl(&format!("cluster set keyspace-domain={DOMAIN}")).await.assert_prints(&[]);
        cluster
    }

    /// `root` on the main port of a node.
    pub fn root(&self, id: u32) -> Client {
        let address: std::net::SocketAddr = self.node(id).address.parse().expect("an address");
        Client {
            dir: self.dir().into(),
            port: address.port(),
            server_name: "127.0.0.1".into(),
            preamble: None,
            certificate: "root",
            authorization: String::new(),
        }
    }

    /// Creates a keyspace. Returns `root` on its port of the first node.
    pub async fn create(&self, name: &str) -> Client {
        let client = self.root(1).on_port(keyspace_port());
        self.kvctl(&format!("keyspace create {name} --port {}", client.port)).await.assert_prints(&[]);
        for offset in 0..self.nodes.len() as u16 {
            client.on_port(client.port + offset).wait_for("/readyz", 200, "ok").await;
        }
        client
    }
}

/// The first of three free ports.
pub fn keyspace_port() -> u16 {
    let mut triples = (0..1000).map(|_| [free_port(), free_port(), free_port()]);
    triples.find(|[first, _, last]| first + 2 == *last).expect("three ports in a row are free")[0]
}

/// Makes a new connection for each call.
///
/// Requests are JSON with bytes in single quotes. A failure is an answer with `code` and `message`.
#[derive(Clone, Debug)]
pub struct Client {
    dir: PathBuf,
    pub port: u16,
    /// Only for HTTP/1.
    server_name: String,
    /// Only for gRPC.
    preamble: Option<String>,
    certificate: &'static str,
    pub authorization: String,
}

impl Client {
    pub fn on_port(&self, port: u16) -> Self {
        Self { port, ..self.clone() }
    }

    pub fn with_server_name(&self, host: &str) -> Self {
        Self { server_name: host.into(), ..self.clone() }
    }

    /// Selects a keyspace by a preamble for gRPC, and by the server name for HTTP/1.
    pub fn naming(&self, keyspace: &str) -> Self {
        Self { preamble: Some(keyspace.into()), ..self.with_server_name(&format!("{keyspace}.{DOMAIN}")) }
    }

    pub fn with_certificate(&self, certificate: &'static str) -> Self {
        Self { certificate, authorization: String::new(), ..self.clone() }
    }

    pub fn with_authorization(&self, text: &str) -> Self {
        Self { authorization: text.into(), ..self.with_certificate("nobody") }
    }

    pub async fn log_in(&self, name: &str, password: &str) -> Self {
        let answer = self.ask("Authenticate", &json!({"name": name, "password": password}).to_string()).await;
        self.with_authorization(answer["token"].as_str().expect("a token"))
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.join(self.certificate).with_extension(extension)
    }

    /// A channel that connects with its first call.
    pub fn channel(&self) -> Channel {
        let [cert, key, ca] = [self.file("crt"), self.file("key"), self.dir.join("ca.crt")].map(Some);
        let mut security =
            Security::default().with_tls(ClientTls::load(Files { cert, key, ca }).expect("valid"));
        if let Some(name) = &self.preamble {
            security = security.with_keyspace(name.as_str());
        }
        security.channel(&format!("127.0.0.1:{}", self.port), WAIT_MAX).expect("an address")
    }

    /// Starts a call. A method of etcd has its short name. Any other one has its path, and an empty request.
    pub async fn open(&self, method: &str, request: &str) -> Result<Stream, Status> {
        let channel = self.channel();
        if method.starts_with('/') {
            return Stream::open_on(channel, STREAM_TIMEOUT, &self.authorization, method, Vec::new()).await;
        }
        let method = Method::named(method);
        let request =
            method.encode_request(&serde_json::from_str(&request.replace('\'', "\"")).expect(request));
        Stream::open_on(channel, STREAM_TIMEOUT, &self.authorization, &method.path, request).await
    }

    /// All answers of a gRPC call, or the first one of an endless stream.
    pub async fn call(&self, method: &str, request: &str) -> Vec<Value> {
        let exchange = async {
            let (mut stream, mut answers) = (self.open(method, request).await?, Vec::new());
            while let Some(bytes) = stream.answers.message().await? {
                answers.push(match method.starts_with('/') {
                    true => String::from_utf8_lossy(&bytes).into(),
                    false => Method::named(method).decode_response(&bytes),
                });
                if is_endless(method) {
                    break;
                }
            }
            Ok::<Vec<Value>, Status>(answers)
        };
        let answers = tokio::time::timeout(WAIT_MAX, exchange).await.expect(method);
        answers
            .unwrap_or_else(|status| vec![json!({"code": status.code() as i32, "message": status.message()})])
    }

    /// The answer of a gRPC call that has to succeed.
    pub async fn ask(&self, method: &str, request: &str) -> Value {
        let answer = self.call(method, request).await.remove(0);
        assert!(answer["code"].is_null(), "{method} {request} of {self:?}: {answer}");
        answer
    }

    /// Like [`Self::call`], through the gateway.
    pub fn post(&self, path: &str, request: &str) -> Vec<Value> {
        let (_, body) = self.http("POST", path, &with_base64(request)).expect(path);
        let answer_of = |line| {
            let line: Value = serde_json::from_str(line).expect(line);
            line.get("result").unwrap_or(&line).clone()
        };
        body.lines().map(answer_of).collect()
    }

    /// The status code and the body. The code is 0 if there is no response.
    pub fn get(&self, path: &str) -> (u16, String) {
        self.http("GET", path, "").unwrap_or_else(|error| (0, error.to_string()))
    }

    pub async fn wait_for(&self, path: &str, code: u16, part: &str) {
        let is_expected = |(found, body): &(u16, String)| *found == code && body.contains(part);
        wait_until(&format!("{path} answers {code} {part:?}"), async || observe(self.get(path), is_expected))
            .await;
    }

    pub fn http(&self, verb: &str, path: &str, body: &str) -> Result<(u16, String), Failure> {
        let mut head = format!("{verb} {path} HTTP/1.0\r\nContent-Length: {}\r\n", body.len());
        match self.authorization.as_str() {
            "" => {}
            basic if basic.starts_with("Basic ") => head += &format!("Authorization: {basic}\r\n"),
            token => head += &format!("Authorization: Bearer {token}\r\n"),
        }
        let mut reader = BufReader::new(self.send(format!("{head}\r\n{body}").as_bytes())?);
        let head: Vec<_> =
            (&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
        let mut body = String::new();
        while reader.read_line(&mut body).is_ok_and(|bytes| bytes > 0) && !is_endless(path) {}
        Ok((head.first().ok_or("no response")?[9..12].parse()?, body))
    }

    /// Sends the first bytes after a handshake without ALPN.
    pub fn send(&self, bytes: &[u8]) -> Result<StreamOwned<ClientConnection, TcpStream>, Failure> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.dir.join("ca.crt"))?)?;
        let chain = vec![CertificateDer::from_pem_file(self.file("crt"))?];
        let config =
            ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
                .with_safe_default_protocol_versions()?
                .with_root_certificates(roots)
                .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(self.file("key"))?)?;
        let connection = ClientConnection::new(config.into(), self.server_name.clone().try_into()?)?;
        let mut stream = StreamOwned::new(connection, TcpStream::connect(("127.0.0.1", self.port))?);
        stream.sock.set_read_timeout(Some(WAIT_MAX))?;
        stream.sock.set_nodelay(true)?;
        stream.write_all(bytes)?;
        Ok(stream)
    }
}

fn is_endless(method: &str) -> bool {
    ["watch", "observe", "keepalive", "pipeline"].iter().any(|end| method.to_lowercase().ends_with(end))
}

/// Turns bytes in single quotes into strings of the gateway.
pub fn with_base64(text: &str) -> String {
    let convert = |(index, part): (usize, &str)| match index % 2 {
        0 => part.to_owned(),
        _ => format!("\"{}\"", BASE64_STANDARD.encode(part)),
    };
    text.split('\'').enumerate().map(convert).collect()
}
