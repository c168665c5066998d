//! Which certificates are trusted: those of nodes, those of an expired CA, and none in a rolling change.

use std::io::{Read as _, Write as _};
use std::time::{Duration, SystemTime};

use distribkv::admission::{HELLO_BYTES, VERDICT_BYTES};
use distribkv::client::{Clerk, Options};
use distribkv::host::frame::MAGIC;
use distribkv::tls::{PLAIN_TEXT_ALERT, Subject};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::{FOR_CLIENTS, FOR_PEERS, NODE, Pki, assert_exit, exchange, wait_for_reloads};
use crate::processes::{Cluster, KVCTL, WAIT_MAX};

fn hello() -> Vec<u8> {
    [&MAGIC[..], &[0; HELLO_BYTES]].concat()
}

/// Whether the certificate of this name gets as far as admission.
pub(super) fn opens_link(pki: &Pki, name: &str, address: &str) -> bool {
    let answer = exchange(pki, name, address, &["distribkv-peer"], &hello());
    answer.is_ok_and(|answer| answer.len() == VERDICT_BYTES)
}

#[tokio::test]
async fn other_certificates_for_the_host_of_a_node_open_no_link() {
    let pki = Pki::new();
    pki.issue(&pki.ca, Subject { hosts: &["127.0.0.1", "peer.example"], ..NODE });
    pki.issue(&pki.ca, Subject { name: "web", ..NODE });
    for (list, line) in [
        ("", "counts as a client's"),
        ("--peer-cert-allowed-cn kv1,node", "the common name \"web\", which is not in"),
        ("--peer-cert-allowed-hostname peer.example", "its subjectAltName has [IP:127.0.0.1]"),
    ] {
        let cluster = pki.cluster(1, &format!("{FOR_CLIENTS} {FOR_PEERS} {list}")).await;
        let node = cluster.node(1);
        assert!(opens_link(&pki, "node", &node.address), "{list}");
        assert!(!opens_link(&pki, "web", &node.address), "{list}");
        node.process().wait_for_line(line).await;
    }
}

#[tokio::test]
async fn a_node_opens_no_link_to_a_name_that_is_not_allowed() {
    let pki = Pki::new();
    let mut cluster = Cluster::new(2, &[]);
    pki.start(&mut cluster, 1, &format!("{FOR_PEERS} --peer-cert-allowed-cn kv1,kv2"));
    pki.start(&mut cluster, 2, FOR_PEERS);
    let reason = format!("({}): TLS: the peer's certificate has the common name", cluster.node(2).address);
    cluster.node(1).process().wait_for_line(&reason).await;
}

#[tokio::test]
async fn a_ca_that_expires_while_the_node_runs_is_not_trusted_afterwards() {
    let pki = Pki::new();
    let cluster = pki.cluster(1, &[FOR_CLIENTS, FOR_PEERS].concat()).await;
    let expiry = SystemTime::now() + Duration::from_secs(2);
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "brief");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = expiry.into();
    let brief = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("a CA");
    let (key, params) = (KeyPair::generate().expect("a key"), CertificateParams::new(["127.0.0.1".into()]));
    pki.write("late.crt", &params.and_then(|params| params.signed_by(&key, &brief)).expect("valid").pem());
    pki.write("late.key", &key.serialize_pem());
    pki.write("ca.crt", &(pki.ca.pem() + &brief.pem()));
    wait_for_reloads(&cluster, 1).await;
    let expired = expiry + Duration::from_secs(1);
    tokio::time::sleep(expired.duration_since(SystemTime::now()).unwrap_or_default()).await;
    let node = cluster.node(1);
    let get = format!("--endpoints {} --cacert ca.crt --cert late.crt --key late.key get a", node.address);
    assert_exit(&pki.run(KVCTL, &get).await, 3, "refused the certificate late.crt");
    assert!(!opens_link(&pki, "late", &node.address) && opens_link(&pki, "node", &node.address));
    for remote in ["client", "peer"] {
        let line = format!("the {remote}'s certificate is signed by a CA that expired on");
        node.process().wait_for_line(&line).await;
    }
}

pub(super) fn refuses_plain_peers(address: &str) -> bool {
    let mut stream = std::net::TcpStream::connect(address).expect("the node listens");
    let mut answer = [0; PLAIN_TEXT_ALERT.len()];
    stream.write_all(&hello()).and_then(|()| stream.read_exact(&mut answer)).expect("an answer");
    answer == PLAIN_TEXT_ALERT
}

/// With two nodes, every write needs the links between a restarted node and one with the previous flags.
#[tokio::test]
async fn rolling_restarts_turn_on_tls_between_nodes() {
    let pki = Pki::new();
    let mut cluster = Cluster::new(2, &["--shards", "1", "--election-timeout-ms", "500"]);
    cluster.start_all().await;
    let options = Options { timeout: WAIT_MAX, ..Options::default() };
    let clerk = Clerk::connect_with(cluster.addresses(), options).expect("valid endpoints");
    let optional = format!("{FOR_PEERS} --peer-tls-optional");
    for (flags, is_required) in [(optional.as_str(), false), (FOR_PEERS, true)] {
        for id in [1, 2] {
            cluster.kill(id);
            pki.start(&mut cluster, id, flags);
            cluster.wait_until_ready(id).await;
            clerk.append("restarts", "x").await.expect("both nodes are linked");
            assert_eq!(refuses_plain_peers(&cluster.node(id).address), is_required);
        }
    }
    assert_eq!(clerk.get("restarts").await.expect("a read").kv.map(|kv| kv.value.len()), Some(4));
}

#[tokio::test]
async fn a_refused_certificate_does_not_lead_to_plain_text() {
    let (pki, foreign) = (Pki::new(), Pki::new());
    let (mut cluster, flags) = (Cluster::new(2, &[]), format!("{FOR_PEERS} --peer-tls-optional"));
    pki.start(&mut cluster, 1, &flags);
    foreign.start(&mut cluster, 2, &flags);
    let reason = format!("({}): TLS: the peer's certificate is not signed", cluster.node(2).address);
    cluster.node(1).process().wait_for_line(&reason).await;
}
