//! Handshakes and streams over pipes in memory, and files in every form.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rustls::pki_types::UnixTime;
use rustls::sign::CertifiedKey;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

use super::certificate::{Certificate, DAY_SECONDS};
use super::credentials::{KeyPair, client_config, provider};
use super::explain::Explainer;
use super::handshake::Handshake;
use super::node::PEER_PROTOCOL;
use super::trust::{Presented, Purpose, Trust};
use super::verifier::Verifier;
use super::workers::Workers;
use super::*;

const NODE: Subject<'_> = Subject { name: "node", hosts: &["kv1"], days: 90 };
const ALICE: Subject<'_> = Subject { name: "alice", hosts: &[], days: 90 };

/// One CA for nodes and clients, with the files of `node` and `alice`.
struct Pki {
    dir: TempDir,
    ca: Authority,
}

impl Pki {
    fn new() -> Self {
        let pki = Self { dir: TempDir::new().expect("a directory"), ca: Authority::new("ca").expect("a CA") };
        pki.write("ca.crt", pki.ca.pem());
        for subject in [NODE, ALICE] {
            pki.issue(subject).write(pki.dir.path(), subject.name).expect("writable");
        }
        pki
    }

    fn issue(&self, subject: Subject<'_>) -> Issued {
        self.ca.issue(subject).expect("valid names")
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::write(self.dir.path().join(name), bytes).expect("writable");
    }

    fn files(&self, name: &str) -> Files {
        let file = |name: &str, extension| Some(self.dir.path().join(name).with_extension(extension));
        Files { cert: file(name, "crt"), key: file(name, "key"), ca: file("ca", "crt") }
    }

    fn options(&self) -> NodeOptions {
        NodeOptions {
            clients: self.files("node"),
            client_cert_auth: true,
            peers: self.files("node"),
            addresses: vec!["kv1:1".into(), "[fe80::2%eth0]:1".into()],
            own_address: "kv1:1".into(),
        }
    }

    fn node(&self) -> NodeTls {
        NodeTls::load(self.options()).expect("valid files")
    }

    /// Connects with a certificate that is not checked first. Returns the results of client and node.
    async fn present(&self, issued: Option<Issued>, protocol: &[u8]) -> (io::Result<u8>, io::Result<Remote>) {
        let own = issued.map(|issued| {
            let chain = pem::certificates(issued.cert.as_bytes()).expect("PEM");
            let key = pem::private_key(issued.key.as_bytes()).expect("PEM");
            let certified = CertifiedKey::from_der(chain, key, &provider()).expect("a pair");
            KeyPair { certified: Arc::new(certified), not_after: 0, common_name: None }
        });
        let trust = Trust::of_pem(self.ca.pem().as_bytes()).expect("a CA");
        let config =
            client_config(Verifier::new(trust).into(), own.as_ref(), protocol, &super::Protocols::default());
        let files = if own.is_some() { self.files("own") } else { Files::default() };
        let (near, far) = duplex(1 << 16);
        let client = async {
            let (mut stream, explainer) = (Stream::plain(near), Arc::new(Explainer::new("server", files)));
            let session = Handshake::new(&mut stream, Workers::Caller, &explainer, drop)
                .connect(config, "kv1:1")
                .await?;
            stream.encrypt(session);
            stream.read_u8().await
        };
        let (client, node) = tokio::join!(client, accept(self.node(), far));
        (client, node.map(|(_, remote)| remote))
    }
}

/// Accepts a connection, and sends one byte.
async fn accept(node: NodeTls, io: DuplexStream) -> io::Result<(Stream<DuplexStream>, Remote)> {
    let mut stream = Stream::plain(io);
    let (session, remote) = node.accept(&mut stream).await?;
    stream.encrypt(session);
    stream.write_u8(7).await?;
    Ok((stream, remote))
}

