//! TLS with real processes: every combination of settings, the errors of both sides, and the replacement of
//! certificates under load.

use std::cell::Cell;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use distribkv::admission::{HELLO_BYTES, VERDICT_BYTES};
use distribkv::client::{Clerk, Options, Security, Writes};
use distribkv::host::frame::MAGIC;
use distribkv::http2::frame::PREFACE;
use distribkv::tls::{Authority, ClientTls, Files, Subject};
use distribkv::wire::v1::IdentifyRequest;
use distribkv::wire::v1::cluster_client::ClusterClient;
use distribkv::wire::v1::kv_client::KvClient;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::processes::skip::works_or_skip;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Exit, KVCTL, KVSERVER, Process, WAIT_MAX, free_port, get, new_dir, put};

mod bursts;
mod exposure;
mod forms;
mod issuing;
mod peers;
mod revocation;
mod variables;

const NODE: Subject<'_> = Subject { name: "node", hosts: &["127.0.0.1"], days: 90 };
const CLIENT: Subject<'_> = Subject { name: "client", hosts: &[], days: 90 };

const FOR_CLIENTS: &str =
    " --cert-file node.crt --key-file node.key --trusted-ca-file ca.crt --client-cert-auth";
const FOR_PEERS: &str = " --peer-cert-file node.crt --peer-key-file node.key --peer-trusted-ca-file ca.crt";
const AS_CLIENT: &str = "--cacert ca.crt --cert client.crt --key client.key";

/// A directory with the files of a CA, a node and a client. Programs run in it.
struct Pki {
    dir: TempDir,
    ca: Authority,
}

impl Pki {
    fn new() -> Self {
        let pki = Self { dir: new_dir(), ca: Authority::new("ca").expect("a CA") };
        pki.write("ca.crt", &pki.ca.pem());
        pki.issue(&pki.ca, NODE);
        pki.issue(&pki.ca, CLIENT);
        pki
    }

    /// Replaces a file atomically.
    fn write(&self, name: &str, text: &str) {
        let new = self.dir.path().join("new");
        fs::write(&new, text).and_then(|()| fs::rename(new, self.dir.path().join(name))).expect("writable");
    }

    fn issue(&self, ca: &Authority, subject: Subject<'_>) {
        ca.issue(subject).and_then(|issued| issued.write(self.dir.path(), subject.name)).expect("writable");
    }

    fn client(&self) -> ClientTls {
        let file = |name| Some(self.dir.path().join(name));
        let files = Files { cert: file("client.crt"), key: file("client.key"), ca: file("ca.crt") };
        ClientTls::load(files).expect("valid files")
    }

    fn command(&self, mut command: Command, flags: &str) -> Command {
        command.args(flags.split_whitespace()).current_dir(self.dir.path());
        command
    }

    fn spawn(&self, command: Command, flags: &str) -> Process {
        Process::start(self.command(command, flags))
    }

    async fn run(&self, program: &str, flags: &str) -> Exit {
        self.spawn(Command::new(program), flags).wait_for_exit().await
    }

    fn start(&self, cluster: &mut Cluster, id: u32, flags: &str) {
        cluster.launch(id, self.command(cluster.command(id), flags));
    }

    async fn cluster(&self, nodes: u32, flags: &str) -> Cluster {
        let mut cluster = Cluster::new(nodes, &["--shards", "2"]);
        cluster
            .start_all_with(|_, command| _ = command.args(flags.split_whitespace()).current_dir(&self.dir))
            .await;
        cluster
    }
}

#[track_caller]
fn assert_exit(exit: &Exit, code: i32, part: &str) {
    assert!(exit.code == Some(code) && exit.output.contains(part), "expected {code} and {part:?}: {exit:?}");
}

