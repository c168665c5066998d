//! The policy and its tokens through pauses, leader changes, restarts, a lost disk, and a restore.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use distribkv::client::Credentials;
use distribkv::wire::{etcdserverpb as etcd, v1};
use tokio::task::JoinSet;
use tonic::Code;

use super::methods::{first_result, request_of};
use super::support::{GET, Stream, add_users, as_root, code_of, token_of};
use crate::processes::wait::{observe, wait_until};
use crate::processes::web::wait_for;
use crate::processes::{Cluster, KVSERVER, Node, Process, free_port, get, put, within};

const PIPELINE: &str = "/distribkv.v1.KV/Pipeline";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// Writes, linearizable reads and administrative calls that never use the node's own policy.
const GUARDED: [&str; 18] = [
    GET,
    PIPELINE,
    "/distribkv.v1.KV/Put",
    "/distribkv.v1.KV/Txn",
    "/distribkv.v1.KV/Scan",
    "/distribkv.v1.KV/ShardBatch",
    "/distribkv.v1.KV/Exchange",
    "/distribkv.v1.KV/Wait",
    "/distribkv.v1.Maintenance/Backup",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.Lease/LeaseGrant",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Maintenance/Alarm",
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
];

/// A stale read needs no quorum, so only access control refuses it.
async fn stale_read(cluster: &Cluster, id: u32, token: &str) -> Code {
    let request = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get("app/k") };
    code_of(cluster.node(id), token, GET, &request).await
}

/// Starts a node with further flags, and waits until it listens.
async fn start_with(cluster: &mut Cluster, id: u32, flags: &[&str]) {
    let mut command = cluster.command(id);
    command.args(flags);
    cluster.nodes[id as usize - 1].process.insert(Process::start(command)).wait_for_line("starting").await;
}

async fn assert_all_nodes(cluster: &Cluster, token: &str, code: Code) {
    for node in &cluster.nodes {
        assert_eq!(stale_read(cluster, node.id, token).await, code, "node {}", node.id);
    }
}

/// The status of a call up to its first answer. A Pipeline reports a refusal inside that answer.
async fn code_of_first(node: &Node, token: &str, path: &str) -> Code {
    let request = request_of(path, &format!("app{path}/{token}"), 1).unwrap_or_default();
    first_result(node, token, path, request).await.map_or_else(|status| status.code(), |()| Code::Ok)
}

async fn operation_code(pipeline: &mut Stream) -> Result<Code, tonic::Status> {
    Ok(match pipeline.next::<v1::PipelineResponse>().await?.outcome {
        Some(v1::pipeline_response::Outcome::Error(error)) => error.code.into(),
        _ => Code::Ok,
    })
}

/// Pauses node 3, deletes the user `old` and gives the role root to the user `new`.
async fn change_users_without_node_3(cluster: &Cluster, root: &str) {
    let node = cluster.node(1);
    let auth = |method| format!("/etcdserverpb.Auth/{method}");
    cluster.node(3).process().signal("STOP");
    wait_until("a leader", async || {
        observe(code_of(node, root, &auth("AuthStatus"), &()).await, |it| *it == Code::Ok)
    })
    .await;
    let delete = etcd::AuthUserDeleteRequest { name: "old".into() };
    let grant = etcd::AuthUserGrantRoleRequest { user: "new".into(), role: "root".into() };
    let (deleting, granting) = (auth("UserDelete"), auth("UserGrantRole"));
    let codes = tokio::join!(code_of(node, root, &deleting, &delete), code_of(node, root, &granting, &grant));
    assert_eq!(codes, (Code::Ok, Code::Ok));
}

#[tokio::test]
async fn a_paused_node_obeys_the_changes_that_it_missed() {
    tokio::task::LocalSet::new().run_until(pause_and_change()).await;
}