#[track_caller]
fn assert_fails<T>(result: Result<T, impl ToString>, part: &str) {
    let text = result.err().unwrap_or_else(|| panic!("no error with {part:?}")).to_string();
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

#[tokio::test]
async fn bytes_arrive_in_order_through_pipes_of_any_size() {
    let pki = Pki::new();
    let client = ClientTls::load(pki.files("alice")).expect("valid files");
    let sent: Vec<u8> = (0..200_000_u32).map(|at| (at % 251) as u8).collect();
    for (pipe_bytes, write_bytes) in [(61, 70_000), (4096, 100), (1 << 20, 200_000), (1 << 20, 333)] {
        let (near, far) = duplex(pipe_bytes);
        let sending = async {
            let mut stream = client.connect(near, "KV1.:1").await?;
            assert_eq!(stream.read_u8().await?, 7);
            for part in sent.chunks(write_bytes) {
                stream.write_all(part).await?;
            }
            stream.shutdown().await
        };
        let mut received = Vec::new();
        let receiving = async { accept(pki.node(), far).await?.0.read_to_end(&mut received).await };
        tokio::try_join!(sending, receiving).expect("a connection");
        assert!(received == sent, "{} bytes arrived through a pipe of {pipe_bytes}", received.len());
    }
}

#[tokio::test]
async fn the_common_name_counts_only_with_client_cert_auth() {
    let pki = Pki::new();
    let client = ClientTls::load(pki.files("alice")).expect("valid files");
    for (client_cert_auth, common_name) in [(true, Some("alice".to_owned())), (false, None)] {
        let node = NodeTls::load(NodeOptions { client_cert_auth, ..pki.options() }).expect("valid files");
        let (near, far) = duplex(1 << 16);
        let both = tokio::try_join!(client.connect(near, "kv1:1"), accept(node, far));
        assert_eq!(both.expect("a connection").1.1, Remote::Client { common_name, is_http2: true });
    }
}

#[tokio::test]
async fn both_sides_report_why_a_certificate_is_refused() {
    let pki = Pki::new();
    for protocol in [b"h2", PEER_PROTOCOL] {
        for (issued, at_client, at_node) in [
            (None, "requires a client certificate", "sent no certificate"),
            (Some(Pki::new().issue(NODE)), "own.crt: it does not trust its CA", "is not signed by a CA in /"),
            (Some(pki.issue(Subject { days: -1, ..NODE })), "own.crt: it has expired", "expired on 2"),
        ] {
            let (client, node) = pki.present(issued, protocol).await;
            assert_fails(client, at_client);
            assert_fails(node, at_node);
        }
    }
    let (near, far) = duplex(1 << 16);
    let client = ClientTls::load(pki.files("alice")).expect("valid files");
    let (client, node) = tokio::join!(client.connect(near, "kv9:1"), accept(pki.node(), far));
    assert_fails(client, "is not valid for the host kv9");
    assert_fails(node, "node.crt: it is not trusted, or not valid for this host name");
}

#[tokio::test]
async fn only_the_certificate_of_a_node_opens_a_link() {
    let pki = Pki::new();
    for subject in [ALICE, Subject { hosts: &["web"], ..NODE }] {
        let (client, node) = pki.present(Some(pki.issue(subject)), PEER_PROTOCOL).await;
        assert_fails(client, "any host in --peers");
        assert_fails(node, "is not that of a node");
    }
    let second = pki.issue(Subject { hosts: &["fe80::2"], ..NODE });
    assert_eq!(pki.present(Some(second), PEER_PROTOCOL).await.1.expect("a node"), Remote::Peer);
}

#[test]
fn a_ca_is_trusted_only_between_its_dates() {
    let key = rcgen::KeyPair::generate().expect("a key");
    let ca_for = |first_year, last_year| {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "ca");
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_before = rcgen::date_time_ymd(first_year, 1, 1);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        params
    };
    let issuer = rcgen::Issuer::new(ca_for(2000, 3000), &key);
    let leaf = rcgen::CertificateParams::default().signed_by(&key, &issuer).expect("a certificate");
    let [first, renewed] = [3000, 3200].map(|year| ca_for(2000, year).self_signed(&key).expect("a CA"));
    let verify = |cas: String, leaf: &rcgen::Certificate, year: u64| {
        let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * DAY_SECONDS));
        let presented = Presented { leaf: leaf.der(), intermediates: &[], now };
        let trust = Trust::of_pem(cas.as_bytes()).expect("valid CAs");
        let verified =
            trust.verify(presented, Purpose::Client, provider().signature_verification_algorithms.all);
        verified.map_err(|fault| Explainer::new("client", Files::default()).fault(&fault))
    };
    for certificate in [&leaf, &first] {
        assert_eq!(verify(first.pem(), certificate, 2900), Ok(()));
        assert_fails(verify(first.pem(), certificate, 1990), "is not valid before 2000-01-01");
        assert_fails(verify(first.pem(), certificate, 3100), "expired on 3000-01-01");
    }
    assert_eq!(verify(first.pem() + &renewed.pem(), &leaf, 3100), Ok(()));
}

