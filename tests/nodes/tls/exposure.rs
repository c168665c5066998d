//! Nodes that listen beyond loopback: what a stranger gets, which starts are refused, and the upgrade of such
//! nodes.

use std::process::Command;

use distribkv::tls::Subject;
use distribkv::wire::v1;
use prost::Message as _;
use serde_json::json;
use tonic::Code;

use super::peers::refuses_plain_peers;
use super::{AS_CLIENT, FOR_CLIENTS, FOR_PEERS, NODE, Pki, assert_exit};
use crate::access::methods::{first_result, paths, request_of};
use crate::access::support::{Stream, token_of};
use crate::processes::loadgen::AuditedLoad;
use crate::processes::network::{HOST, PrivateNetwork};
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Exit, KVSERVER, Node, Process, free_port, web};
use crate::upgrade::earlier_kvserver;

const NO_CLIENT: &str = "has neither a CA for clients nor access control";
const NO_LINK: &str = "accepts only verified links";
const REFUSAL: &str = "serves only a verified client certificate or a login";
const PASSWORD: &str = " --root-password-file password";
const TLS_ONLY: &str = " --cert-file node.crt --key-file node.key";

/// Certificates for [`HOST`], and a file with the password of root.
fn files() -> Pki {
    let pki = Pki::new();
    pki.issue(&pki.ca, Subject { hosts: &[HOST], ..NODE });
    pki.write("password", "root-secret\n");
    pki
}

async fn start(pki: &Pki, cluster: &mut Cluster, id: u32, flags: &str) {
    pki.start(cluster, id, flags);
    cluster.node(id).process().wait_for_line("kvserver ready:").await;
}

async fn dry_run(pki: &Pki, cluster: &Cluster, id: u32, flags: &str) -> Exit {
    let mut command = Command::new(KVSERVER);
    command.args(cluster.command(id).get_args()).arg("--dry-run");
    Process::run(pki.command(command, flags)).await
}

async fn page(address: &str, path: &str, header: &str) -> (u16, String) {
    web::request(address, &format!("GET {path} HTTP/1.0\r\n{header}\r\n")).await
}

#[tokio::test]
async fn a_start_that_could_serve_nobody_is_refused() {
    let pki = files();
    pki.issue(&pki.ca, Subject { name: "kv1.example", hosts: &["kv1.example", HOST], ..NODE });
    pki.write("open.toml", "[node]\ninsecure = true");
    pki.write("login.toml", "[node]\nroot_password_file = 'password'");
    let (lone, three) = (format!("--id 1 --peers {HOST}:1"), format!("--id 1 --peers {HOST}:1,b:1,c:1"));
    let etcd = |clients: &str, peers: &str| {
        format!(
            "--name a --initial-cluster a=http://{HOST}:2,b=http://b:2 --listen-client-urls {clients}:1 \
             --listen-peer-urls {peers}:2 --listen-metrics-urls http://0.0.0.0:3"
        )
    };
    let like_host = FOR_PEERS.replace("node.", "kv1.example.");
    for (flags, faults) in [
        ("-id 1 -peers localhost:1,localhost:2".into(), &[][..]),
        ("--id 1 --peers localhost:1 --listen [::]:1".into(), &[NO_CLIENT]),
        (lone.clone(), &[NO_CLIENT]),
        (lone.clone() + TLS_ONLY, &[NO_CLIENT]),
        (lone.clone() + " --listen-metrics-urls http://0.0.0.0:3", &[NO_CLIENT]),
        (lone.clone() + " --insecure=false", &[NO_CLIENT]),
        (lone.clone() + PASSWORD, &[]),
        (lone.clone() + " --config login.toml", &[]),
        (lone.clone() + FOR_CLIENTS, &[]),
        (three.clone(), &[NO_CLIENT, NO_LINK]),
        (three.clone() + PASSWORD, &[NO_LINK]),
        (three.clone() + " --listen-client-urls http://0.0.0.0:4", &[NO_LINK]),
        (three.clone() + " --peer-auto-tls", &[NO_CLIENT]),
        (three.clone() + FOR_PEERS + " --peer-tls-optional", &[NO_CLIENT]),
        (three.clone() + FOR_CLIENTS + &like_host, &["share a CA"]),
        (three.clone() + PASSWORD + &like_host, &[]),
        (three.clone() + FOR_CLIENTS + FOR_PEERS, &[]),
        (three.clone() + " --insecure", &[]),
        (three.clone() + " --config open.toml", &[]),
        (format!("--name b --join {HOST}:2 --listen {HOST}:1"), &[NO_LINK]),
        (etcd("http://0.0.0.0", "http://0.0.0.0"), &[]),
        (etcd("https://0.0.0.0", "http://0.0.0.0") + TLS_ONLY, &[NO_CLIENT]),
    ] {
        let exit = pki.run(KVSERVER, &format!("{flags} --profile dev --dry-run")).await;
        assert_eq!(exit.code, Some(if faults.is_empty() { 0 } else { 2 }), "{flags}: {}", exit.output);
        for fault in [NO_CLIENT, NO_LINK, "share a CA"] {
            assert_eq!(exit.output.contains(fault), faults.contains(&fault), "{flags}: {}", exit.output);
        }
    }
    let mut by_variable = pki.command(Command::new(KVSERVER), &(three + " --profile dev --dry-run"));
    by_variable.env("DISTRIBKV_INSECURE", "1");
    assert_exit(&Process::run(by_variable).await, 0, "warning: insecure");
    pki.run(KVSERVER, &lone).await.assert_error(2, &[NO_CLIENT, "--root-password-file", "--insecure"]);
    pki.run(KVSERVER, "--name a --root-password=").await.assert_error(2, &["needs a value"]);
    assert!(!pki.dir.path().join("data").exists());
}

