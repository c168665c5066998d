//! Passwords, tokens and certificates, as kvctl, the Clerk and a browser use them.

use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use distribkv::client::{Clerk, Credentials, Error, Options, Security, UserChannel};
use distribkv::tls::{Authority, Subject};
use distribkv::wire::etcdserverpb as etcd;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::Code;
use tonic::transport::Channel;

use super::methods::request_of;
use super::support::{GET, RANGE, Stream, add_users, as_root, code_of, token_of};
use crate::processes::{Cluster, Node, Process, free_port, get, new_dir};

const TTL: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(250);
const FLAGS: [&str; 6] = ["--auth-token-ttl", "5", "--election-timeout-ms", "300", "--heartbeat-ms", "30"];

async fn assert_refused(cluster: &Cluster, line: &str, cause: &str) {
    let exit = cluster.kvctl(line).await;
    assert!(exit.code == Some(2) && exit.output.contains(cause), "{line}: {exit:?}");
}

/// The HTTP status of a page. An empty login is not sent.
async fn page(node: &Node, path: &str, login: &str) -> String {
    let header = if login.is_empty() {
        String::new()
    } else {
        format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(login))
    };
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{header}\r\n");
    let mut socket = tokio::net::TcpStream::connect(&node.address).await.expect("the node listens");
    socket.write_all(request.as_bytes()).await.expect("the node reads");
    let mut response = String::new();
    socket.read_to_string(&mut response).await.expect("the node answers");
    response.split(' ').nth(1).expect("a status line").to_owned()
}

#[tokio::test]
async fn the_clerk_logs_in_again_whenever_its_token_is_refused() {
    let mut cluster = Cluster::new(1, &["--auth-token-ttl", "2"]);
    cluster.start_all().await;
    add_users(&cluster).await;
    let security = Security::default().with_credentials(Credentials::new("app", "app-secret"));
    let clerk = Clerk::connect_secure(cluster.addresses(), Options::default(), security).expect("valid");
    let append = async || clerk.append("app/log", vec![b'x'; 100_000]).await.map(|answer| answer.version);
    assert_eq!(append().await, Ok(1));
    as_root(&cluster, &["auth enable"]).await;
    assert_eq!(append().await, Ok(2));
    let token = token_of(cluster.node(1), "app").await;
    sleep(Duration::from_millis(2100)).await;
    assert_eq!(code_of(cluster.node(1), &token, GET, &get("app/log")).await, Code::Unauthenticated);
    assert_eq!(append().await, Ok(3));
    as_root(&cluster, &["user passwd app:other"]).await;
    assert!(matches!(append().await, Err(Error::ChangeRequest { .. })));
    as_root(&cluster, &["auth disable"]).await;
    assert_eq!(append().await, Ok(4));
    let range = etcd::RangeRequest { key: "k".into(), ..Default::default() };
    assert_eq!(code_of(cluster.node(1), &token, RANGE, &range).await, Code::Ok);
    assert_eq!(code_of(cluster.node(1), &token, GET, &get("k")).await, Code::Ok);
}

#[tokio::test]
async fn refusals_name_their_cause() {
    let cluster = Cluster::quick(1).await;
    assert_refused(&cluster, "auth enable", "root user does not exist").await;
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    let node = cluster.node(1);
    node.process().wait_for_line("links between nodes are not authenticated").await;
    for line in ["get k", "put k v", "status", "backup -"] {
        assert_refused(&cluster, line, "access control is on").await;
    }
    let endpoints = format!("{},127.0.0.1:{}", cluster.address(1), free_port());
    for line in ["backup -", "backup refused"] {
        let exit = Process::run(cluster.kvctl_command_at(&endpoints, line)).await;
        assert_eq!(exit.code, Some(2), "a node that is down hides the refusal: {exit:?}");
    }
    assert_refused(&cluster, "--user unknown:x put k v", "invalid user ID or password").await;
    assert_refused(&cluster, "--user app:app-secret put k v", "user \"app\" may not write key \"k\"").await;
    assert_refused(&cluster, "--user app:app-secret backup -", "does not have the role root").await;
    assert_refused(&cluster, "--user root:root-secret user delete root", "invalid auth management").await;
    let own_role = cluster.kvctl("--user app:app-secret role get app").await;
    assert_eq!(own_role.output.trim(), "readwrite\tapp/\t--prefix");
    for path in ["/", "/status.json"] {
        assert_eq!([page(node, path, "").await, page(node, path, "app:x").await], ["401"; 2]);
        assert_eq!(page(node, path, "app:app-secret").await, "200");
    }
    for path in ["/health", "/livez", "/readyz", "/version", "/metrics"] {
        assert_eq!(page(node, path, "").await, "200", "{path}");
    }
    for change in [&["user passwd app:app-secret"][..], &["user delete app", "user add app:app-secret"]] {
        let token = token_of(node, "app").await;
        as_root(&cluster, change).await;
        assert_eq!(code_of(node, &token, GET, &get("app/k")).await, Code::Unauthenticated, "{change:?}");
    }
    let mut codes = Vec::new();
    for _ in 0..20 {
        codes.push(
            Credentials::new("app", "typo-secret").log_in(node.channel()).await.expect_err("wrong").code(),
        );
    }
    assert!(codes[0] == Code::InvalidArgument && codes.contains(&Code::ResourceExhausted), "{codes:?}");
    token_of(node, "root").await;
    assert!(!node.process().output_lines().concat().contains("-secret"));
}

