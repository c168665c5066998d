//! Clients whose addresses lead to another cluster with the same cluster id.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use distribkv::client::keyspace::WatchError;
use distribkv::client::{Clerk, Error};
use distribkv::tls::{Authority, Subject};
use tokio::time::timeout;

use crate::keyspace_clerk::{all_keys, connect};
use crate::processes::kvctl::Kvctl;
use crate::processes::loadgen::LOADGEN;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Process, WAIT_MAX};

const STRANGER: &str = "a node of another cluster has this address";

fn clerk_of(cluster: &Cluster, ids: &[u32]) -> Clerk {
    let endpoints = ids.iter().map(|id| cluster.node(*id).address.clone());
    Clerk::connect(endpoints).expect("valid endpoints").with_timeout(WAIT_MAX)
}

fn kvctl_at(cluster: &Cluster, id: u32) -> Kvctl {
    Kvctl(cluster.node(id).address.clone())
}

/// Founds a new cluster at the same addresses, and returns the directories of the old one.
async fn found_again(cluster: &mut Cluster) -> Vec<PathBuf> {
    let old = cluster.nodes.iter().map(|node| node.data_dir.clone()).collect();
    for node in &mut cluster.nodes {
        node.process = None;
        node.data_dir.as_mut_os_string().push("-again");
    }
    cluster.start_all().await;
    old
}

/// Replaces nodes 2 and 3 by those of another cluster, which then has a quorum.
async fn let_in(cluster: &mut Cluster, strangers: &[PathBuf]) {
    for (node, directory) in cluster.nodes.iter_mut().zip(strangers).skip(1) {
        node.process = None;
        node.data_dir.clone_from(directory);
    }
    cluster.start_ready(&[2, 3]).await;
}

/// Founds two clusters, and watches the second with `flags` while the first takes its addresses. `setup`
/// returns the commands that write a value to `k`.
async fn watch_among_strangers(mut cluster: Cluster, setup: impl Fn(&str) -> Vec<String>, flags: &str) {
    let kvctl = kvctl_at(&cluster, 1);
    let fill = |value| {
        for line in setup(value) {
            kvctl.text(&line);
        }
    };
    cluster.start_all().await;
    fill("foreign");
    let strangers = found_again(&mut cluster).await;
    fill("first");
    let mut watch =
        Process::start(kvctl.command(&format!("{flags} --timeout 6s watch k --revision 1 --limit 3")));
    watch.wait_for_line("first").await;
    cluster.terminate(1).await;
    kvctl_at(&cluster, 2).text(&format!("{flags} put k second"));
    watch.wait_for_line("second").await;

    watch.signal("STOP");
    let_in(&mut cluster, &strangers).await;
    watch.signal("CONT");
    let exit = watch.wait_for_exit().await;
    assert!(exit.code == Some(3) && !exit.output.contains("foreign"), "{exit:?}");
}

#[tokio::test]
async fn kvctl_watch_continues_at_a_member_but_not_at_a_stranger() {
    let setup =
        |value: &str| vec![format!("--keyspace etcd put k {value}"); if value == "first" { 1 } else { 4 }];
    watch_among_strangers(Cluster::new(3, &["--shards", "1"]), setup, "--keyspace etcd").await;
}

#[tokio::test]
async fn a_tenant_with_tls_and_a_password_sends_no_login_to_a_stranger() {
    let (dir, ca) = (crate::processes::new_dir(), Authority::new("ca").expect("a CA"));
    let subject = Subject { name: "node", hosts: &["127.0.0.1"], days: 90 };
    ca.issue(subject).and_then(|issued| issued.write(dir.path(), "node")).expect("writable");
    let [crt, key, ca_file] =
        ["node.crt", "node.key", "ca.crt"].map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&ca_file, ca.pem()).expect("writable");
    let cluster = Cluster::new(3, &["--shards", "1", "--cert-file", &crt, "--key-file", &key]);
    // The clusters have different passwords, so a login at a stranger would end the watch with status 2.
    let setup = |value: &str| {
        let (put, add) = (format!("--keyspace blue put k {value}"), format!("user add root:{value}"));
        ["keyspace create blue", &put, &add, "auth enable"]
            .map(|line| format!("--cacert {ca_file} {line}"))
            .into()
    };
    let flags = format!("--cacert {ca_file} --user root:first --keyspace blue");
    watch_among_strangers(cluster, setup, &flags).await;
}

#[tokio::test]
async fn no_call_reaches_a_stranger_while_an_endpoint_has_the_cluster() {
    let mut cluster = Cluster::quick(3).await;
    connect(&cluster.node(1).address).get("k").await.expect("the cluster has its instance");
    let strangers = found_again(&mut cluster).await;
    let clerks = [clerk_of(&cluster, &[1]), clerk_of(&cluster, &[1, 2, 3])];
    for clerk in &clerks {
        clerk.keyspace().watch_prefix(b"").await.expect("a watch, which discovers the members");
        clerk.put("k", "own").await.expect("a put");
        let is_connected = async || clerk.status().await.iter().all(|node| node.status.is_ok());
        wait_until("each node has a connection", is_connected).await;
    }
    let_in(&mut cluster, &strangers).await;
    let assert_calls_fail = async |clerk: &Clerk| {
        let clerk = clerk.with_timeout(Duration::from_secs(3));
        let keyspace = clerk.keyspace();
        let (get, put, etcd_put, grant) = tokio::join!(
            clerk.get("k"),
            clerk.put("k", "lost"),
            keyspace.put("k", "lost"),
            keyspace.grant(60)
        );
        assert!(get.is_err() && put.is_err() && etcd_put.is_err() && grant.is_err());
    };
    tokio::join!(assert_calls_fail(&clerks[0]), assert_calls_fail(&clerks[1]));
    let address = &cluster.node(2).address;
    let listed = clerks[0].keyspaces().list_at(address, Default::default()).await;
    for result in [
        clerks[0].groups(address).await.map(drop),
        clerks[0].backup(address).await.map(drop),
        listed.map(drop),
    ] {
        assert!(result.expect_err("a stranger").to_string().contains(STRANGER));
    }
    let status = Process::run(kvctl_at(&cluster, 1).command("status")).await;
    assert!(status.output.contains(STRANGER), "{status:?}");
    clerks[1].status_at(address).await.expect("any endpoint reports its status");

    let fresh = clerk_of(&cluster, &[1, 2]).keyspace();
    fresh.get("k").await.expect("a new client takes the cluster that has a quorum");
    let theirs = clerk_of(&cluster, &[2]);
    assert_eq!(theirs.get("k").await.expect("a get").kv, None);
    assert_eq!(theirs.keyspace().get("k").await.expect("a get").count, 0);
    assert_eq!(theirs.keyspace().leases().await, Ok(Vec::new()));
    cluster.kill(1);
    assert_eq!(clerks[1].get("k").await.expect("no endpoint has the old cluster").kv, None);
    clerks[0].with_timeout(Duration::from_secs(1)).get("k").await.expect_err("only endpoints are adopted");
}