#[test]
fn a_host_as_the_common_name_is_ambiguous_only_with_a_shared_ca_and_no_list() {
    let (pki, other) = (Pki::new(), Pki::new());
    let is_ambiguous =
        |options, policy| NodeTls::load_with(options, policy).expect("valid files").has_ambiguous_name();
    assert!(!is_ambiguous(pki.options(), PeerPolicy::default()));
    pki.issue(Subject { name: "kv1", ..NODE }).write(pki.dir.path(), "node").expect("writable");
    assert!(is_ambiguous(pki.options(), PeerPolicy::default()));
    assert!(!is_ambiguous(
        NodeOptions { clients: other.files("node"), ..pki.options() },
        PeerPolicy::default()
    ));
    let by_host = PeerPolicy { allowed_hosts: vec!["node.example".into()], ..PeerPolicy::default() };
    assert!(!is_ambiguous(pki.options(), by_host));
    let kubeadm = Pki { ca: Authority::new("etcd-ca").expect("a CA"), ..pki };
    kubeadm.write("ca.crt", kubeadm.ca.pem());
    kubeadm.issue(Subject { name: "kv1", ..NODE }).write(kubeadm.dir.path(), "node").expect("writable");
    assert!(!is_ambiguous(kubeadm.options(), PeerPolicy::default()));
}

#[test]
fn a_node_keeps_its_certificate_if_its_peers_would_refuse_the_name_of_the_new_one() {
    for (list, is_taken) in
        [(&[][..], false), (&["node"], false), (&["node", "next"], true), (&["peer"], true)]
    {
        let pki = Pki::new();
        let allowed_common_names = list.iter().map(ToString::to_string).collect();
        let node =
            NodeTls::load_with(pki.options(), PeerPolicy { allowed_common_names, ..Default::default() });
        let peers = node.expect("valid files").peers.expect("links have TLS");
        pki.issue(Subject { name: "next", ..NODE }).write(pki.dir.path(), "node").expect("writable");
        assert_eq!(peers.configs.reload().is_ok(), is_taken, "{list:?}");
    }
}

/// Each certificate has the address of a member, both uses, and the CA of the clients.
#[tokio::test]
async fn with_a_shared_ca_a_peer_must_be_named_like_the_node() {
    for ((own, own_host), (name, host), is_node) in [
        (("node", "a.example"), ("node", "b.example"), true),
        (("db9", "db9.example"), ("db10", "db10.example"), true),
        (("db1", "db1.example"), ("web", "web.example"), false),
        (("ash", "ash"), ("oak", "oak"), true),
        (("etcd-peer:ash.example", "ash.example"), ("etcd-peer:oak.example", "oak.example"), true),
        (("etcd-member-ash", "ash"), ("etcd-admin-oak", "oak"), false),
        (("db1", "db1.example"), ("db2.example", "db2.example"), false),
        (("db1", "db1.example"), ("db", "db2.example"), false),
        (("node", "a.example"), ("app", "b.example"), false),
    ] {
        let pki = Pki::new();
        let subject = Subject { name: own, hosts: &["kv1", own_host], ..NODE };
        pki.issue(subject).write(pki.dir.path(), "node").expect("writable");
        let presented = pki.issue(Subject { name, hosts: &["fe80::2", host], ..NODE });
        let (_, accepted) = pki.present(Some(presented), PEER_PROTOCOL).await;
        assert_eq!(accepted.is_ok(), is_node, "{name} at {own}: {accepted:?}");
    }
}