async fn log_in(channel: Channel, password: impl Into<String>) -> Code {
    Credentials::new("app", password).log_in(channel).await.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test]
async fn only_guesses_throttle_correct_logins() {
    let cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    let channel = cluster.node(1).channel();
    let crowd: JoinSet<_> = (0..600).map(|_| log_in(channel.clone(), "app-secret")).collect();
    let refused = crowd.join_all().await.into_iter().filter(|code| *code != Code::Ok).count();
    assert_eq!(refused, 0);

    for round in 0..20 {
        assert_ne!(log_in(channel.clone(), "outdated").await, Code::Ok);
        assert_eq!(log_in(channel.clone(), "app-secret").await, Code::Ok, "round {round}");
    }

    // The throttle does not hide the cause. The Clerk would retry RESOURCE_EXHAUSTED until its deadline.
    let outdated = UserChannel::new(channel.clone(), Some(Credentials::new("root", "outdated")));
    let mut client = etcd::auth_client::AuthClient::new(outdated);
    for round in 0..20 {
        let status = client.user_list(etcd::AuthUserListRequest {}).await.expect_err("a wrong password");
        assert_eq!(status.code(), Code::InvalidArgument, "round {round}: {status}");
    }

    // A correct login between the guesses resets nothing, and is refused like them.
    let (start, mut answered, mut correct) = (Instant::now(), 0, Vec::new());
    for guess in 0..40 {
        answered +=
            u64::from(log_in(channel.clone(), format!("guess-{guess}")).await != Code::ResourceExhausted);
        correct.push(log_in(channel.clone(), "app-secret").await);
    }
    assert!(answered <= 6 + start.elapsed().as_secs() / 2, "{answered} guesses were answered");
    assert!(correct.contains(&Code::ResourceExhausted), "{correct:?}");
}

#[tokio::test]
async fn the_common_name_of_a_certificate_is_a_user() {
    let (files, authority) = (new_dir(), Authority::new("test").expect("random numbers"));
    std::fs::write(files.path().join("ca.crt"), authority.pem()).expect("a writable directory");
    for name in ["node", "root", "app"] {
        let issued =
            authority.issue(Subject { name, hosts: &["127.0.0.1"], days: 90 }).expect("a valid host");
        issued.write(files.path(), name).expect("a writable directory");
    }
    let dir = files.path().display();
    let flags =
        format!("--cert-file {dir}/node.crt --key-file {dir}/node.key --trusted-ca-file {dir}/ca.crt");
    let mut cluster = Cluster::new(1, &flags.split(' ').chain(["--client-cert-auth"]).collect::<Vec<_>>());
    cluster.start_all().await;
    let with =
        |name, line| format!("--cacert {dir}/ca.crt --cert {dir}/{name}.crt --key {dir}/{name}.key {line}");
    let run = async |name, line| assert_eq!(cluster.kvctl(&with(name, line)).await.code, Some(0), "{line}");
    run("app", "user add root --no-password").await;
    assert_refused(&cluster, &with("app", "auth enable"), "root could not log in").await;
    run("root", "auth enable").await;
    assert_refused(&cluster, &with("app", "status"), "common name \"app\" is not a user").await;
    run("root", "user add app:app-secret").await;
    run("root", "put k v").await;
    run("app", "status").await;
    assert_refused(&cluster, &with("app", "get k"), "user \"app\" may not read").await;
    assert_refused(&cluster, &with("root", "--user app:app-secret get k"), "user \"app\" may not read").await;
}