#[tokio::test]
async fn calls_continue_after_a_wipe_but_watches_scans_and_sessions_do_not() {
    let mut cluster = Cluster::quick(1).await;
    let fill = async |clerk: &Clerk, keys, value: &str| {
        for number in 0..keys {
            clerk.keyspace().put(format!("k{number}"), value).await.expect("a put");
        }
        clerk.append("k", value).await.expect("an append");
    };
    let clerk = clerk_of(&cluster, &[1]);
    fill(&clerk, 40, "own").await;
    let mut watcher = clerk.keyspace().watch_prefix(b"").await.expect("a watch");
    let mut pages = clerk.keyspace().scan(all_keys());
    pages.next().await.expect("a page");
    let mut watch =
        Process::start(kvctl_at(&cluster, 1).command("--timeout 60s watch --revision 41 --limit 2"));
    watch.wait_for_line("own").await;

    found_again(&mut cluster).await;
    // This client gets the session id of the first, and uses its next sequence.
    let other = clerk_of(&cluster, &[1]);
    fill(&other, 50, "new").await;
    other.append("k", "+").await.expect("an append");
    assert_eq!(clerk.keyspace().get("k1").await.expect("a get").kvs[0].value, "new");
    clerk.append("k", "+").await.expect("an append");
    assert_eq!(clerk.get("k").await.expect("a get").kv.expect("a key").value, "new++");
    for _ in 0..2 {
        let next = timeout(WAIT_MAX, watcher.next()).await.expect("an answer");
        assert!(matches!(next, Err(WatchError::Failed(Error::ChangeRequest { .. }))), "{next:?}");
    }
    assert!(matches!(pages.next().await, Err(Error::ChangeRequest { .. })));
    let exit = watch.wait_for_exit().await;
    assert!(exit.code == Some(2) && exit.output.contains("another history"), "{exit:?}");
}

#[tokio::test]
async fn loadgen_writes_nothing_to_a_stranger() {
    let mut command = Command::new(&*LOADGEN);
    let mut cluster = Cluster::quick(3).await;
    connect(&cluster.node(1).address).get("k").await.expect("the cluster has its instance");
    let strangers = found_again(&mut cluster).await;
    connect(&cluster.node(1).address).get("k").await.expect("the cluster has its instance");
    let_in(&mut cluster, &strangers).await;
    command.args(["--endpoints", &cluster.node(1).address]);
    command.args("--workload put --keys 8 --rate 100 --warmup 0s --duration 1s --timeout 1s".split(' '));
    let exit = Process::run(command).await;
    assert_eq!(clerk_of(&cluster, &[2]).scan(Default::default()).next().await, Ok(None));
    assert!(exit.output.contains(STRANGER), "{exit:?}");
}

#[tokio::test]
#[ignore = "needs a kvserver of an earlier version with access control in EARLIER_KVSERVER"]
async fn watches_pass_between_versions() {
    watch_through_restarts(crate::processes::KVSERVER.as_ref()).await;
}

#[tokio::test]
#[ignore = "needs a kvserver of an earlier version with access control in EARLIER_KVSERVER"]
async fn watches_follow_restarts_of_earlier_servers() {
    watch_through_restarts(&crate::upgrade::earlier_kvserver()).await;
}

/// Restarts the nodes of an earlier version with this program, while kvctl watches a key.
async fn watch_through_restarts(kvserver: &std::path::Path) {
    let mut cluster = Cluster::new_quick(3);
    for id in 1..=3 {
        cluster.start_program(id, crate::upgrade::earlier_kvserver(), &[]);
    }
    for id in 1..=3 {
        cluster.wait_until_ready(id).await;
    }
    let (kvctl, flags) = (kvctl_at(&cluster, 1), "--user root:secret --keyspace etcd");
    for line in ["user add root:secret", "auth enable", &format!("{flags} put k first")] {
        kvctl.text(line);
    }
    let watch = Process::start(kvctl.command(&format!("{flags} watch k --revision 1")));
    watch.wait_for_line("first").await;
    for (step, id) in [1, 2, 3, 1].into_iter().enumerate() {
        cluster.terminate(id).await;
        kvctl_at(&cluster, id % 3 + 1).text(&format!("{flags} put k step-{step}"));
        watch.wait_for_line(&format!("step-{step}")).await;
        cluster.start_program(id, kvserver, &[]);
        cluster.wait_until_ready(id).await;
    }
}