/// Waits until every node has reloaded its files for clients and for peers this number of times.
async fn wait_for_reloads(cluster: &Cluster, times: usize) {
    for node in &cluster.nodes {
        let log = async || {
            observe(node.process().output(), |it| it.matches("reloaded the TLS").count() >= 2 * times)
        };
        wait_until(&format!("node {} reloads its files", node.id), log).await;
    }
}

#[tokio::test]
async fn the_ca_and_all_certificates_are_replaced_under_load() {
    let pki = Pki::new();
    let mut cluster = pki.cluster(3, &[FOR_CLIENTS, FOR_PEERS].concat()).await;
    let security = Security::default().with_tls(pki.client());
    let clerk = Clerk::connect_secure(cluster.addresses(), Options::default(), security.clone());
    let (clerk, is_done) = (clerk.expect("valid endpoints"), Cell::new(false));
    let load = async {
        let mut appends = 0;
        while !is_done.get() {
            clerk.append("count", "x").await.expect("the Clerk connects again if it has to");
            // Without retries, so that one failed handshake fails the test.
            let channel =
                security.channel(&cluster.nodes[appends % 3].address, WAIT_MAX).expect("an address");
            // The links of the old CA end with it, so a read may find no leader for a moment.
            let identified = ClusterClient::new(channel).identify(IdentifyRequest {}).await;
            identified.expect("a new connection works");
            appends += 1;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        appends
    };
    let replace = async {
        let next = Authority::new("next").expect("a CA");
        pki.write("ca.crt", &(pki.ca.pem() + &next.pem()));
        wait_for_reloads(&cluster, 1).await;
        pki.issue(&next, CLIENT);
        let renewed = next.issue(Subject { days: 10, ..NODE }).expect("valid names");
        pki.write("node.crt", &renewed.cert);
        cluster.node(1).process().wait_for_line("previous ones: TLS: node.key: the key does not match").await;
        pki.write("node.key", &renewed.key);
        wait_for_reloads(&cluster, 2).await;
        for log in cluster.nodes.iter().map(|node| node.process().output()) {
            assert!(!log.contains("link down") && !log.contains("connection failed"), "{log}");
        }
        pki.write("ca.crt", &next.pem());
        wait_for_reloads(&cluster, 3).await;
        is_done.set(true);
    };
    let (appends, ()) = tokio::join!(load, replace);
    assert_eq!(clerk.get("count").await.expect("a read").kv.map(|kv| kv.value.len()), Some(appends));
    for node in &cluster.nodes {
        node.process().wait_for_line("the certificate node.crt expires on").await;
        node.process().wait_for_line("closing the connections of a peer whose certificate").await;
    }
    // The restarted node trusts only the new CA.
    cluster.kill(3);
    pki.start(&mut cluster, 3, &[FOR_CLIENTS, FOR_PEERS].concat());
    cluster.wait_until_ready(3).await;
    clerk.status_at(cluster.address(3)).await.expect("the old Clerk connects with the new files");
    pki.issue(&pki.ca, CLIENT);
    let old = pki.run(KVCTL, &format!("--endpoints {} {AS_CLIENT} get count", cluster.node(1).address)).await;
    assert_exit(&old, 3, "it does not trust its CA");
}

#[tokio::test]
async fn curl_scrapes_the_expiry_of_the_certificates() {
    if !works_or_skip("curl --version") {
        return;
    }
    let pki = Pki::new();
    let cluster = pki.cluster(1, FOR_CLIENTS).await;
    let flags = format!("-sS --noproxy * {AS_CLIENT} https://{}/metrics", cluster.node(1).address);
    let scrape = pki.run("curl", &flags).await;
    assert_exit(&scrape, 0, "certificate=\"trusted_ca_file\"");
    let value = |selector| crate::processes::web::sum(&scrape.output, selector);
    let expiry = value("distribkv_tls_certificate_expiry_timestamp_seconds cert_file");
    let days = (expiry - value("process_start_time_seconds")) / 86_400.0;
    assert!((89.0..91.0).contains(&days), "{days}");
}

#[tokio::test]
async fn tls_for_clients_and_for_peers_are_independent() {
    let pki = Pki::new();
    for (node_flags, right, wrong, reason) in [
        ("--cert-file node.crt --key-file node.key", "--cacert ca.crt", "", "this node requires TLS"),
        (FOR_PEERS, "", "--cacert ca.crt --cert node.crt --key node.key", "it does not use TLS"),
    ] {
        let cluster = pki.cluster(2, node_flags).await;
        let put = format!("--endpoints {} put a b", cluster.addresses().join(","));
        assert_exit(&pki.run(KVCTL, &format!("{put} {right}")).await, 0, "");
        assert_exit(&pki.run(KVCTL, &format!("{put} {wrong}")).await, 3, reason);
    }
}

#[tokio::test]
async fn refused_clients_and_the_log_name_the_cause() {
    let (pki, foreign) = (Pki::new(), Authority::new("foreign").expect("a CA"));
    pki.write("other-ca.crt", &foreign.pem());
    pki.issue(&foreign, Subject { name: "other", ..CLIENT });
    pki.issue(&pki.ca, Subject { name: "old", days: -1, ..CLIENT });
    let cluster = pki.cluster(1, FOR_CLIENTS).await;
    let node = cluster.node(1);
    // The test waits for less than this timeout. The second endpoint is down.
    let kvctl = format!("--timeout 1h --endpoints {},127.0.0.1:{}", node.address, free_port());
    for (flags, at_client, at_node) in [
        ("", "this node requires TLS", "a client uses plain text"),
        ("--cacert ca.crt", "requires a client certificate", "it needs one of a CA in ca.crt"),
        ("--cacert other-ca.crt", "not signed by a CA in other-ca.crt", "refused the certificate node.crt"),
        ("--cacert ca.crt --cert other.crt --key other.key", "other.crt: it does not", "by a CA in ca.crt"),
    ] {
        for command in ["put a b", "get a", "status", "--keyspace etcd put a b", "user list"] {
            assert_exit(&pki.run(KVCTL, &format!("{kvctl} {flags} {command}")).await, 3, at_client);
        }
        assert!(node.process().wait_for_line(at_node).await.contains("127.0.0.1"));
    }
    let expired =
        pki.run(KVCTL, &format!("{kvctl} --cacert ca.crt --cert old.crt --key old.key get a")).await;
    assert_exit(&expired, 2, "old.crt: the certificate expired on");
    let named = node.address.replace("127.0.0.1", "localhost");
    for endpoint in [&node.address, &named].into_iter().flat_map(|it| [it.clone(), format!("https://{it}")]) {
        let clerk = Clerk::connect([endpoint]).expect("an endpoint").with_writes(Writes::Unstamped);
        let error = clerk.put("a", "b").await.expect_err("no certificate");
        assert!(error.is_not_executed() && error.to_string().contains("TLS"), "{error}");
    }
    assert_exit(&pki.run(KVCTL, &format!("{kvctl} {AS_CLIENT} get a")).await, 1, "no such key");
}

#[tokio::test]
async fn nodes_with_other_tls_settings_get_no_link() {
    let (pki, foreign) = (Pki::new(), Pki::new());
    let mut cluster = Cluster::new(3, &[]);
    pki.start(&mut cluster, 1, FOR_PEERS);
    pki.start(&mut cluster, 2, "");
    foreign.start(&mut cluster, 3, FOR_PEERS);
    for (id, line) in [
        (1, "a peer uses plain text, but this node requires TLS"),
        (1, "the peer sent plain text"),
        (2, "the peer requires TLS, but this node has no --peer-cert-file"),
        (2, "a peer uses TLS, but this node has no --peer-cert-file"),
        (1, "the peer's certificate is not signed by a CA in ca.crt"),
        (3, "the peer refused the certificate node.crt: it does not trust its CA"),
    ] {
        cluster.node(id).process().wait_for_line(line).await;
    }
}

type Failure = Box<dyn std::error::Error>;
type RawStream = rustls::StreamOwned<rustls::ClientConnection, std::net::TcpStream>;

/// A client with the certificate of this name, which offers these protocols.
fn raw_config(pki: &Pki, name: &str, protocols: &[&str]) -> Result<Arc<rustls::ClientConfig>, Failure> {
    let file = |name: &str, extension| pki.dir.path().join(name).with_extension(extension);
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(pki.ca.pem().as_bytes())?)?;
    let chain = vec![CertificateDer::from_pem_file(file(name, "crt"))?];
    let mut config = rustls::ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(file(name, "key"))?)?;
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    Ok(config.into())
}