async fn pause_and_change() {
    let mut cluster = Cluster::quick(3).await;
    let users = ["user add root:root-secret", "user add old:old-secret", "user add new:new-secret"];
    as_root(&cluster, &users).await;
    as_root(&cluster, &["user grant-role old root", "auth enable"]).await;
    let node = cluster.node(3);
    let (root, old, new) =
        (token_of(node, "root").await, token_of(node, "old").await, token_of(node, "new").await);
    let operation = request_of(PIPELINE, "app/k", 0).expect("it names a key");
    let mut pipeline = Stream::open(node, &old, PIPELINE, operation.clone()).await.expect("it is permitted");
    assert_eq!(operation_code(&mut pipeline).await.ok(), Some(Code::Ok));
    change_users_without_node_3(&cluster, &root).await;

    // The requests wait in the sockets of the paused node.
    let (shared, mut calls) = (std::rc::Rc::new(cluster), JoinSet::new());
    for (path, token) in GUARDED.into_iter().flat_map(|path| [(path, old.clone()), (path, new.clone())]) {
        let (cluster, is_old) = (shared.clone(), token == old);
        calls.spawn_local(async move { (path, is_old, code_of_first(cluster.node(3), &token, path).await) });
    }
    pipeline.send(operation);
    let credentials = Credentials::new("old", "old-secret");
    let (login, resumed) = tokio::join!(credentials.log_in(shared.node(3).channel()), async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let resumed = Instant::now();
        shared.node(3).process().signal("CONT");
        resumed
    });
    // After a second without an answer from the leader, a login uses the node's own policy.
    assert!(login.is_err() || resumed.elapsed() >= Duration::from_secs(1), "{login:?}");
    let mut wrong = calls.join_all().await;
    wrong.retain(|(_, is_old, code)| match is_old {
        true => *code != Code::Unauthenticated,
        false => matches!(code, Code::Unauthenticated | Code::PermissionDenied),
    });
    assert!(wrong.is_empty(), "(method, by the deleted user, status): {wrong:#?}");
    assert_eq!(operation_code(&mut pipeline).await.ok(), Some(Code::Unauthenticated));

    // Without a quorum, logins and stale reads continue, and a write is reported as not executed.
    cluster = std::rc::Rc::into_inner(shared).expect("all calls have ended");
    (1..=2).for_each(|id| cluster.kill(id));
    let token = token_of(cluster.node(3), "new").await;
    assert_eq!(stale_read(&cluster, 3, &token).await, Code::Ok);
    let mut request = within(Duration::from_secs(2), put("app/k", "v"));
    request.metadata_mut().insert("token", token.parse().expect("a token is ASCII"));
    let refused = cluster.node(3).kv().put(request).await.expect_err("there is no quorum");
    assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");

    let has_no_leader = async || {
        let read =
            crate::processes::etcd::kv(cluster.node(3)).range(requiring_leader(Default::default())).await;
        read.is_err_and(|status| status.message().contains("no leader"))
    };
    wait_until("the loss of the leader", has_no_leader).await;
    let login = etcd::AuthenticateRequest { name: "new".into(), password: "new-secret".into() };
    let mut auth = etcd::auth_client::AuthClient::new(cluster.node(3).channel());
    auth.authenticate(requiring_leader(login)).await.expect("a login ignores hasleader");
}

fn requiring_leader<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
    request
}

/// Go clients end their watches after any other code, and after the texts that they know from etcd.
async fn assert_go_client_resumes(node: &Node, requires_leader: bool) {
    const FINAL: [&str; 4] = ["no leader", "request timed out", "leader changed", "server stopped"];
    let login = async {
        let request = etcd::AuthenticateRequest { name: "root".into(), password: "root-secret".into() };
        etcd::auth_client::AuthClient::new(node.channel()).authenticate(request).await.err()
    };
    let watch = async {
        let requests = futures_lite::stream::pending::<etcd::WatchRequest>();
        let request =
            if requires_leader { requiring_leader(requests) } else { tonic::Request::new(requests) };
        etcd::watch_client::WatchClient::new(node.channel()).watch(request).await.expect_err("no leader")
    };
    let (login, watch) = tokio::join!(login, watch);
    let ends_watch = |status: &tonic::Status| {
        status.code() != Code::Unavailable || FINAL.iter().any(|text| status.message().ends_with(text))
    };
    let fatal: Vec<_> = login.into_iter().chain([watch]).filter(ends_watch).collect();
    assert!(fatal.is_empty(), "{fatal:#?}");
}

#[tokio::test]
async fn a_slow_first_start_ends_no_watch() {
    let mut cluster = Cluster::new_quick(3);
    start_with(&mut cluster, 1, &[]).await;
    wait_for(cluster.node(1), "/livez", 200, |_| true).await;
    assert_go_client_resumes(cluster.node(1), false).await;
}

#[tokio::test]
async fn a_slow_restart_ends_no_watch() {
    let mut cluster = Cluster::new_quick(3);
    for node in &mut cluster.nodes {
        node.flags = format!("--keyspace-port-offset={}", node.id - 1);
    }
    cluster.start_all().await;
    let [port, ..] = [(); 3].map(|()| free_port());
    let create = format!("keyspace create blue --port {port}");
    as_root(&cluster, &[&create, "user add root:root-secret", "auth enable"]).await;
    (1..=3).for_each(|id| cluster.kill(id));
    start_with(&mut cluster, 1, &[]).await;
    let blue = Node { address: format!("127.0.0.1:{port}"), ..Node::default() };
    wait_until("the port is open", async || tokio::net::TcpStream::connect(&blue.address).await).await;
    tokio::join!(assert_go_client_resumes(cluster.node(1), true), assert_go_client_resumes(&blue, true));
}

/// The leader of the keyspace stays, so the lease would expire during the wait.
#[tokio::test]
async fn a_renewal_does_not_wait_for_an_election_of_the_system_group() {
    let mut cluster = Cluster::new(3, &["--election-timeout-ms", "3000"]);
    cluster.start_all().await;
    let leaders = wait_until("different leaders", async || {
        let leaders: Vec<_> = cluster.groups(1).await.iter().map(|group| group.leader).collect();
        observe(leaders, |leaders| !leaders.contains(&0) && leaders[0] != leaders[1])
    })
    .await;
    as_root(&cluster, &["user add root:root-secret", "auth enable"]).await;
    let node = cluster.node(leaders[0]);
    let root = token_of(node, "root").await;
    let grant = etcd::LeaseGrantRequest { id: 7, ttl: 60 };
    assert_eq!(code_of(node, &root, "/etcdserverpb.Lease/LeaseGrant", &grant).await, Code::Ok);
    cluster.node(leaders[1]).process().signal("STOP");
    let stopped = Instant::now();
    assert_eq!(code_of(node, &root, KEEP_ALIVE, &etcd::LeaseKeepAliveRequest { id: 7 }).await, Code::Ok);
    assert!(stopped.elapsed() < Duration::from_millis(2500), "{:?}", stopped.elapsed());
}

