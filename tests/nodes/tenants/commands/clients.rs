//! The Clerk, kvctl and loadgen stay in the keyspace that they have selected.

use std::process::Command;

use distribkv::client::Error;
use tokio::time::timeout;

use super::{by_name, listed, start};
use crate::keyspace_clerk::connect;
use crate::processes::kvctl::Kvctl;
use crate::processes::loadgen::LOADGEN;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Process, WAIT_MAX, free_port, free_ports};

#[tokio::test]
async fn a_clerk_stays_in_its_keyspace_when_its_endpoint_fails() {
    let mut cluster = Cluster::new(3, &[]);
    let (kvctl, port) = (start(&mut cluster).await, free_ports());
    kvctl.text(&format!("--timeout 25s keyspace create a --port {port}"));
    wait_until("a put", async || by_name(&kvctl, "a").put("k", "own").await).await;
    let at_port = Kvctl(format!("127.0.0.1:{port}"));
    at_port.assert_fails("--keyspace b get k", 2, "belongs to another keyspace");
    let file = cluster.dir().join("saved").display().to_string();
    for line in [
        "--keyspace etcd delete --prefix k",
        "--keyspace etcd compact 2",
        "--keyspace native user add alice:pw",
        &format!("keyspace backup etcd {file}"),
        &format!("archive run {file}.archive"),
    ] {
        at_port.assert_fails(line, 2, "belongs to another keyspace");
    }
    let mut load = Command::new(&*LOADGEN);
    load.args(["--endpoints", &at_port.0, "--keyspace=etcd", "--load", "--keys=1"]);
    Process::run(load).await.observe(2, "belongs to another keyspace").expect("it is refused");
    at_port.assert_fails("put k native", 2, "concerns the whole cluster");
    let unknown = by_name(&kvctl, "b").put("k", "v").await;
    assert!(
        matches!(&unknown, Err(Error::ChangeRequest { last }) if last.detail == "there is no keyspace b"),
        "{unknown:?}"
    );
    for (line, part) in
        [("get k", "own"), ("usage", "a keyspace"), ("status", "NODE"), ("keyspace list", "etcd")]
    {
        // The status fails during an election.
        wait_until(line, async || {
            let mut command = kvctl.command(line);
            command.env("KVCTL_KEYSPACE", "a");
            Process::run(command).await.observe(0, part)
        })
        .await;
    }

    let mut clients = Vec::new();
    for keyspace in [by_name(&kvctl, "a"), connect(&at_port.0)] {
        clients.push((keyspace.watch_prefix(b"").await.expect("a watch"), keyspace));
    }
    cluster.kill(1);
    for (mut watcher, keyspace) in clients {
        assert_eq!(keyspace.get("k").await.expect("another node answers").kvs[0].value, "own");
        wait_until("a put", async || keyspace.put("later", "v").await).await;
        let events = timeout(WAIT_MAX, watcher.next()).await.expect("an answer").expect("events");
        let first = events[0].kv.as_ref().expect("a key");
        assert_eq!((&first.key[..], first.version), (&b"later"[..], 1));
    }
    assert_eq!(Kvctl(cluster.node(2).address.clone()).text("--timeout 25s --keyspace etcd scan"), "");
}

#[tokio::test]
async fn loadgen_selects_by_name_and_by_port() {
    let program = &*LOADGEN;
    let mut cluster = Cluster::new_quick(1);
    let (kvctl, port) = (start(&mut cluster).await, free_port());
    kvctl.text("keyspace create a");
    kvctl.text(&format!("keyspace create b --port {port}"));
    let run = async |endpoint: &str, line: &str| {
        let mut command = Command::new(program);
        command.args(["--endpoints", endpoint]).args(line.split(' '));
        Process::run(command).await
    };
    for line in [
        "--keyspace a user add alice:pw",
        "--keyspace a user grant-role alice root",
        "user add root:pw",
        "auth enable",
    ] {
        kvctl.text(line);
    }
    let load = "--keys 5 --preload --warmup 0s --duration 200ms --watchers 2 --audit";
    run(&kvctl.0, &format!("--keyspace a --user alice:pw {load}")).await.assert_prints(&["keyspace a"]);
    kvctl.assert_fails("--keyspace b --user alice:pw get k", 2, "authentication failed");
    kvctl.text("--user root:pw auth disable");
    run(&format!("127.0.0.1:{port}"), "--target etcd --load --keys 7").await.assert_prints(&["distribKV"]);
    let unknown = run(&kvctl.0, "--keyspace c --load --keys 1").await;
    assert!(unknown.code != Some(0) && unknown.output.contains("there is no keyspace c"), "{unknown:?}");
    assert_eq!(["etcd", "a", "b"].map(|name| listed(&kvctl, name)["keys"].as_u64()), [0, 5, 7].map(Some));
}