/// Calls every method without credentials.
async fn assert_no_method_is_served(address: &str) {
    let node = Node { address: address.into(), ..Node::default() };
    for path in paths().iter().filter(|path| !path.starts_with("/grpc.")) {
        let result = first_result(&node, "", path, request_of(path, "k", 7).unwrap_or_default()).await;
        match path.rsplit('/').next() {
            Some("AuthStatus" | "Identify") => assert!(result.is_ok(), "{path}: {result:?}"),
            Some("Authenticate") => assert_eq!(result.expect_err(path).code(), Code::FailedPrecondition),
            _ => {
                let status = result.expect_err(path);
                let is_refusal =
                    [REFUSAL, "the whole cluster"].iter().any(|it| status.message().contains(it));
                assert!(is_refusal, "{path}: {status:?}");
            }
        }
    }
    assert_eq!(web::post(address, "kv/range", json!({ "key": "aw==" })).await, 403);
}

/// The stranger comes from 127.0.0.1, as the client of a local proxy does.
#[tokio::test]
async fn a_stranger_gets_no_key_name_or_change_from_any_port() {
    let Some(_network) = PrivateNetwork::enter().await else { return };
    let (pki, mut cluster) = (files(), Cluster::new_quick(1));
    let [local, metrics, tenant] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let wide = |address: &str| address.replace("127.0.0.1", "0.0.0.0");
    let main = cluster.address(1).to_owned();
    let flags = format!(
        "--listen {} --listen-client-urls http://{local} --listen-metrics-urls http://{}",
        wide(&main),
        wide(&metrics)
    );
    start(&pki, &mut cluster, 1, &flags).await;
    // A Clerk would continue on the advertised port, so the operator sends single calls.
    let operator = Node { address: local.clone(), ..Node::default() };
    let port = tenant["127.0.0.1:".len()..].parse().expect("a port");
    let create = v1::ChangeKeyspaceRequest {
        name: "crimson".into(),
        settings: Some(v1::KeyspaceSettings { port: Some(port), ..Default::default() }),
        request_id: 1,
        change: Some(v1::change_keyspace_request::Change::Create(Default::default())),
    };
    operator.maintenance().change_keyspace(create).await.expect("loopback is served");
    wait_until("the port is open", async || tokio::net::TcpStream::connect(&tenant).await).await;
    assert!(page(&local, "/metrics/keyspaces", "").await.1.contains("crimson"));

    for address in [&main, &tenant] {
        assert_no_method_is_served(address).await;
    }
    for address in [&main, &tenant, &metrics] {
        for path in ["/", "/status.json", "/metrics/keyspaces"] {
            assert!(matches!(page(address, path, "").await.0, 401 | 404), "{address}{path}");
        }
        for path in ["/metrics", "/readyz?verbose", "/health", "/version"] {
            let (code, text) = page(address, path, "").await;
            assert!(
                (code == 200 || *address == tenant) && !text.contains("crimson"),
                "{address}{path}: {text}"
            );
        }
    }
    assert!(refuses_plain_peers(&main));
    assert_exit(&cluster.kvctl("get k").await, 2, REFUSAL);
    assert_exit(&cluster.kvctl("--user root:guess user add root:mine").await, 2, REFUSAL);
    let added = web::post(&local, "cluster/member/add", json!({ "peerURLs": ["http://127.0.0.9:1"] })).await;
    assert_eq!(added, 400, "the member could never link");

    let root = json!({ "name": "root", "password": "root-secret" });
    for (path, request) in
        [("user/add", root), ("user/grant", json!({ "user": "root", "role": "root" })), ("enable", json!({}))]
    {
        assert_eq!(web::post(&local, &format!("auth/{path}"), request).await, 200, "{path}");
    }
    assert_exit(&cluster.kvctl("--user root:root-secret put k v").await, 0, "ok");
    assert_exit(&cluster.kvctl("--user root:root-secret auth disable").await, 2, "would refuse you");
    let token = token_of(cluster.node(1), "root").await;
    assert_eq!(page(&metrics, "/metrics/keyspaces", "").await.0, 401);
    let scraped = page(&metrics, "/metrics/keyspaces", &format!("Authorization: Bearer {token}\r\n")).await;
    assert!(scraped.1.contains("crimson"), "{scraped:?}");

    assert_stream_ends_with_access_control(cluster.node(1), &operator, &token).await;
}