#[tokio::test]
async fn a_connection_ends_with_the_trust_in_its_certificate() {
    let (pki, now) = (Pki::new(), UnixTime::now());
    let after_expiry = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs() + 100 * DAY_SECONDS));
    let client = ClientTls::load(pki.files("alice")).expect("valid files");
    let (expiring, replaced) = (pki.node(), pki.node());
    let mut connections = Vec::new();
    for node in [&expiring, &replaced] {
        let (near, far) = duplex(1 << 16);
        let both = tokio::try_join!(client.connect(near, "kv1:1"), accept(node.clone(), far));
        connections.push(both.expect("a connection"));
    }
    let [expiring, replaced] = [&expiring, &replaced].map(|node| node.clients.as_ref().expect("TLS is on"));
    pki.write("ca.crt", pki.ca.pem() + &Pki::new().ca.pem());
    assert_eq!((replaced.configs.reload(), replaced.close_refused(now)), (Ok(true), vec![]));
    pki.write("ca.crt", Pki::new().ca.pem());
    assert_eq!((replaced.configs.reload(), replaced.close_refused(now).len()), (Ok(true), 1));
    assert!(expiring.close_refused(after_expiry).concat().contains("expired"));
    for (mut near, (mut far, _)) in connections {
        near.write_u8(1).await.expect("the client does not know it yet");
        assert_fails(far.read_u8().await, "no longer trusted");
        assert_fails(far.write_u8(1).await, "no longer trusted");
    }
}

#[tokio::test]
async fn a_client_that_gives_up_does_not_wait_for_the_workers() {
    let pki = Pki::new();
    let trust = Trust::of_pem(pki.ca.pem().as_bytes()).expect("a CA");
    let config = client_config(Verifier::new(trust).into(), None, b"h2", &super::Protocols::default());
    let mut client = rustls::ClientConnection::new(config, "kv1".try_into().expect("a name")).expect("TLS");
    let mut hello = Vec::new();
    client.write_tls(&mut hello).expect("a hello");
    // No thread takes jobs from this queue.
    let (jobs, _queue) = std::sync::mpsc::channel();
    let mut node =
        NodeTls::load(NodeOptions { peers: Files::default(), ..pki.options() }).expect("valid files");
    Arc::get_mut(node.clients.as_mut().expect("TLS is on")).expect("one owner").workers = Workers::Pool(jobs);
    let turns = std::cell::RefCell::new(Vec::new());
    let mut io = tokio::io::join(&hello[..], Vec::new());
    let accepted = node.accept_reporting(&mut io, |turn| turns.borrow_mut().push(turn));
    assert_fails(futures_lite::future::poll_once(accepted).await.expect("no wait"), "was closed");
    assert_eq!(turns.take(), [Turn::Local]);
}