/// Connects, and sends the first message of the handshake.
fn begin_handshake(config: Arc<rustls::ClientConfig>, address: &str) -> Result<RawStream, Failure> {
    let connection = rustls::ClientConnection::new(config, "127.0.0.1".try_into()?)?;
    let mut stream = rustls::StreamOwned::new(connection, std::net::TcpStream::connect(address)?);
    stream.sock.set_read_timeout(Some(WAIT_MAX))?;
    stream.sock.set_nodelay(true)?;
    stream.conn.write_tls(&mut stream.sock)?;
    Ok(stream)
}

/// Sends bytes with the certificate of this name, and returns all bytes of the answer.
fn exchange(
    pki: &Pki,
    name: &str,
    address: &str,
    protocols: &[&str],
    request: &[u8],
) -> Result<Vec<u8>, Failure> {
    let mut stream = begin_handshake(raw_config(pki, name, protocols)?, address)?;
    stream.write_all(request)?;
    let mut answer = Vec::new();
    // A refused connection ends with an error.
    let _ = stream.read_to_end(&mut answer);
    Ok(answer)
}

#[tokio::test]
async fn the_offered_protocols_separate_clients_from_links() {
    let pki = Pki::new();
    let cluster = pki.cluster(1, &[FOR_CLIENTS, FOR_PEERS].concat()).await;
    let address = &cluster.node(1).address;
    let send =
        |protocols: &[&str], bytes: &[u8]| exchange(&pki, "node", address, protocols, bytes).expect("TLS");
    let hello = [&MAGIC[..], &[0; HELLO_BYTES]].concat();
    let page = b"GET /metrics HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    for protocols in [&["http/1.1"][..], &[]] {
        assert!(String::from_utf8_lossy(&send(protocols, page)).contains("peer_cert_file"), "{protocols:?}");
        assert_eq!(send(protocols, &hello), b"");
    }
    assert_eq!(send(&["distribkv-peer"], &hello).len(), VERDICT_BYTES);
    assert_eq!(send(&["distribkv-peer"], page), b"");
    assert_eq!(send(&["h2", "distribkv-peer"], PREFACE), b"");
    let (mut plain, mut answer) = (TcpStream::connect(address).await.expect("a node"), String::new());
    plain.write_all(page).await.expect("an open connection");
    plain.read_to_string(&mut answer).await.expect("an answer");
    assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("requires TLS"), "{answer}");
}