#[tokio::test]
async fn every_node_enforces_the_policy_through_failures() {
    let mut cluster = Cluster::quick(3).await;
    add_users(&cluster).await;
    cluster.terminate(3).await;
    let refused = cluster.kvctl("auth enable").await;
    assert!(refused.output.contains("stays off: no confirmation from node 3"), "{refused:?}");
    cluster.start_all().await;
    assert_all_nodes(&cluster, "", Code::Ok).await;
    as_root(&cluster, &["auth enable"]).await;
    assert_all_nodes(&cluster, "", Code::Unauthenticated).await;
    let token = token_of(cluster.node(1), "app").await;

    // Every group gets a new leader. Node 3 starts alone, with only its own copy.
    (1..=3).for_each(|id| cluster.kill(id));
    start_with(&mut cluster, 3, &[]).await;
    let alone = stale_read(&cluster, 3, "").await;
    assert!(matches!(alone, Code::Unauthenticated | Code::Unavailable), "{alone:?}");
    cluster.start_all().await;
    assert_all_nodes(&cluster, &token, Code::Ok).await;
    as_root(&cluster, &["user revoke-role app app"]).await;
    assert_all_nodes(&cluster, &token, Code::PermissionDenied).await;

    // A wiped node shows no status while it lacks the policy.
    (2..=3).for_each(|id| cluster.kill(id));
    fs::remove_dir_all(&cluster.node(3).data_dir).expect("the node is stopped");
    start_with(&mut cluster, 3, &["--recover"]).await;
    wait_for(cluster.node(3), "/livez", 200, |_| true).await;
    let status = cluster.node(3).cluster().status(within(Duration::from_secs(2), v1::StatusRequest {})).await;
    assert_eq!(status.map(drop).map_err(|status| status.code()), Err(Code::Unavailable));
    // It can forward calls to the leaders before its own copy is back.
    cluster.start(2);
    assert_eq!(code_of(cluster.node(3), "", GET, &get("app/k")).await, Code::Unauthenticated);
    cluster.node(3).process().wait_for_line("access control is on").await;
    assert_eq!(stale_read(&cluster, 3, &token).await, Code::PermissionDenied);
}

#[tokio::test]
async fn a_restore_keeps_the_policy_and_the_operator_can_reset_root() {
    let mut cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    let [backup, password] =
        ["backup", "password"].map(|name| cluster.dir().join(name).display().to_string());
    as_root(&cluster, &["auth enable", "put app/k v", &format!("backup {backup}")]).await;
    cluster.kill(1);
    let mut dump = Command::new(KVSERVER);
    dump.args(["dump", "--values", "--data-dir"]).arg(&cluster.node(1).data_dir);
    let dump = Process::run(dump).await.output;
    let records: Vec<_> = dump.lines().filter(|line| line.contains("auth/policy")).collect();
    assert!(!records.is_empty() && records.iter().all(|line| !line.contains("\\x00")), "{records:?}");

    fs::remove_dir_all(&cluster.node(1).data_dir).expect("the node is stopped");
    Process::run(cluster.restore_command(1, "--from backup")).await.assert_prints(&[]);
    fs::write(&password, "replaced\n").expect("a writable directory");
    start_with(&mut cluster, 1, &["--reset-root-password", &password]).await;
    assert_eq!(stale_read(&cluster, 1, "").await, Code::Unauthenticated);
    cluster.node(1).process().wait_for_line("the password of root was reset").await;
    for (user, code) in [("app:app-secret", 0), ("root:replaced", 0), ("root:root-secret", 2)] {
        assert_eq!(cluster.kvctl(&format!("--user {user} get app/k")).await.code, Some(code), "{user}");
    }
}

#[tokio::test]
async fn a_password_is_the_first_line_of_its_file() {
    for content in ["secret\n# set by the installer\n", "\u{feff}secret\r\n\r\nrest"] {
        let mut cluster = Cluster::new_quick(1);
        let file = cluster.dir().join("password");
        fs::write(&file, content).expect("a writable directory");
        cluster.start_all_with(|_, command| _ = command.env("ETCD_ROOT_PASSWORD_FILE", &file)).await;
        cluster.kvctl("--user root:secret put k v").await.assert_prints(&[]);

        let mut change = cluster.kvctl_command("--user root:secret user passwd root");
        let output = change.stdin(fs::File::open(&file).expect("it was written")).output();
        assert!(output.as_ref().is_ok_and(|it| it.status.success()), "{output:?}");
        cluster.kvctl("--user root:secret get k").await.assert_prints(&["v"]);
    }
}