#[test]
fn unusable_files_are_named_with_the_reason() {
    let other = Pki::new().issue(NODE);
    let expired = Pki::new().issue(Subject { days: -2, ..NODE });
    let der = pem::certificates(other.cert.as_bytes()).expect("PEM")[0].to_vec();
    let encrypted = other.key.replace("PRIVATE", "ENCRYPTED PRIVATE");
    let legacy = other.key.replacen("-\n", "-\nProc-Type: 4,ENCRYPTED\n\n", 1);
    for (name, bytes, reason) in [
        ("node.key", other.key.as_bytes(), "node.key: the key does not match the first certificate in /"),
        ("node.key", encrypted.as_bytes(), "node.key: the key is encrypted"),
        ("node.key", legacy.as_bytes(), "node.key: the key is encrypted"),
        ("node.key", other.cert.as_bytes(), "has no private key; it starts with a CERTIFICATE"),
        ("node.crt", expired.cert.as_bytes(), "node.crt: the certificate expired on"),
        ("node.crt", &other.cert.as_bytes()[..99], "node.crt: the file is truncated"),
        ("node.crt", &der, "node.crt: the file is binary"),
        ("ca.crt", b"", "ca.crt: the file has no certificate"),
        ("ca.crt", b"\xff\xfe-\0", "ca.crt: the file is UTF-16"),
        ("ca.crt", expired.cert.as_bytes(), "ca.crt: the certificate expired on"),
        ("ca.crt", other.cert.as_bytes(), "node.crt: the peer certificate is not signed by a CA in /"),
    ] {
        let pki = Pki::new();
        pki.write(name, bytes);
        assert_fails(NodeTls::load(pki.options()), reason);
    }
}

#[test]
fn pem_is_accepted_in_the_forms_that_tools_produce() {
    let pki = Pki::new();
    let Issued { cert, key } = pki.issue(NODE);
    let all = format!("{cert}{}{key}", pki.ca.pem());
    for text in [
        format!("\u{feff}{}", all.replace('\n', "\r\n")),
        format!("Bag Attributes\n{all}").replace('\n', " \n    "),
        all.replace("-\n-", "--"),
        all.replace("-\n-", "-\n\u{feff}-"),
    ] {
        assert_eq!(pem::certificates(text.as_bytes()).map(|chain| chain.len()), Ok(2));
        pki.write("node.crt", &text);
        pki.write("node.key", &text);
        assert_eq!(pki.node().expiries().len(), 4);
    }
}

#[test]
fn a_reload_waits_for_a_complete_pair_and_follows_symbolic_links() {
    let (pki, first, second) = (Pki::new(), Pki::new(), Pki::new());
    let link = pki.dir.path().join("..data");
    symlink(first.dir.path(), &link).expect("writable");
    let node = NodeTls::load(NodeOptions { clients: pki.files("..data/node"), ..NodeOptions::default() });
    let node = node.expect("valid files");
    let (configs, before) = (&node.clients.as_ref().expect("TLS is on").configs, node.expiries());
    assert_eq!(configs.reload(), Ok(false));
    let renewed = pki.issue(Subject { days: 200, ..NODE });
    first.write("node.crt", renewed.cert);
    assert_fails(configs.reload(), "does not match");
    assert_eq!(node.expiries(), before);
    first.write("node.key", renewed.key);
    assert_eq!(configs.reload(), Ok(true));
    assert!(node.expiries()[0].not_after > before[0].not_after);
    fs::remove_file(&link).expect("writable");
    assert_fails(configs.reload(), "No such file");
    symlink(second.dir.path(), &link).expect("writable");
    assert_eq!(configs.reload(), Ok(true));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn damaged_input_is_an_error(length in 0..200_usize, noise in any::<Vec<u8>>()) {
        let text = Authority::new("ca")?.pem();
        let der = pem::certificates(text.as_bytes()).expect("PEM")[0].to_vec();
        prop_assert!(Certificate::parse(&[&der[..length], &noise].concat()).is_err());
        let damaged = [&text.as_bytes()[..length], &noise].concat();
        prop_assert!(pem::certificates(&damaged).is_err() && pem::private_key(&damaged).is_err());
        let hello = [HANDSHAKE_PREFIX, &[1, 0, length as u8, 1, 0, 0], &noise].concat();
        let mut io = tokio::io::join(&hello[..], Vec::new());
        prop_assert!(futures_lite::future::block_on(NodeTls::default().accept(&mut io)).is_err());
    }
}