async fn assert_stream_ends_with_access_control(node: &Node, operator: &Node, token: &str) {
    let path = "/distribkv.v1.KV/Pipeline";
    let request = request_of(path, "k", 0).expect("it names a key");
    let mut stream = Stream::open(node, token, path, request.clone()).await.expect("a login");
    stream.next::<()>().await.expect("an answer");
    first_result(operator, token, "/etcdserverpb.Auth/AuthDisable", ().encode_to_vec()).await.expect("local");
    stream.send(request);
    let outcome = stream.next::<v1::PipelineResponse>().await.map(|answer| answer.outcome);
    assert!(format!("{outcome:?}").contains(REFUSAL), "{outcome:?}");
}

#[tokio::test]
async fn an_open_directory_starts_only_with_credentials_or_an_opt_out() {
    let Some(network) = PrivateNetwork::enter().await else { return };
    let (pki, mut cluster) = (files(), network.cluster(1));
    start(&pki, &mut cluster, 1, "--insecure").await;
    assert_exit(&cluster.kvctl("user add root:planted").await, 0, "");
    assert_exit(&cluster.kvctl("status").await, 0, "node 1 is insecure: it has --insecure");
    assert_exit(&dry_run(&pki, &cluster, 1, "").await, 2, NO_CLIENT);
    cluster.kill(1);
    cluster.start(1);
    let exit = cluster.exit_of(1).await;
    exit.assert_error(2, &[NO_CLIENT]);
    assert!(!exit.output.contains("kvserver ready:"), "{}", exit.output);

    start(&pki, &mut cluster, 1, FOR_CLIENTS).await;
    let with_certificate = format!("--endpoints {} {AS_CLIENT} put k v", cluster.address(1));
    assert_exit(&pki.run(crate::processes::KVCTL, &with_certificate).await, 0, "ok");
    cluster.kill(1);

    start(&pki, &mut cluster, 1, &format!("--insecure {PASSWORD}")).await;
    assert_exit(&cluster.kvctl("get k").await, 2, "access control is on");
    assert_exit(&cluster.kvctl("--user root:planted get k").await, 2, "");
    assert_exit(&dry_run(&pki, &cluster, 1, "").await, 0, "plan: open");
    cluster.kill(1);

    start(&pki, &mut cluster, 1, "").await;
    let status = cluster.kvctl("--user root:root-secret status").await;
    assert!(status.code == Some(0) && !status.output.contains("insecure"), "{status:?}");
}

/// Follows the changelog. The earlier nodes have the flags `before`, and each round restarts all nodes.
async fn upgrade(before: &str, rounds: &[&str], is_open_afterwards: bool) {
    let Some(network) = PrivateNetwork::enter().await else { return };
    let (pki, mut cluster) = (files(), network.cluster(3));
    cluster.kvserver = earlier_kvserver();
    cluster.start_all_with(|_, it| _ = it.args(before.split_whitespace()).current_dir(&pki.dir)).await;
    let ca = before.contains(TLS_ONLY).then(|| format!(" --cacert {}/ca.crt", pki.dir.path().display()));
    cluster.kvctl_flags += &ca.clone().unwrap_or_default();
    if ca.is_some() {
        for line in ["user add root:root-secret", "auth enable"] {
            assert_exit(&cluster.kvctl(line).await, 0, "");
        }
    }
    // A Clerk logs in when access control is turned on.
    let workload = "--target clerk --workload mixed:50 --keys 8 --rate 200";
    let flags = format!("{workload} --user root:root-secret{}", ca.unwrap_or_default());
    let load = AuditedLoad::start(&cluster.addresses(), flags.split(' ')).await;
    let unchanged = dry_run(&pki, &cluster, 1, before).await;
    assert_eq!(unchanged.code, Some(if rounds == [before] { 0 } else { 2 }), "{}", unchanged.output);
    cluster.kvserver = KVSERVER.into();
    for flags in rounds {
        for id in 1..=3 {
            assert_exit(&dry_run(&pki, &cluster, id, flags).await, 0, "plan: open");
            assert_exit(&cluster.terminate(id).await, 0, "");
            start(&pki, &mut cluster, id, flags).await;
            load.wait_for_operations().await;
        }
    }
    load.stop_and_check().await;
    assert_eq!(cluster.kvctl("put k v").await.code == Some(0), is_open_afterwards);
    assert_eq!(refuses_plain_peers(cluster.address(1)), !is_open_afterwards);
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn an_open_cluster_stays_open_between_versions() {
    upgrade("", &["--insecure"], true).await;
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn an_open_cluster_is_closed_between_versions() {
    let closed = [FOR_PEERS, PASSWORD].concat();
    upgrade("", &[&(closed.clone() + " --peer-tls-optional"), &closed], false).await;
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn a_protected_cluster_keeps_its_settings_between_versions() {
    let protected = [TLS_ONLY, FOR_PEERS].concat();
    upgrade(&protected, &[&protected], false).await;
}
