//! Passwords, tokens and certificates, as kvctl, the Clerk and a browser use them.

use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use distribkv::client::{Clerk, Credentials, Error, Options, Security};
use distribkv::tls::{Authority, Subject};
use distribkv::wire::etcdserverpb as etcd;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

use super::support::{GET, RANGE, add_users, as_root, code_of, kvctl, token_of};
use crate::processes::{Cluster, Node, get, new_dir};

async fn assert_refused(cluster: &Cluster, line: &str, cause: &str) {
    let exit = kvctl(cluster, line).await;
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
    tokio::time::sleep(Duration::from_millis(2100)).await;
    assert_eq!(code_of(cluster.node(1), &token, GET, &get("app/log")).await, Code::Unauthenticated);
    assert_eq!(append().await, Ok(3));
    as_root(&cluster, &["user passwd app:other"]).await;
    assert!(matches!(append().await, Err(Error::ChangeRequest { .. })));
    as_root(&cluster, &["auth disable"]).await;
    assert_eq!(append().await, Ok(4));
    let range = etcd::RangeRequest { key: "k".into(), ..Default::default() };
    assert_eq!(code_of(cluster.node(1), &token, RANGE, &range).await, Code::Unauthenticated);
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
    assert_refused(&cluster, "--user unknown:x put k v", "invalid user ID or password").await;
    assert_refused(&cluster, "--user app:app-secret put k v", "user \"app\" may not write key \"k\"").await;
    assert_refused(&cluster, "--user app:app-secret backup -", "does not have the role root").await;
    assert_refused(&cluster, "--user root:root-secret user delete root", "invalid auth management").await;
    let own_role = kvctl(&cluster, "--user app:app-secret role get app").await;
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
    let run = async |name, line| assert_eq!(kvctl(&cluster, &with(name, line)).await.code, Some(0), "{line}");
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