async fn range(node: &Node, token: &str) -> Code {
    let request = etcd::RangeRequest { key: "app/k".into(), serializable: true, ..Default::default() };
    code_of(node, token, RANGE, &request).await
}

/// Tokens of the same millisecond are equal.
async fn next_token(node: &Node) -> String {
    sleep(Duration::from_millis(2)).await;
    token_of(node, "app").await
}

/// Sends requests on one stream until the signed expiry of its token has passed, then makes a new call.
async fn use_in_stream(cluster: &Cluster, token: String, path: &str) {
    let (start, request) = (Instant::now(), || request_of(path, "app/k", 0).expect("it names a key"));
    let mut stream = Stream::open(cluster.node(1), &token, path, request()).await.expect(path);
    while start.elapsed() < TTL + 4 * PAUSE {
        stream.next::<()>().await.expect(path);
        sleep(PAUSE).await;
        stream.send(request());
    }
    assert_eq!(range(cluster.node(2), &token).await, Code::Ok, "{path}");
}

#[tokio::test]
async fn a_token_expires_only_when_no_node_sees_it() {
    let mut cluster = Cluster::new(3, &FLAGS);
    cluster.start_all().await;
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    let node = cluster.node(1);
    let (unused, abandoned) = (next_token(node).await, next_token(node).await);
    let streams = [next_token(node).await, next_token(node).await, next_token(node).await];
    let busy = next_token(node).await;
    let ([watch, pipeline, keep_alive], channel) = (streams, node.channel());
    // A task of its own, so that the token stays in use while another node restarts.
    let calls = tokio::spawn({
        let (mut kv, busy) = (etcd::kv_client::KvClient::new(channel), busy.clone());
        async move {
            loop {
                let get =
                    etcd::RangeRequest { key: "app/k".into(), serializable: true, ..Default::default() };
                let mut request = tonic::Request::new(get);
                request.metadata_mut().insert("token", busy.parse().expect("a token is ASCII"));
                if let Err(status) = kv.range(request).await {
                    return status;
                }
                sleep(PAUSE).await;
            }
        }
    });
    let abandon = async {
        sleep(TTL / 5).await;
        assert_eq!(range(node, &abandoned).await, Code::Ok);
        sleep(TTL + TTL / 8).await;
    };
    tokio::join!(
        abandon,
        use_in_stream(&cluster, watch, "/etcdserverpb.Watch/Watch"),
        use_in_stream(&cluster, pipeline, "/distribkv.v1.KV/Pipeline"),
        use_in_stream(&cluster, keep_alive, "/etcdserverpb.Lease/LeaseKeepAlive"),
    );
    assert_eq!(code_of(cluster.node(2), &busy, GET, &get("app/k")).await, Code::Ok);
    cluster.kill(3);
    cluster.start_all().await;
    for node in &cluster.nodes {
        let codes = [range(node, &busy).await, range(node, &unused).await, range(node, &abandoned).await];
        assert_eq!(codes, [Code::Ok, Code::Unauthenticated, Code::Unauthenticated], "node {}", node.id);
    }
    assert!(!calls.is_finished(), "{:?}", calls.await);
    calls.abort();
    as_root(&cluster, &["user passwd app:app-secret"]).await;
    assert_eq!(range(cluster.node(1), &busy).await, Code::Unauthenticated);
}

#[tokio::test]
#[ignore = "needs a kvserver of an earlier version with access control in EARLIER_KVSERVER"]
async fn tokens_pass_between_versions() {
    let mut cluster = Cluster::new(3, &FLAGS);
    let earlier = std::env::var_os("EARLIER_KVSERVER").expect("EARLIER_KVSERVER is set");
    cluster.start_program(3, earlier, &[]);
    cluster.start_all().await;
    cluster.wait_until_ready(3).await;
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    let (old, new) = (next_token(cluster.node(3)).await, next_token(cluster.node(1)).await);
    assert_eq!(range(cluster.node(3), &new).await, Code::Ok);
    let start = Instant::now();
    while start.elapsed() < TTL + 4 * PAUSE {
        assert_eq!(range(cluster.node(1), &old).await, Code::Ok);
        sleep(PAUSE).await;
    }
    assert_eq!(range(cluster.node(2), &old).await, Code::Ok);
}