#[tokio::test]
async fn large_answers_arrive_while_handshakes_stall() {
    let pki = Pki::new();
    let cluster = pki.cluster(1, FOR_CLIENTS).await;
    let address = &cluster.node(1).address;
    let mut stalled = Vec::new();
    for _ in 0..50 {
        let mut stream = TcpStream::connect(address).await.expect("the node listens");
        stream.write_all(&[0x16, 3, 1, 2, 0, 1]).await.expect("an open connection");
        stalled.push(stream);
    }
    let channel = Security::default().with_tls(pki.client()).channel(address, WAIT_MAX).expect("an address");
    let value: Vec<u8> = (0..1_000_000_u32).map(|at| (at % 251) as u8).collect();
    KvClient::new(channel.clone()).put(put("large", &value)).await.expect("a write");
    let mut reads = tokio::task::JoinSet::new();
    for mut kv in vec![KvClient::new(channel); 12] {
        reads.spawn(async move { kv.get(get("large")).await.expect("a read").into_inner().kv });
    }
    assert!(reads.join_all().await.into_iter().all(|kv| kv.is_some_and(|kv| kv.value == value)));
    // The rest of the record is not a valid hello.
    stalled[0].write_all(&[0; 511]).await.expect("an open connection");
    assert_eq!(stalled[0].read_u8().await.expect("an alert"), 0x15);
}

#[tokio::test]
async fn a_node_with_wrong_files_does_not_start() {
    let pki = Pki::new();
    pki.issue(&pki.ca, Subject { name: "old", days: -1, ..NODE });
    pki.write("node.toml", "[node]\ncert_file = 'node.crt'\nkey_file = 'client.key'");
    for (flags, reason) in [
        ("--cert-file node.crt", "--cert-file: needs --key-file"),
        ("--client-cert-auth=true", "needs --trusted-ca-file"),
        ("--peer-cert-file node.crt --peer-key-file node.key", "needs --peer-trusted-ca-file"),
        ("--peer-cert-allowed-cn node", "--peer-cert-allowed-cn: needs --peer-cert-file"),
        ("--peer-cert-allowed-cn=", "--peer-cert-allowed-cn is empty"),
        ("--peer-tls-optional", "--peer-tls-optional: needs --peer-cert-file"),
        (&format!("{FOR_PEERS} --peer-cert-allowed-hostname a:1"), "is no host name"),
        ("--config node.toml", "client.key: the key does not match the first certificate in node.crt"),
        ("--config node.toml --key-file none.key", "none.key: No such file"),
        ("--cert-file old.crt --key-file old.key", "old.crt: the certificate expired on"),
        (FOR_PEERS, "node.crt: the peer certificate is not valid for the host localhost"),
    ] {
        let flags = format!("--id 1 --peers localhost:{} {flags}", free_port());
        pki.run(KVSERVER, &flags).await.assert_error(2, &[reason]);
    }
    assert!(!pki.dir.path().join("data").exists());
}

#[tokio::test]
async fn a_local_cluster_prints_commands_that_work() {
    let (pki, port) = (Pki::new(), free_port());
    let mut local = pki.spawn(Command::new(KVSERVER), &format!("local --tls --nodes 1 --base-port {port}"));
    let line = local.wait_for_line("--bin kvctl -- ").await;
    let (_, flags) = line.split_once(" -- ").expect("a cargo command");
    assert_exit(&pki.run(KVCTL, flags).await, 0, "");
    assert_exit(&pki.run(KVCTL, &format!("--endpoints localhost:{port} get a")).await, 3, "requires TLS");
    for key in ["data/tls/node.key", "data/tls/client.key"] {
        let mode = fs::metadata(pki.dir.path().join(key)).expect("a key").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{key}");
    }
    local.signal("INT");
    let exit = local.wait_for_exit().await;
    assert_exit(&exit, 0, "stopping");
}

#[tokio::test]
async fn the_health_tools_use_tls() {
    let (pki, port) = (Pki::new(), free_port());
    let flags = format!("-port {port} -cacert ca.crt -cert node.crt -key node.key");
    let server = pki.spawn(Command::new(env!("CARGO_BIN_EXE_grpc-test-server")), &flags);
    server.wait_for_line("listening").await;
    for (flags, code, line) in [(AS_CLIENT, 0, "SERVING"), ("-cacert ca.crt", 1, "a client certificate")] {
        let flags = format!("-addr https://127.0.0.1:{port} {flags}");
        assert_exit(&pki.run(env!("CARGO_BIN_EXE_grpc-test-client"), &flags).await, code, line);
    }
}
